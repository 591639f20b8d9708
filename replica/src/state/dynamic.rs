//! A state machine with all its extensions, as one trait object.
//!
//! A replica is not generic over its state machine, so that it is compiled once. Each method here
//! is documented at the public trait from which it comes.
#![allow(missing_docs, reason = "see above")]

use crate::checkpoint::view::CheckpointView;
use crate::state::durable::{Durable, DurableStateMachine, ReceivedFiles, Snapshot};
use crate::state::extensions::{AnyView, Syncer, no_views};
use crate::state::state_machine::{Context, StateMachine, describe_bytes};
use bytes::{Bytes, BytesMut};
use std::io::{self, Read};
use std::time::Duration;

/// Any [`StateMachine`]. The simulators implement it themselves, for wrappers of another one. The
/// methods that can change a state have no default, so that a wrapper cannot omit one.
pub trait DynStateMachine: Send + 'static {
    fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut);
    fn query(&self, context: &Context, query: &[u8], reply: &mut BytesMut);
    fn checkpoint(&self) -> Option<CheckpointView>;
    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()>;
    fn next_deadline_ms(&self) -> Option<u64>;
    fn advance(&mut self, time_ms: u64);
    fn set_time_back(&mut self, by_ms: u64);
    fn end_batch(&mut self, context: &Context);
    fn enter_new_cluster(&mut self, time_ms: u64);

    fn view(&self) -> io::Result<AnyView> {
        Err(no_views())
    }

    fn describe(&self) -> fn(&[u8]) -> String {
        describe_bytes
    }

    fn privileged(&self) -> fn(&[u8]) -> bool {
        |_| false
    }

    fn checkpoint_format(&self) -> Option<u32> {
        None
    }

    fn unresolved(&self) -> Option<fn(&[u8]) -> bool> {
        None
    }

    fn resolve(&mut self, _: &Context, _: &[&[u8]], _: usize) -> Vec<Option<Bytes>> {
        Vec::new()
    }

    fn apply_shared(&mut self, context: &Context, command: Bytes, reply: &mut BytesMut) {
        self.apply(context, &command, reply);
    }

    fn prepare(&self, _: &[&[u8]]) {}

    fn prepare_queries(&self, _: &[&[u8]]) {}

    fn last_work(&self) -> Duration {
        Duration::ZERO
    }

    fn as_durable(&mut self) -> Option<&mut Durable> {
        None
    }
}

/// A state in memory fails by a panic, which its task catches. [`Durable`] keeps its errors itself.
fn or_fail(outcome: io::Result<()>) {
    if let Err(error) = outcome {
        panic!("an extension has returned an error: {error}");
    }
}

impl<M: StateMachine> DynStateMachine for M {
    fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut) {
        StateMachine::apply(self, context, command, reply);
    }

    fn query(&self, context: &Context, query: &[u8], reply: &mut BytesMut) {
        StateMachine::query(self, context, query, reply);
    }

    fn checkpoint(&self) -> Option<CheckpointView> {
        StateMachine::checkpoint(self)
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        StateMachine::restore(self, image)
    }

    fn next_deadline_ms(&self) -> Option<u64> {
        (M::EXTENSIONS.calls.next_deadline_ms)(self)
    }

    fn advance(&mut self, time_ms: u64) {
        or_fail((M::EXTENSIONS.calls.advance)(self, time_ms));
    }

    fn set_time_back(&mut self, by_ms: u64) {
        or_fail((M::EXTENSIONS.calls.set_time_back)(self, by_ms));
    }

    fn end_batch(&mut self, context: &Context) {
        or_fail((M::EXTENSIONS.calls.end_batch)(self, context));
    }

    fn enter_new_cluster(&mut self, time_ms: u64) {
        or_fail((M::EXTENSIONS.calls.enter_new_cluster)(self, time_ms));
    }

    fn view(&self) -> io::Result<AnyView> {
        (M::EXTENSIONS.calls.view)(self)
    }

    fn describe(&self) -> fn(&[u8]) -> String {
        (M::EXTENSIONS.calls.describe)(self)
    }

    fn privileged(&self) -> fn(&[u8]) -> bool {
        (M::EXTENSIONS.calls.privileged)(self)
    }

    fn checkpoint_format(&self) -> Option<u32> {
        (M::EXTENSIONS.calls.checkpoint_format)(self)
    }

    fn unresolved(&self) -> Option<fn(&[u8]) -> bool> {
        M::EXTENSIONS.calls.unresolved
    }

    fn resolve(
        &mut self,
        context: &Context,
        commands: &[&[u8]],
        room: usize,
    ) -> Vec<Option<Bytes>> {
        (M::EXTENSIONS.calls.resolve)(self, context, commands, room)
    }

    fn apply_shared(&mut self, context: &Context, command: Bytes, reply: &mut BytesMut) {
        match M::EXTENSIONS.calls.apply_shared {
            Some(apply) => apply(self, context, command, reply),
            None => StateMachine::apply(self, context, &command, reply),
        }
    }

    fn prepare(&self, commands: &[&[u8]]) {
        (M::EXTENSIONS.calls.prepare)(self, commands);
    }

    fn prepare_queries(&self, queries: &[&[u8]]) {
        (M::EXTENSIONS.calls.prepare_queries)(self, queries);
    }

    fn last_work(&self) -> Duration {
        (M::EXTENSIONS.calls.last_work)(self)
    }

    fn as_durable(&mut self) -> Option<&mut Durable> {
        (M::EXTENSIONS.calls.as_durable)(self)
    }
}

/// Any [`DurableStateMachine`].
pub trait DynDurable: Send + 'static {
    fn syncer(&self) -> Option<Syncer>;
    fn position(&mut self) -> io::Result<Option<Vec<u8>>>;
    fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut) -> io::Result<()>;
    fn query(&self, context: &Context, query: &[u8], reply: &mut BytesMut) -> io::Result<()>;
    fn commit(&mut self, position: &[u8]) -> io::Result<()>;
    fn snapshot(&mut self) -> io::Result<Box<dyn Snapshot>>;
    fn install(&mut self, files: &mut ReceivedFiles<'_>) -> io::Result<()>;
    fn next_deadline_ms(&self) -> Option<u64>;
    fn advance(&mut self, time_ms: u64) -> io::Result<()>;
    fn set_time_back(&mut self, by_ms: u64) -> io::Result<()>;
    fn end_batch(&mut self, context: &Context) -> io::Result<()>;
    fn enter_new_cluster(&mut self, time_ms: u64) -> io::Result<()>;
    fn view(&self) -> io::Result<AnyView>;
    fn describe(&self) -> fn(&[u8]) -> String;
    fn privileged(&self) -> fn(&[u8]) -> bool;
}

impl<M: DurableStateMachine> DynDurable for M {
    fn syncer(&self) -> Option<Syncer> {
        (M::EXTENSIONS.calls.syncer)(self)
    }

    fn position(&mut self) -> io::Result<Option<Vec<u8>>> {
        DurableStateMachine::position(self)
    }

    fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut) -> io::Result<()> {
        DurableStateMachine::apply(self, context, command, reply)
    }

    fn query(&self, context: &Context, query: &[u8], reply: &mut BytesMut) -> io::Result<()> {
        DurableStateMachine::query(self, context, query, reply)
    }

    fn commit(&mut self, position: &[u8]) -> io::Result<()> {
        DurableStateMachine::commit(self, position)
    }

    fn snapshot(&mut self) -> io::Result<Box<dyn Snapshot>> {
        DurableStateMachine::snapshot(self)
    }

    fn install(&mut self, files: &mut ReceivedFiles<'_>) -> io::Result<()> {
        DurableStateMachine::install(self, files)
    }

    fn next_deadline_ms(&self) -> Option<u64> {
        (M::EXTENSIONS.calls.next_deadline_ms)(self)
    }

    fn advance(&mut self, time_ms: u64) -> io::Result<()> {
        (M::EXTENSIONS.calls.advance)(self, time_ms)
    }

    fn set_time_back(&mut self, by_ms: u64) -> io::Result<()> {
        (M::EXTENSIONS.calls.set_time_back)(self, by_ms)
    }

    fn end_batch(&mut self, context: &Context) -> io::Result<()> {
        (M::EXTENSIONS.calls.end_batch)(self, context)
    }

    fn enter_new_cluster(&mut self, time_ms: u64) -> io::Result<()> {
        (M::EXTENSIONS.calls.enter_new_cluster)(self, time_ms)
    }

    fn view(&self) -> io::Result<AnyView> {
        (M::EXTENSIONS.calls.view)(self)
    }

    fn describe(&self) -> fn(&[u8]) -> String {
        (M::EXTENSIONS.calls.describe)(self)
    }

    fn privileged(&self) -> fn(&[u8]) -> bool {
        (M::EXTENSIONS.calls.privileged)(self)
    }
}
