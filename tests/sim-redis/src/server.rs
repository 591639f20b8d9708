//! One server process, assembled the same way as in `quorate serve` but without sockets.

use crate::host::{Socket, Stoppage};
use quorate::{BytesMut, Handle, NodeId};
use quorate_machine::{Keyspace, KvMachine};
use quorate_resp::pubsub::{self, Broker, Dispatcher};
use quorate_resp::scripts::Runner;
use quorate_resp::users::Users;
use quorate_resp::{Connection, RedisSession, Settings, Statistics};
use quorate_server::config::OnFollower;
use quorate_server::node::backend::ReplicaBackend;
use quorate_server::node::health::{Checked, Health};
use quorate_simulator::{AnyStateMachine, Cluster};
use quorate_store::{Command, Limits};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::DuplexStream;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// The name of the service for Sentinel.
pub(crate) const NAME: &str = "mymaster";

/// The parts of a server that are created before its replica starts.
pub(crate) struct Parts {
    keyspace: Arc<Keyspace>,
    broker: Arc<Broker>,
    dispatcher: Dispatcher,
    settings: Arc<Settings>,
    statistics: Arc<Statistics>,
}

/// Creates a new process's state machine, and the parts that are connected to it.
pub(crate) fn machine() -> (Box<dyn AnyStateMachine>, Parts) {
    let (publisher, dispatcher) = pubsub::new(Default::default());
    let broker = publisher.broker();
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/users.acl");
    let users = Users::open(file.as_ref(), quorate_resp::commands::exists).expect("valid rules");
    let settings = Arc::new(Settings { users: Arc::new(users), ..Settings::default() });
    let runner = Runner::new(&settings, Arc::clone(&broker), &[crate::SCRIPT_WORKER]);
    // Make every script look slow, so that log entries and event loop iterations are constantly cut
    // short and commands are resent. Simulated time itself does not advance while a script runs.
    let runner = runner.with_clock(|_| Duration::from_millis(15));
    let statistics = Arc::<Statistics>::default();
    let machine =
        KvMachine::new(Limits::default()).with_observer(publisher).with_interpreter(runner);
    let parts = Parts { keyspace: machine.keyspace(), broker, dispatcher, settings, statistics };
    (Box::new(machine), parts)
}

/// A running process. Dropping it aborts its tasks, as a crash would.
pub(crate) struct Server {
    /// The number of the process in the [`Cluster`].
    pub(crate) process: u64,
    backend: ReplicaBackend,
    settings: Arc<Settings>,
    statistics: Arc<Statistics>,
    /// They are dropped before `shutdown`, which would wake them in a random order.
    tasks: JoinSet<()>,
    shutdown: watch::Sender<bool>,
    accepted: u64,
    pub(crate) pause: Stoppage,
    /// Stops new connections.
    cut: Stoppage,
    /// One for each connection.
    sockets: Vec<Stoppage>,
}

impl Server {
    pub(crate) fn start(process: u64, handle: Handle, parts: Parts) -> Self {
        // The port of a client address is the index of its replica.
        let address = |index: usize| (NodeId(index as u16 + 1), format!("host:{index}"));
        let members = (0..Cluster::REPLICAS).map(address).collect();
        let checked =
            Checked { outage_timeout: crate::world::OUTAGE_TIMEOUT, ..Checked::default() };
        let health = Health::new(handle, parts.keyspace, checked);
        let backend = ReplicaBackend::new(health, OnFollower::Forward, members, parts.broker);

        let mut initialize = BytesMut::new();
        Command::Initialize { hash_key: [process, 1], memory_max: 0 }.encode(&mut initialize);
        let mut tasks = JoinSet::new();
        let pause = Stoppage::new();
        tasks.spawn(pause.clone().govern(parts.dispatcher.run()));
        let background = backend.clone().run_background(NAME.into(), initialize.freeze());
        tasks.spawn(pause.clone().govern(background));
        Self {
            process,
            backend,
            settings: parts.settings,
            statistics: parts.statistics,
            shutdown: watch::Sender::new(false),
            tasks,
            accepted: 0,
            pause,
            cut: Stoppage::new(),
            sockets: Vec::new(),
        }
    }

    /// Cuts the server off from its clients. Each open connection recovers a further
    /// `retransmission` later.
    pub(crate) fn cut_off(&self, period: Range<Duration>, retransmission: impl Fn() -> Duration) {
        for socket in &self.sockets {
            socket.schedule(period.start..period.end + retransmission());
        }
        self.cut.schedule(Duration::ZERO..period.end);
    }

    /// Opens a connection that carries at most `buffer_bytes` at a time. During a pause, it waits
    /// in the backlog.
    pub(crate) fn accept(&mut self, buffer_bytes: usize) -> Option<DuplexStream> {
        if self.cut.end().is_some() {
            return None;
        }
        let (client, socket) = tokio::io::duplex(buffer_bytes);
        let stoppage = Stoppage::new();
        let socket = Socket::new(socket, stoppage.clone());
        self.sockets.push(stoppage);
        self.accepted += 1;
        let statistics = Arc::clone(&self.statistics);
        let session =
            RedisSession::new(self.accepted, None, statistics, Arc::clone(&self.settings));
        let backend = self.backend.clone();
        let shutdown = self.shutdown.subscribe();
        let serve =
            async { drop(Connection::new(socket, backend, session, shutdown).serve().await) };
        self.tasks.spawn(self.pause.clone().govern(serve));
        Some(client)
    }

    /// Whether one of its tasks has panicked.
    pub(crate) fn has_panicked(&mut self) -> bool {
        std::iter::from_fn(|| self.tasks.try_join_next()).any(|ended| ended.is_err())
    }
}
