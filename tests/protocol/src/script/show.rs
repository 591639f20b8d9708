//! Formats traces. `n1 -> n2` means the control channel, and `n1 => n2` the data channel.

use super::cluster::Cluster;
use super::replica::Replica;
use quorate_consensus::{
    Accept, Ballot, Configuration, Entry, Member, Message, NodeId, Notice, Row, RowFlags, Run,
    Slot, Value, ValueKind,
};
use std::fmt::Write as _;

/// A value: `-` for a no-op.
#[must_use]
pub fn value(value: &Value) -> String {
    match value.kind {
        ValueKind::Noop => "-".to_owned(),
        ValueKind::Commands => String::from_utf8_lossy(&value.bytes).into_owned(),
        ValueKind::Configuration => match Configuration::decode(&value.bytes) {
            Some(known) => configuration(&known),
            None => "#?".to_owned(),
        },
    }
}

/// `#2{1 2 4}`: the ID of a configuration and its voters. A prime marks a replaced disk. Learners
/// follow a plus sign. `!` is appended if the configuration is finalized.
#[must_use]
pub fn configuration(known: &Configuration) -> String {
    let member = |member: &Member| {
        let epoch = member.incarnation.0 / 1000;
        if epoch == 0 { member.node.to_string() } else { format!("{}'{epoch}", member.node) }
    };
    let voters: Vec<_> = known.voters.iter().map(member).collect();
    let learners: Vec<_> = known.learners.iter().map(|learner| learner.node.to_string()).collect();
    let mut text = format!("#{}{{{}", known.id, voters.join(" "));
    if !learners.is_empty() {
        let _ = write!(text, "+{}", learners.join(" "));
    }
    text.push('}');
    if known.finalized {
        text.push('!');
    }
    text
}

/// `s3` or `s3..s7`.
#[must_use]
pub fn span(first: Slot, last: Slot) -> String {
    if first == last { format!("{first:?}") } else { format!("{first:?}..{last:?}") }
}

fn values<'a>(list: impl IntoIterator<Item = &'a Value>) -> String {
    list.into_iter().map(value).collect::<Vec<_>>().join(" ")
}

/// A record.
#[must_use]
pub fn accept(accept: &Accept) -> String {
    let slots = span(accept.first, accept.last());
    let ballot = accept.ballot;
    let commit = accept.commit_slot;
    format!("Accept {ballot:?} {slots} [{}] commit {commit:?}", values(&accept.values))
}

fn runs(list: &[Run]) -> String {
    if list.is_empty() {
        return "nothing".to_owned();
    }
    let run = |run: &Run| format!("{}@{}", span(run.first, run.last), run.ballot);
    list.iter().map(run).collect::<Vec<_>>().join(" ")
}

fn entries(list: &[Entry]) -> String {
    let entry = |entry: &Entry| format!("{}@{}", value(&entry.value), entry.ballot);
    let list: Vec<_> = list.iter().map(entry).collect();
    format!("[{}]", list.join(" "))
}

/// The kind of a control message, for `drop` and `deliver`.
#[must_use]
pub fn kind(message: &Message) -> &'static str {
    match message {
        Message::PreVote { .. } => "PreVote",
        Message::PreVoteReply { .. } => "PreVoteReply",
        Message::Prepare { .. } => "Prepare",
        Message::Lead { .. } => "Lead",
        Message::Promise { .. } => "Promise",
        Message::Nack { .. } => "Nack",
        Message::Fetch { .. } => "Fetch",
        Message::Values { .. } => "Values",
        Message::Behind { .. } => "Behind",
        Message::CatchUpRequest { .. } => "CatchUpRequest",
        Message::CatchUpReply { .. } => "CatchUpReply",
        Message::CopyRequest { .. } => "CopyRequest",
        Message::Copies { .. } => "Copies",
        Message::VoteSeen { .. } => "VoteSeen",
        Message::MembersRequest { .. } => "MembersRequest",
        Message::MembersRefusal { .. } => "MembersRefusal",
        Message::Activate { .. } => "Activate",
        Message::Digest { .. } => "Digest",
        Message::Forward { .. } => "Forward",
        Message::ReadIndex { .. } => "ReadIndex",
        Message::ReadIndexReply { .. } => "ReadIndexReply",
        Message::Fresh { .. } => "Fresh",
        Message::Init { .. } => "Init",
        Message::BootstrapRecord { .. } => "BootstrapRecord",
        Message::ClientAddress { .. } => "ClientAddress",
        Message::Lineage(_) => "Lineage",
        Message::Goodbye { .. } => "Goodbye",
        Message::SnapshotRequest { .. } => "SnapshotRequest",
        Message::SnapshotStatus { .. } => "SnapshotStatus",
        Message::SnapshotReply { .. } => "SnapshotReply",
    }
}

/// A control message.
#[must_use]
pub fn message(message: &Message) -> String {
    let kind = kind(message);
    match message {
        Message::PreVote { ballot, commit_slot } => {
            format!("{kind} {ballot:?} commit {commit_slot:?}")
        }
        Message::PreVoteReply { ballot, granted, promised, .. } => {
            let word = if *granted { "granted" } else { "refused" };
            format!("{kind} {ballot:?} {word}, promised {promised:?}")
        }
        Message::Prepare { ballot, from, released } => {
            let released = match *released {
                Ballot::ZERO => String::new(),
                released => format!(", released by {released:?}"),
            };
            format!("{kind} {ballot:?} from {from:?}{released}")
        }
        Message::Lead { ballot, newest } => format!("{kind} {ballot:?} {newest:?}"),
        Message::Promise { ballot, from, commit_slot, runs: list, .. } => {
            let list = runs(list);
            format!("{kind} {ballot:?} from {from:?} commit {commit_slot:?} accepted {list}")
        }
        Message::Nack { ballot, promised } => format!("{kind} {ballot:?}, promised {promised:?}"),
        Message::Fetch { ballot, first, last } => {
            format!("{kind} {ballot:?} {}", span(*first, *last))
        }
        Message::Values { ballot, entries: list } => {
            format!("{kind} {ballot:?} {}", entries(list))
        }
        Message::Behind { ballot, first_available, commit_slot } => {
            format!("{kind} {ballot:?} first {first_available:?} commit {commit_slot:?}")
        }
        Message::CatchUpRequest { first, bytes_max } => {
            format!("{kind} {first:?} {bytes_max} B")
        }
        Message::CatchUpReply { first, commit_slot, entries: list, .. } => {
            format!("{kind} {first:?} {} commit {commit_slot:?}", entries(list))
        }
        Message::ReadIndex { id } => format!("{kind} {id}"),
        Message::ReadIndexReply { id, slot, .. } => match slot {
            Some(slot) => format!("{kind} {id} {slot:?}"),
            None => format!("{kind} {id} not leading"),
        },
        Message::CopyRequest { slot } => format!("{kind} {slot:?}"),
        Message::Copies { entries: list } => format!("{kind} {}", entries(list)),
        Message::Forward { .. }
        | Message::VoteSeen { .. }
        | Message::MembersRequest { .. }
        | Message::MembersRefusal { .. }
        | Message::Activate { .. }
        | Message::Digest { .. }
        | Message::Fresh { .. }
        | Message::Init { .. }
        | Message::BootstrapRecord { .. }
        | Message::ClientAddress { .. }
        | Message::Lineage(_)
        | Message::SnapshotRequest { .. }
        | Message::SnapshotStatus { .. }
        | Message::SnapshotReply { .. }
        | Message::Goodbye { .. } => kind.to_owned(),
    }
}

/// The changes from `before` to `row`. None for a mere heartbeat.
#[must_use]
pub fn row_news(before: &Row, row: &Row) -> Option<String> {
    let mut news = String::new();
    if row.promised != before.promised {
        let _ = write!(news, " promised {:?}", row.promised);
    }
    if (row.accepted_ballot, row.accepted_slot) != (before.accepted_ballot, before.accepted_slot) {
        let _ = write!(news, " vote {:?}:{:?}", row.accepted_ballot, row.accepted_slot);
    }
    if row.commit_slot != before.commit_slot {
        let _ = write!(news, " commit {:?}", row.commit_slot);
    }
    if row.ping != before.ping {
        let _ = write!(news, " ping {}", row.ping);
    }
    if row.pong != before.pong {
        let _ = write!(news, " pong {}", row.pong);
    }
    if row.lease_granted != before.lease_granted {
        let _ = write!(news, " lease {}us", row.lease_granted);
    }
    let names = [
        (RowFlags::LEADING, "leading"),
        (RowFlags::QUORUM_CONNECTED, "connected"),
        (RowFlags::STATE_LOST, "state-lost"),
        (RowFlags::LOG_FAILED, "log-failed"),
        (RowFlags::NOT_ELIGIBLE, "ineligible"),
        (RowFlags::QUIESCENT, "quiescent"),
        (RowFlags::PROBE_REQUESTED, "needs-probe"),
        (RowFlags::FULL, "full"),
    ];
    for (bit, name) in names {
        if row.flags.has(bit) != before.flags.has(bit) {
            let _ = write!(news, " {}{name}", if row.flags.has(bit) { '+' } else { '-' });
        }
    }
    (!news.is_empty()).then_some(news)
}

/// A notice of a replica.
#[must_use]
pub fn notice(node: NodeId, notice: &Notice) -> String {
    match notice {
        Notice::Leading(ballot) => format!("{node:?} LEADS under {ballot:?}"),
        Notice::SteppedDown(ballot, why) => format!("{node:?} STEPS DOWN from {ballot:?}: {why}"),
        Notice::Following(ballot) => format!("{node:?} follows {ballot:?}"),
        Notice::Transferring(to) => format!("{node:?} transfers leadership to {to:?}"),
        Notice::TransferFailed(to) => {
            format!("{node:?} still leads: the leadership transfer to {to:?} timed out")
        }
        Notice::Leaderless => format!("{node:?} has no leader"),
        Notice::Campaigning(ballot) => format!("{node:?} campaigns under {ballot:?}"),
        Notice::Configured { id, finalized: false } => {
            format!("{node:?} is in configuration #{id}")
        }
        Notice::Configured { id, .. } => format!("{node:?} is in configuration #{id}, finalized"),
        Notice::LogRepaired => format!("{node:?} votes again"),
        Notice::UnsupportedConfiguration(slot) => {
            format!("{node:?} cannot decode the configuration in {slot:?}")
        }
        Notice::Decided(decision) => format!("{node:?} decides: {decision:?}"),
    }
}

/// The state of a replica in one line.
#[must_use]
pub fn state(replica: &Replica) -> String {
    let node = replica.node;
    let Some(core) = replica.core() else {
        return format!("{node:?} crashed   promised {:?} on disk", replica.disk.promised);
    };
    let leader = core.leader().map_or_else(|| "-".to_owned(), |leader| format!("{leader:?}"));
    let (ballot, slot) = core.vote();
    let mut line = format!(
        "{node:?} {:<9} of {leader:<2} promised {:?} vote {ballot:?}:{slot:?} last {:?} \
         commit {:?} applied {:?}",
        core.role().to_string(),
        core.promised(),
        core.last_slot(),
        core.commit_slot(),
        core.applied_slot(),
    );
    for (is, word) in [(replica.paused, " paused"), (replica.log_failed, " log-failed")] {
        if is {
            line.push_str(word);
        }
    }
    line
}

/// Whether a replica needs a snapshot.
#[must_use]
pub fn snapshots(replica: &Replica) -> String {
    let node = replica.node;
    let Some(slot) = replica.core().and_then(quorate_consensus::Paxos::snapshot_needed) else {
        return format!("{node:?} needs no snapshot");
    };
    match replica.core().and_then(|core| core.snapshot_sources(slot).first().copied()) {
        Some(source) => format!("{node:?} needs a snapshot of {slot:?} or later from {source:?}"),
        None => format!("{node:?} needs a snapshot of {slot:?} or later, and has no source"),
    }
}

/// The configurations of a replica with their slots, and its peers.
#[must_use]
pub fn configurations(replica: &Replica) -> String {
    let node = replica.node;
    let Some(core) = replica.core() else { return format!("{node:?} crashed") };
    let known = core.configurations().iter();
    let known: Vec<_> =
        known.map(|(slot, known)| format!("{slot:?} {}", configuration(known))).collect();
    let peers: Vec<_> = core.peer_nodes().map(|peer| peer.to_string()).collect();
    format!("{node:?} {} peers {}", known.join(", "), peers.join(" "))
}

/// The log of a replica.
#[must_use]
pub fn log(replica: &Replica) -> String {
    let list: Vec<Entry> = replica.disk.log.values().cloned().collect();
    let node = replica.node;
    let commit = replica.disk.commit_slot;
    format!("{node:?} {} commit {commit:?} on disk", entries(&list))
}

/// All items in flight.
#[must_use]
pub fn queues(cluster: &Cluster) -> Vec<String> {
    let mut lines = Vec::new();
    let network = cluster.network();
    for (from, to) in network.pairs() {
        let Some(channels) = network.channels(from, to) else { continue };
        let stalled = if channels.stalled { " (stalled)" } else { "" };
        for queued in &channels.control {
            lines.push(format!("{from:?} -> {to:?} {}{stalled}", message(&queued.item)));
        }
        for queued in &channels.records {
            lines.push(format!("{from:?} => {to:?} {}{stalled}", accept(&queued.item)));
        }
        let mut before = channels.row_delivered.unwrap_or_default();
        for queued in &channels.rows {
            let news = row_news(&before, &queued.item).unwrap_or_else(|| " heartbeat".to_owned());
            lines.push(format!("{from:?} => {to:?} row{news}{stalled}"));
            before = queued.item;
        }
    }
    lines
}
