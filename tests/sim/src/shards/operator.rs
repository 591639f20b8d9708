//! The operator, who creates, moves, backs up, deletes and restores shards with the real
//! [`Placement`].
//!
//! The operator's command can crash between any two steps, and its last request may still arrive
//! afterwards. As the manual says, the operator repeats a call until it succeeds while all hosts
//! answer.

use super::{HOSTS, Shard, World};
use crate::backup::{Backup, Download};
use crate::budget::{index_of, node_id};
use crate::random::per_mille;
use crate::shape::MS;
use parking_lot::Mutex;
use quorate::admin::{self, Error, Reply, Request, Survey};
use quorate::hosting::{Goal, Placement, Plan, Step};
use quorate_consensus::{NodeId, Slot};
use quorate_pmem_log::BlockStream;
use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// With this many voters, one failed replica is a minority.
pub(super) const TOLERANT_VOTERS: usize = 3;
/// How long a host works on one request.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) type Outcome = Result<Reply, Error>;

/// The operator's work on one shard.
#[derive(Default)]
pub(super) struct Operator {
    /// The call to repeat until it succeeds.
    pub(super) goal: Option<Goal>,
    /// The hosts that the shard should be on.
    pub(super) wanted: BTreeSet<NodeId>,
    /// The fewest voters that the shard may have had since a call last succeeded.
    pub(super) voters_min: usize,
    call: Option<Call>,
    /// The requests of crashed calls that are still on their way, or at work.
    orphans: Vec<Errand>,
    /// The shard is deleted once this has ended.
    download: Option<(usize, Download)>,
    pub(super) backup: Option<Backup>,
}

struct Call {
    placement: Placement,
    /// It grows by one host at a time.
    survey: Survey,
    /// Whether nothing could escape the survey.
    sees_all: bool,
    plan: Option<Plan>,
    errand: Option<Errand>,
    paused_until: u64,
}

/// A request to a host.
struct Errand {
    host: usize,
    /// The run of the host's process that the connection leads to.
    process: u64,
    arrives_at: u64,
    request: Request,
    /// The replica's work on the request.
    work: Option<Pin<Box<dyn Future<Output = Outcome>>>>,
}

impl Operator {
    pub(super) fn is_idle(&self) -> bool {
        self.goal.is_none() && self.download.is_none()
    }

    fn crash(&mut self) {
        self.orphans.extend(self.call.take().and_then(|call| call.errand));
    }
}

impl World {
    /// Makes the operator create or move a shard, onto random hosts.
    pub(super) fn place(&mut self, shard: usize, goal: Goal) {
        let has_failed = self.hosts.iter().any(|host| host.replicas[shard].lost_data);
        let count = match has_failed || self.is_volatile() {
            true => self.random.pick(&[3, 3, 4]),
            false => self.random.pick(&[1, 2, 3, 3, 3, 3, 4]),
        };
        let mut hosts = Vec::from_iter(0..HOSTS);
        self.random.shuffle(&mut hosts);
        self.pursue(shard, goal, hosts.into_iter().take(count).map(node_id).collect());
    }

    pub(super) fn pursue(&mut self, shard: usize, goal: Goal, wanted: BTreeSet<NodeId>) {
        self.log(|| format!("the operator wants {goal:?} for shard {shard}, on {wanted:?}"));
        let operator = &mut self.shards[shard].operator;
        operator.crash();
        operator.voters_min = operator.voters_min.min(wanted.len());
        (operator.goal, operator.wanted) = (Some(goal), wanted);
    }

    /// Gives the operator something new to do with a random shard.
    pub(super) fn intend(&mut self) {
        let shard = self.random_shard();
        let operator = &self.shards[shard].operator;
        // A move may also be given up for another.
        if operator.goal == Some(Goal::Move) || operator.is_idle() && self.random.percent(70) {
            self.place(shard, Goal::Move);
        } else if operator.is_idle() {
            let host = index_of(self.random.pick(&Vec::from_iter(operator.wanted.clone())));
            let download = self.hosts[host].handle(shard).map(|it| Download::begin(it.clone()));
            self.shards[shard].operator.download = download.map(|download| (host, download));
        }
    }

    /// Takes the next step for each shard.
    pub(super) fn operate(&mut self) -> Result<(), String> {
        for shard in 0..self.shards.len() {
            self.continue_orphans(shard)?;
            self.continue_download(shard);
            if self.is_safety_phase() && self.random.chance(self.call_crash_chance) {
                self.shards[shard].operator.crash();
            }
            self.continue_call(shard).map_err(|what| format!("{what} (shard {shard})"))?;
        }
        Ok(())
    }

    fn continue_orphans(&mut self, shard: usize) -> Result<(), String> {
        for mut orphan in std::mem::take(&mut self.shards[shard].operator.orphans) {
            // The host cancels a request once it notices that the connection has closed.
            let is_cancelled = orphan.work.is_some() && self.random.percent(20);
            if is_cancelled {
                self.wake(orphan.host);
            } else if self.run_errand(shard, &mut orphan)?.is_pending() {
                self.shards[shard].operator.orphans.push(orphan);
            }
        }
        Ok(())
    }

    fn continue_download(&mut self, shard: usize) {
        let Some((host, mut download)) = self.shards[shard].operator.download.take() else {
            return;
        };
        self.wake(host);
        let Poll::Ready(outcome) = download.poll() else {
            return self.shards[shard].operator.download = Some((host, download));
        };
        let backup = outcome.ok().and_then(|()| download.finish());
        self.shards[shard].operator.backup = backup.filter(|_| !self.is_volatile());
        self.pursue(shard, Goal::Delete, BTreeSet::new());
    }

    fn continue_call(&mut self, shard: usize) -> Result<(), String> {
        let operator = &mut self.shards[shard].operator;
        let Some(goal) = operator.goal else { return Ok(()) };
        let mut call = operator.call.take().unwrap_or_else(|| Call {
            placement: Placement::new(shard as u16, goal, operator.wanted.clone()),
            survey: Survey::default(),
            sees_all: false,
            plan: None,
            errand: None,
            paused_until: self.now + 10 * MS,
        });
        let Poll::Ready(outcome) = self.step(shard, &mut call)? else {
            self.shards[shard].operator.call = Some(call);
            return Ok(());
        };
        self.log(|| format!("{goal:?} of shard {shard} returns {outcome:?}"));
        if outcome.is_ok() && call.sees_all { self.on_achieved(shard, goal) } else { Ok(()) }
    }

    /// Does what `Hosts` does, one request at a time.
    fn step(&mut self, shard: usize, call: &mut Call) -> Result<Poll<Result<bool, Error>>, String> {
        if self.now < call.paused_until {
            return Ok(Poll::Pending);
        }
        let Some(plan) = &mut call.plan else {
            self.continue_survey(shard, call);
            return Ok(Poll::Pending);
        };
        if let Some(errand) = &mut call.errand {
            let Poll::Ready(outcome) = self.run_errand(shard, errand)? else {
                return Ok(Poll::Pending);
            };
            if let Err(error) = call.placement.on_outcome(node_id(errand.host), outcome) {
                *plan = Plan { requests: Vec::new(), outcome: Err(error) };
            }
            call.errand = None;
        }
        if !plan.requests.is_empty() {
            let (node, request) = plan.requests.remove(0);
            let (host, delay) = (index_of(node), self.random.pick(&[MS, MS, MS, 100 * MS]));
            let (process, arrives_at) = (self.hosts[host].run, self.now + self.random.below(delay));
            call.errand = Some(Errand { host, process, arrives_at, request, work: None });
            return Ok(Poll::Pending);
        }
        let Err(Error::InProgress(obstacle)) = &plan.outcome else {
            return Ok(Poll::Ready(plan.outcome.clone()));
        };
        self.log(|| format!("the call for shard {shard} waits: {obstacle}"));
        (call.plan, call.paused_until) = (None, self.now + 25 * MS);
        Ok(Poll::Pending)
    }

    fn continue_survey(&mut self, shard: usize, call: &mut Call) {
        let survey = &mut call.survey;
        let host = survey.hosts.len() + survey.silent.len();
        if host == 0 {
            call.sees_all = self.shards[shard].operator.orphans.is_empty();
        }
        let is_lost = self.is_safety_phase() && self.random.chance(per_mille(20));
        match self.hosts[host].report(shard, self.now).filter(|_| !is_lost) {
            Some(report) => drop(survey.hosts.insert(report.node, (host.to_string(), report))),
            None => drop(survey.silent.insert(host.to_string(), Error::TryAgain("silent".into()))),
        }
        if host + 1 == HOSTS {
            call.sees_all &= survey.silent.is_empty();
            call.plan = Some(call.placement.plan(&std::mem::take(survey)));
        }
    }

    /// Does what a host's admin port does.
    fn run_errand(&mut self, shard: usize, errand: &mut Errand) -> Result<Poll<Outcome>, String> {
        let host = &self.hosts[errand.host];
        if host.run != errand.process || !host.is_running() {
            return Ok(Poll::Ready(Err(Error::TryAgain("the connection broke".into()))));
        }
        if self.now < errand.arrives_at || !host.is_serving(self.now) {
            return Ok(Poll::Pending);
        }
        let progress = match errand.request.clone() {
            Request::Host(Step::Open { members, .. }) => {
                self.take_open(errand.host, shard, &members)?
            }
            Request::Host(Step::Restore { members, .. }) => {
                self.take_restore(errand.host, shard, &members)?
            }
            Request::Host(Step::Delete { cluster, removed_in, .. }) => {
                self.take_delete(errand.host, shard, cluster, removed_in)
            }
            Request::Shard { request, .. } => {
                let replica = host.handle(shard).cloned();
                let execute = async move {
                    let replica = replica.ok_or_else(|| Error::Rejected("not open".into()))?;
                    admin::execute(&replica, *request, STEP_TIMEOUT).await
                };
                let work = errand.work.get_or_insert_with(|| Box::pin(execute));
                work.as_mut().poll(&mut Context::from_waker(Waker::noop()))
            }
            other => return Err(format!("a call sends {other:?}")),
        };
        self.wake(errand.host);
        if let Poll::Ready(outcome) = &progress {
            self.log(|| format!("host {} answers {:?}: {outcome:?}", errand.host, errand.request));
        }
        Ok(progress)
    }

    /// Checks what the call has promised.
    fn on_achieved(&mut self, shard: usize, goal: Goal) -> Result<(), String> {
        let Shard { operator, checks, .. } = &mut self.shards[shard];
        (operator.goal, operator.voters_min) = (None, operator.wanted.len());
        let has_replica = |host: &usize| self.hosts[*host].replicas[shard].contacts.is_some();
        let holders = BTreeSet::from_iter((0..HOSTS).filter(has_replica).map(node_id));
        if !holders.is_subset(&operator.wanted) {
            return Err(format!("{goal:?} has succeeded, but left replicas on {holders:?}"));
        }
        if goal == Goal::Delete {
            return self.create_again(shard);
        }
        let members = checks.members.newest().into_iter().flat_map(|(_, it)| it.members());
        let members = BTreeSet::from_iter(members.map(|member| member.node));
        if members != operator.wanted {
            return Err(format!("{goal:?} has succeeded, but the members are {members:?}"));
        }
        (0..HOSTS).for_each(|host| self.note_repair(host, shard));
        Ok(())
    }

    /// Gives the ID of a deleted shard to a new one, which continues the backup if there is one.
    fn create_again(&mut self, shard: usize) -> Result<(), String> {
        let Shard { checks, ledger, client, operator } = &mut self.shards[shard];
        let kept = operator.backup.as_ref().map_or(Slot::ZERO, |backup| backup.slot);
        client.begin_again(&ledger.lock(), kept)?;
        self.past_commits += checks.committed;
        *checks = checks.inherited_through(kept);
        checks.members.forget_bootstrap();
        // Rule N12 orders two restores by the clocks, which differ here by more than a run lasts.
        if ledger.lock().inherited > 0 {
            checks.forget_former_ballot();
        }
        let inherited = ledger.lock().inherited_through(kept.0);
        *ledger = Arc::new(Mutex::new(inherited));

        let digest = |it: &Backup| BlockStream::new(&it.file[..]).map(|blocks| blocks.id().digest);
        let digest = operator.backup.as_ref().map(digest).transpose();
        self.hosts.iter_mut().for_each(|host| host.replicas[shard].lost_data = false);
        self.place(shard, Goal::Create(digest.map_err(|error| error.to_string())?));
        Ok(())
    }
}
