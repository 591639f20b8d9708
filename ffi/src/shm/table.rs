//! The table that all processes map. It lists the queue pairs and memory regions that exist, and
//! where to find them.
//!
//! A slot belongs to the process that claimed it. The slot's number changes with every claim, so a
//! stale reference to an earlier owner finds nothing. Slots whose process has exited can be claimed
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
/// Each connected client needs a writer, and a replica accepts up to 252 clients.
const WRITERS: usize = 1 << 11;
const PAIRS: usize = 1 << 12;
const REGIONS: usize = 1 << 14;
/// Maximum number of receives that a queue pair can have posted.
pub(super) const RECEIVES_MAX: usize = 128;
/// Maximum length of a SEND. Its bytes are passed through the table.
pub(super) const MESSAGE_BYTES_MAX: usize = 32;
/// How long a fence waits for a request in progress. This is less than it takes to move a 16 MiB
/// ring.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(2);

/// The file's content. A file of all zeros is a valid, empty table.
#[repr(C)]
pub(super) struct Table {
    format: AtomicU64,
    /// A random value that distinguishes the tables on different hosts.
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

/// Each open device has one writer, which executes one request at a time. It is aligned to its own
/// cache lines.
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
    /// Whether one of the peer's requests was rejected, which puts this queue pair in the error
    /// state.
    pub(super) violated: AtomicU32,
    /// The request that consumed each receive, indexed by the receive's number modulo the array
    /// length.
    pub(super) arrivals: [Arrival; RECEIVES_MAX],
}

/// The request that consumed a receive. It is published by the store to [`Pair::consumed`].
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
    /// The file that backs the pages. The low half is its descriptor in the owner's process, and
    /// the high half has the low bits of its inode. The value is 0 while the memory is moving to
    /// another file.
    pub(super) file: AtomicU64,
}

impl Claim {
    /// Claims the slot if it is free or its owner has exited.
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

    /// Makes the slot visible to other processes. Returns its number, whose low `bits` bits are the
    /// index.
    fn publish(&self, index: usize, bits: u32, width: u32) -> u32 {
        let claims = self.claims.load(SeqCst) % ((1 << (width - bits)) - 1) + 1;
        let number = claims << bits | index as u32;
        self.number.store(number, SeqCst);
        number
    }

    /// Invalidates the slot's number, but keeps the slot claimed.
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
    /// Maps the file, creating it if necessary. It stays mapped until the process exits.
    pub(super) fn open(path: &Path) -> io::Result<&'static Self> {
        let file = open_private(path)?;
        let other_format = || {
            let why = "this is not a shared memory file that this version of Quorate can use. \
                       Give all replicas a path that does not exist yet";
            io::Error::new(io::ErrorKind::InvalidData, why)
        };
        // Never resize any other file, because it may be mapped or contain unrelated data.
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
            let why = "this shared memory file was created in a different PID namespace. Run all \
                       processes that use it in one PID namespace, or delete the file if it is \
                       left over from an earlier container";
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
    /// Such a writer is paused, and would store its arrival in the slot when it resumes. We check
    /// after claiming the slot, because from then on no new request can find the previous owner.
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

    /// Returns a queue pair's slot, even if it has been withdrawn.
    pub(super) fn pair_claim(&self, number: u32) -> &Claim {
        &self.pairs[number as usize % PAIRS].claim
    }

    /// Returns a memory region's slot, even if it has been withdrawn.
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
/// Its content determines which memory this process writes to, so no other user may have access to
/// it.
fn open_private(path: &Path) -> io::Result<File> {
    let mut options = fs::OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false).mode(0o600);
    let file = options.custom_flags(libc::O_NOFOLLOW).open(path)?;
    let found = file.metadata()?;
    let private = found.is_file()
        && found.uid() == rustix::process::geteuid().as_raw()
        && found.mode() & 0o077 == 0;
    if !private {
        let why = "the shared memory file must be a regular file that belongs to this user and \
                   that no other user can access. Run all replicas as the same user, and give \
                   them a path that does not exist yet";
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

    /// Marks the request as finished.
    pub(super) fn end(&self) {
        self.request.store(0, Release);
    }

    /// Waits for the request in progress to finish, if its queue pair and region key match
    /// `concerns`. Returns the region key on timeout, which means that the writer may be paused or
    /// dead.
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
        assert!(error.to_string().contains("no other user can access"), "{error}");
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
