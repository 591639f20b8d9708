//! The echo service, once with bytes and once with types.
//!
//! A command that starts with [`EMIT`] comes back as an event, and any other request as its reply.

use quorate::{BytesMut, CheckpointView, Context, StateMachine, TypedContext, TypedStateMachine};
use serde::{Deserialize, Serialize};
use std::io;

pub(crate) const TOPIC: &str = "echo";
pub(crate) const EMIT: &str = "e";

pub(crate) struct Echo;

impl StateMachine for Echo {
    fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut) {
        if command.starts_with(EMIT.as_bytes()) {
            context.emit(TOPIC, command);
        } else {
            reply.extend_from_slice(command);
        }
    }

    fn query(&self, _: &Context, query: &[u8], reply: &mut BytesMut) {
        reply.extend_from_slice(query);
    }

    /// Lets the replica trim its log.
    fn checkpoint(&self, _: u32) -> Option<CheckpointView> {
        Some(CheckpointView::new(|_| Ok(())))
    }

    fn restore(&mut self, _: &mut dyn io::Read, _: u32) -> io::Result<()> {
        Ok(())
    }
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct TypedEcho;

impl TypedStateMachine for TypedEcho {
    type Command = String;
    type Reply = String;
    type Query = String;
    type Answer = String;

    fn apply(&mut self, context: &TypedContext<Self>, command: String) -> String {
        if command.starts_with(EMIT) {
            context.emit(TOPIC, &command);
            return String::new();
        }
        command
    }

    fn query(&self, _: &TypedContext<Self>, query: String) -> String {
        query
    }
}
