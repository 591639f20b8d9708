//! The bytes of the protocol: requests in, replies out.

pub(crate) mod errors;
pub(crate) mod keyword;
pub mod parser;
pub mod writer;
