//! Tests of replicas on real threads and on the clock of a test.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod bootstrap;
mod busy_application;
mod checkpoint;
mod cluster;
mod commit_notice;
mod disk;
mod divergence;
mod large_values;
mod new_leader;
mod passive;
mod paused;
mod recovery;
mod removal;
mod replies;
mod stranger;
mod threads;
mod time;
mod unequal;
