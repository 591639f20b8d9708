//! The gate for commands that are newer than the cluster's protocol version.

use crate::wire::errors::ErrorText;

/// The protocol versions of a cluster, as one replica sees them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterProtocol {
    /// The active version. It only rises.
    pub active: u16,
    /// Each replica's number and the newest version that it supports.
    pub supported: Vec<(u16, u16)>,
}

impl ClusterProtocol {
    /// Rejects a command whose version is not active yet: older replicas cannot execute it, and
    /// their states would diverge.
    ///
    /// # Errors
    /// The text of an error reply that names the replicas to upgrade.
    pub fn check(&self, command: &str, introduced_in: u16) -> Result<(), ErrorText> {
        if introduced_in <= self.active {
            return Ok(());
        }

        let older = self.supported.iter().filter(|(_, newest)| *newest < introduced_in);
        let older: Vec<String> = older.map(|(node, _)| node.to_string()).collect();
        let remedy = match older.len() {
            0 => "all replicas support it, try again soon".to_owned(),
            1 => format!("upgrade replica {}", older[0]),
            _ => format!("upgrade replicas {}", older.join(", ")),
        };

        let command = command.to_ascii_uppercase();
        Err(format!(
            "ERR {command} needs protocol version {introduced_in} on all replicas; the cluster \
             uses {}: {remedy}",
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
            "ERR SETBIT needs protocol version 2 on all replicas; the cluster uses 1: upgrade \
             replicas 2, 3"
        );

        // All replicas are upgraded, but the leader has not activated the version yet.
        cluster.supported = vec![(1, 2), (2, 2), (3, 2)];
        let rejected = cluster.check("setbit", 2).unwrap_err();
        assert!(rejected.ends_with("all replicas support it, try again soon"), "{rejected}");

        cluster.active = 2;
        assert_eq!(cluster.check("setbit", 2), Ok(()));
    }
}
