//! [`Hosts`], which creates, moves, restores and deletes shards.
//!
//! # Why nothing records a call in progress
//!
//! Each call asks the hosts what they have, takes the one step that is due, and asks again. The
//! replicas themselves are therefore the only state, and a call that is repeated after any crash
//! continues where the last one stopped. A catalog would need its own shard, and could disagree
//! with the disks.

use super::host::Step;
use super::protocol::{self, Envelope};
use super::{Error, Reply, Request};
use crate::members::{Address, MemberChange};
use crate::status::{HostReport, ShardReport};
use crate::{NodeId, Secret};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;
use std::{fs, io};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

/// How long a host has to report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a host works on one step before we look at the shard again.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between two steps doubles from the first of these to the second.
const PAUSES: (Duration, Duration) = (Duration::from_millis(25), Duration::from_secs(1));

type Nodes = BTreeSet<NodeId>;

/// The hosts of a sharded service, reached through their [admin ports](crate::Builder::admin).
///
/// The hosts must have been started with `Host::start_with`. Each call needs a tokio runtime, and
/// returns whether it has changed anything. It is safe to repeat, also after the caller or a host
/// has crashed, and then continues where it stopped. Make only one call at a time for each shard.
///
/// ```no_run
/// # async fn example(secret: quorate::Secret) -> Result<(), quorate::admin::Error> {
/// let hosts = quorate::admin::Hosts::new(["a:7301", "b:7301", "c:7301", "d:7301"], secret);
/// hosts.create(7, [1, 2, 3]).await?;
/// hosts.move_to(7, [2, 3, 4]).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Hosts {
    addresses: Vec<String>,
    secret: Secret,
    timeout: Duration,
}

/// What the hosts have reported.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Survey {
    /// The hosts that have answered, each with its admin address.
    pub hosts: BTreeMap<NodeId, (String, HostReport)>,
    /// The other addresses, each with the reason.
    pub silent: BTreeMap<String, Error>,
}

impl Survey {
    /// The IDs of all shards that a host has reported.
    #[must_use]
    pub fn shards(&self) -> BTreeSet<u16> {
        self.hosts.values().flat_map(|(_, host)| &host.shards).map(|shard| shard.id).collect()
    }

    /// The replicas of shard `id`, each with its host.
    pub fn replicas(&self, id: u16) -> impl Iterator<Item = (NodeId, &ShardReport)> {
        self.hosts.iter().filter_map(move |(node, (_, host))| Some((*node, host.shard(id)?)))
    }

    /// The replica that knows most about shard `id`, or `None` if the shard was not created.
    #[must_use]
    pub fn newest(&self, id: u16) -> Option<(NodeId, &ShardReport)> {
        let created = self.replicas(id).filter(|(_, it)| it.cluster.is_some());
        created.max_by_key(|(node, it)| {
            (it.leader.is_some(), it.configuration, it.leader == Some(*node))
        })
    }

    fn replica(&self, id: u16, node: NodeId) -> Option<&ShardReport> {
        self.hosts.get(&node)?.1.shard(id)
    }

    /// The addresses of host `node`, which must have answered.
    fn address(&self, node: NodeId) -> Result<Address, Error> {
        let known = self.hosts.get(&node).into_iter().flat_map(|(_, host)| &host.addresses);
        let own = known.into_iter().find(|at| at.node == node).cloned();
        own.ok_or_else(|| self.incomplete(format!("host {node} is unknown, or did not answer")))
    }

    /// The error for a call that needs more hosts to answer.
    fn incomplete(&self, what: String) -> Error {
        let add = |text, (address, error): (&String, &Error)| format!("{text}. {address}: {error}");
        Error::TryAgain(self.silent.iter().fold(what, add))
    }
}

/// What a step has achieved.
enum Progress {
    Done,
    /// The shard must be looked at again. The text says what it waits for.
    Waiting(String),
}

/// One of the calls of [`Hosts`].
struct Call<'a> {
    hosts: &'a Hosts,
    id: u16,
    goal: Goal<'a>,
    /// The hosts that the shard should be on.
    wanted: Nodes,
    has_changed: bool,
    /// The newest configuration that a reply has named. Reports can be older for a moment.
    configuration: u64,
}

#[derive(Clone, Copy)]
enum Goal<'a> {
    /// With the file and the digest of a backup, if any.
    Create(Option<(&'a Path, u64)>),
    Move,
    Delete,
}

impl Hosts {
    /// `addresses` are the admin addresses of all hosts. A shard that is only on others would go
    /// unnoticed, and could be created twice.
    pub fn new(
        addresses: impl IntoIterator<Item = impl Into<String>>,
        secret: impl Into<Secret>,
    ) -> Self {
        let addresses = addresses.into_iter().map(Into::into).collect();
        Self { addresses, secret: secret.into(), timeout: Duration::from_mins(5) }
    }

    /// Takes the addresses and the secret from a host's [configuration file](crate::config).
    ///
    /// # Errors
    /// If the file or its admin secret is unusable.
    #[cfg(feature = "config")]
    pub fn from_file(path: impl AsRef<Path>) -> Result<Self, crate::config::ConfigError> {
        let config = crate::config::Config::read(path)?;
        Ok(Self::new(config.admin_addresses(), config.admin_secret()?))
    }

    /// Sets how long a call keeps trying, apart from sending a backup. The default is 5 minutes.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Asks all hosts for their shards, including the hosts that only those shards know of. This
    /// wakes no idle shard.
    pub async fn survey(&self) -> Survey {
        self.ask_all(Request::Status).await
    }

    /// Like [`Hosts::survey`], but each host confirms its verdict with a few empty writes.
    pub async fn health(&self) -> Survey {
        self.ask_all(Request::Health).await
    }

    /// Creates shard `id` on the hosts with these IDs, and waits until it has a leader. It starts
    /// with the newest application version that they all support.
    ///
    /// # Errors
    /// If the shard exists on other hosts, or so many hosts are silent that it might.
    pub async fn create(
        &self,
        id: u16,
        hosts: impl IntoIterator<Item = impl Into<NodeId>>,
    ) -> Result<bool, Error> {
        self.pursue(id, Goal::Create(None), nodes(hosts)).await
    }

    /// Like [`Hosts::create`], but the shard starts with the state in the file `backup`.
    ///
    /// # Errors
    /// Also if the backup is unusable, or the shard exists and was not restored from it.
    pub async fn restore(
        &self,
        id: u16,
        backup: impl AsRef<Path>,
        hosts: impl IntoIterator<Item = impl Into<NodeId>>,
    ) -> Result<bool, Error> {
        let path = backup.as_ref();
        let digest = fs::File::open(path).and_then(quorate_pmem_log::BlockStream::new);
        let digest = digest.map(|blocks| blocks.id().digest);
        let digest = digest.map_err(|it| Error::Rejected(format!("{}: {it}", path.display())))?;
        self.pursue(id, Goal::Create(Some((path, digest))), nodes(hosts)).await
    }

    /// Makes exactly these hosts the members of shard `id`, and deletes its other replicas. A new
    /// replica catches up before it replaces an old one, so the shard keeps its quorum and serves
    /// throughout. This also gives a member that has lost its disk a new replica.
    ///
    /// An old host may be down. Repeat the call when it is back, to delete its replica.
    ///
    /// # Errors
    /// If the shard has no leader, a new host is silent, or a step would cost the quorum.
    pub async fn move_to(
        &self,
        id: u16,
        hosts: impl IntoIterator<Item = impl Into<NodeId>>,
    ) -> Result<bool, Error> {
        self.pursue(id, Goal::Move, nodes(hosts)).await
    }

    /// Deletes all replicas of shard `id`, **and its data**. The ID can then be used again.
    ///
    /// # Errors
    /// If a silent host may still have a replica. The others have been deleted by then.
    pub async fn delete(&self, id: u16) -> Result<bool, Error> {
        self.pursue(id, Goal::Delete, Nodes::new()).await
    }

    async fn pursue(&self, id: u16, goal: Goal<'_>, wanted: Nodes) -> Result<bool, Error> {
        if wanted.is_empty() && !matches!(goal, Goal::Delete) {
            return Err(Error::Rejected("a shard needs at least one host".into()));
        }
        let mut call = Call { hosts: self, id, goal, wanted, has_changed: false, configuration: 0 };
        let (start, mut pause) = (Instant::now(), PAUSES.0);
        loop {
            let survey = self.ask_all(Request::Host(Step::Locate { id })).await;
            let obstacle = match call.step(&survey).await {
                Ok(Progress::Done) => return Ok(call.has_changed),
                Ok(Progress::Waiting(what)) | Err(Error::InProgress(what)) => what,
                Err(error) => return Err(error),
            };
            if start.elapsed() >= self.timeout {
                return Err(Error::TryAgain(format!("timed out: {obstacle}")));
            }
            sleep(pause).await;
            pause = PAUSES.1.min(2 * pause);
        }
    }

    async fn ask_all(&self, request: Request) -> Survey {
        let (mut survey, mut asked) = (Survey::default(), BTreeSet::new());
        let mut due = self.addresses.clone();
        while !due.is_empty() {
            let mut calls = JoinSet::new();
            for address in due.into_iter().filter(|address| asked.insert(address.clone())) {
                let (secret, request) = (self.secret.clone(), request.clone());
                calls.spawn(async move {
                    let envelope = Envelope::new(request, REPORT_TIMEOUT);
                    let call = protocol::dial(&address, &secret, &envelope, None);
                    let outcome = timeout(REPORT_TIMEOUT, call).await;
                    (address, outcome.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())))
                });
            }
            for (address, outcome) in calls.join_all().await {
                let error = match outcome.unwrap_or_else(|error| Err(no_reply(&error))) {
                    Ok(Reply::Host(host)) => {
                        survey.hosts.entry(host.node).or_insert((address, *host));
                        continue;
                    }
                    Ok(_) => Error::Rejected("this is a single replica, not a host".into()),
                    Err(error) => error,
                };
                survey.silent.insert(address, error);
            }
            let known = survey.hosts.values().flat_map(|(_, host)| &host.admin_addresses);
            let new =
                known.filter(|(node, at)| !survey.hosts.contains_key(node) && !asked.contains(at));
            due = new.map(|(_, address)| address.clone()).collect();
        }
        survey
    }
}

fn nodes(hosts: impl IntoIterator<Item = impl Into<NodeId>>) -> Nodes {
    hosts.into_iter().map(Into::into).collect()
}

fn list<'a>(nodes: impl IntoIterator<Item = &'a NodeId>) -> String {
    Vec::from_iter(nodes.into_iter().map(ToString::to_string)).join(",")
}

fn no_reply(error: &io::Error) -> Error {
    match error.kind() {
        io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidData => {
            Error::Rejected(error.to_string())
        }
        _ => Error::TryAgain(error.to_string()),
    }
}

impl Call<'_> {
    async fn step(&mut self, survey: &Survey) -> Result<Progress, Error> {
        if survey.hosts.is_empty() {
            return Err(survey.incomplete("no host answered".into()));
        }
        match self.goal {
            Goal::Create(backup) => self.create(survey, backup).await,
            Goal::Move => self.relocate(survey).await,
            Goal::Delete => self.delete(survey).await,
        }
    }

    /// Sends a request to host `node`, which must be in `survey.hosts`. Every error except a
    /// rejection becomes [`Error::InProgress`], so that the caller retries.
    async fn send(
        &self,
        survey: &Survey,
        node: NodeId,
        request: Request,
        upload: Option<&Path>,
    ) -> Result<Reply, Error> {
        let (envelope, (address, _)) = (Envelope::new(request, STEP_TIMEOUT), &survey.hosts[&node]);
        let patience = if upload.is_some() { Duration::MAX } else { 2 * STEP_TIMEOUT };
        let call = protocol::dial(address, &self.hosts.secret, &envelope, upload);
        let outcome = timeout(patience, call).await.unwrap_or_else(|late| Err(late.into()));
        outcome.unwrap_or_else(|error| Err(no_reply(&error))).map_err(|error| match error {
            Error::Rejected(reason) => Error::Rejected(format!("host {node}: {reason}")),
            other => Error::InProgress(format!("host {node}: {other}")),
        })
    }

    async fn take(&mut self, survey: &Survey, node: NodeId, step: Step) -> Result<(), Error> {
        self.has_changed = true;
        self.send(survey, node, Request::Host(step), None).await.map(drop)
    }

    fn in_shard(&self, request: Request) -> Request {
        Request::Shard { id: self.id, request: Box::new(request) }
    }

    async fn create(
        &mut self,
        survey: &Survey,
        backup: Option<(&Path, u64)>,
    ) -> Result<Progress, Error> {
        let (id, digest) = (self.id, backup.map(|(_, digest)| digest));
        let refuse = |reason: String| Err(Error::Rejected(reason));
        let peer = |node: &NodeId| survey.address(*node).map(|at| (at.node, at.peer));
        let members = self.wanted.iter().map(peer).collect::<Result<Vec<_>, _>>()?;
        if let Some((node, _)) = survey.replicas(id).find(|(_, it)| it.is_stopped) {
            return refuse(format!("host {node} has a replica of the shard that is not running"));
        }
        let has_wanted_voters = |it: &ShardReport| it.voters.iter().eq(&self.wanted);

        if let Some((_, shard)) = survey.newest(id) {
            if digest.is_some() && shard.backup != digest {
                return refuse("the shard exists with other data: delete it first".into());
            }
            if !has_wanted_voters(shard) {
                return refuse(format!("the shard exists on the hosts {}", list(&shard.voters)));
            }
            for &node in &self.wanted {
                let Some(replica) = survey.replica(id, node) else {
                    return refuse(format!(
                        "the shard exists, but host {node} has no replica of it: move the shard to \
                         repair it, or finish deleting it"
                    ));
                };
                if !replica.votes || replica.leader.is_none() {
                    return Ok(Progress::Waiting(format!("host {node} has no vote or no leader")));
                }
            }
            return Ok(Progress::Done);
        }

        if survey.silent.len() > self.wanted.len() / 2 {
            return Err(survey.incomplete("the shard may exist on the silent hosts".into()));
        }
        // The backup goes first, so that no empty shard can be created in its place.
        let found = Vec::from_iter(survey.replicas(id).map(|(_, replica)| replica));
        let backups = BTreeSet::from_iter(found.iter().filter_map(|it| it.backup));
        if !found.is_empty()
            && (!found.iter().all(|it| has_wanted_voters(it)) || !backups.iter().eq(&digest))
        {
            return refuse(format!(
                "another call began to create or restore the shard on the hosts {}: repeat that \
                 call, or delete the shard",
                list(&found[0].voters)
            ));
        }
        self.has_changed = true;
        let first = members[0].0;
        if let Some((path, _)) = backup.filter(|_| found.is_empty()) {
            let request = Request::Host(Step::Restore { id, members: members.clone() });
            self.send(survey, first, request, Some(path)).await?;
        }
        for &(node, _) in members.iter().filter(|(node, _)| survey.replica(id, *node).is_none()) {
            self.take(survey, node, Step::Open { id, members: members.clone() }).await?;
        }
        // The grace period detects an existing cluster. Skip it if every host has answered.
        let init = Request::Init { skip_grace: survey.silent.is_empty() };
        self.send(survey, first, self.in_shard(init), None).await?;
        Ok(Progress::Waiting("the shard has no leader yet".into()))
    }

    async fn relocate(&mut self, survey: &Survey) -> Result<Progress, Error> {
        let id = self.id;
        let Some((reporter, shard)) = survey.newest(id) else {
            return Err(survey.incomplete("no host has created the shard".into()));
        };
        let is_foreign = |it: &ShardReport| it.cluster.is_some() && it.cluster != shard.cluster;
        if let Some((node, _)) = survey.replicas(id).find(|(_, it)| is_foreign(it)) {
            return Err(Error::Rejected(format!(
                "the replicas on the hosts {reporter} and {node} belong to different clusters: \
                 stop the host with the outdated one, and move its directory `shard-{id}` away"
            )));
        }
        // Prefer a voter that will remain a member, since a removed one may miss the result.
        let voters = survey.replicas(id).filter(|(_, it)| it.votes && it.leader.is_some());
        let rank = |node: &NodeId| (self.wanted.contains(node), shard.leader == Some(*node));
        let asked = voters.map(|(node, _)| node).max_by_key(rank);
        let Some(asked) = asked.filter(|_| shard.configuration >= self.configuration) else {
            return Ok(Progress::Waiting("the shard has no leader".into()));
        };

        let known = survey.hosts[&reporter].1.addresses.iter();
        let known = known.filter(|at| shard.voters.contains(&at.node));
        let members = Vec::from_iter(known.map(|at| (at.node, at.peer.clone())));
        for node in self.wanted.clone() {
            let is_absent = survey.replica(id, node).is_none_or(|it| it.is_stopped);
            // A voter that is down can stay.
            if is_absent && (survey.hosts.contains_key(&node) || !shard.voters.contains(&node)) {
                survey.address(node)?;
                self.take(survey, node, Step::Open { id, members: members.clone() }).await?;
                return Ok(Progress::Waiting(format!("host {node} is opening its replica")));
            }
        }
        if let Some(change) = self.next_change(survey, shard)? {
            self.has_changed = true;
            self.change(survey, asked, change).await?;
            return Ok(Progress::Waiting("the members are changing".into()));
        }
        let (kept, left): (Vec<_>, Vec<_>) =
            survey.replicas(id).partition(|(node, _)| self.wanted.contains(node));
        if let Some((node, _)) = kept.iter().find(|(_, it)| !it.votes) {
            return Ok(Progress::Waiting(format!("host {node} does not vote yet")));
        }

        // This changes nothing, but proves that the reported members are current and final.
        let own = Address { node: asked, peer: String::new(), client: String::new() };
        self.change(survey, asked, MemberChange::Voter(own)).await?;
        if self.configuration != shard.configuration {
            return Ok(Progress::Waiting("the members are changing".into()));
        }
        for (node, ShardReport { cluster, .. }) in left {
            let removed_in = Some(shard.configuration);
            self.take(survey, node, Step::Delete { id, cluster: *cluster, removed_in }).await?;
        }
        Ok(Progress::Done)
    }

    /// The changes that restore the shard's redundancy come first.
    fn next_change(
        &self,
        survey: &Survey,
        shard: &ShardReport,
    ) -> Result<Option<MemberChange>, Error> {
        let mut replicas = survey.replicas(self.id).filter(|(node, _)| self.wanted.contains(node));
        let is_lost =
            |it: &ShardReport| it.has_lost_vote && it.configuration >= shard.configuration;
        if let Some((old, _)) = replicas.find(|(_, it)| is_lost(it)) {
            return Ok(Some(MemberChange::Replace { old, new: survey.address(old)? }));
        }
        let is_unwanted = |node: &NodeId| !self.wanted.contains(node);
        let is_working = |node: &NodeId| survey.replica(self.id, *node).is_some_and(|it| it.votes);
        let old = shard.voters.iter().copied().filter(is_unwanted).min_by_key(is_working);
        let new = self.wanted.iter().find(|node| !shard.voters.contains(node));
        Ok(match (old, new.map(|node| survey.address(*node)).transpose()?) {
            (Some(old), Some(new)) => Some(MemberChange::Replace { old, new }),
            (None, Some(new)) => Some(MemberChange::Voter(new)),
            (old, None) => old.or(shard.members().find(is_unwanted)).map(MemberChange::Remove),
        })
    }

    async fn change(
        &mut self,
        survey: &Survey,
        asked: NodeId,
        change: MemberChange,
    ) -> Result<(), Error> {
        let request = self.in_shard(Request::ChangeMember(change));
        if let Reply::Configuration(id) = self.send(survey, asked, request, None).await? {
            self.configuration = id;
        }
        Ok(())
    }

    async fn delete(&mut self, survey: &Survey) -> Result<Progress, Error> {
        let id = self.id;
        for (node, ShardReport { cluster, .. }) in survey.replicas(id) {
            self.take(survey, node, Step::Delete { id, cluster: *cluster, removed_in: None })
                .await?;
        }
        let has_answered = |node| survey.hosts.contains_key(&node);
        let is_complete = match survey.newest(id) {
            Some((_, shard)) => shard.members().all(has_answered),
            None => survey.silent.is_empty(),
        };
        let what = "a silent host may still have a replica, so repeat this when it is back";
        if is_complete { Ok(Progress::Done) } else { Err(survey.incomplete(what.into())) }
    }
}
