//! The interface between the front end and the replicated store.
//!
//! Connections talk to the replica only through [`Backend`], which executes commands, and its
//! supertraits, one for each other job. The server implements them in `server/src/node/backend.rs`,
//! and this crate's tests implement them with an in-process store.

mod administration;
mod error;
mod introspection;
mod outages;

pub use administration::{AdminError, Administration};
pub(crate) use error::Remedy;
pub use error::SubmitError;
pub use introspection::{Introspection, Topology};
pub use outages::Outages;

use crate::pubsub::Broker;
use crate::settings::SizeLimits;
use bytes::Bytes;
use quorate::front_end::Commands;
use std::sync::Arc;

/// How fresh a connection's reads must be.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Freshness {
    /// Reads observe every write that was acknowledged before the read started.
    #[default]
    Linearizable,
    /// Reads observe the log at least up to this slot (`QUORATE READ slot`).
    AtLeast(u64),
    /// Reads return the replica's local state, which may be stale (`READONLY`).
    Stale,
}

/// Executes encoded commands, either through a replicated log or on an in-process store.
///
/// A batch consists of `count` consecutive [frame]s, each holding an encoded
/// [`Command`](quorate_store::Command). The result has one frame per command, holding its reply as
/// [`Token`](quorate_store::Token)s. If the replies get long or the commands take a lot of work,
/// the backend may stop early and return fewer frames, but always at least one. Commands without a
/// reply were not executed.
///
/// Each connection has at most one call in flight, not counting the reads that it issues when its
/// subscriptions change. Those reads are answered by [`Broker::query`].
///
/// [frame]: quorate_store::frame
pub trait Backend:
    Outages + Administration + Introspection + Clone + Send + Sync + 'static
{
    /// Runs commands in order, after all of this connection's earlier calls. The batch may also
    /// contain reads.
    ///
    /// The future resolves once the commands are durable and applied. Dropping it cancels the
    /// commands, unless they have already been sent.
    fn write(
        &self,
        count: usize,
        commands: Commands,
    ) -> impl Future<Output = Result<Bytes, SubmitError>> + Send;

    /// Answers reads with the given freshness.
    fn read(
        &self,
        count: usize,
        queries: &[u8],
        freshness: Freshness,
    ) -> impl Future<Output = Result<Bytes, SubmitError>> + Send;

    /// The active application version, which never decreases. The default suits an unreplicated
    /// backend, which supports every command.
    fn application_version(&self) -> u32 {
        quorate_store::VERSION
    }

    /// The subscriptions of this replica's clients.
    fn broker(&self) -> &Arc<Broker>;

    /// The latest slot that this replica has applied or is applying (`QUORATE SLOT`). Every reply
    /// sent so far reflects this slot or an earlier one.
    fn applied_slot(&self) -> u64;

    /// Whether [`Backend::size_limits`] and the limit in [`Introspection::memory`] reflect the
    /// cluster's settings. After startup, this is false until the replica has caught up with a
    /// leader.
    fn knows_settings(&self) -> bool {
        true
    }

    /// The size limits currently in force. This is called for every batch, so it must be cheap.
    fn size_limits(&self) -> SizeLimits {
        SizeLimits::default()
    }
}

/// Returns the frames that remain after the first `count`, which a call has already answered.
pub(crate) fn skip_frames(frames: &Bytes, count: usize) -> Bytes {
    let mut rest = &frames[..];
    (0..count).for_each(|_| {
        quorate_store::frame::take_bytes(&mut rest);
    });
    frames.slice_ref(rest)
}
