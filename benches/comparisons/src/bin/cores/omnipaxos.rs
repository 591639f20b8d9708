//! Drives omnipaxos, using its `MemoryStorage`.

use super::{Cores, payload};
use anyhow::{Result, ensure};
use bytes::Bytes;
use omnipaxos::messages::Message;
use omnipaxos::storage::{Entry, NoSnapshot};
use omnipaxos::{ClusterConfig, OmniPaxos, ServerConfig};
use omnipaxos_storage::memory_storage::MemoryStorage;

#[derive(Clone, Debug)]
struct Command {
    _payload: Bytes,
}

impl Entry for Command {
    type Snapshot = NoSnapshot;
}

pub(super) struct Replicas {
    nodes: Vec<OmniPaxos<Command, MemoryStorage<Command>>>,
    messages: Vec<Message<Command>>,
}

impl Replicas {
    /// Delivers messages until there are none.
    fn deliver(&mut self) {
        loop {
            self.nodes.iter_mut().for_each(|node| node.take_outgoing_messages(&mut self.messages));
            if self.messages.is_empty() {
                return;
            }
            for message in self.messages.drain(..) {
                self.nodes[message.get_receiver() as usize - 1].handle_incoming(message);
            }
        }
    }
}

impl Cores for Replicas {
    fn start() -> Result<Self> {
        let mut replicas = Self { nodes: Vec::new(), messages: Vec::new() };
        for pid in 1..=3 {
            let cluster =
                ClusterConfig { configuration_id: 1, nodes: vec![1, 2, 3], flexible_quorum: None };
            let server = ServerConfig { pid, ..ServerConfig::default() };
            replicas.nodes.push(cluster.build_for_server(server, MemoryStorage::default())?);
        }

        replicas.nodes[0].try_become_leader();
        replicas.deliver();
        ensure!(replicas.nodes[0].get_current_leader() == Some((1, true)), "no leader");
        Ok(replicas)
    }

    fn commit(&mut self, commands: u64) -> Result<()> {
        let (applied, command) = (self.nodes[0].get_decided_idx(), Command { _payload: payload() });
        for _ in 0..commands {
            ensure!(self.nodes[0].append(command.clone()).is_ok(), "a proposal was rejected");
        }
        self.deliver();

        for node in &self.nodes {
            let decided = node.read_decided_suffix(applied).unwrap_or_default().len();
            ensure!(decided as u64 == commands, "{decided} of {commands} commands are decided");
        }
        Ok(())
    }
}
