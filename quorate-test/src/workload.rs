//! Type-erased forms of a test's state machine ([`Machine`]) and generators ([`Workload`]).

use crate::host::{Hosts, lock};
use crate::observed::Invariant;
use crate::{REPLIES_MAX, REQUEST_BYTES_MAX, Rng};
use quorate::Describer;
use quorate_replica::{AnyStateMachine, DurableStateMachine};
use quorate_simulator::{Application, Requests};
use std::any::Any;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};

/// A state machine in memory, whose type an invariant can recover.
pub(crate) trait Subject: AnyStateMachine + Any {}

impl<S: AnyStateMachine> Subject for S {}

/// Creates the initial state of a replica.
pub(crate) type Create = dyn Fn() -> Box<dyn Subject> + Send + Sync;

/// Opens the storage of a replica in a directory.
pub(crate) type Open = dyn Fn(&Path) -> io::Result<Box<dyn DurableStateMachine>> + Send + Sync;

/// The state machine of a [`Simulation`](crate::Simulation).
#[derive(Clone)]
pub(crate) enum Machine {
    InMemory(Arc<Create>),
    Durable(Arc<Open>),
}

impl Machine {
    pub(crate) fn in_memory<S: AnyStateMachine>(
        create: impl Fn() -> S + Send + Sync + 'static,
    ) -> Self {
        Self::InMemory(Arc::new(move || Box::new(create())))
    }
}

/// What the clients of a [`Simulation`](crate::Simulation) do, and what they expect.
#[derive(Clone)]
pub(crate) struct Workload {
    /// Creates fresh generators that have not seen any replies.
    pub(crate) requests: Arc<dyn Fn() -> Box<dyn Requests> + Send + Sync>,
    /// Length of the prefix of a command that determines its kind, for example its enum variant.
    pub(crate) kind_bytes: usize,
    pub(crate) session_names: Vec<String>,
    pub(crate) topics: Vec<String>,
    pub(crate) invariants: Vec<Invariant>,
}

/// Generates an encoded request, given the most recent commands and their replies.
pub(crate) type Generator<C, R> = Arc<dyn Fn(&mut Rng, &[(C, R)]) -> Vec<u8> + Send + Sync>;

/// Decodes a command and its reply. `None` if the command was rejected.
pub(crate) type Decoder<C, R> = fn(&[u8], &[u8]) -> Option<(C, R)>;

/// The generators of one run, with the replies that they see.
pub(crate) struct Generators<C, R> {
    pub(crate) command: Generator<C, R>,
    pub(crate) query: Generator<C, R>,
    pub(crate) decode: Decoder<C, R>,
    /// At most [`REPLIES_MAX`], the newest last.
    pub(crate) done: Vec<(C, R)>,
}

impl<C, R> Generators<C, R> {
    fn generate(&self, generator: &Generator<C, R>, random: u64) -> Vec<u8> {
        let request = generator(&mut Rng::with_seed(random), &self.done);
        let length = request.len();
        assert!(
            length <= REQUEST_BYTES_MAX,
            "a generated request has {length} bytes, but the limit is {REQUEST_BYTES_MAX}: make \
             your generators produce smaller requests"
        );
        request
    }
}

impl<C, R> Requests for Generators<C, R> {
    fn command(&self, random: u64) -> Vec<u8> {
        self.generate(&self.command, random)
    }

    fn query(&self, random: u64) -> Vec<u8> {
        self.generate(&self.query, random)
    }

    fn on_reply(&mut self, command: &[u8], reply: &[u8]) {
        self.done.extend((self.decode)(command, reply));
        if self.done.len() > REPLIES_MAX {
            self.done.remove(0);
        }
    }
}

/// Runs a state machine in a simulated cluster. A replica gets a different host each time it
/// starts.
pub(crate) struct Deployment {
    pub(crate) create: Arc<Create>,
    pub(crate) workload: Workload,
    pub(crate) hosts: Hosts,
    pub(crate) describe: Describer,
    pub(crate) random: Mutex<Rng>,
}

impl Application for Deployment {
    fn machine(&self) -> Box<dyn AnyStateMachine> {
        let host = self.hosts.draw(lock(&self.random).u64(..));
        Box::new(host.start(&*self.create))
    }

    fn describer(&self) -> Describer {
        self.describe
    }

    fn session_names(&self) -> &[String] {
        &self.workload.session_names
    }

    fn topics(&self) -> &[String] {
        &self.workload.topics
    }
}
