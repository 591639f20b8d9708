//! Simulated RDMA cards: [`fake`] within a process, and [`Cards`] for unchanged processes.
//!
//! For the latter, this crate is also a C library that replaces `libibverbs.so.1` and
//! `librdmacm.so.1`. Its devices have the limits and behaviors of a card from [`crate::profiles`];
//! their bytes travel between the processes of this machine (`quorate_ffi::shm`). A test starts
//! each process with the variables of [`Cards::environment`], and causes faults at its card with
//! [`Cards::card`]. Each request takes the time of its [`Way`].

mod card;
mod control;
mod exports;
pub mod fake;
mod order;
pub mod profiles;
mod wire;

pub use control::{Card, PORTS_MAX, Traffic, Way};

use control::Controls;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

/// The cards of a test, one for each process.
#[derive(Debug)]
pub struct Cards {
    directory: PathBuf,
    controls: &'static Controls,
}

impl Cards {
    /// Prepares the files that the processes share.
    ///
    /// # Errors
    /// The directory is not writable, or the C library was not built: `cargo test` builds it with
    /// this crate.
    pub fn new(directory: &Path) -> io::Result<Self> {
        let program = std::env::current_exe()?;
        // Dependencies are built into the directory of the test program.
        let built = program.with_file_name("libquorate_cards.so");
        for name in ["libibverbs.so.1", "librdmacm.so.1"] {
            std::os::unix::fs::symlink(built.canonicalize()?, directory.join(name))?;
        }

        let controls = Controls::open(directory)?;
        controls.ways().for_each(Way::restore);
        Ok(Self { directory: directory.to_owned(), controls })
    }

    /// Environment variables of process `host`, below 16, whose card has the profile `name` and the
    /// GID of `address`.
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

    /// The card of process `host`.
    #[must_use]
    pub fn card(&self, host: usize) -> &Card {
        self.controls.card(host)
    }

    /// The direction from the card of one process to that of another, or of the same one.
    #[must_use]
    pub fn way(&self, from: usize, to: usize) -> &Way {
        self.controls.way(from, to)
    }
}
