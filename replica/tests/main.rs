//! Integration tests that run replicas either on real threads or on a simulated clock.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod batches;
mod bootstrap;
mod busy_application;
mod checkpoint;
mod cluster;
mod commit_notice;
mod disk;
mod divergence;
mod falling_behind;
mod large_values;
mod new_leader;
mod outage;
mod passive;
mod paused;
mod recovery;
mod removal;
mod replies;
mod runner;
mod stuck_peer;
mod threads;
mod time;
mod unequal;
mod unidentified_peer;
