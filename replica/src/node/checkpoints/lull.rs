//! [`Lull`] decides when a snapshot transfer may ignore the bandwidth limit for checkpoints.
//!
//! The limit protects the latency of writes. While there are none, it would only prolong the time
//! for which the cluster is a replica short.

use quorate_consensus::Nanos;
use quorate_pmem_log::Lsn;

/// A lull begins once nothing has been appended to the log for this long.
const QUIET_TIME: Nanos = Nanos::from_millis(100);

#[derive(Default)]
pub(super) struct Lull {
    appended: Lsn,
    appended_at: Nanos,
    is_used: bool,
}

impl Lull {
    /// Returns whether to lift the limit, if that has changed. `appended` is the log's last record.
    pub(super) fn update(&mut self, has_transfer: bool, appended: Lsn, now: Nanos) -> Option<bool> {
        if std::mem::replace(&mut self.appended, appended) != appended {
            self.appended_at = now;
        }
        let is_used = has_transfer && now.since(self.appended_at) >= QUIET_TIME;
        (std::mem::replace(&mut self.is_used, is_used) != is_used).then_some(is_used)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_writes_throttle_a_transfer() {
        let mut lull = Lull::default();
        let mut update =
            |has_transfer, lsn, ms| lull.update(has_transfer, Lsn(lsn), Nanos::from_millis(ms));
        assert_eq!(update(true, 1, 1_000), None);
        assert_eq!(update(true, 1, 1_100), Some(true));
        assert_eq!(update(true, 2, 1_120), Some(false));
        assert_eq!(update(true, 2, 1_220), Some(true));
        assert_eq!(update(false, 2, 1_240), Some(false));
    }
}
