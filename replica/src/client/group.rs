//! [`RemoteGroup`], commands whose sequence numbers a remote client has assigned.

use bytes::Bytes;
use quorate_consensus::batch::{
    CONTROL_SESSION, GROUP_HEADER_BYTES, OpenNamed, SessionCommand, groups_are_whole, take_group,
    take_item,
};

/// One whole group, which a client may send.
#[derive(Clone, Debug)]
pub struct RemoteGroup {
    /// The group with its header.
    pub(crate) bytes: Bytes,
    /// The session of its commands, or the one that a control command is about.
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
    /// session expire.
    Renewal,
    OpenNamed,
    OtherControl,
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

        let item = take_item(&mut group.commands).filter(|_| count == 1)?;
        let (session, kind) = match SessionCommand::decode(item) {
            Some(SessionCommand::Open { owner: 1.., .. }) => return None,
            Some(SessionCommand::Renew { session, .. }) => (session, GroupKind::Renewal),
            Some(command) => (command.session(), GroupKind::OtherControl),
            None => (OpenNamed::decode(item)?.session, GroupKind::OpenNamed),
        };
        (session != CONTROL_SESSION).then_some(Self { bytes, session, first: 0, count, kind })
    }

    /// The number of commands.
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
