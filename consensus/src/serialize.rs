//! Types that serde represents as strings.

use crate::{Ballot, Incarnation, NodeId};
use alloc::string::String;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// `ROUND.NODE`.
impl Serialize for Ballot {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Ballot {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let ballot = String::deserialize(from)?.split_once('.').and_then(|(round, node)| {
            Some(Self { round: round.parse().ok()?, node: NodeId(node.parse().ok()?) })
        });
        ballot.ok_or_else(|| {
            D::Error::custom("expected a ballot in the form ROUND.NODE, such as 7.2")
        })
    }
}

/// 16 hexadecimal digits, because many JSON readers lose precision above 53 bits.
impl Serialize for Incarnation {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(&format_args!("{:016x}", self.0))
    }
}

impl<'de> Deserialize<'de> for Incarnation {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        u64::from_str_radix(&String::deserialize(from)?, 16).map(Self).map_err(D::Error::custom)
    }
}
