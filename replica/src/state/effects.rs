//! Carries out what a slot means for named sessions and subscribers, after its last command.
//!
//! The state machine's callbacks come here rather than between the commands, so that nothing
//! changes the state between the commands that a leader has resolved (rule S13).

use super::call::Call;
use super::replicated_state::{Outcomes, ReplicatedState};
use super::scope::{Scope, SessionRequest};
use super::state_machine::{AnyStateMachine, Context};
use crate::events::encoding::encode_block;
use quorate_consensus::session::{Ended, SessionChange};
use quorate_consensus::{Slot, checksum};
use std::io;

impl<M: AnyStateMachine + ?Sized> ReplicatedState<M> {
    /// Switches to the rules of [`quorate_consensus::PROTOCOL_SESSIONS`] (rule V9).
    #[inline]
    pub(super) fn extend(&mut self) {
        if !self.sessions.is_extended() {
            self.sessions.extend();
            // The digest covers random session IDs, so no other cluster has the same one.
            self.events.begin_era(self.digest, None);
        }
    }

    /// Carries out the state machine's requests, expires sessions, and tells the state machine of
    /// every change (rules S21 and S22).
    #[inline]
    pub(super) fn settle_sessions(
        &mut self,
        scope: &Scope,
        context: &Context,
        outcomes: &mut impl Outcomes<M>,
    ) -> io::Result<()> {
        if !self.sessions.has_named() && !scope.has_requests() {
            return Ok(());
        }
        self.grant_requests(scope, context.slot, outcomes);
        if self.sessions.has_expired() {
            outcomes.before_session_commands(&self.sessions);
            self.sessions.expire_named();
        }
        while let Some(change) = self.sessions.next_change() {
            let machine = self.machine.methods_mut();
            let call = match &change {
                SessionChange::Opened(session) => {
                    machine.session_opened(context, session)?;
                    Call::SessionOpened(session)
                }
                SessionChange::Ended(session, why) => {
                    machine.session_ended(context, session, *why)?;
                    if *why == Ended::Expired {
                        outcomes.on_expired(session);
                    }
                    Call::SessionEnded(session, *why)
                }
            };
            outcomes.on_call(&self.machine, context, call);
            self.grant_requests(scope, context.slot, outcomes);
        }
        Ok(())
    }

    fn grant_requests(&mut self, scope: &Scope, slot: Slot, outcomes: &mut impl Outcomes<M>) {
        if !scope.has_requests() {
            return;
        }
        outcomes.before_session_commands(&self.sessions);
        for request in scope.take_requests() {
            match request {
                SessionRequest::Keep { name, ttl } => {
                    let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
                    self.sessions.hold(slot, &name, ttl_ms);
                }
                SessionRequest::End { name } => self.sessions.revoke(&name),
            }
        }
    }

    /// Adds the slot's events to the digest and to the store (rule F1).
    #[inline]
    pub(super) fn publish_events(&mut self, scope: &Scope, slot: Slot) {
        let encode = |emitted: &[u8], outlines: &[u8]| {
            (checksum::of(emitted), encode_block(slot, emitted, outlines, &mut self.event_arena))
        };
        if let Some((checksum, block)) = scope.with_emitted(encode) {
            self.extend_digest(checksum);
            self.events.append(block, &mut self.woken);
        }
    }
}
