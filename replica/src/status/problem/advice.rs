//! Adds to a problem's message what an operator needs to act on it: commands and addresses.

use super::Problem;
use crate::status::{PeerStatus, Status};
use crate::text::escape;
use quorate_consensus::{Address, NodeId};

impl Problem {
    /// The `quorate` command that fixes this problem, as a sentence without the final period.
    #[must_use]
    pub fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::LogCorrupt { .. } => {
                "If this persists, you can see what is corrupt by stopping this replica and \
                 running `quorate log verify` on its data directory"
            }
            Self::LogLostByReboot => "To recover the cluster, see `quorate recover --help`",
            Self::Diverged { can_rebuild: true, .. } => {
                "Run `quorate rebuild HOST:PORT` with this replica's address"
            }
            Self::StateMachineFailed { .. } => "To skip a slot, see `quorate log skip --help`",
            Self::NoCluster { .. } => {
                "Run `quorate init` if this is a new cluster, or `quorate member add` if it is a \
                 new member of an existing one"
            }
            Self::NotMember => "Run `quorate member add`",
            Self::VoteLost { node } | Self::RolledBack { node, .. } => {
                &format!("Run `quorate member replace {node} {node}`")
            }
            Self::CheckpointFailed { .. } => {
                "To retry now, run `quorate checkpoint HOST:PORT` with this replica's address"
            }
            Self::TimeAhead { .. } => "Run `quorate reset-time`",
            Self::DirectoryGone { .. } => "Use `quorate backup` to take the backup",
            Self::CertificateExpires { .. } => {
                "If `quorate setup` created the certificate, run `quorate setup --renew`"
            }
            Self::RecoveryUnfinished { .. } => {
                "Start the missing replicas with empty directories and run `quorate member ensure \
                 FILE`, or delete them from the file and restart this replica"
            }
            _ => return None,
        };
        Some(hint.into())
    }

    /// The message followed by the hint, on one line.
    #[must_use]
    pub fn with_hint(&self) -> String {
        escape(&self.hint().map_or_else(|| self.to_string(), |hint| format!("{self}. {hint}")))
    }

    /// The message and its hint, followed by the address and any link error of each replica that
    /// the operator has to attend to. `status` is that of the replica with the problem.
    #[must_use]
    pub fn describe(&self, status: &Status) -> String {
        let mut text = self.with_hint();
        let is_down = |peer: &&PeerStatus| !(peer.link.control_up && peer.link.data_up);
        let disconnected = || status.peers.iter().filter(is_down);
        for node in self.replicas_to_check(status.node, disconnected().map(|peer| peer.node)) {
            if let Some(Address { client, peer, .. }) =
                status.addresses.iter().find(|address| address.node == node)
            {
                text += &match client.as_str() {
                    "" => format!(". Replica {node} has the peer address {peer}"),
                    client => format!(". Replica {node} is at {client} (peer address {peer})"),
                };
            }
            let error = disconnected().find(|peer| peer.node == node).map(|it| &it.link.last_error);
            if let Some(error) = error.filter(|error| !error.is_empty()) {
                text += &format!(". Last error on the link to replica {node}: {error}");
            }
        }
        // The replica only reports the first fallback, but several point to its own NIC or switch.
        let fallbacks = status.peers.iter().filter(|peer| peer.link.is_fallback()).count();
        if fallbacks > 1 && matches!(self, Self::TransportFallback { .. }) {
            let links = status.peers.len();
            text +=
                &format!(". In all, {fallbacks} of this replica's {links} links have fallen back");
        }
        escape(&text)
    }

    fn replicas_to_check(&self, own: NodeId, down: impl Iterator<Item = NodeId>) -> Vec<NodeId> {
        match self {
            Self::VoterBehind { node, .. }
            | Self::VoterDisconnected { node, .. }
            | Self::VoterUnreachable { node, .. }
            | Self::VoterUnhealthy { node }
            | Self::VoterCutOff { node }
            | Self::PeerHandshakeFails { peer: node, .. }
            | Self::LogHeld { peer: node, .. }
            | Self::WritesSlowed { peer: node }
            | Self::StatesDiffer { peer: node, .. }
            | Self::TransportFallback { peer: node, .. } => vec![*node],
            Self::VotersPartitioned { one, other } => vec![*one, *other],
            Self::Diverged { .. } | Self::CheckpointFailed { .. } => vec![own],
            Self::NoCluster { .. }
            | Self::NoLeader
            | Self::NoCommit { .. }
            | Self::NoReply { .. } => down.collect(),
            Self::Application(problem) => {
                let ids = ["node", "peer"].into_iter().filter_map(|name| problem.details.get(name));
                ids.filter_map(|id| id.as_u64()?.try_into().ok()).map(NodeId).collect()
            }
            _ => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hint_names_the_replica() {
        let text = Problem::VoteLost { node: NodeId(2) }.with_hint();
        assert!(text.ends_with(". Run `quorate member replace 2 2`"), "{text}");
    }
}
