//! [`Millis`]: the value of a timer in the configuration.

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::time::Duration;

/// The longest timer: a day. Elections multiply their timeouts, which must not overflow.
const MILLIS_MAX: f64 = 86_400_000.0;

/// A duration that is written in milliseconds, with or without a fraction: `25`, `0.25`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Millis(pub Duration);

impl From<Millis> for Duration {
    fn from(millis: Millis) -> Self {
        millis.0
    }
}

impl Serialize for Millis {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let nanos = self.0.as_nanos() as u64;
        if nanos.is_multiple_of(1_000_000) {
            serializer.serialize_u64(nanos / 1_000_000)
        } else {
            serializer.serialize_f64(nanos as f64 / 1e6)
        }
    }
}

impl<'de> Deserialize<'de> for Millis {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let millis = f64::deserialize(deserializer)?;
        if !(0.0..=MILLIS_MAX).contains(&millis) {
            return Err(D::Error::custom(format!("{millis} ms: use 0 to {MILLIS_MAX}")));
        }
        Ok(Self(Duration::from_nanos((millis * 1e6).round() as u64)))
    }
}
