//! Proof that the fence of a device holds.
//!
//! With passive followers the completion of a write counts as a vote, and safety depends on the
//! fence (`docs/decisions/0023-what-a-write-completion-may-count-for.md`, B6). No device manual
//! guarantees it. Therefore a passive follower runs the [fence test](crate::fence_test) when it
//! starts, and stores the result in its data directory. It is valid for the same device and address
//! until the next boot, reset of the device or reload of its driver.
//!
//! A device that returns after a reset can be another card, or have other firmware. It is used only
//! after its own test: until then there is no RDMA connection, hence no grant for an epoch, and the
//! follower votes by its rows.

use crate::Adapter;
use crate::fence_test::{self, Fence, Finding};
use quorate_ffi::verbs::{Library, VerbsError};
use std::io;
use std::path::{Path, PathBuf};

/// Rounds of the test for each length of a write.
pub const PROOF_ROUNDS: u32 = 40;
/// Lengths of the writes: one packet, and enough packets for the fence to interrupt a write.
pub const PROOF_BYTES: [usize; 2] = [4096, 64 << 10];
/// Minimum number of rounds with writes in flight when the fence was called.
const ROUNDS_MIN: u32 = PROOF_ROUNDS / 2;
/// Name of the file that stores a proof.
pub const PROOF_FILE: &str = "fence.proof";
/// Version of the test. A proof of another version is invalid.
const VERSION: u32 = 3;

/// Whether the fence of a device must be proved before the device is used.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum FenceProof {
    /// For active followers.
    #[default]
    NotRequired,
    /// By a test whenever the device is opened.
    Required,
    /// By the proof in this directory, or else by a test, which stores it there.
    StoredIn(PathBuf),
}

/// The fence is not proved.
#[derive(Debug, thiserror::Error)]
pub enum ProofError {
    /// The test could not be run.
    #[error("cannot test the fence of the RDMA device: {0}")]
    Verbs(#[from] VerbsError),
    /// With iWARP a write completes before it is placed (RFC 5040, section 5.5), and the driver
    /// `siw` does not wait in `ibv_dereg_mr` for a write in progress.
    #[error(
        "{0} is an iWARP device, on which a write completes before it has arrived. It cannot have \
         passive followers: use active followers"
    )]
    Iwarp(String),
    /// Writes landed after the fence.
    #[error(
        "the fence of {device} does not hold: in {late} of {rounds} rounds with writes of {bytes} \
         bytes, data landed after ibv_dereg_mr had returned. This device cannot have passive \
         followers: use active followers"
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
        "the fence of {device} loses writes: in {lost} of {rounds} rounds, a write that had \
         completed was not in memory when ibv_dereg_mr returned. This device cannot have passive \
         followers: use active followers"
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
        "cannot test the fence of {device}: writes were in flight in only {rounds} of {asked} \
         rounds. Restart this replica when the machine is less busy, or use active followers"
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
    #[error("cannot read the boot ID, which a fence proof is bound to, from {path}: {source}")]
    Boot {
        /// File of the boot ID.
        path: &'static str,
        /// The cause.
        source: io::Error,
    },
    /// The proof could not be stored.
    #[error("cannot store the fence proof in {directory}: {source}")]
    Store {
        /// Data directory.
        directory: String,
        /// The cause.
        source: io::Error,
    },
}

/// Proves that the fence of an open device holds, if its options require this. A test takes some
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

/// [`prove`] for a given boot ID. Returns the number of rounds, which is 0 if the stored proof is
/// valid.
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
    tracing::info!(device, %address, rounds, "fence test passed: no write was late or lost");

    if let Some(directory) = directory {
        // Not synced: a torn file is invalid, and a lost one only costs another test.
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
