//! The bootstrap record holds a cluster's first configuration, which lists each initial member with
//! its storage incarnation (a random number that identifies its disk). Every member stores the
//! record before it takes part in the protocol.

use crate::{
    Ballot, Configuration, Configurations, Incarnation, Lineage, Member, NodeId, PROTOCOL_FIRST,
    PROTOCOL_NAMED_DATA, PROTOCOL_NEWEST, Slot,
};
use alloc::vec::Vec;
use bytes::{Buf, BufMut, Bytes};

/// A cluster's identity and first configuration.
///
/// It is written once, at the operator's request, when all initial members are online and new.
/// Every replica in the cluster stores the same record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BootstrapRecord {
    /// The cluster's random ID. Connections and data directories from other clusters are rejected.
    pub cluster: u64,
    /// The first configuration, with ID 1 and voters only. In a restored cluster, its application
    /// version is the backup's.
    pub configuration: Configuration,
    /// The cluster from which this one was recovered after a permanent quorum loss (rule N7).
    pub recovered_from: Option<LostCluster>,
    /// The other clusters that this one has replaced, newest first, including the one that a
    /// restored backup was taken from. Only format 3 holds them.
    pub lost_earlier: Vec<u64>,
    /// The backup that the cluster was restored from (rule N8), or `None` if it started empty.
    pub origin: Option<Origin>,
}

/// A cluster that lost its quorum, and how much of its log the recovery kept.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LostCluster {
    /// Its ID.
    pub cluster: u64,
    /// The slots up to this one were known to be chosen.
    pub certain: Slot,
    /// The last slot that was kept.
    pub last: Slot,
    /// The lowest ballot among the slots between `certain` and `last`. It is zero if one of those
    /// slots was empty, and the highest possible ballot if the recovery cannot have lost a chosen
    /// value.
    pub ballot_min: Ballot,
}

impl LostCluster {
    /// The `ballot_min` of a recovery that cannot have lost a chosen value.
    pub const NO_LOSS: Ballot = Ballot { round: Ballot::ROUND_MAX, node: NodeId(u16::MAX) };

    /// The slot after which the recovery may have replaced chosen values, or `None` if it cannot
    /// have.
    #[must_use]
    pub fn uncertain_after(&self) -> Option<Slot> {
        (self.ballot_min != Self::NO_LOSS && self.certain < self.last).then_some(self.certain)
    }

    /// Whether replaying the recovered log leads to the same state as that of a replica which had
    /// applied the lost cluster's log up to `slot`, and had promised `promised`.
    ///
    /// That replica's slots were chosen under ballots no higher than its promise (rule L7), so any
    /// entry with that ballot or a higher one holds the chosen value. An entry with an older ballot
    /// may hold a value that was not chosen.
    #[must_use]
    pub fn has_kept(&self, slot: Slot, promised: Ballot) -> bool {
        slot <= self.certain || slot <= self.last && promised <= self.ballot_min
    }
}

/// Identifies the state in a backup. A cluster restored from the backup continues after its slot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Origin {
    /// The last slot in the backup; not 0.
    pub slot: Slot,
    /// The digest after that slot.
    pub digest: u64,
    /// The protocol version that was active. The state may depend on it (rule V2).
    pub protocol: u16,
    /// The application version that was active (rule V4).
    pub application_version: u32,
}

/// The flags in the first byte of a record.
const RECOVERED: u8 = 1;
const RESTORED: u8 = 2;
const HAS_EARLIER: u8 = 4;

/// The number of earlier clusters that a record remembers.
const LOST_EARLIER_MAX: usize = 32;

/// The newest format. Formats 1 and 2 have a zero in its place, and only differ in their length.
const FORMAT: u8 = 3;
const FORMAT_UNNUMBERED: u8 = 0;

impl BootstrapRecord {
    /// Uses the oldest format that can hold the record, so that every release that supports the
    /// cluster's first versions can read it. Little endian:
    ///
    /// ```text
    /// 1 + flags u8 (1: recovered, 2: restored, 4: earlier clusters)
    /// format u8 (3, or 0 for formats 1 and 2), count u16, cluster u64
    /// application version u32               (from format 2)
    /// protocol version u16                  (from format 3)
    /// lost cluster u64, certain u64, last u64, round u64, node u16    (only if recovered)
    /// count u8, and as many clusters u64    (only with earlier clusters, from format 3)
    /// slot u64, digest u64, protocol u16    (only if restored)
    /// node u16, incarnation u64             for each voter
    /// ```
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let Configuration { protocol, application_version, is_unversioned, .. } =
            self.configuration;
        let has_protocol = protocol >= PROTOCOL_NAMED_DATA;
        let mut out = Vec::with_capacity(20 + 10 * self.configuration.voters.len());
        let earlier_max = if has_protocol { LOST_EARLIER_MAX } else { 0 };
        let earlier = &self.lost_earlier[..self.lost_earlier.len().min(earlier_max)];
        let flags = self.recovered_from.map_or(0, |_| RECOVERED)
            | self.origin.map_or(0, |_| RESTORED)
            | earlier.first().map_or(0, |_| HAS_EARLIER);
        out.put_u8(1 + flags);
        out.put_u8(if has_protocol { FORMAT } else { FORMAT_UNNUMBERED });
        out.put_u16_le(self.configuration.voters.len() as u16);
        out.put_u64_le(self.cluster);
        if !is_unversioned {
            out.put_u32_le(application_version);
        }
        if has_protocol {
            out.put_u16_le(protocol);
        }
        if let Some(lost) = self.recovered_from {
            for word in [lost.cluster, lost.certain.0, lost.last.0, lost.ballot_min.round] {
                out.put_u64_le(word);
            }
            out.put_u16_le(lost.ballot_min.node.0);
        }
        if !earlier.is_empty() {
            out.put_u8(earlier.len() as u8);
            earlier.iter().for_each(|cluster| out.put_u64_le(*cluster));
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
        if bytes.len() < 16 {
            return None;
        }
        let flags = bytes.get_u8().checked_sub(1);
        let flags = flags.filter(|flags| *flags <= RECOVERED | RESTORED | HAS_EARLIER)?;
        let format = bytes.get_u8();
        let count = usize::from(bytes.get_u16_le());
        let cluster = bytes.get_u64_le();

        let optional_bytes =
            34 * usize::from(flags & RECOVERED != 0) + 18 * usize::from(flags & RESTORED != 0);
        let is_unversioned =
            format == FORMAT_UNNUMBERED && bytes.len() == optional_bytes + count * 10;
        let application_version = if is_unversioned { 1 } else { bytes.get_u32_le() };
        let is_known = |protocol: &u16| (PROTOCOL_NAMED_DATA..=PROTOCOL_NEWEST).contains(protocol);
        let protocol = match format {
            FORMAT_UNNUMBERED => PROTOCOL_FIRST,
            FORMAT => bytes.try_get_u16_le().ok().filter(is_known)?,
            _ => return None,
        };

        let recovered_from = match flags & RECOVERED {
            0 => None,
            _ => Some(LostCluster {
                cluster: bytes.try_get_u64_le().ok()?,
                certain: Slot(bytes.try_get_u64_le().ok()?),
                last: Slot(bytes.try_get_u64_le().ok()?),
                ballot_min: Ballot {
                    round: bytes.try_get_u64_le().ok()?,
                    node: NodeId(bytes.try_get_u16_le().ok()?),
                },
            }),
        };
        let earlier = match flags & HAS_EARLIER {
            0 => 0,
            _ => Some(usize::from(bytes.try_get_u8().ok()?))
                .filter(|count| format == FORMAT && (1..=LOST_EARLIER_MAX).contains(count))?,
        };
        let lost_earlier = (0..earlier).map(|_| bytes.try_get_u64_le().ok());
        let lost_earlier = lost_earlier.collect::<Option<_>>()?;
        let origin = match flags & RESTORED {
            0 => None,
            _ => Some(Origin {
                slot: Slot(bytes.try_get_u64_le().ok()?),
                digest: bytes.try_get_u64_le().ok()?,
                protocol: bytes.try_get_u16_le().ok()?,
                application_version,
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
            configuration: Configuration {
                protocol,
                application_version,
                is_unversioned,
                ..Configuration::of_voters(1, voters)
            },
            recovered_from,
            lost_earlier,
            origin,
        })
    }

    /// The ID of the cluster from which this one was recovered.
    #[must_use]
    pub fn lost_cluster(&self) -> Option<u64> {
        self.recovered_from.map(|lost| lost.cluster)
    }

    /// The IDs of all clusters that this one has replaced, newest first.
    pub fn lost_clusters(&self) -> impl DoubleEndedIterator<Item = u64> {
        self.lost_cluster().into_iter().chain(self.lost_earlier.iter().copied())
    }

    /// Where the cluster comes from. The record does not say how old it is.
    #[must_use]
    pub fn lineage(&self) -> Lineage {
        Lineage {
            cluster: self.cluster,
            predecessors: self.lost_clusters().collect(),
            is_restored: self.origin.is_some() && self.recovered_from.is_none(),
            round: 0,
        }
    }

    /// The slot after which the cluster's log begins, and the configuration in force at that point.
    #[must_use]
    pub fn beginning(&self) -> (Slot, Configurations) {
        let mut first = self.configuration.clone();
        first.protocol = first.protocol.max(self.origin.map_or(0, |origin| origin.protocol));
        (self.origin.map_or(Slot::ZERO, |origin| origin.slot), Configurations::new(first))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::configuration::tests::of;

    #[test]
    fn every_format_round_trips() {
        let backup = Some(Origin { slot: Slot(9), digest: 8, protocol: 2, application_version: 1 });
        let ballot_min = Ballot { round: 3, node: NodeId(2) };
        let lost = Some(LostCluster { cluster: 76, certain: Slot(4), last: Slot(5), ballot_min });
        let formats = [
            Configuration { is_unversioned: true, ..of(3) },
            of(3),
            Configuration { protocol: PROTOCOL_NAMED_DATA, ..of(3) },
        ];
        for (recovered_from, origin) in [(None, None), (lost, None), (None, backup), (lost, backup)]
        {
            for configuration in formats.clone() {
                let record = BootstrapRecord {
                    cluster: 77,
                    configuration,
                    recovered_from,
                    lost_earlier: Vec::new(),
                    origin,
                };
                assert_eq!(BootstrapRecord::decode(&record.encode()), Some(record));
            }
        }
    }

    #[test]
    fn newest_lost_clusters_are_kept() {
        let mut record = BootstrapRecord {
            cluster: 77,
            configuration: Configuration { protocol: PROTOCOL_NEWEST, ..of(3) },
            recovered_from: Some(LostCluster::default()),
            lost_earlier: (1..50).collect(),
            origin: None,
        };
        let decoded = BootstrapRecord::decode(&record.encode());
        record.lost_earlier.truncate(LOST_EARLIER_MAX);
        assert_eq!(decoded, Some(record));
    }

    #[test]
    fn truncated_or_newer_record_is_rejected() {
        let configuration = Configuration { protocol: PROTOCOL_NEWEST, ..of(3) };
        let record = BootstrapRecord {
            cluster: 77,
            configuration,
            recovered_from: None,
            lost_earlier: Vec::new(),
            origin: None,
        };
        let mut bytes = record.encode().to_vec();
        for cut in 0..bytes.len() {
            assert_eq!(BootstrapRecord::decode(&bytes[..cut]), None);
        }
        bytes[1] += 1;
        assert_eq!(BootstrapRecord::decode(&bytes), None);
    }
}
