//! Protocol versions. The active version is recorded in the log, so all replicas agree on it (rules
//! V1 to V3).

/// The version that a new cluster starts with. Every release supports it.
pub const PROTOCOL_FIRST: u16 = 1;

/// The newest version that this release supports. A leader activates it as soon as all members
/// support it (rule V2).
///
/// A version's features must not be sent or logged before
/// [`Configuration::protocol`](crate::Configuration::protocol) allows them.
pub const PROTOCOL_NEWEST: u16 = 2;
