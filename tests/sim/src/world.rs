//! The simulated world of one run. It owns the clock and the event queue, and steps the replicas.

use crate::application::attempt;
use crate::backup::{Backup, Download};
use crate::checks::{Checks, Subject};
use crate::clients::{Clients, ReplicaState};
use crate::cluster::Machines;
use crate::coverage::{Coverage, Scenario, note_checkpoints};
use crate::event::Scheduled;
use crate::machine::Ledger;
use crate::medium::Survival;
use crate::network::{Net, QUEUE_BYTES_MAX, Written};
use crate::operator::Operator;
use crate::overload::Burst;
use crate::plan::PlannedFault;
use crate::process::Replica;
use crate::random::{Random, Stream, mix, percent};
use crate::remote::Remote;
use crate::run::Remedy;
use crate::shape::{MS, Shape};
use crate::successor::Former;
use crate::tasks::SlowTask;
use crate::transport::SharedNet;
use crate::upgrades::Upgrades;
use parking_lot::Mutex;
use quorate_consensus::trace::Trace;
use quorate_consensus::{Ballot, Buggify, RoleName, Slot};
use quorate_pmem_log::StorageBackend;
use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap, VecDeque};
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
    /// The fault plan.
    pub(crate) plan: Vec<PlannedFault>,
    /// Current time in nanoseconds.
    pub(crate) now: u64,
    /// Number of events so far.
    pub(crate) events: u64,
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
    /// Whether clients send requests.
    pub(crate) clients_active: bool,
    /// By fault: number of committed slots when it began.
    pub(crate) committed_before: Vec<u64>,
    /// By fault: whether it has ended.
    pub(crate) ended: Vec<bool>,
    /// By partition: the leader when it began, unless that one is isolated.
    pub(crate) leader_before: Vec<Option<usize>>,
    /// The fault that waits for a commit of the leader.
    pub(crate) fail_on_commit: Option<usize>,
    /// The fault that resets a NIC at a commit.
    pub(crate) reset_on_commit: Option<usize>,
    /// Ring records that may become votes, with the process run of the ring's owner.
    pub(crate) written: Vec<(Written, u64)>,
    /// Votes that were in a ring before they were in a log.
    pub(crate) passive_votes: u64,
    /// Commands that took effect through a `Leadership`.
    pub(crate) fenced_commands: u64,
    /// Commands that processes have read from their logs.
    pub(crate) followed_commands: u64,
    /// Current candidates, as a bit set, and whether there were two at once since the last
    /// election.
    candidates: u64,
    duel: bool,
    /// What the operator has done to end the faults.
    pub(crate) remedies: BTreeSet<Remedy>,
    /// The newest backup, and the one in progress.
    pub(crate) backup: Option<Backup>,
    pub(crate) download: Option<Download>,
    /// The cluster that the operator has replaced.
    pub(crate) former: Option<Former>,
    /// Number of empty answers to catch-up requests by processes that ended.
    pub(crate) empty_answers: u64,
    /// By fault: the replica that it hit.
    pub(crate) hit: Vec<Option<usize>>,
    pub(crate) random: Random,
    pub(crate) client_random: Random,
    /// The remote clients. One is `None` while it acts.
    pub(crate) remotes: Vec<Option<Remote>>,
    /// The state machines, if the caller supplies its own.
    pub(crate) machines: Option<Machines>,
    /// Whether an operator has asked to set replicated time back.
    pub(crate) was_time_reset: bool,
    /// Fault injection points in the code under test.
    pub(crate) buggify: Buggify,
    /// The operator that changes the members.
    pub(crate) operator: Operator,
    pub(crate) init_requests: crate::init::InitRequests,
    pub(crate) upgrades: Upgrades,
    queue: BinaryHeap<Reverse<Scheduled>>,
    order: u64,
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
            hit: vec![None; plan.len()],
            ended: vec![false; plan.len()],
            leader_before: vec![None; plan.len()],
            fail_on_commit: None,
            reset_on_commit: None,
            written: Vec::new(),
            passive_votes: 0,
            fenced_commands: 0,
            followed_commands: 0,
            candidates: 0,
            duel: false,
            remedies: BTreeSet::new(),
            backup: None,
            download: None,
            former: None,
            empty_answers: 0,
            committed_before: vec![0; plan.len()],
            net: Arc::new(Mutex::new(net)),
            replicas,
            plan,
            now: 0,
            events: 0,
            steps: Trace::default(),
            ledger: Arc::default(),
            checks: Checks::default(),
            coverage: Coverage::default(),
            hash: mix(seed),
            violation: None,
            trace: trace.then(VecDeque::new),
            core: Vec::new(),
            clients_active: true,
            random: Random::split(seed, Stream::World),
            client_random: Random::split(seed, Stream::Clients),
            remotes: Vec::new(),
            machines: None,
            was_time_reset: false,
            buggify: Buggify::new(Random::split(seed, Stream::Buggify).word(), shape.buggify),
            operator: Operator::new(Random::split(seed, Stream::Operator)),
            init_requests: crate::init::InitRequests::new(Random::split(
                seed,
                Stream::InitRequests,
            )),
            upgrades: Upgrades::new(Random::split(seed, Stream::Rollout), shape.nodes),
            queue: BinaryHeap::new(),
            order: 0,
            epochs: 0,
            shape,
        };

        world.buggify.reply_budget = world.shape.reply_budget;
        for node in 0..world.shape.initial_members {
            let at = world.random.below(20 * MS);
            world.schedule(at, WorldEvent::Restart(node));
        }
        world.schedule(0, WorldEvent::Init);

        if let Some(sessions) = world.shape.sessions.clone() {
            let random = &mut Random::split(seed, Stream::RemoteClients);
            for index in 0..sessions.clients {
                let remote = Remote::new(world.shape.nodes, &sessions, Random::new(random.word()));
                world.remotes.push(Some(remote));
                world.schedule(random.below(300 * MS), WorldEvent::Remote { index, is_tick: true });
            }
        }
        if world.shape.members.is_some() {
            world.schedule(200 * MS, WorldEvent::Operate);
        }
        if world.has_upgrades() {
            world.schedule(200 * MS, WorldEvent::Upgrade);
        }
        for client in 0..world.clients.all.len() {
            let at = world.client_random.below(100 * MS);
            world.schedule(at, WorldEvent::Client(client));
        }

        if world.shape.disaster || world.random.percent(10) && !world.shape.load.is_calm {
            world.schedule(300 * MS, WorldEvent::Backup);
        }
        world.schedule_burst();
        for index in 0..world.plan.len() {
            world.schedule(world.plan[index].at, WorldEvent::Begin(index));
            world.schedule(world.plan[index].until, WorldEvent::End(index));
        }
        world
    }

    /// Schedules `what` at `at`.
    pub(crate) fn schedule(&mut self, at: u64, what: WorldEvent) {
        self.order += 1;
        self.queue.push(Reverse(Scheduled { at, order: self.order, what }));
    }

    /// Processes events up to `until`, or up to a violation.
    pub(crate) fn run_until(&mut self, until: u64) {
        while self.violation.is_none() {
            let Some(Reverse(next)) = self.queue.peek() else { break };
            if next.at > until {
                break;
            }
            let Some(Reverse(Scheduled { at, what, .. })) = self.queue.pop() else { break };
            self.now = self.now.max(at);
            self.events += 1;
            if self.events > EVENTS_MAX {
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
            WorldEvent::Sync(node, epoch) => self.sync(node, epoch),
            WorldEvent::Checkpoint(node, epoch) => self.checkpoint(node, epoch),
            WorldEvent::Net(event) => {
                let net = Arc::clone(&self.net);
                let mut net = net.lock();
                net.now = self.now;
                net.on_event(event);
                self.after_net(&mut net);
            }
            WorldEvent::Begin(index) => self.begin(index),
            WorldEvent::End(index) => self.end(index),
            WorldEvent::Flap(index, open) => self.flap(index, open),
            WorldEvent::Client(client) => self.client(client),
            WorldEvent::Burst => self.continue_burst(),
            WorldEvent::Restart(node) => self.restart(node),
            WorldEvent::CheckReturn(index) => self.check_return(index),
            WorldEvent::Remote { index, is_tick } => self.step_remote(index, is_tick),
            WorldEvent::Init => self.init(),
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
            self.schedule(at.max(self.now), WorldEvent::Net(event));
        }
        for written in net.written.drain(..) {
            if let Some(process) = &self.replicas[written.to].process {
                self.written.push((written, process.epoch));
            }
        }
        self.settle_written();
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
            self.schedule(at, WorldEvent::Step(node));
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
            None if self.replicas[node].is_former => self.observe_former(node),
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
            self.schedule(back_at.max(self.now + 1), WorldEvent::Restart(node));
            return;
        }

        self.exchange(node);
        self.poll_clients(node);
        self.poll_burst();
        self.poll_operator(node);
        if self.shape.is_service && !self.replicas[node].is_former {
            self.poll_service(node);
        }
        self.poll_remotes(node);

        self.schedule_sync(node);
        self.schedule_checkpoint(node);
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
        self.settle_written();
        self.check_cluster(node);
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
        // The replica has read its clock again and no longer serves reads under the old lease.
        let over = self.replicas[node].old_lease && !core.holds_lease();

        let epoch = subject.epoch;
        let followed = core.leader_ballot();
        let led = self.checks.leaderships();
        let role = core.role();
        let leads = core.is_leader();
        let promised = core.promised().pack();
        let commit = core.commit_slot();
        let leading = if leads { core.ballot().pack() } else { 0 };
        let unnamed = core.votes() && !is_named(&subject);

        let sent = process.spy.lock().row_promised.take();
        let hidden = sent.filter(|sent| *sent != core.promised() && !dead);
        let hidden = hidden
            .map(|sent| format!("A6: a row has promise {sent} instead of {}", core.promised()));

        let checked =
            if dead { Ok(()) } else { self.checks.after_turn(&subject, &mut seen, &self.shape) };
        let checked = checked.and(hidden.map_or(Ok(()), Err));
        let checked = checked.and_then(|()| self.check_leases(node));
        let checked = checked.and_then(|()| self.check_time());

        let line = (self.trace.is_some() && format!("{was:?}") != format!("{seen:?}"))
            .then(|| format!("replica {} is {:?}, {seen:?}", node + 1, core.role()));
        if let Some(process) = &mut self.replicas[node].process {
            process.seen = seen;
        }

        if over {
            self.replicas[node].old_lease = false;
            self.coverage.observe(Scenario::ElectionDuringLease);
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
        if leads && commit > was.commit() && self.fail_on_commit.is_some() && !dead {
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

    /// Counts the scenarios about elections.
    fn note_role(&mut self, node: usize, role: RoleName, commit: Slot, led: u64) {
        let bit = 1 << node;
        if role == RoleName::Candidate {
            let first = self.candidates & bit == 0;
            self.candidates |= bit;
            if first {
                self.note_candidate(node);
            }
            if first && commit.0 < self.checks.committed && !self.replicas[node].behind {
                self.replicas[node].behind = true;
                self.coverage.inject(Scenario::LaggingLeader);
            }
            if self.candidates.count_ones() > 1 && !self.duel {
                self.duel = true;
                self.coverage.inject(Scenario::DuelingCandidates);
            }
            return;
        }

        self.candidates &= !bit;
        let behind = std::mem::take(&mut self.replicas[node].behind);

        if self.checks.leaderships() > led {
            self.note_old_lease(node);
            if behind {
                self.coverage.observe(Scenario::LaggingLeader);
            }
            if std::mem::take(&mut self.duel) {
                self.coverage.observe(Scenario::DuelingCandidates);
            }
        }
    }

    /// Counts a new leader while a previous one, possibly with a lease, has not stepped down.
    fn note_old_lease(&mut self, node: usize) {
        if self.shape.lease == 0 {
            return;
        }
        for other in (0..self.shape.nodes).filter(|other| *other != node) {
            let Some(subject) = self.replicas[other].subject() else { continue };
            if subject.core.is_leader() {
                self.coverage.inject(Scenario::ElectionDuringLease);
                self.replicas[other].old_lease = true;
            }
        }
    }

    /// Fails the leader at `node`, with some probability, if no other replica has learned of
    /// `commit`.
    fn maybe_fail_after_commit(&mut self, node: usize, commit: Slot) {
        let Some(index) = self.fail_on_commit else { return };
        let others = self.replicas.iter().filter(|replica| replica.index != node);
        let others: Vec<_> = others.filter_map(|replica| Some(replica.subject()?.core)).collect();
        let known = others.iter().map(|core| core.commit_slot()).max();
        let alone = known < Some(commit) && !self.replicas[node].lost_data;
        // This case is the most likely to find a bug: another replica holds a value of an older
        // ballot in the same slot and may return for the next election.
        let ballot = self.replicas[node].subject().map(|subject| subject.core.ballot());
        let rival =
            others.iter().any(|core| core.last_slot() >= commit && Some(core.vote().0) < ballot);
        let chance = percent(if rival { 90 } else { 20 });
        if alone && self.core.is_empty() && self.random.chance(chance) {
            self.fail_after_commit(index, node);
        }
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
            self.schedule(self.now + think, WorldEvent::Client(client));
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
        if !self.clients_active || self.clients.requests >= self.shape.requests_max {
            return;
        }
        let node = self.clients.all[client].node;
        let Some(process) = &self.replicas[node].process else {
            let wait = self.client_random.exponential(20 * MS);
            return self.schedule(self.now + wait, WorldEvent::Client(client));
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
            self.empty_answers += spy.empty_answers;
        }

        drop(process);
        self.with_net(|net| net.stop(node));

        let medium = self.replicas[node].medium.after_crash(survival, &mut self.random);
        self.replicas[node].medium = medium;
        self.replicas[node].step_at = u64::MAX;
        self.replicas[node].paused = false;
        self.replicas[node].stale_clock = None;
        self.replicas[node].old_lease = false;
        self.replicas[node].behind = false;
        self.candidates &= !(1 << node);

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
