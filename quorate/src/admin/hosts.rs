//! [`Hosts`], which creates, moves, restores and deletes shards. `placement.rs` decides the steps,
//! and this file carries them to the hosts.

use super::host::Step;
use super::placement::{Goal, Placement, Plan};
use super::protocol::{self, Envelope};
use super::{Error, Reply, Request, Survey};
use crate::{NodeId, Secret};
use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

/// How long a host has to report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a host works on one step before we look at the shard again.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// While a call waits for the same thing, its pauses double from the first of these to the second.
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
    /// If the shard exists on other hosts, or so many hosts are silent that they could hold a
    /// majority of a shard of this size.
    pub async fn create(
        &self,
        id: u16,
        hosts: impl IntoIterator<Item = impl Into<NodeId>>,
    ) -> Result<bool, Error> {
        self.pursue(id, Goal::Create(None), nodes(hosts), None).await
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
        self.pursue(id, Goal::Create(Some(digest)), nodes(hosts), Some(path)).await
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
        self.pursue(id, Goal::Move, nodes(hosts), None).await
    }

    /// Deletes all replicas of shard `id`, **and its data**. The ID can then be used again.
    ///
    /// # Errors
    /// If a silent host may still have a replica. The others have been deleted by then.
    pub async fn delete(&self, id: u16) -> Result<bool, Error> {
        self.pursue(id, Goal::Delete, Nodes::new(), None).await
    }

    async fn pursue(
        &self,
        id: u16,
        goal: Goal,
        wanted: Nodes,
        backup: Option<&Path>,
    ) -> Result<bool, Error> {
        let mut placement = Placement::new(id, goal, wanted);
        let (mut start, mut pause, mut last_obstacle) = (Instant::now(), PAUSES.0, String::new());
        loop {
            let survey = self.ask_all(Request::Host(Step::Locate { id })).await;
            let Plan { requests, mut outcome } = placement.plan(&survey);
            for (node, request) in requests {
                let is_restore = matches!(request, Request::Host(Step::Restore { .. }));
                let (upload, sent_at) = (backup.filter(|_| is_restore), Instant::now());
                let answer = self.send(&survey.hosts[&node].0, request, upload).await;
                if is_restore && answer.is_ok() {
                    start += sent_at.elapsed();
                }
                if let Err(error) = placement.on_outcome(node, answer) {
                    outcome = Err(error);
                    break;
                }
            }
            let Err(Error::InProgress(obstacle)) = outcome else { return outcome };
            if start.elapsed() >= self.timeout {
                return Err(Error::TryAgain(format!("timed out: {obstacle}")));
            }
            pause = if obstacle == last_obstacle { PAUSES.1.min(2 * pause) } else { PAUSES.0 };
            last_obstacle = obstacle;
            sleep(pause).await;
        }
    }

    async fn send(
        &self,
        address: &str,
        request: Request,
        upload: Option<&Path>,
    ) -> Result<Reply, Error> {
        let envelope = Envelope::new(request, STEP_TIMEOUT);
        let patience = if upload.is_some() { Duration::MAX } else { 2 * STEP_TIMEOUT };
        let call = protocol::dial(address, &self.secret, &envelope, upload);
        let outcome = timeout(patience, call).await.unwrap_or_else(|late| Err(late.into()));
        outcome.unwrap_or_else(|error| Err(no_reply(&error)))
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
        // A host may have answered at another of its addresses.
        let known = survey.hosts.values().flat_map(|(_, host)| &host.admin_addresses);
        for (_, address) in known.filter(|(node, _)| survey.hosts.contains_key(node)) {
            survey.silent.remove(address);
        }
        survey
    }
}

fn nodes(hosts: impl IntoIterator<Item = impl Into<NodeId>>) -> Nodes {
    hosts.into_iter().map(Into::into).collect()
}

fn no_reply(error: &io::Error) -> Error {
    match error.kind() {
        io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidData => {
            Error::Rejected(error.to_string())
        }
        _ => Error::TryAgain(error.to_string()),
    }
}
