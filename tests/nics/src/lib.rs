//! Simulated RDMA NICs for tests. Use [`fake`] within a single process, and [`Nics`] for unmodified
//! binaries that run as separate processes.
//!
//! To support separate processes, this crate also builds as a C library that replaces
//! `libibverbs.so.1` and `librdmacm.so.1`. Its devices have the limits and quirks of one of the
//! NICs in [`crate::profiles`], and they move data between processes through shared memory
//! (`quorate_ffi::shm`). A test starts each process with the variables from [`Nics::environment`],
//! and injects faults into its NIC through [`Nics::nic`]. Each request is delayed according to the
//! bandwidth and latency of its [`Direction`].

mod control;
mod exports;
pub mod fake;
mod nic;
mod order;
pub mod profiles;
mod wire;

pub use control::{Direction, Nic, PORTS_MAX, Traffic};

use control::Controls;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

/// The NICs of a test, one for each process.
#[derive(Debug)]
pub struct Nics {
    directory: PathBuf,
    controls: &'static Controls,
}

impl Nics {
    /// Creates the files that the processes share.
    ///
    /// # Errors
    /// Fails if the directory is not writable or the C library has not been built. `cargo test`
    /// builds it along with this crate.
    pub fn new(directory: &Path) -> io::Result<Self> {
        let built = c_library()?;
        for name in ["libibverbs.so.1", "librdmacm.so.1"] {
            std::os::unix::fs::symlink(&built, directory.join(name))?;
        }

        let controls = Controls::open(directory)?;
        controls.directions().for_each(Direction::restore);
        Ok(Self { directory: directory.to_owned(), controls })
    }

    /// Returns the environment variables for process number `host`, which must be below 16. Its NIC
    /// gets the profile `name` and a GID derived from `address`.
    #[must_use]
    pub fn environment(&self, host: usize, name: &str, address: IpAddr) -> Vec<(String, String)> {
        let directory = self.directory.display().to_string();
        let variable = |name: &str, value: String| (name.to_owned(), value);
        vec![
            variable("LD_LIBRARY_PATH", directory.clone()),
            variable(control::DIRECTORY, directory),
            variable(control::HOST, host.to_string()),
            variable(control::PROFILE, name.to_owned()),
            variable(control::ADDRESS, address.to_string()),
        ]
    }

    /// The NIC of process `host`.
    #[must_use]
    pub fn nic(&self, host: usize) -> &Nic {
        self.controls.nic(host)
    }

    /// Returns the direction from one process's NIC to another's. `from` and `to` may be the same.
    #[must_use]
    pub fn direction(&self, from: usize, to: usize) -> &Direction {
        self.controls.direction(from, to)
    }
}

/// Finds the C library, because Cargo does not tell a test where a dependency's `cdylib` is.
///
/// Every build of a package is in `build/PACKAGE/HASH/out`. Cargo has just brought the one for this
/// test up to date, so the newest one is from the same source.
fn c_library() -> io::Result<PathBuf> {
    let program = std::env::current_exe()?;
    let packages = program.ancestors().nth(4).ok_or(io::ErrorKind::NotFound)?;

    let mut builds = Vec::new();
    for entry in std::fs::read_dir(packages.join("quorate-nics"))? {
        let library = entry?.path().join("out/libquorate_nics.so");
        // `cargo check` leaves directories without a library.
        if library.exists() {
            builds.push((library.metadata()?.modified()?, library));
        }
    }
    let (_, newest) = builds.into_iter().max().ok_or(io::ErrorKind::NotFound)?;
    Ok(newest)
}
