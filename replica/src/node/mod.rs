//! [`Node`], a replica's event loop, without the thread that drives it.
//!
//! One iteration of the loop is called a turn. It collects input from the transport, the log, the
//! clock and the clients, feeds it to the consensus core, and sends the results. Records go to the
//! followers and the local log at the same time, votes go out once they are durable, and replies
//! once their slot is applied. An iteration never waits for a peer, and takes the time as an
//! argument, so the simulator can run the same code. The state machine is only ever called from a
//! [`Task`].
//!
//! `Node` only coordinates, and `turn.rs` defines the order of the steps. Each subdirectory covers
//! one subject. The components in it have private state and unit tests, and make the decisions. The
//! steps, which are methods of `Running`, have no state of their own: they pass inputs to a
//! component and carry out its decision.

mod application;
mod checkpoints;
mod environment;
mod events;
mod fast_path;
#[cfg(test)]
mod fixtures;
mod integrity;
mod log;
mod ownership;
mod parts;
mod requests;
mod retirement;
mod shutdown;
mod startup;
mod status;
mod time;
mod turn;

pub use application::Task;
pub(crate) use integrity::replay_check::ReplayCheck;
pub use requests::sessions::GROUPS_MAX;
pub use startup::error::NodeError;
pub use startup::needed_log::needed_log;

use crate::checkpoint::CheckpointSteps;
use crate::client::handle::Handle;
use crate::client::local_client::LocalClient;
use crate::client::outcome::Reason;
use crate::client::shared::Shared;
use crate::clock::Clock;
use crate::links::Scope;
use crate::options::NodeOptions;
use crate::state::state_machine::AnyStateMachine;
use crate::status::stages::Stage;
use fast_path::Path;
use parts::{Parts, Running};
use quorate_consensus::{BootstrapRecord, Message, Nanos, NodeId, Paxos};
use quorate_pmem_log::{Log, Recovered};
use quorate_transport::codec::{self, DecodeError};
use quorate_transport::{Channel, Event, Transport};
use startup::bootstrap::{Bootstrap, Candidate};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use turn::CHECK_INTERVAL;

/// The result of one event loop iteration.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Turn {
    /// Whether there was any work. If so, there may already be more.
    pub busy: bool,
    /// When the next iteration is due, unless an event arrives first.
    pub next: Nanos,
}

/// A replica. A [`crate::threads::Driver`] runs it on its own threads.
pub struct Node {
    parts: Parts,
    phase: Phase,
    /// The path of the current iteration, or of the last one.
    path: Path,
    /// Whether the last iteration left nothing to do. If so, only new input or a timer can change
    /// that, which is what makes [`Node::has_work`] cheap.
    is_settled: bool,
    /// Whether [`Node::has_work`] has just found a record, a row or a request, which the next
    /// iteration can take without polling the transport.
    has_found_input: bool,
    /// Whether [`Node::hand_over_replies`] let the last iteration skip its end.
    has_skipped_end: bool,
}

/// A replica bootstraps at most once in its data directory's lifetime, and then runs.
enum Phase {
    /// The replica is waiting for a cluster's bootstrap record. Requests wait too, or time out.
    Bootstrapping(Bootstrap),
    /// The replica is part of the cluster that this record describes.
    Running { core: Box<Paxos>, record: BootstrapRecord },
}

impl Phase {
    fn core(&self) -> Option<&Paxos> {
        match self {
            Self::Bootstrapping(_) => None,
            Self::Running { core, .. } => Some(core),
        }
    }
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let node = self.parts.env.options.internal.node;
        f.debug_struct("Node").field("node", &node).finish_non_exhaustive()
    }
}

impl Node {
    /// Creates a replica from its parts. `recovered` must come from the same call that opened
    /// `log`.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub fn new(
        options: NodeOptions,
        transport: Box<dyn Transport>,
        log: Log,
        recovered: Recovered,
        machine: Box<dyn AnyStateMachine>,
    ) -> Result<Self, NodeError> {
        let mut parts = Parts::open(options, transport, log, recovered, machine)?;
        let phase = parts.start()?;
        Ok(Self {
            parts,
            phase,
            path: Path::Full,
            is_settled: false,
            has_found_input: false,
            has_skipped_end: false,
        })
    }

    /// The interface for clients in this process.
    #[must_use]
    pub fn handle(&self) -> Handle {
        Handle::new(Arc::clone(self.shared()))
    }

    /// The consensus core, or `None` until the replica has joined a cluster.
    #[must_use]
    pub fn core(&self) -> Option<&Paxos> {
        self.phase.core()
    }

    /// The ID of the cluster, once this replica belongs to one.
    #[must_use]
    pub fn cluster(&self) -> Option<u64> {
        match &self.phase {
            Phase::Bootstrapping(_) => None,
            Phase::Running { record, .. } => Some(record.cluster),
        }
    }

    /// The transport. Tests use it to break connections.
    pub fn transport(&mut self) -> &mut dyn Transport {
        self.parts.links.transport.as_mut()
    }

    /// The checkpoint worker. Without a [`crate::threads::Driver`], the caller must step it.
    #[must_use]
    pub fn checkpoint_steps(&self) -> CheckpointSteps {
        self.parts.checkpoints.worker().clone()
    }

    /// Gives the checkpoint worker and the log's maintenance a thread each while they have work.
    pub(crate) fn drive_storage(&mut self) {
        let Parts { checkpoints, log, env, .. } = &mut self.parts;
        checkpoints.drive(env.options.checkpoint_bytes_per_second);
        log.drive(&env.options);
    }

    pub(crate) fn options(&self) -> &NodeOptions {
        &self.parts.env.options
    }

    pub(crate) fn count_park(&mut self) {
        self.parts.metrics.counters.parks += 1;
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.parts.env.shared
    }

    fn running(&mut self) -> Option<Running<'_>> {
        match &mut self.phase {
            Phase::Bootstrapping(_) => None,
            Phase::Running { core, record } => {
                Some(Running { parts: &mut self.parts, core, record })
            }
        }
    }

    /// Whether an iteration may find work. If not, the next one can wait until [`Turn::next`]. This
    /// reads one word from each ring, row and queue, and does not read the clock.
    ///
    /// If you poll with this method, you must still run an iteration every few microseconds,
    /// because the transport may only check its sockets then. Only block after an iteration that
    /// was not busy, or if [`Node::is_finished`].
    #[inline]
    pub fn has_work(&mut self) -> bool {
        let Parts { links, env, checkpoints, .. } = &mut self.parts;
        if !self.is_settled {
            return true;
        }
        // If it is the poll that receives the data, as with TCP, an iteration must begin with it.
        if links.has_hints() {
            return links.has_events()
                || links.find_input()
                || env.shared.has_requests()
                || checkpoints.worker().has_results();
        }
        self.has_found_input = links.find_input() || env.shared.has_requests();
        self.has_found_input || links.has_events() || checkpoints.worker().has_results()
    }

    /// Whether the last iteration, although it was busy, has left nothing for another to do.
    pub fn is_finished(&mut self) -> bool {
        // The transport checks for its own events when it parks.
        let Parts { metrics, env, links, checkpoints, .. } = &mut self.parts;
        self.is_settled
            && !metrics.is_report_due(env.now(), false)
            && !env.shared.stopping.load(Ordering::Relaxed)
            && !env.shared.has_requests()
            && !links.is_identification_due()
            && !links.find_input()
            && !checkpoints.worker().has_results()
    }

    /// Takes `client`'s proposals for the next iteration, and gives it the outcomes since the last
    /// call. Returns whether it has any outcomes.
    #[inline]
    pub fn exchange(&mut self, client: &mut LocalClient) -> bool {
        let Parts { inbox, env, clients, application, .. } = &mut self.parts;
        application.on_front_end_call();
        let callers = &mut clients.sessions.callers;
        if client.has_proposals() {
            self.is_settled = false;
            inbox.take_undated(client, &env.shared, callers);
            client.attach(env.shared.buffer_pool.as_ref(), env.options.unstable.batch_bytes_max);
        }

        let outcomes = &mut callers.outcomes;
        if outcomes.is_empty() {
            return !client.outcomes.is_empty();
        }
        if client.outcomes.is_empty() {
            std::mem::swap(&mut client.outcomes, outcomes);
        } else {
            client.outcomes.append(outcomes);
        }
        true
    }

    /// Takes back the outcomes that `client` has not consumed, for the next [`Node::exchange`].
    pub fn take_back(&mut self, client: &mut LocalClient) {
        let outcomes = &mut self.parts.clients.sessions.callers.outcomes;
        client.outcomes.append(outcomes);
        std::mem::swap(&mut client.outcomes, outcomes);
    }

    /// Runs one event loop iteration, including all of its tasks, on the caller's thread.
    pub fn step(&mut self, clock: Clock) -> Turn {
        let mut busy = self.begin_turn(clock);
        while let Some(mut task) = self.next_task() {
            task.run();
            self.complete(task);
            busy = true;
        }
        self.end_turn(busy)
    }

    /// Runs the first half of an iteration, up to the state machine's tasks ([`Node::next_task`]):
    /// it receives, decides and posts its writes. Returns whether there was anything to do.
    ///
    /// The tasks come afterwards, so that no vote or record has to wait for the state machine.
    pub fn begin_turn(&mut self, clock: Clock) -> bool {
        let has_jumped = self.parts.env.set_clock(clock);
        let counters = &mut self.parts.metrics.counters;
        counters.steps += 1;
        let has_proposals = self.parts.inbox.date(clock.now);
        self.parts.application.renew_budget(counters.commands_applied);
        self.parts.application.on_turn(clock.now);
        self.parts.clients.reads.renew_budget();

        let has_found_input = std::mem::take(&mut self.has_found_input);
        // Never skip the input twice in a row, or a front end that always proposes would starve it.
        let wanted = if has_proposals && self.path != Path::Proposals {
            Path::Proposals
        } else if has_found_input {
            Path::Input
        } else {
            Path::Full
        };
        let mut path = Path::Full;
        if let Some(mut running) = self.running() {
            running.read_clock(has_jumped);
            path = running.enter(wanted);
        }

        // A fast path counts as work, so the thread does not block after it. That matters, because
        // the postponed poll may consume the wake-up for a record that this iteration has not read.
        let mut busy = if path == Path::Full { self.take_all_input() } else { true };
        self.parts.take_requests();

        if let Some(mut running) = self.running() {
            if path == Path::Input && running.has_only_replies_left() {
                running.sample(&[Stage::Persisted, Stage::Voted, Stage::Committed]);
                path = Path::Replies;
            } else {
                busy |= running.send();
            }
        }
        self.path = path;
        busy
    }

    /// Processes all input and runs the timers. Returns whether there was any input.
    #[inline]
    fn take_all_input(&mut self) -> bool {
        // A postponed poll may have left events. The process may have been paused since then, so
        // the timers still need a fresh poll.
        let mut busy = self.parts.links.has_polled_events() && self.receive_events();
        // Events come before rings and rows, because they begin and end the epochs in which those
        // are valid. This step and the next one can end the bootstrap.
        busy |= self.receive_events();
        match self.running() {
            Some(mut running) => {
                busy |= running.take_input(Scope::All);
                running.run_timers();
            }
            None => self.continue_bootstrap(),
        }
        busy
    }

    /// Whether [`Node::next_task`] may return a task.
    #[inline]
    pub fn has_task(&mut self) -> bool {
        self.running().is_some_and(|running| running.has_task())
    }

    /// Returns the next task for the state machine, or `None` if there is no work or another task
    /// is running.
    #[inline]
    pub fn next_task(&mut self) -> Option<Task> {
        self.parts.application.on_front_end_return();
        let mut running = self.running().filter(Running::has_task)?;
        // The task may take long, and we could not step in for a caller that fails to relay.
        running.parts.clients.sessions.callers.end_relays();
        running.next_task()
    }

    /// Takes the state machine back after [`Task::run`], and replies to clients.
    ///
    /// # Panics
    /// If the task is not from this replica.
    pub fn complete(&mut self, task: Task) {
        self.parts.application.on_front_end_return();
        self.running().expect("only a running replica has tasks").complete(task);
    }

    /// Returns true if the caller should skip [`Node::end_turn`] and run the front end at once,
    /// because outcomes are waiting for it. What this iteration wrote has then been sent.
    ///
    /// A reply, and the proposal that often follows it, take priority over housekeeping. The next
    /// iteration catches up while that proposal is in flight, so it never skips its end.
    #[inline]
    pub fn hand_over_replies(&mut self) -> bool {
        let has_replies = !self.parts.clients.sessions.callers.outcomes.is_empty();
        self.has_skipped_end = has_replies && !self.has_skipped_end;
        if self.has_skipped_end {
            self.parts.links.transport.flush();
            self.is_settled = false;
        }
        self.has_skipped_end
    }

    /// Finishes an iteration by flushing the transport and doing the housekeeping that no commit
    /// waits for. `busy` says whether it had any work, including tasks.
    pub fn end_turn(&mut self, mut busy: bool) -> Turn {
        if self.path == Path::Replies {
            // Send only once, even if the standby thread has already ended this iteration.
            self.path = Path::Input;
            busy |= self.running().is_some_and(|mut running| running.send());
        }
        if self.shared().stopping.load(Ordering::Acquire) {
            busy |= self.continue_stop();
        }
        // Do this last, so that one system call per peer carries everything this iteration
        // produced.
        let has_events = self.parts.links.finish_turn();
        busy |= has_events;

        let now = self.parts.env.now();
        let mut timeout = Nanos::MAX;
        if let Some(mut running) = self.running() {
            running.sample(&[Stage::Shipped]);
            // A lease read needs a clock reading from after its arrival. The core asks for one with
            // a timeout 1 ns ahead, so the next iteration must follow at once.
            timeout = running.core.poll_timeout();
            busy |= timeout <= now + Nanos(1);
            self.is_settled = !has_events && running.is_settled();
        }
        let relay_deadline = self.parts.finish_relays().unwrap_or(Nanos::MAX);

        // Publish the status before choosing the next wake-up, because a change in it must keep a
        // quiescent replica awake.
        self.report(busy);
        let next = self.running().map_or(now + CHECK_INTERVAL, |it| it.next_turn(timeout));
        Turn { busy, next: next.min(relay_deadline) }
    }

    /// Processes the transport's events, and returns whether there were any.
    fn receive_events(&mut self) -> bool {
        let busy = self.parts.links.poll_events();
        if busy {
            let mut events = self.parts.links.take_events();
            for event in events.drain(..) {
                self.on_event(event);
            }
            self.parts.links.reuse(events);
        }

        let Parts { links, log, ownership, .. } = &mut self.parts;
        if !links.is_identification_due() {
            return busy;
        }
        let application = ownership.for_handshakes();
        match (&self.phase, &log.recovered().identity.bootstrap_record) {
            (phase, Some(document)) => links.identify(phase.core(), |data_channel| {
                let (document, application) = (document.clone(), application.clone());
                Message::BootstrapRecord { data_channel, document, application }
            }),
            (Phase::Bootstrapping(bootstrap), None) => {
                links.identify(None, |_| bootstrap.identification(application.clone()));
            }
            (Phase::Running { .. }, None) => {}
        }
        busy
    }

    #[inline(never)]
    fn on_event(&mut self, event: Event) {
        let Parts { links, env, clients, checkpoints, .. } = &mut self.parts;
        let now = env.now();
        match event {
            Event::LinkUp { peer, channel: Channel::Data, incarnation } => {
                tracing::info!(%peer, %incarnation, "data channel up");
                links.on_data_channel_up(now, peer, incarnation);
                if let Phase::Running { core, .. } = &mut self.phase {
                    core.on_link_up(now, peer);
                }
            }
            Event::LinkUp { peer, channel: Channel::Control, incarnation } => {
                links.on_control_channel_up(now, peer, incarnation);
                clients.sessions.on_new_connection(peer, now);
                checkpoints.fetch_mut().on_new_connection(peer, now);
            }
            Event::LinkDown { peer, channel, reason } => {
                tracing::info!(%peer, %channel, reason, "channel down");
                if links.on_channel_down(peer, channel) {
                    self.on_channel_down(peer, channel);
                }
            }
            Event::Control { peer, message } => match codec::decode(message) {
                Ok(message) => self.on_message(peer, message),
                Err(error) => {
                    tracing::warn!(
                        %peer, %error,
                        "received an invalid control message; resetting the connection"
                    );
                    if matches!(error, DecodeError::Checksum | DecodeError::ValueChecksum(_)) {
                        links.transport.report_corruption(peer, "a message is corrupt");
                    }
                    links
                        .transport
                        .reset(peer, &format!("received an invalid control message: {error}"));
                }
            },
            Event::Written { peer, region } => links.on_written(peer, region),
            Event::Receiving { peer, channel } => {
                if let Phase::Running { core, .. } = &mut self.phase
                    && links.is_identified(peer)
                {
                    core.on_receiving(now, peer, channel == Channel::Control);
                    self.parts.on_receiving(peer, channel);
                }
            }
            Event::Completed { peer, through, .. } => {
                if let Phase::Running { core, .. } = &mut self.phase {
                    links.on_completed(core, peer, through);
                }
            }
            Event::UnknownPeer { peer, address } => self.on_unknown_peer(peer, address),
            Event::Recovered { peer, lost, successor } => {
                if let Some(mut running) = self.running().filter(|it| it.record.cluster == lost) {
                    running.on_successor_found(peer, successor);
                }
            }
        }
    }

    fn on_channel_down(&mut self, peer: NodeId, channel: Channel) {
        let Parts { links, env, .. } = &mut self.parts;
        match (&mut self.phase, channel) {
            (Phase::Bootstrapping(bootstrap), Channel::Control) => bootstrap.on_down(peer),
            (Phase::Bootstrapping(_), Channel::Data) => links.close_ring(None, peer, env.now()),
            (Phase::Running { .. }, Channel::Control) => {}
            (Phase::Running { core, .. }, Channel::Data) => {
                // Read the ring first, because its records may have been counted as votes (rule
                // B4).
                links.close_ring(Some(core), peer, env.now());
                core.on_link_down(env.now(), peer);
            }
        }

        if let Phase::Running { core, .. } = &mut self.phase
            && links.is_disconnected(peer)
        {
            core.on_disconnected(env.now(), peer);
        }
    }

    fn on_message(&mut self, from: NodeId, message: Message) {
        match message {
            Message::Fresh { incarnation, origin, source, protocol, application } => {
                if let Some(version) = self.accept_application(from, &application) {
                    self.on_fresh(
                        from,
                        Candidate { incarnation, origin, source, protocol, version },
                    );
                }
            }
            Message::Init { cluster } => self.create_cluster(cluster),
            Message::BootstrapRecord { data_channel, document, application } => {
                if self.accept_application(from, &application).is_some() {
                    self.on_bootstrap_record(from, data_channel, document);
                }
            }
            Message::Lineage(theirs) => {
                if let Some(mut running) = self.running() {
                    running.on_lineage(from, &theirs);
                }
            }
            Message::ClientAddress { address } => {
                self.parts.links.on_client_address(from, &address)
            }
            Message::Goodbye { reason, .. } => {
                let reason = crate::text::escape(&String::from_utf8_lossy(&reason));
                tracing::error!(peer = %from, %reason, "the peer rejected this replica");
            }
            message => match self.running() {
                Some(mut running) => running.on_message(from, message),
                None => {
                    tracing::debug!(
                        peer = %from,
                        "ignored a message because this replica has not joined a cluster yet"
                    )
                }
            },
        }
    }

    /// Fails all requests when the replica's thread exits.
    pub(crate) fn stop(&mut self) {
        if let Some(mut running) = self.running() {
            running.follow_activation();
            running.record_replies();
        }
        let Parts { clients, checkpoints, inbox, env, .. } = &mut self.parts;
        clients.fail_all(&Reason::Stopped);
        if let Some(request) = clients.members.take() {
            request.fail(Reason::Stopped);
        }
        // A dropped reply is an unknown outcome.
        clients.limit = None;
        clients.activation = None;
        if let Phase::Bootstrapping(bootstrap) = &mut self.phase {
            bootstrap.fail_init_requests(&Reason::Stopped);
        }
        checkpoints.worker().stop();
        let callers = &mut clients.sessions.callers;
        callers.on_stop();
        inbox.reject_where(|_| Some(Reason::Stopped), &env.shared.quota, callers);
        env.shared.reject_queued();
    }
}
