//! Deterministic simulation testing for your state machine.
//!
//! This crate runs your state machine in simulated clusters that suffer crashes, restarts, network
//! partitions, lost disks, membership changes and wrong clocks. Everything is derived from a seed,
//! so you can reproduce any failure exactly.
//!
//! ```
//! use quorate::{TypedContext, TypedStateMachine};
//! use quorate_test::{Rng, Simulation};
//! use serde::{Deserialize, Serialize};
//!
//! /// The holder's token, if the lock is held.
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
//! You supply generators for commands and queries. Each receives a random number generator and
//! `done`, which holds up to [`REPLIES_MAX`] recently acknowledged commands with their replies,
//! newest last. Take tokens, leases and IDs from `done`, because a random number would never match
//! a real one. Don't assume that a generated command is applied, since it may be lost or discarded.
//!
//! If your state machine has its own storage, see [`Simulation::durable`].
//!
//! # Sessions and events
//!
//! [`Simulation::sessions`] sends the commands through named sessions that are closed, fenced and
//! left to expire. [`Simulation::subscribe`] adds subscribers. An
//! [invariant](Simulation::invariant) compares the state with the open sessions and the events:
//!
//! ```
//! use quorate::session::{Ended, SessionInfo};
//! use quorate::{TypedContext, TypedStateMachine};
//! use quorate_test::Simulation;
//! use serde::{Deserialize, Serialize};
//!
//! /// The ID of the session that leads.
//! #[derive(Clone, Default, Serialize, Deserialize)]
//! struct Election(Option<u64>);
//!
//! impl TypedStateMachine for Election {
//!     type Command = ();
//!     type Reply = ();
//!     type Query = ();
//!     type Answer = Option<u64>;
//!
//!     fn apply(&mut self, context: &TypedContext<Self>, (): ()) {
//!         if let (None, Some(session)) = (self.0, context.session()) {
//!             self.0 = Some(session.id());
//!             context.emit("leader", &self.0);
//!         }
//!     }
//!     fn query(&self, _: &TypedContext<Self>, (): ()) -> Option<u64> {
//!         self.0
//!     }
//!     fn session_ended(
//!         &mut self,
//!         context: &TypedContext<Self>,
//!         session: &SessionInfo,
//!         _: Ended,
//!     ) -> std::io::Result<()> {
//!         if self.0.take_if(|id| *id == session.id()).is_some() {
//!             context.emit("leader", &self.0);
//!         }
//!         Ok(())
//!     }
//! }
//!
//! Simulation::typed(Election::default, |_, _| (), |_, _| ())
//!     .sessions(["east", "west"])
//!     .subscribe(["leader"])
//!     .invariant(|observed| {
//!         let Election(leader) = observed.state();
//!         assert!(leader.is_none_or(|id| observed.sessions().iter().any(|it| it.id() == id)));
//!         assert_eq!(observed.typed_events::<Option<u64>>("leader").pop().flatten(), leader);
//!     })
//!     .run(0..2);
//! ```
//!
//! # What a seed runs
//!
//! 1. **A history.** One replica executes a long sequence of commands. Two others replay it, and
//!    one of those keeps restarting from checkpoints. Replicated time jumps ahead by up to 40 days
//!    at once. In half of the seeds, some kinds of commands become rare for a while, so that the
//!    state grows or drains. A history normally has 500 commands, but it has 5,000 if the seed ends
//!    in 7, 20,000 if it ends in 2, and 100,000 if it ends in 42. It starts with the oldest of
//!    your [versions](StateMachine::versions), and activates the others along the way.
//! 2. **A cluster** of 1 to 7 replicas that executes up to several hundred commands. It runs
//!    Quorate's production code with a simulated clock, network and disks, and injects faults into
//!    them.
//!
//! Each replica has its own wall clock (off by up to ten years), monotonic clock, environment
//! variables, process ID and random bytes. Inside your state machine and the function that creates
//! it, `SystemTime::now`, `Instant::now`, `std::env::var` and `std::process::id` return these
//! simulated values. It is fine to read them, for example to write a log line.
//!
//! A seed fails if any of the following happens:
//!
//! - Two replicas reply differently to a command, or end up in different states. They apply the
//!   command at different times, and some do so after restarting from the log or from a checkpoint.
//! - Two replicas emit different events, or keep or end different sessions.
//! - An [invariant](Simulation::invariant) panics.
//! - The commands of a session don't take effect as an unbroken prefix, or a subscriber misses or
//!   repeats an event.
//! - Restoring a checkpoint doesn't reproduce the state that it was taken from.
//! - Two replicas in the same state give different answers to a query.
//! - A query changes the state.
//! - A deadline never fires, because `next_deadline_ms` omits it or `advance` never removes it.
//! - The requests are not linearizable: an acknowledged command is missing, was applied twice, or
//!   is not visible to a later query.
//! - The state machine panics. This means that you can check invariants with assertions in `apply`.
//! - The cluster doesn't recover once the faults stop.
//!
//! The failure message includes the seed, the slot and the command. To reproduce it, run
//! `QUORATE_SEED=17 cargo test NAME`, which runs only that seed and prints every event. A seed
//! always produces the same faults, clocks and hash order. Only memory addresses and your own
//! statics can differ between runs.
//!
//! # What it cannot find
//!
//! - **A wrong reply that every replica agrees on.** Use assertions to check your invariants.
//! - **Anything that your generators never reach,** such as a rare value, a request larger than
//!   [`REQUEST_BYTES_MAX`], or a bug that takes more commands than
//!   [`Simulation::history_commands_max`]. A history also ends once its replies, events and
//!   checkpoints add up to 64 MiB.
//! - **Bugs in `view` and `enter_new_cluster`.** These methods are never called.
//! - **Dependence on other properties of the host:** files, the working directory, the network, the
//!   host name, the number of cores, the CPU type and its time stamp counter, `std::env::vars`, and
//!   system calls that bypass the C library.
//! - **An environment variable that only matters when it has one particular value.** A simulated
//!   variable is a number, `true`, `false` or unset. If the state machine panics after reading one,
//!   the seed is run again with the real value. `RUST_*`, `CARGO_*`, `TMPDIR` and the variables
//!   that configure the dynamic loader and allocators always have their real values.
//! - **A static that is initialized once,** such as a `LazyLock` that holds a setting or a start
//!   time. All replicas share one process, so they all see the same value. Read your settings in
//!   the function that creates the state machine instead.
//! - **A thread-local variable** that only matters after more commands than a cluster executes.
//! - **Bugs in threads that the state machine spawns.** They see the real clock and environment,
//!   and the simulation doesn't explore races.
//! - **Performance problems.** A seed never fails because a command is slow or the state is large.
//! - **Differences between two releases** of your application or its dependencies.
//! - **Bugs in data that a [`StateMachine`] stores on its own.** Simulated crashes don't affect its
//!   files. Implement [`DurableStateMachine`] and use [`Simulation::durable`] instead.
//! - **Dependence on clocks, variables and the process ID on unsupported targets.** Simulating them
//!   requires x86-64 or AArch64 with a dynamically linked glibc. With musl, for example, all
//!   replicas see the real values, hash order is not reproducible, and the test prints a warning.
//!   Everything else still works.
//!
//! # Effects on your test binary
//!
//! - This crate overrides `clock_gettime`, `getenv`, `fsync` and five other glibc functions. They
//!   behave normally outside a state machine, but you cannot link another crate that also overrides
//!   them, such as `madsim`.
//! - Variables that hold paths are simulated too, including `HOME`. Pass their names to
//!   [`Simulation::same_variable`], or your state machine will use a path like `0` or fall back to
//!   its default.
//! - If the state machine initializes a static from a simulated value, later tests see that value
//!   too.
//! - A timed wait inside the state machine may be shorter or longer than you asked for.
//!
//! # Speed
//!
//! By default, Cargo doesn't optimize dependencies in tests. To speed up the simulation, add these
//! lines to your workspace's `Cargo.toml`:
//!
//! ```toml
//! [profile.dev.package."*"]
//! opt-level = 2
//! ```
//!
//! If commands get slower as the state grows, lower [`Simulation::history_commands_max`].
#![forbid(unsafe_code)]

mod durable;
mod history;
mod host;
mod in_memory;
mod observed;
mod probes;
mod sessions;
mod storage;
mod workload;

pub use fastrand::Rng;
pub use observed::Observed;

use history::Plan;
use host::{Hosts, on_new_thread};
use quorate::durable::DurableStateMachine;
use quorate::{Describer, StateMachine, Typed, TypedStateMachine};
use quorate_simulator::run_application;
use std::collections::BTreeSet;
use std::fmt::Debug;
use std::io::{self, Write};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::sync::{Arc, Mutex, Once};
use workload::{Create, Decoder, Deployment, Generator, Generators, Machine, Workload};

/// The maximum size of a generated command or query, in bytes.
pub const REQUEST_BYTES_MAX: usize = 1024;

/// The maximum number of recent commands and replies that a generator receives.
pub const REPLIES_MAX: usize = 16;

/// The environment variable that selects a single seed to run.
const SEED_VARIABLE: &str = "QUORATE_SEED";

/// A state machine to test, together with generators for its commands and queries.
///
/// See the [crate documentation](crate) for an example.
#[derive(Clone)]
pub struct Simulation {
    machine: Machine,
    workload: Workload,
    history_commands_max: usize,
    describe: Describer,
    same_variables: BTreeSet<String>,
}

/// The error returned when a seed fails.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("seed {seed}: {problem}\nReproduce this run with {SEED_VARIABLE}={seed}")]
#[non_exhaustive]
pub struct Violation {
    /// The seed that failed.
    pub seed: u64,
    /// A description of what went wrong, including the slot and the command.
    pub problem: String,
}

impl Simulation {
    /// Creates a simulation for a typed state machine.
    ///
    /// `machine` returns a replica's initial state. The other two arguments generate a random
    /// command and a random query. Both receive a random number generator and the most recently
    /// acknowledged commands with their replies.
    pub fn typed<M: TypedStateMachine>(
        machine: impl Fn() -> M + Send + Sync + 'static,
        command: impl Fn(&mut Rng, &[(M::Command, M::Reply)]) -> M::Command + Send + Sync + 'static,
        query: impl Fn(&mut Rng, &[(M::Command, M::Reply)]) -> M::Query + Send + Sync + 'static,
    ) -> Self {
        let encoded = "a generated request can be encoded";
        // Generated commands contain no secrets, and a failure report needs their contents.
        let show = |bytes: &[u8]| match Typed::<M>::decode_command(bytes) {
            Some(command) => format!("{command:?}"),
            None => quorate_simulator::show_bytes(bytes),
        };
        Self::with_generators(
            Machine::in_memory(move || Typed::new(machine())),
            Arc::new(move |random, done| {
                Typed::<M>::encode_command(&command(random, done)).expect(encoded).into()
            }),
            Arc::new(move |random, done| {
                Typed::<M>::encode_query(&query(random, done)).expect(encoded).into()
            }),
            |command, reply| {
                Some((Typed::<M>::decode_command(command)?, Typed::<M>::decode_reply(reply).ok()?))
            },
            // One byte for the tag that `Typed` adds, and one for the enum variant.
            2,
        )
        .describer(show)
    }

    /// Creates a simulation for a state machine that works with raw bytes.
    ///
    /// The arguments are the same as for [`Simulation::typed`]. When the simulation varies the mix
    /// of commands, it treats a command's first byte as its kind.
    pub fn new<S: StateMachine>(
        machine: impl Fn() -> S + Send + Sync + 'static,
        command: impl Fn(&mut Rng, &[(Vec<u8>, Vec<u8>)]) -> Vec<u8> + Send + Sync + 'static,
        query: impl Fn(&mut Rng, &[(Vec<u8>, Vec<u8>)]) -> Vec<u8> + Send + Sync + 'static,
    ) -> Self {
        Self::with_bytes(Machine::in_memory(machine), Arc::new(command), Arc::new(query))
    }

    /// Creates a simulation for a state machine that has its own storage.
    ///
    /// `open` opens the state machine in the given directory, which is empty when a replica first
    /// starts. All of the state machine's files must be inside it. The generators are the same as
    /// for [`Simulation::new`]. See `examples/sqlite_simulation.rs` for an example.
    ///
    /// Two databases with the same contents can differ byte for byte, so replicas are compared only
    /// by their replies. **Your queries must therefore reveal the whole state,** for example by
    /// returning a checksum of each table.
    ///
    /// # What a seed runs
    ///
    /// One replica records a [history](crate#what-a-seed-runs), in which it commits about 24 times
    /// and answers 16 queries after each commit. Other replicas then replay that history and must
    /// give the same replies. Each has its own clocks, environment and directory under `TMPDIR`,
    /// and each looks for a different kind of bug:
    ///
    /// - Committing at the same slots finds nondeterminism.
    /// - Committing at different slots finds queries that don't see the open transaction, and
    ///   commits that change the state.
    /// - Restarting between commits, or after a failed fsync in `commit`, finds uncommitted changes
    ///   that survive, commits that are not atomic or that lose data or the position, and state
    ///   that is kept only in memory.
    /// - Taking snapshots while commands continue finds files that change before their snapshot is
    ///   dropped. The seed also fails if `snapshot` or `files` fails four times in a row.
    /// - Installing those snapshots, sometimes with a failed read or fsync, finds snapshots that
    ///   have the wrong state or lack the position. It also finds an `install` that is not atomic,
    ///   or that leaves old state or the open transaction behind.
    ///
    /// A restart follows either a crash or a clean stop. A crash preserves the directory as it was
    /// while the state machine was still open, like `kill -9`. A clean stop just drops the state
    /// machine. Any error or panic fails the seed, except for an error that a method returns after
    /// an injected fault.
    ///
    /// This mode doesn't simulate a cluster. `fsync` and `fdatasync` return immediately, and your
    /// state machine must not abort the process when one of them fails.
    ///
    /// # What it cannot find
    ///
    /// In addition to the [general limitations](crate#what-it-cannot-find), this mode cannot find:
    ///
    /// - **Bugs that need a power failure,** such as a missing fsync of a file or directory, a torn
    ///   write, or writes in the wrong order. A simulated crash keeps everything that was written.
    /// - **Bugs that need a crash in the middle of a method,** except at an fsync in `commit` or
    ///   `install`. Two writes with no fsync between them look atomic. The method also gets to
    ///   handle the injected error, so its cleanup can hide a bug. Failures are only injected on
    ///   glibc targets, and never on the storage's own threads or into `msync` and `O_SYNC` writes.
    /// - **Bugs in handling other I/O errors,** such as a full disk or a corrupt file.
    /// - **State that no query or reply reveals,** and state outside the directory.
    /// - **Bugs that need several commits to be lost.** If you have a `syncer`, the simulation runs
    ///   it after every commit.
    /// - **Bugs with positions larger than 128 KiB.**
    /// - **Races.** `files` and `install` run on the same thread as commands. A simulated crash
    ///   copies the files one at a time, so disable background threads that modify them, such as
    ///   compaction. They can fail a seed even though your storage is correct.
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
            requests: Arc::new(move || {
                let command = Arc::clone(&command);
                let query = Arc::clone(&query);
                Box::new(Generators { command, query, decode, done: Vec::new() })
            }),
            kind_bytes,
            session_names: Vec::new(),
            topics: Vec::new(),
            invariants: Vec::new(),
        };
        Self {
            machine,
            workload,
            history_commands_max: 100_000,
            describe: quorate_simulator::show_bytes,
            same_variables: BTreeSet::new(),
        }
    }

    /// Lets clients send most commands through [named sessions](quorate::Session) with these
    /// names. They close their sessions, die and leave them to expire, and fence each other.
    ///
    /// About a tenth of the commands still come from outside a session, as any client can send
    /// such commands. Some sessions have a made-up principal, and the others have none.
    ///
    /// # Panics
    /// Panics if a name is empty or has more than 256 bytes.
    #[must_use]
    pub fn sessions(mut self, names: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.workload.session_names.extend(names.into_iter().map(Into::into));
        for name in &self.workload.session_names {
            assert!((1..=256).contains(&name.len()), "a session's name needs 1 to 256 bytes");
        }
        self
    }

    /// Adds subscribers of these topics to the simulated cluster. They stall, restart, and resume
    /// from their stored positions on other replicas. Each must receive every event once and in
    /// order, unless it is rightly told that it has fallen too far behind.
    ///
    /// The events of all topics are compared between replicas, with or without subscribers.
    #[must_use]
    pub fn subscribe(mut self, topics: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.workload.topics.extend(topics.into_iter().map(Into::into));
        self
    }

    /// Adds a check that panics if the state, the open sessions and the events so far don't agree.
    /// See the [crate documentation](crate#sessions-and-events) for an example.
    ///
    /// It runs on the replica that records a history: after each of the first 1,000 slots, and then
    /// after each checkpoint or commit.
    #[must_use]
    pub fn invariant(mut self, check: impl Fn(&Observed<'_>) + Send + Sync + 'static) -> Self {
        self.workload.invariants.push(Arc::new(check));
        self
    }

    /// Sets the number of commands in the longest history. The default is 100,000, and shorter
    /// histories are scaled proportionally.
    #[must_use]
    pub fn history_commands_max(mut self, commands: usize) -> Self {
        self.history_commands_max = commands;
        self
    }

    /// Sets how a failure report shows a command. By default it shows a typed command's `Debug`
    /// output, and the first bytes of any other command.
    #[must_use]
    pub fn describer(mut self, describe: Describer) -> Self {
        self.describe = describe;
        self
    }

    /// Lets all replicas read the real value of this environment variable. Use it for a setting
    /// that your deployment keeps the same everywhere.
    #[must_use]
    pub fn same_variable(mut self, name: impl Into<String>) -> Self {
        self.same_variables.insert(name.into());
        self
    }

    /// Runs the given seeds. If the `QUORATE_SEED` environment variable is set, runs only that
    /// seed.
    ///
    /// # Panics
    /// Panics at the first seed that fails. The message includes the seed, the slot and the
    /// command.
    #[track_caller]
    pub fn run(&self, seeds: impl IntoIterator<Item = u64>) {
        let outcome = match std::env::var(SEED_VARIABLE) {
            Ok(seed) => {
                self.check_seeds([seed.parse().expect("QUORATE_SEED must be a number")], true)
            }
            Err(_) => self.check(seeds),
        };
        if let Err(violation) = outcome {
            panic!("{violation}");
        }
    }

    /// Like [`Simulation::run`], but returns the first failure instead of panicking.
    ///
    /// # Errors
    /// Returns a [`Violation`] for the first seed that fails.
    ///
    /// # Panics
    /// Panics if `seeds` is empty, a generator panics, or a temporary directory cannot be written.
    pub fn check(&self, seeds: impl IntoIterator<Item = u64>) -> Result<(), Violation> {
        self.check_seeds(seeds, false)
    }

    fn check_seeds(
        &self,
        seeds: impl IntoIterator<Item = u64>,
        trace: bool,
    ) -> Result<(), Violation> {
        let mut seeds = seeds.into_iter().peekable();
        assert!(seeds.peek().is_some(), "the range of seeds is empty: pass at least one seed");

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
                let plan = Plan::new(seed, self.history_commands_max, trace, self.describe);
                match &self.machine {
                    Machine::InMemory(create) => {
                        in_memory::Replays::check(&self.workload, &**create, &hosts, plan)?;
                        self.check_cluster(create, &hosts, plan)
                    }
                    Machine::Durable(open) => durable::check(&self.workload, &**open, &hosts, plan),
                }
            }));

            // A correct application may panic on an invalid setting, so retry with the real value.
            // The loop terminates because each retry simulates fewer variables.
            if let Some(rejected) = hosts.rejected_variable() {
                same_variables.insert(rejected);
                continue;
            }

            let outcome = outcome.unwrap_or_else(|panic| resume_unwind(panic));
            return outcome.map_err(|problem| match hosts.describe_reads() {
                Some(reads) => format!(
                    "{problem}\nThe state machine has read {reads}. Such values differ between \
                     replicas, so they must not affect the state or the replies."
                ),
                None => problem,
            });
        }
    }

    fn check_cluster(&self, create: &Arc<Create>, hosts: &Hosts, plan: Plan) -> Result<(), String> {
        let Plan { seed, trace, .. } = plan;
        let deployment = Arc::new(Deployment {
            create: Arc::clone(create),
            workload: self.workload.clone(),
            hosts: hosts.clone(),
            describe: self.describe,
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

/// Warns once per process if the replicas share the real clock and environment.
fn warn_of_real_hosts() {
    static CHECKED: Once = Once::new();
    CHECKED.call_once(|| {
        if !quorate_interpose::is_available() {
            // The test harness would capture `eprintln!` and hide it if the test passes.
            let _ = writeln!(
                io::stderr(),
                "quorate-test: all replicas read the real clock and environment on this target, \
                 so bugs that depend on them may go unnoticed. To simulate them, test on x86-64 \
                 or AArch64 with a dynamically linked glibc"
            );
        }
    });
}

impl Debug for Simulation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Simulation").finish_non_exhaustive()
    }
}
