//! From a client in this process to the replica and back: requests, sessions and replies.

pub(crate) mod commands;
pub(crate) mod handle;
pub(crate) mod leadership;
pub(crate) mod local_client;
pub(crate) mod local_session;
pub(crate) mod operations;
pub(crate) mod outcome;
pub(crate) mod pending;
pub(crate) mod request;
mod request_queue;
pub(crate) mod session_proxy;
pub(crate) mod subscription;
