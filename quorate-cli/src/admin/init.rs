//! `quorate init`: creates a new cluster from running replicas.

use crate::admin::access::unexpected;
use crate::admin::status::{Report, link_errors};
use crate::admin::{self, AdminError, Cluster, Poll};
use crate::arguments::InitArgs;
use crate::server::Server;
use anyhow::{Result, bail};
use quorate::admin::{Error, Reply, Request};
use quorate::status::{Problem, Status};
use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long we wait before saying what for. Replicas that have just started need a moment anyway.
const EXPLANATION_DELAY: Duration = Duration::from_secs(2);

/// How long a replica works on one request, in addition to its grace period. It is short so that we
/// can say what it is waiting for.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether a replica first waits to see if members of an existing cluster contact it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Grace {
    /// Wait for a grace period before creating the cluster.
    Wait,
    /// Don't wait. This is meant for replicas with a newly generated secret, which no existing
    /// cluster can reach.
    Skip,
}

/// The outcome of one attempt.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum InitReply {
    /// The request created the cluster with this ID.
    Created(String),
    /// A cluster with this ID already existed.
    Exists(String),
    /// There is no cluster yet, for this reason.
    TryAgain(String),
}

/// Asks the replica at `address` to create its cluster.
///
/// # Errors
/// [`AdminError`].
pub fn request(cluster: &Cluster, address: &str, grace: Grace) -> Result<InitReply, AdminError> {
    let request = Request::Init { skip_grace: grace == Grace::Skip };
    match cluster.access.request(address, &request, ATTEMPT_TIMEOUT) {
        Ok(Reply::Initialized { cluster, is_new }) => {
            let reply = if is_new { InitReply::Created } else { InitReply::Exists };
            Ok(reply(format!("{cluster:016x}")))
        }
        Ok(other) => Err(unexpected(&other)),
        Err(AdminError::Failed(Error::TryAgain(reason))) => Ok(InitReply::TryAgain(reason)),
        Err(error) => Err(error),
    }
}

/// Runs the command.
///
/// # Errors
/// When a replica rejects the request, or there is no cluster after the timeout.
pub fn run(args: &InitArgs, server: &dyn Server) -> Result<ExitCode> {
    let replicas = Cluster::select(&args.cluster, &[], server)?;
    let deadline = Instant::now() + args.timeout;
    let mut explain_at = Some(Instant::now() + EXPLANATION_DELAY);
    loop {
        match attempt(&replicas)? {
            InitReply::Created(cluster) => println!("created cluster {cluster}"),
            InitReply::Exists(cluster) => {
                println!("cluster {cluster} already exists; nothing was changed")
            }
            InitReply::TryAgain(reason) if Instant::now() >= deadline => {
                let links = link_errors(&replicas.poll());
                let links: String = links.iter().flat_map(|error| ["\n! ", error]).collect();
                bail!("timed out (see --timeout): {reason}{links}");
            }
            InitReply::TryAgain(reason) => {
                if explain_at.take_if(|at| Instant::now() >= *at).is_some() {
                    eprintln!("waiting: {reason}");
                }
                std::thread::sleep(POLL_INTERVAL);
                continue;
            }
        }
        return Ok(await_health(&replicas, deadline));
    }
}

/// Waits until every voter has the data, which after a restore includes copying the backup. A
/// script that runs `quorate init` can then rely on the cluster surviving the loss of a replica.
fn await_health(replicas: &Cluster, deadline: Instant) -> ExitCode {
    let mut has_explained = false;
    loop {
        let mut polls = replicas.poll();
        admin::add_verdicts(&mut polls);
        // Each voter's verdict covers all voters, including those that this command cannot reach.
        let voters = polls.iter().filter(|poll| poll.reachable().is_some_and(|it| it.votes));
        let verdicts: Vec<_> = voters.filter_map(Poll::verdict).collect();
        let are_safe = verdicts.iter().all(|verdict| verdict.safe_to_stop);
        let is_stuck = polls.iter().filter_map(Poll::reachable).any(needs_operator);
        if !verdicts.is_empty() && are_safe && !is_stuck {
            return ExitCode::SUCCESS;
        }

        if is_stuck || Instant::now() >= deadline {
            println!("the cluster is not healthy:");
            Report::new(&polls).problems.iter().for_each(|problem| println!("! {problem}"));
            let next = if is_stuck { "Once you have fixed this" } else { "To keep waiting" };
            println!("{next}, run this command again or use `quorate status`.");
            return ExitCode::FAILURE;
        }
        if !std::mem::replace(&mut has_explained, true) {
            println!("waiting until every voter is up and has the data");
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Whether a replica will never join the cluster without help from the operator.
fn needs_operator(status: &Status) -> bool {
    matches!(status.problem, Some(Problem::BackupNotUsed | Problem::BackupsDiffer { .. }))
}

/// Sends the init request to the first replica that responds. If any replica already belongs to a
/// cluster we send nothing, because the first replica may be unable to reach that one and would not
/// know.
fn attempt(replicas: &Cluster) -> Result<InitReply> {
    let polls = replicas.poll();
    if let Some(cluster) = polls.iter().filter_map(Poll::reachable).find_map(|it| it.cluster) {
        return Ok(InitReply::Exists(format!("{cluster:016x}")));
    }
    if let Some(rejection) = admin::rejection(&polls) {
        bail!("{rejection}");
    }
    let mut reachable = polls.iter().filter_map(|poll| Some((&poll.address, poll.reachable()?)));
    let Some((address, status)) = reachable.next() else {
        return Ok(InitReply::TryAgain(admin::access_problem(&polls).unwrap_or_default()));
    };
    // A replica only checks its member list against the peers on that list. If the list is too
    // short, it would create a cluster without the other replicas.
    let listed = status.peers.len() + 1;
    // Two addresses may belong to the same replica.
    let distinct = polls.iter().map(|poll| poll.reachable().map(|it| it.node).ok_or(&poll.address));
    let expected = distinct.collect::<BTreeSet<_>>().len();
    if listed < expected {
        // Retry instead of failing, because a replica that is still starting reports no peers.
        return Ok(InitReply::TryAgain(format!(
            "{address} lists {listed} member(s), but this command was given {expected} addresses: \
             leave out any address that is not a member's, or configure the same [[member]] \
             tables on every replica and restart them"
        )));
    }
    match request(replicas, address, Grace::Wait) {
        Ok(reply) => Ok(reply),
        Err(error @ (AdminError::Io(_) | AdminError::NoReply(_))) => {
            Ok(InitReply::TryAgain(format!("{address}: {error}")))
        }
        Err(error) => bail!("{address}: {error}"),
    }
}
