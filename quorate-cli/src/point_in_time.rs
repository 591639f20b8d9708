//! Parses and formats the timestamps and log positions used on the command line.

use quorate::Slot;
use quorate::replay::Target;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The last millisecond of the year 9999. RFC 3339 has no later times.
const TIME_MS_MAX: u64 = 253_402_300_799_999;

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

pub(crate) fn parse_slot_or_time(text: &str) -> Result<Target, &'static str> {
    let slot = text.parse().ok().map(|slot| Target::Slot(Slot(slot)));
    slot.or_else(|| parse_time(text).map(Target::Time)).ok_or(
        "expected a slot, or a timestamp with a time zone, such as 2027-01-31T14:05:00Z or \
         2027-01-31T15:05:00.250+01:00. For a position such as 812.3, use --before",
    )
}

pub(crate) fn parse_position(text: &str) -> Result<Target, &'static str> {
    let (slot, number) = text.split_once('.').unwrap_or((text, "1"));
    match (slot.parse(), number.parse()) {
        (Ok(slot @ 1..), Ok(number @ 1..)) => Ok(Target::Before { slot: Slot(slot), number }),
        _ => Err("expected a position from `quorate log inspect --command NAME`, such as 812.3"),
    }
}

/// Parses RFC 3339. The zone is required: a wrong guess would restore a state that is hours off.
fn parse_time(text: &str) -> Option<u64> {
    let (local, zone) = text.split_at(text.rfind(['Z', '+', '-'])?);
    let offset_minutes = match zone.split_at(1) {
        ("Z", "") => 0,
        (sign @ ("+" | "-"), offset) => {
            let digits = offset.replacen(':', "", 1);
            let number = i64::from(digits.parse::<u16>().ok().filter(|_| digits.len() == 4)?);
            let (hours, minutes) = (number / 100, number % 100);
            let offset = (hours < 24 && minutes < 60).then_some(60 * hours + minutes)?;
            if sign == "+" { offset } else { -offset }
        }
        _ => return None,
    };
    // `date --iso-8601=ns` prints a decimal comma.
    let local = humantime::parse_rfc3339_weak(&local.trim_end().replace(',', ".")).ok()?;
    let local_ms = local.duration_since(UNIX_EPOCH).ok()?.as_millis() as u64;
    local_ms.checked_add_signed(-offset_minutes * 60_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_needs_its_zone() {
        let time_ms = 1_801_404_300_250;
        assert_eq!(format_time(time_ms), "2027-01-31T14:05:00.250Z");
        for text in [
            "2027-01-31T14:05:00.250Z",
            "2027-01-31 15:05:00.25+01:00",
            "2027-01-31T08:35:00,250999-0530",
        ] {
            assert_eq!(parse_slot_or_time(text), Ok(Target::Time(time_ms)), "{text}");
        }
        for text in ["2027-01-31T14:05:00", "2027-01-31", "2027-01-31T14:05:00+25:00", "812.3", ""]
        {
            assert!(parse_slot_or_time(text).is_err(), "{text}");
        }
    }
}
