//! The messages that replicas exchange.
//!
//! There are two channels to each peer (see the transport contract). The *data* channel carries
//! [`Accept`] records and [`Row`]s as one-sided writes into the peer's memory. The *control*
//! channel carries [`Message`]s, in order.

use crate::version::PROTOCOL_FIRST;
use crate::{Ballot, Entry, Incarnation, MemberChange, NodeId, Origin, Slot, Value, Versions};
use alloc::boxed::Box;
use alloc::vec::Vec;
use bytes::Bytes;

/// Phase 2a: values for consecutive slots, to be accepted under one ballot.
///
/// Nothing has to be durable before this is sent. The leader sends records while it is still
/// persisting its own copy.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Accept {
    /// The leader's ballot.
    pub ballot: Ballot,
    /// The slot of `values[0]`.
    pub first: Slot,
    /// The leader's commit slot at the time of sending.
    pub commit_slot: Slot,
    /// The values of the slots from `first` on; at least one.
    pub values: Vec<Value>,
}

impl Accept {
    /// The last slot of this record.
    #[must_use]
    pub fn last(&self) -> Slot {
        Slot(self.first.0 + self.values.len() as u64 - 1)
    }
}

/// The state that a replica publishes to one peer. It serves as the phase 2b vote, the commit
/// notification, the heartbeat and the read-index ping. A row has a fixed size, and each one
/// overwrites the previous one.
///
/// `accepted_slot` only counts durable entries. Within one connection epoch, all fields grow
/// monotonically, except for `flags`, `incarnation`, the clock and the lease fields. A delayed row
/// can therefore understate the sender's progress, but never overstate it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Row {
    /// The highest promised ballot. It does not have to be durable, because it can only make peers
    /// more cautious.
    pub promised: Ballot,
    /// The ballot of `accepted_slot`.
    pub accepted_ballot: Ballot,
    /// The highest slot up to which every slot is durable, and either known to be chosen or
    /// accepted under `accepted_ballot`.
    pub accepted_slot: Slot,
    /// The highest slot up to which every slot is known to be chosen.
    pub commit_slot: Slot,
    /// The last slot that the state machine has applied.
    pub applied_slot: Slot,
    /// A heartbeat counter. Only the replica's own thread sends heartbeats, so peers notice if that
    /// thread is blocked.
    pub heartbeat: u64,
    /// The newest read-index ping that the sender issued as leader.
    pub ping: u64,
    /// The newest ping that the sender received from this peer.
    pub pong: u64,
    /// The lease that the sender requests with `ping`, in microseconds; 0 for none.
    pub lease_asked: u32,
    /// The lease that the sender grants with `pong`, in microseconds; 0 for none.
    pub lease_granted: u32,
    /// The sender's wall clock in milliseconds since 1970, or 0 if unknown. The core ignores this
    /// field; the surrounding replica sets and reads it.
    pub clock_ms: u64,
    /// See [`RowFlags`].
    pub flags: RowFlags,
    /// The sender's storage incarnation, which its vote belongs to (rule C6). It is 0 until the
    /// first row arrives.
    pub incarnation: Incarnation,
    /// The application versions that the sender's binary supports (rule V1).
    pub versions: Versions,
}

/// The flags of a [`Row`].
///
/// Bits 0 to 7 and 24 to 31 are the constants below. Bits 8 to 15 contain the priority, bits 16 to
/// 23 the newest supported protocol version (0 means 1), and bits 32 to 63 the application's tag.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct RowFlags(pub u64);

impl RowFlags {
    /// The sender is the leader for the ballot in `promised`.
    pub const LEADING: u64 = 1;
    /// The sender is in contact with a quorum, itself included.
    pub const QUORUM_CONNECTED: u64 = 2;
    /// The sender has lost promises or votes. Its rows do not count toward any quorum.
    pub const STATE_LOST: u64 = 4;
    /// The sender's log has failed. Its rows do not count toward any quorum.
    pub const LOG_FAILED: u64 = 8;
    /// The sender is not allowed to become leader.
    pub const NOT_ELIGIBLE: u64 = 16;
    /// The sender is quiescent, so it sends no heartbeats until the next event.
    pub const QUIESCENT: u64 = 32;
    /// The sender is an active follower of a quiescent leader, and needs a new heartbeat.
    pub const PROBE_REQUESTED: u64 = 64;
    /// The sender's log is full, so it is not reading records for now.
    pub const FULL: u64 = 128;
    /// The sender's state machine is blocked by a checkpoint or a snapshot, or is about to be (rule
    /// K18). The protocol ignores it.
    pub const CHECKPOINTING: u64 = 1 << 24;
    /// A completed write to the sender's ring counts as its vote under the ballot in `promised`
    /// (rule B1).
    pub const PASSIVE: u64 = 1 << 25;
    /// The sender is in contact with a leader other than itself, and forwards requests to it (rule
    /// R14).
    pub const FOLLOWING: u64 = 1 << 26;
    /// The sender is catching up from a log or a checkpoint, and has recently made progress.
    pub const CATCHING_UP: u64 = 1 << 27;
    /// The sender is the leader, and counts its completed writes as the receiver's votes (rule B8).
    pub const COUNTING_WRITES: u64 = 1 << 28;
    /// The sender's state machine has failed, and applies nothing until the sender restarts.
    pub const STATE_MACHINE_FAILED: u64 = 1 << 29;
    /// The sender's state machine is busy with one long-running command (rule S17).
    pub const OCCUPIED: u64 = 1 << 30;
    /// The sender wrote records into the receiver's ring some time ago, and they are still unread.
    /// The replica uses this to detect lost records. The protocol ignores it.
    pub const RECORDS_UNREAD: u64 = 1 << 31;

    pub(crate) const PRIORITY_SHIFT: u32 = 8;
    pub(crate) const PROTOCOL_SHIFT: u32 = 16;
    pub(crate) const APP_TAG_SHIFT: u32 = 32;

    /// The tag of the sender's application.
    #[must_use]
    pub const fn app_tag(self) -> u32 {
        (self.0 >> Self::APP_TAG_SHIFT) as u32
    }

    /// The sender's priority in elections.
    #[must_use]
    pub const fn priority(self) -> u8 {
        (self.0 >> Self::PRIORITY_SHIFT) as u8
    }

    /// The newest protocol version that the sender supports (rule V1).
    #[must_use]
    pub fn protocol(self) -> u16 {
        u16::from((self.0 >> Self::PROTOCOL_SHIFT) as u8).max(PROTOCOL_FIRST)
    }

    /// Whether all bits of `mask` are set.
    #[must_use]
    pub const fn has(self, mask: u64) -> bool {
        self.0 & mask == mask
    }
}

impl core::fmt::Debug for RowFlags {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        let names = [
            (Self::LEADING, "L"),
            (Self::QUORUM_CONNECTED, "Q"),
            (Self::STATE_LOST, "A"),
            (Self::LOG_FAILED, "P"),
            (Self::NOT_ELIGIBLE, "U"),
        ];
        for (bit, name) in names {
            f.write_str(if self.has(bit) { name } else { "-" })?;
        }

        if self.has(Self::QUIESCENT) {
            f.write_str("q")?;
        }
        if self.has(Self::PROBE_REQUESTED) {
            f.write_str("w")?;
        }
        if self.has(Self::FULL) {
            f.write_str("f")?;
        }
        Ok(())
    }
}

/// What a source does about a request for a snapshot (rule K17).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SourceState {
    /// It has a snapshot, and is reading the requested blocks.
    Reading,
    /// It is taking a snapshot, or is about to.
    Preparing {
        /// How much of the snapshot it has written, or 0 if it cannot tell.
        bytes: u64,
    },
    /// It has no snapshot and cannot take one now.
    Unavailable,
}

/// Consecutive slots that were accepted under one ballot, in a [`Message::Promise`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Run {
    /// The first slot.
    pub first: Slot,
    /// The last slot, inclusive.
    pub last: Slot,
    /// The ballot.
    pub ballot: Ballot,
}

/// A message on the control channel.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Message {
    /// Asks whether the receiver would promise a ballot, without changing anything there.
    PreVote {
        /// The ballot of the planned election.
        ballot: Ballot,
        /// The sender's commit slot.
        commit_slot: Slot,
    },
    /// The answer to [`Message::PreVote`].
    PreVoteReply {
        /// The ballot in the request.
        ballot: Ballot,
        /// Whether the sender would promise it now.
        granted: bool,
        /// The sender's promise. The next attempt must exceed it.
        promised: Ballot,
        /// The sender's storage incarnation (rule C6).
        incarnation: Incarnation,
    },
    /// Phase 1a. This is only sent once the sender's own promise of `ballot` is durable, so that no
    /// ballot is ever used twice.
    Prepare {
        /// The ballot to promise.
        ballot: Ballot,
        /// The first slot of phase 1: the sender's commit slot + 1.
        from: Slot,
        /// The ballot of the leader that asked the sender to campaign, or zero if no leader did.
        /// That leader has given up all leases under this ballot and lower ones.
        released: Ballot,
    },
    /// Asks the receiver to campaign immediately, as part of a leadership transfer. The sender has
    /// stopped proposing and holds no lease, and the receiver has all of its proposals.
    Lead {
        /// The sender's ballot.
        ballot: Ballot,
        /// The sender's newest proposal. If the receiver has a later one, the sender has abandoned
        /// the transfer and this message is stale.
        newest: Slot,
    },
    /// Phase 1b. This is only sent once the promise of `ballot` and all entries in `runs` are
    /// durable.
    Promise {
        /// The promised ballot.
        ballot: Ballot,
        /// The first slot in the Prepare.
        from: Slot,
        /// The sender's commit slot.
        commit_slot: Slot,
        /// The accepted slots that are above `commit_slot` and not below `from`, in order and
        /// without overlaps.
        runs: Vec<Run>,
        /// The sender's storage incarnation (rule C6).
        incarnation: Incarnation,
        /// After a reset of the sender's NIC, `runs` may be missing votes for some of the
        /// receiver's ballots. This is the lowest such ballot (rule B9), or [`Ballot::ZERO`] if
        /// `runs` is complete.
        doubted: Ballot,
    },
    /// Rejects a ballot below the sender's promise.
    Nack {
        /// The rejected ballot.
        ballot: Ballot,
        /// The sender's promise.
        promised: Ballot,
    },
    /// Requests accepted values that a candidate must adopt.
    Fetch {
        /// The candidate's ballot.
        ballot: Ballot,
        /// The first slot.
        first: Slot,
        /// The last slot, inclusive.
        last: Slot,
    },
    /// The answer to [`Message::Fetch`]: the first values that fit into one message, in slot order.
    Values {
        /// The ballot in the request.
        ballot: Ballot,
        /// The accepted entries, each with the ballot under which it was accepted.
        entries: Vec<Entry>,
    },
    /// The slots that the receiver is missing are no longer in the leader's memory, so the receiver
    /// has to fetch them from a log.
    Behind {
        /// The leader's ballot.
        ballot: Ballot,
        /// The first slot that the leader can send.
        first_available: Slot,
        /// The leader's commit slot.
        commit_slot: Slot,
    },
    /// Requests chosen values from a replica's log. Any replica can answer.
    CatchUpRequest {
        /// The first slot.
        first: Slot,
        /// The maximum payload size of the reply, in bytes. The reply still contains at least one
        /// entry if there is one.
        bytes_max: u32,
    },
    /// Chosen values, each with the ballot under which the sender accepted it.
    CatchUpReply {
        /// The first slot in the request.
        first: Slot,
        /// The sender's commit slot.
        commit_slot: Slot,
        /// The first slot that the sender's log can deliver.
        log_first: Slot,
        /// Consecutive entries from `first` on, up to `commit_slot` at most.
        entries: Vec<Entry>,
    },
    /// Requests blocks from the specified snapshot, or else from the newest one.
    SnapshotRequest {
        /// The minimum slot of the snapshot.
        at_least: Slot,
        /// The snapshot that the sender has already received in part, or 0 if there is none.
        slot: Slot,
        /// Its digest, a fingerprint of everything that was applied up to it.
        digest: u64,
        /// The first block that the sender is missing.
        first: u64,
        /// The maximum size of the blocks in the reply, in bytes. The reply still contains at least
        /// one block.
        bytes_max: u32,
        /// Whether the sender has chosen the receiver as its source. Any other receiver replies
        /// only if it already has a snapshot (rule K17).
        may_prepare: bool,
    },
    /// A source's immediate answer to a [`Message::SnapshotRequest`].
    SnapshotStatus {
        /// What the source does about the request.
        state: SourceState,
    },
    /// Blocks of a snapshot.
    SnapshotReply {
        /// The snapshot's slot.
        slot: Slot,
        /// Its digest.
        digest: u64,
        /// The number of blocks in the snapshot.
        blocks: u64,
        /// The index of the first block in `bytes`.
        first: u64,
        /// The receiver promises this ballot before it writes a block (rule L7).
        ballot: Ballot,
        /// Consecutive whole blocks, each with its own checksums.
        bytes: Bytes,
    },
    /// Requests a copy of an entry that the sender's log has lost, and that may not be known to be
    /// chosen.
    CopyRequest {
        /// Its slot.
        slot: Slot,
    },
    /// The answer to [`Message::CopyRequest`].
    Copies {
        /// The entry, with the ballot under which it was accepted.
        entries: Vec<Entry>,
    },
    /// Tells the receiver the highest durable vote that the sender has ever seen from it (rule
    /// A11). On each connection, this is sent before the bootstrap record.
    VoteSeen {
        /// The storage incarnation that voted.
        incarnation: Incarnation,
        /// The ballot of the vote.
        ballot: Ballot,
        /// Its last slot.
        slot: Slot,
    },
    /// Asks the leader for the next step of a membership change.
    MembersRequest {
        /// The ID of the sender's newest configuration. The request is ignored in any other
        /// configuration.
        configuration: u64,
        /// The end result that the steps should reach. It is boxed, so that it does not enlarge
        /// other messages.
        change: Box<MemberChange>,
    },
    /// The leader declined to propose the requested step.
    MembersRefusal {
        /// The configuration ID from the request.
        configuration: u64,
        /// Whether the leader is just waiting for the new voter to catch up.
        is_catching_up: bool,
        /// The reason, in UTF-8.
        reason: Bytes,
    },
    /// Asks the leader to activate an application version (rule V4). There is no reply, because the
    /// sender sees the result in the log.
    Activate {
        /// The ID of the sender's newest configuration. The request is ignored in any other
        /// configuration.
        configuration: u64,
        /// The version to activate.
        version: u32,
    },
    /// A fingerprint of everything that the sender has applied (rule D1).
    Digest {
        /// The last applied slot.
        slot: Slot,
        /// The digest after that slot.
        digest: u64,
        /// The highest slot at which a majority of the voters had the sender's digest; 0 for none.
        confirmed_slot: Slot,
        /// The digest after that slot.
        confirmed_digest: u64,
        /// The newest slot after which the sender has read its whole state (rule D4); 0 for none.
        state_slot: Slot,
        /// The format in which that state was serialized. Only equal formats are comparable.
        state_format: u32,
        /// The digest of that state.
        state_digest: u64,
    },
    /// Client commands on their way to the leader.
    Forward {
        /// Whole groups in the format of [`crate::batch`].
        groups: Bytes,
    },
    /// Requests the slot of a linearizable read from the leader.
    ReadIndex {
        /// The request's ID. IDs increase with each request.
        id: u64,
    },
    /// The answer to [`Message::ReadIndex`], sent after a quorum has confirmed the leader.
    ReadIndexReply {
        /// The request's ID. The reply also answers all earlier requests from the same replica.
        id: u64,
        /// The slot that must be applied before the read, or `None` if the sender is not the
        /// leader.
        slot: Option<Slot>,
        /// The newest slot that the leader has proposed. This is needed to repair a log (rule A8).
        newest: Slot,
    },
    /// Announces a replica that has no bootstrap record.
    Fresh {
        /// The sender's storage incarnation.
        incarnation: Incarnation,
        /// The backup that was restored into the sender's directory, if any.
        origin: Option<Origin>,
        /// The cluster that this backup was taken from, or 0.
        source: u64,
        /// The newest protocol version that the sender supports.
        protocol: u16,
        /// Identifies the sender's application (rule V7).
        application: Bytes,
    },
    /// Asks the member with the lowest ID to create a cluster, on behalf of the operator.
    Init {
        /// The cluster ID derived from all members' disks, as the sender has seen them.
        cluster: u64,
    },
    /// The bootstrap record of the cluster.
    BootstrapRecord {
        /// The incarnation of the sender's newest data channel to the receiver, or 0 if there has
        /// been none. It tells the receiver whose writes arrive on that channel (rule N6).
        data_channel: Incarnation,
        /// The record as encoded by [`crate::BootstrapRecord::encode`].
        document: Bytes,
        /// Identifies the sender's application (rule V7).
        application: Bytes,
    },
    /// The address at which remote clients can reach the sender. On each connection, this is sent
    /// before the bootstrap record.
    ClientAddress {
        /// `host:port`, in UTF-8.
        address: Bytes,
    },
    /// Tells a replica that may belong to another cluster where the sender's comes from (rule N11).
    Lineage(crate::Lineage),
    /// The sender refuses this link, and gives a reason for the operator.
    Goodbye {
        /// The expected receiver.
        to: NodeId,
        /// The reason.
        reason: Bytes,
    },
}

impl Message {
    /// The highest round that the core could promise, or campaign above, because of this message.
    pub(crate) fn round(&self) -> u64 {
        match self {
            Self::Prepare { ballot, .. } => ballot.round,
            Self::PreVoteReply { promised, .. } | Self::Nack { promised, .. } => promised.round,
            Self::CatchUpReply { entries, .. }
            | Self::Values { entries, .. }
            | Self::Copies { entries } => {
                entries.iter().map(|entry| entry.ballot.round).max().unwrap_or(0)
            }
            _ => 0,
        }
    }
}
