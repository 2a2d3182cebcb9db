//! Translates patterns from the syntax of Go's `regexp` (RE2) to that of the `regex` crate.
//!
//! The two differ in a few places. Go treats a brace that starts no repetition, and an unambiguous bracket or dash, as literals. It has no
//! class set operations, its `\d`, `\s`, `\w` and `\b` are ASCII-only, and it supports `\Q…\E` and octal escapes.

use regex_automata::meta::Regex;
use regex_automata::nfa::thompson::WhichCaptures;
use regex_syntax::ast::{ErrorKind, Span};

/// The size limit for one compiled pattern. A counted repetition copies its class, so `\p{L}{1,256}`, which is common for tags, exceeds the
/// crate's default.
const MAX_COMPILED_BYTES: usize = 32 << 20;
/// The approximate memory that parsing one Unicode class takes. Three bytes of pattern are enough to request one.
const UNICODE_CLASS_BYTES: usize = 16 << 10;

const TOO_LARGE: &str = "error parsing regexp: expression too large";

/// Compiles a pattern and adds its size to `bytes`, also on failure, because a failed attempt takes as much time.
pub(super) fn compile(source: &str, bytes: &mut usize) -> Result<Regex, String> {
    let pattern = translate(source);
    // With case folding, any class can grow as large as a Unicode class, and folding is slow.
    let ignores_case = pattern.split("(?").skip(1).any(|flags| flags.trim_start_matches(['m', 's', 'u', 'x', 'R', 'U']).starts_with('i'));
    let folded = if ignores_case { pattern.matches('[').count() * 4 } else { 0 };
    let classes = (pattern.matches(r"\p").count() + pattern.matches(r"\P").count() + folded) * UNICODE_CLASS_BYTES;
    if classes > MAX_COMPILED_BYTES {
        return Err(TOO_LARGE.to_owned());
    }
    *bytes += classes;
    let parsed = regex_syntax::parse(&pattern).map_err(|error| explain(&error, source, &pattern))?;
    // Capture groups are never read, and a search would track them for every state.
    let config = Regex::config().nfa_size_limit(Some(MAX_COMPILED_BYTES)).which_captures(WhichCaptures::Implicit);
    let built = Regex::builder().configure(config).build_from_hir(&parsed);
    *bytes += built.as_ref().map_or(MAX_COMPILED_BYTES, Regex::memory_usage);
    built.map_err(|_| TOO_LARGE.to_owned())
}

/// Words an error in the translated `pattern` as Go does for `source`.
fn explain(error: &regex_syntax::Error, source: &str, pattern: &str) -> String {
    let text = |span: &Span| pattern.get(span.start.offset..span.end.offset).unwrap_or(source);
    let (problem, at) = match error {
        regex_syntax::Error::Parse(error) => {
            let rest = pattern.get(error.span().start.offset..).unwrap_or_default();
            match error.kind() {
                ErrorKind::GroupUnclosed => ("missing closing )", source),
                ErrorKind::GroupUnopened => ("unexpected )", source),
                ErrorKind::ClassUnclosed => ("missing closing ]", source.rfind('[').map_or(source, |start| &source[start..])),
                ErrorKind::RepetitionMissing => ("missing argument to repetition operator", &rest[..rest.ceil_char_boundary(1)]),
                ErrorKind::RepetitionCountInvalid | ErrorKind::DecimalInvalid => ("invalid repeat count", text(error.span())),
                ErrorKind::ClassRangeInvalid | ErrorKind::ClassRangeLiteral => ("invalid character class range", text(error.span())),
                ErrorKind::EscapeUnexpectedEof => ("trailing backslash at end of expression", ""),
                ErrorKind::EscapeUnrecognized | ErrorKind::UnsupportedBackreference | ErrorKind::EscapeHexEmpty => {
                    ("invalid escape sequence", text(error.span()))
                }
                ErrorKind::GroupNameInvalid | ErrorKind::GroupNameEmpty => ("invalid named capture", source),
                ErrorKind::NestLimitExceeded(_) => ("expression nests too deeply", source),
                _ => ("invalid or unsupported Perl syntax", text(error.span())),
            }
        }
        regex_syntax::Error::Translate(error) => ("invalid character class range", text(error.span())),
        _ => ("invalid or unsupported Perl syntax", source),
    };
    format!("error parsing regexp: {problem}: `{at}`")
}

/// A single element of a pattern.
enum Atom {
    Literal(char),
    /// Anything else, already in `regex` syntax.
    Other(String),
}

impl Atom {
    fn write(&self, out: &mut String) {
        match self {
            Self::Literal(c) => regex_syntax::escape_into(c.encode_utf8(&mut [0; 4]), out),
            Self::Other(text) => out.push_str(text),
        }
    }
}

/// The unparsed rest of a pattern.
struct Scanner<'a>(&'a str);

impl<'a> Scanner<'a> {
    fn next(&mut self) -> Option<char> {
        let mut chars = self.0.chars();
        let next = chars.next();
        self.0 = chars.as_str();
        next
    }

    /// Consumes `prefix` if it is next.
    fn skip(&mut self, prefix: &str) -> bool {
        self.0.strip_prefix(prefix).map(|rest| self.0 = rest).is_some()
    }

    /// Consumes up to and including the next `end`, or the whole rest, and returns the text before `end`.
    fn until(&mut self, end: &str) -> &'a str {
        let before;
        (before, self.0) = self.0.split_once(end).unwrap_or((self.0, ""));
        before
    }

    /// Consumes a number of at most `max` digits.
    fn number(&mut self, radix: u32, max: usize) -> Option<u32> {
        let digits;
        (digits, self.0) = self.0.split_at(self.0.chars().take(max).take_while(|digit| digit.is_digit(radix)).count());
        u32::from_str_radix(digits, radix).ok()
    }

    /// Whether the `{` just consumed starts a counted repetition.
    fn is_count(&self) -> bool {
        let is_digit = |c: char| c.is_ascii_digit();
        let tail = self.0.trim_start_matches(is_digit);
        tail.len() < self.0.len() && tail.strip_prefix(',').map_or(tail, |max| max.trim_start_matches(is_digit)).starts_with('}')
    }

    /// Parses the escape after a backslash.
    fn escaped(&mut self) -> Atom {
        let coded = |code: Option<u32>| code.and_then(char::from_u32).map_or(Atom::Other(r"\x{}".to_owned()), Atom::Literal);
        // A single digit would be a backreference, which neither engine supports.
        if matches!(self.0.as_bytes(), [b'0', ..] | [b'1'..=b'7', b'0'..=b'7', ..]) {
            return coded(self.number(8, 3));
        }
        let Some(c) = self.next() else { return Atom::Other('\\'.into()) };
        let class = |inside: &str| Atom::Other(format!("[{}{inside}]", if c.is_ascii_uppercase() { "^" } else { "" }));
        match c {
            'd' | 'D' => class("0-9"),
            's' | 'S' => class(r"\t\n\f\r "),
            'w' | 'W' => class("0-9A-Za-z_"),
            'b' | 'B' => Atom::Other(format!(r"(?-u:\{c})")),
            'p' | 'P' => {
                let name = if self.skip("{") { self.until("}").to_owned() } else { self.next().into_iter().collect() };
                class(&name.strip_prefix('^').map_or_else(|| format!(r"\p{{{name}}}"), |name| format!(r"\P{{{name}}}")))
            }
            'x' if self.skip("{") => coded(u32::from_str_radix(self.until("}"), 16).ok()),
            'x' => coded(self.number(16, 2)),
            'a' => Atom::Literal('\x07'),
            'f' => Atom::Literal('\x0c'),
            'n' => Atom::Literal('\n'),
            'r' => Atom::Literal('\r'),
            't' => Atom::Literal('\t'),
            'v' => Atom::Literal('\x0b'),
            _ if c.is_ascii() && !c.is_ascii_alphanumeric() => Atom::Literal(c),
            _ => Atom::Other(format!(r"\{c}")),
        }
    }

    /// Parses one member of a character class.
    fn member(&mut self) -> Option<Atom> {
        let name = self.0.strip_prefix("[:").map(|rest| rest.trim_start_matches(|c: char| c == '^' || c.is_ascii_lowercase()));
        if name.is_some_and(|tail| tail.starts_with(":]")) {
            return Some(Atom::Other(format!("{}:]", self.until(":]"))));
        }
        self.next().map(|c| if c == '\\' { self.escaped() } else { Atom::Literal(c) })
    }

    /// Translates the class whose `[` was just consumed. Its first member can be `]`.
    fn class(&mut self, out: &mut String) {
        out.push_str(if self.skip("^") { "[^" } else { "[" });
        while let Some(member) = self.member() {
            member.write(out);
            if matches!(member, Atom::Literal(_)) && !self.0.starts_with("-]") && self.skip("-") {
                out.push('-');
                self.member().iter().for_each(|last| last.write(out));
            }
            if self.skip("]") {
                return out.push(']');
            }
        }
    }
}

/// Translates a Go pattern. An invalid pattern stays invalid.
fn translate(pattern: &str) -> String {
    let (mut rest, mut out) = (Scanner(pattern), String::with_capacity(pattern.len()));
    while let Some(c) = rest.next() {
        match c {
            '\\' if rest.skip("Q") => regex_syntax::escape_into(rest.until(r"\E"), &mut out),
            '\\' => rest.escaped().write(&mut out),
            // Go allows duplicate group names, so names are dropped. A name that Go rejects becomes one that `regex` rejects.
            '(' if rest.skip("?P<") => {
                let name = rest.until(">");
                let is_word = !name.is_empty() && name.chars().all(|c| c == '_' || c.is_ascii_alphanumeric());
                out.push_str(if is_word { "(" } else { "(?P<->" });
            }
            '[' => rest.class(&mut out),
            '{' if !rest.is_count() => out.push_str(r"\{"),
            _ => out.push(c),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn patterns_match_like_go() {
        for (pattern, good, bad) in [
            (r"^[\w-.]+$", "a-b.c", "é"),
            (r"^\d{1,2}$", "12", "٣"),
            (r"^\S\s$", "\u{a0} ", "a\u{a0}"),
            (r"^[^\W]$", "_", "é"),
            (r"^\p{L}{$", "é{", "1{"),
            (r"^\p{^L}\PN$", "1a", "11"),
            ("^a{,2}b{2,}$", "a{,2}bbb", "abb"),
            ("^[[a]$", "[", "b"),
            ("^[]a]$", "]", "b"),
            ("^[^]a]$", "b", "]"),
            ("^[a&&b~~]$", "&", "c"),
            ("^[+--]$", ",", "."),
            ("^[a-]$", "-", "b"),
            (r"^[\x41-\x{43}\t]+$", "B\t", "D"),
            ("^[[:alpha:]-]+$", "a-", ":"),
            (r"^\Qa.\E\Q(", "a.(", "ab("),
            (r"\<a\/", "<a/", "a/"),
            (r"^\101\0$", "A\0", "101"),
            (r"a\b", "aé", "ab"),
            (r"a\B", "ab", "aé"),
            (r"^[\p{L}\p{Z}\p{N}_.:/=+\-@]{1,256}$", "é 1", "!"),
            (r"(?i)\A(?P<x>a)\z", "A", "ab"),
        ] {
            let regex = compile(pattern, &mut 0).expect(pattern);
            assert!(regex.is_match(good) && !regex.is_match(bad), "{pattern} as {}", translate(pattern));
        }
    }

    #[test]
    fn oversized_patterns_are_rejected() {
        for pattern in [r"\pL{1000}\pL{1000}", &r"\pL".repeat(100_000), &r"(?si)[ -\x{10FFFF}]".repeat(1000)] {
            assert_eq!(compile(pattern, &mut 0).unwrap_err(), TOO_LARGE);
        }
    }

    #[test]
    fn patterns_invalid_in_go_are_rejected() {
        for pattern in [
            "(",
            "(?P<a b>c)",
            "(?P<>c)",
            "(?=a)",
            r"(a)\1",
            "[a",
            "[]",
            "[b-a]",
            r"[a-\d]",
            "a{2,1}",
            "*",
            r"\p{Nothing}",
            r"\x{110000}",
            r"\y",
            "\\",
        ] {
            assert!(compile(pattern, &mut 0).is_err(), "{pattern}");
        }
    }
}
