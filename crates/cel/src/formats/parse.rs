//! Reads formatted strings of custom resources as typed values, as upstream's `strfmt` package does.

use base64::engine::general_purpose::{GeneralPurpose, PAD};
use base64::{DecodeError, Engine};
use tricorn_meta::field::quote;

use crate::Timestamp;

const SECOND: i64 = 1_000_000_000;
/// The abbreviations of each unit, the start of its full name, and its length in nanoseconds.
const UNITS: [(&[&str], &str, i64); 8] = [
    (&["ns"], "nano", 1),
    (&["us", "\u{b5}s"], "micro", 1_000),
    (&["ms"], "milli", 1_000_000),
    (&["s"], "sec", SECOND),
    (&["m"], "min", 60 * SECOND),
    (&["h", "hr"], "hour", 3_600 * SECOND),
    (&["d"], "day", 86_400 * SECOND),
    (&["w", "wk"], "week", 604_800 * SECOND),
];

/// Parses a Go duration (`1h30m`), or adds up the whole numbers that have a unit (`3 days`). Returns nanoseconds.
pub(crate) fn parse_duration(text: &str) -> Result<i64, String> {
    if let Some(nanos) = crate::time::parse_duration(text) {
        return Ok(nanos);
    }
    let failure = || format!("unable to parse {text} as duration");
    let (mut rest, mut total) = (text, None::<i64>);
    while let Some(start) = rest.find(|c: char| c.is_ascii_digit()) {
        let (number, after) = split_while(&rest[start..], |c| c.is_ascii_digit());
        let unit;
        (unit, rest) = split_while(after.trim_ascii_start(), |c| c.is_ascii_alphabetic() || c == '\u{b5}');
        let unit = unit.to_ascii_lowercase();
        if let Some((.., each)) = UNITS.iter().find(|(short, name, _)| short.contains(&unit.as_str()) || unit.starts_with(name)) {
            let sum = number.parse::<i64>().ok().and_then(|count| count.checked_mul(*each)?.checked_add(total.unwrap_or(0)));
            total = Some(sum.ok_or_else(failure)?);
        }
    }
    total.ok_or_else(failure)
}

fn split_while(text: &str, keeps: fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|c| !keeps(c)).unwrap_or(text.len()))
}

/// Parses an RFC 3339 time. One without an offset is in UTC, and the empty string is the Unix epoch.
pub(crate) fn parse_date_time(text: &str) -> Result<Timestamp, String> {
    if text.is_empty() {
        return Ok(Timestamp { seconds: 0, nanos: 0, offset_seconds: 0 });
    }
    let parsed = crate::time::parse_rfc3339(text).or_else(|| crate::time::parse_rfc3339(&format!("{text}Z")));
    parsed.ok_or_else(|| format!("parsing time {} as \"2006-01-02T15:04:05\"", quote(text)))
}

/// Decodes base64. Upstream validates the standard alphabet but decodes the URL alphabet, so both are accepted.
pub(crate) fn parse_base64(text: &str) -> Result<Vec<u8>, String> {
    const LENIENT: GeneralPurpose = GeneralPurpose::new(&base64::alphabet::STANDARD, PAD.with_decode_allow_trailing_bits(true));
    LENIENT.decode(text.replace(['\n', '\r'], "").replace('-', "+").replace('_', "/")).map_err(|error| {
        let at = if let DecodeError::InvalidByte(at, _) = error { at } else { text.len() / 4 * 4 };
        format!("illegal base64 data at input byte {at}")
    })
}
