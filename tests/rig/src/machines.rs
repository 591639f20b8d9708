//! Simple state machines.

use bytes::BytesMut;
use quorate_replica::{CheckpointView, Context, StateMachine};
use std::fmt::Write;
use std::io::{self, Read};
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex};

/// Implements `checkpoint` and `restore` for a state machine whose tests never trim the log.
#[macro_export]
macro_rules! no_checkpoints {
    () => {
        fn checkpoint(&self, _: u32) -> Option<$crate::CheckpointView> {
            None
        }

        fn restore(&mut self, _: &mut dyn ::std::io::Read, _: u32) -> ::std::io::Result<()> {
            Err(::std::io::ErrorKind::Unsupported.into())
        }
    };
}

/// Ignores every command and returns empty replies.
#[derive(Clone, Copy, Default, Debug)]
pub struct Nothing;

impl StateMachine for Nothing {
    fn apply(&mut self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    crate::no_checkpoints!();
}

/// Records the applied commands. Clones share the record.
#[derive(Clone, Default, Debug)]
pub struct CommandLog(Arc<Mutex<Vec<Vec<u8>>>>);

impl CommandLog {
    /// The commands, in the order in which they were applied.
    #[must_use]
    pub fn commands(&self) -> Vec<Vec<u8>> {
        self.0.lock().unwrap().clone()
    }
}

impl StateMachine for CommandLog {
    fn apply(&mut self, _: &Context, command: &[u8], _: &mut BytesMut) {
        self.0.lock().unwrap().push(command.to_vec());
    }

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    crate::no_checkpoints!();
}

/// Counts commands and replies with their number in decimal digits, without an allocation. Panics
/// at the command `bang`.
#[derive(Clone, Copy, Default, Debug)]
pub struct Counter(u64);

impl StateMachine for Counter {
    fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut) {
        assert_ne!(command, b"bang", "a state machine with a bug");
        self.0 += 1;
        self.query(context, b"", reply);
    }

    fn query(&self, _: &Context, _: &[u8], reply: &mut BytesMut) {
        write!(reply, "{}", self.0).unwrap();
    }

    crate::no_checkpoints!();
}

/// One byte, to which each command adds `step`. Clones share it, so that a test can corrupt it.
/// Only queries show it, so replies never differ.
#[derive(Clone, Default, Debug)]
pub struct Byte {
    /// The state.
    pub value: Arc<AtomicU8>,
    /// What a command adds, which a careless release may change.
    pub step: u8,
    /// A byte that checkpoints contain, but that is not part of the state.
    pub padding: u8,
}

impl StateMachine for Byte {
    fn apply(&mut self, _: &Context, _: &[u8], _: &mut BytesMut) {
        self.value.fetch_add(self.step, Ordering::Relaxed);
    }

    fn query(&self, _: &Context, _: &[u8], reply: &mut BytesMut) {
        reply.extend_from_slice(&[self.value.load(Ordering::Relaxed)]);
    }

    fn checkpoint(&self, _: u32) -> Option<CheckpointView> {
        let bytes = [self.value.load(Ordering::Relaxed), self.padding];
        Some(CheckpointView::new(move |out| out.write_all(&bytes)))
    }

    fn restore(&mut self, image: &mut dyn Read, _: u32) -> io::Result<()> {
        let mut bytes = [0; 2];
        image.read_exact(&mut bytes)?;
        self.value.store(bytes[0], Ordering::Relaxed);
        Ok(())
    }
}
