//! Parses the durations that command-line options take.

use quorate::config::{self, ConfigError};
use std::time::Duration;

/// Parses a timeout as the configuration file does, except that a bare number counts seconds.
pub(crate) fn parse_timeout(text: &str) -> Result<Duration, ConfigError> {
    match text.parse::<u32>() {
        Ok(seconds) => Ok(Duration::from_secs(seconds.into())),
        Err(_) => config::parse_timeout(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_are_optional() {
        for (text, ms) in [("3", 3_000), ("3s", 3_000), ("500ms", 500), ("1m 30s", 90_000)] {
            assert_eq!(parse_timeout(text).unwrap(), Duration::from_millis(ms), "{text}");
        }
    }

    #[test]
    fn slips_are_refused() {
        for (text, advice) in [("500m", "500ms"), ("5M", "5m"), ("soon", "a number and a unit")] {
            assert!(parse_timeout(text).unwrap_err().to_string().contains(advice), "{text}");
        }
    }
}
