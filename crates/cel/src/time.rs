//! Timestamps and durations, read and written as Go does.

use std::fmt;

use jiff::SignedDuration;
use jiff::civil::{Date, DateTime};

use crate::Error;

pub(crate) const NANOS_PER_SECOND: i64 = 1_000_000_000;
const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);
/// The calendar repeats after 400 years, weekdays included.
const SECONDS_PER_400_YEARS: i64 = 146_097 * 86_400;
/// From the year 1 to the year 9999, which is a day more than `jiff::Timestamp` holds.
const SECONDS: std::ops::RangeInclusive<i64> = -62_135_596_800..=253_402_300_799;

/// A point in time. It is displayed in RFC 3339's format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timestamp {
    /// Since 1970.
    pub seconds: i64,
    /// Within the second.
    pub nanos: u32,
    /// The offset from UTC that it was written with. Comparisons in expressions ignore it.
    pub offset_seconds: i32,
}

impl Timestamp {
    pub(crate) fn unix_nanos(self) -> i128 {
        i128::from(self.seconds) * i128::from(NANOS_PER_SECOND) + i128::from(self.nanos)
    }

    pub(crate) fn in_range(self) -> Result<Timestamp, Error> {
        if SECONDS.contains(&self.seconds) { Ok(self) } else { Err(Error::new("timestamp overflow")) }
    }

    pub(crate) fn plus_nanos(self, nanos: i128) -> Result<Timestamp, Error> {
        let (sum, unit) = (self.unix_nanos() + nanos, i128::from(NANOS_PER_SECOND));
        Timestamp { seconds: sum.div_euclid(unit) as i64, nanos: sum.rem_euclid(unit) as u32, ..self }.in_range()
    }

    /// The year and the rest of the local time at an offset from UTC. The `DateTime`'s own year may be off by multiples of 400.
    pub(crate) fn local(self, offset_seconds: i64) -> (i64, DateTime) {
        let seconds = self.seconds.saturating_add(offset_seconds);
        let time = EPOCH.saturating_add(SignedDuration::new(seconds.rem_euclid(SECONDS_PER_400_YEARS), self.nanos as i32));
        (i64::from(time.year()) + 400 * seconds.div_euclid(SECONDS_PER_400_YEARS), time)
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (year, time) = self.local(self.offset_seconds.into());
        write!(f, "{year:04}-{:02}-{:02}T{:02}:{:02}:{:02}", time.month(), time.day(), time.hour(), time.minute(), time.second())?;
        if self.nanos > 0 {
            write!(f, ".{}", format!("{:09}", self.nanos).trim_end_matches('0'))?;
        }
        match (self.offset_seconds, self.offset_seconds.abs() / 60) {
            (0, _) => f.write_str("Z"),
            (offset, minutes) => write!(f, "{}{:02}:{:02}", if offset < 0 { '-' } else { '+' }, minutes / 60, minutes % 60),
        }
    }
}

fn split_digits(text: &str) -> (&str, &str) {
    text.split_at(text.bytes().take_while(u8::is_ascii_digit).count())
}

/// Removes a number of `widths` digits, and then `separator`, from the start of `text`.
fn take_number(text: &mut &str, widths: std::ops::RangeInclusive<usize>, separator: &str) -> Option<i16> {
    let (digits, rest) = split_digits(text);
    *text = rest.strip_prefix(separator)?;
    digits.parse().ok().filter(|_| widths.contains(&digits.len()))
}

/// Reads `2006-01-02` as midnight in UTC.
pub(crate) fn parse_date(mut text: &str) -> Option<Timestamp> {
    let (year, month, day) = (take_number(&mut text, 4..=4, "-")?, take_number(&mut text, 2..=2, "-")?, take_number(&mut text, 2..=2, "")?);
    let date = Date::new(year, month as i8, day as i8).ok().filter(|_| text.is_empty())?;
    Some(Timestamp { seconds: date.duration_since(EPOCH.date()).as_secs(), nanos: 0, offset_seconds: 0 })
}

/// Reads `2006-01-02T15:04:05.9+07:00`. Like Go, it accepts an hour of one digit and a decimal comma.
pub(crate) fn parse_rfc3339(text: &str) -> Option<Timestamp> {
    let (date, mut text) = text.split_once('T')?;
    let hour = take_number(&mut text, 1..=2, ":").filter(|hour| *hour < 24)?;
    let minute = take_number(&mut text, 2..=2, ":").filter(|minute| *minute < 60)?;
    let second = take_number(&mut text, 2..=2, "").filter(|second| *second < 60)?;
    let mut nanos = 0;
    if let Some((fraction, rest)) = text.strip_prefix(['.', ',']).map(split_digits).filter(|(fraction, _)| !fraction.is_empty()) {
        nanos = format!("{fraction:0<9.9}").parse().ok()?;
        text = rest;
    }
    let offset_seconds = match text.split_at_checked(1)? {
        ("Z", "") => 0,
        (sign @ ("+" | "-"), mut offset) => {
            let hours = take_number(&mut offset, 2..=2, ":").filter(|hours| *hours <= 24)?;
            let minutes = take_number(&mut offset, 2..=2, "").filter(|minutes| *minutes <= 60 && offset.is_empty())?;
            i32::from(hours * 60 + minutes) * if sign == "-" { -60 } else { 60 }
        }
        _ => return None,
    };
    let in_day = i64::from(hour * 60 + minute) * 60 + i64::from(second) - i64::from(offset_seconds);
    Some(Timestamp { seconds: parse_date(date)?.seconds + in_day, nanos, offset_seconds })
}

/// Reads a duration such as `-1h30.5m` as nanoseconds.
pub(crate) fn parse_duration(text: &str) -> Option<i64> {
    let mut rest = text.strip_prefix(['-', '+']).unwrap_or(text);
    if rest == "0" {
        return Some(0);
    }
    let mut total = 0u64;
    loop {
        let (whole, after) = split_digits(rest);
        let (fraction, after) = after.strip_prefix('.').map_or(("", after), split_digits);
        let (unit, after) = after.split_at(after.find(|c: char| c == '.' || c.is_ascii_digit()).unwrap_or(after.len()));
        let unit: u64 = match unit {
            _ if whole.is_empty() && fraction.is_empty() => return None,
            "ns" => 1,
            "us" | "\u{b5}s" | "\u{3bc}s" => 1_000,
            "ms" => 1_000_000,
            "s" => 1_000_000_000,
            "m" => 60_000_000_000,
            "h" => 3_600_000_000_000,
            _ => return None,
        };
        let number = |digits: &str| if digits.is_empty() { Some(0) } else { digits.parse::<u64>().ok() };
        let fraction = &fraction[..fraction.len().min(18)];
        let partial = number(fraction)? as f64 * (unit as f64 / 10f64.powi(fraction.len() as i32));
        total = total.checked_add(number(whole)?.checked_mul(unit)?)?.checked_add(partial as u64)?;
        rest = after;
        if rest.is_empty() {
            return if text.starts_with('-') { 0i64.checked_sub_unsigned(total) } else { total.try_into().ok() };
        }
    }
}

/// The duration in `unit`s of that many nanoseconds, with Go's rounding.
pub(crate) fn duration_in(nanos: i64, unit: i64) -> f64 {
    (nanos / unit) as f64 + (nanos % unit) as f64 / unit as f64
}
