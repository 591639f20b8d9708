//! The transport interface of Quorate, and the parts that all transports share.
//!
//! [`Transport`] defines the contract of a link (TC1 to TC5). The data structures of log shipping,
//! [`ring`] and [`row`], and the [`codec`] of the control channel only use this contract.
//! [`conformance`] is the test suite for implementations.
//!
//! This crate uses neither sockets nor verbs. Of the consensus protocol it only uses the message
//! types.
#![forbid(unsafe_code)]

pub mod codec;
pub mod conformance;
mod contract;
pub mod integrity;
pub mod measure;
pub mod region;
pub mod ring;
pub mod row;

pub use contract::{
    Channel, Event, Level, LinkStatus, OpNumber, PeerError, PostError, RegionError, RegionId,
    Signaling, Transport, Wake,
};
pub use quorate_consensus::Incarnation;
pub use quorate_ffi::pool::{Buffer, BufferPool};
