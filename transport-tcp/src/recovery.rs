//! Tells the replicas of a lost cluster that another one has replaced it (rule N11).
//!
//! The news stops a replica for good, so it can't travel in a rejection, which is sent before
//! either end has authenticated. It is part of the first greeting instead, which the proofs of the
//! secret cover. If it concerns either end, both complete the handshake and then close the
//! connection, even if they are not each other's peers.
//!
//! Only the end that has dialed acts on it. Any copy of a replica can be recovered and dial the
//! original cluster, as in a drill, but only a real successor listens at a member's address.
//!
//! The hosts of shards have no cluster ID, and their shards normally tell each other. That fails if
//! an old host is refused because a new one is connected under its ID. The listener then sends the
//! news for a few of its shards with each refusal.

use crate::error::LinkError;
use crate::greeting::Greeting;
use crate::wire::{Hello, REASON_BYTES_MAX};
use crate::{Connector, StreamTransport};
use quorate_consensus::NodeId;
use quorate_transport::Event;

/// A recovery's size in a greeting.
const RECOVERY_BYTES: usize = 17;
/// The number of recoveries that fit into a greeting's extension.
const RECOVERIES_MAX: usize = REASON_BYTES_MAX / RECOVERY_BYTES;

/// The clusters that are known to be lost, each with the one that has replaced it, newest first.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Recoveries(Vec<(u64, u64)>);

impl Recoveries {
    pub(crate) fn add(&mut self, lost: u64, successor: u64) {
        self.0.retain(|(known, _)| *known != lost);
        self.0.insert(0, (lost, successor));
    }

    fn successor_of(&self, cluster: u64) -> Option<u64> {
        self.0.iter().find(|(lost, _)| *lost == cluster && cluster != 0).map(|it| it.1)
    }

    /// Whether both have replaced the same cluster.
    pub(crate) fn is_sibling_of(&self, other: &Self) -> bool {
        self.0.iter().any(|(lost, _)| other.successor_of(*lost).is_some())
    }

    /// A greeting's extension, with as many recoveries as fit. Each is the number of lost clusters
    /// (u8), the successor and the lost clusters (u64 each).
    fn encode(&self) -> Vec<u8> {
        let encode = |(lost, successor): &(u64, u64)| {
            [&[1][..], &successor.to_le_bytes(), &lost.to_le_bytes()].concat()
        };
        self.0.iter().take(RECOVERIES_MAX).flat_map(encode).collect()
    }

    pub(crate) fn decode(mut extension: &[u8]) -> Self {
        let mut known = Vec::new();
        while let Some((count, rest)) = extension.split_first()
            && let Some((clusters, rest)) = rest.split_at_checked(8 + 8 * usize::from(*count))
        {
            let mut clusters = clusters.as_chunks().0.iter().copied().map(u64::from_le_bytes);
            let successor = clusters.next().unwrap_or_default();
            known.extend(clusters.map(|lost| (lost, successor)));
            extension = rest;
        }
        Self(known)
    }
}

impl<C: Connector + ?Sized> StreamTransport<C> {
    /// The extension of this end's first greeting.
    pub(crate) fn news(&self) -> Vec<u8> {
        if self.cluster == 0 { Vec::new() } else { self.recoveries.encode() }
    }

    /// Gives the news to a shard host that will be refused because its ID is taken.
    pub(crate) fn tell_duplicate_host(&mut self, greeting: &mut Greeting, hello: &Hello) {
        if self.cluster == 0 && hello.cluster == 0 && !self.recoveries.0.is_empty() {
            greeting.extension = self.recoveries.encode();
            greeting.is_refusal = true;
            let told = RECOVERIES_MAX.min(self.recoveries.0.len());
            self.recoveries.0.rotate_left(told);
        }
    }

    /// Returns the reason to close the connection, if one end has news for the other.
    pub(crate) fn lost_cluster(&self, greeting: &Greeting, hello: &Hello) -> Option<LinkError> {
        self.versions.highest_common(hello.versions)?;
        if greeting.is_refusal {
            return Some(LinkError::DuplicateId { id: hello.from, place: String::new() });
        }
        if hello.cluster == 0 && !greeting.recoveries.0.is_empty() {
            return Some(LinkError::DuplicateId { id: self.local, place: String::new() });
        }
        let error = |node, lost, known: &Recoveries| {
            Some(LinkError::RecoveredCluster { node, lost, successor: known.successor_of(lost)? })
        };
        error(self.local, self.cluster, &greeting.recoveries)
            .or_else(|| error(hello.from, hello.cluster, &self.recoveries))
    }

    /// Reports the news from the listener at `peer`'s address, which must have authenticated.
    pub(crate) fn accept_recoveries(&mut self, peer: NodeId, greeting: &Greeting) {
        for &(lost, successor) in &greeting.recoveries.0 {
            if self.cluster == 0 || self.cluster == lost {
                self.events.push(Event::Recovered { peer, lost, successor });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_recoveries_fit_a_greeting() {
        let mut known = Recoveries::default();
        (1..100).for_each(|lost| known.add(lost, lost + 1));
        let bytes = known.encode();

        assert!(bytes.len() <= REASON_BYTES_MAX);
        let decoded = Recoveries::decode(&bytes[..bytes.len() - 1]);
        assert_eq!(decoded.0, known.0[..RECOVERIES_MAX - 1]);
        assert_eq!([99, 100].map(|lost| decoded.successor_of(lost)), [Some(100), None]);
    }
}
