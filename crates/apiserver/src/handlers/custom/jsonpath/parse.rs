//! The JSONPath parser.

use super::{Condition, Filter, Path, PathStep, Selector};
use serde_json::Value;
use std::cmp::Ordering;
use std::str::Chars;

/// The characters that end a name unless they are escaped with a backslash.
const TERMINATORS: [char; 12] = [' ', '\t', '\r', '\n', '.', ',', '[', ']', '$', '@', '{', '}'];
const OPERATORS: [char; 4] = ['!', '<', '>', '='];

impl Path {
    /// Parses a path, or returns `None` if client-go would reject it. client-go wraps the path in braces as a template, so anything after a
    /// `}` is ignored.
    pub(in crate::handlers::custom) fn parse(text: &str) -> Option<Self> {
        // Append the closing brace, because a trailing backslash must escape it and fail.
        let braced = format!("{text}}}");
        let mut reader = Reader { rest: &braced, steps: Vec::new() };
        while !reader.rest.starts_with('}') {
            reader.step()?;
        }
        Some(Self { steps: reader.steps })
    }
}

/// A left-to-right parser. Any error makes the whole path invalid.
struct Reader<'a> {
    rest: &'a str,
    steps: Vec<PathStep>,
}

impl<'a> Reader<'a> {
    fn step(&mut self) -> Option<()> {
        if let Some(rest) = self.rest.strip_prefix("[?(") {
            self.rest = rest;
            return self.filter();
        }
        if let Some(rest) = self.rest.strip_prefix("..") {
            self.rest = rest;
            return self.descent();
        }
        let mut chars = self.rest.chars();
        let first = chars.next()?;
        self.rest = chars.as_str();
        match first {
            // Both `@` and `$` refer to the current value.
            ' ' | '@' | '$' => Some(()),
            '.' => self.field(),
            '[' => self.brackets(),
            '"' | '\'' => self.quoted(first),
            '+' | '-' | '0'..='9' => self.number(first),
            _ if is_word(first) => self.word(first),
            _ => None,
        }
    }

    fn push(&mut self, step: Selector) -> Option<()> {
        self.steps.push(PathStep::Selector(step));
        Some(())
    }

    /// Consumes the text up to the first character for which `ends` is true.
    fn until(&mut self, ends: impl FnMut(char) -> bool) -> &'a str {
        let (text, rest) = self.rest.split_at(self.rest.find(ends).unwrap_or(self.rest.len()));
        self.rest = rest;
        text
    }

    fn field(&mut self) -> Option<()> {
        let mut escaped = false;
        let name = self.until(|character| {
            let ends = !escaped && TERMINATORS.contains(&character);
            escaped = !escaped && character == '\\';
            ends
        });
        self.push(if name == "*" { Selector::Each } else { Selector::Field(name.replace('\\', "")) })
    }

    fn descent(&mut self) -> Option<()> {
        if matches!(self.steps.last(), Some(PathStep::Selector(Selector::Descend))) {
            return None;
        }
        self.push(Selector::Descend)?;
        if self.rest.starts_with(is_word) { self.field() } else { Some(()) }
    }

    /// Parses an index, a slice, a quoted key, or a union of those.
    fn brackets(&mut self) -> Option<()> {
        let (inside, rest) = self.rest.split_once(']')?;
        self.rest = rest;
        if inside.contains(',') {
            let one = |text: &str| Path::parse(&format!("[{}]", text.trim_matches(' ')));
            let paths = inside.split(',').map(one).collect::<Option<_>>()?;
            self.steps.push(PathStep::Union(paths));
            return Some(());
        }
        let key = inside.strip_prefix('\'').and_then(|key| key.strip_suffix('\'')).filter(|key| !key.contains('\''));
        let Some(key) = key else { return self.push(range(inside)?) };
        // The quotes contain a path, not a name: `['a.b']` is `.a.b`, and the field `a.b` is `['a\.b']`.
        self.steps.extend(Path::parse(&format!(".{key}"))?.steps);
        Some(())
    }

    /// Parses a filter. Recursion is shallow: the first `)` outside quotes ends the filter, and there are only two kinds of quotes.
    fn filter(&mut self) -> Option<()> {
        // Only the first pair of quotes counts.
        let (mut quote, mut closed, mut before) = (None, false, '(');
        let inside = self.until(|character| {
            match (character, quote) {
                ('"' | '\'', None) => quote = Some(character),
                ('"' | '\'', Some(open)) => closed |= character == open && before != '\\',
                _ => {}
            }
            before = character;
            character == '\n' || (character == ')' && quote.is_some() == closed)
        });
        self.rest = self.rest.strip_prefix(")]")?;
        let (left, rest) = inside.split_at(inside.find(OPERATORS).unwrap_or(inside.len()));
        let right = rest.trim_start_matches(OPERATORS);
        let operator = rest.strip_suffix(right)?;
        let filter = match (left, operator.len(), right) {
            // A single trailing operator character is part of the name.
            (_, 0, _) | (_, 1, "") => Filter { left: Path::parse(inside)?, condition: None },
            ("", ..) | (.., "") => return None,
            _ => Filter { left: Path::parse(left)?, condition: Some(Condition { test: test(operator), right: Path::parse(right)? }) },
        };
        self.push(Selector::Filter(filter))
    }

    fn quoted(&mut self, quote: char) -> Option<()> {
        let mut before = quote;
        let text = self.until(|character| {
            let ends = character == '\n' || (character == quote && before != '\\');
            before = character;
            ends
        });
        self.rest = self.rest.strip_prefix(quote)?;
        self.push(Selector::Constant(unescaped(text, quote)?.into()))
    }

    fn number(&mut self, first: char) -> Option<()> {
        let text = format!("{first}{}", self.until(|character| character != '.' && !character.is_ascii_digit()));
        let whole = text.parse::<i64>().ok().map(Value::from);
        self.push(Selector::Constant(whole.or_else(|| text.parse::<f64>().ok().map(Value::from))?))
    }

    fn word(&mut self, first: char) -> Option<()> {
        let text = format!("{first}{}", self.until(|character| TERMINATORS.contains(&character)));
        self.push(text.parse::<bool>().map_or(Selector::Word, |flag| Selector::Constant(flag.into())))
    }
}

/// Whether an identifier may start with this character.
fn is_word(character: char) -> bool {
    character == '_' || character.is_alphanumeric()
}

/// The test that an operator stands for.
fn test(operator: &str) -> Option<fn(Ordering) -> bool> {
    let test: fn(Ordering) -> bool = match operator {
        "==" => Ordering::is_eq,
        "!=" => Ordering::is_ne,
        "<" => Ordering::is_lt,
        "<=" => Ordering::is_le,
        ">" => Ordering::is_gt,
        ">=" => Ordering::is_ge,
        _ => return None,
    };
    Some(test)
}

/// Parses `*`, `index`, `start:end` or `start:end:step`.
fn range(text: &str) -> Option<Selector> {
    let text = if text == "*" { ":" } else { text };
    let number = |text: &str| match text {
        "" => Some(None),
        text if text.starts_with('+') => None,
        text => text.parse::<i64>().ok().map(Some),
    };
    let numbers = text.split(':').map(number).collect::<Option<Vec<_>>>()?;
    let number = |position: usize| numbers.get(position).copied().flatten();
    match numbers.len() {
        1 => Some(Selector::Item(number(0).unwrap_or(0))),
        2 | 3 => Some(Selector::Slice { start: number(0).unwrap_or(0), end: number(1), step: number(2).unwrap_or(1) }),
        _ => None,
    }
}

/// Resolves the escapes in a quoted string.
fn unescaped(text: &str, quote: char) -> Option<String> {
    let (mut chars, mut plain) = (text.chars(), String::new());
    while let Some(character) = chars.next() {
        plain.push(match character {
            '\\' => escaped(&mut chars, quote)?,
            character if character == quote => return None,
            character => character,
        });
    }
    Some(plain)
}

/// Parses a Go escape sequence after its backslash.
fn escaped(chars: &mut Chars<'_>, quote: char) -> Option<char> {
    let digits = match chars.next()? {
        'a' => return Some('\u{7}'),
        'b' => return Some('\u{8}'),
        'f' => return Some('\u{c}'),
        'n' => return Some('\n'),
        'r' => return Some('\r'),
        't' => return Some('\t'),
        'v' => return Some('\u{b}'),
        '\\' => return Some('\\'),
        character if character == quote => return Some(quote),
        'x' => 2,
        'u' => 4,
        'U' => 8,
        _ => return None,
    };
    let number = (0..digits).try_fold(0, |number, _| Some(number * 16 + chars.next()?.to_digit(16)?))?;
    char::from_u32(number)
}
