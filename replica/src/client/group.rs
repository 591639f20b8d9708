//! [`RemoteGroup`], commands whose sequence numbers a remote client has assigned.

use bytes::Bytes;
use quorate_consensus::batch::{
    CONTROL_SESSION, EndSession, GROUP_HEADER_BYTES, OpenNamed, SessionCommand, groups_are_whole,
    take_group, take_item,
};

/// The most sessions that one group can renew.
pub const RENEWALS_MAX: usize = 1_000;

/// One whole group, which a client may send.
#[derive(Clone, Debug)]
pub struct RemoteGroup {
    /// The group with its header.
    pub(crate) bytes: Bytes,
    /// The session of its commands, or the one that its last control command is about.
    pub(crate) session: u64,
    /// The first sequence number, or 0 for a control command.
    pub(crate) first: u64,
    pub(crate) count: u32,
    pub(crate) kind: GroupKind,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum GroupKind {
    Commands,
    /// It overtakes all commands, so that an overloaded replica does not let a live client's
    /// session expire. If it has several, the last is for a made-up session, by which we recognize
    /// the group when it is applied. Its outcome then lists the others that are not open.
    Renewal,
    OpenNamed,
    /// Only an operator can send this.
    EndSession,
    OtherControl,
}

/// For each of a control group's `items`, the session that it renews, if it is a renewal.
pub(crate) fn renewed(mut items: &[u8]) -> impl Iterator<Item = Option<u64>> {
    std::iter::from_fn(move || take_item(&mut items)).map(|it| match SessionCommand::decode(it)? {
        SessionCommand::Renew { session, .. } => Some(session),
        SessionCommand::Open { .. } | SessionCommand::Close { .. } => None,
    })
}

impl RemoteGroup {
    /// Returns `None` unless `bytes` are one whole group. Also rejects groups that open a session
    /// on behalf of a replica.
    #[inline]
    #[must_use]
    pub fn parse(bytes: Bytes) -> Option<Self> {
        let mut rest = &bytes[..];
        let mut group = take_group(&mut rest)?;
        let (header, count) = (group.header, group.header.count);
        if count == 0 || header.is_one_request || !rest.is_empty() || !groups_are_whole(&bytes) {
            return None;
        }
        if header.session != CONTROL_SESSION {
            let (session, first) = (header.session, header.first_sequence.max(1));
            return Some(Self { bytes, session, first, count, kind: GroupKind::Commands });
        }

        if count as usize > RENEWALS_MAX + 1 {
            return None;
        }
        let (session, kind) = if let Some(last) = renewed(group.commands).try_fold(0, |_, it| it) {
            (last, GroupKind::Renewal)
        } else {
            let item = take_item(&mut group.commands).filter(|_| count == 1)?;
            match SessionCommand::decode(item) {
                Some(SessionCommand::Open { owner: 1.., .. }) => return None,
                Some(command) => (command.session(), GroupKind::OtherControl),
                None => (OpenNamed::decode(item)?.session, GroupKind::OpenNamed),
            }
        };
        (session != CONTROL_SESSION).then_some(Self { bytes, session, first: 0, count: 1, kind })
    }

    pub(crate) fn of_operator(end: &EndSession<'_>) -> Self {
        let kind = GroupKind::EndSession;
        Self { bytes: end.to_group(), session: end.id, first: 0, count: 1, kind }
    }

    /// The number of commands. A control group counts as one.
    #[inline]
    #[must_use]
    pub fn count(&self) -> u32 {
        self.count
    }

    /// Whether it opens a named session, and so names its principal.
    #[inline]
    #[must_use]
    pub fn opens_named(&self) -> bool {
        self.kind == GroupKind::OpenNamed
    }

    /// Its commands, as items.
    #[inline]
    pub(crate) fn items(&self) -> &[u8] {
        &self.bytes[GROUP_HEADER_BYTES..]
    }

    /// The sequence number after its last command.
    #[inline]
    pub(crate) fn end(&self) -> u64 {
        self.first.saturating_add(self.count.into())
    }
}
