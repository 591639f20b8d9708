//! The simulated world of one run. It owns the clock and the event queue, and steps the replicas.
//!
//! State that only one feature needs belongs in that feature's own struct, such as [`Elections`] or
//! [`Upgrades`]. A method of [`World`] is for work that spans several of them.

use crate::application::attempt;
use crate::backup::Backups;
use crate::budget::Budget;
use crate::checks::{Checks, Subject};
use crate::clients::{Clients, ReplicaState};
use crate::cluster::Machines;
use crate::coverage::{Coverage, Scenario, note_checkpoints};
use crate::elections::Elections;
use crate::event::EventQueue;
use crate::expiry;
use crate::init::InitRequests;
use crate::machine::Ledger;
use crate::medium::Survival;
use crate::network::{Net, QUEUE_BYTES_MAX};
use crate::operator::Operator;
use crate::overload::{self, Burst};
use crate::passive::PassiveVotes;
use crate::plan::PlannedFault;
use crate::process::Replica;
use crate::random::{Random, Stream, mix};
use crate::remote::Remote;
use crate::run::Tally;
use crate::schedule::FaultSchedule;
use crate::shape::{MS, Shape};
use crate::subscriber::LocalSubscriber;
use crate::successor::Former;
use crate::tasks::SlowTask;
use crate::transport::SharedNet;
use crate::upgrades::Upgrades;
use parking_lot::Mutex;
use quorate_consensus::trace::Trace;
use quorate_consensus::{Ballot, Buggify, RoleName, Slot};
use quorate_pmem_log::StorageBackend;
use quorate_replica::PortRequests;
use std::collections::VecDeque;
use std::sync::Arc;

pub(crate) use crate::event::WorldEvent;

/// A run with more events than this is considered stuck. The limit is high because, when writes
/// land a few bytes at a time, twenty shards or seven replicas with short timers need more than
/// three million events.
pub(crate) const EVENTS_MAX: u64 = 10_000_000;
/// Mean number of turns between two disk checks.
const PROBE_EVERY: u64 = 400;

pub(crate) struct World {
    pub(crate) seed: u64,
    /// The shape drawn from the seed.
    pub(crate) shape: Shape,
    pub(crate) faults: FaultSchedule,
    /// Current time in nanoseconds.
    pub(crate) now: u64,
    pub(crate) queue: EventQueue,
    /// Where the cores record their steps.
    pub(crate) steps: Trace,
    pub(crate) net: SharedNet,
    pub(crate) replicas: Vec<Replica>,
    /// Commands as first applied.
    pub(crate) ledger: Arc<Mutex<Ledger>>,
    /// The clients.
    pub(crate) clients: Clients,
    pub(crate) burst: Burst,
    /// The invariants.
    pub(crate) checks: Checks,
    /// Injected and observed faults.
    pub(crate) coverage: Coverage,
    /// Hash of all events.
    pub(crate) hash: u64,
    /// The first violation.
    pub(crate) violation: Option<String>,
    /// One line per event, if tracing is on.
    pub(crate) trace: Option<VecDeque<String>>,
    /// Replicas healed for the liveness phase. Empty before it.
    pub(crate) core: Vec<usize>,
    pub(crate) passive_votes: PassiveVotes,
    elections: Elections,
    pub(crate) tally: Tally,
    pub(crate) backups: Backups,
    /// The cluster that the operator has replaced.
    pub(crate) former: Option<Former>,
    pub(crate) random: Random,
    pub(crate) client_random: Random,
    /// The remote clients. One is `None` while it acts.
    pub(crate) remotes: Vec<Option<Remote>>,
    pub(crate) subscribers: Vec<LocalSubscriber>,
    /// The state machines, if the caller supplies its own.
    pub(crate) machines: Option<Machines>,
    /// Whether an operator has asked to set replicated time back.
    pub(crate) was_time_reset: bool,
    /// Fault injection points in the code under test.
    pub(crate) buggify: Buggify,
    /// The operator that changes the members.
    pub(crate) operator: Operator,
    pub(crate) init_requests: InitRequests,
    pub(crate) upgrades: Upgrades,
    /// The number of processes started so far.
    epochs: u64,
}

impl World {
    /// Creates the world and schedules the start of all initial members.
    #[must_use]
    pub(crate) fn new(seed: u64, shape: Shape, plan: Vec<PlannedFault>, trace: bool) -> Self {
        let net = Net::new(shape.nodes, shape.net.clone(), Random::split(seed, Stream::Network));
        let replicas = (0..shape.nodes).map(|index| Replica::new(index, &shape)).collect();
        let mut world = Self {
            seed,
            clients: Clients::new(&shape, trace),
            burst: Burst::default(),
            faults: FaultSchedule::default(),
            passive_votes: PassiveVotes::default(),
            elections: Elections::default(),
            tally: Tally::default(),
            backups: Backups::default(),
            former: None,
            net: Arc::new(Mutex::new(net)),
            replicas,
            now: 0,
            steps: Trace::default(),
            ledger: Arc::default(),
            checks: Checks::default(),
            coverage: Coverage::default(),
            hash: mix(seed),
            violation: None,
            trace: trace.then(VecDeque::new),
            core: Vec::new(),
            random: Random::split(seed, Stream::World),
            client_random: Random::split(seed, Stream::Clients),
            remotes: Vec::new(),
            subscribers: Vec::new(),
            machines: None,
            was_time_reset: false,
            buggify: Buggify::new(Random::split(seed, Stream::Buggify).word(), shape.buggify),
            operator: Operator::new(Random::split(seed, Stream::Operator)),
            init_requests: InitRequests::new(Random::split(seed, Stream::InitRequests)),
            upgrades: Upgrades::new(Random::split(seed, Stream::Rollout), shape.nodes),
            queue: EventQueue::default(),
            epochs: 0,
            shape,
        };

        world.buggify.reply_budget = world.shape.reply_budget;
        for node in 0..world.shape.initial_members {
            let at = world.random.below(20 * MS);
            world.queue.schedule(at, WorldEvent::Restart(node));
        }
        world.queue.schedule(0, WorldEvent::Init);

        world.start_remote_clients();
        if world.shape.members.is_some() {
            world.queue.schedule(200 * MS, WorldEvent::Operate);
        }
        if world.shape.runs_upgrades() {
            world.queue.schedule(200 * MS, WorldEvent::Upgrade);
        }
        for client in 0..world.clients.all.len() {
            let at = world.client_random.below(100 * MS);
            world.queue.schedule(at, WorldEvent::Client(client));
        }

        if world.shape.disaster || world.random.percent(10) && !world.shape.load.is_calm {
            world.queue.schedule(300 * MS, WorldEvent::Backup);
        }
        Burst::schedule(&world.shape.load, &mut world.queue);
        for planned in plan {
            let PlannedFault { at, until, .. } = planned;
            let index = world.faults.add(planned);
            world.queue.schedule(at, WorldEvent::Begin(index));
            world.queue.schedule(until, WorldEvent::End(index));
        }
        world
    }

    /// The fault budget as it stands now.
    pub(crate) fn budget(&self) -> Budget<'_> {
        Budget {
            shape: &self.shape,
            replicas: &self.replicas,
            members: &self.checks.members,
            requested: self.operator.requested(),
            net: &self.net,
            has_durable_machines: self.has_durable_machines(),
        }
    }

    /// Processes events up to `until`, or up to a violation.
    pub(crate) fn run_until(&mut self, until: u64) {
        while self.violation.is_none() {
            let Some((at, what)) = self.queue.pop_until(until) else { break };
            self.now = self.now.max(at);
            if self.queue.processed() > EVENTS_MAX {
                self.fail(format!("the run did not finish within {EVENTS_MAX} events"));
            }
            self.on_event(what);
        }
        self.now = self.now.max(until);
    }

    fn on_event(&mut self, what: WorldEvent) {
        match what {
            WorldEvent::Step(node) => {
                if self.replicas[node].step_at == self.now {
                    self.replicas[node].step_at = u64::MAX;
                    self.step(node);
                }
            }
            WorldEvent::Sync { node, epoch } => {
                let Some(process) = self.replicas[node].process_of(epoch) else { return };
                if let Err(what) = process.finish_sync(&self.shape) {
                    self.fail(what);
                }
                let replica = &mut self.replicas[node];
                replica.schedule_sync(self.now, &self.shape, &mut self.random, &mut self.queue);
                self.wake(node);
            }
            WorldEvent::Checkpoint { node, epoch } => {
                let Some(process) = self.replicas[node].process_of(epoch) else { return };
                process.finish_checkpoint_step();
                let replica = &mut self.replicas[node];
                replica.schedule_checkpoint(
                    self.now,
                    &self.shape,
                    &mut self.random,
                    &mut self.queue,
                );
                self.wake(node);
            }
            WorldEvent::Net(event) => {
                let net = Arc::clone(&self.net);
                let mut net = net.lock();
                net.now = self.now;
                net.on_event(event);
                self.after_net(&mut net);
            }
            WorldEvent::Begin(index) => self.begin_fault(index),
            WorldEvent::End(index) => self.end_fault(index),
            WorldEvent::Flap { index, opens } => self.flap(index, opens),
            WorldEvent::Client(client) => self.client(client),
            WorldEvent::Burst => overload::continue_burst(self),
            WorldEvent::Restart(node) => self.restart(node),
            WorldEvent::CheckReturn(index) => self.check_return(index),
            WorldEvent::Remote { index, is_tick } => self.step_remote(index, is_tick),
            WorldEvent::Subscribers => self.step_local_subscribers(),
            WorldEvent::Init if self.init_requests.has_cluster() && !self.core.is_empty() => {}
            WorldEvent::Init => {
                let Self { init_requests, now, shape, replicas, queue, .. } = self;
                if let Some(node) = init_requests.send(*now, shape, replicas, queue) {
                    self.wake(node);
                }
            }
            WorldEvent::Upgrade => self.continue_rollout(),
            WorldEvent::Backup => self.continue_backup(),
            WorldEvent::Operate => self.operate(),
            WorldEvent::CheckLeader(ballot) => self.check_leader(ballot),
        }
    }

    /// Returns a unique number for one run of a process.
    pub(crate) fn next_epoch(&mut self) -> u64 {
        self.epochs += 1;
        self.epochs
    }

    /// Changes the network and schedules the resulting events.
    pub(crate) fn with_net(&mut self, action: impl FnOnce(&mut Net)) {
        let net = Arc::clone(&self.net);
        let mut net = net.lock();
        net.now = self.now;
        action(&mut net);
        self.after_net(&mut net);
    }

    fn after_net(&mut self, net: &mut Net) {
        for (at, event) in net.due.drain(..) {
            self.queue.schedule(at.max(self.now), WorldEvent::Net(event));
        }
        for written in net.written.drain(..) {
            self.passive_votes.note_write(written, &self.replicas[written.to]);
        }
        self.passive_votes.settle(&self.replicas, &mut self.checks);
        for node in std::mem::take(&mut net.wakes) {
            if self.replicas[node].paused {
                self.coverage.inject_and_observe(Scenario::WritesToPausedProcess);
            }
            self.wake(node);
        }
    }

    /// Schedules a turn of the replica.
    pub(crate) fn wake(&mut self, node: usize) {
        let turn = self.random.exponential(self.shape.turn_mean) * self.replicas[node].slow;
        self.step_by(node, self.now + turn);
    }

    fn step_by(&mut self, node: usize, at: u64) {
        let replica = &mut self.replicas[node];
        if replica.process.is_some() && !replica.paused && at < replica.step_at {
            replica.step_at = at;
            self.queue.schedule(at, WorldEvent::Step(node));
        }
    }

    fn step(&mut self, node: usize) {
        let rate = self.shape.rates[node];
        let clock = self.replicas[node].clock(self.now, rate);
        if self.replicas[node].paused {
            return;
        }

        let stale = self.replicas[node].stale_clock.take();
        if stale.is_some() {
            self.coverage.observe(Scenario::PauseWithStaleClock);
        }
        let clock = stale.unwrap_or(clock);

        let Replica { process: Some(process), callbacks, .. } = &mut self.replicas[node] else {
            return;
        };
        self.net.lock().now = self.now;
        // A stale clock reading means that the turn has already begun, so it cannot be skipped.
        let skipped = process.tasks.skip(&mut process.node, clock).filter(|_| stale.is_none());
        let turn = match skipped {
            Some(turn) => Ok((turn, SlowTask::None)),
            None => attempt(|| {
                process.tasks.turn(&mut process.node, clock, self.now, &self.shape, callbacks)
            }),
        };
        let task_end = process.tasks.end().unwrap_or(u64::MAX);
        self.with_net(|_| {});
        let (turn, slow_task) = match turn {
            Ok(turn) => turn,
            Err(panic) => return self.fail(format!("panic: replica {}: {panic}", node + 1)),
        };
        match slow_task {
            SlowTask::Began => self.coverage.inject(Scenario::SlowTask),
            SlowTask::Continued => self.coverage.observe(Scenario::SlowTask),
            SlowTask::None | SlowTask::Ended => {}
        }

        match skipped {
            Some(_) => self.coverage.inject_and_observe(Scenario::SkippedIteration),
            None if self.replicas[node].is_copy => {}
            None if self.replicas[node].is_former => {
                if let Some(former) = &mut self.former
                    && let Err(what) = former.check_turn(&mut self.replicas[node], &self.shape)
                {
                    self.fail(format!("{what} (replica {} of the old cluster)", node + 1));
                }
            }
            None => self.observe(node),
        }

        if self.replicas[node].medium.control().is_dead() {
            let (survival, back_at) = self.replicas[node]
                .planned_crash
                .take()
                .unwrap_or((Survival::Subset, self.now + MS));
            self.log(|| format!("replica {} crashes in the middle of a turn", node + 1));
            self.coverage.observe(Scenario::CrashBeforeSync);
            let crash_scenario = self.replicas[node].medium.control().crash_scenario();
            self.crash(node, survival);
            if let Some(scenario) = crash_scenario {
                self.coverage.inject(scenario);
                self.replicas[node].crash_scenarios = vec![scenario];
            }
            self.queue.schedule(back_at.max(self.now + 1), WorldEvent::Restart(node));
            return;
        }

        if self.replicas[node].process.as_ref().is_some_and(|it| it.node.is_ready_to_stop()) {
            return self.finish_stop(node);
        }

        self.exchange(node);
        self.poll_clients(node);
        self.burst.poll(self.now, &mut self.clients);
        self.poll_operator(node);
        if self.shape.is_service
            && !self.replicas[node].is_former
            && let Some(process) = &mut self.replicas[node].process
        {
            let read = process.poll_service(node, &mut self.clients.epochs, &self.ledger.lock());
            match read {
                Ok(count) => self.tally.followed_commands += count,
                Err(what) => self.fail(format!("{what} (replica {})", node + 1)),
            }
        }
        self.poll_remotes(node);

        let replica = &mut self.replicas[node];
        replica.schedule_sync(self.now, &self.shape, &mut self.random, &mut self.queue);
        replica.schedule_checkpoint(self.now, &self.shape, &mut self.random, &mut self.queue);
        if self.replicas[node].process.is_none() {
            return;
        }

        let next = if turn.busy {
            let mean = self.shape.turn_mean * self.replicas[node].slow;
            self.now + 1 + self.random.exponential(mean)
        } else {
            self.replicas[node].world_time(turn.next, rate).max(self.now + 1)
        };
        self.step_by(node, next.min(task_end.max(self.now + 1)));
    }

    fn observe(&mut self, node: usize) {
        self.passive_votes.settle(&self.replicas, &mut self.checks);
        if let Err(what) = self.init_requests.check_cluster(&mut self.replicas[node]) {
            self.fail(what);
        }
        // A replica that finds its directory rolled back continues as another disk (rule A11).
        let core = self.replicas[node].subject().map(|subject| subject.core);
        let Some(own) = core.map(|core| core.row(core.node())) else { return };
        self.replicas[node].incarnation = Some(own.incarnation);
        let Some(subject) = self.replicas[node].subject() else { return };
        let Some(process) = &self.replicas[node].process else { return };

        let mut seen = process.seen;
        let was = seen;
        self.checks.note_vote(&subject, &mut seen);

        let core = subject.core;
        let state = core.commit_slot().0 << 20 ^ core.promised().pack() ^ subject.digest;
        self.hash = mix(self.hash ^ mix(state ^ self.now << 8 ^ node as u64));

        // A replica has repaired its log when it holds every slot that it voted for, or when it
        // follows a leader above the ballot of its newest vote.
        let early = self.replicas[node].corrupted.filter(|_| core.votes()).is_some_and(|sent| {
            let (ballot, slot) = sent;
            let followed = core.leader_ballot().unwrap_or(Ballot::ZERO).max(core.vote().0);
            core.commit_slot().max(core.last_slot()) < slot && followed <= ballot
        });

        let dead = self.replicas[node].medium.control().is_dead();
        if !core.holds_lease() {
            self.elections.note_no_lease(node, &mut self.coverage);
        }

        let epoch = subject.epoch;
        let followed = core.leader_ballot();
        let led = self.checks.leaderships();
        let role = core.role();
        let leads = core.is_leader();
        let promised = core.promised().pack();
        let commit = core.commit_slot();
        let leading = if leads { core.ballot().pack() } else { 0 };
        let unnamed = core.votes() && !is_named(&subject);

        if let Some(ballot) = followed.filter(|_| leads && core.has_committed_barrier()) {
            let barriers = &mut self.ledger.lock().journal.barriers;
            barriers.entry(ballot).or_insert((was.commit().0 + 1, commit.0));
        }

        let sent = process.spy.lock().row_promised.take();
        let hidden = sent.filter(|sent| *sent != core.promised() && !dead);
        let hidden = hidden
            .map(|sent| format!("A6: a row has promise {sent} instead of {}", core.promised()));

        let checked =
            if dead { Ok(()) } else { self.checks.after_turn(&subject, &mut seen, &self.shape) };
        let checked = checked.and(hidden.map_or(Ok(()), Err));
        let checked = checked.and_then(|()| self.check_leases(node));
        let checked = checked.and_then(|()| expiry::check_time(self));

        let line = (self.trace.is_some() && format!("{was:?}") != format!("{seen:?}"))
            .then(|| format!("replica {} is {:?}, {seen:?}", node + 1, core.role()));
        if let Some(process) = &mut self.replicas[node].process {
            process.seen = seen;
        }

        // That leader may fail before the repair is durable.
        self.replicas[node].corrupted.take_if(|(ballot, _)| followed > Some(*ballot));
        self.net.lock().note_ballots(node, promised, leading);
        self.note_role(node, role, commit, led);
        if let Some(line) = line {
            self.log(|| line);
        }

        // Check the ledger first, because its message identifies the command.
        let violation = self.ledger.lock().violation.clone();
        if let Some(what) = violation {
            self.fail(format!("{what} (replica {}, epoch {epoch})", node + 1));
        }
        if let Err(what) = checked {
            self.fail(format!("{what} (replica {}, epoch {epoch})", node + 1));
        }
        if early {
            self.fail(format!("amnesia: replica {} votes before it is repaired", node + 1));
        }
        if unnamed {
            self.fail(format!(
                "amnesia: replica {} lost votes but may vote (epoch {epoch})",
                node + 1
            ));
        }

        self.note_repair(node);
        if leads && commit > was.commit() && self.faults.fail_on_commit.is_some() && !dead {
            self.maybe_fail_after_commit(node, commit);
        }
        if leads && commit > was.commit() && !dead {
            self.maybe_reset_nic(node);
        }

        if self.random.below(PROBE_EVERY) == 0 {
            let waiting = self.net.lock().queued_bytes();
            if waiting > QUEUE_BYTES_MAX {
                self.fail(format!("I15: {waiting} bytes are queued in one direction of a channel"));
            }
            self.probe(node);
        }
    }

    /// Checks that no other replica becomes leader while a leader may still serve lease reads
    /// (rules R7, R8). Any other leader needs a promise from a member that granted the lease, and
    /// that member promises only once the lease has expired on all clocks or has been given up.
    fn check_leases(&self, node: usize) -> Result<(), String> {
        let Some(subject) = self.replicas[node].subject().filter(|_| self.shape.lease > 0) else {
            return Ok(());
        };
        if !subject.core.is_leader() {
            return Ok(());
        }
        let ballot = subject.core.ballot();
        for replica in self.replicas.iter().filter(|replica| replica.index != node) {
            let Some(other) = replica.subject() else { continue };
            let clock = replica.clock(self.now, self.shape.rates[replica.index]);
            let holds = other.core.lease_until().is_some_and(|until| clock.now < until);
            if holds && other.core.ballot() < ballot {
                let older = other.core.ballot();
                return Err(format!("R7: {ballot} leads while {older} has a lease"));
            }
        }
        Ok(())
    }

    /// Counts the scenarios about elections. `led` is the number of elections before this turn.
    fn note_role(&mut self, node: usize, role: RoleName, commit: Slot, led: u64) {
        if role == RoleName::Candidate {
            let is_lagging = commit.0 < self.checks.committed;
            if self.elections.note_candidate(node, is_lagging, &mut self.coverage) {
                self.note_candidate(node);
            }
            return;
        }

        if self.checks.leaderships() > led {
            self.elections.note_elected(node, &mut self.coverage);
            for other in self.replicas.iter().filter_map(Replica::subject) {
                if self.shape.lease > 0 && other.node != node && other.core.is_leader() {
                    self.elections.note_old_leader(other.node, &mut self.coverage);
                }
            }
        }
        self.elections.end_campaign(node);
    }

    fn probe(&mut self, node: usize) {
        let replica = &self.replicas[node];
        let Some(process) = &replica.process else { return };
        if !self.is_disk_checked(node)
            || replica.medium.control().is_dead()
            || self.shape.profile.kind == StorageBackend::Memory
        {
            return;
        }
        let spy = Arc::clone(&process.spy);
        let medium = Arc::clone(&replica.medium);
        let probed =
            self.checks.probe(node, &self.shape, &medium, &spy.lock(), replica.was_corrupt);
        if let Err(what) = probed {
            self.fail(format!("{what} (replica {}, its disk)", node + 1));
        }
    }

    /// Runs the front end of `node`: submits a new local proposal, and delivers outcomes.
    fn exchange(&mut self, node: usize) {
        let Some(process) = &mut self.replicas[node].process else { return };
        for proposal in self.clients.local_proposals.drain(..) {
            process.front_end.propose(proposal);
            self.coverage.inject(Scenario::LocalProposal);
        }
        match process.front_end.exchange(&mut process.node) {
            Ok(true) => self.coverage.observe(Scenario::LocalProposal),
            Ok(false) => {}
            Err(what) => self.fail(format!("replica {}: {what}", node + 1)),
        }
    }

    fn poll_clients(&mut self, node: usize) {
        let ledger = Arc::clone(&self.ledger);
        let stamp_ms = self.replicas[node].process.as_ref().map_or(0, |it| it.handle.stamp_ms());
        let free = self.clients.poll(node, stamp_ms, &ledger.lock());
        self.after_clients(free);
    }

    pub(crate) fn after_clients(&mut self, free: Vec<usize>) {
        for client in free {
            let think = self.client_random.exponential(self.shape.think_mean);
            self.queue.schedule(self.now + think, WorldEvent::Client(client));
        }
        if let Some(trace_lines) = &mut self.clients.trace_lines {
            for line in std::mem::take(trace_lines) {
                self.log(|| line);
            }
        }
        if let Some(what) = self.clients.violation.clone() {
            self.fail(what);
        }
    }

    fn client(&mut self, client: usize) {
        if self.clients.is_stopped || self.clients.requests >= self.shape.requests_max {
            return;
        }
        let node = self.clients.all[client].node;
        let Some(process) = &self.replicas[node].process else {
            let wait = self.client_random.exponential(20 * MS);
            return self.queue.schedule(self.now + wait, WorldEvent::Client(client));
        };
        let handle = process.handle.clone();
        let at = self.replica_state(node);
        self.clients.own_records = self.replicas[node].medium.newest_records();
        self.clients.own_records.extend_from_slice(&self.net.lock().newest_record);
        // Commands only share a batch if they arrive between two iterations, so a replica's clients
        // often send at the same moment.
        let are_together = self.client_random.percent(40);
        for other in 0..self.clients.all.len() {
            if other == client || are_together && self.clients.all[other].node == node {
                self.clients.send_random(other, &handle, &self.shape, &mut self.client_random, at);
            }
        }
        self.exchange(node);
        self.after_clients(Vec::new());
        self.wake(node);
        // A request that is rejected at once has its answer already.
        self.poll_clients(node);
    }

    /// State of a replica when a client sends it a request.
    fn replica_state(&self, node: usize) -> ReplicaState {
        let Some(subject) = self.replicas[node].subject() else { return ReplicaState::default() };
        let core = subject.core;
        ReplicaState {
            deposed: core.is_leader() && self.is_deposed(node, core.ballot()),
            behind: core.applied_slot().0 < self.checks.committed,
            // One of the clocks always runs exactly at the drift bound.
            leased: core.is_leader() && core.holds_lease(),
        }
    }

    fn is_deposed(&self, node: usize, ballot: Ballot) -> bool {
        let others = self.replicas.iter().filter(|replica| replica.index != node);
        let mut cores = others.filter_map(Replica::subject);
        cores.any(|subject| subject.core.promised() > ballot)
    }

    /// Crashes the process. `survival` selects the unsynced data that remains.
    pub(crate) fn crash(&mut self, node: usize, survival: Survival) {
        let Some(process) = self.replicas[node].process.take() else { return };
        let power = survival != Survival::Everything;
        note_checkpoints(&mut self.coverage, &process.node);
        self.save_configurations(node, &process);

        let checkpoints = process.node.status().checkpoints;
        if checkpoints.taking_bytes.is_some() {
            self.coverage.inject(Scenario::CrashDuringCheckpoint);
            self.replicas[node].crash_scenarios.push(Scenario::CrashDuringCheckpoint);
        }

        if power && process.syncing && self.random.percent(60) {
            // The sync thread was in the middle of a step.
            let medium = &self.replicas[node].medium;
            medium.control().kill_after(self.random.below(4));
            process.steps.step();
            self.coverage.inject(Scenario::CrashBeforeSync);
            self.coverage.observe(Scenario::CrashBeforeSync);
        }

        if power && process.checkpointing && self.random.percent(60) {
            // The checkpoint worker was writing or installing a checkpoint.
            let medium = &self.replicas[node].medium;
            medium.control().kill_after(self.random.below(6));
            process.checkpoints.step();
        }
        if power {
            crate::service::lose_unsynced(&self.replicas[node].storage);
        }

        self.replicas[node].medium.control().kill();
        {
            let spy = process.spy.lock();
            let (sent, vote) = &mut self.replicas[node].sent;
            *sent = (*sent).max(spy.promised);
            *vote = (*vote).max(spy.vote);
            self.tally.empty_answers += spy.empty_answers;
        }

        drop(process);
        self.with_net(|net| net.stop(node));

        let medium = self.replicas[node].medium.after_crash(survival, &mut self.random);
        self.replicas[node].medium = medium;
        self.replicas[node].step_at = u64::MAX;
        self.replicas[node].paused = false;
        self.replicas[node].stale_clock = None;
        self.elections.note_crash(node);

        let free = self.clients.on_crash(node);
        self.after_clients(free);

        self.log(|| {
            format!("replica {} crashed ({survival:?} of its unsynced bytes remain)", node + 1)
        });
    }
}

/// Whether a configuration in a replica's log lists that replica, with its storage incarnation, as
/// a voter.
fn is_named(subject: &Subject<'_>) -> bool {
    let mut known = subject.core.configurations().iter();
    known.any(|(_, configuration)| configuration.voters.contains(&subject.member))
}

impl std::fmt::Debug for World {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("World").field("now", &self.now).finish_non_exhaustive()
    }
}
