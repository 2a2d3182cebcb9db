//! String formats in CRD schemas. An unknown format accepts every string.

use std::collections::HashMap;
use std::net::Ipv6Addr;
use std::sync::LazyLock;

use regex::Regex;
use tricorn_cel::formats::{is_base64, is_date, is_date_time, is_uri, is_uuid};

use crate::validation::addresses::parse_cidr;

/// Regular expressions for some formats, which can have further checks in [`is_valid`].
static PATTERNS: LazyLock<HashMap<&str, Regex>> = LazyLock::new(|| {
    let (symbol, channel) = (r"[0-9\pL\pS]", r" *(25[0-5]|(2[0-4]|1[0-9]|[1-9])?[0-9]) *");
    let patterns = [
        ("bsonobjectid", "[[:xdigit:]]{24}".to_owned()),
        ("hexcolor", "#?([[:xdigit:]]{3}){1,2}".to_owned()),
        ("rgbcolor", format!(r"rgb\({channel},{channel},{channel}\)")),
        ("ssn", "[0-9]{3}[- ][0-9]{2}[- ][0-9]{4}".to_owned()),
        // Like upstream: a single label can only have a dash in second position, and the last of several labels must be letters.
        ("hostname", format!(r"{symbol}-?{symbol}*|({symbol}+(-+{symbol}+)*\.)+\pL{{2,}}")),
        // Issuer prefixes and their lengths, matched against the digits.
        ("creditcard", "4(.{12}|.{15})|5[1-5].{14}|6(011|5..).{12}|3[47].{13}|3(0[0-5]|[68].).{11}|(2131|1800|35...).{11}".to_owned()),
    ];
    patterns.into_iter().filter_map(|(format, pattern)| Some((format, Regex::new(&format!("^({pattern})$")).ok()?))).collect()
});

fn matches_pattern(format: &str, text: &str) -> bool {
    PATTERNS.get(format).is_some_and(|pattern| pattern.is_match(text))
}

/// Whether `text` has the format.
pub(super) fn is_valid(format: &str, text: &str) -> bool {
    match format {
        "date-time" | "datetime" => is_date_time(text),
        "date" => is_date(text),
        "duration" => is_duration(text),
        "ipv4" => is_ipv4(text) || (text.contains('.') && text.parse::<Ipv6Addr>().is_ok()),
        "ipv6" => text.contains(':') && text.parse::<Ipv6Addr>().is_ok(),
        "cidr" => parse_cidr(text).is_some(),
        "mac" => is_mac(text),
        "uuid" => is_uuid(text),
        "uuid3" | "uuid4" | "uuid5" => is_uuid(text) && text.replace('-', "")[12..].starts_with(&format[4..]),
        "byte" => is_base64(text),
        "hostname" => text.len() <= 255 && text.split('.').all(|label| label.len() <= 63) && matches_pattern(format, text),
        "bsonobjectid" | "hexcolor" | "rgbcolor" | "ssn" => matches_pattern(format, text),
        "isbn" => is_isbn(text, 10) || is_isbn(text, 13),
        "isbn10" => is_isbn(text, 10),
        "isbn13" => is_isbn(text, 13),
        "creditcard" => is_card(text),
        "email" => is_email(text),
        "uri" => is_uri(text),
        _ => true,
    }
}

/// Four decimal octets. Leading zeros are allowed.
fn is_ipv4(text: &str) -> bool {
    text.split('.').count() == 4 && text.split('.').all(|part| !part.starts_with('+') && part.parse::<u8>().is_ok())
}

/// An address, either bare or in angle brackets after a name.
fn is_email(text: &str) -> bool {
    let address = text.strip_suffix('>').and_then(|text| text.rsplit_once('<')).map_or(text, |(_, address)| address);
    let is_word = |part: &str| !part.is_empty() && !part.contains(['@', ',', '"']) && !part.contains(char::is_whitespace);
    let is_quoted = |part: &str| part.len() > 2 && part.starts_with('"') && part.ends_with('"');
    address.rsplit_once('@').is_some_and(|(local, host)| (is_word(local) || is_quoted(local)) && is_word(host))
}

/// An ISBN with `length` digits and a valid check digit (ISO 2108). In an ISBN-10 that can be `X`.
fn is_isbn(text: &str, length: usize) -> bool {
    let symbols = text.chars().filter(|symbol| *symbol != '-' && !symbol.is_ascii_whitespace()).enumerate();
    let digits: Option<Vec<u32>> =
        symbols.map(|(at, symbol)| if (length, at, symbol) == (10, 9, 'X') { Some(10) } else { symbol.to_digit(10) }).collect();
    let Some(digits) = digits.filter(|digits| digits.len() == length) else { return false };
    if length == 10 {
        digits.iter().zip(1..).map(|(digit, weight)| digit * weight).sum::<u32>().is_multiple_of(11)
    } else {
        digits.iter().zip([1, 3].repeat(7)).map(|(digit, weight)| digit * weight).sum::<u32>().is_multiple_of(10)
    }
}

/// A card number whose digits pass the Luhn check. Other characters are ignored.
fn is_card(text: &str) -> bool {
    let digits: String = text.chars().filter(char::is_ascii_digit).collect();
    let weighed =
        digits.chars().rev().filter_map(|digit| digit.to_digit(10)).zip([1, 2].into_iter().cycle()).map(|(digit, weight)| digit * weight);
    matches_pattern("creditcard", &digits) && weighed.map(|number| number / 10 + number % 10).sum::<u32>().is_multiple_of(10)
}

/// A Go duration (`1h30m`, `-1.5s`), or numbers with unit names (`3 days`).
fn is_duration(text: &str) -> bool {
    const UNITS: [&str; 8] = ["ns", "us", "\u{b5}s", "\u{3bc}s", "ms", "s", "m", "h"];
    const UNIT_NAMES: [&str; 24] = [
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
        if number.parse::<f64>().is_err() || !(UNITS.contains(&unit) || UNIT_NAMES.contains(&unit)) {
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

#[cfg(test)]
mod tests {
    use super::is_valid;

    #[test]
    fn strings_are_checked_against_their_format() {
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
            assert!(is_valid(format, good), "{format}: {good}");
            assert!(!is_valid(format, bad), "{format}: {bad}");
        }
        assert!(is_valid("of-my-own", "anything"));
    }
}
