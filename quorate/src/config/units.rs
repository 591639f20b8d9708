//! Parses sizes and durations such as `"256MiB"` and `"500ms"`.
//!
//! The modules are for the application's own sections: `#[serde(with = "units::size")]`.

use super::ConfigError;
use crate::HostPort;
use bytesize::ByteSize;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::time::Duration;
use toml::Value;

/// Timeouts are multiplied in 64-bit nanoseconds, which must not overflow.
const DAYS_MAX: u64 = 366;

/// Parses a number of bytes, with an optional unit.
///
/// `KiB`, `MiB` and `GiB` are powers of 1024. As in Redis, so are `kb`, `mb` and `gb`, while `k`,
/// `m` and `g` are powers of 1000. Case doesn't matter.
///
/// # Errors
/// If `text` is not a size.
pub fn parse_size(text: &str) -> Result<u64, ConfigError> {
    let mut lower = text.trim().to_ascii_lowercase();
    if ["kb", "mb", "gb", "tb"].iter().any(|unit| lower.ends_with(unit)) {
        lower.insert(lower.len() - 1, 'i');
    }
    let bytes = match lower.ends_with(char::is_alphabetic) {
        true => lower.parse().ok().map(|ByteSize(bytes)| bytes),
        // A fraction needs a unit: "0.5" would become 0, which means no limit.
        false => lower.parse().ok(),
    };
    // TOML's integers are signed.
    bytes.filter(|bytes| i64::try_from(*bytes).is_ok()).ok_or_else(|| invalid_size(&text.into()))
}

fn invalid_size(value: &Value) -> ConfigError {
    ConfigError(format!("{value} is not a valid size: write for example \"256MiB\" or \"4GiB\""))
}

/// Parses a duration such as `500ms`, `2s` or `1h 30m`. Only 0 may omit the unit.
///
/// # Errors
/// If `text` is not a duration, counts months, or is longer than 366 days.
pub fn parse_duration(text: &str) -> Result<Duration, ConfigError> {
    let time = humantime::parse_duration(text).map_err(|_| invalid_duration(&text.into()))?;
    let mut units = text.split(|letter: char| !letter.is_alphabetic());
    if let Some(unit) = units.find(|unit| ["M", "month", "months"].contains(unit)) {
        let meant = match unit {
            "M" => format!("did you mean {:?}, in minutes? Otherwise ", text.replace('M', "m")),
            _ => String::new(),
        };
        let days = time.as_secs() / (24 * 3600);
        bail!("{text:?} counts months, which have no fixed length: {meant}write \"{days}d\"");
    }
    if time > Duration::from_hours(24 * DAYS_MAX) {
        bail!("{text:?} is too long: the maximum is {DAYS_MAX} days");
    }
    Ok(time)
}

/// Like [`parse_duration`], for a timeout that is usually a matter of seconds.
///
/// # Errors
/// Also if `text` is more than an hour in minutes, such as `500m`, which is a slip for `500ms`.
pub fn parse_timeout(text: &str) -> Result<Duration, ConfigError> {
    let time = parse_duration(text)?;
    let minutes = text.trim().strip_suffix('m').and_then(|count| count.trim().parse::<u64>().ok());
    if let Some(count @ 61..) = minutes {
        bail!(
            "{text:?} is {count} minutes: did you mean \"{count}ms\"? Write a timeout of more \
             than an hour in hours"
        );
    }
    Ok(time)
}

fn invalid_duration(value: &Value) -> ConfigError {
    ConfigError(format!(
        "{value} is not a valid duration: write a number and a unit, for example \"500ms\" or \
         \"2s\""
    ))
}

/// A size: a string with a unit, or an integer number of bytes. See [`parse_size`].
pub mod size {
    use super::*;

    /// Writes the number of bytes.
    ///
    /// # Errors
    /// Those of the serializer.
    pub fn serialize<T: Serialize, S: Serializer>(bytes: &T, to: S) -> Result<S::Ok, S::Error> {
        bytes.serialize(to)
    }

    /// Reads an integer type, or an `Option` of one.
    ///
    /// # Errors
    /// If the value is not a size.
    pub fn deserialize<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
        from: D,
    ) -> Result<T, D::Error> {
        let bytes = match Value::deserialize(from)? {
            Value::Integer(bytes @ 0..) => bytes,
            Value::String(text) => parse_size(&text).map_err(Error::custom)?.cast_signed(),
            value => return Err(Error::custom(invalid_size(&value))),
        };
        T::deserialize(Value::Integer(bytes)).map_err(|error| Error::custom(error.message()))
    }
}

/// An `Option<Duration>`. See [`parse_duration`].
pub mod duration {
    use super::*;

    /// Writes the duration in the largest unit that is exact.
    ///
    /// # Errors
    /// Those of the serializer.
    pub fn serialize<S: Serializer>(time: &Option<Duration>, to: S) -> Result<S::Ok, S::Error> {
        // humantime would write months.
        let units =
            [("h", 3_600_000_000_000), ("s", 1_000_000_000), ("ms", 1_000_000), ("us", 1000)];
        let text = time.map(|time| time.as_nanos()).map(|nanos| {
            let exact = units.into_iter().find(|(_, size)| nanos.is_multiple_of(*size));
            let (unit, size) = exact.unwrap_or(("ns", 1));
            format!("{}{unit}", nanos / size)
        });
        text.serialize(to)
    }

    /// Reads a string with a unit, or 0.
    ///
    /// # Errors
    /// If the value is not a duration.
    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
        read_time(from, parse_duration)
    }
}

/// An `Option<Duration>` that is usually a matter of seconds. See [`parse_timeout`].
pub mod timeout {
    pub use super::duration::serialize;
    use super::*;

    /// Reads a string with a unit, or 0.
    ///
    /// # Errors
    /// If the value is not a plausible timeout.
    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
        read_time(from, parse_timeout)
    }
}

fn read_time<'de, D: Deserializer<'de>>(
    from: D,
    parse: fn(&str) -> Result<Duration, ConfigError>,
) -> Result<Option<Duration>, D::Error> {
    let time = match Value::deserialize(from)? {
        Value::Integer(0) => Ok(Duration::ZERO),
        Value::String(text) => parse(&text),
        value => Err(invalid_duration(&value)),
    };
    time.map(Some).map_err(Error::custom)
}

/// Reads a [`HostPort`] to listen on, or an `Option` of one. It may have port 0.
///
/// # Errors
/// If the value is not an address.
pub fn listen_address<'de, T: From<HostPort>, D: Deserializer<'de>>(
    from: D,
) -> Result<T, D::Error> {
    let text = match Value::deserialize(from)? {
        Value::String(text) => text,
        // For a bare port number, this gives better advice than "expected a string".
        value => value.to_string(),
    };
    HostPort::parse_listen(&text).map(T::from).map_err(Error::custom)
}

/// Reads a replica ID. 0 is reserved for "no replica".
pub(super) fn replica_id<'de, D: Deserializer<'de>>(from: D) -> Result<u16, D::Error> {
    let value = Value::deserialize(from)?;
    let id = value.as_integer().and_then(|id| u16::try_from(id).ok());
    id.filter(|id| *id > 0).ok_or_else(|| {
        Error::custom(format!(
            "{value} is not a valid replica ID: write an integer from 1 to 65535, without quotes"
        ))
    })
}
