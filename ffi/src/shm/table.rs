//! The file that all processes map: which queue pairs and memory regions exist, and where.
//!
//! A slot belongs to the process that claimed it. Its number changes with each claim, so that a
//! late reference to an earlier owner finds nothing. Slots of processes that have ended are claimed
//! again.

use memmap2::MmapRaw;
use rustix::process::{Pid, test_kill_process};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::Ordering::{Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicI32, AtomicU32, AtomicU64};
use std::time::{Duration, Instant};

/// A magic number and [`super::FORMAT`].
const FORMAT: u64 = 0x7175_6f72_6174_0000 | super::FORMAT as u64;
/// Each connected client has one, and a replica admits 252 of them.
const WRITERS: usize = 1 << 11;
const PAIRS: usize = 1 << 12;
const REGIONS: usize = 1 << 14;
/// Maximum number of receives that a queue pair can have posted.
pub(super) const RECEIVES_MAX: usize = 128;
/// Maximum length of a SEND, whose bytes travel through the table.
pub(super) const MESSAGE_BYTES_MAX: usize = 32;
/// Time that a fence waits for a request in progress. Moving a ring of 16 MiB takes longer.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(2);

/// The content of the file. All zeros are a table without entries.
#[repr(C)]
pub(super) struct Table {
    format: AtomicU64,
    /// Random, to distinguish the tables of different machines.
    pub(super) identity: AtomicU64,
    /// The PID namespace in which the process IDs are valid.
    namespace: AtomicU64,
    pub(super) writers: [Writer; WRITERS],
    pub(super) pairs: [Pair; PAIRS],
    pub(super) regions: [Region; REGIONS],
}

/// The owner of a slot, and the number under which others refer to it.
#[repr(C)]
pub(super) struct Claim {
    /// Process ID; 0 while the slot is free.
    process: AtomicU32,
    /// Number of claims so far.
    claims: AtomicU32,
    /// 0 until the slot can be used.
    number: AtomicU32,
}

/// One for each open device, which writes one request at a time. It has its own cache lines.
#[repr(C, align(128))]
pub(super) struct Writer {
    pub(super) claim: Claim,
    /// The request in progress: number of the peer's queue pair in the high half, key of its region
    /// in the low one. 0 if there is none.
    request: AtomicU64,
}

/// A queue pair.
#[repr(C)]
pub(super) struct Pair {
    pub(super) claim: Claim,
    /// The only queue pair that may reach this one; 0 before Ready To Receive.
    pub(super) peer: AtomicU32,
    /// Access flags.
    pub(super) access: AtomicU32,
    /// Protection domain, unique in its process.
    pub(super) domain: AtomicU32,
    /// Descriptor of the completion channel in the owner's process, or -1.
    pub(super) channel: AtomicI32,
    /// Whether the next receive signals the channel.
    pub(super) armed: AtomicU32,
    /// Receives posted since the slot was claimed.
    pub(super) posted: AtomicU32,
    /// Receives consumed by sends and by writes with immediate.
    pub(super) consumed: AtomicU32,
    /// Whether the peer sent a request that was rejected, which fails this queue pair.
    pub(super) violated: AtomicU32,
    /// What has consumed each receive, by its number modulo the length.
    pub(super) arrivals: [Arrival; RECEIVES_MAX],
}

/// What has consumed a receive. The store to [`Pair::consumed`] publishes it.
#[repr(C)]
pub(super) struct Arrival {
    is_message: AtomicU32,
    /// The immediate data, or the length of the message.
    value: AtomicU32,
    message: [AtomicU64; MESSAGE_BYTES_MAX / 8],
}

/// The content of an [`Arrival`].
pub(super) enum Arrived {
    Immediate(u32),
    Message { bytes: [u8; MESSAGE_BYTES_MAX], length: usize },
}

impl Arrival {
    pub(super) fn store(&self, arrived: &Arrived) {
        self.is_message.store(matches!(arrived, Arrived::Message { .. }).into(), Relaxed);
        match arrived {
            Arrived::Immediate(immediate) => self.value.store(*immediate, Relaxed),
            Arrived::Message { bytes, length } => {
                self.value.store(*length as u32, Relaxed);
                for (word, part) in self.message.iter().zip(bytes.as_chunks().0) {
                    word.store(u64::from_ne_bytes(*part), Relaxed);
                }
            }
        }
    }

    pub(super) fn load(&self) -> Arrived {
        let value = self.value.load(Relaxed);
        if self.is_message.load(Relaxed) == 0 {
            return Arrived::Immediate(value);
        }

        let mut bytes = [0; MESSAGE_BYTES_MAX];
        for (word, part) in self.message.iter().zip(bytes.as_chunks_mut().0) {
            *part = word.load(Relaxed).to_ne_bytes();
        }
        Arrived::Message { bytes, length: MESSAGE_BYTES_MAX.min(value as usize) }
    }
}

/// A memory region that peers may access.
#[repr(C)]
pub(super) struct Region {
    pub(super) claim: Claim,
    pub(super) access: AtomicU32,
    pub(super) domain: AtomicU32,
    /// Address that peers use.
    pub(super) address: AtomicU64,
    pub(super) length: AtomicU64,
    /// The file with the pages: its descriptor in the owner's process in the low half, and the
    /// low bits of its inode in the high one. 0 while the memory moves to another file.
    pub(super) file: AtomicU64,
}

impl Claim {
    /// Takes the slot if it is free, or if its owner has ended.
    fn take(&self) -> bool {
        let owner = self.process.load(SeqCst);
        if owner != 0 && is_running(owner) {
            return false;
        }
        let taken = self.process.compare_exchange(owner, std::process::id(), SeqCst, SeqCst);
        if taken.is_ok() {
            self.number.store(0, SeqCst);
            self.claims.fetch_add(1, SeqCst);
        }
        taken.is_ok()
    }

    /// Lets other processes find the slot. Returns its number: the index in the low `bits`.
    fn publish(&self, index: usize, bits: u32, width: u32) -> u32 {
        let claims = self.claims.load(SeqCst) % ((1 << (width - bits)) - 1) + 1;
        let number = claims << bits | index as u32;
        self.number.store(number, SeqCst);
        number
    }

    /// From now on the number leads to nothing. The slot stays claimed.
    pub(super) fn withdraw(&self) {
        self.number.store(0, SeqCst);
    }

    /// Releases the slot.
    pub(super) fn release(&self) {
        self.withdraw();
        self.process.store(0, SeqCst);
    }

    pub(super) fn process(&self) -> u32 {
        self.process.load(SeqCst)
    }

    pub(super) fn is(&self, number: u32) -> bool {
        number != 0 && self.number.load(SeqCst) == number
    }
}

/// Queue pair numbers have 24 bits.
const PAIR_BITS: (u32, u32) = (PAIRS.trailing_zeros(), 24);
const REGION_BITS: (u32, u32) = (REGIONS.trailing_zeros(), 32);

fn claim<T>(slots: &[T], take: impl Fn(usize, &T) -> bool) -> io::Result<usize> {
    let free = slots.iter().enumerate().position(|(index, slot)| take(index, slot));
    free.ok_or_else(|| io::Error::from_raw_os_error(libc::ENOMEM))
}

impl Table {
    /// Maps the file, and creates it if it is missing. It stays mapped until the process ends.
    pub(super) fn open(path: &Path) -> io::Result<&'static Self> {
        let file = open_private(path)?;
        let other_format = || {
            let why =
                format!("{} has another format: check the path, or delete it", path.display());
            io::Error::new(io::ErrorKind::InvalidData, why)
        };
        // Any other file keeps its length: it may be mapped, or contain other data.
        match file.metadata()?.len() {
            0 => file.set_len(size_of::<Self>() as u64)?,
            length if length == size_of::<Self>() as u64 => {}
            _ => return Err(other_format()),
        }
        let map = std::mem::ManuallyDrop::new(MmapRaw::map_raw(&file)?);
        // SAFETY: the mapping has the length of a `Table`, starts at a page and is never unmapped.
        // Every field is an atomic number, for which all bytes are valid. If another process
        // truncated the file, an access would end this process; the file belongs to this user.
        let table = unsafe { &*map.as_ptr().cast::<Self>() };

        let found = table.format.compare_exchange(0, FORMAT, SeqCst, SeqCst);
        if found.is_err_and(|found| found != FORMAT) {
            return Err(other_format());
        }
        let random = std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), 0) | 1;
        let _ = table.identity.compare_exchange(0, random, SeqCst, SeqCst);

        let namespace = fs::metadata("/proc/self/ns/pid")?.ino();
        let found = table.namespace.compare_exchange(0, namespace, SeqCst, SeqCst);
        if found.is_err_and(|found| found != namespace) {
            let why = format!("{} belongs to another PID namespace", path.display());
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
        Ok(table)
    }

    pub(super) fn add_writer(&self) -> io::Result<&Writer> {
        let writer = &self.writers[claim(&self.writers, |_, writer| writer.claim.take())?];
        writer.end();
        Ok(writer)
    }

    /// Claims a slot for a queue pair, unless a request to its previous owner is still in progress.
    /// That writer is stopped, and will store its arrival in the slot when it continues. The check
    /// follows the claim: from then on, no new request finds the previous owner.
    fn take_pair(&self, index: usize) -> bool {
        let claim = &self.pairs[index].claim;
        if !claim.take() {
            return false;
        }
        let is_in_use = self.writers.iter().any(|writer| writer.may_access_pair(index));
        if is_in_use {
            claim.release();
        }
        !is_in_use
    }

    pub(super) fn add_pair(&self, domain: u32, channel: i32) -> io::Result<u32> {
        let index = claim(&self.pairs, |index, _| self.take_pair(index))?;
        let pair = &self.pairs[index];
        let Pair { peer, access, armed, posted, consumed, violated, .. } = pair;
        for zeroed in [peer, access, armed, posted, consumed, violated] {
            zeroed.store(0, SeqCst);
        }
        pair.domain.store(domain, SeqCst);
        pair.channel.store(channel, SeqCst);
        Ok(pair.claim.publish(index, PAIR_BITS.0, PAIR_BITS.1))
    }

    pub(super) fn add_region(
        &self,
        (domain, access): (u32, u32),
        (address, length): (u64, u64),
    ) -> io::Result<u32> {
        let index = claim(&self.regions, |_, region| region.claim.take())?;
        let region = &self.regions[index];
        region.domain.store(domain, SeqCst);
        region.access.store(access, SeqCst);
        region.address.store(address, SeqCst);
        region.length.store(length, SeqCst);
        region.file.store(0, SeqCst);
        Ok(region.claim.publish(index, REGION_BITS.0, REGION_BITS.1))
    }

    /// The slot of a queue pair, also after it was withdrawn.
    pub(super) fn pair_claim(&self, number: u32) -> &Claim {
        &self.pairs[number as usize % PAIRS].claim
    }

    /// The slot of a memory region, also after it was withdrawn.
    pub(super) fn region_claim(&self, key: u32) -> &Claim {
        &self.regions[key as usize % REGIONS].claim
    }

    /// The queue pair with this number, if it exists.
    pub(super) fn pair(&self, number: u32) -> Option<&Pair> {
        let pair = &self.pairs[number as usize % PAIRS];
        pair.claim.is(number).then_some(pair)
    }

    /// The memory region with this key, if it exists.
    pub(super) fn region(&self, key: u32) -> Option<&Region> {
        let region = &self.regions[key as usize % REGIONS];
        region.claim.is(key).then_some(region)
    }
}

/// Opens the file for reading and writing.
///
/// Its content decides which memory this process writes, so that only this user may have access.
fn open_private(path: &Path) -> io::Result<File> {
    let mut options = fs::OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false).mode(0o600);
    let file = options.custom_flags(libc::O_NOFOLLOW).open(path)?;
    let found = file.metadata()?;
    let private = found.is_file()
        && found.uid() == rustix::process::geteuid().as_raw()
        && found.mode() & 0o077 == 0;
    if !private {
        let why = format!("{} is open to other users: delete it", path.display());
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, why));
    }
    Ok(file)
}

fn is_running(process: u32) -> bool {
    let Some(pid) = Pid::from_raw(process as i32) else { return false };
    !matches!(test_kill_process(pid), Err(rustix::io::Errno::SRCH))
}

impl Writer {
    /// Publishes a request to a queue pair and a region of a peer.
    pub(super) fn begin(&self, pair: u32, key: u32) {
        self.request.store(u64::from(pair) << 32 | u64::from(key), SeqCst);
    }

    fn may_access_pair(&self, index: usize) -> bool {
        let pair = (self.request.load(SeqCst) >> 32) as usize;
        pair != 0 && pair % PAIRS == index && is_running(self.claim.process())
    }

    /// The request is over.
    pub(super) fn end(&self) {
        self.request.store(0, Release);
    }

    /// Waits for the end of the request in progress, if `concerns` its queue pair and region key.
    /// Returns the key if it does not end in time: the writer may be stopped, or dead.
    pub(super) fn wait(&self, concerns: impl Fn(u32, u32) -> bool) -> Option<u32> {
        let mut deadline = None;
        loop {
            let request = self.request.load(SeqCst);
            let pair = (request >> 32) as u32;
            let key = request as u32;
            if !concerns(pair, key) {
                return None;
            }
            let now = Instant::now();
            if now >= *deadline.get_or_insert(now + REQUEST_TIMEOUT) {
                return Some(key);
            }
            std::thread::yield_now();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_other_users_or_programs_are_refused() {
        use std::os::unix::fs::{PermissionsExt, symlink};
        let directory = std::env::temp_dir().join(format!("quorate-shm-{}", std::process::id()));
        fs::create_dir_all(&directory).unwrap();
        let private = directory.join("private");
        let open = directory.join("open");
        let link = directory.join("link");
        assert!(open_private(&private).is_ok());
        fs::write(&open, "").unwrap();
        fs::set_permissions(&open, fs::Permissions::from_mode(0o666)).unwrap();
        symlink(&private, &link).unwrap();
        let error = open_private(&open).unwrap_err();
        assert!(error.to_string().contains("open to other users: delete it"), "{error}");
        assert!(open_private(&link).is_err());

        fs::write(&private, "data").unwrap();
        assert!(Table::open(&private).is_err() && fs::read(&private).unwrap() == b"data");
        fs::remove_dir_all(&directory).unwrap();
    }

    #[test]
    fn the_slot_of_a_queue_pair_is_not_reused_under_a_stopped_writer() {
        let path = std::env::temp_dir().join(format!("quorate-shm-slot-{}", std::process::id()));
        let table = Table::open(&path).unwrap();
        fs::remove_file(path).unwrap();
        let writer = table.add_writer().unwrap();
        let old = table.add_pair(1, -1).unwrap();
        let takes_its_slot =
            || table.add_pair(1, -1).unwrap() as usize % PAIRS == old as usize % PAIRS;

        writer.begin(old, 0);
        table.pair_claim(old).release();
        assert!(!takes_its_slot());
        writer.end();
        assert!(takes_its_slot());
    }

    #[test]
    fn numbers_change_with_each_claim() {
        let claim = Claim { process: 0.into(), claims: 0.into(), number: 0.into() };
        assert!(claim.take());
        let first = claim.publish(5, 12, 24);
        assert!(claim.is(first) && first % (1 << 12) == 5 && first < 1 << 24);
        assert!(!claim.take(), "its owner is running");
        claim.release();
        assert!(!claim.is(first));

        assert!(claim.take());
        assert!(!claim.is(first), "not published yet");
        assert_ne!(claim.publish(5, 12, 24), first);
    }
}
