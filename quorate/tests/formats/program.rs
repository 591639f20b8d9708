//! A program with one replica, for each kind of state machine.

use super::machines::{OnDisk, Raw, first, second};
use quorate::durable::Durable;
use quorate::{Builder, Consistency, Failure, Handle, Replica, Typed, TypedClient};
use std::path::Path;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Kind {
    Raw,
    Durable,
    Typed,
    /// The typed state machine's second release.
    Upgraded,
}

pub(super) fn builder(home: &Path) -> Builder {
    // The log records the address, so the port must not be a fixed one.
    let builder = Replica::builder(1).members(["127.0.0.1:0"]);
    builder.directory(home.join("log")).segment_bytes(64 << 10)
}

pub(super) struct Program {
    kind: Kind,
    pub(super) handle: Handle,
    _replica: Replica,
}

impl Program {
    pub(super) fn start(kind: Kind, home: &Path) -> Self {
        let builder = builder(home);
        let replica = match kind {
            Kind::Raw => builder.start(Raw::default()),
            Kind::Durable => builder
                .adjust(|options| options.checkpoint_log_bytes = 64 << 10)
                .start(Durable::new(OnDisk::new(home.join("database")))),
            Kind::Typed => builder.start(Typed::new(first::Journal::default())),
            Kind::Upgraded => builder.start(Typed::new(second::Journal::default())),
        };
        let replica = replica.unwrap_or_else(|error| panic!("{}: {error}", home.display()));
        let handle = replica.handle().with_timeout(Duration::from_secs(30));
        Self { kind, handle, _replica: replica }
    }

    /// A client of the second release, which also works with the first.
    fn typed(&self) -> TypedClient<second::Journal> {
        self.handle.clone().into()
    }

    pub(super) fn append(&self, text: &str) {
        match self.kind {
            Kind::Raw | Kind::Durable => drop(self.handle.propose(text.as_bytes()).wait().unwrap()),
            Kind::Typed | Kind::Upgraded => {
                self.typed().execute(&second::Command::Append(text.into())).wait().unwrap();
            }
        }
    }

    /// Sends the command that version 2 has added.
    pub(super) fn stamp(&self) -> Result<usize, Failure> {
        self.typed().execute(&second::Command::Stamp).wait()
    }

    pub(super) fn journal(&self) -> String {
        let consistency = Consistency::Linearizable;
        match self.kind {
            Kind::Raw | Kind::Durable => {
                let reply = self.handle.query(b"", consistency).wait().unwrap();
                String::from_utf8(reply.into()).unwrap()
            }
            Kind::Typed | Kind::Upgraded => self.typed().query(&(), consistency).wait().unwrap(),
        }
    }
}
