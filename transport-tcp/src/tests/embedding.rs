//! Tests the hooks for transports built on top of this one: lent memory, side messages, watched
//! descriptors and resetting a single channel.

use super::{A, B, Running, endpoints, until};
use bytes::Bytes;
use quorate_transport::region::LentMemory;
use quorate_transport::{Channel, Event, PostError, RegionError, RegionId, Transport};
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::time::{Duration, Instant};

const REGION: RegionId = RegionId(9);

/// Memory that the transport does not own.
#[derive(Debug)]
struct ExternalMemory(Vec<AtomicU8>);

impl LentMemory for ExternalMemory {
    fn length(&self) -> usize {
        self.0.len()
    }

    fn copy_in(&self, offset: usize, from: &[u8]) {
        for (cell, byte) in self.0[offset..].iter().zip(from) {
            cell.store(*byte, Ordering::Relaxed);
        }
    }

    fn copy_out(&self, offset: usize, into: &mut [u8]) {
        for (byte, cell) in into.iter_mut().zip(&self.0[offset..]) {
            *byte = cell.load(Ordering::Relaxed);
        }
    }

    fn load(&self, offset: usize) -> u64 {
        let mut word = [0; 8];
        self.copy_out(offset, &mut word);
        u64::from_le_bytes(word)
    }
}

fn pair() -> (Running, Running) {
    let mut ends = endpoints(2).into_iter().map(Running::new);
    let mut a = ends.next().unwrap();
    let mut b = ends.next().unwrap();

    // Side messages are kept from the first call on.
    for end in [&mut a, &mut b] {
        end.transport.take_side_messages(&mut Vec::new());
    }

    until("both channels are up at both ends", || {
        a.turn();
        b.turn();
        [a.transport.status(B), b.transport.status(A)]
            .iter()
            .all(|status| status.control_up && status.data_up)
    });
    (a, b)
}

#[test]
fn writes_land_in_lent_memory_and_stay_within_it() {
    let (mut a, mut b) = pair();
    let memory = Arc::new(ExternalMemory((0..300_000).map(|_| AtomicU8::new(0)).collect()));
    b.transport.lend(REGION, memory.clone()).unwrap();
    assert_eq!(b.transport.lend(REGION, memory.clone()), Err(RegionError::Exists(REGION)));
    b.transport.grant(REGION, A).unwrap();

    let bytes = Bytes::from((0..250_000u32).map(|at| (at % 251) as u8).collect::<Vec<_>>());
    a.transport.write(B, REGION, 80, std::slice::from_ref(&bytes)).unwrap();
    until("all of it landed", || {
        a.turn();
        b.turn();
        b.events.contains(&Event::Written { peer: A, region: REGION })
    });

    let mut landed = vec![0; 250_000];
    b.transport.copy_out(REGION, 80, &mut landed);
    assert_eq!((bytes, b.transport.load(REGION, 0)), (landed.into(), 0));

    a.transport.write(B, REGION, 299_999, &[Bytes::from_static(b"no")]).unwrap();
    until("a write beyond the region ended the epoch", || {
        a.turn();
        b.turn();
        b.last_down(Channel::Data).is_some()
    });
    assert!(b.last_down(Channel::Data).unwrap().contains("which only has 300000"));
}

#[test]
fn side_messages_keep_their_order_among_writes() {
    let (mut a, mut b) = pair();
    b.transport.register(REGION, 64).unwrap();
    b.transport.grant(REGION, A).unwrap();
    let bytes = |number: u64| Bytes::from(number.to_le_bytes().to_vec());
    for number in 1..=50 {
        let op = a.transport.write(B, REGION, 0, &[bytes(number)]).unwrap();
        assert_eq!(op.0, number);
        a.transport.send_side_message(B, bytes(number)).unwrap();
    }

    let mut received = Vec::new();
    until("all messages arrived", || {
        a.turn();
        b.turn();
        b.transport.take_side_messages(&mut received);
        received.len() == 50
    });
    assert!(received.iter().enumerate().all(|(at, message)| *message == (A, bytes(at as u64 + 1))));
    assert_eq!(b.transport.load(REGION, 0), 50, "a message overtook a write");

    let long = a.transport.send_side_message(B, Bytes::from(vec![0; 65_537]));
    assert_eq!(long, Err(PostError::TooLarge { length: 65_537, limit: 65_536 }));
}

#[test]
fn reset_channel_affects_only_one_channel() {
    let (mut a, mut b) = pair();
    a.transport.reset_channel(B, Channel::Data, "test");
    assert_eq!(a.transport.send_side_message(B, Bytes::new()), Err(PostError::Down(B)));
    until("the peer received the reset and the channel is up again", || {
        a.turn();
        b.turn();
        b.last_down(Channel::Data).is_some() && a.transport.status(B).data_up
    });
    assert!(b.last_down(Channel::Data).unwrap().contains("test"));
    assert_eq!((a.last_down(Channel::Control), b.last_down(Channel::Control)), (None, None));
}

#[test]
fn park_can_end_within_a_millisecond() {
    let (_a, mut b) = pair();
    let timeout = Duration::from_micros(100);
    // A loaded machine delays many of these waits, but not all.
    until("a wait takes less than a millisecond", || {
        b.turn();
        let start = Instant::now();
        b.transport.park(timeout);
        (timeout..Duration::from_micros(900)).contains(&start.elapsed())
    });
}

#[test]
fn a_watched_descriptor_ends_park() {
    let (_a, mut b) = pair();
    let (reader, mut writer) = std::io::pipe().unwrap();
    b.transport.watch(&reader).unwrap();
    let woken = Arc::new(AtomicU64::new(0));
    let start = Instant::now();
    let long = Duration::from_secs(60);
    let counter = Arc::clone(&woken);
    let parked = std::thread::spawn(move || {
        while counter.load(Ordering::Acquire) == 0 {
            b.transport.park(long);
            b.turn();
        }
    });
    woken.store(1, Ordering::Release);
    writer.write_all(&[1]).unwrap();
    parked.join().unwrap();
    assert!(start.elapsed() < long);
    drop(reader);
}
