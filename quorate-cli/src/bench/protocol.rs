//! The messages between `quorate bench` and its agents, encoded as one line of JSON each. Both
//! sides run the same binary, so the protocol is not versioned.
#![allow(
    missing_docs,
    reason = "only public for the agent, and the field names include their units"
)]

use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// Marks a line as a reply. Any other output from an agent is text for the report.
pub(super) const REPLY_PREFIX: &str = "quorate-reply ";

/// How a cluster replicates.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Mode {
    Tcp,
    SharedMemory,
    Rdma,
    PassiveRdma,
}

impl Mode {
    pub(super) const ALL: [Self; 4] =
        [Self::Tcp, Self::SharedMemory, Self::Rdma, Self::PassiveRdma];
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Tcp => "TCP",
            Self::SharedMemory => "shared memory",
            Self::Rdma => "RDMA",
            Self::PassiveRdma => "RDMA, passive",
        })
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    /// Replies with a description of the host and NIC that have this address.
    Describe(SocketAddr),
    /// Runs `quorate doctor` on one device, and replies with its summary.
    Doctor { device: String, quick: bool },
    /// Runs one end of a test of raw writes and fencing between two members.
    CheckLink(Setup),
    /// Starts a replica.
    Start(Setup),
    /// Replies with the replica's [`State`].
    State,
    /// Replies with a [`Sample`].
    Load(Load),
    /// Replies once when commands commit, and again after the leader has changed, with the length
    /// of the outage.
    AwaitFailover,
    /// Kills the agent with `SIGKILL`.
    Kill,
}

impl Request {
    /// Parses a line of the agent's input.
    pub fn parse(line: &str) -> anyhow::Result<Self> {
        Ok(serde_json::from_str(line)?)
    }
}

/// Sends an agent's reply.
pub fn reply(result: anyhow::Result<serde_json::Value>) {
    println!("{REPLY_PREFIX}{}", serde_json::json!(result.map_err(|error| format!("{error:#}"))));
}

/// One replica of a scratch cluster.
#[derive(Debug, Serialize, Deserialize)]
pub struct Setup {
    pub node: u16,
    pub members: Vec<SocketAddr>,
    pub secret: [u8; 32],
    pub mode: Mode,
    pub shared_memory: PathBuf,
    pub storage_backend: String,
    pub election_timeout: Duration,
    pub traffic_class: Option<u8>,
    /// Whether there are enough cores for threads to poll instead of sleeping.
    pub polls: bool,
}

impl Setup {
    /// A builder with the members and the transport.
    #[must_use]
    pub fn builder(&self) -> quorate::Builder {
        let members = self.members.iter().map(ToString::to_string);
        let builder = quorate::Replica::builder(self.node).members(members).secret(self.secret);
        match self.mode {
            #[cfg(feature = "shm")]
            Mode::SharedMemory => builder.shared_memory(&self.shared_memory),
            #[cfg(feature = "rdma")]
            Mode::Rdma | Mode::PassiveRdma => builder.rdma_with(quorate::rdma::AdapterOptions {
                traffic_class: self.traffic_class,
                stall: Some(Duration::from_secs(1).max(2 * self.election_timeout)),
                ..Default::default()
            }),
            _ => builder,
        }
    }
}

/// The state that must stay the same during a measurement for the result to count.
#[derive(PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct State {
    pub leads: bool,
    pub ballot: String,
    pub reconnects: u64,
    pub sends_messages_over_tcp: bool,
    /// Why the replica is not ready to be measured.
    pub obstacle: Option<String>,
}

/// A closed loop: each reply triggers the next command.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Load {
    pub bytes: usize,
    pub in_flight: usize,
    pub time: Duration,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Sample {
    pub p50_us: f64,
    pub p99_us: f64,
    pub commands: u64,
    pub commands_per_second: f64,
}
