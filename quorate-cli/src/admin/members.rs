//! `quorate member`: lists and changes the members of a cluster.
//!
//! The library carries out each change ([`quorate::Handle::change_member`]) inside a replica's
//! process. The commands here just retry their request until the change is complete and print what
//! they are waiting for, so it is always safe to rerun one after an interruption.

use crate::admin::access::unexpected;
use crate::admin::{self, AdminError, Cluster};
use crate::arguments::{MemberArgs, MemberCommand};
use crate::config::{MemberConfig, ReplicaFile};
use crate::server::Server;
use anyhow::{Result, bail};
use quorate::NodeId;
use quorate::admin::{Error, Reply, Request};
use quorate::members::{Address, Configuration, Member, MemberChange, ReconfigurationError};
use quorate::status::{PeerStatus, RoleName, Status};
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// Interval between polls of the cluster.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a replica works on one request. Between two of them, we report on the progress.
const CHANGE_TIME_MAX: Duration = Duration::from_secs(4);
/// The longest pause for replicas that turn requests down at once, or are too busy to reply.
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(4);
/// Interval between progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// A learner that lags by at most this many slots counts as caught up. The leader allows twice as
/// much lag for a new voter.
const CAUGHT_UP_SLOTS: u64 = 512;

/// A peer that the leader has not heard from for this long counts as absent, even if its link is
/// up.
const SILENCE_MAX_MS: u64 = 2_000;

/// Runs the command.
///
/// # Errors
/// If the change is rejected or times out. The message says what to do.
pub fn run(command: &MemberCommand, server: &dyn Server) -> Result<ExitCode> {
    match command {
        MemberCommand::List(cluster) => return list(&Cluster::select(cluster, &[], server)?),
        MemberCommand::Add { node, peer, client, args } => {
            let mut cluster = Client::new(args, server)?;
            let new = address(*node, Some(peer), client.as_ref());
            let members = cluster.change(&MemberChange::Learner(new))?;
            let (_, leader, _) = cluster.leader()?;
            let known = leader.addresses.iter().find(|at| at.node.0 == *node);
            if let Some(at) = members.address(NodeId(*node)).or(known) {
                let differs = |known: &String, given| !known.is_empty() && known != given;
                if differs(&at.peer, peer)
                    || client.as_ref().is_some_and(|it| differs(&at.client, it))
                {
                    bail!(
                        "replica {node} is already a member with different addresses (peer {}, \
                         client {}): use `quorate member move` to change them, or give the new \
                         replica another ID",
                        or_dash(&at.peer),
                        or_dash(&at.client)
                    );
                }
            }
            if is_voter(&members, NodeId(*node)) {
                println!("nothing to do: replica {node} is already a voter");
                return Ok(ExitCode::SUCCESS);
            }
            println!("replica {node} is a learner (configuration {})", members.id);
            cluster.caught_up(NodeId(*node))?;
            println!("replica {node} has caught up");
            println!("it does not vote yet: run `quorate member promote {node}`");
        }
        MemberCommand::Promote { node, args } => {
            let goal = MemberChange::Voter(address(*node, None, None));
            let members = Client::new(args, server)?.change(&goal)?;
            println!("replica {node} is a voter (configuration {})", members.id);
        }
        MemberCommand::Remove { nodes, args } => {
            let mut cluster = Client::new(args, server)?;
            // The leader would only reject the last removal, after the others have taken effect.
            let (_, _, members) = cluster.leader()?;
            if members.voters.iter().all(|voter| nodes.contains(&voter.node.0)) {
                bail!(
                    "a cluster needs at least one voting member, so nothing was changed: keep one \
                     of the voters, or add another one first"
                );
            }
            for node in nodes.iter().copied().map(NodeId) {
                let was_member = cluster.leader()?.2.names(node);
                let members = cluster.change(&MemberChange::Remove(node))?;
                println!("{}", removal_notice(&members, node, was_member));
            }
        }
        MemberCommand::Replace { old, new, peer, client, args } if old == new => {
            readmit(
                &mut Client::new(args, server)?,
                address(*new, peer.as_ref(), client.as_ref()),
            )?;
        }
        MemberCommand::Replace { old, new, peer, client, args } => {
            let old = NodeId(*old);
            let at = address(*new, peer.as_ref(), client.as_ref());
            let mut cluster = Client::new(args, server)?;
            let was_member = cluster.leader()?.2.names(old);
            let members = cluster.change(&MemberChange::Replace { old, new: at })?;
            if was_member {
                println!("replica {new} replaced replica {old}");
            }
            println!("{}", removal_notice(&members, old, was_member));
        }
        MemberCommand::Ensure { file, prune, args } => ensure(file, *prune, args, server)?,
        MemberCommand::Move { node, peer, client, args } => {
            let goal = MemberChange::Move(address(*node, Some(peer), client.as_ref()));
            let members = Client::new(args, server)?.change(&goal)?;
            println!(
                "replica {node} now has the peer address {peer} (configuration {})",
                members.id
            );
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn address(node: u16, peer: Option<&String>, client: Option<&String>) -> Address {
    let text = |address: Option<&String>| address.cloned().unwrap_or_default();
    Address { node: NodeId(node), peer: text(peer), client: text(client) }
}

/// Rejects a peer address that we know to be a client address, because no replica could connect to
/// it.
fn check_peer_address(leader: &Status, new: &Address) -> Result<()> {
    // Compare with the client addresses as they will be after the change.
    let kept =
        leader.client_addresses().filter(|(node, _)| *node != new.node || new.client.is_empty());
    let mut clients = kept.chain([(new.node, &new.client)]);
    match clients.find(|(_, client)| !client.is_empty() && **client == new.peer) {
        Some((node, client)) => bail!(
            "{client} is replica {node}'s client address, so it cannot be a peer address: pass \
             the `peer` address from replica {}'s configuration file",
            new.node
        ),
        None => Ok(()),
    }
}

/// Rejects a new member's peer address if a running member already listens there. The address of a
/// member that is down is allowed, because a replacement often runs on the same host.
fn check_peer_address_is_free(leader: &Status, new: &Address) -> Result<()> {
    let is_running = |node| {
        node == leader.node || leader.peers.iter().any(|it| it.node == node && it.link.control_up)
    };
    let mut others = leader.addresses.iter().filter(|at| at.node != new.node);
    match others.find(|at| !at.peer.is_empty() && at.peer == new.peer && is_running(at.node)) {
        Some(Address { node, peer, .. }) => bail!(
            "replica {node} is running at the peer address {peer}, so replica {} cannot use it: \
             give the new replica its own address, or stop replica {node} first if you are \
             replacing it",
            new.node
        ),
        None => Ok(()),
    }
}

fn is_voter(members: &Configuration, node: NodeId) -> bool {
    members.voters.iter().any(|member| member.node == node)
}

/// Returns why `node` cannot vote yet from the leader's point of view, or `None` if it is connected
/// and has nearly all chosen slots.
///
/// # Errors
/// If waiting would not help.
fn obstacle(leader: &Status, node: NodeId) -> Result<Option<String>> {
    if leader.node == node {
        return Ok(None);
    }
    let absent = format!("replica {node} is not connected; is it running?");
    let Some(peer) = leader.peers.iter().find(|peer| peer.node == node) else {
        return Ok(Some(absent));
    };

    // Outdated fields may come from an earlier process that had more state.
    if !peer.link.data_up || peer.outdated {
        return Ok(Some(match peer.link.last_error.as_str() {
            "" => absent,
            error => format!("the leader has no connection to replica {node}: {error}"),
        }));
    }
    if peer.last_contact_ms.is_none_or(|age| age > SILENCE_MAX_MS) {
        return Ok(Some(format!(
            "replica {node} is connected but not responding; check whether it is hung or its host \
             is overloaded"
        )));
    }
    if peer.supported_protocol < leader.protocol {
        bail!(
            "replica {node} only supports protocol versions up to {}, but the cluster uses \
             version {}: upgrade that replica first, or remove its `protocol_max`",
            peer.supported_protocol,
            leader.protocol
        );
    }
    let active = leader.application_version;
    if let Some(supported) = peer.supported_versions
        && !supported.contains(active)
    {
        bail!(
            "{}",
            ReconfigurationError::UnsupportedVersion { node: peer.node, supported, active }
        );
    }
    Ok(match peer.lag {
        Some(lag) if lag <= CAUGHT_UP_SLOTS => None,
        Some(_) => Some(format!("replica {node} is {} slots behind", slots_behind(leader, peer))),
        // Only the leader knows the lag, and it checks that before any promotion.
        None if leader.role != RoleName::Leader => None,
        None => Some(format!("the leader is not replicating to replica {node} yet")),
    })
}

/// The number of committed slots that `peer` has not applied.
fn slots_behind(leader: &Status, peer: &PeerStatus) -> u64 {
    leader.commit_slot.0.saturating_sub(peer.applied_slot.0)
}

/// The ID and the problem of a learner that has one.
fn learner_problem(status: &Status) -> Option<(NodeId, String)> {
    let is_learner =
        status.configuration.as_ref()?.learners.iter().any(|it| it.node == status.node);
    let problem = status.problem.as_ref().filter(|it| is_learner && !it.is_warning())?;
    Some((status.node, problem.to_string()))
}

/// A cluster whose members are being changed.
struct Client {
    /// We add every address that a replica reports.
    cluster: Cluster,
    deadline: Instant,
    last_progress: Instant,
    /// The problems that learners reported in the last poll.
    learner_problems: Vec<(NodeId, String)>,
}

impl Client {
    fn new(args: &MemberArgs, server: &dyn Server) -> Result<Self> {
        Ok(Self::at(Cluster::select(&args.cluster, &[], server)?, args))
    }

    fn at(cluster: Cluster, args: &MemberArgs) -> Self {
        let now = Instant::now();
        let deadline = now + args.timeout;
        Self { cluster, deadline, last_progress: now, learner_problems: Vec::new() }
    }

    /// Pauses between two polls.
    ///
    /// # Errors
    /// If the deadline has passed.
    fn wait(&mut self, reason: impl FnOnce() -> String) -> Result<()> {
        let now = Instant::now();
        if now >= self.deadline {
            bail!("timed out (run the command again to resume): {}", reason());
        }
        if now - self.last_progress >= PROGRESS_INTERVAL {
            self.last_progress = now;
            let seconds_left = (self.deadline - now).as_secs();
            println!("waiting: {} (timeout in {seconds_left} s)", reason());
        }
        std::thread::sleep(POLL_INTERVAL);
        Ok(())
    }

    fn sleep_until(&self, time: Instant) {
        std::thread::sleep(self.deadline.min(time).saturating_duration_since(Instant::now()));
    }

    /// Waits for a leader. Returns the address, the status and the configuration of the
    /// [replica to ask](admin::coordinator).
    fn leader(&mut self) -> Result<(String, Status, Configuration)> {
        loop {
            let polls = self.cluster.poll();
            let known = self.cluster.addresses.len();
            admin::check_cluster(&polls)?;
            for status in polls.iter().filter_map(admin::Poll::reachable) {
                self.learn_addresses(status);
            }
            self.learner_problems =
                polls.iter().filter_map(|poll| learner_problem(poll.reachable()?)).collect();

            if admin::leader(&polls).is_none() && self.cluster.addresses.len() > known {
                continue;
            }

            let leader = admin::coordinator(&polls).and_then(|(address, status)| {
                let members = status.configuration.clone()?;
                Some((address.to_owned(), status.clone(), members))
            });
            if let Some(leader) = leader {
                return Ok(leader);
            }
            for admin::Poll { address, status, .. } in &polls {
                if let Err(error @ (AdminError::Denied(_) | AdminError::Sharded)) = status {
                    bail!("{address}: {error}");
                }
            }
            self.wait(|| {
                admin::access_problem(&polls)
                    .unwrap_or_else(|| "no leader is responding; check `quorate status`".into())
            })?;
            // A busy replica still works through the handshakes that we have abandoned.
            if polls.iter().all(|poll| poll.status.is_err())
                && polls.iter().any(|poll| matches!(poll.status, Err(AdminError::NoReply(_))))
            {
                self.sleep_until(Instant::now() + RETRY_INTERVAL_MAX);
            }
        }
    }

    /// Adds what the learner `node` itself reports to the `reason` for waiting.
    fn with_problem(&self, node: Option<NodeId>, reason: String) -> String {
        match self.learner_problems.iter().find(|(learner, _)| Some(*learner) == node) {
            Some((node, problem)) => format!("{reason}. Replica {node} reports: {problem}"),
            None => reason,
        }
    }

    fn learn_addresses(&mut self, status: &Status) {
        for (_, address) in self.cluster.access.member_addresses(status) {
            if !self.cluster.addresses.contains(address) {
                self.cluster.addresses.push(address.clone());
            }
        }
    }

    /// Waits until the leader reports a finalized configuration with at least this ID. An ID of 0
    /// accepts any finalized configuration.
    fn finalized(&mut self, id: u64) -> Result<Configuration> {
        loop {
            let (_, _, members) = self.leader()?;
            if members.finalized && members.id >= id {
                return Ok(members);
            }
            self.wait(|| format!("the change to configuration {} is in progress", members.id))?;
        }
    }

    /// Waits until `node` has applied everything that was chosen before this call and is not far
    /// behind. Checking the lag in slots is not enough, because a few slots can hold many
    /// megabytes.
    fn caught_up(&mut self, node: NodeId) -> Result<()> {
        let chosen = self.leader()?.1.commit_slot;
        loop {
            let (_, leader, _) = self.leader()?;
            let applied = leader.peers.iter().find(|it| it.node == node).map(|it| it.applied_slot);
            let missing = applied.filter(|applied| *applied < chosen);
            let missing = missing.map(|at| format!("replica {node} is at slot {at} of {chosen}"));
            let Some(reason) = obstacle(&leader, node)?.or(missing) else { return Ok(()) };
            let reason = self.with_problem(Some(node), reason);
            self.wait(|| reason)?;
        }
    }

    /// Retries the request for `goal` until it is reached, and returns the finalized configuration.
    fn change(&mut self, goal: &MemberChange) -> Result<Configuration> {
        let mut has_joined = false;
        let mut retry_interval = POLL_INTERVAL;
        loop {
            let (address, leader, members) = self.leader()?;
            if let MemberChange::Learner(new)
            | MemberChange::Voter(new)
            | MemberChange::Move(new)
            | MemberChange::Replace { new, .. } = goal
            {
                check_peer_address(&leader, new)?;
                if !members.names(new.node) {
                    check_peer_address_is_free(&leader, new)?;
                }
            }
            match goal.staying() {
                Some(at) if members.names(at.node) => has_joined = true,
                Some(at) if has_joined => bail!(
                    "replica {} was removed from the cluster while this command was running: \
                     check `quorate member list`",
                    at.node
                ),
                Some(Address { node, peer, .. }) if peer.is_empty() => {
                    bail!(
                        "replica {node} is not a member. Check the ID with `quorate member list`, \
                         or add it with its peer address: see `quorate member add --help`"
                    );
                }
                _ => {}
            }

            let request = Request::ChangeMember(goal.clone());
            let sent_at = Instant::now();
            let reply = self.cluster.access.request(&address, &request, CHANGE_TIME_MAX);
            let was_turned_down = sent_at.elapsed() < CHANGE_TIME_MAX / 2;
            let (is_unchanged, reason) = match reply {
                // A leader that removes itself replies before its successor has finalized the
                // change.
                Ok(Reply::Configuration(id)) => return self.finalized(id),
                Err(AdminError::Failed(Error::Rejected(reason))) => {
                    bail!("the leader rejected the change: {reason}")
                }
                Err(AdminError::Failed(error)) => (false, error.to_string()),
                Ok(Reply::Unchanged) => {
                    (true, "the leader reports that there is nothing to change".into())
                }
                Ok(other) => bail!("{address}: {}", unexpected(&other)),
                Err(error @ AdminError::Denied(_)) => bail!("{address}: {error}"),
                Err(error) => (false, format!("the request to {address} failed: {error}")),
            };

            // The leader's status explains a new member's progress better than the reply does.
            let leader = if was_turned_down { leader } else { self.leader()?.1 };
            let explained = goal.staying().map(|at| obstacle(&leader, at.node)).transpose()?;
            let reason = match explained.flatten() {
                // The voter is connected and still has the disk recorded in the configuration.
                None if is_unchanged => return self.finalized(0),
                None => reason,
                Some(explained) if was_turned_down => format!("{reason}. Also, {explained}"),
                Some(explained) => explained,
            };
            let reason = self.with_problem(goal.staying().map(|at| at.node), reason);
            self.wait(|| reason)?;

            // Each round costs every replica several handshakes, so many waiting commands could
            // keep the replicas too busy to answer anybody.
            self.sleep_until(sent_at + retry_interval);
            retry_interval = RETRY_INTERVAL_MAX.min(4 * retry_interval);
        }
    }
}

/// Adds the members in `file` that are missing from the cluster and updates changed addresses, one
/// member at a time. With `prune`, it removes all other members last, so the cluster never becomes
/// smaller than the list in the file.
fn ensure(file: &Path, prune: bool, args: &MemberArgs, server: &dyn Server) -> Result<()> {
    let wanted = ReplicaFile::read(file, server)?.common.members;
    let mut cluster = if args.cluster.is_empty() {
        Client::at(
            Cluster::from_file(file, args.cluster.admin_secret_file.as_deref(), server)?,
            args,
        )
    } else {
        // The file also supplies the credentials, unless the options name others.
        let mut selected = Cluster::select(&args.cluster, &[], server)?;
        if args.cluster.config.is_none()
            && args.cluster.admin_secret_file.is_none()
            && args.cluster.dir.is_none()
        {
            selected.access = Cluster::from_file(file, None, server)?.access;
        }
        Client::at(selected, args)
    };

    let mut changed = 0;
    for member in &wanted {
        changed += u32::from(ensure_member(&mut cluster, member)?);
    }

    let members = cluster.finalized(0)?;
    let is_wanted = |node: NodeId| wanted.iter().any(|member| member.node == node.0);
    for node in members.members().map(|member| member.node).filter(|node| !is_wanted(*node)) {
        if prune {
            let members = cluster.change(&MemberChange::Remove(node))?;
            println!("{}", removal_notice(&members, node, true));
            changed += 1;
        } else {
            println!(
                "keeping replica {node}, which is a member but is not listed in {}",
                file.display()
            );
        }
    }
    if changed == 0 {
        println!("nothing to do: all {} replicas are already members", wanted.len());
    }
    Ok(())
}

/// Returns whether a change was necessary.
fn ensure_member(cluster: &mut Client, wanted: &MemberConfig) -> Result<bool> {
    let MemberConfig { node, peer, client, .. } = wanted;
    let wanted = address(*node, Some(&peer.into()), client.as_ref().map(String::from).as_ref());
    let members = cluster.finalized(0)?;

    if !is_voter(&members, wanted.node) {
        let members = cluster.change(&MemberChange::Voter(wanted))?;
        println!("replica {node} is a voter (configuration {})", members.id);
        return Ok(true);
    }

    let (_, leader, _) = cluster.leader()?;
    // A connected voter with a working log only loses its vote if it has lost its original data.
    let has_new_disk = |peer: &PeerStatus| !peer.outdated && !peer.votes && !peer.log_failed;
    if leader.peers.iter().any(|peer| peer.node == wanted.node && has_new_disk(peer)) {
        return readmit(cluster, wanted).map(|()| true);
    }

    // Without an address in the configuration, each replica uses the one in its own file.
    if members.address(wanted.node).is_some_and(|current| *current != wanted) {
        let members = cluster.change(&MemberChange::Move(wanted))?;
        println!("replica {node} now has the peer address {peer} (configuration {})", members.id);
        return Ok(true);
    }
    Ok(false)
}

/// Lets a replica with a new disk vote again.
fn readmit(cluster: &mut Client, new: Address) -> Result<()> {
    let node = new.node;
    let before = cluster.finalized(0)?;
    if !is_voter(&before, node) {
        bail!(
            "replica {node} is not a voter, so it cannot be re-added this way. If `quorate member \
             list` shows it as a learner, run `quorate member promote {node}`. Otherwise check \
             the ID, or use `quorate member add`"
        );
    }

    let members = cluster.change(&MemberChange::Replace { old: node, new })?;
    if members.voters == before.voters {
        println!("nothing to do: replica {node} has not lost its disk");
    } else {
        println!("replica {node} is voting again with its new disk (configuration {})", members.id);
    }
    Ok(())
}

/// The message printed after a removal. If `node` was not a member, we can't tell a rerun from a
/// mistyped ID, so we must not say that it is safe to delete the data: the replica that the
/// operator meant may still be a member.
fn removal_notice(members: &Configuration, node: NodeId, was_member: bool) -> String {
    if !was_member {
        let nodes: Vec<_> = members.members().map(|member| member.node.to_string()).collect();
        let nodes = nodes.join(", ");
        return format!("nothing to do: replica {node} is not a member. The members are {nodes}");
    }
    format!(
        "the cluster no longer includes replica {node} (configuration {}), so it is safe to stop \
         it and delete its data",
        members.id
    )
}

/// Prints the members without waiting for a leader, because operators need this list most during an
/// outage.
fn list(cluster: &Cluster) -> Result<ExitCode> {
    let polls = cluster.poll_members();
    let newest = admin::newest(&polls).and_then(|it| Some((it, it.configuration.as_ref()?)));
    let Some((status, members)) = newest else {
        if let Some(problem) = admin::access_problem(&polls) {
            bail!("{problem}");
        }
        bail!("no running replica belongs to a cluster; `quorate status` shows why");
    };

    let leader = admin::leader(&polls);
    let source = match leader {
        Some((address, _)) => format!("the leader at {address}"),
        None => {
            format!("replica {}; no leader is responding, so this may be out of date", status.node)
        }
    };
    print!("{}", table(&source, status, members));
    Ok(ExitCode::from(u8::from(leader.is_none())))
}

fn table(source: &str, status: &Status, members: &Configuration) -> String {
    let state = if members.finalized { "final" } else { "change in progress" };
    let mut text = format!("configuration {} ({state}), from {source}\n", members.id);

    let width = admin::column_width(status.addresses.iter().flat_map(|at| [&at.peer, &at.client]));
    let (peer, client) = ("peer address", "client address");
    text.push_str(&format!("node  kind     {peer:<width$} {client:<width$} slots behind\n"));
    let kinds = [(&members.voters, "voter"), (&members.learners, "learner")];
    for (nodes, kind) in kinds {
        for Member { node, .. } in nodes {
            let known = status.addresses.iter().find(|at| at.node == *node);
            let peer = known.map_or("", |at| &at.peer);
            let client = known.map_or("", |at| &at.client);
            let behind = progress(status, *node);
            text.push_str(&format!(
                "{:<5} {kind:<8} {:<width$} {:<width$} {behind}\n",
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
fn progress(status: &Status, node: NodeId) -> String {
    if status.leader == Some(node) {
        return "leader".to_owned();
    }
    let Some(peer) = status.peers.iter().find(|peer| peer.node == node) else {
        return "-".to_owned();
    };
    if !peer.link.data_up {
        return "not connected".to_owned();
    }
    peer.lag.map_or("-".to_owned(), |_| slots_behind(status, peer).to_string())
}
