//! The parts of a timestamp or duration, such as `getHours()`.

use jiff::civil::DateTime;
use jiff::tz::TimeZoneDatabase;

use crate::Type::{Duration, Int, String, Timestamp};
use crate::overload::Run;
use crate::time::{NANOS_PER_SECOND, duration_in};
use crate::{Error, Overload, Value};

pub(super) fn overloads() -> Vec<Overload> {
    let of_timestamps: [(&str, Run); 10] = [
        ("getFullYear", |args| Ok(Value::Int(local_time(args)?.0))),
        ("getMonth", |args| part(args, |time| time.month() - 1)),
        ("getDayOfYear", |args| part(args, |time| time.day_of_year() - 1)),
        ("getDayOfMonth", |args| part(args, |time| time.day() - 1)),
        ("getDate", |args| part(args, DateTime::day)),
        ("getDayOfWeek", |args| part(args, |time| time.weekday().to_sunday_zero_offset())),
        ("getHours", |args| part(args, DateTime::hour)),
        ("getMinutes", |args| part(args, DateTime::minute)),
        ("getSeconds", |args| part(args, DateTime::second)),
        ("getMilliseconds", |args| part(args, DateTime::millisecond)),
    ];
    let of_durations: [(&str, Run); 4] = [
        ("getHours", |args| Ok(Value::Int(duration_in(nanos(args)?, 3600 * NANOS_PER_SECOND) as i64))),
        ("getMinutes", |args| Ok(Value::Int(duration_in(nanos(args)?, 60 * NANOS_PER_SECOND) as i64))),
        ("getSeconds", |args| Ok(Value::Int(duration_in(nanos(args)?, NANOS_PER_SECOND) as i64))),
        ("getMilliseconds", |args| Ok(Value::Int(nanos(args)? / 1_000_000))),
    ];
    let with_and_without_zone =
        |(name, run)| [Overload::member(name, [Timestamp], Int, run), Overload::member(name, [Timestamp, String], Int, run)];
    of_timestamps
        .into_iter()
        .flat_map(with_and_without_zone)
        .chain(of_durations.map(|(name, run)| Overload::member(name, [Duration], Int, run)))
        .collect()
}

fn nanos(args: &[Value<'_>]) -> Result<i64, Error> {
    if let Value::Duration(nanos) = args[0] { Ok(nanos) } else { Err(Error::no_such_overload()) }
}

fn part<'a, T: Into<i64>>(args: &[Value<'a>], read: fn(DateTime) -> T) -> Result<Value<'a>, Error> {
    Ok(Value::Int(read(local_time(args)?.1).into()))
}

/// The time in the zone that the second argument names, or in UTC.
fn local_time(args: &[Value<'_>]) -> Result<(i64, DateTime), Error> {
    let Value::Timestamp(time) = args[0] else { return Err(Error::no_such_overload()) };
    let offset = args.get(1).map_or(Ok(0), |zone| offset_seconds(zone.as_str()?, time.seconds))?;
    Ok(time.local(offset))
}

/// The offset from UTC of a zone such as `Europe/Paris` or `-08:00`.
fn offset_seconds(zone: &str, unix_seconds: i64) -> Result<i64, Error> {
    if let Some((hours, minutes)) = zone.split_once(':') {
        let number = |text: &str| {
            text.parse::<i32>().map(i64::from).map_err(|_| Error::new(format!("strconv.Atoi: parsing {text:?}: invalid syntax")))
        };
        let (hours, minutes) = (number(hours)?, number(minutes)?);
        return Ok(60 * (hours * 60 + if zone.starts_with('-') { -minutes } else { minutes }));
    }
    if matches!(zone, "" | "UTC" | "Local") {
        return Ok(0);
    }
    // The bundled rules make every server agree. Unlike Go, their lookup ignores case.
    let rules = TimeZoneDatabase::bundled().get(zone).ok().filter(|rules| rules.iana_name() == Some(zone));
    let rules = rules.ok_or_else(|| Error::new(format!("unknown time zone {zone}")))?;
    Ok(rules.to_offset(jiff::Timestamp::from_second(unix_seconds).unwrap_or(jiff::Timestamp::MAX)).seconds().into())
}
