//! Test fixtures for the components' unit tests. Nothing here uses a thread or a clock.

use super::environment::Environment;
use super::log::ReplicaLog;
use super::status::report::{Metrics, initial_status};
use crate::client::shared::Shared;
use crate::options::NodeOptions;
use bytes::{Bytes, BytesMut};
use quorate_consensus::{
    Ballot, Configuration, Configurations, Incarnation, Member, Nanos, NodeId, Paxos,
    PersistNumber, Restored, Slot, Value, ValueKind,
};
use quorate_pmem_log::{Log, LogOptions, Medium};
use quorate_support::disk::{DIRECT, Disk};
use std::sync::Arc;

pub(super) const fn seconds(count: u64) -> Nanos {
    Nanos::from_millis(count * 1_000)
}

#[derive(Debug)]
pub(super) struct NoWake;

impl quorate_transport::Wake for NoWake {
    fn wake(&self) {}
}

/// A state machine without state.
pub(super) struct Empty;

impl crate::StateMachine for Empty {
    fn apply(&mut self, _: &crate::Context, _: &[u8], _: &mut BytesMut) {}

    fn query(&self, _: &crate::Context, _: &[u8], _: &mut BytesMut) {}

    fn checkpoint(&self, _: u32) -> Option<crate::CheckpointView> {
        None
    }

    fn restore(&mut self, _: &mut dyn std::io::Read, _: u32) -> std::io::Result<()> {
        Err(std::io::ErrorKind::Unsupported.into())
    }
}

/// The leader of a one-replica cluster, with its log on an in-memory disk. Slot 1 is committed.
pub(super) struct Leader {
    pub(super) env: Environment,
    pub(super) core: Paxos,
    pub(super) log: ReplicaLog,
    pub(super) disk: Arc<Disk>,
}

impl Leader {
    pub(super) fn new() -> Self {
        let (node, incarnation) = (NodeId(1), Incarnation(1));
        let options = NodeOptions::new(node, vec![node], 1);
        let disk = Disk::new(DIRECT);
        let medium = disk.profile().kind;
        let settings = LogOptions { directory: "".into(), medium, node, segment_bytes: 64 << 10 };
        let (log, recovered) =
            Log::open_on(disk.clone(), &settings, incarnation, Arc::new(|| {})).unwrap();

        let restored = Restored {
            promised: Ballot::default(),
            commit_slot: Slot::ZERO,
            log_first: Slot(1),
            accepted: Vec::new(),
            configurations: Configurations::new(Configuration::of_voters(
                1,
                vec![Member { node, incarnation }],
            )),
            state_intact: true,
        };
        let mut core = Paxos::new(options.settings(incarnation), restored, Nanos(0));
        core.on_time(core.poll_timeout().max(seconds(1)));

        let status = initial_status(&options, Default::default(), &log, &Metrics::new());
        let events = crate::events::store::EventStore::new(0);
        let shared =
            Shared::new(Arc::new(NoWake), None, status, Bytes::new(), None, events, &options);
        let log = ReplicaLog::new(log, recovered, &options);
        let env = Environment::new(options, shared);
        let mut leader = Self { env, core, log, disk };
        leader.sync();
        assert_eq!(leader.core.commit_slot(), Slot(1));
        leader
    }

    /// Proposes a value of `bytes` zeros, without appending it to the log.
    pub(super) fn propose(&mut self, bytes: usize) {
        self.core.propose(Value::new(ValueKind::Commands, Bytes::from(vec![0; bytes]))).unwrap();
    }

    /// Makes everything that the log accepts durable.
    pub(super) fn sync(&mut self) {
        while self.log.append_next(&mut self.core, Nanos(0)).unwrap().is_some() {
            self.log.flush().unwrap();
            let durable = self.log.durable(&self.env).unwrap().unwrap();
            self.core.on_persisted(PersistNumber(durable.0));
        }
    }
}
