#![allow(clippy::unwrap_used)]

use proptest::prelude::*;

use super::*;

fn at(text: &str) -> Timestamp {
    text.parse().unwrap()
}

fn times(schedule: &str, zone: &str, origin: Timestamp) -> impl Iterator<Item = Timestamp> {
    let (schedule, zone) = (schedule.parse::<Schedule>().unwrap(), time_zone(zone).unwrap());
    std::iter::successors(Some(origin), move |after| schedule.next(origin, *after, &zone)).skip(1)
}

#[test]
fn schedules_match_upstream() {
    for (schedule, zone, after, expected) in [
        ("*/1 * * * ?", "UTC", "2027-01-01T00:00:59.9Z", ["2027-01-01T00:01Z", "2027-01-01T00:02Z"]),
        ("50/5 23 * * *", "UTC", "2027-01-01T23:50Z", ["2027-01-01T23:55Z", "2027-01-02T23:50Z"]),
        ("0 9 * FEB-mar Mon,,fri", "Asia/Kolkata", "2027-01-01T00:00Z", ["2027-02-01T03:30Z", "2027-02-05T03:30Z"]),
        // The 13th or a Friday. A step restricts a field, and so does a full range.
        ("0 0 13 * 5", "UTC", "2027-01-09T00:00Z", ["2027-01-13T00:00Z", "2027-01-15T00:00Z"]),
        ("0 0 */10 * 5", "UTC", "2027-01-09T00:00Z", ["2027-01-11T00:00Z", "2027-01-15T00:00Z"]),
        ("0 0 1-31 * 5", "UTC", "2027-01-09T00:00Z", ["2027-01-10T00:00Z", "2027-01-11T00:00Z"]),
        ("0 0 */1 * 5", "UTC", "2027-01-09T00:00Z", ["2027-01-15T00:00Z", "2027-01-22T00:00Z"]),
        ("0 0 29 2 *", "Europe/Berlin", "2027-01-01T00:00Z", ["2028-02-28T23:00Z", "2032-02-28T23:00Z"]),
        ("@weekly", "UTC", "2027-01-01T00:00Z", ["2027-01-03T00:00Z", "2027-01-10T00:00Z"]),
        ("@annually", "UTC", "2027-01-01T00:00Z", ["2028-01-01T00:00Z", "2029-01-01T00:00Z"]),
        ("@every 1h30m0.5s", "UTC", "2027-01-01T00:00:07Z", ["2027-01-01T01:30:07Z", "2027-01-01T03:00:07Z"]),
        // 02:30 does not exist on March 28, and exists twice on October 31.
        ("30 2 * * *", "Europe/Berlin", "2027-03-27T00:00Z", ["2027-03-27T01:30Z", "2027-03-29T00:30Z"]),
        ("30 2 * * *", "Europe/Berlin", "2027-10-30T12:00Z", ["2027-10-31T00:30Z", "2027-10-31T01:30Z"]),
        ("0 3 * * *", "Europe/Berlin", "2027-03-27T12:00Z", ["2027-03-28T01:00Z", "2027-03-29T01:00Z"]),
    ] {
        assert_eq!(times(schedule, zone, at(after)).take(2).collect::<Vec<_>>(), expected.map(at), "{schedule} in {zone}");
    }
}

#[test]
fn some_schedules_are_never_due() {
    for schedule in ["0 0 30 2 *", ", * * * *", "@every 2000000000000000h"] {
        assert_eq!(times(schedule, "Europe/Berlin", at("2027-01-01T00:00Z")).next(), None, "{schedule}");
    }
    assert_eq!(times("* * * * *", "Pacific/Kiritimati", Timestamp::MAX).next(), None);
}

#[test]
fn an_error_names_its_cause() {
    for (schedule, cause) in [
        ("* * * * * *", "expected exactly 5 fields, found 6"),
        ("60 * * * *", "end of range (60) above maximum (59)"),
        ("* * 0 * *", "beginning of range (0) below minimum (1)"),
        ("* * * * 7", "end of range (7) above maximum (6)"),
        ("* 5-1 * * *", "beginning of range (5) beyond end of range (1)"),
        ("*/0 * * * *", "step of range should be a positive number"),
        ("* * L * *", "failed to parse int from L"),
        ("@reboot", "unrecognized descriptor: @reboot"),
        ("@every 1d", "failed to parse duration @every 1d: time: unknown unit"),
    ] {
        let error = schedule.parse::<Schedule>().unwrap_err();
        assert!(error.starts_with(cause), "{schedule}: {error}");
    }
}

#[test]
fn the_latest_time_is_found_after_two_thousand_years() {
    let (origin, now, zone) = (at("0001-01-01T00:00Z"), at("2027-01-08T12:34:56Z"), time_zone("Europe/Berlin").unwrap());
    for (schedule, expected) in
        [("* * * * *", "2027-01-08T12:34Z"), ("0,1 0 1 1 *", "2026-12-31T23:01Z"), ("@every 1s", "2027-01-08T12:34:56Z")]
    {
        assert_eq!(schedule.parse::<Schedule>().unwrap().latest(origin, now, &zone), Some(at(expected)), "{schedule}");
    }
}

proptest! {
    #[test]
    fn the_latest_time_is_the_last_of_the_next_times(
        schedule in prop::sample::select(&["*/20 1-3 * * *", "0 0 * * 1-5", "30 2 28 * *", "@every 7h"][..]),
        start in 1_805_500_000..1_806_300_000_i64,
        length in 0..600_000_i64,
    ) {
        let [origin, now] = [start, start + length].map(|second| Timestamp::from_second(second).unwrap());
        let latest = schedule.parse::<Schedule>().unwrap().latest(origin, now, &time_zone("Europe/Berlin").unwrap());
        prop_assert_eq!(latest, times(schedule, "Europe/Berlin", origin).take_while(|time| *time <= now).last());
    }
}
