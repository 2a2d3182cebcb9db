//! The string formats that CEL's libraries share with the `format` keyword of CRD schemas.

pub(crate) mod address;
mod parse;
pub(crate) mod url;

pub(crate) use self::parse::{parse_base64, parse_date_time, parse_duration};
use tricorn_meta::Timestamp;

/// Whether `text` is an RFC 3339 date.
pub fn is_date(text: &str) -> bool {
    text.len() == 10 && Timestamp::parse(&format!("{text}T00:00:00Z")).is_some()
}

/// Whether `text` is an RFC 3339 time that Go can read: without a space or a leap second.
pub fn is_date_time(text: &str) -> bool {
    !text.contains(' ') && Timestamp::parse(text).is_some() && text.get(17..19) != Some("60")
}

/// Whether `text` is a UUID. Each of its dashes is optional.
pub fn is_uuid(text: &str) -> bool {
    let starts_with_hex = |rest: &str, digits: usize| rest.get(..digits).is_some_and(|group| group.bytes().all(|b| b.is_ascii_hexdigit()));
    let mut rest = text;
    for digits in [8, 4, 4, 4] {
        if !starts_with_hex(rest, digits) {
            return false;
        }
        rest = rest[digits..].strip_prefix('-').unwrap_or(&rest[digits..]);
    }
    rest.len() == 12 && starts_with_hex(rest, 12)
}

/// Whether `text` is padded base64 of at least one byte.
pub fn is_base64(text: &str) -> bool {
    let data = text.strip_suffix("==").or_else(|| text.strip_suffix('=')).unwrap_or(text);
    !text.is_empty() && text.len().is_multiple_of(4) && data.bytes().all(|b| b.is_ascii_alphanumeric() || b"+/".contains(&b))
}

/// Whether `text` is an absolute URI, an absolute path or `*`.
pub fn is_uri(text: &str) -> bool {
    url::Url::parse_request(text).is_ok()
}
