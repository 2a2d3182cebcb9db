//! Patterns are written for Go's `regexp` (RE2), and matched here by the `regex` crate. Both have the same machine, and nearly the same
//! language; this is where they part. Go takes a brace that begins no count, and a bracket or a dash that can be nothing else, for themselves,
//! knows no operations on classes, means ASCII by `\d`, `\s`, `\w` and `\b`, and has `\Q…\E` and octal numbers.

use regex_automata::meta::Regex;
use regex_automata::nfa::thompson::WhichCaptures;

/// Bytes of the machine for one pattern. A count repeats its class, and all of Unicode's letters 256 times, as in patterns for tags, take more
/// than the crate allows by itself.
const MACHINE_BYTES: usize = 32 << 20;
/// What a class of Unicode's takes before there is any machine, about: three bytes of a pattern make one.
const CLASS_BYTES: usize = 16 << 10;

const TOO_LARGE: &str = "expression too large";

/// Adds to `bytes` what it has taken, also in vain: that has cost as much time.
pub(super) fn compile(pattern: &str, bytes: &mut usize) -> Result<Regex, String> {
    let pattern = translated(pattern);
    // Where case does not count, any class may become one such, and takes long to.
    let ignores_case = pattern.split("(?").skip(1).any(|flags| flags.trim_start_matches(['m', 's', 'u', 'x', 'R', 'U']).starts_with('i'));
    let folded = if ignores_case { pattern.matches('[').count() * 4 } else { 0 };
    let classes = (pattern.matches(r"\p").count() + pattern.matches(r"\P").count() + folded) * CLASS_BYTES;
    if classes > MACHINE_BYTES {
        return Err(TOO_LARGE.to_owned());
    }
    *bytes += classes;
    let parsed = regex_syntax::parse(&pattern).map_err(|error| match error {
        regex_syntax::Error::Parse(error) => error.kind().to_string(),
        regex_syntax::Error::Translate(error) => error.kind().to_string(),
        other => other.to_string(),
    })?;
    // Nobody asks where a group has matched, and a search would keep that for each state.
    let config = Regex::config().nfa_size_limit(Some(MACHINE_BYTES)).which_captures(WhichCaptures::Implicit);
    let built = Regex::builder().configure(config).build_from_hir(&parsed);
    *bytes += built.as_ref().map_or(MACHINE_BYTES, Regex::memory_usage);
    built.map_err(|_| TOO_LARGE.to_owned())
}

/// One thing that is matched.
enum Atom {
    Letter(char),
    /// Anything else, in the crate's words.
    Other(String),
}

impl Atom {
    fn write(&self, out: &mut String) {
        match self {
            Self::Letter(letter) => regex_syntax::escape_into(letter.encode_utf8(&mut [0; 4]), out),
            Self::Other(text) => out.push_str(text),
        }
    }
}

/// What is left of a pattern.
struct Rest<'a>(&'a str);

impl<'a> Rest<'a> {
    fn next(&mut self) -> Option<char> {
        let mut letters = self.0.chars();
        let next = letters.next();
        self.0 = letters.as_str();
        next
    }

    /// Goes behind `prefix`, if that comes now.
    fn skip(&mut self, prefix: &str) -> bool {
        self.0.strip_prefix(prefix).map(|rest| self.0 = rest).is_some()
    }

    /// Goes behind the next `end`, or to the end of all, and returns what lay before it.
    fn until(&mut self, end: &str) -> &'a str {
        let before;
        (before, self.0) = self.0.split_once(end).unwrap_or((self.0, ""));
        before
    }

    /// Takes so many digits at most, and returns their number.
    fn number(&mut self, radix: u32, most: usize) -> Option<u32> {
        let digits;
        (digits, self.0) = self.0.split_at(self.0.chars().take(most).take_while(|digit| digit.is_digit(radix)).count());
        u32::from_str_radix(digits, radix).ok()
    }

    /// Whether a brace before this begins a count.
    fn is_count(&self) -> bool {
        let is_digit = |letter: char| letter.is_ascii_digit();
        let behind = self.0.trim_start_matches(is_digit);
        behind.len() < self.0.len() && behind.strip_prefix(',').map_or(behind, |most| most.trim_start_matches(is_digit)).starts_with('}')
    }

    /// What a backslash before this means.
    fn escaped(&mut self) -> Atom {
        let coded = |code: Option<u32>| code.and_then(char::from_u32).map_or(Atom::Other(r"\x{}".to_owned()), Atom::Letter);
        // A single digit would refer to a group, which neither can.
        if matches!(self.0.as_bytes(), [b'0', ..] | [b'1'..=b'7', b'0'..=b'7', ..]) {
            return coded(self.number(8, 3));
        }
        let Some(letter) = self.next() else { return Atom::Other('\\'.into()) };
        let class = |inside: &str| Atom::Other(format!("[{}{inside}]", if letter.is_ascii_uppercase() { "^" } else { "" }));
        match letter {
            'd' | 'D' => class("0-9"),
            's' | 'S' => class(r"\t\n\f\r "),
            'w' | 'W' => class("0-9A-Za-z_"),
            'b' | 'B' => Atom::Other(format!(r"(?-u:\{letter})")),
            'p' | 'P' => {
                let name = if self.skip("{") { self.until("}").to_owned() } else { self.next().into_iter().collect() };
                class(&name.strip_prefix('^').map_or_else(|| format!(r"\p{{{name}}}"), |name| format!(r"\P{{{name}}}")))
            }
            'x' if self.skip("{") => coded(u32::from_str_radix(self.until("}"), 16).ok()),
            'x' => coded(self.number(16, 2)),
            'a' => Atom::Letter('\x07'),
            'f' => Atom::Letter('\x0c'),
            'n' => Atom::Letter('\n'),
            'r' => Atom::Letter('\r'),
            't' => Atom::Letter('\t'),
            'v' => Atom::Letter('\x0b'),
            _ if letter.is_ascii() && !letter.is_ascii_alphanumeric() => Atom::Letter(letter),
            _ => Atom::Other(format!(r"\{letter}")),
        }
    }

    /// One of the things in a class.
    fn member(&mut self) -> Option<Atom> {
        let name =
            self.0.strip_prefix("[:").map(|rest| rest.trim_start_matches(|letter: char| letter == '^' || letter.is_ascii_lowercase()));
        if name.is_some_and(|behind| behind.starts_with(":]")) {
            return Some(Atom::Other(format!("{}:]", self.until(":]"))));
        }
        self.next().map(|letter| if letter == '\\' { self.escaped() } else { Atom::Letter(letter) })
    }

    /// Writes the class whose opening bracket lies before this. Its first member may be a closing one.
    fn class(&mut self, out: &mut String) {
        out.push_str(if self.skip("^") { "[^" } else { "[" });
        while let Some(member) = self.member() {
            member.write(out);
            if matches!(member, Atom::Letter(_)) && !self.0.starts_with("-]") && self.skip("-") {
                out.push('-');
                self.member().iter().for_each(|last| last.write(out));
            }
            if self.skip("]") {
                return out.push(']');
            }
        }
    }
}

/// Go's pattern in the crate's language. What is wrong with it stays wrong.
fn translated(pattern: &str) -> String {
    let (mut rest, mut out) = (Rest(pattern), String::with_capacity(pattern.len()));
    while let Some(letter) = rest.next() {
        match letter {
            '\\' if rest.skip("Q") => regex_syntax::escape_into(rest.until(r"\E"), &mut out),
            '\\' => rest.escaped().write(&mut out),
            // Go lets groups share a name, and nobody asks for one. A name that Go refuses becomes one that the crate refuses.
            '(' if rest.skip("?P<") => {
                let name = rest.until(">");
                let is_word = !name.is_empty() && name.chars().all(|letter| letter == '_' || letter.is_ascii_alphanumeric());
                out.push_str(if is_word { "(" } else { "(?P<->" });
            }
            '[' => rest.class(&mut out),
            '{' if !rest.is_count() => out.push_str(r"\{"),
            _ => out.push(letter),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn patterns_mean_what_they_do_in_go() {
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
            assert!(regex.is_match(good) && !regex.is_match(bad), "{pattern} as {}", translated(pattern));
        }
    }

    #[test]
    fn what_is_too_large_to_be_enforced_is_refused() {
        for pattern in [r"\pL{1000}\pL{1000}", &r"\pL".repeat(100_000), &r"(?si)[ -\x{10FFFF}]".repeat(1000)] {
            assert_eq!(compile(pattern, &mut 0).unwrap_err(), "expression too large");
        }
    }

    #[test]
    fn what_is_wrong_in_go_is_wrong_here() {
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
