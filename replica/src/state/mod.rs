//! The replicated state, which consists of the application's state machine, the sessions,
//! replicated time and the digests.

pub(crate) mod call;
pub(crate) mod callback;
pub(crate) mod capabilities;
pub(crate) mod digests;
pub(crate) mod durable;
mod effects;
pub(crate) mod files;
pub(crate) mod guard;
pub(crate) mod hooks;
mod locks;
pub(crate) mod omissions;
pub(crate) mod parts;
pub(crate) mod replicated_state;
pub(crate) mod replicated_time;
pub(crate) mod replies;
pub(crate) mod resolution;
pub(crate) mod scope;
pub(crate) mod state_digests;
pub(crate) mod state_machine;
pub(crate) mod version;
