//! [`TypedClient`], which sends typed requests, and their pending replies.

use super::{COMMAND, TypedFeed, TypedStateMachine, decode_reply, with_request};
use crate::{Consistency, Failure, Handle, Pending, PendingWithSlot, Position, Reason, Slot};
use serde::de::DeserializeOwned;
use std::fmt::{self, Debug};
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

/// Sends typed requests to a [`Typed`](super::Typed) state machine.
///
/// Create one with `from`, either from the [`Handle`] of a replica in this process or from a
/// [`Client`](crate::Client) that is connected to a remote cluster.
pub struct TypedClient<M> {
    requests: Requests,
    machine: PhantomData<fn() -> M>,
}

#[derive(Clone, Debug)]
enum Requests {
    Local(Handle),
    #[cfg(feature = "client")]
    /// Clones of one client, which check the types of commands and of queries.
    Remote {
        commands: crate::Client,
        queries: crate::Client,
    },
}

impl<M: TypedStateMachine> TypedClient<M> {
    /// Returns a clone whose requests use this timeout. See [`Handle::with_timeout`].
    #[must_use]
    pub fn with_timeout(&self, timeout: std::time::Duration) -> Self {
        let requests = match &self.requests {
            Requests::Local(handle) => Requests::Local(handle.with_timeout(timeout)),
            #[cfg(feature = "client")]
            Requests::Remote { commands, queries } => Requests::Remote {
                commands: commands.with_timeout(timeout),
                queries: queries.with_timeout(timeout),
            },
        };
        Self { requests, machine: PhantomData }
    }

    /// See [`crate::Client::is_connected`]. A handle is connected until its replica stops.
    #[cfg(feature = "client")]
    #[must_use]
    pub fn is_connected(&self) -> bool {
        match &self.requests {
            Requests::Local(handle) => !handle.is_stopped(),
            Requests::Remote { commands, .. } => commands.is_connected(),
        }
    }

    /// See [`crate::Client::last_error`]. A handle has none.
    #[cfg(feature = "client")]
    #[must_use]
    pub fn last_error(&self) -> Option<Reason> {
        match &self.requests {
            Requests::Local(_) => None,
            Requests::Remote { commands, .. } => commands.last_error(),
        }
    }

    /// Executes a command. The returned future resolves to the reply once the command has been
    /// committed and applied.
    #[must_use]
    pub fn execute(&self, command: &M::Command) -> TypedPending<M::Reply> {
        TypedPending::new(with_request(&[COMMAND], command, |bytes| match &self.requests {
            Requests::Local(handle) => handle.propose(bytes),
            #[cfg(feature = "client")]
            Requests::Remote { commands, .. } => commands.propose(bytes),
        }))
    }

    /// Runs a read-only query with the given consistency.
    #[must_use]
    pub fn query(&self, query: &M::Query, consistency: Consistency) -> TypedPending<M::Answer> {
        TypedPending::new(with_request(&[], query, |bytes| match &self.requests {
            Requests::Local(handle) => handle.query(bytes, consistency),
            #[cfg(feature = "client")]
            Requests::Remote { queries, .. } => queries.query(bytes, consistency),
        }))
    }

    /// Subscribes to the events of `topic` that follow the position `after`. `E` is the type that
    /// the state machine [emits](super::TypedContext::emit) there. See [`Handle::subscribe_to`].
    #[must_use]
    pub fn subscribe_to<E: DeserializeOwned>(&self, topic: &str, after: Position) -> TypedFeed<E> {
        TypedFeed::from(match &self.requests {
            Requests::Local(handle) => handle.subscribe_to(topic, after),
            #[cfg(feature = "client")]
            Requests::Remote { commands, .. } => commands.subscribe_to(topic, after),
        })
    }

    /// Opens a session that the state machine can see. See [`crate::Client::open_session`]. For a
    /// handle, this starts a [local client](crate::Client::local).
    #[cfg(feature = "client")]
    #[must_use]
    pub fn open_session(
        &self,
        name: &str,
        ttl: std::time::Duration,
    ) -> crate::session::Opening<super::TypedSession<M>> {
        let client = match &self.requests {
            Requests::Local(handle) => crate::Client::local(handle),
            Requests::Remote { commands, .. } => Ok(commands.clone()),
        };
        match client {
            Ok(client) => client.open_session(name, ttl).convert(),
            Err(error) => {
                crate::session::Opening::failed(Reason::InvalidSession(error.to_string()))
            }
        }
    }
}

impl<M> From<Handle> for TypedClient<M> {
    fn from(handle: Handle) -> Self {
        Self { requests: Requests::Local(handle), machine: PhantomData }
    }
}

#[cfg(feature = "client")]
impl<M: TypedStateMachine> From<crate::Client> for TypedClient<M> {
    fn from(client: crate::Client) -> Self {
        let commands = client.clone().for_application(super::identity::for_commands::<M>);
        let queries = client.for_application(super::identity::for_queries::<M>);
        Self { requests: Requests::Remote { commands, queries }, machine: PhantomData }
    }
}

impl<M> Clone for TypedClient<M> {
    fn clone(&self) -> Self {
        Self { requests: self.requests.clone(), machine: PhantomData }
    }
}

impl<M> Debug for TypedClient<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TypedClient").field(&self.requests).finish()
    }
}

/// The pending reply to a typed request. Await it, or call [`TypedPending::wait`] outside async
/// code.
#[derive(Debug)]
pub struct TypedPending<T> {
    pending: Pending,
    reply: PhantomData<fn() -> T>,
}

impl<T: DeserializeOwned> TypedPending<T> {
    fn new(sent: Result<Pending, String>) -> Self {
        let rejected = |text| Pending::known(Err(Failure::Rejected(Reason::WrongType(text))));
        Self::of(sent.unwrap_or_else(rejected))
    }

    pub(super) fn of(pending: Pending) -> Self {
        Self { pending, reply: PhantomData }
    }

    /// Also returns the slot of the outcome. See [`Pending::with_slot`].
    #[must_use]
    pub fn with_slot(self) -> TypedPendingWithSlot<T> {
        TypedPendingWithSlot { pending: self.pending.with_slot(), reply: PhantomData }
    }

    /// Blocks the current thread until the request completes.
    ///
    /// # Errors
    /// Returns a [`Failure`], which tells you whether the request may have taken effect.
    /// [`Reason::Undecodable`] means that the replicas rejected the request, and
    /// [`Reason::WrongType`] that the request or its reply would not have arrived as it was.
    ///
    /// # Panics
    /// Panics if called inside an async runtime. Await the future there instead.
    pub fn wait(self) -> Result<T, Failure> {
        decode_reply(&self.pending.wait()?)
    }

    /// Like [`TypedPending::wait`], but busy-polls for up to `limit` first. See
    /// [`Pending::spin_wait`].
    ///
    /// # Errors
    /// Fails for the same reasons as [`TypedPending::wait`].
    pub fn spin_wait(self, limit: std::time::Duration) -> Result<T, Failure> {
        decode_reply(&self.pending.spin_wait(limit)?)
    }
}

impl<T: DeserializeOwned> Future for TypedPending<T> {
    type Output = Result<T, Failure>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.pending).poll(context).map(|reply| decode_reply(&reply?))
    }
}

/// A pending reply and its slot. See [`TypedPending::with_slot`].
#[derive(Debug)]
pub struct TypedPendingWithSlot<T> {
    pending: PendingWithSlot,
    reply: PhantomData<fn() -> T>,
}

impl<T: DeserializeOwned> TypedPendingWithSlot<T> {
    /// Like [`TypedPending::wait`], with the same errors and panics.
    pub fn wait(self) -> Result<(T, Slot), Failure> {
        let (reply, slot) = self.pending.wait()?;
        Ok((decode_reply(&reply)?, slot))
    }
}

impl<T: DeserializeOwned> Future for TypedPendingWithSlot<T> {
    type Output = Result<(T, Slot), Failure>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let (reply, slot) = ready!(Pin::new(&mut self.pending).poll(context))?;
        Poll::Ready(Ok((decode_reply(&reply)?, slot)))
    }
}
