//! Lets an in-memory area hold large payloads by reference instead of copying them.

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

/// Payloads by their offset in the area. They do not overlap, and hide the mapped bytes below them.
#[derive(Debug, Default)]
pub(super) struct Payloads {
    held: Mutex<BTreeMap<u64, Bytes>>,
    /// Whether `held` may have entries. Most areas have none, and their writes then need no lock.
    is_used: AtomicBool,
}

impl Payloads {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Bytes>> {
        self.held.lock()
    }

    pub(super) fn insert(&self, offset: u64, payload: Bytes) {
        self.remove(offset, payload.len());
        let mut held = self.lock();
        held.insert(offset, payload);
        self.is_used.store(true, Ordering::Release);
    }

    /// Removes the bytes of a range. The rest of a payload remains.
    #[inline]
    pub(super) fn remove(&self, offset: u64, length: usize) {
        if self.is_used.load(Ordering::Acquire) {
            self.remove_held(offset, length);
        }
    }

    fn remove_held(&self, offset: u64, length: usize) {
        let mut held = self.lock();
        let end = offset + length as u64;
        let next =
            |held: &BTreeMap<_, _>| overlapping(held, offset, end).next().map(|(start, _)| start);
        while let Some((start, payload)) = next(&held).and_then(|start| held.remove_entry(&start)) {
            if start < offset {
                held.insert(start, payload.slice(..(offset - start) as usize));
            }
            if end < start + payload.len() as u64 {
                held.insert(end, payload.slice((end - start) as usize..));
            }
        }
        self.is_used.store(!held.is_empty(), Ordering::Release);
    }

    /// Reads from `offset`. `read_mapped` fills `into` first, unless one payload covers it.
    pub(super) fn read(&self, offset: u64, into: &mut [u8], read_mapped: impl FnOnce(&mut [u8])) {
        let held = self.lock();
        let end = offset + into.len() as u64;
        let covers = |(start, payload): (u64, &Bytes)| {
            start <= offset && end <= start + payload.len() as u64
        };
        if !overlapping(&held, offset, end).any(covers) {
            read_mapped(into);
        }

        for (start, payload) in overlapping(&held, offset, end) {
            let from = &payload[offset.saturating_sub(start) as usize..];
            let to = &mut into[start.saturating_sub(offset) as usize..];
            let length = from.len().min(to.len());
            to[..length].copy_from_slice(&from[..length]);
        }
    }
}

/// The payloads that begin before `end` and end after `offset`, last one first.
fn overlapping(
    held: &BTreeMap<u64, Bytes>,
    offset: u64,
    end: u64,
) -> impl Iterator<Item = (u64, &Bytes)> {
    let before_end = held.range(..end).rev().map(|(start, payload)| (*start, payload));
    before_end.take_while(move |(start, payload)| offset < start + payload.len() as u64)
}

#[cfg(test)]
mod tests {
    use crate::medium::{MappedMedium, Medium};
    use bytes::Bytes;
    use quorate_consensus::Value;
    use quorate_consensus::prng::Prng;

    const AREA_BYTES: usize = 8 * Value::LARGE_BYTES;

    #[test]
    #[ignore = "slow"]
    fn reads_return_the_newest_bytes_whether_they_are_shared_or_copied() {
        let area = MappedMedium::memory().create("segment", AREA_BYTES as u64).expect("memory");
        let (mut expected, mut random) = (vec![0; AREA_BYTES], Prng::new(1));
        let mut range = |step: u8| {
            let length_max = [0, 64, 2 * Value::LARGE_BYTES][usize::from(step % 5).min(2)];
            let length = random.below(length_max as u64 / 8) as usize * 8;
            let offset = random.below((AREA_BYTES - length) as u64 / 8) as usize * 8;
            offset..offset + length
        };

        for step in 1..=255 {
            let written = range(step);
            let bytes: Bytes = written.clone().map(|at| step ^ at as u8).collect();
            area.write_shared(written.start as u64, &bytes).expect("in range");
            expected[written].copy_from_slice(&bytes);

            let read = range(step / 5);
            let mut found = vec![0xff; read.len()];
            area.read(read.start as u64, &mut found).expect("in range");
            assert!(found == expected[read], "step {step}");
        }
    }

    #[test]
    fn large_payload_is_held_until_it_is_overwritten() {
        let area = MappedMedium::memory().create("segment", AREA_BYTES as u64).expect("memory");
        let payload = Bytes::from(vec![7; 2 * Value::LARGE_BYTES]);
        area.write_shared(64, &payload).expect("in range");
        assert!(area.write_shared(AREA_BYTES as u64 - 8, &payload).is_err(), "beyond the end");

        for offset in [64, 64 + Value::LARGE_BYTES as u64] {
            assert!(!payload.is_unique());
            area.write(offset, &[1; Value::LARGE_BYTES]).expect("in range");
        }
        assert!(payload.is_unique());
    }
}
