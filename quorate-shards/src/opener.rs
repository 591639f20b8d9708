//! [`Opener`], which starts a host's replicas.

use crate::SyncPool;
use crate::links::{Multiplexer, ShardId};
use crate::members_file::{Members, MembersFile};
use crate::scheduler::{Control, Scheduler};
use quorate::hosting::{Template, open_node};
use quorate::options::{OptionError, StorageBackend};
use quorate::{AnyStateMachine, Handle, StartError};
use quorate_ffi::thread::CpuMask;
use quorate_pmem_log::{LogOptions, SyncDriver};
use quorate_replica::threads::Hosted;
use quorate_replica::{ShardEntry, Shards, replica_span};
use quorate_transport::Transport;
use std::time::Instant;

/// Number of threads that run fsyncs for all shards.
const SYNC_THREADS: usize = 4;

/// What a host's replicas share.
#[derive(Debug)]
pub(crate) struct Opener {
    pub(crate) shards: Shards,
    control: Control,
    pub(crate) clock_start: Instant,
    /// The options of a log in the host's own directory.
    pub(crate) root: LogOptions,
    template: Template,
    syncs: SyncPool,
    /// The CPUs for all shards, whichever thread opens them.
    cpus: CpuMask,
}

impl Opener {
    /// Also returns the scheduler that will run the replicas.
    pub(crate) fn new(
        template: Template,
        transport: Box<dyn Transport>,
        root: LogOptions,
    ) -> Result<(Self, Scheduler), StartError> {
        // Otherwise the shards would silently ignore this log and start empty.
        if root.has_log() {
            let message = format!(
                "{} contains the log of a single replica, which a shard host would ignore: move \
                 its files into the subdirectory `shard-ID`, or choose another directory",
                root.directory.display()
            );
            return Err(OptionError::new("directory", message).into());
        }
        let directory = (root.medium != StorageBackend::Memory).then(|| root.directory.clone());
        let shards = Shards::new(template.own(), directory);
        let (mut scheduler, control) =
            Scheduler::new(Multiplexer::new(transport, quorate::random()));
        scheduler.serve(shards.clone(), template.options.internal.leader_eligible.clone());
        let syncs = SyncPool::start(SYNC_THREADS)?;
        let (clock_start, cpus) = (Instant::now(), CpuMask::current());
        Ok((Self { shards, control, clock_start, root, template, syncs, cpus }, scheduler))
    }

    /// The options of the log of shard `id`.
    pub(crate) fn log(&self, id: u16) -> LogOptions {
        let directory = self.root.directory.join(format!("shard-{id}"));
        LogOptions { directory, ..self.root.clone() }
    }

    /// Tells the replica of shard `id` to stop, and returns it. If it `stays`, it remains in the
    /// host's reports.
    pub(crate) fn close(&self, id: u16, stays: bool) -> Option<Handle> {
        let mut entries = self.shards.entries();
        let handle = entries.get(&id)?.handle()?.clone();
        entries.remove(&id);
        entries.extend(stays.then(|| (id, ShardEntry::Closed(handle.clone()))));
        self.control.stop_shard(ShardId(id));
        Some(handle)
    }

    /// See [`crate::Host::open`].
    pub(crate) fn open(
        &self,
        id: u16,
        members: Members,
        machine: Box<dyn AnyStateMachine>,
    ) -> Result<Handle, StartError> {
        if self.shards.is_stopped() {
            let message =
                "the host's thread, which all shards share, has panicked. Start a new host";
            return Err(StartError::Thread(std::io::Error::other(message)));
        }
        let own = self.shards.own().node;
        let _span = replica_span(own, Some(id)).entered();
        let log = self.log(id);
        let file = MembersFile::read(&log)?;
        let given = file.complete(members);
        let options = self.template.options_of(id, &given)?;

        let peers = options.internal.addresses.iter().filter(|at| at.node != own);
        let peers = Vec::from_iter(peers.map(|at| (at.node, at.peer.clone())));
        let transport = self
            .control
            .open_among(ShardId(id), &peers)
            .map_err(|error| OptionError::new("shard", error.to_string()))?;
        let replica = self.cpus.for_new_threads(|| {
            let syncs = SyncDriver::Executor(&self.syncs);
            let open = || open_node(options, &log, Box::new(transport), syncs, machine);
            file.write_with(&given, open).map(|node| Hosted::new(node, self.clock_start))
        })?;

        // The lock is held until the shard runs, so that a concurrent `close` stops it if and only
        // if it finds the handle.
        let handle = replica.node().handle();
        let mut entries = self.shards.entries();
        entries.insert(id, ShardEntry::Open(handle.clone()));
        self.control.run(ShardId(id), replica);
        Ok(handle)
    }
}
