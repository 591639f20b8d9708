//! The bootstrap record: the first configuration of a cluster, which names each initial member with
//! the incarnation of its storage. Every member stores it before it takes part.

use crate::{Configuration, Configurations, Incarnation, Member, NodeId, Slot};
use alloc::vec::Vec;
use bytes::{Buf, BufMut, Bytes};

/// The identity of a cluster and its first configuration.
///
/// It is written once, when all initial members are online and new, and is the same on each of
/// them. It ensures that one bootstrap creates one cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BootstrapRecord {
    /// The random ID of the cluster. Links and data directories of other clusters are rejected.
    pub cluster: u64,
    /// The first configuration, with ID 1 and voters only.
    pub configuration: Configuration,
    /// The cluster from which this one was recovered after a permanent quorum loss (rule N7).
    pub recovered_from: Option<u64>,
    /// The backup from which the cluster started (rule N8); none if it started empty.
    pub origin: Option<Origin>,
}

/// The state in a backup. A cluster that starts from it continues after its slot.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash)]
pub struct Origin {
    /// The last slot in the backup; not 0.
    pub slot: Slot,
    /// The digest after that slot.
    pub digest: u64,
    /// The protocol version that was active. The state may depend on it (rule V2).
    pub protocol: u16,
}

/// The flags in the version field of a record.
const RECOVERED: u16 = 1;
const RESTORED: u16 = 2;

impl BootstrapRecord {
    /// Little endian:
    ///
    /// ```text
    /// 1 + flags u16 (1: recovered, 2: restored), count u16, cluster u64
    /// ID of the lost cluster u64            (only if recovered)
    /// slot u64, digest u64, protocol u16    (only if restored)
    /// node u16, incarnation u64             for each voter
    /// ```
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(20 + 10 * self.configuration.voters.len());
        let flags =
            self.recovered_from.map_or(0, |_| RECOVERED) | self.origin.map_or(0, |_| RESTORED);
        out.put_u16_le(1 + flags);
        out.put_u16_le(self.configuration.voters.len() as u16);
        out.put_u64_le(self.cluster);
        if let Some(lost) = self.recovered_from {
            out.put_u64_le(lost);
        }
        if let Some(origin) = self.origin {
            out.put_u64_le(origin.slot.0);
            out.put_u64_le(origin.digest);
            out.put_u16_le(origin.protocol);
        }
        for member in &self.configuration.voters {
            out.put_u16_le(member.node.0);
            out.put_u64_le(member.incarnation.0);
        }
        out.into()
    }

    /// The inverse of [`BootstrapRecord::encode`]. None for invalid bytes.
    #[must_use]
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        if bytes.len() < 12 {
            return None;
        }
        let flags =
            bytes.get_u16_le().checked_sub(1).filter(|flags| *flags <= RECOVERED | RESTORED)?;
        let count = usize::from(bytes.get_u16_le());
        let cluster = bytes.get_u64_le();
        let recovered_from = match flags & RECOVERED {
            0 => None,
            _ => Some(bytes.try_get_u64_le().ok()?),
        };
        let origin = match flags & RESTORED {
            0 => None,
            _ => Some(Origin {
                slot: Slot(bytes.try_get_u64_le().ok()?),
                digest: bytes.try_get_u64_le().ok()?,
                protocol: bytes.try_get_u16_le().ok()?,
            }),
        };
        if count == 0 || bytes.len() != count * 10 {
            return None;
        }

        let mut voters = Vec::with_capacity(count);
        for _ in 0..count {
            let node = NodeId(bytes.get_u16_le());
            voters.push(Member { node, incarnation: Incarnation(bytes.get_u64_le()) });
        }
        let is_sorted = voters.windows(2).all(|pair| pair[0].node < pair[1].node);
        (is_sorted && voters[0].node != NodeId(0)).then(|| Self {
            cluster,
            configuration: Configuration::of_voters(1, voters),
            recovered_from,
            origin,
        })
    }

    /// The slot after which the log of the cluster begins, and the configuration in force there.
    #[must_use]
    pub fn beginning(&self) -> (Slot, Configurations) {
        let mut first = self.configuration.clone();
        first.protocol = self.origin.map_or(first.protocol, |origin| origin.protocol);
        (self.origin.map_or(Slot::ZERO, |origin| origin.slot), Configurations::new(first))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::configuration::tests::of;

    #[test]
    fn encoding_round_trip_and_truncation() {
        let backup = Some(Origin { slot: Slot(9), digest: 8, protocol: 2 });
        for (recovered_from, origin) in [(None, None), (Some(76), None), (Some(76), backup)] {
            let record =
                BootstrapRecord { cluster: 77, configuration: of(3), recovered_from, origin };
            let bytes = record.encode();
            assert_eq!(BootstrapRecord::decode(&bytes), Some(record));
            for cut in 0..bytes.len() {
                assert_eq!(BootstrapRecord::decode(&bytes[..cut]), None);
            }
        }
    }
}
