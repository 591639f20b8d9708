//! Sets up the benchmark's two replicas.

use anyhow::{Context as _, Result, bail, ensure};
use quorate::options::StorageBackend;
use quorate::status::RoleName;
use quorate::{Builder, BytesMut, Context, Replica, StateMachine};
use rustix::thread::{CpuSet, sched_getaffinity};
use std::net::{Ipv4Addr, TcpListener};
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tempfile::TempDir;

pub(crate) const LEADER: u16 = 1;
pub(crate) const FOLLOWER: u16 = 2;
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// What a follower has done with a record by the time its vote counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    /// The record is in a log in memory.
    Memory,
    /// The record is in a log on emulated persistent memory.
    Emulated,
    /// The write to the follower's memory has completed.
    Passive,
}

impl Mode {
    /// The name on the command line.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Emulated => "emulated",
            Self::Passive => "passive",
        }
    }
}

impl std::str::FromStr for Mode {
    type Err = anyhow::Error;

    fn from_str(name: &str) -> Result<Self> {
        let mut modes = [Self::Memory, Self::Emulated, Self::Passive].into_iter();
        let mode = modes.find(|mode| mode.name() == name);
        mode.with_context(|| format!("unknown mode '{name}': use memory, emulated or passive"))
    }
}

/// The first and last CPU cores that this process may use, or `None` if it has only one.
#[must_use]
pub fn two_cores() -> Option<[usize; 2]> {
    let allowed = sched_getaffinity(None).ok()?;
    let mut cores = (0..CpuSet::MAX_CPU).filter(|core| allowed.is_set(*core));
    Some([cores.next()?, cores.next_back()?])
}

/// A state machine without state.
#[derive(Debug)]
pub struct Nothing;

impl StateMachine for Nothing {
    fn apply(&mut self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    fn checkpoint(&self, _: u32) -> Option<quorate::CheckpointView> {
        None
    }

    fn restore(&mut self, _: &mut dyn std::io::Read, _: u32) -> std::io::Result<()> {
        Err(std::io::ErrorKind::Unsupported.into())
    }
}

/// The settings that both replicas share.
pub(crate) struct Cluster {
    mode: Mode,
    directory: PathBuf,
    members: [String; 2],
}

impl Cluster {
    /// Chooses free ports, and creates a directory that must outlive the replicas.
    pub(crate) fn create(mode: Mode) -> Result<(Self, TempDir)> {
        let directory = TempDir::with_prefix_in("quorate-benches-", "/dev/shm")?;
        let bind = || TcpListener::bind((Ipv4Addr::LOCALHOST, 0));
        let first = bind()?;
        let second = bind()?;
        let members = [first.local_addr()?.to_string(), second.local_addr()?.to_string()];
        Ok((Self { mode, directory: directory.path().into(), members }, directory))
    }

    pub(crate) fn to_arguments(&self) -> [String; 4] {
        let [first, second] = self.members.clone();
        [self.mode.name().into(), self.directory.display().to_string(), first, second]
    }

    pub(crate) fn from_arguments(arguments: &[String]) -> Result<Self> {
        let [mode, directory, first, second] = arguments else {
            bail!("expected a mode, a directory and two addresses, but got {arguments:?}");
        };
        let members = [first.clone(), second.clone()];
        Ok(Self { mode: mode.parse()?, directory: directory.into(), members })
    }

    pub(crate) fn builder(&self, node: u16) -> Result<Builder> {
        let cores = two_cores()
            .context("this benchmark needs two CPU cores, one per replica; use a larger machine")?;
        let is_passive = self.mode == Mode::Passive;
        let builder = Replica::builder(node)
            .members(&self.members)
            .shared_memory(self.directory.join("device"))
            .dedicated_core(cores[usize::from(node - LEADER)])
            .leader_eligible(move || node == LEADER)
            .adjust(move |options| options.unstable.passive = is_passive);

        Ok(match self.mode {
            Mode::Memory | Mode::Passive => builder.storage_backend(StorageBackend::Memory),
            Mode::Emulated => builder
                .storage_backend(StorageBackend::Emulated)
                .directory(self.directory.join(format!("log-{node}"))),
        })
    }

    /// Whether `leader` is the leader and reaches its follower in the mode that we want to measure.
    pub(crate) fn is_connected(&self, leader: &Replica) -> bool {
        let status = leader.status();
        let Some(follower) = status.peers.first() else { return false };
        status.role == RoleName::Leader
            && follower.link.transport == "shm"
            && follower.link.fallbacks == 0
            && follower.passive == (self.mode == Mode::Passive)
    }

    pub(crate) fn wait_until_connected(&self, leader: &Replica) -> Result<()> {
        leader.handle().init_with(Duration::ZERO, START_TIMEOUT).wait()?;
        let start = Instant::now();
        while !self.is_connected(leader) {
            ensure!(
                start.elapsed() < START_TIMEOUT,
                "the replicas did not elect a leader and connect over shared memory within \
                 {START_TIMEOUT:?}: {:?}",
                leader.status()
            );
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(())
    }
}
