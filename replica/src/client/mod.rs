//! Carries requests from clients in this process to the replica, and the replies back.
//!
//! [`handle::Handle`], [`leadership::Leadership`] and [`local_client::LocalClient`] only build a
//! [`request::Request`], and the request types do not depend on them. All admission rules are in
//! `node/requests/inbox.rs`.

pub(crate) mod admin;
pub(crate) mod commands;
pub(crate) mod deadlines;
pub(crate) mod handle;
pub(crate) mod leadership;
pub(crate) mod local_client;
pub(crate) mod operations;
pub(crate) mod outcome;
pub(crate) mod pending;
pub(crate) mod request;
pub(crate) mod subscription;
pub(crate) mod view;
