//! Encodes [`Message`]s.

use super::{
    ENTRY_OVERHEAD_BYTES, MAGIC, MESSAGE_BYTES_MAX, PREFIX_BYTES, RUN_BYTES, VERSION, kind,
};
use bytes::{BufMut, BytesMut};
use quorate_consensus::{Ballot, Entry, MemberChange, Message, Run, SourceState};

/// The message is too long for the receiver to decode. This is a bug in the caller.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "cannot send a message of {length} bytes, because the limit is {MESSAGE_BYTES_MAX}; this is a \
     bug, please report it"
)]
pub struct EncodeError {
    /// The length of the message.
    pub length: usize,
}

/// Appends the encoding of `message` to `into`.
///
/// # Errors
/// [`EncodeError`] if it is longer than [`MESSAGE_BYTES_MAX`]. Nothing is appended in that case.
pub fn encode(message: &Message, into: &mut BytesMut) -> Result<(), EncodeError> {
    let length = encoded_len(message);
    if length > MESSAGE_BYTES_MAX {
        return Err(EncodeError { length });
    }

    into.reserve(length);
    let start = into.len();
    into.put_slice(&MAGIC);
    into.put_u8(VERSION);
    into.put_u8(kind_of(message));
    into.put_bytes(0, PREFIX_BYTES - 4);
    put_fixed(message, into);
    let fixed = into.len() - start - PREFIX_BYTES;
    let prefix = &mut into[start..];
    prefix[4..8].copy_from_slice(&(fixed as u32).to_le_bytes());
    let checksum = super::decode::checksum(prefix);
    prefix[8..16].copy_from_slice(&checksum.to_le_bytes());
    for entry in entries_of(message) {
        into.put_slice(&entry.value.bytes);
    }

    debug_assert_eq!(into.len() - start, length, "the length is known in advance");
    Ok(())
}

/// The length of the encoding of `message`.
#[must_use]
pub fn encoded_len(message: &Message) -> usize {
    let fixed = match message {
        Message::PreVote { .. } | Message::Nack { .. } | Message::Lead { .. } => 16,
        Message::Prepare { .. } => 24,
        Message::PreVoteReply { .. } => 25,
        Message::Promise { runs, .. } => 44 + RUN_BYTES * runs.len(),
        Message::Fetch { .. } | Message::Behind { .. } => 24,
        Message::Values { .. } => 12,
        Message::CatchUpRequest { .. } | Message::Activate { .. } => 12,
        Message::CatchUpReply { .. } => 28,
        Message::Forward { groups } => groups.len(),
        Message::ReadIndex { .. } | Message::CopyRequest { .. } | Message::Init { .. } => 8,
        Message::Copies { .. } => 4,
        Message::VoteSeen { .. } => 24,
        Message::Fresh { source: 0, application, .. } => 34 + application.len(),
        Message::Fresh { application, .. } => 42 + application.len(),
        Message::Lineage(lineage) => 21 + 8 * lineage.predecessors.len(),
        Message::Digest { .. } => 52,
        Message::ReadIndexReply { .. } => 25,
        Message::BootstrapRecord { document, application, .. } => {
            12 + document.len() + application.len()
        }
        Message::ClientAddress { address } => address.len(),
        Message::Goodbye { reason, .. } => 2 + reason.len(),
        Message::MembersRequest { change, .. } => {
            17 + change.staying().map_or(0, |at| at.peer.len() + at.client.len())
        }
        Message::MembersRefusal { reason, .. } => 9 + reason.len(),
        Message::SnapshotRequest { .. } => 37,
        Message::SnapshotStatus { .. } => 9,
        Message::SnapshotReply { bytes, .. } => 40 + bytes.len(),
    };

    let entry_bytes = |entry: &Entry| ENTRY_OVERHEAD_BYTES + entry.value.bytes.len();
    PREFIX_BYTES + fixed + entries_of(message).iter().map(entry_bytes).sum::<usize>()
}

fn kind_of(message: &Message) -> u8 {
    match message {
        Message::PreVote { .. } => kind::PRE_VOTE,
        Message::PreVoteReply { .. } => kind::PRE_VOTE_REPLY,
        Message::Prepare { .. } => kind::PREPARE,
        Message::Lead { .. } => kind::LEAD,
        Message::Promise { .. } => kind::PROMISE,
        Message::Nack { .. } => kind::NACK,
        Message::Fetch { .. } => kind::FETCH,
        Message::Values { .. } => kind::VALUES,
        Message::Behind { .. } => kind::BEHIND,
        Message::CatchUpRequest { .. } => kind::CATCH_UP_REQUEST,
        Message::CatchUpReply { .. } => kind::CATCH_UP_REPLY,
        Message::Forward { .. } => kind::FORWARD,
        Message::ReadIndex { .. } => kind::READ_INDEX,
        Message::ReadIndexReply { .. } => kind::READ_INDEX_REPLY,
        Message::Fresh { source: 0, .. } => kind::FRESH,
        Message::Fresh { .. } => kind::FRESH_WITH_SOURCE,
        Message::Lineage(_) => kind::LINEAGE,
        Message::Init { .. } => kind::INIT,
        Message::BootstrapRecord { .. } => kind::BOOTSTRAP_RECORD,
        Message::ClientAddress { .. } => kind::CLIENT_ADDRESS,
        Message::Goodbye { .. } => kind::GOODBYE,
        Message::SnapshotRequest { .. } => kind::SNAPSHOT_REQUEST,
        Message::SnapshotStatus { .. } => kind::SNAPSHOT_STATUS,
        Message::SnapshotReply { .. } => kind::SNAPSHOT_REPLY,
        Message::CopyRequest { .. } => kind::COPY_REQUEST,
        Message::Copies { .. } => kind::COPIES,
        Message::VoteSeen { .. } => kind::VOTE_SEEN,
        Message::Digest { .. } => kind::DIGEST,
        Message::MembersRequest { .. } => kind::MEMBERS_REQUEST,
        Message::MembersRefusal { .. } => kind::MEMBERS_REFUSAL,
        Message::Activate { .. } => kind::ACTIVATE,
    }
}

fn entries_of(message: &Message) -> &[Entry] {
    match message {
        Message::Values { entries, .. }
        | Message::CatchUpReply { entries, .. }
        | Message::Copies { entries } => entries,
        _ => &[],
    }
}

fn put_fixed(message: &Message, into: &mut BytesMut) {
    match message {
        Message::PreVote { ballot, commit_slot } => put(into, *ballot, &[commit_slot.0]),
        Message::PreVoteReply { ballot, granted, promised, incarnation } => {
            put(into, *ballot, &[promised.pack(), incarnation.0]);
            into.put_u8(u8::from(*granted));
        }
        Message::Prepare { ballot, from, released } => {
            put(into, *ballot, &[from.0, released.pack()]);
        }
        Message::Lead { ballot, newest } => put(into, *ballot, &[newest.0]),
        Message::Promise { ballot, from, commit_slot, runs, incarnation, doubted } => {
            put(into, *ballot, &[from.0, commit_slot.0, incarnation.0, doubted.pack()]);
            put_runs(into, runs);
        }
        Message::Nack { ballot, promised } => put(into, *ballot, &[promised.pack()]),
        Message::Fetch { ballot, first, last } => put(into, *ballot, &[first.0, last.0]),
        Message::Values { ballot, entries } => {
            put(into, *ballot, &[]);
            put_table(into, entries);
        }
        Message::Behind { ballot, first_available, commit_slot } => {
            put(into, *ballot, &[first_available.0, commit_slot.0]);
        }
        Message::CatchUpRequest { first, bytes_max } => {
            into.put_u64_le(first.0);
            into.put_u32_le(*bytes_max);
        }
        Message::CatchUpReply { first, commit_slot, log_first, entries } => {
            for slot in [first, commit_slot, log_first] {
                into.put_u64_le(slot.0);
            }
            put_table(into, entries);
        }
        Message::Forward { groups } => into.put_slice(groups),
        Message::ReadIndex { id } => into.put_u64_le(*id),
        Message::ReadIndexReply { id, slot, newest } => {
            into.put_u64_le(*id);
            into.put_u8(u8::from(slot.is_some()));
            into.put_u64_le(slot.unwrap_or_default().0);
            into.put_u64_le(newest.0);
        }
        Message::CopyRequest { slot } => into.put_u64_le(slot.0),
        Message::Copies { entries } => put_table(into, entries),
        Message::VoteSeen { incarnation, ballot, slot } => {
            put(into, *ballot, &[slot.0, incarnation.0]);
        }
        Message::Digest {
            slot,
            digest,
            confirmed_slot,
            confirmed_digest,
            state_slot,
            state_format,
            state_digest,
        } => {
            for word in
                [slot.0, *digest, confirmed_slot.0, *confirmed_digest, state_slot.0, *state_digest]
            {
                into.put_u64_le(word);
            }
            into.put_u32_le(*state_format);
        }
        Message::Fresh { incarnation, origin, source, protocol, application } => {
            if *source != 0 {
                into.put_u64_le(*source);
            }
            // Slot 0 stands for an empty directory.
            into.put_u64_le(incarnation.0);
            into.put_u64_le(origin.map_or(0, |origin| origin.slot.0));
            into.put_u64_le(origin.map_or(0, |origin| origin.digest));
            into.put_u32_le(origin.map_or(0, |origin| origin.protocol.into()));
            into.put_u32_le(origin.map_or(0, |origin| origin.application_version));
            into.put_u16_le(*protocol);
            into.put_slice(application);
        }
        Message::Lineage(lineage) => {
            into.put_u64_le(lineage.cluster);
            into.put_u64_le(lineage.round);
            into.put_u8(u8::from(lineage.is_restored));
            into.put_u32_le(lineage.predecessors.len() as u32);
            lineage.predecessors.iter().for_each(|cluster| into.put_u64_le(*cluster));
        }
        Message::Init { cluster } => into.put_u64_le(*cluster),
        Message::BootstrapRecord { data_channel, document, application } => {
            into.put_u64_le(data_channel.0);
            into.put_u32_le(document.len() as u32);
            into.put_slice(document);
            into.put_slice(application);
        }
        Message::ClientAddress { address } => into.put_slice(address),
        Message::SnapshotRequest { at_least, slot, digest, first, bytes_max, may_prepare } => {
            for word in [at_least.0, slot.0, *digest, *first] {
                into.put_u64_le(word);
            }
            into.put_u32_le(*bytes_max);
            into.put_u8(u8::from(*may_prepare));
        }
        Message::SnapshotStatus { state } => {
            let (tag, bytes) = match *state {
                SourceState::Reading => (0, 0),
                SourceState::Preparing { bytes } => (1, bytes),
                SourceState::Unavailable => (2, 0),
            };
            into.put_u8(tag);
            into.put_u64_le(bytes);
        }
        Message::SnapshotReply { slot, digest, blocks, first, ballot, bytes } => {
            for word in [slot.0, *digest, *blocks, *first, ballot.pack()] {
                into.put_u64_le(word);
            }
            into.put_slice(bytes);
        }
        Message::MembersRequest { configuration, change } => {
            into.put_u64_le(*configuration);
            put_member_change(change, into);
        }
        Message::MembersRefusal { configuration, is_catching_up, reason } => {
            into.put_u64_le(*configuration);
            into.put_u8(u8::from(*is_catching_up));
            into.put_slice(reason);
        }
        Message::Activate { configuration, version } => {
            into.put_u64_le(*configuration);
            into.put_u32_le(*version);
        }
        Message::Goodbye { to, reason } => {
            into.put_u16_le(to.0);
            into.put_slice(reason);
        }
    }
}

fn put(into: &mut BytesMut, ballot: Ballot, words: &[u64]) {
    into.put_u64_le(ballot.pack());
    for word in words {
        into.put_u64_le(*word);
    }
}

fn put_runs(into: &mut BytesMut, runs: &[Run]) {
    into.put_u32_le(runs.len() as u32);
    for run in runs {
        for word in [run.first.0, run.last.0, run.ballot.pack()] {
            into.put_u64_le(word);
        }
    }
}

fn put_table(into: &mut BytesMut, entries: &[Entry]) {
    into.put_u32_le(entries.len() as u32);
    for entry in entries {
        into.put_u64_le(entry.slot.0);
        into.put_u64_le(entry.ballot.pack());
        into.put_u32_le(u32::from(entry.value.kind as u8));
        into.put_u32_le(entry.value.bytes.len() as u32);
        into.put_u64_le(entry.value.checksum);
    }
}

/// Writes the kind of change, the member that leaves, the member that stays, the length of its peer
/// address, and both addresses. Fields that do not apply to a kind are 0 or empty.
fn put_member_change(change: &MemberChange, into: &mut BytesMut) {
    into.put_u8(match change {
        MemberChange::Learner(_) => 1,
        MemberChange::Voter(_) => 2,
        MemberChange::Replace { .. } => 3,
        MemberChange::Move(_) => 4,
        MemberChange::Remove(_) => 5,
    });
    into.put_u16_le(change.leaving().unwrap_or_default().0);
    let (node, peer, client) =
        change.staying().map_or((0, "", ""), |at| (at.node.0, &at.peer, &at.client));
    into.put_u16_le(node);
    into.put_u32_le(peer.len() as u32);
    into.put_slice(peer.as_bytes());
    into.put_slice(client.as_bytes());
}
