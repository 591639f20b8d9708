//! Rejects commands that are newer than the cluster's active protocol version.

use crate::wire::errors::ErrorText;

/// The protocol versions of a cluster, as one replica sees them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterProtocol {
    /// The active version. It never decreases.
    pub active: u16,
    /// Each replica's ID and the newest version that it supports.
    pub supported: Vec<(u16, u16)>,
}

impl ClusterProtocol {
    /// Rejects a command whose version is not active yet. Older replicas could not execute it, so
    /// their states would diverge.
    ///
    /// # Errors
    /// Returns an error reply that lists the replicas to upgrade.
    pub fn check(&self, command: &str, introduced_in: u16) -> Result<(), ErrorText> {
        if introduced_in <= self.active {
            return Ok(());
        }

        let older = self.supported.iter().filter(|(_, newest)| *newest < introduced_in);
        let older: Vec<String> = older.map(|(node, _)| node.to_string()).collect();
        let remedy = match older.len() {
            0 => "All replicas already support the new version, so retry shortly".to_owned(),
            1 => format!("Upgrade replica {}", older[0]),
            _ => format!("Upgrade replicas {}", older.join(", ")),
        };

        let command = command.to_ascii_uppercase();
        Err(format!(
            "ERR {command} requires protocol version {introduced_in}, but the cluster is still on \
             version {}. {remedy}",
            self.active
        )
        .into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_of_a_later_version_is_rejected_until_that_version_is_active() {
        let mut cluster = ClusterProtocol { active: 1, supported: vec![(1, 2), (2, 1), (3, 1)] };
        assert_eq!(cluster.check("get", 1), Ok(()));
        let rejected = cluster.check("setbit", 2).unwrap_err();
        assert_eq!(
            rejected,
            "ERR SETBIT requires protocol version 2, but the cluster is still on version 1. \
             Upgrade replicas 2, 3"
        );

        // All replicas are upgraded, but the leader has not activated the version yet.
        cluster.supported = vec![(1, 2), (2, 2), (3, 2)];
        let rejected = cluster.check("setbit", 2).unwrap_err();
        assert!(rejected.ends_with("the new version, so retry shortly"), "{rejected}");

        cluster.active = 2;
        assert_eq!(cluster.check("setbit", 2), Ok(()));
    }
}
