//! Many replicas in one process.

mod builder;
#[cfg(feature = "client")]
mod clients;
mod hosts;
mod members;
mod runner;
mod scheduling;
mod tcp;
