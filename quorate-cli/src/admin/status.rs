//! `quorate status`: prints a table of the replicas, followed by any problems and what to do about
//! them.

mod snapshots;
mod table;

pub(crate) use table::lag;
pub use table::text;

use crate::admin::{self, AdminError, Cluster, Poll};
use crate::arguments::{Requirement, StatusArgs};
use crate::output::escape_in_json;
use crate::server::Server;
use anyhow::{Result, bail};
use quorate::NodeId;
use quorate::options::Durability;
use quorate::status::{self, PeerStatus, Problem, Status};
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

/// A replica that is this many slots behind is reported as a problem.
const LAG_SLOTS_MAX: u64 = 1_000;

/// Runs the command.
///
/// # Errors
/// When there are no addresses to ask, the login file cannot be read, or another cluster answers.
pub fn run(args: &StatusArgs, server: &dyn Server) -> Result<ExitCode> {
    let mut cluster = Cluster::select(&args.cluster, &args.replicas, server)?;
    Arc::get_mut(&mut cluster.access).expect("no poll has begun").is_verbatim = args.json;
    let mut polls = cluster.poll_members();
    if admin::are_hosts(&polls) {
        return crate::shards::status::run(&cluster, args);
    }
    // Without a login we know nothing about the cluster, so don't report an outage.
    let mut errors = polls.iter().filter_map(|poll| poll.status.as_ref().err());
    if let Some(error) = errors.find(|error| matches!(error, AdminError::Credentials(_))) {
        bail!("{error}");
    }
    admin::check_cluster(&polls)?;
    admin::add_verdicts(&mut polls);
    if args.json {
        println!("{}", json(&polls));
    } else {
        print!("{}", text(&polls));
        if args.stages {
            print!("\n{}", stages(&polls));
        }
    }

    // If we were turned away wherever we got an answer, we know nothing about the cluster.
    if admin::rejection(&polls).is_some() && polls.iter().all(|poll| poll.status.is_err()) {
        return Ok(ExitCode::from(2));
    }

    let report = Report::new(&polls);
    let is_healthy = report.safe_to_stop && report.problems.is_empty();
    let passes = match args.require {
        Requirement::SafeToStop => report.safe_to_stop,
        Requirement::Healthy => is_healthy,
        Requirement::NoWarnings => is_healthy && report.warnings.is_empty(),
    };
    Ok(ExitCode::from(u8::from(!passes)))
}

/// The replicas' health verdicts, plus problems that only show up when you compare all replicas.
#[derive(Debug)]
pub(crate) struct Report {
    /// Whether every voter replied and reported that it is safe to stop one. This command never
    /// infers that on its own. It is also true for a healthy cluster of one or two voters, which
    /// could otherwise never be restarted; the output then warns that writes will pause.
    safe_to_stop: bool,
    /// Problems that make a restart unsafe or affect clients, worst first. Each says what to do.
    pub(crate) problems: Vec<String>,
    warnings: Vec<String>,
}

impl Report {
    /// Builds the report. Only current members count, no matter which addresses were polled.
    pub(crate) fn new(polls: &[Poll]) -> Self {
        let newest = admin::newest(polls);
        let members = || polls.iter().filter(|poll| is_member(poll, newest));
        let voters = || members().filter(|poll| !is_learner(poll, newest));
        let is_safe = |poll: &Poll| {
            poll.verdict().is_some_and(|verdict| verdict.safe_to_stop)
                && poll.reachable().map(|it| it.cluster) == newest.map(|it| it.cluster)
        };
        let safe_to_stop = voters().count() > 0 && voters().all(is_safe);

        let mut problems = explanations(polls);
        // A missing or unreachable leader is reported separately, and explains these failures.
        if admin::leader(polls).is_some() {
            problems.extend(attributed(voters(), unexplained_readiness_failure));
        }
        // If the replicas say that one can be stopped, a follower's lag is harmless.
        if !safe_to_stop {
            problems.extend(replication_problems(polls));
        }
        if problems.is_empty() {
            // Fall back to a replica's own reason why stopping one is unsafe. They all describe the
            // same failure, so the first is enough.
            let mut verdicts = voters().filter_map(Poll::verdict);
            problems.extend(verdicts.find(|it| !it.safe_to_stop).map(|it| it.reason.clone()));
        }
        problems.extend(attributed(members(), |poll| Notices::of(poll).degradations));

        // A learner does not count towards a majority, so its failure is only a warning.
        let learners = members().filter(|poll| is_learner(poll, newest));
        let mut warnings = Vec::from_iter(learners.filter_map(|poll| member_problem(poll, polls)));
        warnings.extend(attributed(members(), |poll| Notices::of(poll).warnings));
        Self { safe_to_stop, problems, warnings }
    }
}

/// Why a replica failed its readiness check, unless it reports a problem that explains that.
fn unexplained_readiness_failure(poll: &Poll) -> Vec<String> {
    match poll.verdict() {
        Some(verdict) if !verdict.ready && !has_problem(poll) => vec![verdict.reason.clone()],
        _ => Vec::new(),
    }
}

/// What a replica reports besides outright failures.
#[derive(Default)]
struct Notices {
    /// Conditions that already affect clients, although the replica still works.
    degradations: Vec<String>,
    /// Conditions that will cause trouble later.
    warnings: Vec<String>,
}

impl Notices {
    /// A health verdict lists all notices, whereas a plain status has only the most important one.
    fn of(poll: &Poll) -> Self {
        let mut notices = Self::default();
        if let Some(verdict) = poll.verdict() {
            notices.degradations.clone_from(&verdict.degradations);
            notices.warnings.clone_from(&verdict.warnings);
        } else if let Ok(status) = &poll.status
            && let Some(problem) = &status.problem
        {
            if problem.is_degradation() {
                notices.degradations.push(explain(status));
            } else if problem.is_warning() {
                notices.warnings.push(explain(status));
            }
        }
        notices
    }
}

/// Lists each distinct message once, prefixed with the replicas that reported it.
fn attributed<'a>(
    polls: impl Iterator<Item = &'a Poll>,
    texts: impl Fn(&Poll) -> Vec<String>,
) -> Vec<String> {
    let mut groups: Vec<(String, Vec<(NodeId, &str)>)> = Vec::new();
    for (poll, status) in polls.filter_map(|poll| Some((poll, poll.reachable()?))) {
        for text in texts(poll) {
            let replica = (status.node, poll.address.as_str());
            match groups.iter_mut().find(|(known, _)| *known == text) {
                Some((_, replicas)) => replicas.push(replica),
                None => groups.push((text, vec![replica])),
            }
        }
    }
    let line = |(text, replicas): (String, Vec<(NodeId, &str)>)| match replicas[..] {
        [(node, address)] => format!("replica {node} ({address}): {text}"),
        _ => {
            let nodes: Vec<_> = replicas.iter().map(|(node, _)| node.to_string()).collect();
            format!("replicas {} each report: {text}", nodes.join(", "))
        }
    };
    groups.into_iter().map(line).collect()
}

fn json(polls: &[Poll]) -> String {
    let entries: Vec<_> = polls
        .iter()
        .map(|poll| match &poll.status {
            Ok(status) => {
                let json = quorate::admin::json::encode_report(status).unwrap_or_default();
                let mut value: serde_json::Value =
                    serde_json::from_slice(&json).unwrap_or_default();
                value["address"] = poll.address.clone().into();
                value["reachable"] = true.into();
                value
            }
            Err(error) => serde_json::json!({
                "address": poll.address, "reachable": false, "error": error.to_string(),
            }),
        })
        .collect();
    escape_in_json(&serde_json::to_string_pretty(&entries).unwrap_or_default())
}

/// The latency of recent writes at the leader, broken down by stage in chronological order.
pub(crate) fn stages(polls: &[Poll]) -> String {
    let leader = admin::leader(polls).map(|(_, status)| status);
    let Some(leader) = leader.filter(|leader| !leader.stages.is_empty()) else {
        return "No stage timings are available. They are only sampled while a leader is handling \
             writes.\n"
            .into();
    };
    let mut stages: Vec<_> = leader.stages.iter().collect();
    stages.sort_by_key(|(_, latency)| latency.p50);

    let mut out = format!("Recent writes, in µs since replica {} received them:\n", leader.node);
    let _ = writeln!(out, "{:<10} {:>8} {:>8} {:>8}", "stage", "p50", "step", "p99");
    let mut before = 0;
    for (stage, latency) in stages {
        let step = format!("+{}", latency.p50 - before);
        let _ = writeln!(out, "{stage:<10} {:>8} {step:>8} {:>8}", latency.p50, latency.p99);
        before = latency.p50;
    }
    out
}

/// The conclusion, then one line for each problem (marked with `!`) and for each warning.
pub(crate) fn findings(polls: &[Poll]) -> String {
    let mut out = String::new();
    let Report { safe_to_stop, problems, warnings } = Report::new(polls);
    if safe_to_stop && problems.is_empty() {
        let are_up =
            polls.iter().all(|it| it.status.is_ok() || !is_member(it, admin::newest(polls)));
        let who = if are_up { "replicas" } else { "voters" };
        let _ = writeln!(out, "All {who} are up. The cluster serves reads and writes.");
        out.push_str(durability(polls));
        out.push_str(&upgrade(polls).unwrap_or_else(|| protocol(polls)));
    }
    out.push_str(&encryption(polls).unwrap_or_default());
    for problem in &problems {
        let _ = writeln!(out, "! {problem}");
    }
    for warning in warnings {
        let _ = writeln!(out, "Warning: {warning}");
    }
    for other in others(polls) {
        let _ = writeln!(out, "Not a member: {other}");
    }
    for transfer in snapshots::describe(polls) {
        let _ = writeln!(out, "{transfer}");
    }
    out.push_str(&backups(polls));
    out.push_str(&sessions_and_events(polls).unwrap_or_default());
    // Show this even if there are problems, because people look for it right after a mistake.
    out.push_str(&history(polls).unwrap_or_default());

    if safe_to_stop {
        let safe = || "It is safe to stop one replica.\n".into();
        out.push_str(&indispensable_voters(polls).unwrap_or_else(safe));
    } else if admin::leader(polls).is_some() && polls.iter().any(|it| it.verdict().is_some()) {
        out.push_str("It is NOT safe to stop another replica.\n");
    } else if problems.is_empty() {
        // `quorate top` does not request verdicts, because their probe writes would show up in its
        // rates.
        out.push_str("No replica reports a problem.\n");
    }
    out
}

/// `None` for a service that uses neither. Each replica has its own feeds, so those are added up.
fn sessions_and_events(polls: &[Poll]) -> Option<String> {
    let Status { open_sessions, counters, events, .. } = admin::newest(polls)?;
    let feeds: usize = polls.iter().filter_map(Poll::reachable).map(|it| it.events.feeds).sum();
    let (expired, bytes) = (counters.sessions_expired, events.retained_bytes as u64);
    let retained = match bytes {
        0 => "none retained".into(),
        _ => format!("{} retained from slot {}", bytesize::ByteSize(bytes), events.oldest_slot),
    };
    (*open_sessions > 0 || expired > 0 || feeds > 0 || bytes > 0).then(|| {
        format!(
            "Sessions: {open_sessions} open, {expired} expired. Feeds: {feeds} open. Events: \
             {retained}.\n"
        )
    })
}

/// Which replicas hold a restored backup. Before `quorate init`, this also names those that don't,
/// because a restore into the wrong directory would otherwise end in an empty cluster.
fn backups(polls: &[Poll]) -> String {
    let replicas = || polls.iter().filter_map(Poll::reachable);
    let is_before_init = replicas().all(|status| status.cluster.is_none());
    let mut out = String::new();
    for status in replicas() {
        let backup = match status.backup_slot {
            Some(slot) => format!("a restored backup that ends at slot {slot}"),
            None if is_before_init && has_no_cluster(status) => "no restored backup".into(),
            None => continue,
        };
        let _ = writeln!(out, "Replica {} holds {backup}.", status.node);
    }
    out
}

/// How far back a point-in-time restore can go, using the replica with the longest history.
fn history(polls: &[Poll]) -> Option<String> {
    let cluster = admin::newest(polls)?.cluster;
    let has_log = |it: &&status::Report| {
        let is_gone = matches!(it.problem, Some(Problem::DirectoryGone { .. }));
        it.cluster == cluster && !is_gone
    };
    let replicas = polls.iter().flat_map(|poll| &poll.status).filter(has_log);
    let (slot, node, time_ms) = replicas
        .filter_map(|it| {
            Some((it.checkpoints.history_slot?, it.node, it.checkpoints.history_time_ms))
        })
        .min()?;
    let start = match time_ms {
        _ if slot.0 == 0 => "the cluster was created".into(),
        Some(ms) => {
            let time = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(ms));
            format!("{time} (slot {slot})")
        }
        None => format!("slot {slot}"),
    };
    Some(format!("Replica {node}'s log allows a restore to any point since {start}.\n"))
}

/// What an acknowledged write survives at the least durable replica.
fn durability(polls: &[Poll]) -> &'static str {
    match polls.iter().filter_map(Poll::reachable).map(|status| status.durability).min() {
        Some(Durability::PowerFailure) => "Acknowledged writes are on stable storage.\n",
        Some(Durability::ProcessCrash) => {
            "Acknowledged writes survive process crashes, but not host crashes.\n"
        }
        _ => "Acknowledged writes are kept in memory, and are lost if a majority restarts.\n",
    }
}

/// Which of the links between replicas are encrypted, or `None` if no link is up.
fn encryption(polls: &[Poll]) -> Option<String> {
    let (mut all, mut clear) = (BTreeSet::new(), BTreeSet::new());
    for status in polls.iter().filter_map(Poll::reachable) {
        for peer in status.peers.iter().filter(|it| it.link.control_up && it.link.data_up) {
            let pair = (status.node.min(peer.node), status.node.max(peer.node));
            all.insert(pair);
            clear.extend((!peer.link.encrypted).then_some(pair));
        }
    }
    let pairs: Vec<_> = clear.iter().map(|(low, high)| format!("{low}-{high}")).collect();
    Some(match clear.len() {
        _ if all.is_empty() => return None,
        0 => "The links between replicas are encrypted.\n".into(),
        count if count == all.len() => "The links between replicas are not encrypted.\n".into(),
        _ => format!("The links between replicas are encrypted, except {}.\n", pairs.join(", ")),
    })
}

/// The active application version and the next step of an upgrade, if one is in progress.
fn upgrade(polls: &[Poll]) -> Option<String> {
    let replicas = || polls.iter().filter_map(Poll::reachable);
    let active = replicas().map(|status| status.application_version).max()?;
    let newest = replicas().map(|status| status.supported_versions.newest).max()?;
    if active == 0 || newest <= active {
        return None;
    }

    let old = replicas().filter(|status| status.supported_versions.newest < newest);
    let old: Vec<String> = old.map(|status| format!("replica {}", status.node)).collect();
    let first =
        if old.is_empty() { String::new() } else { format!("upgrade {} and ", old.join(", ")) };
    Some(format!(
        "Application version {active}. To switch to version {newest}, {first}run `quorate activate \
         {newest}`.\n"
    ))
}

/// The active protocol version, and the replicas that are holding back a newer one.
fn protocol(polls: &[Poll]) -> String {
    let replicas = || polls.iter().filter_map(Poll::reachable);
    let active = replicas().map(|status| status.protocol).max().unwrap_or(0);
    let newest = replicas().map(|status| status.supported_protocol).max().unwrap_or(0);
    if newest <= active {
        return format!("Protocol version {active}, the newest that all replicas support.\n");
    }

    let old: Vec<String> = replicas()
        .filter(|status| status.supported_protocol < newest)
        .map(|status| format!("replica {} ({})", status.node, status.supported_protocol))
        .collect();
    if old.is_empty() {
        format!("Protocol version {active}. Version {newest} will become active soon.\n")
    } else {
        format!(
            "Protocol version {active}. Version {newest} will become active once you upgrade {}.\n",
            old.join(", ")
        )
    }
}

/// The problems that the replicas report, plus those we find by comparing their statuses.
fn explanations(polls: &[Poll]) -> Vec<String> {
    // The address may simply be wrong, so we have no grounds for any advice about the cluster.
    if polls.iter().all(|poll| poll.status.as_ref().is_err_and(|error| !error.is_rejection())) {
        if admin::all_have_advice(polls) {
            let mut problems = admin::failures(polls.iter());
            problems.push("no replica sent its status, so the cluster's state is unknown".into());
            return problems;
        }
        let advice = polls.first().map(|poll| match poll.access.local_advice() {
            Some(advice) => advice,
            None => format!(
                ". Check that each address is a replica's {} address and that the replica is up \
                 and reachable, or ask another replica with --addr",
                poll.access.address_kind()
            ),
        });
        let advice = advice.unwrap_or_default();
        return vec![format!("no replica answered, so the cluster's state is unknown{advice}")];
    }

    let newest = admin::newest(polls);
    let mut problems = replicas_left_behind_by_recovery(polls);
    problems.extend(newest.iter().flat_map(|newest| replicas_of_another_cluster(polls, newest)));

    // Don't claim that there is no leader if the followers have one that we can't reach, or if a
    // replica that rejects our login might be the leader.
    if !is_any_leader_known(polls) && admin::rejection(polls).is_none() {
        let recovery = newest.and_then(|newest| recovery_source(polls, newest));
        problems.push(no_leader(polls, newest, recovery.is_some()));
        problems.extend(recovery);
    }
    // These are often the cause of the problems that the replicas report, so they come first.
    problems.extend(link_errors(polls));
    problems.extend(polls.iter().filter_map(|poll| not_joined(poll, newest?)));
    let voters = polls.iter().filter(|poll| is_member(poll, newest) && !is_learner(poll, newest));
    // A wrong login or a missing `quorate init` affects every replica, so we report it only once.
    let (rejecting, voters): (Vec<&Poll>, Vec<&Poll>) =
        voters.partition(|poll| poll.status.as_ref().is_err_and(AdminError::is_rejection));
    let (waiting, voters): (Vec<&Poll>, Vec<&Poll>) =
        voters.into_iter().partition(|poll| poll.reachable().is_some_and(has_no_cluster));
    problems.extend(admin::failures(rejecting.into_iter()));
    problems.extend(attributed(waiting.into_iter(), |poll| {
        poll.reachable().map(explain).into_iter().collect()
    }));
    problems.extend(voters.into_iter().filter_map(|poll| member_problem(poll, polls)));
    problems
}

fn has_no_cluster(status: &Status) -> bool {
    matches!(status.problem, Some(Problem::NoCluster { .. }))
}

/// Whether any replica knows of a leader, even one that we cannot reach.
fn is_any_leader_known(polls: &[Poll]) -> bool {
    polls.iter().filter_map(Poll::reachable).any(|status| status.leader.is_some())
}

/// Whether the replica has replied with a problem that is worse than a warning.
fn has_problem(poll: &Poll) -> bool {
    let problem = poll.status.as_ref().ok().and_then(|status| status.problem.as_ref());
    problem.is_some_and(|problem| !problem.is_warning())
}

/// Whether another replica has heard from the polled one while we were waiting for it.
fn is_heard(poll: &Poll, polls: &[Poll]) -> bool {
    polls.iter().filter_map(Poll::reachable).any(|status| {
        let peer = status.peers.iter().find(|peer| Some(peer.node) == poll.member_in(status));
        peer.is_some_and(|peer| peer.healthy && peer.last_contact_ms.is_some_and(|age| age < 500))
    })
}

/// Why a member is unreachable, or the problem that it reports.
fn member_problem(poll: &Poll, polls: &[Poll]) -> Option<String> {
    Some(match poll.status.as_deref() {
        Ok(_) if !has_problem(poll) => return None,
        // The usual remedy is a membership change, which needs a leader.
        Ok(Status {
            node,
            problem: Some(Problem::VoteLost { .. } | Problem::RolledBack { .. }),
            ..
        }) if !is_any_leader_known(polls) => format!(
            "replica {node} ({}) lost its voting state and cannot be re-added until the cluster \
             has a leader. Bring the other voters back first; `quorate status` then shows how to \
             re-add it",
            poll.address
        ),
        Ok(status) => reason(poll, status),
        Err(AdminError::NoReply(_)) if !poll.access.is_server() && is_heard(poll, polls) => {
            format!(
                "{} did not answer in time, but its peers see a healthy replica. Its admin port is \
             busy or its host is overloaded: stop any `quorate` commands that are waiting (the \
             port takes 32 at a time), and try again",
                poll.address
            )
        }
        Err(error @ (AdminError::Io(_) | AdminError::NoReply(_))) => {
            let commits = polls.iter().filter_map(Poll::verdict).any(|verdict| verdict.ready);
            let others = if commits { ". The other replicas continue without it" } else { "" };
            let advice = if error.has_advice() {
                ""
            } else if matches!(error, AdminError::NoReply(_)) {
                ". It accepts connections, so check whether it is hung or its host is overloaded"
            } else {
                ". If it is down, restart it with its existing data directory; otherwise check \
                 the network"
            };
            format!("{} is unreachable ({error}){others}{advice}", poll.address)
        }
        Err(error) => format!("{}: {error}", poll.address),
    })
}

/// What the leader knows about followers that are behind or disconnected.
fn replication_problems(polls: &[Poll]) -> Vec<String> {
    let Some((_, leader)) = admin::leader(polls) else { return Vec::new() };
    let peers = leader.peers.iter().filter(|peer| has_member(leader, peer.node));
    peers.filter_map(|peer| lagging(polls, leader, peer)).collect()
}

/// Connection errors of running replicas that have no leader or no cluster. The cause is often a
/// configuration mistake, such as mismatched secrets, and only the connecting side sees the error.
pub(super) fn link_errors(polls: &[Poll]) -> Vec<String> {
    let running = || polls.iter().filter_map(Poll::reachable);
    let mut errors = Vec::new();
    for status in running() {
        for PeerStatus { node, link, .. } in &status.peers {
            let other = running().find(|other| other.node == *node);
            let lacks_leader = other.is_some_and(|other| {
                [status, other].iter().any(|it| it.problem == Some(Problem::NoLeader))
            });
            // Without a cluster we cannot discover the other replicas, so they may not be polled.
            let lacks_cluster = has_no_cluster(status);
            if (lacks_leader || lacks_cluster) && !link.control_up && !link.last_error.is_empty() {
                errors.push(format!(
                    "replica {} has no connection to replica {node}: {}",
                    status.node, link.last_error
                ));
            }
        }
    }
    errors
}

/// A warning line if the configuration has a voter that the cluster cannot afford to lose, even
/// when healthy.
fn indispensable_voters(polls: &[Poll]) -> Option<String> {
    let configuration = admin::leader(polls)?.1.configuration.as_ref()?;
    let is_needed = |node: &NodeId| !configuration.is_quorum(|member| member.node != *node);
    let needed = configuration.voters.iter().map(|member| member.node).filter(is_needed);
    let needed: Vec<String> = needed.map(|node| node.to_string()).collect();
    (!needed.is_empty()).then(|| {
        let needed = needed.join(" or ");
        format!(
            "The cluster has no spare voter, so stopping replica {needed} would interrupt \
             writes.\n"
        )
    })
}

/// Reports a replica that is waiting to join `newest`'s cluster but has not been added yet.
fn not_joined(poll: &Poll, newest: &Status) -> Option<String> {
    let status = poll.reachable().filter(|status| !has_member(newest, status.node))?;
    matches!(status.problem, Some(Problem::NoCluster { .. } | Problem::NotMember)).then(|| {
        format!(
            "replica {} ({}) is not a member of replica {}'s cluster yet: run `quorate member \
             add`, or `quorate member ensure FILE` to add every replica in a configuration file",
            status.node, poll.address, newest.node
        )
    })
}

/// The problem in `status` and its hint; empty if there is no problem.
pub(super) fn explain(status: &Status) -> String {
    status.problem.as_ref().map(Problem::with_hint).unwrap_or_default()
}

fn reason(poll: &Poll, status: &Status) -> String {
    format!("replica {} ({}): {}", status.node, poll.address, explain(status))
}

/// Whether the configuration in `status` includes `node`. True if there is no configuration yet.
fn has_member(status: &Status, node: NodeId) -> bool {
    status.configuration.as_ref().is_none_or(|members| members.names(node))
}

/// Whether the polled replica is a current member. Before the cluster is initialized, every replica
/// counts as one.
fn is_member(poll: &Poll, newest: Option<&Status>) -> bool {
    let Some(newest) = newest else { return true };
    match &poll.status {
        Ok(status) => has_member(newest, status.node),
        Err(_) => {
            // The replica did not tell us its ID, so we have to go by its address. If any member's
            // address is unknown, it could be that member.
            let is_listed = poll.member_in(newest).is_some();
            let has_address =
                |id| poll.member_addresses(newest).iter().any(|(node, _)| *node == id);
            let mut members = newest.configuration.iter().flat_map(|members| members.members());
            is_listed || members.any(|member| !has_address(member.node))
        }
    }
}

/// Whether the polled replica is a member without a vote.
fn is_learner(poll: &Poll, newest: Option<&Status>) -> bool {
    let Some(newest) = newest else { return false };
    let node = poll.reachable().map(|status| status.node).or(poll.member_in(newest));
    let mut learners = newest.configuration.iter().flat_map(|members| &members.learners);
    learners.any(|learner| Some(learner.node) == node)
}

/// Replicas that replied but are not members, usually because they were removed.
fn others(polls: &[Poll]) -> impl Iterator<Item = String> {
    let newest = admin::newest(polls);
    let is_waiting = move |poll| newest.is_some_and(|newest| not_joined(poll, newest).is_some());
    let others = polls.iter().filter(move |poll| !is_member(poll, newest) && !is_waiting(poll));
    others.filter_map(|poll| Some(reason(poll, poll.reachable()?)))
}

/// Replicas whose data directory belongs to a different cluster than `newest`'s.
fn replicas_of_another_cluster(polls: &[Poll], newest: &Status) -> Vec<String> {
    let replicas = polls.iter().filter_map(|poll| Some((poll, poll.reachable()?)));
    // `replicas_left_behind_by_recovery` reports these.
    let is_predecessor = |status: &Status| newest.recovered_from == status.cluster;
    let foreign = replicas.filter(|(_, status)| {
        status.cluster.is_some() && status.cluster != newest.cluster && !is_predecessor(status)
    });
    let problem = |(poll, status): (&Poll, &Status)| {
        format!(
            "replica {} ({}) belongs to cluster {}, but the others belong to cluster {}: check \
             that its address and data directory are correct",
            status.node,
            poll.address,
            hexadecimal(status.cluster),
            hexadecimal(newest.cluster)
        )
    };
    foreign.map(problem).collect()
}

fn hexadecimal(cluster: Option<u64>) -> String {
    format!("{:016x}", cluster.unwrap_or(0))
}

/// Replicas that still belong to an old cluster, although another polled replica has been recovered
/// from it.
fn replicas_left_behind_by_recovery(polls: &[Poll]) -> Vec<String> {
    let replicas = || polls.iter().filter_map(|poll| Some((poll, poll.reachable()?)));
    let successor = |old: &Status| {
        let mut all = replicas().map(|(_, status)| status);
        all.find(|status| status.recovered_from.is_some() && status.recovered_from == old.cluster)
    };

    let problem = |(poll, status): (&Poll, &Status)| {
        let successor = successor(status)?;
        Some(format!(
            "replica {} ({}) belongs to cluster {}, which lost its quorum and was recovered as \
             cluster {}: stop this replica, move its data directory aside, and restart it",
            status.node,
            poll.address,
            hexadecimal(status.cluster),
            hexadecimal(successor.cluster)
        ))
    };
    replicas().filter_map(problem).collect()
}

/// The reachable replicas that match `filter`. One that was polled at several addresses counts
/// once.
fn distinct_replicas(polls: &[Poll], filter: impl Fn(&Status) -> bool) -> Vec<(&Poll, &Status)> {
    let mut seen = BTreeSet::new();
    let replicas = polls.iter().filter_map(|poll| Some((poll, poll.reachable()?)));
    replicas.filter(|(_, status)| filter(status) && seen.insert(status.node)).collect()
}

/// `has_source` says whether [`recovery_source`] follows this message with its own advice.
fn no_leader(polls: &[Poll], newest: Option<&Status>, has_source: bool) -> String {
    let last_resort =
        if has_source { "" } else { ". As a last resort, see `quorate recover --help`" };
    let members = newest.and_then(|status| status.configuration.as_ref());
    let total = members.map_or(polls.len(), |members| members.voters.len());
    let majority = members.map_or(total / 2 + 1, |members| members.quorum());
    let is_voter = |status: &Status| {
        members.is_none_or(|members| members.voters.iter().any(|member| member.node == status.node))
    };
    let is_foreign = |status: &Status| {
        status.cluster.is_some() && newest.is_some_and(|newest| newest.cluster != status.cluster)
    };
    let voters = distinct_replicas(polls, |status| is_voter(status) && !is_foreign(status));
    let replicas = || voters.iter().map(|(_, status)| status);
    let up = replicas().count();
    let voting = replicas().filter(|status| status.votes).count();
    // A replica reports `NoLeader` only if it has no more specific problem.
    let has_cause =
        replicas().any(|status| !matches!(status.problem, None | Some(Problem::NoLeader)));

    // The data is certainly lost only if all replicas are up and none of them uses a disk.
    let is_data_lost =
        up == total && replicas().all(|status| status.durability == Durability::Volatile);
    if replicas().any(|status| status.cluster.is_none()) && (up >= majority || members.is_none()) {
        "NO LEADER: some replicas do not belong to a cluster yet. Their messages below say why"
            .to_string()
    } else if up >= majority && voting < majority && !is_data_lost {
        format!(
            "NO LEADER: {up} of {total} replicas are up, but only {voting} can vote, and a quorum \
             is {majority}. Start all replicas with their existing data directories. Do \
             not empty any directory, because it may hold the only copy of acknowledged \
             writes{last_resort}"
        )
    } else if up >= majority && voting < majority {
        format!(
            "NO LEADER: {up} of {total} replicas are up, but only {voting} still have their \
             voting state, and a quorum is {majority}. With `memory` storage, the cluster loses \
             its data when a majority restarts. You can still read from a replica that has not \
             restarted by sending `QUORATE READ STALE` first. To start over, stop all replicas, \
             start them again, and run `quorate init`. The new cluster will be empty unless you \
             restore a backup first"
        )
    } else if voting < majority {
        format!(
            "NO LEADER: {voting} of {total} replicas answered and can vote, but a quorum is \
             {majority}. Bring the other replicas back with their existing data directories, and \
             no acknowledged write will be lost{last_resort}"
        )
    } else if has_cause {
        "NO LEADER: reads and writes fail. The replicas' messages below say why".to_string()
    } else {
        "NO LEADER: an election is in progress, or the replicas cannot reach each other. If this \
         persists for more than a few seconds, check the network between the peer addresses"
            .to_string()
    }
}

/// Suggests which replica to run `quorate recover` on, if too few voters are up for a quorum.
fn recovery_source(polls: &[Poll], newest: &Status) -> Option<String> {
    let members = newest.configuration.as_ref()?;
    let voters =
        distinct_replicas(polls, |status| status.votes && status.cluster == newest.cluster);
    if voters.len() >= members.quorum() {
        return None;
    }

    let on_disk = voters.iter().filter(|(_, status)| status.durability != Durability::Volatile);
    let (poll, best) = on_disk.max_by_key(|(_, status)| (status.commit_slot, status.last_slot))?;
    Some(format!(
        "as a last resort, if the other voters' data is lost for good, recover from \
         replica {} ({}), which is the most up-to-date reachable voter (commit slot {}): run \
         `quorate recover` there, and add --merge DIR for any other data directory that survived",
        best.node, poll.address, best.commit_slot
    ))
}

/// Reports a problem with replication from the leader to `peer`, if there is one.
fn lagging(polls: &[Poll], leader: &Status, peer: &PeerStatus) -> Option<String> {
    let own = polls.iter().filter_map(Poll::reachable).find(|status| status.node == peer.node);
    // The replica's own status may be newer than what the leader last received from it.
    let commit_slot =
        own.map_or(peer.commit_slot, |status| status.commit_slot.max(peer.commit_slot));
    let behind = leader.commit_slot.0.saturating_sub(commit_slot.0);

    if peer.link.data_up && behind > LAG_SLOTS_MAX {
        return Some(format!(
            "replica {} is {behind} slots behind and catching up: do not stop another replica \
             until it has finished",
            peer.node
        ));
    }
    let access = &polls.first()?.access;
    let has_address = access.member_addresses(leader).iter().any(|(node, _)| *node == peer.node);
    if !peer.link.data_up && !has_address {
        return Some(format!(
            "the leader has no connection to replica {}, whose {} address is unknown: start that \
             replica, or check the network",
            peer.node,
            access.address_kind()
        ));
    }
    if !peer.link.data_up && own.is_some() {
        let error = &peer.link.last_error;
        return Some(format!(
            "replica {} is up, but the leader has no connection to it: {}",
            peer.node,
            if error.is_empty() { "check the network" } else { error }
        ));
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::top::view::tests::status;

    #[test]
    fn a_replica_with_two_addresses_counts_once() {
        let alias = Poll { address: "other:7000".into(), ..status(2, 10) };
        let polls = [status(2, 10), alias, status(3, 10)];
        let replicas = distinct_replicas(&polls, |_| true);
        assert_eq!(Vec::from_iter(replicas.iter().map(|(_, it)| it.node.0)), [2, 3]);
    }
}
