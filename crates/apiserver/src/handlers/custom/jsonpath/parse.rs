//! The way from a text to a path.

use super::{Condition, Filter, Path, PathStep, Selector};
use serde_json::Value;
use std::cmp::Ordering;
use std::str::Chars;

/// What ends a name, unless a backslash stands before it.
const TERMINATORS: [char; 12] = [' ', '\t', '\r', '\n', '.', ',', '[', ']', '$', '@', '{', '}'];
const OPERATORS: [char; 4] = ['!', '<', '>', '='];

impl Path {
    /// Reads a path; `None` if client-go would not take it. To client-go it is a template in braces: what would follow a closing brace is
    /// another part of that, and not the one that counts.
    pub(in crate::handlers::custom) fn parse(text: &str) -> Option<Self> {
        // The brace has to be there: a backslash at the end of the text takes it away.
        let braced = format!("{text}}}");
        let mut reader = Reader { rest: &braced, steps: Vec::new() };
        while !reader.rest.starts_with('}') {
            reader.step()?;
        }
        Some(Self { steps: reader.steps })
    }
}

/// Reads a path from left to right. What fails to be read makes the whole text no path.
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
            // The object itself is where every path begins, whatever it is called.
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

    /// Takes everything up to the first letter that ends it.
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

    /// An index, a slice, a key in quotes, or several of them.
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
        // There is a path in the quotes, not a name: `['a.b']` is `.a.b`, and the field `a.b` is `['a\.b']`.
        self.steps.extend(Path::parse(&format!(".{key}"))?.steps);
        Some(())
    }

    /// What lets items through. Filters cannot stand deep in each other: the first parenthesis ends all that have not hidden it in quotes,
    /// and there are but two kinds of those.
    fn filter(&mut self) -> Option<()> {
        // Of all quotes the first pair counts.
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
            // A single sign at the end belongs to the name before it.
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

/// Whether a word may begin so.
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

/// What `*`, `index`, `start:end` or `start:end:step` names.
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

/// The text between quotes, without its escapes.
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

/// The letter that an escape of Go's stands for; the backslash has been taken.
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
