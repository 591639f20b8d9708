//! Deterministic simulation of whole clusters: the product's code on simulated time, network,
//! clocks and disks.
//!
//! [`run`] derives everything from one seed: the cluster size, timers and limits, the behavior of
//! network and disks (`shape.rs`), the faults (`plan.rs`) and the client requests. One thread steps
//! real [`quorate_replica::Node`]s with real logs. The same seed gives the same trace, byte for
//! byte.
//!
//! A run has two phases. In the *safety* phase any fault may occur, and the invariants
//! (`checks.rs`) must hold after each turn of each replica. In the *liveness* phase a *core* is
//! healed, at least a quorum of the replicas with intact disks, and the others remain broken.
//! Within bounded time the core must elect a leader, acknowledge a write at each of its replicas,
//! reach equal states, and keep its leader. At the end, no acknowledged write may be missing, no
//! rejected write may have taken effect, and the history must be linearizable.
//!
//! Faults that destroy durable data are limited by `docs/guarantees.md`, and by nothing else
//! (`budget.rs`). Every run ends with a cluster that serves: the operator replaces lost disks and
//! rebuilds a corrupted state (`healing.rs`), and after the loss of a majority (`disaster.rs`) it
//! recovers the cluster or restores a backup (`backup.rs`, `successor.rs`).
//!
//! In a third of the runs an operator changes the members (`operator.rs`). Each slot must be chosen
//! by the configuration that decides it (`members.rs`), and the core is a quorum of every
//! configuration that may still decide a slot. In 30 % of the runs there are remote clients, the
//! library's own (`remote.rs`).
//!
//! [`run_application`] runs an application's state machine beside the simulator's own
//! (`application.rs`). In a tenth of the runs, that is the server's key-value store
//! (`store.rs`). In a fifth of all runs some tasks of the state machine last across turns, as they
//! do when the standby thread takes over (`tasks.rs`).
//!
//! [`RunKind::Overload`] limits the rates of disks, links and state machines, and offers more than
//! they take (`overload.rs`).
//!
//! [`RunKind::Shards`] runs three hosts with many shards each, in a smaller world (`shards`).
//!
//! [`Cluster`] lends the replicas, the network and the disks to the simulation of the server.
//!
//! The simulator cannot find defects of the real transports and media, of threads, or of anything
//! that depends on real time.
#![forbid(unsafe_code)]

mod application;
mod backup;
mod budget;
mod checks;
mod clients;
mod cluster;
mod coverage;
mod disaster;
mod event;
mod expiry;
mod faults;
mod focus;
mod front_end;
mod healing;
mod init;
mod limits;
mod machine;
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
mod seeds;
mod service;
mod shape;
mod shards;
mod shrink;
mod spy;
mod storage_faults;
#[cfg(feature = "store")]
mod store;
mod successor;
mod tasks;
mod trace;
mod transport;
mod workers;
mod world;

pub use application::{Application, Requests, attempt, serialize, show_bytes};
pub use cluster::{Cluster, Machines, Outage};
pub use coverage::{Coverage, CoveredBy, Row};
pub use focus::Focus;
pub use quorate_consensus::buggify::Point;
pub use quorate_replica::StateMachine;
pub use run::{Outcome, Remedy, RunKind, run, run_application, run_as, run_disaster, run_recorded};
pub use seeds::{InvalidSeeds, parse_seeds};
pub use shrink::shrink;
