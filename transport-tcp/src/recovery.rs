//! Tells the replicas of a lost cluster that it was recovered as another one (rule N11).
//!
//! The news stops a replica for good, so it can't travel in a rejection, which is sent before
//! either end has authenticated. It is part of the first greeting instead, which the proofs of the
//! secret cover. If it concerns either end, both complete the handshake and then close the
//! connection. That works whichever end has dialed, and even if they are not each other's peers.

use crate::error::LinkError;
use crate::greeting::Greeting;
use crate::wire::{Hello, REASON_BYTES_MAX};
use crate::{Connector, StreamTransport};
use quorate_transport::Event;

/// The number of lost clusters that fit into a greeting's extension.
const LOST_MAX: usize = (REASON_BYTES_MAX - 1) / 8 - 1;

/// The clusters that a replica knows to be lost, and the one that has replaced them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Recoveries {
    successor: u64,
    lost: Vec<u64>,
}

impl Recoveries {
    pub(crate) fn add(&mut self, lost: u64, successor: u64) {
        self.successor = successor;
        self.lost.retain(|known| *known != lost);
        self.lost.insert(0, lost);
        self.lost.truncate(LOST_MAX);
    }

    fn successor_of(&self, cluster: u64) -> Option<u64> {
        (cluster != 0 && self.lost.contains(&cluster)).then_some(self.successor)
    }

    /// The first field of a greeting's extension: the number of lost clusters (u8), the successor
    /// and the lost clusters (u64 each). Without a recovery, the extension is empty.
    pub(crate) fn encode(&self) -> Vec<u8> {
        if self.lost.is_empty() {
            return Vec::new();
        }
        let clusters = [&self.successor].into_iter().chain(&self.lost);
        [self.lost.len() as u8]
            .into_iter()
            .chain(clusters.flat_map(|it| it.to_le_bytes()))
            .collect()
    }

    pub(crate) fn decode(extension: &[u8]) -> Option<Self> {
        let (count, rest) = extension.split_first()?;
        let (successor, lost) = rest.as_chunks().0.get(..=usize::from(*count))?.split_first()?;
        let lost = lost.iter().copied().map(u64::from_le_bytes).collect();
        Some(Self { successor: u64::from_le_bytes(*successor), lost })
    }
}

impl<C: Connector + ?Sized> StreamTransport<C> {
    /// Returns the reason to close the connection, if one end knows that the other's cluster is
    /// lost.
    pub(crate) fn lost_cluster(&self, greeting: &Greeting, hello: &Hello) -> Option<LinkError> {
        self.versions.highest_common(hello.versions)?;
        let error = |node, lost, known: &Recoveries| {
            Some(LinkError::RecoveredCluster { node, lost, successor: known.successor_of(lost)? })
        };
        error(self.local, self.cluster, &greeting.recoveries)
            .or_else(|| error(hello.from, hello.cluster, &self.recoveries))
    }

    /// Reports it if the greeting says that our cluster is lost. The peer must have authenticated.
    pub(crate) fn accept_recovery(&mut self, greeting: &Greeting, hello: &Hello) {
        if let Some(successor) = greeting.recoveries.successor_of(self.cluster) {
            self.events.push(Event::Recovered { peer: hello.from, successor });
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
        assert_eq!(Recoveries::decode(&bytes[..bytes.len() - 1]), None);
        let decoded = Recoveries::decode(&[&bytes[..], b"a later field"].concat()).unwrap();
        assert_eq!(decoded, known);
        assert_eq!([99, 100].map(|lost| decoded.successor_of(lost)), [Some(100), None]);
    }
}
