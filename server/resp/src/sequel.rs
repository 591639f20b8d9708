//! [`Sequel`]: what a connection does besides executing a batch.
//!
//! Requests are parsed and accepted without awaiting anything. One that has to wait, or to close
//! the connection, returns a sequel instead, and the loop in `connection/mod.rs` carries it out.

use crate::backend::Grace;
use crate::commands::Spec;
use bytes::Bytes;
use quorate_store::Operation;
use quorate_store::OwnedArgs;
use std::time::Duration;
use tokio::sync::mpsc;

/// What a request needs that a batch cannot do. Such a request ends its batch, so a batch has one
/// sequel. Unless stated otherwise, it happens before the replies of the batch are sent.
#[derive(Debug)]
pub(crate) enum Sequel {
    /// Nothing: the input may hold the next request already.
    NextBatch,
    /// After the replies: waits for more input.
    ReadInput,
    /// The only request of the batch is repeated until it finds elements.
    Block(Box<Blocking>),
    /// `RESET`: waits until the end of the subscriptions is in the log.
    AwaitReport,
    /// Waits, because logins have failed.
    Delay(Duration),
    /// Waits for the replica, and appends the reply.
    Operate(Deferred),
    /// After the replies: sends these pieces, and closes.
    SendBackup(mpsc::Receiver<Bytes>),
    /// Waits as [`Sequel::Delay`] does, sends the replies, and closes.
    Close(Duration),
}

impl Sequel {
    /// Closes right after the replies.
    pub(crate) const CLOSE: Self = Self::Close(Duration::ZERO);

    /// The sequel of a batch that has this one, and gets `later` while its replies are written.
    /// That happens with commands of the front end in a transaction, and with a failure.
    ///
    /// A close is never lost, and of two delays the longer one applies.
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

/// A request that waits for elements.
#[derive(Debug)]
pub(crate) struct Blocking {
    pub(crate) spec: &'static Spec,
    pub(crate) operation: &'static Operation,
    pub(crate) args: OwnedArgs,
    /// 0 for none.
    pub(crate) timeout_ms: u64,
}

/// An operator's command that waits for the replica.
#[derive(Debug)]
pub(crate) enum Deferred {
    Members(String),
    /// The value of `CONFIG SET proto-max-bulk-len`.
    MaxBulkBytes(u64),
    Init(Grace),
    Health,
}
