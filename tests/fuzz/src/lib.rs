//! Fuzz targets for every parser of untrusted bytes in Quorate.
//!
//! A target is a function that takes arbitrary bytes and must never panic. Most targets also check
//! the result. For example, a decoded message must encode to the same bytes, a ring must return
//! only records that were sent, and a corrupt log must still return its intact entries. Checksummed
//! data is fuzzed both as it is and with the checksum recomputed, so that the fuzzer gets past the
//! check.
//!
//! There are two drivers. `bounded` runs the targets for a limited time on stable Rust, and
//! `guided` runs them under libFuzzer with coverage guidance. See `tests/fuzz/README.md`.
#![forbid(unsafe_code)]

mod admin;
mod checkpoint;
mod client;
mod config;
mod consensus;
mod input;
mod kv;
mod log;
mod medium;
mod mutate;
mod preamble;
mod rdma_stream;
mod regions;
mod resp;
mod tcp;
mod wire;

pub use admin::admin_port;
pub use checkpoint::checkpoint;
pub use client::{client_replies, client_requests};
pub use config::config;
pub use consensus::{batch_groups, bootstrap_record};
pub use input::{Input, put_piece};
pub use kv::{kv_command, kv_restore, kv_store};
pub use log::{log_forged, log_recovery};
pub use mutate::Mutator;
pub use preamble::checkpoint_image;
pub use rdma_stream::rdma_stream;
pub use regions::{ring_reader, row_reader};
pub use resp::{resp_parser, resp_session};
pub use tcp::{tcp_greeting, tcp_stream};
pub use wire::wire_message;

/// A fuzz target with its parameters for the bounded driver.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// Name of the function and of its directory in `corpus/`.
    pub name: &'static str,
    /// The target. Panics on a finding.
    pub run: fn(&[u8]),
    /// Built-in inputs to mutate.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// Maximum memory of one execution in bytes. Exceeding it is a finding.
    pub allocation_max: u64,
}

const MIB: u64 = 1 << 20;

/// All targets.
pub const TARGETS: [Target; 21] = [
    Target { name: "wire_message", run: wire_message, seeds: wire::seeds, allocation_max: MIB },
    Target {
        name: "ring_reader",
        run: ring_reader,
        seeds: regions::ring_seeds,
        allocation_max: 4 * MIB,
    },
    Target { name: "row_reader", run: row_reader, seeds: regions::row_seeds, allocation_max: MIB },
    // A frame may announce a message of 32 MiB, whose buffer is allocated before the message
    // arrives.
    Target {
        name: "tcp_stream",
        run: tcp_stream,
        seeds: tcp::stream_seeds,
        allocation_max: 80 * MIB,
    },
    Target {
        name: "tcp_greeting",
        run: tcp_greeting,
        seeds: tcp::greeting_seeds,
        allocation_max: MIB,
    },
    Target {
        name: "rdma_stream",
        run: rdma_stream,
        seeds: rdma_stream::seeds,
        allocation_max: MIB,
    },
    Target { name: "admin_port", run: admin_port, seeds: admin::seeds, allocation_max: 64 * MIB },
    Target {
        name: "client_requests",
        run: client_requests,
        seeds: client::request_seeds,
        allocation_max: 4 * MIB,
    },
    Target {
        name: "client_replies",
        run: client_replies,
        seeds: client::reply_seeds,
        allocation_max: 4 * MIB,
    },
    Target { name: "resp_parser", run: resp_parser, seeds: resp::seeds, allocation_max: 2 * MIB },
    Target {
        name: "resp_session",
        run: resp_session,
        seeds: resp::seeds,
        allocation_max: 64 * MIB,
    },
    Target { name: "kv_command", run: kv_command, seeds: kv::command_seeds, allocation_max: MIB },
    Target { name: "kv_store", run: kv_store, seeds: kv::store_seeds, allocation_max: 64 * MIB },
    Target {
        name: "kv_restore",
        run: kv_restore,
        seeds: kv::restore_seeds,
        allocation_max: 16 * MIB,
    },
    Target {
        name: "batch_groups",
        run: batch_groups,
        seeds: consensus::group_seeds,
        allocation_max: MIB,
    },
    Target {
        name: "bootstrap_record",
        run: bootstrap_record,
        seeds: consensus::bootstrap_record_seeds,
        allocation_max: MIB,
    },
    Target {
        name: "log_recovery",
        run: log_recovery,
        seeds: log::recovery_seeds,
        allocation_max: 64 * MIB,
    },
    Target {
        name: "log_forged",
        run: log_forged,
        seeds: log::forged_seeds,
        allocation_max: 64 * MIB,
    },
    // Up to three blocks, which are written, read, sent and received.
    Target {
        name: "checkpoint",
        run: checkpoint,
        seeds: checkpoint::seeds,
        allocation_max: 64 * MIB,
    },
    Target {
        name: "checkpoint_image",
        run: checkpoint_image,
        seeds: preamble::seeds,
        allocation_max: 16 * MIB,
    },
    Target { name: "config", run: config, seeds: config::seeds, allocation_max: 4 * MIB },
];
