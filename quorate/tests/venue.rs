//! A cluster for the tests of sessions and events, whose state machine reports all that it sees.

use quorate::events::Feed;
use quorate::session::{Ended, SessionInfo};
use quorate::{Builder, BytesMut, CheckpointView, Client, ClientOptions, Context, Position};
use quorate::{Replica, StateMachine};
use quorate_rig::{TIMEOUT, loopback_addresses, until};
use std::io::{self, Read};
use std::time::Duration;
use tempfile::TempDir;

/// Emits each command to the topic `commands`, and each change of a session to `sessions`. A
/// command is answered with its slot and its time. A query is answered with the replica's ID, or
/// `who` with the caller's principal.
pub(crate) struct Reporter(pub(crate) u16);

impl StateMachine for Reporter {
    fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut) {
        let text = String::from_utf8_lossy(command);
        match text.split_once(' ') {
            Some(("keep", name)) => context.keep_session(name, Duration::from_millis(100)),
            Some(("lease", name)) => context.keep_session(name, TIMEOUT),
            Some(("end", name)) => context.end_session(name),
            Some(("pad", length)) => return reply.resize(length.parse().unwrap(), 0),
            _ => {}
        }
        let sender = context.session().map_or(String::new(), |it| format!("{}: ", it.name()));
        context.emit("commands", format!("{sender}{text}").as_bytes());
        reply.extend_from_slice(format!("{} {}", context.slot.0, context.time_ns()).as_bytes());
    }

    fn query(&self, context: &Context, query: &[u8], reply: &mut BytesMut) {
        if query == b"who" {
            return reply.extend_from_slice(format!("{:?}", context.principal()).as_bytes());
        }
        if query == b"emit" {
            context.emit("commands", query);
        }
        reply.extend_from_slice(&[self.0 as u8]);
    }

    fn session_opened(&mut self, context: &Context, session: &SessionInfo) -> io::Result<()> {
        let principal = session.principal().map_or(String::new(), |name| format!(" by {name}"));
        context.emit("sessions", format!("{} opened{principal}", session.name()).as_bytes());
        Ok(())
    }

    fn session_ended(&mut self, context: &Context, it: &SessionInfo, why: Ended) -> io::Result<()> {
        context.emit("sessions", format!("{} {why:?}", it.name()).as_bytes());
        Ok(())
    }

    fn checkpoint(&self, _: u32) -> Option<CheckpointView> {
        Some(CheckpointView::new(|_| Ok(())))
    }

    fn restore(&mut self, _: &mut dyn Read, _: u32) -> io::Result<()> {
        Ok(())
    }
}

/// The addresses and the directories of a cluster.
pub(crate) struct Venue {
    peers: Vec<String>,
    pub(crate) clients: Vec<String>,
    directory: TempDir,
}

impl Venue {
    pub(crate) fn new(count: u16) -> Self {
        let mut peers = loopback_addresses(2 * count);
        Self { clients: peers.split_off(count.into()), peers, directory: TempDir::new().unwrap() }
    }

    pub(crate) fn builder(&self, node: u16) -> Builder {
        let builder = Replica::builder(node).members(&self.peers).segment_bytes(1 << 20);
        let builder = builder.clients(&self.clients[usize::from(node) - 1]);
        builder.directory(self.directory.path().join(node.to_string()))
    }

    pub(crate) fn start(&self, node: u16) -> Replica {
        self.builder(node).start(Reporter(node)).unwrap()
    }

    /// Starts all replicas, and creates the cluster if they have none.
    pub(crate) fn start_all(&self) -> Vec<Replica> {
        let replicas: Vec<_> = (1..=self.peers.len() as u16).map(|it| self.start(it)).collect();
        crate::init(&replicas[0]);
        replicas.iter().for_each(|replica| replica.ready().wait().unwrap());
        replicas
    }

    pub(crate) fn options(&self) -> ClientOptions {
        let mut options = ClientOptions::new(&self.clients);
        options.timeout = TIMEOUT;
        options
    }

    pub(crate) fn client(&self) -> Client {
        Client::with_options(self.options()).unwrap()
    }
}

/// The index of the leader.
pub(crate) fn leader(replicas: &[Replica]) -> usize {
    let leads = |it: &Replica| it.handle().leader() == Some(it.status().node);
    let mut found = None;
    until("a leader", || {
        found = replicas.iter().position(leads);
        found.is_some()
    });
    found.unwrap()
}

/// Waits for `count` events.
#[track_caller]
pub(crate) fn take(feed: &mut Feed, count: usize) -> Vec<String> {
    let mut next = || feed.wait_timeout(TIMEOUT).unwrap().expect("an event").payload;
    (0..count).map(|_| String::from_utf8(next().into()).unwrap()).collect()
}

/// The first `count` events of `topic` on `replica`.
#[track_caller]
pub(crate) fn first(replica: &Replica, topic: &str, count: usize) -> Vec<String> {
    take(&mut replica.handle().subscribe_to(topic, Position::START), count)
}

pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}
