//! The few DER and PEM encodings that certificates for signing requests need. rcgen cannot write them, because it keeps only one value
//! for each attribute of a subject, and a user may be in any number of groups.

use std::time::SystemTime;

use base64::prelude::{BASE64_STANDARD, Engine};
use time::OffsetDateTime;

pub(crate) const BOOLEAN_TRUE: &[u8] = &[0x01, 0x01, 0xff];
pub(crate) const INTEGER: u8 = 0x02;
pub(crate) const BIT_STRING: u8 = 0x03;
pub(crate) const OCTET_STRING: u8 = 0x04;
pub(crate) const OID: u8 = 0x06;
pub(crate) const IA5_STRING: u8 = 0x16;
pub(crate) const SEQUENCE: u8 = 0x30;
pub(crate) const SET: u8 = 0x31;
/// Added to the number of a context-specific tag, for a primitive and for a constructed value.
pub(crate) const CONTEXT: u8 = 0x80;
pub(crate) const CONTEXT_CONSTRUCTED: u8 = 0xa0;
const UTF8_STRING: u8 = 0x0c;
const PRINTABLE_STRING: u8 = 0x13;
const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;

/// A value: its tag, its length and its content.
pub(crate) fn value(tag: u8, content: &[u8]) -> Vec<u8> {
    let length = content.len().to_be_bytes();
    let digits: Vec<u8> = length.into_iter().skip_while(|digit| *digit == 0).collect();
    let header = match digits.as_slice() {
        [] => vec![tag, 0],
        [short @ ..0x80] => vec![tag, *short],
        long => [&[tag, 0x80 | long.len() as u8], long].concat(),
    };
    [&header, content].concat()
}

pub(crate) fn sequence(items: &[&[u8]]) -> Vec<u8> {
    value(SEQUENCE, &items.concat())
}

/// A bit string of whole bytes.
pub(crate) fn bits(bytes: &[u8]) -> Vec<u8> {
    value(BIT_STRING, &[&[0], bytes].concat())
}

/// A PrintableString if its alphabet is enough, which some attributes require, and otherwise a UTF8String.
pub(crate) fn text(text: &str) -> Vec<u8> {
    let is_printable = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b" '()+,-./:=?".contains(&byte));
    value(if is_printable { PRINTABLE_STRING } else { UTF8_STRING }, text.as_bytes())
}

/// A time in whole seconds. RFC 5280 requires two-digit years from 1950 to 2049.
pub(crate) fn time(time: SystemTime) -> Vec<u8> {
    let time = OffsetDateTime::from(time);
    let rest = format!("{:02}{:02}{:02}{:02}{:02}Z", u8::from(time.month()), time.day(), time.hour(), time.minute(), time.second());
    match time.year() {
        year @ 1950..2050 => value(UTC_TIME, format!("{:02}{rest}", year % 100).as_bytes()),
        year => value(GENERALIZED_TIME, format!("{year:04}{rest}").as_bytes()),
    }
}

/// A PEM block in the strict form of RFC 7468.
pub(crate) fn pem(label: &str, der: &[u8]) -> String {
    let text = BASE64_STANDARD.encode(der);
    let lines: Vec<_> = text.as_bytes().chunks(64).map(String::from_utf8_lossy).collect();
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn lengths_use_the_shortest_form() {
        for (length, header) in [(0, &[4, 0][..]), (127, &[4, 127]), (128, &[4, 0x81, 128]), (256, &[4, 0x82, 1, 0])] {
            assert_eq!(value(OCTET_STRING, &vec![7; length]), [header, &vec![7; length]].concat());
        }
    }

    #[test]
    fn years_have_four_digits_from_2050() {
        let at = |seconds| time(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds));
        assert_eq!(at(2_524_607_999), b"\x17\x0d491231235959Z");
        assert_eq!(at(2_524_608_000), b"\x18\x0f20500101000000Z");
    }
}
