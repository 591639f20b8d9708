//! The queue of commands between `MULTI` and `EXEC`.
//!
//! Nothing reaches the store before `EXEC`. Store commands are collected in encoded form and
//! submitted as a single `Command::Transaction`. Commands that the front end handles itself run
//! only after the store has replied, so they are not atomic with the rest. The queue records how
//! the two kinds are interleaved, and `renderer.rs` uses that order to assemble the reply.

use crate::commands::{Local, published};
use crate::pubsub::Kind;
use crate::users::User;
use crate::wire::errors::ErrorText;
use quorate_store::OwnedArgs;
use quorate_store::{Args, Command, PackedItems};
use std::sync::Arc;

/// The largest number of commands in one transaction.
const MAX_QUEUED_COMMANDS: usize = 1 << 20;
/// The per-element overhead that counts towards the client memory limit.
const QUEUED_OVERHEAD_BYTES: usize = 128;
/// The maximum number of queue elements. A run of consecutive store commands counts as one element.
const ELEMENTS_MAX: usize = 1 << 16;

/// Says where one or more elements of the `EXEC` reply come from.
#[derive(Clone, Debug)]
pub(crate) enum Queued {
    /// This many consecutive store commands.
    Store(usize),
    /// `PUBLISH` to this channel.
    Publish(Kind, Vec<u8>),
    /// `SELECT`, which also applies to the connection.
    Select(u8),
    /// A front-end command, which runs after the store has replied.
    Local(Local, OwnedArgs),
    /// A command with invalid arguments.
    Invalid(ErrorText),
}

impl Queued {
    /// The number of reply elements.
    pub(crate) fn len(&self) -> usize {
        match self {
            Queued::Store(count) => *count,
            Queued::Publish(..) | Queued::Select(_) | Queued::Local(..) | Queued::Invalid(_) => 1,
        }
    }
}

/// An open transaction.
#[derive(Debug, Default)]
pub(crate) struct Transaction {
    pub(crate) queue: Vec<Queued>,
    /// The encoded store commands.
    pub(crate) commands: PackedItems,
    /// The number of requests, including those that were not queued.
    pub(crate) count: usize,
    /// The bytes of all arguments so far.
    bytes: usize,
    pub(crate) writes: bool,
    /// The user as of `MULTI`. Commands are authorized when they are queued, so `EXEC` fails if the
    /// permissions have changed since then.
    pub(crate) user: Option<Arc<User>>,
    /// A request could not be queued, so `EXEC` must fail.
    pub(crate) aborted: bool,
    /// The commands to log at `EXEC`, one per line (`audit.rs`).
    pub(crate) audited: String,
}

impl Transaction {
    pub(crate) fn new(user: Option<Arc<User>>) -> Self {
        Self { user, ..Self::default() }
    }

    /// The memory that the queued requests occupy.
    pub(crate) fn held_bytes(&self) -> usize {
        let bytes =
            self.bytes.max(self.commands.bytes()) + QUEUED_OVERHEAD_BYTES * self.queue.len();
        if self.queue.is_empty() { 0 } else { bytes + self.audited.len() }
    }

    /// Counts a request towards the transaction's limits. If it exceeds them, this aborts the
    /// transaction, frees its memory and returns `false`.
    pub(crate) fn count_request(&mut self, args: Args<'_>, max_bytes: usize) -> bool {
        self.bytes += args.total_bytes();
        self.count += 1;

        let fits = self.bytes <= max_bytes
            && self.count <= MAX_QUEUED_COMMANDS
            && self.queue.len() < ELEMENTS_MAX;
        if !fits {
            let bytes = self.bytes;
            let count = self.count;
            *self = Transaction { aborted: true, bytes, count, ..Self::new(self.user.take()) };
        }
        fits
    }

    /// Queues a store command.
    pub(crate) fn push(&mut self, command: &Command<'_>) {
        self.commands.push(|out| command.encode(out));
        self.writes |= command.is_write();

        match self.queue.last_mut() {
            _ if let Some((kind, channel)) = published(command) => {
                self.queue.push(Queued::Publish(kind, channel.to_vec()));
            }
            _ if let Command::Select { database } = command => {
                self.queue.push(Queued::Select(*database));
            }
            Some(Queued::Store(count)) => *count += 1,
            _ => self.queue.push(Queued::Store(1)),
        }
    }

    /// Whether the queue has any front-end commands to run after the store has replied.
    pub(crate) fn has_local(&self) -> bool {
        self.queue.iter().any(|queued| matches!(queued, Queued::Local(..) | Queued::Select(_)))
    }
}
