//! The commands that administer a running cluster.
//!
//! They send the library's [admin requests](quorate::admin) to a [`Cluster`], either through the
//! replicas' admin ports or through the server's client ports. Control characters in replies are
//! escaped as they are read, so the commands can print any of it.

mod access;
pub mod activate;
pub mod checkpoint;
mod cluster;
mod error;
pub mod init;
pub mod members;
pub mod rebuild;
pub mod reset_time;
pub mod sessions;
pub mod status;
pub mod top;
pub mod transfer;

pub(crate) use access::port::runtime;
pub use access::{Access, BackupParts, ClientPort, TIMEOUT, dial};
pub use cluster::Cluster;
pub use error::AdminError;

use anyhow::{Result, anyhow, bail};
use quorate::NodeId;
use quorate::status::{Report, RoleName, Status, Verdict};
use std::sync::Arc;

/// The width of a column of addresses. It is constant for IPv4, and grows for long host names.
fn column_width<'a>(addresses: impl Iterator<Item = &'a String>) -> usize {
    addresses.map(String::len).fold("255.255.255.255:65535 ".len(), usize::max)
}

/// Result of polling one replica.
#[derive(Debug)]
pub struct Poll {
    /// The address that was polled.
    pub address: String,
    /// Its status, or why there is none.
    pub status: Result<Report, AdminError>,
    /// How the replica was contacted.
    pub access: Arc<Access>,
}

impl Poll {
    /// The members in `status`, with their addresses of the same kind as this poll's.
    fn member_addresses<'a>(&self, status: &'a Status) -> Vec<(NodeId, &'a String)> {
        self.access.member_addresses(status)
    }

    /// The member that has this poll's address, according to `status`.
    fn member_in(&self, status: &Status) -> Option<NodeId> {
        let mut members = self.member_addresses(status).into_iter();
        members.find(|(_, address)| **address == self.address).map(|(node, _)| node)
    }

    /// The status, if the replica replied.
    #[must_use]
    pub fn reachable(&self) -> Option<&Status> {
        self.status.as_deref().ok()
    }

    /// The replica's health verdict, once [`add_verdicts`] has fetched it.
    #[must_use]
    pub fn verdict(&self) -> Option<&Verdict> {
        self.status.as_ref().ok()?.verdict.as_ref()
    }
}

/// Concurrently fetches the health verdict of every replica that replied, and refreshes its status.
pub fn add_verdicts(polls: &mut [Poll]) {
    std::thread::scope(|scope| {
        for poll in polls.iter_mut().filter(|poll| poll.status.is_ok()) {
            scope.spawn(|| poll.status = poll.access.health(&poll.address));
        }
    });
}

/// The error from the first running replica that rejects this client, including what to do.
#[must_use]
pub fn rejection(polls: &[Poll]) -> Option<String> {
    let errors = polls.iter().filter_map(|poll| Some((&poll.address, poll.status.as_ref().err()?)));
    let mut rejections = errors.filter(|(_, error)| error.is_rejection());
    rejections.next().map(|(address, error)| format!("{address}: {error}"))
}

/// Whether the addresses belong to hosts of shards.
fn are_hosts(polls: &[Poll]) -> bool {
    polls.iter().any(|poll| matches!(poll.status, Err(AdminError::Sharded)))
}

/// Fails if the only replicas that answered belong to another local cluster. Waiting would not
/// help, and the selected cluster's state is unknown.
fn check_cluster(polls: &[Poll]) -> Result<()> {
    let other = polls.iter().find_map(|poll| match &poll.status {
        Err(error @ AdminError::OtherCluster(_)) => Some((&poll.address, error)),
        _ => None,
    });
    match other {
        Some((address, error)) if polls.iter().all(|poll| poll.status.is_err()) => {
            bail!("{address}: {error}")
        }
        _ => Ok(()),
    }
}

/// Why the polls say nothing reliable about the cluster: a replica rejects this client, or none
/// answered.
fn access_problem(polls: &[Poll]) -> Option<String> {
    let rejection = rejection(polls);
    if rejection.is_some() || polls.iter().any(|poll| poll.status.is_ok()) {
        return rejection;
    }
    let has_replied = polls.iter().any(|poll| matches!(poll.status, Err(AdminError::Reply(_))));
    let what = if has_replied { "cannot get a status from" } else { "no replica answered at" };
    let advice = match all_have_advice(polls) {
        true => String::new(),
        false => polls.first().map(|poll| poll.access.start_advice()).unwrap_or_default(),
    };
    Some(format!("{what} {}{advice}", failures(polls.iter()).join("; ")))
}

/// Whether every poll failed with an error that says what to do.
fn all_have_advice(polls: &[Poll]) -> bool {
    polls.iter().all(|poll| poll.status.as_ref().is_err_and(AdminError::has_advice))
}

/// The error of a command that cannot continue without the replica at `address`.
fn request_failed(cluster: &Cluster, address: &str, error: &AdminError) -> anyhow::Error {
    let advice = if error.has_advice() { String::new() } else { cluster.access.check_advice() };
    anyhow!("the request to {address} failed: {error}{advice}")
}

/// Why `polls` has no leader, and what to do.
#[must_use]
pub fn missing_leader(polls: &[Poll]) -> String {
    access_problem(polls).unwrap_or_else(|| {
        "none of the reachable replicas is the leader: run `quorate status` to see why".into()
    })
}

/// Lists each distinct error once, prefixed with the addresses where it occurred.
fn failures<'a>(polls: impl Iterator<Item = &'a Poll>) -> Vec<String> {
    let mut groups: Vec<(String, Vec<&str>)> = Vec::new();
    for poll in polls {
        let Err(error) = &poll.status else { continue };
        let text = error.to_string();
        match groups.iter_mut().find(|(known, _)| *known == text) {
            Some((_, addresses)) => addresses.push(poll.address.as_str()),
            None => groups.push((text, vec![poll.address.as_str()])),
        }
    }
    groups.iter().map(|(text, addresses)| format!("{}: {text}", addresses.join(", "))).collect()
}

/// The status with the newest configuration. This is the leader's, if there is a leader.
#[must_use]
pub fn newest(polls: &[Poll]) -> Option<&Status> {
    let id = |status: &Status| status.configuration.as_ref().map(|members| members.id);
    let replies = polls.iter().filter_map(Poll::reachable).filter(|status| id(status).is_some());
    leader(polls)
        .map(|(_, leader)| leader)
        .or_else(|| replies.max_by_key(|status| (id(status), status.ballot)))
}

/// The leader with the highest ballot. A deposed leader may not have stepped down yet.
#[must_use]
pub fn leader(polls: &[Poll]) -> Option<(&str, &Status)> {
    let replies = polls.iter().filter_map(|poll| Some((poll.address.as_str(), poll.reachable()?)));
    replies
        .filter(|(_, status)| status.role == RoleName::Leader)
        .max_by_key(|(_, status)| status.ballot)
}

/// The replica to send a request for the whole cluster to. This is the leader, which has the newest
/// view. If this command cannot reach the leader, a voter that follows one passes the request on.
fn coordinator(polls: &[Poll]) -> Option<(&str, &Status)> {
    let replies = polls.iter().filter_map(|poll| Some((poll.address.as_str(), poll.reachable()?)));
    let followers = replies.filter(|(_, status)| status.votes && status.leader.is_some());
    leader(polls).or_else(|| followers.max_by_key(|(_, it)| (it.ballot, it.commit_slot)))
}
