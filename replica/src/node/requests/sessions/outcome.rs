//! The outcomes that a task collects for this replica's sessions while it applies a value.

use crate::state::replicated_state::{AppliedCommands, Outcomes};
use quorate_consensus::ReplyPayload;
use quorate_consensus::batch::GroupHeader;
use quorate_consensus::session::{SessionInfo, SessionTable};

/// What clients need to know about an applied value.
pub(crate) enum GroupOutcome {
    Applied {
        session: u64,
        first: u64,
        count: u32,
        duplicates: u32,
        replies: ReplyPayload,
    },
    /// All of the group's commands had already been applied, or it is a probe that follows such
    /// commands.
    Duplicate(GroupHeader),
    /// The replies are in the session table. If the session may be about to close, a copy of the
    /// table is attached.
    Recorded(u64, Option<Box<SessionTable>>),
    /// Commands from this sequence number on were deferred. The table is as for `Recorded`.
    Deferred(GroupHeader, u64, Option<Box<SessionTable>>),
    Gap(GroupHeader, u64),
    NoSession(u64),
    Opened(u64),
    SessionCommand(u64),
    Expired(SessionInfo),
}

impl<M: ?Sized> Outcomes<M> for Vec<GroupOutcome> {
    fn on_applied(&mut self, commands: &AppliedCommands<'_>) {
        let AppliedCommands { session, first, count, duplicates, replies } = *commands;
        let replies = replies.clone();
        self.push(GroupOutcome::Applied { session, first, count, duplicates, replies });
    }

    fn on_duplicate(&mut self, group: &GroupHeader) {
        self.push(GroupOutcome::Duplicate(*group));
    }

    fn on_recorded(&mut self, session: u64, _: &SessionTable) {
        self.push(GroupOutcome::Recorded(session, None));
    }

    fn before_session_commands(&mut self, sessions: &SessionTable) {
        for outcome in self {
            if let GroupOutcome::Recorded(session, kept @ None)
            | GroupOutcome::Deferred(GroupHeader { session, .. }, _, kept @ None) = outcome
            {
                *kept = Some(Box::new(sessions.only([*session])));
            }
        }
    }

    fn on_gap(&mut self, group: &GroupHeader, expected: u64) {
        self.push(GroupOutcome::Gap(*group, expected));
    }

    fn on_deferred(&mut self, group: &GroupHeader, expected: u64) {
        self.push(GroupOutcome::Deferred(*group, expected, None));
    }

    fn on_no_session(&mut self, session: u64) {
        self.push(GroupOutcome::NoSession(session));
    }

    fn on_opened(&mut self, session: u64) {
        self.push(GroupOutcome::Opened(session));
    }

    fn on_session_command(&mut self, session: u64) {
        self.push(GroupOutcome::SessionCommand(session));
    }

    fn on_expired(&mut self, session: &SessionInfo) {
        self.push(GroupOutcome::Expired(session.clone()));
    }
}
