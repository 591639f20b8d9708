//! How configurations are encoded in the log and in checkpoints.

use super::{Address, Configuration, Configurations, Member};
use crate::version::{PROTOCOL_FIRST, PROTOCOL_NEWEST};
use crate::{Incarnation, NodeId, Slot, Value, ValueKind};
use alloc::string::String;
use alloc::vec::Vec;
use bytes::{Buf, BufMut, Bytes};

/// The newest format.
const FORMAT: u8 = 3;
/// The oldest readable format. See [`Configuration::is_unversioned`].
const FORMAT_UNVERSIONED: u8 = 2;
const FIXED_BYTES: usize = 30;
const MEMBER_BYTES: usize = 10;

impl Configuration {
    /// Little endian:
    ///
    /// ```text
    /// format u8 (2 or 3), finalized u8 (0 or 1)
    /// active protocol version u16           (a release rejects versions that it does not support)
    /// active application version u32        (only in format 3)
    /// id u64, slot of the change u64
    /// counts of voters, learners and addresses u16
    /// node u16, incarnation u64             for each member
    /// node u16, lengths u16, both texts     for each address
    /// ```
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(FIXED_BYTES + MEMBER_BYTES * self.members().count());
        out.put_u8(if self.is_unversioned { FORMAT_UNVERSIONED } else { FORMAT });
        out.put_u8(self.finalized.into());
        out.put_u16_le(self.protocol);
        if !self.is_unversioned {
            out.put_u32_le(self.application_version);
        }
        out.put_u64_le(self.id);
        out.put_u64_le(self.change_slot.0);
        for count in [self.voters.len(), self.learners.len(), self.addresses.len()] {
            out.put_u16_le(count as u16);
        }

        for member in self.members() {
            out.put_u16_le(member.node.0);
            out.put_u64_le(member.incarnation.0);
        }
        for Address { node, peer, client } in &self.addresses {
            out.put_u16_le(node.0);
            out.put_u16_le(peer.len() as u16);
            out.put_u16_le(client.len() as u16);
            out.put_slice(peer.as_bytes());
            out.put_slice(client.as_bytes());
        }
        out.into()
    }

    /// The inverse of [`Configuration::encode`]. None for invalid bytes or an invalid configuration
    /// ([`Configuration::check`]).
    #[must_use]
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        let configuration = take(&mut bytes)?;
        bytes.is_empty().then_some(configuration)
    }

    /// Encodes the configuration as a log value.
    #[must_use]
    #[doc(hidden)]
    pub fn to_value(&self) -> Value {
        let bytes = self.encode();
        Value::new(ValueKind::Configuration, bytes)
    }
}

impl Configurations {
    /// Little endian: count u16, then for each configuration its slot u64 and
    /// [`Configuration::encode`].
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        out.put_u16_le(self.in_force_from.len() as u16);
        for (slot, configuration) in self.iter() {
            out.put_u64_le(slot.0);
            out.put_slice(&configuration.encode());
        }
        out.into()
    }

    /// The inverse of [`Configurations::encode`]. None for invalid bytes.
    #[must_use]
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        let count = take_u16(&mut bytes)?;
        let mut in_force_from: Vec<(Slot, Configuration)> = Vec::new();
        for _ in 0..count {
            let from = Slot(bytes.try_get_u64_le().ok()?.checked_add(1)?);
            if in_force_from.last().is_some_and(|(before, _)| *before >= from) {
                return None;
            }
            in_force_from.push((from, take(&mut bytes)?));
        }
        (bytes.is_empty() && count > 0).then_some(Self { in_force_from })
    }
}

fn take_u16(bytes: &mut &[u8]) -> Option<usize> {
    bytes.try_get_u16_le().ok().map(usize::from)
}

fn take(bytes: &mut &[u8]) -> Option<Configuration> {
    let format = bytes.try_get_u8().ok()?;
    if !(FORMAT_UNVERSIONED..=FORMAT).contains(&format) {
        return None;
    }
    let finalized = bytes.try_get_u8().ok().filter(|flag| *flag <= 1)? == 1;
    let protocol = bytes.try_get_u16_le().ok()?;
    // A later protocol version may have changed the rest of the format.
    if !(PROTOCOL_FIRST..=PROTOCOL_NEWEST).contains(&protocol) {
        return None;
    }

    let is_unversioned = format == FORMAT_UNVERSIONED;
    let application_version = if is_unversioned { 1 } else { bytes.try_get_u32_le().ok()? };
    let id = bytes.try_get_u64_le().ok()?;
    let change_slot = Slot(bytes.try_get_u64_le().ok()?);
    let [voters, learners, addresses] = [take_u16(bytes)?, take_u16(bytes)?, take_u16(bytes)?];
    if voters + learners > Configuration::MEMBERS_MAX || addresses > Configuration::MEMBERS_MAX {
        return None;
    }
    let mut configuration = Configuration {
        id,
        finalized,
        change_slot,
        voters: take_members(bytes, voters)?,
        learners: take_members(bytes, learners)?,
        protocol,
        application_version,
        is_unversioned,
        addresses: Vec::new(),
    };

    for _ in 0..addresses {
        let node = NodeId(bytes.try_get_u16_le().ok()?);
        let lengths = [take_u16(bytes)?, take_u16(bytes)?];
        let [peer, client] = lengths.map(|length| take_text(bytes, length));
        configuration.addresses.push(Address { node, peer: peer?, client: client? });
    }
    configuration.check().is_ok().then_some(configuration)
}

fn take_members(bytes: &mut &[u8], count: usize) -> Option<Vec<Member>> {
    let mut members = Vec::with_capacity(count);
    for _ in 0..count {
        let node = NodeId(bytes.try_get_u16_le().ok()?);
        let incarnation = Incarnation(bytes.try_get_u64_le().ok()?);
        members.push(Member { node, incarnation });
    }
    Some(members)
}

fn take_text(bytes: &mut &[u8], length: usize) -> Option<String> {
    let (text, rest) = bytes.split_at_checked(length)?;
    *bytes = rest;
    core::str::from_utf8(text).ok().map(String::from)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::configuration::tests::of;

    fn rich() -> Configuration {
        let mut configuration = of(5);
        configuration.learners = configuration.voters.split_off(4);
        configuration.id = 7;
        configuration.finalized = false;
        configuration.change_slot = Slot(3);
        configuration.protocol = PROTOCOL_NEWEST;
        configuration.application_version = 6;
        let address = |node, peer: &str, client: &str| Address {
            node: NodeId(node),
            peer: peer.into(),
            client: client.into(),
        };
        configuration.addresses = alloc::vec![address(2, "b:1", ""), address(5, "e:1", "e:2")];
        configuration
    }

    #[test]
    fn configuration_round_trip_and_invalid_bytes() {
        let bytes = rich().encode();
        assert_eq!(Configuration::decode(&bytes), Some(rich()));
        for cut in 0..bytes.len() {
            assert_eq!(Configuration::decode(&bytes[..cut]), None);
        }
        let mut longer = bytes.to_vec();
        longer.push(0);
        assert_eq!(Configuration::decode(&longer), None);
        let later = Configuration { protocol: PROTOCOL_NEWEST + 1, ..rich() };
        assert_eq!(Configuration::decode(&later.encode()), None);
        let mut invalid = rich();
        invalid.learners = invalid.voters.clone();
        assert_eq!(Configuration::decode(&invalid.encode()), None);
    }

    #[test]
    fn unversioned_configuration_keeps_its_format() {
        let bytes = Configuration { is_unversioned: true, ..of(3) }.encode();
        assert_eq!((bytes[0], bytes.len()), (2, of(3).encode().len() - 4));
        assert_eq!(Configuration::decode(&bytes).map(|it| it.encode()), Some(bytes));
    }

    #[test]
    fn configurations_round_trip_and_truncation() {
        let mut known = Configurations::new(of(3));
        known.note(Slot(4), Some(rich()));
        let bytes = known.encode();
        assert_eq!(Configurations::decode(&bytes), Some(known));
        for cut in 0..bytes.len() {
            assert_eq!(Configurations::decode(&bytes[..cut]), None);
        }
    }
}
