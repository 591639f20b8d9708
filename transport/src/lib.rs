//! Quorate's transport interface, and the code that all transports share.
//!
//! The [`Transport`] trait defines what a connection between replicas must guarantee (contracts TC1
//! to TC5). Log replication is built on nothing but that contract: the leader writes records into a
//! [`ring`], each replica publishes its vote in a [`row`], and the [`codec`] encodes control
//! messages. If you write your own transport, test it with the [`conformance`] suite.
//!
//! This crate uses neither sockets nor RDMA verbs, and needs only the message types from the
//! consensus crate.
//!
//! # Features
//! - `serde` implements `Serialize` and `Deserialize` for the types in a replica's status.
#![forbid(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod address;
pub mod codec;
pub mod conformance;
mod contract;
pub mod integrity;
pub mod measure;
mod member_addresses;
pub mod region;
pub mod ring;
pub mod row;
mod wire_version;

pub use address::{AddressError, HostPort};
pub use contract::{
    Channel, Event, Level, LinkStatus, OpNumber, PeerError, PostError, RegionError, RegionId,
    Signaling, Transport, Wake,
};
pub use member_addresses::{AddressConflict, check_member_addresses, check_member_list};
pub use quorate_consensus::Incarnation;
pub use quorate_ffi::pool::{Buffer, BufferPool};
pub use wire_version::{WIRE_VERSIONS, WireVersions};
