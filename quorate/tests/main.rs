//! Tests of the library as an application uses it.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod addresses;
mod admin;
mod applications;
mod client;
mod client_cluster;
mod client_promises;
mod client_secrets;
mod events;
mod faults;
#[cfg(feature = "typed")]
mod formats;
mod front_end;
mod health;
mod init;
mod lifecycle;
mod optional_methods;
mod panic;
mod passive;
mod recovery;
mod replacements;
#[cfg(feature = "typed")]
mod replay;
mod sessions;
mod stops;
mod storage;
mod tcp;
#[cfg(feature = "tls")]
mod tls;
mod transports;
#[cfg(feature = "typed")]
mod typed;
#[cfg(feature = "typed")]
mod upgrade;
mod venue;
mod versions;

/// Creates the cluster through `replica` once all members are running, unless it already exists.
fn init(replica: &quorate::Replica) {
    quorate_rig::init(&replica.handle());
}
