//! The segment allocator: creates, fills, recycles and removes segment files.

mod pending;

pub(crate) use pending::Retired;

use crate::api::Durability;
use crate::error::Failure;
use crate::error::is_shortage;
use crate::format::{Geometry, STATED_MAX, SegmentHeader};
use crate::medium::{Area, Medium};
use crate::superblock::SuperblockStore;
use crate::watermark::Watermark;
use parking_lot::{Mutex, MutexGuard};
use pending::PendingWork;
use quorate_consensus::Ballot;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

const SEGMENT_PREFIX: &str = "segment-";
const SPARE_PREFIX: &str = "spare-";
/// The number of trimmed segments that are always kept for reuse. See [`crate::Log::keep_spares`].
const SPARES_MIN: usize = 2;
/// Bytes that are prepared or freed in one step. Whatever waits for the disk or the CPU meanwhile
/// waits about a millisecond.
const STEP_BYTES: u64 = 256 << 10;

pub(crate) fn segment_name(number: u64) -> String {
    format!("{SEGMENT_PREFIX}{number:016x}")
}

/// The number of the segment with this name.
pub(crate) fn segment_number(name: &str) -> Option<u64> {
    let digits = name.strip_prefix(SEGMENT_PREFIX)?;
    let number = u64::from_str_radix(digits, 16).ok()?;
    // Reject other spellings of the number: capitals, or a plus sign.
    (segment_name(number) == name).then_some(number)
}

fn spare_name(number: u64) -> String {
    format!("{SPARE_PREFIX}{number:016x}")
}

pub(crate) fn is_spare(name: &str) -> bool {
    name.strip_prefix(SPARE_PREFIX).is_some_and(|digits| u64::from_str_radix(digits, 16).is_ok())
}

/// Creates, recycles and removes segment files. Shared by the log's thread and its sync thread.
#[derive(Debug)]
pub(crate) struct SegmentAllocator {
    medium: Arc<dyn Medium>,
    geometry: Geometry,
    superblock: Mutex<SuperblockStore>,
    /// `None` on a volatile medium, which no later process reads.
    watermark: Option<Watermark>,
    /// The packed promise in the superblock, so that most batches need no lock.
    promised: AtomicU64,
    /// Whether new segments' pages are touched in advance. On a volatile medium that uses memory
    /// earlier, so it is opt-in through [`crate::Log::prefault`].
    pub(crate) prefaults: AtomicBool,
    spares: Mutex<Spares>,
    spares_max: AtomicUsize,
    pending: Mutex<PendingWork>,
}

/// How much of a new segment is filled with zeros before its first use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ZeroFill {
    /// The whole segment. For callers that can wait as long as writing a segment takes.
    Complete,
    /// What the steps of [`SegmentAllocator::prepare`] have filled so far.
    Partial,
}

#[derive(Debug, Default)]
struct Spares {
    ready: Vec<Spare>,
    filling: Option<Filling>,
    next_number: u64,
}

#[derive(Debug)]
struct Spare {
    name: String,
    area: Arc<dyn Area>,
    /// Whether the file may contain records of an old segment.
    recycled: bool,
}

#[derive(Debug)]
struct Filling {
    spare: Spare,
    filled_bytes: u64,
}

impl SegmentAllocator {
    /// `spare_names` are the spares in the directory. Unusable ones are removed.
    pub(crate) fn new(
        medium: Arc<dyn Medium>,
        geometry: Geometry,
        superblock: SuperblockStore,
        spare_names: &[String],
    ) -> io::Result<Self> {
        let mut spares = Spares::default();
        for name in spare_names {
            let number = u64::from_str_radix(&name[SPARE_PREFIX.len()..], 16).unwrap_or(u64::MAX);
            let area = medium.open(name)?;
            let usable = area.bytes() == geometry.segment_bytes && number < STATED_MAX;
            let is_kept = usable && spares.ready.len() < SPARES_MIN && !area.has_bad_block();
            // The earlier process may not have finished allocating it.
            if is_kept && area.reserve(0, area.bytes()).is_ok() {
                spares.next_number = spares.next_number.max(number + 1);
                // An earlier process created it: its contents are unknown.
                spares.ready.push(Spare { name: name.clone(), area, recycled: true });
            } else {
                medium.remove(name)?;
            }
        }

        let is_kept = medium.durability() > Durability::Volatile;
        Ok(Self {
            watermark: is_kept.then(|| superblock.watermark()),
            promised: AtomicU64::new(superblock.current.promised.pack()),
            prefaults: AtomicBool::new(is_kept),
            medium,
            geometry,
            superblock: Mutex::new(superblock),
            spares: Mutex::new(spares),
            spares_max: AtomicUsize::new(SPARES_MIN),
            pending: Mutex::default(),
        })
    }

    pub(crate) fn superblock(&self) -> MutexGuard<'_, SuperblockStore> {
        self.superblock.lock()
    }

    fn spares(&self) -> MutexGuard<'_, Spares> {
        self.spares.lock()
    }

    /// Whether the next segment's file exists. Returns `false` rather than wait for another thread.
    pub(crate) fn has_spare(&self) -> bool {
        self.spares.try_lock().is_some_and(|it| !it.ready.is_empty() || it.filling.is_some())
    }

    pub(crate) fn pending(&self) -> MutexGuard<'_, PendingWork> {
        self.pending.lock()
    }

    /// Whether `promised` is already durable in the superblock.
    fn has_promise(&self, promised: Ballot) -> bool {
        promised.pack() == self.promised.load(Ordering::Relaxed)
    }

    /// Records, outside the segments, that the log is durable up to `end` and that its promise
    /// there is `promised`. Must be called before those records are acknowledged.
    pub(crate) fn record_durable(&self, end: u64, promised: Ballot) -> Result<(), Failure> {
        let Some(watermark) = &self.watermark else { return Ok(()) };
        if !self.has_promise(promised) {
            let mut superblock = self.superblock();
            superblock.current.promised = promised;
            superblock.write().map_err(|error| Failure::of_write(&error))?;
            self.promised.store(promised.pack(), Ordering::Relaxed);
        }
        watermark.write(end).map_err(|error| Failure::of_write(&error))
    }

    /// Creates segment `number`, with space for at least `bytes`. The file, its header and its
    /// number in the superblock are durable when this returns.
    pub(crate) fn create(
        &self,
        number: u64,
        previous_end: u64,
        bytes: u64,
        zero_fill: ZeroFill,
    ) -> io::Result<Arc<dyn Area>> {
        let area = loop {
            let created = if bytes > self.geometry.segment_bytes {
                self.try_create_extended(number, previous_end, bytes)
            } else {
                self.try_create(number, previous_end, zero_fill)
            };
            match created {
                // Pending removals free space for another attempt.
                Err(error) if is_shortage(&error) && self.remove_pending(&mut || {}).is_some() => {}
                created => break created?,
            }
        };

        // Without its number, a lost newest segment would look like a log that ends before it.
        let mut superblock = self.superblock();
        superblock.current.last_segment = number;
        superblock.current.durable = superblock.current.durable.max(previous_end);
        superblock.write()?;
        Ok(area)
    }

    fn try_create(
        &self,
        number: u64,
        previous_end: u64,
        zero_fill: ZeroFill,
    ) -> io::Result<Arc<dyn Area>> {
        self.recycle_pending();
        let mut spares = self.spares();
        if spares.ready.is_empty() {
            self.begin_filling(&mut spares)?;
            let is_filled = zero_fill == ZeroFill::Complete && self.medium.profile().zero_fill;
            while is_filled && self.fill_step(&mut spares)? {}

            // A partly filled spare is usable: allocated blocks read as zeros too.
            if let Some(Filling { spare, filled_bytes }) = spares.filling.take() {
                let reserved = spare.area.reserve(filled_bytes, spare.area.bytes() - filled_bytes);
                reserved.map_err(|error| self.abandon(&spare, as_shortage(error)))?;
                spares.ready.push(spare);
            }
        }

        // The spare stays in the list until it is renamed, so that a retry after an error finds it.
        let spare = spares.ready.last().ok_or_else(|| {
            io::Error::other("no preallocated segment file is ready for the log to continue in")
        })?;
        self.install(spare, number, previous_end)?;
        let area = Arc::clone(&spare.area);
        spares.ready.pop();
        Ok(area)
    }

    /// An extended segment needs a new file. Its single record overwrites the whole file, so we
    /// skip the zero fill.
    fn try_create_extended(
        &self,
        number: u64,
        previous_end: u64,
        bytes: u64,
    ) -> io::Result<Arc<dyn Area>> {
        let bytes = bytes.next_multiple_of(self.geometry.segment_bytes);
        let spare = self.new_spare(&mut self.spares(), bytes)?;
        let reserved = spare.area.reserve(0, bytes).map_err(as_shortage);
        let installed = reserved.and_then(|()| self.install(&spare, number, previous_end));
        installed.map_err(|error| self.abandon(&spare, error))?;
        Ok(spare.area)
    }

    /// Frees the space of a spare after `error`, which is the one to report.
    fn abandon(&self, spare: &Spare, error: io::Error) -> io::Error {
        let _ = self.medium.remove(&spare.name);
        error
    }

    /// Turns the file of `spare` into segment `number`.
    fn install(&self, spare: &Spare, number: u64, previous_end: u64) -> io::Result<()> {
        let format = self.superblock().current.segment_format();
        let header = SegmentHeader { format, number, previous_end, recycled: spare.recycled };
        let header = header.encode(&self.geometry);
        spare.area.write(0, &header)?;
        spare.area.persist(0, header.len() as u64)?;
        self.medium.rename(&spare.name, &segment_name(number))
    }

    /// Runs one step of preparing the next segment; returns whether more steps are needed.
    pub(crate) fn prepare(&self) -> io::Result<bool> {
        self.recycle_pending();
        let mut spares = self.spares();
        if !spares.ready.is_empty() {
            return Ok(false);
        }
        self.begin_filling(&mut spares)?;
        let has_more = self.fill_step(&mut spares);
        // The log's thread may be waiting, and must get the lock before the next step.
        MutexGuard::unlock_fair(spares);
        has_more
    }

    /// Tells the maintenance that a log without a sync thread has reached `offset` in its newest
    /// segment. Returns the offset at which to call this again.
    ///
    /// The next segment is only requested once this one is being filled, so that an idle log needs
    /// no space for it.
    #[cold]
    pub(crate) fn on_progress(&self, offset: u64) -> u64 {
        let (request_at, hurry_at) =
            (self.geometry.segment_bytes / 16, self.geometry.segment_bytes / 2);
        let is_missing = self.spares.try_lock().is_none_or(|spares| spares.ready.is_empty());
        self.pending().is_urgent = is_missing && offset >= hurry_at;
        if is_missing && offset >= request_at {
            self.request_spare();
        }
        [request_at, hurry_at].into_iter().find(|at| *at > offset).unwrap_or(u64::MAX)
    }

    fn begin_filling(&self, spares: &mut Spares) -> io::Result<()> {
        if spares.filling.is_none() {
            let spare = self.new_spare(spares, self.geometry.segment_bytes)?;
            spares.filling = Some(Filling { spare, filled_bytes: 0 });
        }
        Ok(())
    }

    fn new_spare(&self, spares: &mut Spares, bytes: u64) -> io::Result<Spare> {
        let name = spare_name(spares.next_number);
        let area = self.medium.create_unreserved(&name, bytes).map_err(as_shortage)?;
        spares.next_number += 1;
        Ok(Spare { name, area, recycled: false })
    }

    /// Returns whether more steps are needed.
    fn fill_step(&self, spares: &mut Spares) -> io::Result<bool> {
        let Some(Filling { spare, filled_bytes }) = spares.filling.take() else { return Ok(false) };
        let bytes = (self.geometry.segment_bytes - filled_bytes).min(STEP_BYTES);
        self.fill(&*spare.area, filled_bytes, bytes)
            .map_err(|error| self.abandon(&spare, error))?;

        let filled_bytes = filled_bytes + bytes;
        let has_more = filled_bytes < self.geometry.segment_bytes;
        if has_more {
            spares.filling = Some(Filling { spare, filled_bytes });
        } else {
            spares.ready.push(spare);
        }
        Ok(has_more)
    }

    fn fill(&self, area: &dyn Area, offset: u64, bytes: u64) -> io::Result<()> {
        static ZEROS: [u8; STEP_BYTES as usize] = [0; STEP_BYTES as usize];
        area.reserve(offset, bytes).map_err(as_shortage)?;
        if self.medium.profile().zero_fill {
            area.write(offset, &ZEROS[..bytes as usize])?;
            area.persist(offset, bytes)?;
        } else if self.prefaults.load(Ordering::Relaxed) {
            area.touch(offset, bytes);
        }
        Ok(())
    }

    /// Recycles or removes all segments below `first_segment`.
    ///
    /// The superblock is written first, so that recovery can distinguish a trimmed segment from a
    /// missing one. If a crash or a resource shortage leaves files behind, they are removed on the
    /// next open.
    pub(crate) fn retire(&self, first_segment: u64, retired: Vec<Retired>) -> io::Result<()> {
        let tolerate_shortage = |error: io::Error| match is_shortage(&error) {
            true => {
                tracing::warn!(
                    %error,
                    "cannot remove old log segments right now; they will be removed at the next \
                     start"
                );
                Ok(())
            }
            false => Err(error),
        };

        {
            let mut superblock = self.superblock();
            if superblock.current.first_segment < first_segment {
                superblock.current.first_segment = first_segment;
                if let Err(error) = superblock.write() {
                    return tolerate_shortage(error);
                }
            }
        }

        // Each rename may sync the directory, so only the spares needed soon are made here. Without
        // a sync thread, not even those are, because this is the log's own thread.
        let is_slow = self.medium.durability() > Durability::Volatile;
        let may_wait = self.medium.profile().sync_thread || !is_slow;
        for segment in retired {
            let recycled = if may_wait { self.recycle(&segment, SPARES_MIN) } else { Ok(false) };
            let retired = match recycled {
                Ok(false) => self.discard(segment),
                recycled => recycled.map(drop),
            };
            retired.or_else(tolerate_shortage)?;
        }
        Ok(())
    }

    /// Turns the segment into a spare, unless there are `spares_max` already. Returns whether it
    /// did.
    fn recycle(&self, segment: &Retired, spares_max: usize) -> io::Result<bool> {
        let usable = segment.area.bytes() == self.geometry.segment_bytes;
        // The search for bad blocks may read the whole file, so it must not hold the lock.
        if !usable || self.spares().ready.len() >= spares_max || segment.area.has_bad_block() {
            return Ok(false);
        }

        let mut spares = self.spares();
        let name = segment_name(segment.number);
        let spare = spare_name(spares.next_number);
        self.medium.rename(&name, &spare)?;
        spares.next_number += 1;
        spares.ready.push(Spare { name: spare, area: Arc::clone(&segment.area), recycled: true });
        Ok(true)
    }

    /// Makes sure that no segment is created while a trimmed one is waiting to be reused.
    fn recycle_pending(&self) {
        while !self.pending().removals.is_empty() && self.spares().ready.is_empty() {
            self.remove_pending(&mut || {});
        }
    }

    /// See [`crate::Log::keep_spares`].
    pub(crate) fn keep_spares(&self, bytes: u64) {
        let count = usize::try_from(bytes.div_ceil(self.geometry.segment_bytes));
        let count = count.unwrap_or(usize::MAX).max(SPARES_MIN);
        if self.spares_max.swap(count, Ordering::Relaxed) <= count {
            return;
        }

        let mut pending = self.pending();
        pending.has_surplus_spares = true;
        let notify = pending.notify.clone();
        drop(pending);
        match notify {
            Some(notify) => notify(),
            None => while self.remove_pending(&mut || {}).is_some() {},
        }
    }

    /// Recycles or removes the segment, or queues it for [`crate::Maintenance`].
    fn discard(&self, segment: Retired) -> io::Result<()> {
        let notify = {
            let mut pending = self.pending();
            let Some(notify) = pending.notify.clone() else {
                drop(pending);
                return self.recycle_or_remove(segment, &mut || {}).map(drop);
            };
            pending.removals.push_back(segment);
            notify
        };
        notify();
        Ok(())
    }

    /// Requests the next segment from [`crate::Maintenance`], if that is in use.
    fn request_spare(&self) {
        let notify = {
            let mut pending = self.pending();
            let Some(notify) = pending.notify.clone() else { return };
            pending.prepare_segment = true;
            notify
        };
        notify();
    }

    /// Recycles or removes one queued segment, or removes one surplus spare. Returns the bytes that
    /// this freed, or `None` if there was nothing to do. If this fails, the file is removed on the
    /// next open. `pause` is called between the steps in which a file is freed.
    pub(crate) fn remove_pending(&self, pause: &mut dyn FnMut()) -> Option<u64> {
        let segment = self.pending().removals.pop_front();
        let removed = match segment {
            Some(segment) => self.recycle_or_remove(segment, pause),
            None => {
                let spare = self.take_surplus_spare()?;
                self.remove(&spare.name, &*spare.area, pause)
            }
        };
        Some(removed.unwrap_or_else(|error| {
            tracing::warn!(
                %error,
                "cannot remove an old log segment; it will be removed at the next start"
            );
            0
        }))
    }

    fn take_surplus_spare(&self) -> Option<Spare> {
        // Cleared first, so that a concurrent `keep_spares` is not missed.
        if !std::mem::take(&mut self.pending().has_surplus_spares) {
            return None;
        }
        let mut spares = self.spares();
        let has_surplus = spares.ready.len() > self.spares_max.load(Ordering::Relaxed);
        let spare = spares.ready.pop_if(|_| has_surplus)?;
        drop(spares);
        self.pending().has_surplus_spares = true;
        Some(spare)
    }

    fn recycle_or_remove(&self, segment: Retired, pause: &mut dyn FnMut()) -> io::Result<u64> {
        match self.recycle(&segment, self.spares_max.load(Ordering::Relaxed)) {
            Ok(true) => Ok(0),
            // A rename can need space, which a removal does not.
            Err(error) if !is_shortage(&error) => Err(error),
            _ => self.remove(&segment_name(segment.number), &*segment.area, pause),
        }
    }

    fn remove(&self, name: &str, area: &dyn Area, pause: &mut dyn FnMut()) -> io::Result<u64> {
        self.medium.remove(name)?;
        let offsets = (0..area.bytes()).step_by(STEP_BYTES as usize);
        offsets.take_while(|offset| area.release(*offset, STEP_BYTES)).for_each(|_| pause());
        Ok(area.bytes())
    }
}

/// Makes an error about a file that the log has not written to count as temporary. Nothing is lost,
/// and a later attempt starts over.
fn as_shortage(error: io::Error) -> io::Error {
    if is_shortage(&error) { error } else { io::Error::new(io::ErrorKind::StorageFull, error) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_segment_names_are_parsed() {
        assert_eq!(segment_number(&segment_name(0xabc)), Some(0xabc));
        let others = ["segment-+000000000000001", "segment-000000000000000A", "spare-0", "LOCK"];
        for name in ["segment-", "segment-12", "segment-00000000000000zz"].iter().chain(&others) {
            assert_eq!(segment_number(name), None, "{name}");
        }
        assert!(is_spare("spare-0000000000000001") && !is_spare("segment-0000000000000001"));
    }
}
