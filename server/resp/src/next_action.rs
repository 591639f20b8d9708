//! [`NextAction`] describes what a connection has to do in addition to executing a batch.
//!
//! Requests are parsed and accepted without awaiting anything. A request that needs to wait or to
//! close the connection returns a `NextAction` instead, and the loop in `connection/mod.rs`
//! performs it.

use crate::admin::Call;
use crate::commands::Spec;
use crate::commands::wait::Wait;
use quorate_store::Operation;
use quorate_store::OwnedArgs;
use std::time::Duration;

/// Work that a request needs but a batch cannot do. Such a request ends its batch, so each batch
/// has exactly one action. Unless noted otherwise, the action runs before the batch's replies are
/// sent.
#[derive(Debug)]
pub(crate) enum NextAction {
    /// Continue with the next batch, because the input may already hold another request.
    NextBatch,
    /// Send the replies, then wait for more input.
    ReadInput,
    /// Retry the batch's only request until it finds elements.
    Block(Box<Blocking>),
    /// For `RESET`, wait until the log records that the subscriptions have ended.
    AwaitReport,
    /// Wait, to throttle failed logins.
    Delay(Duration),
    /// Wait for the replica, then append the reply.
    Operate(Deferred),
    /// Wait for other replicas, then append the reply.
    Wait(Wait),
    /// Send the replies, stream a backup, and close.
    SendBackup,
    /// Wait as for [`NextAction::Delay`], send the replies, and close.
    Close(Duration),
}

impl NextAction {
    /// Closes right after the replies.
    pub(crate) const CLOSE: Self = Self::Close(Duration::ZERO);

    /// Merges this action with `later`, which came up while the batch's replies were being written.
    /// That can happen when a transaction contains front-end commands, or when a call fails.
    ///
    /// A close is never lost, and if both actions have a delay, the longer one wins.
    pub(crate) fn and(self, later: Self) -> Self {
        match (self, later) {
            (Self::Delay(one), Self::Delay(other)) => Self::Delay(one.max(other)),
            (Self::Delay(one) | Self::Close(one), Self::Delay(other) | Self::Close(other)) => {
                Self::Close(one.max(other))
            }
            (earlier, Self::NextBatch) | (earlier @ Self::Close(_), _) => earlier,
            (_, later) => later,
        }
    }
}

/// A request that blocks until elements are available.
#[derive(Debug)]
pub(crate) struct Blocking {
    pub(crate) spec: &'static Spec,
    pub(crate) operation: &'static Operation,
    pub(crate) args: OwnedArgs,
    /// The timeout, or 0 to wait forever.
    pub(crate) timeout_ms: u64,
}

/// An administrative command that has to wait for the replica.
#[derive(Debug)]
pub(crate) enum Deferred {
    Admin(Box<Call>),
    /// The value of `CONFIG SET proto-max-bulk-len`.
    MaxBulkBytes(u64),
    /// `ACL LOAD`.
    LoadUsers,
}

impl Deferred {
    pub(crate) fn is_read_only(&self) -> bool {
        matches!(self, Self::Admin(call) if call.request == quorate::admin::Request::Health)
    }
}
