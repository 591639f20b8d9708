//! The environment variables with which a test runner adapts a program without changing it.

use crate::options::NodeOptions;
use std::time::Duration;

/// The largest value of `QUORATE_TIMEOUT_FACTOR`.
const FACTOR_MAX: u32 = 100;

/// Whether replicas and clients that select RDMA must not use TCP instead.
#[cfg(feature = "rdma")]
pub(crate) fn requires_rdma() -> bool {
    std::env::var_os("QUORATE_REQUIRE_RDMA").is_some_and(|it| !it.is_empty() && it != "0")
}

/// By how much the timeouts that the program has left at their defaults are lengthened.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TimeoutFactor(u32);

impl TimeoutFactor {
    pub(crate) fn from_environment() -> Result<Self, String> {
        Self::parse(
            &std::env::var_os("QUORATE_TIMEOUT_FACTOR").unwrap_or_default().to_string_lossy(),
        )
    }

    fn parse(text: &str) -> Result<Self, String> {
        match text.trim().parse() {
            Ok(factor @ 1..=FACTOR_MAX) => Ok(Self(factor)),
            _ if text.is_empty() => Ok(Self(1)),
            _ => Err(format!(
                "the environment variable QUORATE_TIMEOUT_FACTOR is {text:?}: set it to a whole \
                 number from 1 to {FACTOR_MAX}, or remove it"
            )),
        }
    }

    pub(crate) fn lengthen(self, timeout: &mut Duration, default: Duration) {
        if *timeout == default {
            *timeout *= self.0;
        }
    }

    /// What is added to a session's time to live, which has no default to multiply. On a slow host,
    /// reconnecting takes longer than a short one.
    #[cfg(any(feature = "client", test))]
    pub(crate) fn extra_ttl(self) -> Duration {
        Duration::from_secs((self.0 - 1).into())
    }

    pub(crate) fn apply(self, options: &mut NodeOptions) {
        let default = NodeOptions::default();
        self.lengthen(&mut options.request_timeout, default.request_timeout);
        // These limit each other, so they change together or not at all.
        let timers = |it: &NodeOptions| {
            (it.heartbeat_interval, it.election_timeout_min, it.election_timeout_max(), it.lease)
        };
        if timers(options) == timers(&default) && options.unstable.election_timeout_max.is_none() {
            options.heartbeat_interval *= self.0;
            options.election_timeout_min *= self.0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_defaults_are_lengthened() {
        let lengthened = |change: fn(&mut NodeOptions)| {
            let mut options = NodeOptions::default();
            change(&mut options);
            TimeoutFactor(10).apply(&mut options);
            options.check().unwrap();
            [options.heartbeat_interval, options.election_timeout_min, options.request_timeout]
                .map(|time| time.as_millis())
        };
        assert_eq!(lengthened(|_| {}), [250, 2_000, 50_000]);
        assert_eq!(lengthened(|it| it.election_timeout_min *= 2), [25, 400, 50_000]);
        assert_eq!(lengthened(|it| it.lease = it.election_timeout_min), [25, 200, 50_000]);
        assert_eq!(lengthened(|it| it.request_timeout /= 5), [250, 2_000, 1_000]);
    }

    #[test]
    fn sessions_live_longer_only_with_a_factor() {
        assert_eq!([1, 10].map(|factor| TimeoutFactor(factor).extra_ttl().as_secs()), [0, 9]);
    }

    #[test]
    fn bad_factor_is_named() {
        assert!(matches!(TimeoutFactor::parse(""), Ok(TimeoutFactor(1))));
        for text in ["0", "1.5", "101", "slow"] {
            assert!(TimeoutFactor::parse(text).unwrap_err().contains(text));
        }
    }
}
