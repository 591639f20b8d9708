//! Tests your state machine in simulated clusters: crashes, partitions, lost disks, membership
//! changes, wrong clocks and restarts, all derived from a seed.
//!
//! ```
//! use quorate::{TypedContext, TypedStateMachine};
//! use quorate_test::{Rng, Simulation};
//! use serde::{Deserialize, Serialize};
//!
//! /// The token of the holder.
//! #[derive(Clone, Default, Serialize, Deserialize)]
//! struct Lock(Option<u64>);
//!
//! #[derive(Debug, Serialize, Deserialize)]
//! enum Command {
//!     Acquire,
//!     Release(u64),
//! }
//!
//! impl TypedStateMachine for Lock {
//!     type Command = Command;
//!     type Reply = Option<u64>;
//!     type Query = ();
//!     type Answer = bool;
//!
//!     fn apply(&mut self, context: &TypedContext<Self>, command: Command) -> Option<u64> {
//!         match command {
//!             Command::Acquire if self.0.is_none() => Some(*self.0.insert(context.slot.0)),
//!             Command::Acquire => None,
//!             Command::Release(token) => self.0.take_if(|held| *held == token),
//!         }
//!     }
//!     fn query(&self, _: &TypedContext<Self>, (): ()) -> bool {
//!         self.0.is_some()
//!     }
//! }
//!
//! // In your project, this is the body of a `#[test]`.
//! let command = |random: &mut Rng, done: &[(Command, Option<u64>)]| match random.choice(done) {
//!     Some((Command::Acquire, Some(token))) => Command::Release(*token),
//!     _ => Command::Acquire,
//! };
//! Simulation::typed(Lock::default, command, |_, _| ()).run(0..2);
//! ```
//!
//! The generators of commands and queries receive random numbers and `done`: the newest
//! acknowledged commands with their replies, at most [`REPLIES_MAX`], the newest last. Take tokens,
//! leases and IDs from there: a random number never matches one. A generated command may be lost or
//! discarded.
//!
//! For a state machine with its own storage, see [`Simulation::durable`].
//!
//! # What a seed runs
//!
//! 1. **A history.** One replica executes many commands, and two replay them; one of these restarts
//!    from checkpoints. Replicated time leaps by up to 40 days. In half of the seeds, some kinds of
//!    commands become rare for a while, so that the state grows or drains. A history has 500
//!    commands; 5,000 if the seed ends in 7, 20,000 if it ends in 2, and 100,000 if it ends in 42.
//! 2. **A cluster** of 1 to 7 replicas with up to several hundred commands: the code of production
//!    on simulated time, network and disks, under faults.
//!
//! Each replica has its own wall clock (up to ten years wrong), monotonic clock, environment
//! variables, process ID and random bytes. `SystemTime::now`, `Instant::now`, `std::env::var` and
//! `std::process::id` return these inside the state machine and the function that creates it.
//! Reading them is allowed, for example for a log line. A seed fails if
//!
//! - two replicas reply differently to a command, or have different states after it. They apply it
//!   at different times, some after a restart, from the log or on top of a checkpoint;
//! - a checkpoint does not restore the state that it was taken from;
//! - an answer to a query differs from that of the same state in another replica;
//! - a query changes the state, or a deadline never fires: `next_deadline_ms` omits it, or
//!   `advance` never removes it;
//! - the requests are not linearizable: an acknowledged command is missing, was applied twice, or
//!   is not visible to a later query;
//! - the state machine panics, or the cluster does not recover when the faults end. An assertion in
//!   `apply` is thus an invariant.
//!
//! The message names the seed, the slot and the command. The same seed repeats the same run, with
//! the same faults, clocks and hash order: `QUORATE_SEED=17 cargo test NAME` runs only this one and
//! prints each event. Only memory addresses and the statics of your program can differ.
//!
//! # What it cannot find
//!
//! - **A wrong reply that every replica gives.** State your invariants as assertions.
//! - **What the generators never reach:** a rare value, a request above [`REQUEST_BYTES_MAX`], more
//!   commands than [`Simulation::history_commands_max`]. A history also ends when its replies and
//!   checkpoints reach 64 MiB.
//! - **A defect in `StateMachine::resolve`.** It is not called: commands are applied as generated.
//! - **Other properties of a machine:** files, the working directory, the network, the host name,
//!   the number of cores, the processor type and its time stamp counter, `std::env::vars`, and
//!   system calls that bypass the C library.
//! - **A variable that matters only with a certain text.** A replica reads a number, `true`,
//!   `false` or nothing. If the state machine panics after it has read such a value, the seed runs
//!   again with the real one. The variables `RUST_*`, `CARGO_*` and `TMPDIR`, and those of the
//!   loader and of allocators, are always real.
//! - **A static that is initialized once,** such as a `LazyLock` with a setting or a start time.
//!   All replicas share one process. Read settings in the function that creates the state machine.
//! - **A thread-local variable** that matters only after more commands than a cluster executes.
//! - **Threads.** One that the state machine starts reads the real clock and environment, and races
//!   are not explored.
//! - **Growth and slowness.** No seed fails because a command takes long or the state is large.
//! - **Differences between two versions** of your program or its dependencies.
//! - **Data that a [`StateMachine`] stores itself.** No crash affects its files. Implement
//!   [`DurableStateMachine`], and use [`Simulation::durable`].
//! - **Defects in `view`, `resolve`, `privileged_commands` and `enter_new_cluster`,**
//!   which are not called.
//! - **Clocks, variables and the process ID on other targets** than x86-64 and AArch64 with a
//!   dynamically linked glibc. With musl, for example, all replicas read the real values, hash
//!   order does not repeat from the seed, and the test prints a warning. Everything else works.
//!
//! # Effects on the test program
//!
//! - The program defines `clock_gettime`, `getenv`, `fsync` and five other functions of glibc,
//!   which work as usual outside of a state machine. It cannot link another crate that defines
//!   them, such as `madsim`.
//! - A variable that holds a path is replaced too, also `HOME`. Pass its name to
//!   [`Simulation::same_variable`], or the state machine uses a path such as `0`, or its default.
//! - A static that the state machine initializes keeps the simulated value for later tests.
//! - A wait with a timeout inside the state machine ends at another time than requested.
//!
//! # Speed
//!
//! By default, Cargo does not optimize dependencies in tests. Add these lines to the `Cargo.toml`
//! of your workspace:
//!
//! ```toml
//! [profile.dev.package."*"]
//! opt-level = 2
//! ```
//!
//! If the time of a command grows with the state, lower [`Simulation::history_commands_max`].
#![forbid(unsafe_code)]

mod durable;
mod history;
mod host;
mod in_memory;
mod probes;
mod storage;
mod workload;

pub use fastrand::Rng;

use history::Plan;
use host::{Hosts, on_new_thread};
use quorate::durable::DurableStateMachine;
use quorate::{StateMachine, Typed, TypedStateMachine};
use quorate_sim::run_application;
use std::collections::BTreeSet;
use std::fmt::Debug;
use std::io::{self, Write};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::sync::{Arc, Mutex, Once};
use workload::{Create, Decoder, Deployment, Generator, Generators, Machine, Workload};

/// Maximum size of a command or query.
pub const REQUEST_BYTES_MAX: usize = 1024;

/// Maximum number of commands with their replies that a generator receives.
pub const REPLIES_MAX: usize = 16;

/// The environment variable with the only seed to run.
const SEED_VARIABLE: &str = "QUORATE_SEED";

/// A state machine, with generators of its commands and queries.
#[derive(Clone)]
pub struct Simulation {
    machine: Machine,
    workload: Arc<Workload>,
    history_commands_max: usize,
    same_variables: BTreeSet<String>,
}

/// A seed that failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("seed {seed}: {problem}\nRepeat this run with {SEED_VARIABLE}={seed}")]
#[non_exhaustive]
pub struct Violation {
    /// The seed.
    pub seed: u64,
    /// What is wrong, with the slot and the command.
    pub problem: String,
}

impl Simulation {
    /// Tests a typed state machine. `machine` creates the initial state of a replica. The other
    /// arguments return a random command and a random query; they receive the newest acknowledged
    /// commands with their replies.
    pub fn typed<M: TypedStateMachine>(
        machine: impl Fn() -> M + Send + Sync + 'static,
        command: impl Fn(&mut Rng, &[(M::Command, M::Reply)]) -> M::Command + Send + Sync + 'static,
        query: impl Fn(&mut Rng, &[(M::Command, M::Reply)]) -> M::Query + Send + Sync + 'static,
    ) -> Self {
        let encoded = "postcard supports the type of the request";
        // Generated commands contain no secrets, and a failure report needs their contents.
        let show = |bytes: &[u8]| match Typed::<M>::decode_command(bytes) {
            Some(command) => format!("{command:?}"),
            None => quorate_sim::show_bytes(bytes),
        };
        Self::with_generators(
            Machine::in_memory(move || Typed::new(machine()).describe_with(show)),
            Arc::new(move |random, done| {
                Typed::<M>::encode_command(&command(random, done)).expect(encoded).into()
            }),
            Arc::new(move |random, done| {
                Typed::<M>::encode_query(&query(random, done)).expect(encoded).into()
            }),
            |command, reply| {
                Some((Typed::<M>::decode_command(command)?, Typed::<M>::decode_reply(reply).ok()?))
            },
            // The tag of `Typed`, and the variant of an enum.
            2,
        )
    }

    /// Tests a state machine with bytes. The arguments are those of [`Simulation::typed`]. The
    /// first byte of a command counts as its kind.
    pub fn new<S: StateMachine>(
        machine: impl Fn() -> S + Send + Sync + 'static,
        command: impl Fn(&mut Rng, &[(Vec<u8>, Vec<u8>)]) -> Vec<u8> + Send + Sync + 'static,
        query: impl Fn(&mut Rng, &[(Vec<u8>, Vec<u8>)]) -> Vec<u8> + Send + Sync + 'static,
    ) -> Self {
        Self::with_bytes(Machine::in_memory(machine), Arc::new(command), Arc::new(query))
    }

    /// Tests a state machine with its own storage. `open` opens it in a directory, which is empty
    /// at the first start of a replica and must hold all of its files. The generators are those of
    /// [`Simulation::new`]. `examples/sqlite_simulation.rs` is an example.
    ///
    /// Equal states may have different bytes, so replicas are compared by their replies alone.
    /// **The queries must reveal the whole state,** for example with a checksum of each table.
    ///
    /// # What a seed runs
    ///
    /// One replica records a [history](crate#what-a-seed-runs). It commits about 24 times, and
    /// answers 16 queries after each commit. Other replicas replay the history, each with its own
    /// directory under `TMPDIR`, clocks and environment. They must give the same replies.
    ///
    /// | a replica that | finds |
    /// | --- | --- |
    /// | commits at the same slots | a state machine that is not deterministic |
    /// | commits at other slots | a query that misses the open transaction; a commit that changes the state |
    /// | restarts between commits, or after a failed sync in `commit` | changes that survive without their commit; a commit that is not atomic, or loses data or the position; state that is only in memory |
    /// | takes snapshots, and continues | a file that changes before its snapshot is dropped; four failures of `snapshot` or `files` in a row |
    /// | installs these, also with a failed read or sync | a snapshot of another state or without the position; an `install` that leaves old state or the open transaction, or is not atomic |
    ///
    /// A restart is a crash or a stop. A crash keeps the directory as it is while the state machine
    /// is open, like `kill -9`. A stop only drops the state machine. Any error or panic fails the
    /// seed, unless a method returns it after an injected fault.
    ///
    /// No cluster runs. `fsync` and `fdatasync` return at once; the state machine must not abort
    /// the process if one fails.
    ///
    /// # What it cannot find
    ///
    /// The [general limits](crate#what-it-cannot-find) apply, and these:
    ///
    /// - **What only a power failure shows:** a missing sync of a file or a directory, a torn
    ///   write, a wrong order of writes. A crash here keeps everything that was written.
    /// - **A crash inside a method,** except at a sync in `commit` or `install`. Two writes
    ///   without a sync between them appear to be atomic. The method still handles the error, so
    ///   its cleanup can hide a defect. Syncs never fail on other targets than those with glibc,
    ///   on threads of the storage, or through `msync` and `O_SYNC`.
    /// - **The handling of other I/O errors,** such as a full disk or a damaged file.
    /// - **State that no query or reply shows,** and state outside of the directory.
    /// - **The loss of several commits.** With a `syncer`, a sync follows each commit here.
    /// - **Defects with positions above 128 KiB.**
    /// - **Races.** `files` and `install` run on the thread of the commands. A crash copies the
    ///   files one by one, so turn off background threads that change them, such as compaction:
    ///   they can fail a seed although the storage is correct.
    pub fn durable<D: DurableStateMachine>(
        open: impl Fn(&Path) -> io::Result<D> + Send + Sync + 'static,
        command: impl Fn(&mut Rng, &[(Vec<u8>, Vec<u8>)]) -> Vec<u8> + Send + Sync + 'static,
        query: impl Fn(&mut Rng, &[(Vec<u8>, Vec<u8>)]) -> Vec<u8> + Send + Sync + 'static,
    ) -> Self {
        let machine = Machine::Durable(Arc::new(move |directory| Ok(Box::new(open(directory)?))));
        Self::with_bytes(machine, Arc::new(command), Arc::new(query))
    }

    fn with_bytes(
        machine: Machine,
        command: Generator<Vec<u8>, Vec<u8>>,
        query: Generator<Vec<u8>, Vec<u8>>,
    ) -> Self {
        let decode = |command: &[u8], reply: &[u8]| Some((command.to_vec(), reply.to_vec()));
        Self::with_generators(machine, command, query, decode, 1)
    }

    fn with_generators<C: 'static, R: 'static>(
        machine: Machine,
        command: Generator<C, R>,
        query: Generator<C, R>,
        decode: Decoder<C, R>,
        kind_bytes: usize,
    ) -> Self {
        let workload = Workload {
            requests: Box::new(move || {
                let command = Arc::clone(&command);
                let query = Arc::clone(&query);
                Box::new(Generators { command, query, decode, done: Vec::new() })
            }),
            kind_bytes,
        };
        Self {
            machine,
            workload: Arc::new(workload),
            history_commands_max: 100_000,
            same_variables: BTreeSet::new(),
        }
    }

    /// Number of commands in the longest history, by default 100,000. The other histories change in
    /// proportion.
    #[must_use]
    pub fn history_commands_max(mut self, commands: usize) -> Self {
        self.history_commands_max = commands;
        self
    }

    /// All replicas read the real value of this environment variable. Use it for a setting that
    /// your deployment keeps equal everywhere.
    #[must_use]
    pub fn same_variable(mut self, name: impl Into<String>) -> Self {
        self.same_variables.insert(name.into());
        self
    }

    /// Runs the seeds, or only that of the environment variable `QUORATE_SEED`.
    ///
    /// # Panics
    /// At the first seed that fails, with a message that names the seed, the slot and the command.
    #[track_caller]
    pub fn run(&self, seeds: impl IntoIterator<Item = u64>) {
        let outcome = match std::env::var(SEED_VARIABLE) {
            Ok(seed) => self.check_seeds([seed.parse().expect("QUORATE_SEED is a number")], true),
            Err(_) => self.check(seeds),
        };
        if let Err(violation) = outcome {
            panic!("{violation}");
        }
    }

    /// Runs the seeds up to the first one that fails.
    ///
    /// # Errors
    /// The seed that failed.
    ///
    /// # Panics
    /// If there is no seed, a generator panics, or a temporary directory cannot be written.
    pub fn check(&self, seeds: impl IntoIterator<Item = u64>) -> Result<(), Violation> {
        self.check_seeds(seeds, false)
    }

    fn check_seeds(
        &self,
        seeds: impl IntoIterator<Item = u64>,
        trace: bool,
    ) -> Result<(), Violation> {
        let mut seeds = seeds.into_iter().peekable();
        assert!(seeds.peek().is_some(), "the range of seeds is empty");

        warn_of_real_hosts();

        for seed in seeds {
            self.check_seed(seed, trace).map_err(|problem| Violation { seed, problem })?;
        }
        Ok(())
    }

    /// Runs the history and the cluster of a seed.
    fn check_seed(&self, seed: u64, trace: bool) -> Result<(), String> {
        let mut same_variables = self.same_variables.clone();
        loop {
            let hosts = Hosts::new(same_variables.clone());
            let outcome = catch_unwind(AssertUnwindSafe(|| {
                let plan = Plan::new(seed, self.history_commands_max, trace);
                match &self.machine {
                    Machine::InMemory(create) => {
                        in_memory::Replays::check(&self.workload, &**create, &hosts, plan)?;
                        self.check_cluster(create, &hosts, plan)
                    }
                    Machine::Durable(open) => durable::check(&self.workload, &**open, &hosts, plan),
                }
            }));

            // A correct program may panic at an invalid setting. The loop ends, because each
            // repetition replaces fewer variables.
            if let Some(rejected) = hosts.rejected_variable() {
                same_variables.insert(rejected);
                continue;
            }

            let outcome = outcome.unwrap_or_else(|panic| resume_unwind(panic));
            return outcome.map_err(|problem| match hosts.describe_reads() {
                Some(reads) => format!("{problem}\nThe state machine has read {reads}."),
                None => problem,
            });
        }
    }

    fn check_cluster(&self, create: &Arc<Create>, hosts: &Hosts, plan: Plan) -> Result<(), String> {
        let Plan { seed, trace, .. } = plan;
        let deployment = Arc::new(Deployment {
            create: Arc::clone(create),
            hosts: hosts.clone(),
            random: Mutex::new(Rng::with_seed(seed)),
        });
        let run = || run_application(deployment, (self.workload.requests)(), seed, trace);
        let outcome = on_new_thread(seed, run);
        for line in &outcome.trace {
            println!("{line}");
        }
        outcome.violation.map_or(Ok(()), Err)
    }
}

/// Warns once per program if the replicas share the real clock and environment.
fn warn_of_real_hosts() {
    static CHECKED: Once = Once::new();
    CHECKED.call_once(|| {
        if !quorate_interpose::is_available() {
            // The test harness would capture `eprintln!`, and hide it for a test that passes.
            let _ = writeln!(
                io::stderr(),
                "quorate-test: all replicas read the real clock and environment. To give each its \
                 own, test on x86-64 or AArch64 with a dynamically linked glibc"
            );
        }
    });
}

impl Debug for Simulation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Simulation").finish_non_exhaustive()
    }
}
