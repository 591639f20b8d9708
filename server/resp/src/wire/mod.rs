//! The RESP wire format: a parser for requests and a writer for replies.

pub(crate) mod errors;
pub(crate) mod keyword;
pub(crate) mod large_values;
pub mod parser;
pub mod writer;
