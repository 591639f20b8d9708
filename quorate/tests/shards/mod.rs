//! Many replicas in one process.

mod builder;
mod hosts;
mod members;
mod runner;
mod tcp;
