//! Serde adapters for replica IDs, and for sizes and durations such as `"256MiB"` and `"500ms"`.

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use toml::Value;

/// Deserializes a replica ID. 0 is reserved for "no replica".
pub(super) fn replica_id<'de, D: Deserializer<'de>>(from: D) -> Result<u16, D::Error> {
    let value = Value::deserialize(from)?;
    let id = value.as_integer().and_then(|id| u16::try_from(id).ok());
    id.filter(|id| *id > 0).ok_or_else(|| {
        Error::custom(format!(
            "{value} is not a valid replica ID: write an integer from 1 to 65535, without quotes"
        ))
    })
}

/// A string with a unit, or an integer number of bytes.
pub(super) mod size {
    use super::*;
    use bytesize::ByteSize;

    fn parse(text: &str) -> Option<u64> {
        let mut text = text.trim().to_ascii_lowercase();
        if !text.ends_with(char::is_alphabetic) {
            // A fraction needs a unit: "0.5" would become 0, which means no limit.
            return text.parse().ok();
        }
        // Redis reads these as powers of 1024, and a value must mean the same as in `CONFIG SET`.
        if ["kb", "mb", "gb", "tb"].iter().any(|unit| text.ends_with(unit)) {
            text.insert(text.len() - 1, 'i');
        }
        text.parse().ok().map(|ByteSize(bytes)| bytes)
    }

    pub(crate) fn serialize<T: Serialize, S: Serializer>(
        bytes: &T,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        bytes.serialize(to)
    }

    pub(crate) fn deserialize<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
        from: D,
    ) -> Result<T, D::Error> {
        let value = Value::deserialize(from)?;
        let bytes = match &value {
            Value::Integer(bytes @ 0..) => Some(*bytes),
            Value::String(text) => parse(text).and_then(|bytes| bytes.try_into().ok()),
            _ => None,
        };
        let invalid =
            || format!("{value} is not a valid size: write for example \"256MiB\" or \"4GiB\"");
        let bytes = bytes.ok_or_else(|| D::Error::custom(invalid()))?;
        T::deserialize(Value::Integer(bytes)).map_err(D::Error::custom)
    }
}

/// A string with a unit. Only 0 may omit the unit, because any other bare number would be
/// ambiguous.
pub(super) mod duration {
    use super::*;
    use std::time::Duration;

    /// Timeouts are multiplied in 64-bit nanoseconds, which must not overflow.
    const DAYS_MAX: u64 = 366;

    pub(crate) fn serialize<S: Serializer>(
        time: &Option<Duration>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        time.map(|time| humantime::format_duration(time).to_string()).serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<Duration>, D::Error> {
        let value = Value::deserialize(from)?;
        let time = match &value {
            Value::Integer(0) => Some(Duration::ZERO),
            Value::String(text) => humantime::parse_duration(text).ok(),
            _ => None,
        };
        match time {
            Some(time) if time <= Duration::from_hours(24 * DAYS_MAX) => Ok(Some(time)),
            Some(_) => Err(D::Error::custom(format!(
                "{value} is too long: the maximum is {DAYS_MAX} days"
            ))),
            None => Err(D::Error::custom(format!(
                "{value} is not a valid duration: write a number and a unit in quotes, for example \
                 \"500ms\" or \"2s\""
            ))),
        }
    }
}
