//! Formats that a schema may ask of texts. One that is not known asks for nothing.

use std::collections::HashMap;
use std::net::Ipv6Addr;
use std::sync::LazyLock;

use regex::Regex;
use tricorn_meta::Timestamp;

use crate::kinds::addresses::block;

/// What texts of some formats look like, beside what else is asked of them.
static LOOKS: LazyLock<HashMap<&str, Regex>> = LazyLock::new(|| {
    let (sign, share) = (r"[0-9\pL\pS]", r" *(25[0-5]|(2[0-4]|1[0-9]|[1-9])?[0-9]) *");
    let (path, host) = ("([^%]|%[[:xdigit:]]{2})*", r"([^/ ]*@)?(\[[^/\]]+\]|[^/: #%^`{|}\\]*|[^/ #%^`{|}\\]*:[0-9]*)");
    let looks = [
        ("uri", format!(r"\*|/{path}|[[:alpha:]][[:alnum:]+.-]*:(|/|[^/].*|/[^/]{path}|//{host}(/{path})?)")),
        ("bsonobjectid", "[[:xdigit:]]{24}".to_owned()),
        ("hexcolor", "#?([[:xdigit:]]{3}){1,2}".to_owned()),
        ("rgbcolor", format!(r"rgb\({share},{share},{share}\)")),
        ("ssn", "[0-9]{3}[- ][0-9]{2}[- ][0-9]{4}".to_owned()),
        // One label has a dash in the second place or not at all, and of several the last is of letters: so upstream has it.
        ("hostname", format!(r"{sign}-?{sign}*|({sign}+(-+{sign}+)*\.)+\pL{{2,}}")),
        // Of its digits: who has issued it, and how long theirs are.
        ("creditcard", "4(.{12}|.{15})|5[1-5].{14}|6(011|5..).{12}|3[47].{13}|3(0[0-5]|[68].).{11}|(2131|1800|35...).{11}".to_owned()),
    ];
    looks.into_iter().filter_map(|(format, look)| Some((format, Regex::new(&format!("^({look})$")).ok()?))).collect()
});

fn looks_like(format: &str, text: &str) -> bool {
    LOOKS.get(format).is_some_and(|look| look.is_match(text))
}

/// Whether the text has the format.
pub(super) fn fits(format: &str, text: &str) -> bool {
    match format {
        // It is stored as it is, and an operator in Go could read no list with a space in a time.
        "date-time" | "datetime" => !text.contains(' ') && Timestamp::parse(text).is_some() && text.get(17..19) != Some("60"),
        "date" => text.len() == 10 && Timestamp::parse(&format!("{text}T00:00:00Z")).is_some(),
        "duration" => is_duration(text),
        "ipv4" => is_ipv4(text) || (text.contains('.') && text.parse::<Ipv6Addr>().is_ok()),
        "ipv6" => text.contains(':') && text.parse::<Ipv6Addr>().is_ok(),
        "cidr" => block(text).is_some(),
        "mac" => is_mac(text),
        "uuid" | "uuid3" | "uuid4" | "uuid5" => is_uuid(format, text),
        "byte" => !text.is_empty() && !text.contains(['\n', '\r']) && crate::normal::bytes_of(text).is_some(),
        "hostname" => text.len() <= 255 && text.split('.').all(|label| label.len() <= 63) && looks_like(format, text),
        "bsonobjectid" | "hexcolor" | "rgbcolor" | "ssn" => looks_like(format, text),
        "isbn" => is_isbn(text, 10) || is_isbn(text, 13),
        "isbn10" => is_isbn(text, 10),
        "isbn13" => is_isbn(text, 13),
        "creditcard" => is_card(text),
        "email" => is_email(text),
        "uri" => is_uri(text),
        _ => true,
    }
}

/// Four numbers, which may begin with zeros.
fn is_ipv4(text: &str) -> bool {
    text.split('.').count() == 4 && text.split('.').all(|part| !part.starts_with('+') && part.parse::<u8>().is_ok())
}

/// An address, alone or in angle brackets behind a name.
fn is_email(text: &str) -> bool {
    let address = text.strip_suffix('>').and_then(|text| text.rsplit_once('<')).map_or(text, |(_, address)| address);
    let is_word = |part: &str| !part.is_empty() && !part.contains(['@', ',', '"']) && !part.contains(char::is_whitespace);
    let is_quoted = |part: &str| part.len() > 2 && part.starts_with('"') && part.ends_with('"');
    address.rsplit_once('@').is_some_and(|(local, host)| (is_word(local) || is_quoted(local)) && is_word(host))
}

/// So many digits, the last of which checks the others (ISO 2108). That of ten may be an `X`.
fn is_isbn(text: &str, length: usize) -> bool {
    let signs = text.chars().filter(|sign| *sign != '-' && !sign.is_ascii_whitespace()).enumerate();
    let digits: Option<Vec<u32>> =
        signs.map(|(at, sign)| if (length, at, sign) == (10, 9, 'X') { Some(10) } else { sign.to_digit(10) }).collect();
    let Some(digits) = digits.filter(|digits| digits.len() == length) else { return false };
    if length == 10 {
        digits.iter().zip(1..).map(|(digit, weight)| digit * weight).sum::<u32>().is_multiple_of(11)
    } else {
        digits.iter().zip([1, 3].repeat(7)).map(|(digit, weight)| digit * weight).sum::<u32>().is_multiple_of(10)
    }
}

/// Its digits, whatever stands between them, pass Luhn's check.
fn is_card(text: &str) -> bool {
    let digits: String = text.chars().filter(char::is_ascii_digit).collect();
    let weighed =
        digits.chars().rev().filter_map(|digit| digit.to_digit(10)).zip([1, 2].into_iter().cycle()).map(|(digit, weight)| digit * weight);
    looks_like("creditcard", &digits) && weighed.map(|number| number / 10 + number % 10).sum::<u32>().is_multiple_of(10)
}

/// As Go writes durations: `1h30m`, `-1.5s`; or a number with a word, `3 days`.
fn is_duration(text: &str) -> bool {
    const UNITS: [&str; 8] = ["ns", "us", "\u{b5}s", "\u{3bc}s", "ms", "s", "m", "h"];
    const WORDS: [&str; 24] = [
        "w",
        "wk",
        "wks",
        "week",
        "weeks",
        "d",
        "day",
        "days",
        "hr",
        "hrs",
        "hour",
        "hours",
        "min",
        "mins",
        "minute",
        "minutes",
        "sec",
        "secs",
        "second",
        "seconds",
        "milli",
        "millis",
        "millisecond",
        "milliseconds",
    ];
    let mut rest = text.trim_start_matches(['+', '-']);
    if rest == "0" {
        return true;
    }
    let mut parts = 0;
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len());
        let (number, after) = rest.split_at(digits);
        let after = after.trim_start();
        let letters = after.find(|c: char| !c.is_alphabetic()).unwrap_or(after.len());
        let (unit, next) = after.split_at(letters);
        if number.parse::<f64>().is_err() || !(UNITS.contains(&unit) || WORDS.contains(&unit)) {
            return false;
        }
        rest = next.trim_start();
        parts += 1;
    }
    parts > 0
}

fn is_mac(text: &str) -> bool {
    let hex = |part: &str, digits: usize| part.len() == digits && part.bytes().all(|b| b.is_ascii_hexdigit());
    let of = |by: char, digits: usize, counts: &[usize]| {
        let parts: Vec<&str> = text.split(by).collect();
        counts.contains(&parts.len()) && parts.iter().all(|part| hex(part, digits))
    };
    of(':', 2, &[6, 8, 20]) || of('-', 2, &[6, 8, 20]) || of('.', 4, &[3, 4, 10])
}

/// With or without dashes, as long as the version is the one that is asked for.
fn is_uuid(format: &str, text: &str) -> bool {
    let digits = text.replace('-', "");
    if digits.len() != 32 || !digits.bytes().all(|b| b.is_ascii_hexdigit()) {
        return false;
    }
    let dashes: Vec<usize> = text.match_indices('-').map(|(at, _)| at).collect();
    let placed = dashes.is_empty() || dashes == [8, 13, 18, 23];
    placed && format.strip_prefix("uuid").is_none_or(|version| version.is_empty() || digits[12..13] == *version)
}

/// What Go takes for the target of a request: a scheme and what follows it, an absolute path, or `*`. It does not look at a query.
fn is_uri(text: &str) -> bool {
    looks_like("uri", text.split('?').next().unwrap_or_default()) && !text.contains(|letter: char| letter.is_ascii_control())
}

#[cfg(test)]
mod tests {
    use super::fits;

    #[test]
    fn texts_have_their_format_or_not() {
        for (format, good, bad) in [
            ("date-time", "2026-01-02T03:04:05Z", "2026-01-02"),
            ("date", "2026-01-02", "2026-13-02"),
            ("duration", "1h30m", "soon"),
            ("duration", "3 days", "3 lightyears"),
            ("ipv4", "10.0.0.1", "fd00::1"),
            ("ipv6", "fd00::1", "10.0.0.1"),
            ("cidr", "10.0.0.0/8", "10.0.0.0"),
            ("mac", "01:23:45:67:89:ab", "01:23:45"),
            ("uuid", "f47ac10b-58cc-4372-a567-0e02b2c3d479", "f47ac10b"),
            ("uuid4", "f47ac10b-58cc-4372-a567-0e02b2c3d479", "f47ac10b-58cc-1372-a567-0e02b2c3d479"),
            ("byte", "YQ==", "%"),
            ("hostname", "a.example", "a_b"),
            ("hostname", "é", "1.2.3.4"),
            ("bsonobjectid", "507f1f77bcf86cd799439011", "507f"),
            ("hexcolor", "#fFf", "#ffff"),
            ("rgbcolor", "rgb(0, 99,255)", "rgb(0,99,256)"),
            ("ssn", "111-11-1111", "111111111"),
            ("isbn10", "0-8044-2957-X", "0-8044-2957-1"),
            ("isbn13", "978-0321751041", "0321751043"),
            ("isbn", "0321751043", "978-0321751042"),
            ("creditcard", "5555 5555 5555 4444", "5555 5555 5555 4445"),
            ("email", "a@b.c", "a"),
            ("email", "A <a@b.c>", "A a@b.c"),
            ("uri", "https://a.example/b", "a b"),
        ] {
            assert!(fits(format, good), "{format}: {good}");
            assert!(!fits(format, bad), "{format}: {bad}");
        }
        assert!(fits("of-my-own", "anything"));
    }
}
