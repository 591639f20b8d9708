//! Turns an RDMA acknowledgement (ACK) into a negative one (NAK), which makes the receiving queue
//! pair fail.
//!
//! See the InfiniBand Architecture Specification, volume 1, sections 9.2 (BTH), 9.3.5 (AETH), 7.8.1
//! (ICRC) and Annex A17 (RoCE v2). The checksum masks the same fields as Linux's `rxe_icrc.c`.

use crate::frame::{Class, class};

/// Opcode of an acknowledgement on a reliable connection.
const ACKNOWLEDGE: u8 = 0x11;
/// Syndrome of a NAK for a remote operational error.
const REMOTE_OPERATIONAL_ERROR: u8 = 0x63;
/// Offsets of the headers in a frame with IPv4 without options.
const IP: usize = 14;
const UDP: usize = IP + 20;
const BTH: usize = UDP + 8;
const AETH: usize = BTH + 12;
const ICRC: usize = AETH + 4;

/// Converts the frame into a NAK, if it is an ACK.
pub(crate) fn to_nak(frame: &[u8]) -> Option<Vec<u8>> {
    let is_ack = class(frame) == Class::Rdma
        && frame.get(IP) == Some(&0x45)
        && frame.get(BTH) == Some(&ACKNOWLEDGE)
        // The first bits are 0 in an ACK, and different in both kinds of NAKs.
        && frame.get(AETH)? >> 5 == 0;
    let received = u32::from_le_bytes(frame.get(ICRC..ICRC + 4)?.try_into().ok()?);
    if !is_ack || received != checksum(&frame[..ICRC]) {
        return None;
    }

    let mut nak = frame.to_vec();
    nak[AETH] = REMOTE_OPERATIONAL_ERROR;
    let checksum = checksum(&nak[..ICRC]);
    nak[ICRC..ICRC + 4].copy_from_slice(&checksum.to_le_bytes());
    Some(nak)
}

/// Invariant CRC of a frame. Fields that routers may change are masked.
fn checksum(frame: &[u8]) -> u32 {
    let mut masked = vec![0xff; 8];
    masked.extend(&frame[IP..]);
    // Type of service, time to live, IP checksum, UDP checksum, and a reserved byte.

    let ip = 8;
    for at in [ip + 1, ip + 8, ip + 10, ip + 11, ip + 26, ip + 27, ip + 32] {
        masked[at] = 0xff;
    }

    !masked.iter().fold(u32::MAX, |crc, byte| {
        (0..8).fold(crc ^ u32::from(*byte), |crc, _| {
            if crc & 1 == 1 { crc >> 1 ^ 0xedb8_8320 } else { crc >> 1 }
        })
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::frame::tests::frame;

    /// An acknowledgement from host `from` to host `to`.
    pub(crate) fn acknowledgement(from: u8, to: u8) -> Vec<u8> {
        let transport = [ACKNOWLEDGE, 0x40, 0xff, 0xff, 0, 0, 0, 17, 0, 1, 2, 3];
        let mut frame = frame(from, to, 17, 4791, &transport);
        frame.extend([0x1f, 0, 0, 9]);
        let checksum = checksum(&frame);
        frame.extend(checksum.to_le_bytes());
        frame
    }

    #[test]
    fn an_ack_becomes_a_nak_with_a_valid_checksum() {
        let frame = acknowledgement(1, 2);
        let nak = to_nak(&frame).unwrap();
        assert_eq!((nak.len(), nak[AETH], &nak[..AETH]), (frame.len(), 0x63, &frame[..AETH]));
        assert_eq!(to_nak(&nak), None, "not an ACK");
        assert_ne!(nak[ICRC..], frame[ICRC..]);

        // A router changes the time to live.
        let mut later = frame.clone();
        later[IP + 8] -= 1;
        assert!(to_nak(&later).is_some());

        let mut corrupted = frame;
        corrupted[BTH + 11] ^= 1;
        assert_eq!(to_nak(&corrupted), None, "invalid checksum");
    }

    #[test]
    fn the_checksum_is_crc32_after_eight_bytes_of_ones() {
        // The masked bytes of this frame are ones already. The expected value is Python's
        // `binascii.crc32(b"\xff" * 8 + b"\xff" * 44)`.
        assert_eq!(checksum(&[0xff; ICRC]), 0xeb6f_5bb4);
    }
}
