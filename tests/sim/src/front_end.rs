//! Proposes commands through a [`LocalClient`], as a service running on the replica's thread would.
//!
//! The outcomes are forwarded to a [`Pending`], so the clients and checks can treat them like
//! proposals made through a handle.

use bytes::{Bytes, BytesMut};
use quorate_consensus::batch::{put_item, take_item};
use quorate_replica::{LocalClient, Node, Pending, Responder};
use std::collections::BTreeMap;

/// Commands of a client, on their way to the front end of its replica.
pub(crate) struct Proposal {
    count: u32,
    items: Bytes,
    responder: Responder,
}

impl Proposal {
    /// A proposal of `count` commands, and the reply that `Handle::propose_items` would return.
    pub(crate) fn new(count: u32, items: Bytes) -> (Self, Pending) {
        let (responder, pending) = Responder::channel();
        (Self { count, items, responder }, pending)
    }
}

/// The front end of one process.
#[derive(Default)]
pub(crate) struct FrontEnd {
    client: LocalClient,
    last_id: u64,
    /// By ID: the client that waits, and whether the reply lacks the framing of an item.
    waiting: BTreeMap<u64, (Responder, bool)>,
}

impl FrontEnd {
    /// Queues a proposal for the next exchange. Half of the single commands use
    /// [`LocalClient::propose`].
    pub(crate) fn propose(&mut self, Proposal { count, items, responder }: Proposal) {
        self.last_id += 1;
        let id = self.last_id;

        let mut rest = &items[..];
        let first = take_item(&mut rest);
        let is_single = count == 1 && rest.is_empty() && id.is_multiple_of(2);
        let single = if is_single { first } else { None };
        self.waiting.insert(id, (responder, single.is_some()));
        match single {
            Some(command) => self.client.propose(id, command),
            None => self.client.propose_items(id, count, items),
        }
    }

    /// Passes the proposals to `node`, and its outcomes to the clients. Returns whether there was a
    /// reply among them, or the violation.
    pub(crate) fn exchange(&mut self, node: &mut Node) -> Result<bool, String> {
        if !node.exchange(&mut self.client) {
            return Ok(false);
        }

        let mut has_reply = false;
        while let Some((id, outcome)) = self.client.next_outcome() {
            let Some((responder, is_single)) = self.waiting.remove(&id) else {
                return Err(format!("local proposal {id} has a second outcome, or was never made"));
            };
            has_reply |= outcome.is_ok();
            // The channel removes one level of framing.
            let items = outcome.map(|reply| if is_single { item(&reply) } else { reply.into() });
            responder.send(items.map(|items| item(&items)));
        }
        Ok(has_reply)
    }
}

/// `content` with its length before it.
pub(crate) fn item(content: &[u8]) -> Bytes {
    let mut item = BytesMut::new();
    put_item(&mut item, content);
    item.freeze()
}
