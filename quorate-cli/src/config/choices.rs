//! Command-line parsers for the library's enums, with each value's help text.

use super::{Followers, TransportKind};
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};

/// Parses `--transport`.
#[must_use]
pub fn transport() -> impl TypedValueParser<Value = TransportKind> {
    PossibleValuesParser::new([
        PossibleValue::new("tcp").help("TCP"),
        PossibleValue::new("rdma").help("RDMA, with fallback to TCP. Needs an RDMA device"),
        PossibleValue::new("shm").help("Shared memory, between replicas on one machine"),
    ])
    .try_map(|name| name.parse::<TransportKind>())
}

/// Parses `--followers`.
#[must_use]
pub fn followers() -> impl TypedValueParser<Value = Followers> {
    PossibleValuesParser::new([
        PossibleValue::new("active").help("A follower votes once it has made an entry durable"),
        PossibleValue::new("passive").help(
            "A completed RDMA write to a follower's memory counts as its vote. Needs transport \
             `rdma` or `shm`, and storage backend `memory`",
        ),
    ])
    .try_map(|name| name.parse::<Followers>())
}
