//! Timestamps and durations in the formats of the Kubernetes API. This module never reads a clock.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jiff::SignedDuration;
use jiff::civil::{DateTime, datetime};

const SECONDS_PER_DAY: i64 = 86_400;
const EPOCH: DateTime = datetime(1970, 1, 1, 0, 0, 0, 0);

/// A UTC timestamp with nanosecond precision.
///
/// This is not a `jiff::Timestamp` because that type ends on 9999-12-30, while Go accepts all of year 9999, and because callers add
/// client-supplied seconds, which must saturate instead of failing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timestamp {
    seconds: i64,
    nanos: u32,
}

impl Timestamp {
    /// Creates a timestamp from seconds since the Unix epoch.
    pub fn from_seconds(seconds: i64) -> Self {
        Self { seconds, nanos: 0 }
    }

    /// Creates a timestamp from milliseconds since the Unix epoch.
    pub fn from_millis(millis: i64) -> Self {
        Self { seconds: millis.div_euclid(1000), nanos: u32::try_from(millis.rem_euclid(1000)).unwrap_or(0) * 1_000_000 }
    }

    /// Seconds since 1970, rounded down.
    pub fn seconds(self) -> i64 {
        self.seconds
    }

    /// Nanoseconds since the last whole second.
    pub fn nanos(self) -> u32 {
        self.nanos
    }

    /// Milliseconds since 1970, rounded down.
    pub fn millis(self) -> i64 {
        self.seconds * 1000 + i64::from(self.nanos / 1_000_000)
    }

    /// Whole seconds from `earlier` to this time; negative if `earlier` is later.
    pub fn seconds_since(self, earlier: Self) -> i64 {
        let nanos = i128::from(self.seconds - earlier.seconds) * 1_000_000_000 + i128::from(self.nanos) - i128::from(earlier.nanos);
        i64::try_from(nanos / 1_000_000_000).unwrap_or(i64::MAX)
    }

    /// Adds `seconds`, saturating on overflow.
    pub fn plus_seconds(self, seconds: i64) -> Self {
        Self { seconds: self.seconds.saturating_add(seconds), nanos: self.nanos }
    }

    /// Parses RFC 3339, with any offset and any number of fractional digits. A leap second becomes the first second of the next minute.
    ///
    /// The fields are split here and jiff does the calendar work. Its own parser accepts ISO 8601 forms that Go rejects, such as a time
    /// without seconds or with a zone annotation, and rejects more than nine fractional digits.
    pub fn parse(text: &str) -> Option<Self> {
        let (head, tail) = text.as_bytes().split_first_chunk::<19>()?;
        let [y1, y2, y3, y4, b'-', m1, m2, b'-', d1, d2, b'T' | b't' | b' ', h1, h2, b':', n1, n2, b':', s1, s2] = *head else {
            return None;
        };
        let year = i16::from(two_digits(y1, y2, 99)?) * 100 + i16::from(two_digits(y3, y4, 99)?);
        let (month, day) = (two_digits(m1, m2, 12)?, two_digits(d1, d2, 31)?);
        let minute = DateTime::new(year, month, day, two_digits(h1, h2, 23)?, two_digits(n1, n2, 59)?, 0, 0).ok()?;
        let (nanos, offset) = split_fraction(tail)?;
        let seconds = minute.duration_since(EPOCH).as_secs() + i64::from(two_digits(s1, s2, 60)?) - offset_seconds(offset)?;
        Some(Self { seconds, nanos })
    }

    /// Whether a valid timestamp string is already in the form of [`Timestamp::rfc3339`]. Much faster than formatting and comparing.
    pub fn is_canonical(text: &str) -> bool {
        matches!(text.as_bytes().get(10..), Some([b'T', _, _, _, _, _, _, b'0'..=b'5', _, b'Z']))
    }

    /// `2026-01-02T03:04:05Z`: the form of `Time` fields.
    pub fn rfc3339(self) -> String {
        format!("{}Z", self.date_and_time())
    }

    /// `2026-01-02T03:04:05.123456Z`: the form of `MicroTime` fields.
    pub fn rfc3339_micro(self) -> String {
        format!("{}.{:06}Z", self.date_and_time(), self.nanos / 1000)
    }

    /// Formats the date and time to the second, without an offset.
    fn date_and_time(self) -> String {
        // jiff ends with the year 9999, which a huge grace period can exceed. The calendar repeats every 400 years, so whole cycles are
        // taken out and added back to the year.
        const CYCLE_SECONDS: i64 = 146_097 * SECONDS_PER_DAY;
        let time = EPOCH.saturating_add(SignedDuration::from_secs(self.seconds.rem_euclid(CYCLE_SECONDS)));
        let year = i64::from(time.year()) + 400 * self.seconds.div_euclid(CYCLE_SECONDS);
        format!("{year:04}-{:02}-{:02}T{:02}:{:02}:{:02}", time.month(), time.day(), time.hour(), time.minute(), time.second())
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.rfc3339())
    }
}

impl From<SystemTime> for Timestamp {
    fn from(time: SystemTime) -> Self {
        match time.duration_since(UNIX_EPOCH) {
            Ok(since) => Self { seconds: i64::try_from(since.as_secs()).unwrap_or(i64::MAX), nanos: since.subsec_nanos() },
            Err(before) => Self { seconds: -i64::try_from(before.duration().as_secs()).unwrap_or(i64::MAX), nanos: 0 },
        }
    }
}

impl From<Timestamp> for SystemTime {
    fn from(time: Timestamp) -> Self {
        let whole = Duration::from_secs(time.seconds.unsigned_abs());
        let base = if time.seconds < 0 { UNIX_EPOCH - whole } else { UNIX_EPOCH + whole };
        base + Duration::from_nanos(u64::from(time.nanos))
    }
}

/// Parses two ASCII digits as a number of at most `max`.
fn two_digits(tens: u8, ones: u8, max: i8) -> Option<i8> {
    let digit = |byte: u8| byte.is_ascii_digit().then(|| (byte - b'0').cast_signed());
    Some(digit(tens)? * 10 + digit(ones)?).filter(|number| *number <= max)
}

/// Splits an optional fraction of a second from the start of `text`. Digits beyond nanoseconds are ignored.
fn split_fraction(text: &[u8]) -> Option<(u32, &[u8])> {
    let Some(text) = text.strip_prefix(b".") else { return Some((0, text)) };
    let (digits, rest) = text.split_at(text.iter().take_while(|byte| byte.is_ascii_digit()).count());
    let nanos = digits.iter().chain(&[b'0'; 9]).take(9).fold(0, |nanos, digit| nanos * 10 + u32::from(digit - b'0'));
    (!digits.is_empty()).then_some((nanos, rest))
}

/// Parses `Z`, `+HH:MM` or `-HH:MM`.
fn offset_seconds(text: &[u8]) -> Option<i64> {
    match *text {
        [b'Z' | b'z'] => Some(0),
        [sign @ (b'+' | b'-'), h1, h2, b':', m1, m2] => {
            let seconds = i64::from(two_digits(h1, h2, 23)?) * 3600 + i64::from(two_digits(m1, m2, 59)?) * 60;
            Some(if sign == b'-' { -seconds } else { seconds })
        }
        _ => None,
    }
}

/// Formats a duration like the ages in `kubectl get`: `45s`, `5m3s`, `3h12m`, `2d4h`, `400d`, `3y20d`.
pub fn human_duration(seconds: i64) -> String {
    let two = |a: i64, ua: char, b: i64, ub: char| if b == 0 { format!("{a}{ua}") } else { format!("{a}{ua}{b}{ub}") };
    let (minutes, hours) = (seconds / 60, seconds / 3600);
    match seconds {
        s if s < -1 => "<invalid>".to_owned(),
        s if s < 0 => "0s".to_owned(),
        s if s < 120 => format!("{s}s"),
        s if minutes < 10 => two(minutes, 'm', s % 60, 's'),
        _ if minutes < 180 => format!("{minutes}m"),
        _ if hours < 8 => two(hours, 'h', minutes % 60, 'm'),
        _ if hours < 48 => format!("{hours}h"),
        _ if hours < 24 * 8 => two(hours / 24, 'd', hours % 24, 'h'),
        _ if hours < 24 * 365 * 2 => format!("{}d", hours / 24),
        _ if hours < 24 * 365 * 8 => two(hours / 24 / 365, 'y', hours / 24 % 365, 'd'),
        _ => format!("{}y", hours / 24 / 365),
    }
}

/// Formats a duration in a single unit: `45s`, `5m`, `3h`, `12d`, `2y`.
pub fn short_human_duration(seconds: i64) -> String {
    match seconds {
        s if s < -1 => "<invalid>".to_owned(),
        s if s < 0 => "0s".to_owned(),
        s if s < 60 => format!("{s}s"),
        s if s < 3600 => format!("{}m", s / 60),
        s if s < SECONDS_PER_DAY => format!("{}h", s / 3600),
        s if s < SECONDS_PER_DAY * 365 => format!("{}d", s / SECONDS_PER_DAY),
        s => format!("{}y", s / SECONDS_PER_DAY / 365),
    }
}

/// The age of an RFC 3339 timestamp, or `<unknown>` if it is missing or invalid.
pub fn age(created: &str, now: Timestamp) -> String {
    match Timestamp::parse(created) {
        Some(then) => human_duration(now.seconds_since(then)),
        None => "<unknown>".to_owned(),
    }
}

/// The units of a Go duration, and their length in seconds.
const UNITS: [(&str, f64); 8] =
    [("ns", 1e-9), ("us", 1e-6), ("\u{b5}s", 1e-6), ("\u{3bc}s", 1e-6), ("ms", 1e-3), ("s", 1.0), ("m", 60.0), ("h", 3600.0)];

/// Parses a Go duration such as `1m30s`. A negative duration becomes zero.
///
/// # Errors
/// Returns the message of Go's `time.ParseDuration`.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let invalid = || format!("time: invalid duration {text:?}");
    let mut rest = text.strip_prefix(['-', '+']).unwrap_or(text);
    if rest == "0" {
        return Ok(Duration::ZERO);
    }
    if rest.is_empty() {
        return Err(invalid());
    }
    let is_digit = |letter: char| letter.is_ascii_digit() || letter == '.';
    let mut seconds = 0.0;
    while !rest.is_empty() {
        let (number, tail) = rest.split_at(rest.find(|letter: char| !is_digit(letter)).unwrap_or(rest.len()));
        let number: f64 = number.parse().map_err(|_| invalid())?;
        let (unit, tail) = tail.split_at(tail.find(is_digit).unwrap_or(tail.len()));
        if unit.is_empty() {
            return Err(format!("time: missing unit in duration {text:?}"));
        }
        let known = UNITS.iter().find(|(name, _)| *name == unit);
        let (_, each) = known.ok_or_else(|| format!("time: unknown unit {unit:?} in duration {text:?}"))?;
        seconds += number * each;
        rest = tail;
    }
    if text.starts_with('-') { Ok(Duration::ZERO) } else { Duration::try_from_secs_f64(seconds).map_err(|_| invalid()) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn offsets_and_fractions_are_read() {
        let cases = [
            ("1970-01-01T00:00:00Z", "1970-01-01T00:00:00.000000Z"),
            ("2024-02-29T23:59:59.5+02:00", "2024-02-29T21:59:59.500000Z"),
            ("1969-12-31T23:59:59Z", "1969-12-31T23:59:59.000000Z"),
            ("2026-11-21T07:04:33.123456789-07:30", "2026-11-21T14:34:33.123456Z"),
        ];
        for (given, expected) in cases {
            assert_eq!(Timestamp::parse(given).unwrap().rfc3339_micro(), expected);
        }
        for bad in [
            "",
            "2024-02-30T00:00:00Z",
            "2024-01-01",
            "2024-01-01T00:00:00",
            "2024-01-01T00:00:00.Z",
            "2024-01-01T24:00:00Z",
            "2024-01-01T00:00:00Zx",
        ] {
            assert_eq!(Timestamp::parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn range_and_syntax_are_those_of_rfc3339_not_of_jiff() {
        for (given, expected) in [
            ("0000-01-01T00:00:00Z", "0000-01-01T00:00:00.000000Z"),
            ("9999-12-31T23:59:59Z", "9999-12-31T23:59:59.000000Z"),
            ("2016-12-31 23:59:60z", "2017-01-01T00:00:00.000000Z"),
            ("2026-01-02t03:04:05.1234567891234Z", "2026-01-02T03:04:05.123456Z"),
        ] {
            assert_eq!(Timestamp::parse(given).unwrap().rfc3339_micro(), expected);
        }
        for bad in [
            "2026-01-02T03:04Z",
            "20260102T030405Z",
            "2026-01-02T03:04:05,5Z",
            "2026-01-02T03:04:05+01",
            "2026-01-02T03:04:05+24:00",
            "2026-01-02T03:04:05Z[UTC]",
            "2026-00-02T03:04:05Z",
            "2100-02-29T03:04:05Z",
        ] {
            assert_eq!(Timestamp::parse(bad), None, "{bad}");
        }
        assert_eq!(Timestamp::from_seconds(253_402_300_800).rfc3339(), "10000-01-01T00:00:00Z");
        assert_eq!(Timestamp::from_seconds(i64::MAX).rfc3339(), "292277026596-12-04T15:30:07Z");
    }

    #[test]
    fn ages_read_as_kubectl_prints_them() {
        let cases = [
            (-5, "<invalid>"),
            (-1, "0s"),
            (0, "0s"),
            (119, "119s"),
            (120, "2m"),
            (303, "5m3s"),
            (600, "10m"),
            (10_799, "179m"),
            (10_800, "3h"),
            (11_520, "3h12m"),
            (8 * 3600, "8h"),
            (47 * 3600, "47h"),
            (48 * 3600, "2d"),
            (52 * 3600, "2d4h"),
            (8 * SECONDS_PER_DAY, "8d"),
            (729 * SECONDS_PER_DAY, "729d"),
            (730 * SECONDS_PER_DAY, "2y"),
            (750 * SECONDS_PER_DAY, "2y20d"),
            (3000 * SECONDS_PER_DAY, "8y"),
        ];
        for (seconds, text) in cases {
            assert_eq!(human_duration(seconds), text, "{seconds}");
        }
        assert_eq!(short_human_duration(3 * 3600 + 5), "3h");
    }

    proptest! {
        #[test]
        fn formatting_and_parsing_round_trip(seconds in -62_000_000_000i64..250_000_000_000) {
            let t = Timestamp::from_seconds(seconds);
            prop_assert_eq!(Timestamp::parse(&t.rfc3339()), Some(t));
            prop_assert!(Timestamp::is_canonical(&t.rfc3339()));
        }

        #[test]
        fn is_canonical_agrees_with_formatting(text in "[0-9]{4}-0[1-9]-[0-2][0-9][Tt ][01][0-9]:[0-5][0-9]:(60|59|00)(\\.5)?(Z|z|\\+00:00)") {
            if let Some(time) = Timestamp::parse(&text) {
                prop_assert_eq!(Timestamp::is_canonical(&text), time.rfc3339() == text);
            }
        }
    }
}
