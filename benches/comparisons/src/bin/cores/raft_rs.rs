//! Drives raft-rs, using its `MemStorage` and batched appends.

use super::{Cores, payload};
use anyhow::{Result, ensure};
use raft::prelude::{Config, Entry, Message, MessageType, RawNode};
use raft::storage::MemStorage;

pub(super) struct Replicas {
    nodes: Vec<RawNode<MemStorage>>,
    messages: Vec<Message>,
}

impl Replicas {
    /// Delivers messages until there are none.
    fn deliver(&mut self) -> Result<()> {
        loop {
            for node in self.nodes.iter_mut().filter(|node| node.has_ready()) {
                process_ready(node, &mut self.messages)?;
            }
            if self.messages.is_empty() {
                return Ok(());
            }
            for message in self.messages.drain(..) {
                self.nodes[message.to as usize - 1].step(message)?;
            }
        }
    }
}

fn process_ready(node: &mut RawNode<MemStorage>, messages: &mut Vec<Message>) -> Result<()> {
    let mut ready = node.ready();
    messages.extend(ready.take_messages());
    node.store().wl().append(ready.entries())?;
    if let Some(state) = ready.hs() {
        node.store().wl().set_hardstate(state.clone());
    }
    messages.extend(ready.take_persisted_messages());
    messages.extend(node.advance(ready).take_messages());
    node.advance_apply();
    Ok(())
}

impl Cores for Replicas {
    fn start() -> Result<Self> {
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let mut replicas = Self { nodes: Vec::new(), messages: Vec::new() };
        for id in 1..=3 {
            let config =
                Config { max_size_per_msg: 1 << 20, batch_append: true, ..Config::new(id) };
            let storage = MemStorage::new_with_conf_state((vec![1, 2, 3], vec![]));
            replicas.nodes.push(RawNode::new(&config, storage, &logger)?);
        }

        replicas.nodes[0].campaign()?;
        replicas.deliver()?;
        Ok(replicas)
    }

    fn commit(&mut self, commands: u64) -> Result<()> {
        let goal = self.nodes[0].raft.raft_log.last_index() + commands;
        // `RawNode::propose` would need a copy of the payload for each command.
        let entries = vec![Entry { data: payload(), ..Entry::default() }; commands as usize].into();
        let msg_type = MessageType::MsgPropose;
        self.nodes[0].step(Message { msg_type, from: 1, entries, ..Message::default() })?;
        self.deliver()?;

        let is_applied = self.nodes.iter().all(|node| node.raft.raft_log.applied == goal);
        ensure!(is_applied, "entry {goal} is not applied");
        Ok(())
    }
}
