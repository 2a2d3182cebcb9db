//! Value parsers for durations and sizes. A flag that counts in one unit, such as seconds or MiB, takes a bare number in that unit too.

use std::ops::{Bound, RangeBounds};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::builder::TypedValueParser;
use jiff::{Span, SpanRelativeTo};
use tricorn_meta::Quantity;

const EXPECTED_DURATION: &str = "expected a duration such as 5m or 1h30m";
const EXPECTED_SIZE: &str = "expected a size such as 500M, 64Mi or 8GiB";

/// Parses a duration such as 500ms, 1h30m or 7d. Only 0 needs no unit. As in Go, its nanoseconds must fit in 64 bits, so adding it to a
/// time cannot overflow.
pub fn duration(text: &str) -> Result<Duration> {
    let text = text.trim();
    let parsed = match text.parse::<Span>() {
        Ok(span) => span.to_duration(SpanRelativeTo::days_are_24_hours()).ok().and_then(|signed| Duration::try_from(signed).ok()),
        Err(_) if text.starts_with('-') => None,
        // Go has forms that jiff lacks, such as 0 and .5s.
        Err(_) => tricorn_meta::time::parse_duration(text).ok(),
    };
    parsed.filter(|duration| i64::try_from(duration.as_nanos()).is_ok()).context(EXPECTED_DURATION)
}

/// Like [`duration`], but refuses zero.
pub fn positive_duration(text: &str) -> Result<Duration> {
    duration(text).ok().filter(|duration| !duration.is_zero()).context(EXPECTED_DURATION)
}

/// Parses a Kubernetes quantity of bytes, which may end in B: 500M, 64Mi, 8GiB.
pub fn size(text: &str) -> Result<u64> {
    let text = text.trim();
    let (number, unit) = text.split_at(text.trim_end_matches(char::is_alphabetic).len());
    let unit = match unit.strip_suffix('B').unwrap_or(unit) {
        "K" => "k",
        unit => unit,
    };
    // In a quantity, 10m is a hundredth of a byte.
    ensure!(!["m", "u", "n"].contains(&unit), EXPECTED_SIZE);
    let bytes = format!("{}{unit}", number.trim_end()).parse::<Quantity>().ok().context(EXPECTED_SIZE)?.value();
    // A quantity saturates.
    u64::try_from(bytes).ok().filter(|_| bytes < i64::MAX).context(EXPECTED_SIZE)
}

/// The bounds that clap needs of a flag's value.
pub trait Count: TryFrom<u64> + Clone + Send + Sync + 'static {}
impl<T: TryFrom<u64> + Clone + Send + Sync + 'static> Count for T {}

/// A number of milliseconds in `range`: 500 or 1s.
pub fn milliseconds<T: Count>(range: impl RangeBounds<u64>) -> impl TypedValueParser<Value = T> {
    count("milliseconds", 1_000_000, nanoseconds, &range)
}

/// A number of seconds in `range`: 40, 40s or 2m.
pub fn seconds<T: Count>(range: impl RangeBounds<u64>) -> impl TypedValueParser<Value = T> {
    count("seconds", 1_000_000_000, nanoseconds, &range)
}

/// A number of bytes in `range`: 1048576 or 1Mi.
pub fn bytes<T: Count>(range: impl RangeBounds<u64>) -> impl TypedValueParser<Value = T> {
    count("bytes", 1, size, &range)
}

/// A number of MiB in `range`: 64 or 1Gi. A decimal size such as 500M is rounded up.
pub fn mebibytes<T: Count>(range: impl RangeBounds<u64>) -> impl TypedValueParser<Value = T> {
    count("MiB", 1 << 20, |text| Ok(size(text)?.next_multiple_of(1 << 20)), &range)
}

fn nanoseconds(text: &str) -> Result<u64> {
    Ok(u64::try_from(duration(text)?.as_nanos())?)
}

/// A parser for a whole number of `unit`, which is `scale` times the unit that `parse` returns.
fn count<T: Count, R: RangeBounds<u64>>(
    unit: &'static str,
    scale: u64,
    parse: fn(&str) -> Result<u64>,
    range: &R,
) -> impl TypedValueParser<Value = T> + use<T, R> {
    let least = match range.start_bound() {
        Bound::Included(least) => *least,
        Bound::Excluded(below) => below.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let most = match range.end_bound() {
        Bound::Included(most) => *most,
        Bound::Excluded(above) => above.saturating_sub(1),
        Bound::Unbounded => u64::MAX,
    };
    move |text: &str| -> Result<T> {
        let count = match text.trim().parse::<u64>() {
            Ok(count) => count,
            Err(_) => {
                let amount = parse(text)?;
                ensure!(amount.is_multiple_of(scale), "expected a whole number of {unit}");
                amount / scale
            }
        };
        ensure!(count >= least, "must be at least {least} {unit}");
        ensure!(count <= most, "must be at most {most} {unit}");
        T::try_from(count).ok().with_context(|| format!("{count} {unit} is too much"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(parser: &impl TypedValueParser<Value = u32>, text: &str) -> Option<u32> {
        parser.parse_ref(&clap::Command::new("test"), None, text.as_ref()).ok()
    }

    #[test]
    fn durations_take_units() {
        for (text, millis) in [
            ("40s", 40_000),
            ("500ms", 500),
            ("1h30m", 5_400_000),
            ("1.5h", 5_400_000),
            (".5s", 500),
            ("7d", 604_800_000),
            ("1w", 604_800_000),
            ("2 minutes", 120_000),
            ("0", 0),
            ("0d", 0),
        ] {
            assert_eq!(duration(text).unwrap(), Duration::from_millis(millis), "{text}");
        }
        for text in ["", "40", "-1s", "-.5s", "1s ago", "1mo", "1y", "soon", "2562048h"] {
            assert!(duration(text).is_err(), "{text}");
        }
        assert!(positive_duration("0s").is_err());
    }

    #[test]
    fn sizes_take_units() {
        for (text, bytes) in
            [("8Gi", 8 << 30), ("64MiB", 64 << 20), ("1.5 GiB", 3 << 29), ("500M", 500_000_000), ("2KB", 2000), ("1e3", 1000), ("7B", 7)]
        {
            assert_eq!(size(text).unwrap(), bytes, "{text}");
        }
        for text in ["", "Gi", "10m", "10mB", "8gb", "8Gb", "-1", "1,5Gi", "99Ei"] {
            assert!(size(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_bare_number_is_in_the_unit_of_the_flag() {
        let found = ["40", "40s", "2m", "0", "2h", "1500ms"].map(|text| parse(&seconds(1..=3600), text));
        assert_eq!(found, [Some(40), Some(40), Some(120), None, None, None]);
        assert_eq!(["500", "1s"].map(|text| parse(&milliseconds(..), text)), [Some(500), Some(1000)]);
        assert_eq!(["64", "1Gi", "500M"].map(|text| parse(&mebibytes(..), text)), [Some(64), Some(1024), Some(477)]);
        assert_eq!(["64", "1Ki", "8Gi"].map(|text| parse(&bytes(..), text)), [Some(64), Some(1024), None]);
    }
}
