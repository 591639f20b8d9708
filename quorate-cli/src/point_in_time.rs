//! Parses and formats the timestamps and log positions used on the command line.

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::fmt::temporal::DateTimeParser;
use jiff::tz::{AmbiguousOffset, Offset, TimeZone};
use quorate::Slot;
use quorate::replay::Target;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The last millisecond of the year 9999. RFC 3339 has no later times.
const TIME_MS_MAX: u64 = 253_402_300_799_999;
const DAY_SECONDS: i32 = 24 * 60 * 60;

/// How systemd, `date` in the C and English locales, and `date -R` print a time, without its zone.
const LAYOUTS: [&str; 8] = [
    "%a %F %T%.f",
    "%a %b %e %T %Y",
    "%a %b %e %I:%M:%S %p %Y",
    "%a %e %b %T %Y",
    "%a %e %b %Y %T",
    "%a %e %b %Y %I:%M:%S %p",
    "%a, %e %b %Y %T",
    "%A %e %B %Y %I:%M:%S %p",
];

const EXPECTED: &str = "expected a slot, or a valid date and time with a time zone, such as \
                        2027-01-31T14:05:00Z or \"Sun 2027-01-31 15:05:00.250 +01:00\". For a \
                        position such as 812.3, use --before";

/// Formats milliseconds since 1970 as RFC 3339 in UTC, which `quorate replay --to` accepts.
#[must_use]
pub fn format_time(time_ms: u64) -> String {
    let time = UNIX_EPOCH + Duration::from_millis(time_ms.min(TIME_MS_MAX));
    humantime::format_rfc3339_millis(time).to_string()
}

/// The wall clock, in milliseconds since 1970.
#[must_use]
pub fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

/// Parses `--to`.
///
/// # Errors
/// Says what a time must look like.
pub fn parse_slot_or_time(text: &str) -> Result<Target, String> {
    match text.parse() {
        Ok(slot) => Ok(Target::Slot(Slot(slot))),
        Err(_) => parse_time(text, &TimeZone::system()).map(Target::Time),
    }
}

/// Parses `SLOT.NUMBER`.
///
/// # Errors
/// Says what a position must look like.
pub fn parse_position(text: &str) -> Result<Target, &'static str> {
    let (slot, number) = text.split_once('.').unwrap_or((text, "1"));
    match (slot.parse(), number.parse()) {
        (Ok(slot @ 1..), Ok(number @ 1..)) => Ok(Target::Before { slot: Slot(slot), number }),
        _ => Err("expected a position from `quorate log inspect --command NAME`, such as 812.3"),
    }
}

/// Parses a time as RFC 3339, `date` or systemd print it, into milliseconds since 1970. The zone is
/// required, because a wrong guess would restore a state that is hours off.
fn parse_time(text: &str, host_zone: &TimeZone) -> Result<u64, String> {
    let time = match text.strip_prefix('@') {
        Some(seconds) => Timestamp::strptime("%s%.f", seconds).map_err(|_| EXPECTED)?,
        None => {
            let (local, zone) = split_zone(text).ok_or(EXPECTED)?;
            let mut layouts = LAYOUTS.iter().map(|layout| DateTime::strptime(layout, &local));
            let local = local.parse().ok().or_else(|| layouts.find_map(Result::ok));
            let local = local.ok_or(EXPECTED)?;
            offset(zone, local, host_zone)?.to_timestamp(local).map_err(|_| EXPECTED)?
        }
    };
    time.as_millisecond().try_into().map_err(|_| "the time is before 1970".into())
}

/// Returns the date and time without the zone, and the zone, which follows the time of day.
fn split_zone(text: &str) -> Option<(String, &str)> {
    let mut words: Vec<&str> = text.split_whitespace().collect();
    let clock = words.iter().position(|word| word.contains(':'))?;
    let minutes = words[clock].find(':')?;
    let zone = if let Some(start) = words[clock][minutes..].find(['Z', 'z', '+', '-']) {
        let (time, zone) = words[clock].split_at(minutes + start);
        words[clock] = time;
        zone
    } else {
        let is_zone = |word: &&str| {
            word.parse::<u16>().is_err() && !["AM", "PM"].contains(&&*word.to_uppercase())
                || word.starts_with('+')
        };
        words.remove(clock + 1 + words[clock + 1..].iter().position(is_zone)?)
    };
    Some((words.join(" "), zone))
}

/// The offset from UTC that `zone` has at the time `local`.
fn offset(zone: &str, local: DateTime, host_zone: &TimeZone) -> Result<Offset, String> {
    const ADVICE: &str = "give the time in UTC, or with an offset such as +01:00";
    if ["Z", "UTC", "GMT"].contains(&&*zone.to_uppercase()) {
        return Ok(Offset::UTC);
    }
    if zone.starts_with(['+', '-']) || zone.contains('/') {
        let parsed = DateTimeParser::new().parse_time_zone(zone);
        return match parsed.map(|zone| zone.to_ambiguous_timestamp(local).offset()) {
            Ok(AmbiguousOffset::Unambiguous { offset }) if offset.seconds().abs() < DAY_SECONDS => {
                Ok(offset)
            }
            Ok(AmbiguousOffset::Gap { .. } | AmbiguousOffset::Fold { .. }) => Err(format!(
                "the time is ambiguous, because {zone} changes its clocks then: {ADVICE}"
            )),
            _ => Err(format!("{zone} is not a time zone that this host knows: {ADVICE}")),
        };
    }

    // Several zones share abbreviations such as CST and IST. Like systemd, we only take the host's.
    let times = host_zone.to_ambiguous_timestamp(local);
    let infos = [times.earlier(), times.later()].into_iter().flatten();
    let mut offsets: Vec<Offset> = infos
        .map(|time| host_zone.to_offset_info(time))
        .filter(|info| info.abbreviation().eq_ignore_ascii_case(zone))
        .map(|info| info.offset())
        .collect();
    offsets.dedup();
    match offsets[..] {
        [offset] => Ok(offset),
        _ => Err(format!(
            "the time zone {zone} is ambiguous, because this host's clock was not in it at that \
             time: {ADVICE}"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIME_MS: u64 = 1_799_171_686_000;

    fn parse_in_berlin(text: &str) -> Result<u64, String> {
        parse_time(text, &TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap())
    }

    #[test]
    fn printed_times_are_read() {
        for text in [
            "2027-01-05T17:54:46Z",
            "2027-01-05T18:54:46+0100",
            "2027-01-05 17:54:46 UTC",
            "2027-01-05 18:54:46 +0100",
            "Tue 2027-01-05 17:54:46 UTC",
            "Tue 2027-01-05 18:54:46 CET",
            "Tue 2027-01-05 14:54:46 -03",
            "Tue Jan  5 17:54:46 UTC 2027",
            "Tue Jan  5 23:39:46 +0545 2027",
            "Tue Jan  5 18:54:46 2027 +0100",
            "Tue Jan  5 06:54:46 PM CET 2027",
            "Tue  5 Jan 17:54:46 GMT 2027",
            "Tue 05 Jan 2027 05:54:46 PM UTC",
            "Tue, 05 Jan 2027 12:54:46 -0500",
            "@1799171686",
        ] {
            assert_eq!(parse_in_berlin(text), Ok(TIME_MS), "{text}");
        }
    }

    #[test]
    fn milliseconds_are_kept() {
        assert_eq!(format_time(TIME_MS + 250), "2027-01-05T17:54:46.250Z");
        for text in [
            "2027-01-05T17:54:46.250Z",
            "2027-01-05 18:54:46.25+01:00",
            "2027-01-05T12:24:46,250999-0530",
            "Tue 2027-01-05 17:54:46.250123 UTC",
            "@1799171686.25",
        ] {
            assert_eq!(parse_slot_or_time(text), Ok(Target::Time(TIME_MS + 250)), "{text}");
        }
    }

    #[test]
    fn abbreviation_selects_one_of_a_repeated_hour() {
        let [summer, winter] = ["CEST", "CET"]
            .map(|zone| parse_in_berlin(&format!("Sun 2026-10-25 02:30:00 {zone}")).unwrap());
        assert_eq!(winter - summer, 3_600_000);
    }

    #[test]
    fn doubtful_times_are_refused() {
        for (text, cause) in [
            ("2027-01-05T17:54:46", "with a time zone"),
            ("Tue Jan  5 05:54:46 PM 2027", "with a time zone"),
            ("2027-01-05", "with a time zone"),
            ("Mon 2027-01-05 17:54:46 UTC", "with a time zone"),
            ("01/05/2027 17:54:46 UTC", "with a time zone"),
            ("2027-01-05 17:54:46 UTC +0100", "with a time zone"),
            ("812.3", "--before"),
            ("", "a slot"),
            ("2027-01-05T17:54:46+25:00", "not a time zone"),
            ("Tue 2027-01-05 17:54:46 CST", "CST is ambiguous"),
            ("Tue 2027-01-05 17:54:46 CEST", "CEST is ambiguous"),
        ] {
            let error = parse_in_berlin(text).unwrap_err();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }
}
