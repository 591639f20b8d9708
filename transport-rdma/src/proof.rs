//! Verifies that a device's fence works before a passive follower relies on it.
//!
//! With passive followers, a completed write counts as a vote, so safety depends on the fence,
//! which must stop all of a peer's writes once its access is revoked (`docs/internals/design.md`,
//! rule B6). No device manual guarantees that the fence holds. A passive follower therefore runs
//! the [fence test](crate::fence_test) at startup, and saves the result, called a proof, in its
//! data directory. The proof is valid for the same device and address until the host reboots, the
//! device is reset or its driver is reloaded.
//!
//! A device that reappears after a reset could be a different NIC or have different firmware, so it
//! has to pass the test again. Until it does, there is no RDMA connection, so the follower grants
//! no per-epoch write access and sends explicit votes in its rows like any other follower.

use crate::Adapter;
use crate::fence_test::{self, Fence, Finding};
use quorate_ffi::verbs::{Library, VerbsError};
use std::io;
use std::path::{Path, PathBuf};

/// Number of test rounds for each write size.
pub const PROOF_ROUNDS: u32 = 40;
/// The write sizes to test: a single packet, and enough packets for the fence to interrupt the
/// write.
pub const PROOF_BYTES: [usize; 2] = [4096, 64 << 10];
/// The test only counts if at least this many rounds had writes in flight when the fence was
/// called.
const ROUNDS_MIN: u32 = PROOF_ROUNDS / 2;
/// Name of the file that stores a proof.
pub const PROOF_FILE: &str = "fence.proof";
/// The version of the test. Proofs from other versions are invalid.
const VERSION: u32 = 3;

/// Whether a device must pass the fence test before it is used.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum FenceProof {
    /// No test is needed. Use this for active followers.
    #[default]
    NotRequired,
    /// Run the test every time the device is opened.
    Required,
    /// Accept a valid proof in this directory. If there is none, run the test and save its proof
    /// there.
    StoredIn(PathBuf),
}

/// Why the device's fence cannot be relied on.
#[derive(Debug, thiserror::Error)]
pub enum ProofError {
    /// The test could not be run.
    #[error("cannot run the fence test that passive followers require: {0}")]
    Verbs(#[from] VerbsError),
    /// The device uses iWARP. There, a write completes before it reaches memory (RFC 5040, section
    /// 5.5), and the `siw` driver's `ibv_dereg_mr` does not wait for a write in progress.
    #[error(
        "{0} is an iWARP device, which reports a write as complete before the data has arrived. \
         Passive followers are unsafe on it, so use active followers"
    )]
    Iwarp(String),
    /// Writes landed after the fence.
    #[error(
        "RDMA device {device} failed the fence test: in {late} of {rounds} rounds, a write of \
         {bytes} bytes changed memory after access had been revoked (ibv_dereg_mr). Passive \
         followers are unsafe on this device, so use active followers"
    )]
    Late {
        /// Name of the device.
        device: String,
        /// Rounds with late writes.
        late: u32,
        /// Rounds run.
        rounds: u32,
        /// Length of the writes in bytes.
        bytes: usize,
    },
    /// Completed writes were missing after the fence.
    #[error(
        "RDMA device {device} failed the fence test because it loses writes: in {lost} of \
         {rounds} rounds, a completed write was not in memory after access had been revoked \
         (ibv_dereg_mr). Passive followers are unsafe on this device, so use active followers"
    )]
    Lost {
        /// Name of the device.
        device: String,
        /// Rounds with lost writes.
        lost: u32,
        /// Rounds run.
        rounds: u32,
    },
    /// Too few rounds had writes in flight.
    #[error(
        "the fence test on RDMA device {device} was inconclusive, because only {rounds} of \
         {asked} rounds had writes in flight. Restart this replica when the host is less busy, or \
         use active followers"
    )]
    Idle {
        /// Name of the device.
        device: String,
        /// Rounds with writes in flight.
        rounds: u32,
        /// Rounds run.
        asked: u32,
    },
    /// The current boot could not be identified.
    #[error(
        "cannot read the boot ID from {path}: {source}. Passive followers need it to tell whether \
         the saved fence test result is still valid, so check that /proc is mounted"
    )]
    Boot {
        /// The file that holds the boot ID.
        path: &'static str,
        /// The cause.
        source: io::Error,
    },
    /// The proof could not be stored.
    #[error(
        "cannot save the fence test result in {directory}: {source}. Check that the directory is \
         writable and the disk has space"
    )]
    Store {
        /// Data directory.
        directory: String,
        /// The cause.
        source: io::Error,
    },
}

/// Verifies an open device's fence, if its options require that. Running the test takes a few
/// seconds.
pub(crate) fn prove(library: &Library, adapter: &Adapter) -> Result<(), ProofError> {
    const BOOT: &str = "/proc/sys/kernel/random/boot_id";
    let directory = match &adapter.options().fence_proof {
        FenceProof::NotRequired => return Ok(()),
        FenceProof::Required => None,
        FenceProof::StoredIn(directory) => Some(directory.as_path()),
    };
    let boot =
        std::fs::read_to_string(BOOT).map_err(|source| ProofError::Boot { path: BOOT, source })?;
    prove_in(library, adapter, directory, boot.trim()).map(drop)
}

/// Like [`prove`], for a given boot ID. Returns the number of rounds it ran, which is 0 if the
/// saved proof is valid.
pub(crate) fn prove_in(
    library: &Library,
    adapter: &Adapter,
    directory: Option<&Path>,
    boot: &str,
) -> Result<u32, ProofError> {
    let device = adapter.device().name();
    if adapter.device().is_iwarp() {
        return Err(ProofError::Iwarp(device.to_owned()));
    }
    let listener = adapter.listen()?;
    let port = listener.device_port();
    let address = listener.local_addr().ip();
    let instance = adapter.device().instance().unwrap_or(0);
    let record = format!(
        "quorate fence proof {VERSION}\nboot {boot}\ndevice {device}\ninstance {instance}\n\
         port {port}\naddress {address}\n"
    );
    if let Some(directory) = directory
        && has_valid_proof(directory, &record)?
    {
        return Ok(0);
    }

    let mut rounds = 0;
    for bytes in PROOF_BYTES {
        let found =
            fence_test::run(library, adapter.options(), Fence::Deregister, bytes, PROOF_ROUNDS)?;
        judge(device, &found)?;
        rounds += found.rounds;
    }
    tracing::info!(device, %address, rounds, "fence test passed: no write arrived late or was lost");

    if let Some(directory) = directory {
        // No fsync is needed: a torn file is invalid, and a lost one only means running the test
        // again.
        std::fs::create_dir_all(directory)
            .and_then(|()| std::fs::write(directory.join(PROOF_FILE), record))
            .map_err(|source| store_error(directory, source))?;
    }
    Ok(rounds)
}

/// Whether `directory` has a proof with this content. Any other proof is deleted.
fn has_valid_proof(directory: &Path, record: &str) -> Result<bool, ProofError> {
    let file = directory.join(PROOF_FILE);
    match std::fs::read_to_string(&file) {
        Ok(stored) if stored == record => return Ok(true),
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        // Not UTF-8.
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {}
        Err(error) => return Err(store_error(directory, error)),
    }
    std::fs::remove_file(&file).map_err(|source| store_error(directory, source))?;
    Ok(false)
}

fn store_error(directory: &Path, source: io::Error) -> ProofError {
    ProofError::Store { directory: directory.display().to_string(), source }
}

pub(crate) fn judge(device: &str, found: &Finding) -> Result<(), ProofError> {
    let Finding { bytes, rounds, late, lost, .. } = *found;
    let device = device.to_owned();
    if late > 0 {
        Err(ProofError::Late { device, late, rounds, bytes })
    } else if lost > 0 {
        Err(ProofError::Lost { device, lost, rounds })
    } else if rounds < ROUNDS_MIN {
        Err(ProofError::Idle { device, rounds, asked: PROOF_ROUNDS })
    } else {
        Ok(())
    }
}
