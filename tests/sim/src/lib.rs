//! Deterministic simulation of whole clusters. It runs Quorate's production code with simulated
//! time, network, clocks and disks.
//!
//! [`Simulator::run`] derives everything from one seed: the cluster size, timers and limits, how
//! the network and disks behave (`shape.rs`), the faults (`plan.rs`) and the client requests. A
//! single thread steps real [`quorate_replica::Node`]s with real logs, so the same seed always
//! produces the same trace, byte for byte.
//!
//! # Phases of a run
//!
//! In the safety phase, any fault may occur, and the invariants (`checks.rs`) must hold after every
//! event loop iteration ("turn") of every replica.
//!
//! In the liveness phase, we heal a subset of the replicas that we call the core, and leave the
//! others broken. The core is at least a quorum of the replicas with intact disks. Within a bounded
//! time, it must elect a leader, acknowledge a write at each of its replicas, converge on the same
//! state, and keep its leader. At the end, no acknowledged write may be missing, no rejected write
//! may have taken effect, and the history must be linearizable.
//!
//! Faults that destroy durable data are limited only by what `docs/reference/guarantees.md`
//! promises to survive (`budget.rs`). Every run ends with a working cluster. A simulated operator
//! replaces lost disks and rebuilds corrupted state (`healing.rs`). If a majority was lost
//! (`disaster.rs`), the operator recovers the cluster or restores a backup (`backup.rs`,
//! `successor.rs`).
//!
//! # Variations
//!
//! - In a third of the runs, the operator changes the membership (`operator.rs`). Each slot must be
//!   chosen by the configuration that is responsible for it (`members.rs`), and the core then
//!   includes a quorum of every configuration that may still decide a slot.
//! - 30 % of the runs have remote clients, which use the library's real client code (`remote.rs`).
//!   Two thirds of those have named sessions and subscribers (`journal.rs`, `subscriber.rs`).
//! - [`run_application`] runs an application's state machine alongside the simulator's own
//!   (`application.rs`). A tenth of the runs do this with the simulator's [`Store`], if it has one.
//! - In a fifth of the runs, some state machine tasks span several turns, as they do when the
//!   standby thread takes over (`tasks.rs`).
//! - In a fifth of the runs, the state machine's callbacks are slow (`callbacks.rs`), and the
//!   operator does routine maintenance on the healed cluster (`maintenance.rs`).
//! - [`RunKind::Overload`] limits the throughput of disks, links and state machines, and offers
//!   more load than they can handle (`overload.rs`).
//! - [`RunKind::Shards`] runs three hosts with many shards each, in a simpler world (`shards`).
//! - [`Cluster`] exposes the replicas, network and disks to the server's simulator.
//!
//! # Limitations
//!
//! The simulator cannot find bugs in the real transports or storage backends, in threading, or in
//! anything that depends on real time.
#![forbid(unsafe_code)]

mod application;
mod backup;
mod budget;
mod callbacks;
mod checks;
mod clients;
mod cluster;
mod copies;
mod coverage;
mod disaster;
mod effects;
mod elections;
mod event;
mod expiry;
mod faults;
mod focus;
mod front_end;
mod healing;
mod init;
mod journal;
mod limits;
mod machine;
mod maintenance;
mod medium;
mod members;
mod network;
mod operator;
mod overload;
mod passive;
mod plan;
mod process;
mod random;
mod remote;
mod restart;
mod run;
mod schedule;
mod seeds;
mod service;
mod shape;
mod shards;
mod shrink;
mod spy;
mod storage_faults;
mod subscriber;
mod successor;
mod tasks;
mod trace;
mod transport;
mod upgrades;
mod workers;
mod world;

pub use application::{Application, Requests, attempt, serialize, show_bytes};
pub use cluster::{Cluster, Machines, Outage};
pub use coverage::{Counts, Coverage, CoveredBy, Scenario};
pub use focus::Focus;
pub use quorate_consensus::buggify::Point;
pub use quorate_replica::AnyStateMachine;
pub use random::Random;
pub use run::{Outcome, Remedy, RunKind, Simulator, Store, run_application};
pub use seeds::{InvalidSeeds, parse_seeds};
