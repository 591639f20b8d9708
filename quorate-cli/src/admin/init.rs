//! `quorate init`: creates a new cluster from running replicas.

use crate::admin::status::{Report, link_errors};
use crate::admin::{self, AdminError, Poll, REPLY_TIMEOUT, code};
use crate::arguments::InitArgs;
use anyhow::{Result, bail};
use quorate::status::{Problem, Status};
pub use quorate_resp::Grace;
use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long we wait before saying what for. Replicas that have just started need a moment anyway.
const EXPLANATION_DELAY: Duration = Duration::from_secs(2);

/// The reply to `QUORATE INIT`.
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
pub fn request(address: &str, grace: Grace) -> Result<InitReply, AdminError> {
    let mut words = vec!["QUORATE", "INIT"];
    words.extend((grace == Grace::Skip).then_some("NOWAIT"));
    let line = admin::read_line(&mut admin::request(address, &words, REPLY_TIMEOUT)?)?;
    match line.trim_start_matches(['+', '-']).split_once(' ') {
        Some((code::CREATED, cluster)) => Ok(InitReply::Created(cluster.into())),
        Some((code::EXISTS, cluster)) => Ok(InitReply::Exists(cluster.into())),
        Some((code::TRY_AGAIN, reason)) => Ok(InitReply::TryAgain(reason.into())),
        _ => Err(AdminError::Reply(line)),
    }
}

/// Runs the command.
///
/// # Errors
/// When a replica rejects the request, or there is no cluster after the timeout.
pub fn run(args: &InitArgs) -> Result<ExitCode> {
    let addresses = args.cluster.addresses()?;
    let deadline = Instant::now() + Duration::from_secs(args.timeout);
    let mut explain_at = Some(Instant::now() + EXPLANATION_DELAY);
    loop {
        match attempt(&addresses)? {
            InitReply::Created(cluster) => println!("created cluster {cluster}"),
            InitReply::Exists(cluster) => {
                println!("cluster {cluster} already exists; nothing was changed")
            }
            InitReply::TryAgain(reason) if Instant::now() >= deadline => {
                let links = link_errors(&admin::poll(&addresses));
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
        return Ok(await_health(&addresses, deadline));
    }
}

/// Waits until every voter has the data, which after a restore includes copying the backup. A
/// script that runs `quorate init` can then rely on the cluster surviving the loss of a replica.
fn await_health(addresses: &[String], deadline: Instant) -> ExitCode {
    let mut has_explained = false;
    loop {
        let mut polls = admin::poll(addresses);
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
fn attempt(addresses: &[String]) -> Result<InitReply> {
    let polls = admin::poll(addresses);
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
    let replicas = polls.iter().map(|poll| poll.reachable().map(|it| it.node).ok_or(&poll.address));
    let expected = replicas.collect::<BTreeSet<_>>().len();
    if listed < expected {
        // Retry instead of failing, because a replica that is still starting reports no peers.
        return Ok(InitReply::TryAgain(format!(
            "{address} lists {listed} member(s), but this command was given {expected} addresses: \
             leave out any address that is not a member's, or configure the same [[member]] \
             tables on every replica and restart them"
        )));
    }
    match request(address, Grace::Wait) {
        Ok(reply) => Ok(reply),
        Err(error @ (AdminError::Io(_) | AdminError::NoReply(_))) => {
            Ok(InitReply::TryAgain(format!("{address}: {error}")))
        }
        Err(error) => bail!("{address}: {error}"),
    }
}
