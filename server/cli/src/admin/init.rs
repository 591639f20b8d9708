//! `quorate init`: creates a new cluster of running replicas.

use crate::admin::{self, AdminError, Poll, REPLY_TIMEOUT, code};
use crate::arguments::InitArgs;
use crate::problem::{ServerProblem, ServerStatus};
use anyhow::{Result, bail};
pub use quorate_resp::Grace;
use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The reply to `QUORATE INIT`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum InitReply {
    /// The request has created the cluster with this ID.
    Created(String),
    /// The cluster with this ID existed.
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
    loop {
        match attempt(&addresses)? {
            InitReply::Created(cluster) => {
                println!("created cluster {cluster}");
                await_service(&addresses, deadline);
            }
            InitReply::Exists(cluster) => println!("cluster {cluster} exists: nothing was changed"),
            InitReply::TryAgain(reason) if Instant::now() >= deadline => {
                bail!("timed out (--timeout): {reason}");
            }
            InitReply::TryAgain(_) => {
                std::thread::sleep(POLL_INTERVAL);
                continue;
            }
        }
        return Ok(ExitCode::SUCCESS);
    }
}

/// Waits until the replicas have a leader and report no problem, so that the next command of a
/// script finds a working cluster. The cluster exists in any case, so a timeout is no error.
fn await_service(addresses: &[String], deadline: Instant) {
    let serves = |status: &ServerStatus| {
        status.leader.is_some() && status.server_problem().is_none_or(ServerProblem::is_warning)
    };
    while !admin::poll(addresses).iter().flat_map(|poll| &poll.status).all(serves) {
        if Instant::now() >= deadline {
            println!("it does not serve yet: `quorate status` shows why");
            return;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Sends the request to the first replica that replies, unless any of them has a cluster: the two
/// may be unable to reach each other.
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
        let errors = polls.iter().filter_map(|it| Some((&it.address, it.status.as_ref().err()?)));
        let errors: Vec<_> =
            errors.map(|(address, error)| format!("{address} ({error})")).collect();
        let reason = format!("no replica replies at {}: start all members", errors.join(", "));
        return Ok(InitReply::TryAgain(reason));
    };
    // A replica compares its members only with those that it lists. One that lists too few would
    // create a cluster without the others.
    let listed = status.peers.len() + 1;
    // Two addresses may lead to one replica.
    let replicas = polls.iter().map(|poll| poll.reachable().map(|it| it.node).ok_or(&poll.address));
    let expected = replicas.collect::<BTreeSet<_>>().len();
    if listed < expected {
        // This is no error yet: a replica that is still starting reports no peers.
        return Ok(InitReply::TryAgain(format!(
            "{address} lists {listed} member(s), but this command has {expected} addresses: give \
             all replicas the same [[member]] tables, and restart them"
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
