//! [`TypedSession`], a named session for typed commands.

use super::{COMMAND, TypedPending, TypedStateMachine, identity, with_request};
use crate::{Reason, Session};
use std::fmt::{self, Debug};
use std::marker::PhantomData;
use std::ops::Deref;
use std::time::Duration;

/// A [`Session`] with the commands of `M`. Created by
/// [`TypedClient::open_session`](super::TypedClient::open_session).
///
/// A command that the replicas cannot decode, or whose version is not active yet, ends the session.
pub struct TypedSession<M> {
    session: Session,
    machine: PhantomData<fn() -> M>,
}

impl<M: TypedStateMachine> TypedSession<M> {
    /// Executes a command after all earlier ones. See [`Session::propose`].
    #[must_use]
    pub fn execute(&self, command: &M::Command) -> TypedPending<M::Reply> {
        let sent = with_request(&[COMMAND], command, |bytes| self.session.propose(bytes));
        TypedPending::of(sent.unwrap_or_else(|text| self.session.fail(Reason::WrongType(text))))
    }

    /// See [`Session::with_timeout`].
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        self.session.with_timeout(timeout).into()
    }
}

impl<M: TypedStateMachine> From<Session> for TypedSession<M> {
    fn from(session: Session) -> Self {
        Self { session: session.for_application(identity::for_commands::<M>), machine: PhantomData }
    }
}

impl<M> Deref for TypedSession<M> {
    type Target = Session;

    fn deref(&self) -> &Session {
        &self.session
    }
}

impl<M> Clone for TypedSession<M> {
    fn clone(&self) -> Self {
        Self { session: self.session.clone(), machine: PhantomData }
    }
}

impl<M> Debug for TypedSession<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TypedSession").field(&self.session).finish()
    }
}
