//! The commands that `MULTI` queues until `EXEC`.
//!
//! Nothing reaches the store before `EXEC`. Its commands are collected in their encoding, and
//! become one `Command::Transaction`. The commands of the front end run only after the store has
//! replied, so they are not atomic with the others. The queue records the order of both, from which
//! `renderer.rs` assembles the reply.

use crate::commands::{Local, published};
use crate::pubsub::Kind;
use crate::users::User;
use crate::wire::errors::ErrorText;
use quorate_store::OwnedArgs;
use quorate_store::{Args, Command, PackedItems};
use std::sync::Arc;

/// The largest number of commands in one transaction.
const MAX_QUEUED_COMMANDS: usize = 1 << 20;
/// What an element of the queue counts for in the memory of clients.
const QUEUED_OVERHEAD_BYTES: usize = 128;
/// The largest number of elements: runs of store commands, and other commands.
const ELEMENTS_MAX: usize = 1 << 16;

/// The source of one or more elements of the reply to `EXEC`.
#[derive(Clone, Debug)]
pub(crate) enum Queued {
    /// The given number of consecutive commands of the store.
    Store(usize),
    /// `PUBLISH` to this channel.
    Publish(Kind, Vec<u8>),
    /// `SELECT`, which also applies to the connection.
    Select(u8),
    /// A command of the front end. Runs after the store has replied.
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
    /// The commands of the store.
    pub(crate) commands: PackedItems,
    /// The number of requests, including those that were not queued.
    pub(crate) count: usize,
    /// The bytes of all arguments so far.
    bytes: usize,
    pub(crate) writes: bool,
    /// The user at `MULTI`. Commands are authorized as they are queued, so `EXEC` fails if the
    /// permissions have changed since.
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

    /// Counts a request towards the limits. Beyond them the transaction is aborted and its memory
    /// released, and the result is `false`.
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

    /// Queues a command of the store.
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

    /// Whether the front end has to run a command when the store has replied.
    pub(crate) fn has_local(&self) -> bool {
        self.queue.iter().any(|queued| matches!(queued, Queued::Local(..) | Queued::Select(_)))
    }
}
