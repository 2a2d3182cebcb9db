//! Parses a schedule. The error texts are upstream's, since users search for them.

use std::num::IntErrorKind;
use std::str::FromStr;

use tricorn_meta::time::parse_duration;

use super::{Calendar, Field, Rule, Schedule};

/// The least and the greatest value of a field, and the names of its values.
type Bounds = (i64, i64, &'static [&'static str]);

const MONTHS: [&str; 12] = ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
const WEEKDAYS: [&str; 7] = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"];

impl FromStr for Schedule {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Some(interval) = text.strip_prefix("@every ") {
            let interval = parse_duration(interval).map_err(|error| format!("failed to parse duration {text}: {error}"))?;
            return Ok(Self(Rule::Every(i64::try_from(interval.as_secs()).unwrap_or(i64::MAX).max(1))));
        }
        let text = match text {
            "@yearly" | "@annually" => "0 0 1 1 *",
            "@monthly" => "0 0 1 * *",
            "@weekly" => "0 0 * * 0",
            "@daily" | "@midnight" => "0 0 * * *",
            "@hourly" => "0 * * * *",
            _ if text.starts_with('@') => return Err(format!("unrecognized descriptor: {text}")),
            _ => text,
        };
        let fields: Vec<&str> = text.split_whitespace().collect();
        let [minutes, hours, days, months, weekdays] = fields[..] else {
            return Err(format!("expected exactly 5 fields, found {}: [{}]", fields.len(), fields.join(" ")));
        };
        Ok(Self(Rule::Calendar(Calendar {
            minutes: field(minutes, (0, 59, &[]))?,
            hours: field(hours, (0, 23, &[]))?,
            days: field(days, (1, 31, &[]))?,
            months: field(months, (1, 12, &MONTHS))?,
            weekdays: field(weekdays, (0, 6, &WEEKDAYS))?,
        })))
    }
}

fn field(text: &str, bounds: Bounds) -> Result<Field, String> {
    text.split(',').filter(|part| !part.is_empty()).try_fold(Field::default(), |all, part| {
        range(part, bounds).map(|range| Field { bits: all.bits | range.bits, is_wildcard: all.is_wildcard || range.is_wildcard })
    })
}

/// Parses `first-last/step`, of which only `first` is required.
fn range(part: &str, bounds: Bounds) -> Result<Field, String> {
    let (low, high, _) = bounds;
    let (range, step) = part.split_once('/').map_or((part, None), |(range, step)| (range, Some(step)));
    let (first, last) = range.split_once('-').map_or((range, None), |(first, last)| (first, Some(last)));
    let all = matches!(first, "*" | "?");
    let start = if all { low } else { named_number(first, bounds)? };
    let end = match last {
        _ if all => high,
        // A single number with a step continues to the end.
        None if step.is_some() => high,
        None => start,
        Some(last) if last.contains('-') => return Err(format!("too many hyphens: {part}")),
        Some(last) => named_number(last, bounds)?,
    };
    let step = match step {
        None => 1,
        Some(step) if step.contains('/') => return Err(format!("too many slashes: {part}")),
        Some(step) => number(step)?,
    };
    if start < low {
        return Err(format!("beginning of range ({start}) below minimum ({low}): {part}"));
    }
    if end > high {
        return Err(format!("end of range ({end}) above maximum ({high}): {part}"));
    }
    if start > end {
        return Err(format!("beginning of range ({start}) beyond end of range ({end}): {part}"));
    }
    if step == 0 {
        return Err(format!("step of range should be a positive number: {part}"));
    }
    let bits = (start..=end).filter(|value| (value - start) % step == 0).fold(0, |bits, value| bits | (1 << value));
    Ok(Field { bits, is_wildcard: all && step == 1 })
}

fn named_number(text: &str, (low, high, names): Bounds) -> Result<i64, String> {
    let named = (low..=high).zip(names).find(|(_, name)| name.eq_ignore_ascii_case(text));
    named.map_or_else(|| number(text), |(n, _)| Ok(n))
}

fn number(text: &str) -> Result<i64, String> {
    match text.parse::<i64>() {
        Ok(n) if n < 0 => Err(format!("negative number ({n}) not allowed: {text}")),
        Ok(n) => Ok(n),
        Err(error) => {
            let overflow = matches!(error.kind(), IntErrorKind::PosOverflow | IntErrorKind::NegOverflow);
            let cause = if overflow { "value out of range" } else { "invalid syntax" };
            Err(format!("failed to parse int from {text}: strconv.Atoi: parsing {text:?}: {cause}"))
        }
    }
}
