//! Connection setup: selecting a device, the handshake over TCP, and the probes that test a new
//! connection.

pub(crate) mod adapter;
pub(crate) mod channel_setup;
pub(crate) mod end;
pub(crate) mod error;
pub(crate) mod handshake;
pub(crate) mod hardware;
pub(crate) mod negotiation;
pub(crate) mod paths;
pub(crate) mod probe;
pub(crate) mod reaper;
pub(crate) mod routing;
pub(crate) mod selection;
pub(crate) mod tasks;
