//! Tests a device's fence: can a write land after the fence has returned, and can a completed write
//! go missing?
//!
//! A writer keeps several large writes to a region in flight. The region's owner revokes the
//! writer's access, copies the region as soon as that call returns, and compares the copy with the
//! region a little later. Any byte that changed arrived late, and with deregistration there must be
//! none. A control run without a fence confirms that the test can detect late writes.
//!
//! The first byte of each write holds its sequence number. We can therefore also check that the
//! writer's last completed write had reached memory by the time the fence returned.

use crate::{Adapter, AdapterOptions};
use quorate_ffi::memory::SharedMemory;
use quorate_ffi::thread::spawn_scoped;
use quorate_ffi::verbs::{
    Access, CompletionQueue, Library, MemoryRegion, Poster, QueuePair, Remote, Status, VerbsError,
};
use quorate_transport::integrity::Randomness;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Number of writes in flight.
const WRITES_IN_FLIGHT: usize = 6;
/// How long to wait between the writer's error and the comparison. By then, the device has finished
/// whatever it was doing when the fence returned.
const SETTLE_TIME: Duration = Duration::from_millis(3);
/// How long to wait for the writer to get an error. An emulated CPU can stall this long in the
/// middle of a packet.
const REJECTION_TIMEOUT: Duration = Duration::from_millis(500);
/// How long to wait for a round's first writes. If they take longer, the round does not count.
const START_TIMEOUT: Duration = Duration::from_secs(5);

/// The operation to test as a fence.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fence {
    /// `ibv_dereg_mr`, which is the fence that the transport uses.
    Deregister,
    /// No fence at all, for the control run.
    None,
}

/// Result of a fence test.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Finding {
    /// The operation tested.
    pub fence: Fence,
    /// Length of a write in bytes.
    pub bytes: usize,
    /// Rounds with writes in flight when the fence was called.
    pub rounds: u32,
    /// Rounds in which bytes changed after the fence had returned.
    pub late: u32,
    /// Rounds in which a completed write was not in memory when the fence returned.
    pub lost: u32,
    /// Rounds in which the fence interrupted a write.
    pub torn: u32,
    /// Rounds in which the writer received an error.
    pub rejected: u32,
}

/// Runs `rounds` rounds with writes of `bytes` bytes each, on the device that `options` selects.
///
/// # Errors
/// Returns the device's error if the test could not run to completion.
pub fn run(
    library: &Library,
    options: &AdapterOptions,
    fence: Fence,
    bytes: usize,
    rounds: u32,
) -> Result<Finding, VerbsError> {
    let mut finding = Finding { fence, bytes, rounds: 0, late: 0, lost: 0, torn: 0, rejected: 0 };
    let mut random = Randomness::new(0x5eed);
    let ends = (Adapter::open(library, options)?, Adapter::open(library, options)?);

    let source = source_of(&ends.1, bytes)?;
    let mut copies = [vec![1; bytes], vec![1; bytes]];
    for _ in 0..rounds {
        round(&ends, &source, &mut copies, &mut finding, &mut random)?;
    }
    Ok(finding)
}

/// Destination and progress of the writer.
struct Target<'a> {
    to: Remote,
    bytes: usize,
    stop: &'a AtomicBool,
    completed: &'a AtomicU64,
}

fn round(
    (owner, writer): &(Adapter, Adapter),
    source: &MemoryRegion,
    // The caller allocates these, because the first copy must follow the fence immediately.
    [before, after]: &mut [Vec<u8>; 2],
    finding: &mut Finding,
    random: &mut Randomness,
) -> Result<(), VerbsError> {
    let (owned, _queue) = owner.queue_pair()?;
    let (written, queue) = writer.queue_pair()?;
    let listener = owner.listen()?;
    let options = owner.options().connect_options();
    let [(written, _dialed), _accepted] =
        owner.library().connect_pairs(listener.local_addr().ip(), [written, owned], options)?;

    let memory = shared_memory(finding.bytes)?;
    let region = owner.domain().register(&memory, Access::RemoteWrite)?;
    let stop = AtomicBool::new(false);
    let completed = AtomicU64::new(0);
    let to = Remote { address: memory.address(), key: region.remote_key() };
    let target = Target { to, bytes: finding.bytes, stop: &stop, completed: &completed };
    let writes_before_fence = 1 + random.below(6);

    let rejected = std::thread::scope(|scope| {
        let stream =
            spawn_scoped(scope, "quorate-fence", || write(queue, written, source, &target))
                .expect("the system can start a thread");
        let started = || completed.load(Ordering::Acquire) >= writes_before_fence;
        let running = wait_until(START_TIMEOUT, started);

        // Without a fence the region stays registered until the end of the round.
        let mut region = Some(region);
        let fenced = match finding.fence {
            Fence::Deregister => region.take().map_or(Ok(()), MemoryRegion::deregister),
            Fence::None => Ok(()),
        };
        memory.copy_out(0, before);

        // More writes can only complete if the fence failed or there was none.
        let further = completed.load(Ordering::Acquire) + 2 * WRITES_IN_FLIGHT as u64;
        let written = || completed.load(Ordering::Acquire) >= further;
        wait_until(REJECTION_TIMEOUT, || stream.is_finished() || written());
        std::thread::sleep(SETTLE_TIME);
        memory.copy_out(0, after);
        stop.store(true, Ordering::Release);
        let rejected = stream.join().unwrap_or(false);

        fenced.map(|()| {
            if running {
                finding.rounds += 1;
                finding.late += u32::from(before != after);
                // Only the writes that were still in flight can have overwritten it.
                let ahead = before[0].wrapping_sub(completed.load(Ordering::Acquire) as u8);
                finding.lost += u32::from(usize::from(ahead) > WRITES_IN_FLIGHT);
                finding.torn += u32::from(before[1..].iter().any(|byte| *byte != before[1]));
            }
            running && rejected
        })
    })?;
    finding.rejected += u32::from(rejected);
    Ok(())
}

/// Waits until `condition` holds. Returns `false` on timeout.
fn wait_until(timeout: Duration, condition: impl Fn() -> bool) -> bool {
    let deadline = Instant::now() + timeout;
    while !condition() && Instant::now() < deadline {
        std::thread::yield_now();
    }
    condition()
}

/// Keeps writes in flight until one fails or `target.stop` is set. Returns whether one failed.
fn write(
    mut queue: CompletionQueue,
    mut pair: QueuePair,
    source: &MemoryRegion,
    target: &Target<'_>,
) -> bool {
    let mut poster = Poster::new();
    let mut completions = Vec::new();
    let mut posted = 0u64;
    let mut done = 0u64;
    let mut rejected = false;
    while !target.stop.load(Ordering::Acquire) && !rejected {
        if posted - done < WRITES_IN_FLIGHT as u64 {
            let piece = posted as usize % WRITES_IN_FLIGHT * target.bytes;
            source.memory().copy_in(piece, &[(posted + 1) as u8]);
            let mut chain = poster.begin();
            chain.write(posted, target.to, &[source.source(piece, target.bytes)], None);
            chain.signal_last();
            if pair.post(chain).is_err() {
                break;
            }
            posted += 1;
        }

        completions.clear();
        if queue.poll(&mut completions).is_err() {
            break;
        }
        for completion in &completions {
            match completion.status {
                Status::SUCCESS => done += 1,
                _ => rejected = true,
            }
        }
        target.completed.store(done, Ordering::Release);
    }
    rejected
}

fn shared_memory(bytes: usize) -> Result<Arc<SharedMemory>, VerbsError> {
    SharedMemory::new(bytes).map_err(|source| VerbsError::Register { length: bytes, source })
}

/// Creates a different source for each write in flight, so that every write changes every byte.
fn source_of(writer: &Adapter, bytes: usize) -> Result<MemoryRegion, VerbsError> {
    let memory = shared_memory(bytes * WRITES_IN_FLIGHT)?;
    for index in 0..WRITES_IN_FLIGHT {
        memory.copy_in(index * bytes, &vec![index as u8 + 1; bytes]);
    }
    writer.domain().register(&memory, Access::Source)
}
