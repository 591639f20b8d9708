//! The messages that set up RDMA connections and tell the peer which memory it may write to. They
//! are sent as side messages on the data channel's TCP connection, whose greeting has already
//! settled the wire version.

use crate::control::Invitation;
use crate::regions::Grant;
use crate::setup::paths::{Addresses, Candidate};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use quorate_consensus::checksum;
use quorate_ffi::verbs::Remote;
use quorate_transport::{RegionId, WIRE_VERSIONS};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

const GRANT_BYTES: usize = 24;
/// Maximum number of grants in an offer, which is enough for two regions for each of many peers.
const GRANTS_MAX: usize = 1024;
const REASON_BYTES_MAX: usize = 400;

/// The first wire version that has [`Message::Addresses`].
pub(crate) const ADDRESSES_VERSION: u8 = 6;

/// A handshake message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Message {
    /// The first message of each epoch.
    Hello { requires_rdma: bool },
    /// The first message of an attempt.
    Addresses(Attempt, Addresses),
    /// Parameters of the sender's end of an RDMA connection.
    Offer(Offer),
    /// The sender has put its connection request, or its reply to ours, on the RDMA network.
    ConnectSent(Attempt),
    /// The sender's probe was acknowledged.
    ProbeArrived(Attempt),
    /// The sender has given up the attempt or declines it, for this reason.
    Failed(Attempt, String),
    /// The receiver may write to this region.
    Grant(Grant),
    /// The sender has a write for this region, but no grant.
    RequestGrant(RegionId),
    /// The receiver may not write to this region.
    DenyGrant(RegionId),
    /// The region was granted again. Writes must wait for its new key.
    ForgetKey(RegionId),
    /// The receiver may connect a stream for the control channel.
    Invitation(Invitation),
    /// The sender cannot accept a stream in this epoch, for this reason.
    NoInvitation(String),
}

/// Numbers the connection attempts of an epoch.
///
/// An end that retries takes the next number, and the other end answers with the same one. An offer
/// with a higher number replaces the attempt in progress. Since answering never raises the number,
/// the two ends cannot keep replacing each other's offers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Attempt(pub(crate) u32);

impl Attempt {
    /// Both ends start this attempt at the beginning of an epoch. Later ones only test whether a
    /// new epoch could use RDMA.
    pub(crate) const FIRST: Self = Self(0);

    pub(crate) const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Offer {
    pub(crate) attempt: Attempt,
    pub(crate) nonce: u64,
    /// Where the sender listens, if it is the end that accepts.
    pub(crate) address: SocketAddr,
    pub(crate) mailbox: Remote,
    pub(crate) grants: Vec<Grant>,
}

/// Handshake decode error.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum DecodeError {
    #[error(
        "the peer sent an RDMA handshake message in wire version {0}, but this replica only \
         reads {WIRE_VERSIONS}. Run compatible releases on both"
    )]
    Version(u8),
    #[error(
        "an RDMA handshake message from the peer is corrupt (checksum mismatch). If this recurs, \
         check the network between the hosts"
    )]
    Checksum,
    #[error(
        "the peer sent a malformed RDMA handshake message. Check that both replicas run the same \
         Quorate release"
    )]
    Malformed,
}

impl Message {
    pub(crate) fn encode(&self) -> Bytes {
        let mut bytes = BytesMut::with_capacity(128);
        bytes.put_u32_le(0);
        bytes.put_u8(WIRE_VERSIONS.oldest);

        match self {
            Self::Offer(offer) => {
                bytes.put_u8(1);
                put_offer(&mut bytes, offer);
            }
            Self::Hello { requires_rdma } => {
                bytes.put_u8(2);
                bytes.put_u8(u8::from(*requires_rdma));
            }
            Self::Addresses(attempt, addresses) => {
                put_attempt(&mut bytes, 10, *attempt);
                put_addresses(&mut bytes, addresses);
            }
            Self::ConnectSent(attempt) => put_attempt(&mut bytes, 3, *attempt),
            Self::ProbeArrived(attempt) => put_attempt(&mut bytes, 4, *attempt),
            Self::Failed(attempt, reason) => {
                put_attempt(&mut bytes, 5, *attempt);
                put_text(&mut bytes, reason);
            }
            Self::Grant(grant) => {
                bytes.put_u8(6);
                put_grant(&mut bytes, grant);
            }
            Self::RequestGrant(region) => {
                bytes.put_u8(7);
                bytes.put_u32_le(region.0);
            }
            Self::Invitation(Invitation { address, token }) => {
                bytes.put_u8(20);
                put_text(&mut bytes, &address.to_string());
                bytes.put_slice(token);
            }
            Self::NoInvitation(reason) => {
                bytes.put_u8(21);
                put_text(&mut bytes, reason);
            }
            Self::ForgetKey(region) => {
                bytes.put_u8(9);
                bytes.put_u32_le(region.0);
            }
            Self::DenyGrant(region) => {
                bytes.put_u8(8);
                bytes.put_u32_le(region.0);
            }
        }

        let checksum = checksum::of(&bytes[4..]) as u32;
        bytes[..4].copy_from_slice(&checksum.to_le_bytes());
        bytes.freeze()
    }

    pub(crate) fn decode(mut bytes: &[u8]) -> Result<Self, DecodeError> {
        let checksum = take(&mut bytes, 4)?.get_u32_le();
        if checksum::of(bytes) as u32 != checksum {
            return Err(DecodeError::Checksum);
        }

        let version = take(&mut bytes, 1)?.get_u8();
        if !WIRE_VERSIONS.contains(version) {
            return Err(DecodeError::Version(version));
        }

        let kind = take(&mut bytes, 1)?.get_u8();
        let message = match kind {
            1 => Self::Offer(take_offer(&mut bytes)?),
            2 => Self::Hello { requires_rdma: take(&mut bytes, 1)?.get_u8() != 0 },
            3 => Self::ConnectSent(take_attempt(&mut bytes)?),
            4 => Self::ProbeArrived(take_attempt(&mut bytes)?),
            5 => Self::Failed(take_attempt(&mut bytes)?, take_text(&mut bytes)?),
            6 => Self::Grant(take_grant(&mut bytes)?),
            7 => Self::RequestGrant(RegionId(take(&mut bytes, 4)?.get_u32_le())),
            8 => Self::DenyGrant(RegionId(take(&mut bytes, 4)?.get_u32_le())),
            9 => Self::ForgetKey(RegionId(take(&mut bytes, 4)?.get_u32_le())),
            10 => Self::Addresses(take_attempt(&mut bytes)?, take_addresses(&mut bytes)?),
            20 => Self::Invitation(take_invitation(&mut bytes)?),
            21 => Self::NoInvitation(take_text(&mut bytes)?),
            _ => return Err(DecodeError::Malformed),
        };

        if bytes.is_empty() { Ok(message) } else { Err(DecodeError::Malformed) }
    }
}

fn put_attempt(bytes: &mut BytesMut, kind: u8, attempt: Attempt) {
    bytes.put_u8(kind);
    bytes.put_u32_le(attempt.0);
}

fn put_text(bytes: &mut BytesMut, text: &str) {
    let mut end = text.len().min(REASON_BYTES_MAX);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    bytes.put_u16_le(end as u16);
    bytes.put_slice(&text.as_bytes()[..end]);
}

fn put_grant(bytes: &mut BytesMut, grant: &Grant) {
    bytes.put_u32_le(grant.region.0);
    bytes.put_u32_le(grant.key);
    bytes.put_u64_le(grant.address);
    bytes.put_u64_le(grant.length);
}

fn put_ip(bytes: &mut BytesMut, ip: IpAddr) {
    bytes.put_slice(&match ip {
        IpAddr::V4(v4) => v4.to_ipv6_mapped().octets(),
        IpAddr::V6(v6) => v6.octets(),
    });
}

fn put_addresses(bytes: &mut BytesMut, addresses: &Addresses) {
    bytes.put_u8(addresses.wants_simple_requests.into());
    bytes.put_u8(addresses.candidates.len() as u8);
    for Candidate { ip, prefix, nic } in &addresses.candidates {
        put_ip(bytes, *ip);
        bytes.put_slice(&[*prefix, *nic]);
    }
    let demerits = addresses.demerits.iter().take(u8::MAX.into());
    bytes.put_u8(demerits.len() as u8);
    for (path, demerits) in demerits {
        path.iter().for_each(|ip| put_ip(bytes, *ip));
        bytes.put_u32_le(*demerits);
    }
}

fn put_offer(bytes: &mut BytesMut, offer: &Offer) {
    let Offer { attempt, nonce, address, mailbox, grants } = offer;
    bytes.put_u32_le(attempt.0);
    bytes.put_u64_le(*nonce);

    put_ip(bytes, address.ip());
    bytes.put_u16_le(address.port());
    bytes.put_u64_le(mailbox.address);
    bytes.put_u32_le(mailbox.key);

    bytes.put_u16_le(grants.len().min(GRANTS_MAX) as u16);
    for grant in grants.iter().take(GRANTS_MAX) {
        put_grant(bytes, grant);
    }
}

/// Splits off the next `length` bytes.
fn take<'b>(bytes: &mut &'b [u8], length: usize) -> Result<&'b [u8], DecodeError> {
    let (head, rest) = bytes.split_at_checked(length).ok_or(DecodeError::Malformed)?;
    *bytes = rest;
    Ok(head)
}

fn take_attempt(bytes: &mut &[u8]) -> Result<Attempt, DecodeError> {
    Ok(Attempt(take(bytes, 4)?.get_u32_le()))
}

fn take_ip(bytes: &mut &[u8]) -> Result<IpAddr, DecodeError> {
    Ok(Ipv6Addr::from_bits(take(bytes, 16)?.get_u128()).to_canonical())
}

fn take_addresses(bytes: &mut &[u8]) -> Result<Addresses, DecodeError> {
    let wants_simple_requests = take(bytes, 1)?.get_u8() != 0;
    let mut addresses = Addresses { wants_simple_requests, ..Addresses::default() };
    for _ in 0..take(bytes, 1)?.get_u8() {
        let (ip, mut rest) = (take_ip(bytes)?, take(bytes, 2)?);
        addresses.candidates.push(Candidate { ip, prefix: rest.get_u8(), nic: rest.get_u8() });
    }
    for _ in 0..take(bytes, 1)?.get_u8() {
        let path = [take_ip(bytes)?, take_ip(bytes)?];
        addresses.demerits.insert(path, take(bytes, 4)?.get_u32_le());
    }
    Ok(addresses)
}

fn take_text(bytes: &mut &[u8]) -> Result<String, DecodeError> {
    let length = take(bytes, 2)?.get_u16_le();
    let text = String::from_utf8_lossy(take(bytes, usize::from(length))?).into_owned();
    Ok(text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect())
}

fn take_invitation(bytes: &mut &[u8]) -> Result<Invitation, DecodeError> {
    let address = take_text(bytes)?.parse().map_err(|_| DecodeError::Malformed)?;
    let mut token = [0; 16];
    take(bytes, token.len())?.copy_to_slice(&mut token);
    Ok(Invitation { address, token })
}

fn take_grant(bytes: &mut &[u8]) -> Result<Grant, DecodeError> {
    let mut fields = take(bytes, GRANT_BYTES)?;
    let region = RegionId(fields.get_u32_le());
    let key = fields.get_u32_le();
    Ok(Grant { region, key, address: fields.get_u64_le(), length: fields.get_u64_le() })
}

fn take_offer(bytes: &mut &[u8]) -> Result<Offer, DecodeError> {
    let attempt = take_attempt(bytes)?;
    let mut fields = take(bytes, 40)?;
    let nonce = fields.get_u64_le();
    let ip = take_ip(&mut fields)?;
    let address = SocketAddr::new(ip, fields.get_u16_le());
    let mailbox = Remote { address: fields.get_u64_le(), key: fields.get_u32_le() };

    let count = usize::from(fields.get_u16_le());
    if count > GRANTS_MAX {
        return Err(DecodeError::Malformed);
    }
    let grants = (0..count).map(|_| take_grant(bytes)).collect::<Result<_, _>>()?;

    Ok(Offer { attempt, nonce, address, mailbox, grants })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn messages() -> Vec<Message> {
        let grant = Grant { region: RegionId(7), address: 1 << 40, length: 4096, key: 0xabcd };
        let address = SocketAddr::from(([10, 0, 0, 5], 17));
        let mailbox = Remote { address: 77, key: 88 };
        let attempt = Attempt(9);
        let offer = Offer { attempt, nonce: 1, address, mailbox, grants: vec![grant; 3] };
        let addresses = Addresses {
            candidates: vec![Candidate { ip: address.ip(), prefix: 24, nic: 1 }],
            demerits: [([address.ip(), Ipv6Addr::LOCALHOST.into()], 2)].into(),
            wants_simple_requests: true,
        };
        vec![
            Message::Offer(offer),
            Message::Hello { requires_rdma: true },
            Message::ConnectSent(attempt),
            Message::ProbeArrived(attempt),
            Message::Failed(attempt, "no answer".into()),
            Message::Grant(grant),
            Message::RequestGrant(RegionId(5)),
            Message::DenyGrant(RegionId(6)),
            Message::ForgetKey(RegionId(7)),
            Message::Invitation(Invitation { address: "[::1]:7".parse().unwrap(), token: [3; 16] }),
            Message::NoInvitation("no address".into()),
            Message::Addresses(attempt, addresses),
        ]
    }

    #[test]
    fn messages_round_trip() {
        for message in messages() {
            assert_eq!(Message::decode(&message.encode()), Ok(message));
        }
    }

    #[test]
    fn messages_have_the_recorded_format() {
        quorate_support::assert_recorded(
            "rdma-handshake-5.hex",
            messages().iter().map(Message::encode),
        );
    }

    #[test]
    fn every_flipped_bit_and_every_truncation_is_detected() {
        for message in messages() {
            let bytes = message.encode();
            for bit in 0..bytes.len() * 8 {
                let mut corrupted = bytes.to_vec();
                corrupted[bit / 8] ^= 1 << (bit % 8);
                assert!(Message::decode(&corrupted).is_err(), "{message:?}, bit {bit}");
            }

            for end in 0..bytes.len() {
                assert!(Message::decode(&bytes[..end]).is_err(), "{message:?}, truncated at {end}");
            }
        }
    }

    #[test]
    fn a_grant_count_beyond_the_message_is_malformed() {
        let Message::Offer(offer) = &messages()[0] else { unreachable!("the first is an offer") };
        let mut bytes = BytesMut::from(&Message::Offer(offer.clone()).encode()[..]);
        let count = bytes.len() - 3 * GRANT_BYTES - 2;
        bytes[count..count + 2].copy_from_slice(&4u16.to_le_bytes());
        let checksum = checksum::of(&bytes[4..]) as u32;
        bytes[..4].copy_from_slice(&checksum.to_le_bytes());
        assert_eq!(Message::decode(&bytes), Err(DecodeError::Malformed));
    }
}
