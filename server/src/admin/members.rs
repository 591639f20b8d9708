//! `quorate member`: shows the members of a cluster and changes them.
//!
//! Each subcommand is a sequence of changes that the leader accepts or rejects, with a wait after
//! each. All of them can be run again after an interruption: steps that are complete are skipped.

pub mod request;

use crate::admin::{self, ChangeReply};
use crate::advice;
use crate::cli::{MemberArgs, MemberCommand};
use crate::config::{Config, MemberConfig};
use anyhow::{Context, Result, bail};
use quorate::{Address, Change, Configuration, Member, NodeId, PeerStatus, Status};
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// Interval between polls of the cluster.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// A new voter may be this far behind. The leader has a limit of its own and rejects the change if
/// that one is exceeded.
const CAUGHT_UP_SLOTS: u64 = 512;

/// Runs the command.
///
/// # Errors
/// What prevented the change, and what to do.
pub fn run(command: &MemberCommand) -> Result<ExitCode> {
    match command {
        MemberCommand::List(args) => {
            let (address, status, members) = Client::new(args)?.leader()?;
            print!("{}", table(&address, &status, &members));
        }
        MemberCommand::Add { node, peer, client, args } => {
            let mut cluster = Client::new(args)?;
            let node = NodeId(*node);
            cluster.add_learner(node, Some(peer), client.as_deref())?;
            println!("it does not vote yet: run `quorate member promote {node}`");
        }
        MemberCommand::Promote { node, args } => {
            let mut cluster = Client::new(args)?;
            let node = NodeId(*node);
            cluster.add_learner(node, None, None)?;
            let members = cluster.change(|members| promote(members, None, node))?;
            println!("replica {node} is a voter (configuration {})", members.id);
        }
        MemberCommand::Remove { node, args } => {
            let node = NodeId(*node);
            let members = Client::new(args)?.change(|members| remove(members, node))?;
            println!("{}", removal_notice(&members, node));
        }
        MemberCommand::Replace { old, new, args, .. } if old == new => {
            readmit(&mut Client::new(args)?, NodeId(*new))?;
        }
        MemberCommand::Replace { old, new, peer, client, args } => {
            let mut cluster = Client::new(args)?;
            let old = NodeId(*old);
            let new = NodeId(*new);
            cluster.add_learner(new, peer.as_deref(), client.as_deref())?;
            let members = cluster.change(|members| promote(members, Some(old), new))?;
            println!("replica {new} replaced replica {old}");
            println!("{}", removal_notice(&members, old));
        }
        MemberCommand::Ensure { file, args } => ensure(file, args)?,
        MemberCommand::Move { node, peer, client, args } => {
            let address = address(*node, peer, client.as_deref().unwrap_or_default());
            let members = Client::new(args)?.change(|members| set_address(members, &address))?;
            println!("replica {node} is reached at {peer} (configuration {})", members.id);
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// A change that keeps the members as they are: the base of all others.
fn keep(members: &Configuration) -> Change {
    let nodes = |members: &[Member]| members.iter().map(|member| member.node).collect();
    Change {
        voters: nodes(&members.voters),
        learners: nodes(&members.learners),
        ..Change::default()
    }
}

/// `change`, unless it keeps the members as they are.
fn differing(members: &Configuration, change: Change) -> Option<Change> {
    (change != keep(members)).then_some(change)
}

fn address(node: u16, peer: &str, client: &str) -> Address {
    Address { node: NodeId(node), peer: peer.to_owned(), client: client.to_owned() }
}

fn add_learner(members: &Configuration, address: &Address) -> Option<Change> {
    if members.names(address.node) {
        return None;
    }
    let mut next = keep(members);
    next.learners.push(address.node);
    next.addresses.push(address.clone());
    Some(next)
}

/// Makes `new` a voter, in the place of `old` if there is one.
fn promote(members: &Configuration, old: Option<NodeId>, new: NodeId) -> Option<Change> {
    let mut next = keep(members);
    let is_leaving = |node: &NodeId| *node == new || Some(*node) == old;

    next.voters.retain(|node| !is_leaving(node));
    next.voters.push(new);
    next.voters.sort_unstable();
    next.learners.retain(|node| !is_leaving(node));

    differing(members, next)
}

fn remove(members: &Configuration, node: NodeId) -> Option<Change> {
    let mut next = keep(members);
    for nodes in [&mut next.voters, &mut next.learners] {
        nodes.retain(|member| *member != node);
    }
    differing(members, next)
}

fn set_address(members: &Configuration, address: &Address) -> Option<Change> {
    let next = Change { addresses: vec![address.clone()], ..keep(members) };
    (members.address(address.node) != Some(address)).then_some(next)
}

/// Slots that `peer` lacks. `lag` counts the votes that are missing under the current leader; a
/// peer that catches up sends them last, long after it received most of the values.
fn slots_behind(leader: &Status, peer: &PeerStatus, lag: u64) -> u64 {
    lag.min(leader.commit_slot.0.saturating_sub(peer.commit_slot.0))
}

/// A cluster whose members are being changed.
struct Client {
    /// Client addresses; grows with the addresses that replicas report.
    addresses: Vec<String>,
    deadline: Instant,
    last_progress: Instant,
}

impl Client {
    fn new(args: &MemberArgs) -> Result<Self> {
        Ok(Self::at(args.cluster.addresses()?, args))
    }

    fn at(addresses: Vec<String>, args: &MemberArgs) -> Self {
        let now = Instant::now();
        let deadline = now + Duration::from_secs(args.timeout);
        Self { addresses, deadline, last_progress: now }
    }

    /// Pauses between two polls.
    ///
    /// # Errors
    /// When the time is over.
    fn wait(&mut self, reason: impl FnOnce() -> String) -> Result<()> {
        let now = Instant::now();
        if now >= self.deadline {
            bail!("timed out: {}. Run the command again to resume", reason());
        }
        if now - self.last_progress >= PROGRESS_INTERVAL {
            self.last_progress = now;
            println!("waiting: {}", reason());
        }
        std::thread::sleep(POLL_INTERVAL);
        Ok(())
    }

    /// Waits for a leader. Returns its client address, its status and its configuration.
    fn leader(&mut self) -> Result<(String, Status, Configuration)> {
        loop {
            let polls = admin::poll(&self.addresses);
            for status in polls.iter().filter_map(admin::Poll::reachable) {
                self.learn_addresses(status);
            }

            let leader = admin::leader(&polls).and_then(|(address, status)| {
                let members = status.configuration.clone()?;
                Some((address.to_owned(), status.clone(), members))
            });
            match leader {
                Some(leader) => return Ok(leader),
                None => self.wait(|| {
                    admin::rejection(&polls).unwrap_or_else(|| "no leader replies".into())
                })?,
            }
        }
    }

    fn learn_addresses(&mut self, status: &Status) {
        for client in status.clients.values() {
            if !self.addresses.contains(client) {
                self.addresses.push(client.clone());
            }
        }
    }

    /// Waits for a status that the leader made after this call. It renews its status every 50 ms.
    fn renewed_status(&mut self) -> Result<()> {
        let version = |status: &Status| (status.process, status.counters.steps);
        let (_, first, _) = self.leader()?;
        loop {
            self.wait(|| "the leader does not renew its status".into())?;
            let (_, status, _) = self.leader()?;
            if version(&status) != version(&first) {
                return Ok(());
            }
        }
    }

    /// Waits until the last change is finalized.
    fn finalized(&mut self) -> Result<(String, Status, Configuration)> {
        loop {
            let (address, status, members) = self.leader()?;
            if members.finalized {
                return Ok((address, status, members));
            }
            self.wait(|| format!("the change to configuration {} is in progress", members.id))?;
        }
    }

    /// Proposes the change that `plan` returns for the current members, and waits until it is
    /// finalized. Returns at once if `plan` returns none.
    fn change(&mut self, plan: impl Fn(&Configuration) -> Option<Change>) -> Result<Configuration> {
        let mut proposed_at = None;
        loop {
            let (address, _, members) = self.finalized()?;
            if proposed_at.is_some_and(|id| members.id > id) {
                return Ok(members);
            }
            let Some(change) = plan(&members) else { return Ok(members) };

            match admin::change_members(&address, &change) {
                Ok(ChangeReply::Proposed) => proposed_at = Some(members.id),
                // The status is slightly older than the configuration.
                Ok(ChangeReply::Unchanged) => {
                    self.wait(|| "the status does not show the change yet".into())?;
                }
                Ok(ChangeReply::TryAgain(reason)) => self.wait(|| reason)?,
                Ok(ChangeReply::Rejected(reason)) => bail!("the leader rejected it: {reason}"),
                // The change may have been proposed: the next status shows it.
                Err(error) => self.wait(|| format!("{address} does not reply: {error}"))?,
            }
        }
    }

    /// Waits until `node` is connected to the leader and has nearly all chosen slots.
    fn caught_up(&mut self, node: NodeId) -> Result<()> {
        loop {
            let (_, leader, _) = self.leader()?;
            if leader.node == node {
                return Ok(());
            }
            let Some(peer) = leader.peers.iter().find(|peer| peer.node == node) else {
                self.wait(|| format!("replica {node} is not connected; is it running?"))?;
                continue;
            };

            // Outdated fields may come from an earlier process that had more state.
            if !peer.link.data_up || peer.outdated {
                self.wait(|| match advice::for_text(&peer.link.last_error).as_str() {
                    "" => format!("replica {node} is not connected; is it running?"),
                    error => format!("the leader has no connection to replica {node}: {error}"),
                })?;
                continue;
            }
            if peer.supported_protocol < leader.protocol {
                bail!(
                    "replica {node} supports protocol versions up to {}, but version {} is active: \
                     upgrade it",
                    peer.supported_protocol,
                    leader.protocol
                );
            }
            match peer.lag {
                Some(lag) if lag <= CAUGHT_UP_SLOTS => return Ok(()),
                Some(lag) => {
                    let behind = slots_behind(&leader, peer, lag);
                    self.wait(|| format!("replica {node} is {behind} slots behind"))?;
                }
                None => self.wait(|| format!("the leader does not replicate to {node} yet"))?,
            }
        }
    }

    /// Makes `node` a learner, unless it is a member, and waits until it has caught up.
    fn add_learner(
        &mut self,
        node: NodeId,
        peer: Option<&str>,
        client: Option<&str>,
    ) -> Result<()> {
        let (_, _, members) = self.finalized()?;
        if !members.names(node) {
            let peer = peer.with_context(|| {
                format!("replica {node} is not a member: add its peer address, HOST:PORT")
            })?;
            let address = address(node.0, peer, client.unwrap_or_default());
            let members = self.change(|members| add_learner(members, &address))?;
            println!("replica {node} is a learner (configuration {})", members.id);
        }

        self.caught_up(node)?;
        println!("replica {node} has caught up");
        Ok(())
    }
}

/// Adds the members in `file` that the cluster lacks, and updates their addresses, one by one.
fn ensure(file: &Path, args: &MemberArgs) -> Result<()> {
    let wanted = Config::read_members(file)?;
    let mut cluster = if args.cluster.is_empty() {
        let addresses = wanted.iter().map(|member| member.client.clone()).collect();
        Client::at(addresses, args)
    } else {
        Client::new(args)?
    };

    let mut changed = 0;
    for member in &wanted {
        changed += u32::from(ensure_member(&mut cluster, member)?);
    }

    let (_, _, members) = cluster.finalized()?;
    let is_wanted = |node: NodeId| wanted.iter().any(|member| member.node == node.0);
    for member in members.voters.iter().chain(&members.learners) {
        if !is_wanted(member.node) {
            println!("replica {} is a member but not in {}: kept", member.node, file.display());
        }
    }
    if changed == 0 {
        println!("nothing to do: all {} replicas are members", wanted.len());
    }
    Ok(())
}

/// Returns whether a change was necessary.
fn ensure_member(cluster: &mut Client, wanted: &MemberConfig) -> Result<bool> {
    let MemberConfig { node, peer, client } = wanted;
    let wanted = address(*node, peer, client);
    let (_, _, members) = cluster.finalized()?;
    let is_in = |members: &[Member]| members.iter().any(|member| member.node.0 == *node);

    if !is_in(&members.voters) {
        cluster.add_learner(wanted.node, Some(peer), Some(client))?;
        let members = cluster.change(|members| promote(members, None, wanted.node))?;
        println!("replica {node} is a voter (configuration {})", members.id);
        return Ok(true);
    }

    // Without an address in the configuration, each replica uses the one in its own file.
    if members.address(wanted.node).is_some_and(|current| *current != wanted) {
        let members = cluster.change(|members| set_address(members, &wanted))?;
        println!("replica {node} is reached at {peer} (configuration {})", members.id);
        return Ok(true);
    }
    Ok(false)
}

/// Lets a replica with a new disk vote again.
fn readmit(cluster: &mut Client, node: NodeId) -> Result<()> {
    // The replica may have been started a moment ago, and the status still describe its old disk.
    cluster.renewed_status()?;
    let (members, votes) = loop {
        cluster.caught_up(node)?;
        let (_, leader, members) = cluster.finalized()?;
        if leader.node == node {
            break (members, true);
        }
        let peer = leader.peers.iter().find(|peer| peer.node == node && !peer.outdated);
        if let Some(peer) = peer {
            break (members, peer.votes);
        }
    };

    if votes {
        println!("nothing to do: replica {node} votes");
        return Ok(());
    }
    if !members.voters.iter().any(|member| member.node == node) {
        bail!("replica {node} is not a voter: run `quorate member promote {node}`");
    }

    let before = members.id;
    let members = cluster.change(|members| {
        let change = Change { readmit: vec![node], ..keep(members) };
        (members.id == before).then_some(change)
    })?;
    println!("replica {node} votes again, with its new disk (configuration {})", members.id);
    Ok(())
}

fn removal_notice(members: &Configuration, node: NodeId) -> String {
    format!(
        "configuration {} is final and does not need replica {node}: it is safe to stop it and to \
         delete its data",
        members.id
    )
}

fn table(address: &str, leader: &Status, members: &Configuration) -> String {
    let state = if members.finalized { "final" } else { "change in progress" };
    let mut text =
        format!("configuration {} ({state}), from the leader at {address}\n", members.id);

    text.push_str("node  kind     peer address           client address         slots behind\n");
    let kinds = [(&members.voters, "voter"), (&members.learners, "learner")];
    for (nodes, kind) in kinds {
        for Member { node, .. } in nodes {
            let known = members.address(*node);
            let peer = known.map_or("", |at| &at.peer);
            let client = known.map_or("", |at| &at.client);
            let behind = progress(leader, *node);
            text.push_str(&format!(
                "{:<5} {kind:<8} {:<22} {:<22} {behind}\n",
                node.0,
                or_dash(peer),
                or_dash(client)
            ));
        }
    }
    text
}

fn or_dash(text: &str) -> &str {
    if text.is_empty() { "-" } else { text }
}

/// The last column of the table.
fn progress(leader: &Status, node: NodeId) -> String {
    if leader.node == node {
        return "leader".to_owned();
    }
    let Some(peer) = leader.peers.iter().find(|peer| peer.node == node) else {
        return "-".to_owned();
    };
    if !peer.link.data_up {
        return "not connected".to_owned();
    }
    peer.lag.map_or("-".to_owned(), |lag| slots_behind(leader, peer, lag).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(voters: &[u16], learners: &[u16]) -> Configuration {
        let list = |nodes: &[u16]| {
            nodes.iter().map(|node| Member { node: NodeId(*node), ..Member::default() }).collect()
        };
        Configuration { learners: list(learners), ..Configuration::of_voters(1, list(voters)) }
    }

    #[test]
    fn replacement_keeps_the_other_members() {
        let next = promote(&members(&[1, 2, 3], &[4]), Some(NodeId(2)), NodeId(4)).unwrap();
        assert_eq!(next.voters, [NodeId(1), NodeId(3), NodeId(4)]);
        assert!(next.learners.is_empty());

        let done = members(&[1, 3, 4], &[]);
        assert!(promote(&done, Some(NodeId(2)), NodeId(4)).is_none(), "it is complete");
    }

    #[test]
    fn address_changes_only_if_it_differs() {
        let address = address(1, "a:1", "a:2");
        let mut members = members(&[1], &[]);
        assert!(set_address(&members, &address).is_some());
        members.addresses.push(address.clone());
        assert!(set_address(&members, &address).is_none());
    }
}
