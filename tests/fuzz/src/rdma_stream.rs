//! Fuzzes the control messages and immediate data that an RDMA stream receives from its peer.

use crate::Input;
use quorate_transport_rdma::stream::protocol::{Buffer, CREDITS, MESSAGE_BYTES, Protocol};

const LOCAL: Buffer = Buffer { address: 0x7000_0000, length: 300, key: 5 };
const REGISTER_MEMORY: [u8; 2] = [0, 3];

/// Interleaves the peer's requests with reads and writes, until the first violation. Reads must
/// return only reported bytes, and writes must fill the announced buffer in order.
pub fn rdma_stream(data: &[u8]) {
    let mut input = Input::new(data);
    let mut protocol = Protocol::new(LOCAL);
    // What was reported and is not read yet, and what remains of the peer's buffer.
    let mut unread = 0..0;
    let mut room = 0..0;

    while !input.is_empty() {
        match input.u8() % 6 {
            0 => {
                let length = input.u8();
                let message = input.bytes(if length < 250 { MESSAGE_BYTES } else { 31 });
                if protocol.on_message(message).is_err() {
                    return;
                }
                if message[..2] == REGISTER_MEMORY {
                    let number =
                        |bytes: &[u8]| bytes.iter().fold(0, |all, it| all << 8 | u128::from(*it));
                    let address = number(&message[16..24]);
                    room = address..address + number(&message[24..28]);
                }
            }
            1 => {
                let length = input.edge() as u32;
                if protocol.on_write(length).is_err() {
                    return;
                }
                unread.end += length as usize;
                assert!(unread.end <= LOCAL.length as usize, "bytes beyond the buffer");
            }
            2 => {
                let read = protocol.read(input.edge() as usize);
                assert!(read.is_empty() || read.start == unread.start && read.end <= unread.end);
                unread.start += read.len();
            }
            3 => {
                let Some((to, length)) = protocol.write(input.edge() as usize) else { continue };
                assert_eq!(u128::from(to.address), room.start);
                room.start += u128::from(length);
                assert!(length > 0 && room.start <= room.end, "a write beyond the peer's buffer");
            }
            _ => {
                let messages: Vec<_> =
                    std::iter::from_fn(|| protocol.next_message()).take(4).collect();
                assert!(messages.len() < 4, "the peer can trigger an endless stream of messages");
                if messages.iter().any(|message| message[..2] == REGISTER_MEMORY) {
                    assert!(unread.is_empty(), "unread bytes may be overwritten");
                    unread = 0..0;
                }
            }
        }
    }
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let seed = |mark: [u8; 4]| {
        let header = [&[4, 0, 0, 0, 3, 0, 0][..], &mark, &[0, 0, 0, 9], &[0; 4]].concat();
        let buffer = [0, 0, 0, 0, 0, 0, 16, 0, 0, 0, 0, 200, 0, 0, 0, 7];
        let traffic = [1, 150, 0, 2, 100, 0, 3, 150, 0, 4].repeat(2);
        [&header[..], &buffer, &traffic, &[2, 200, 0, 4, 0, 0], &[0; MESSAGE_BYTES], &[4]].concat()
    };
    vec![seed([0; 4]), seed(CREDITS)]
}
