//! The mio tokens that identify streams in readiness events.

use crate::channel::channel_index;
use mio::Token;
use quorate_consensus::NodeId;
use quorate_transport::Channel;

pub(crate) const WAKER: Token = Token(0);
pub(crate) const LISTENER: Token = Token(1);
/// Descriptors that belong to the caller.
pub(crate) const WATCHED: Token = Token(2);
/// Descriptors of the caller that always interrupt `park`, even the `park` of a transport built on
/// top of this one.
pub(crate) const WAKING: Token = Token(3);
const FIRST_CHANNEL: usize = 4;
/// Above the tokens of all channels of 65,535 replicas.
const FIRST_ACCEPTED: usize = 1 << 20;

/// Returns the token for a channel's outgoing connection attempts and the resulting streams.
pub(crate) const fn of_channel(peer: NodeId, channel: Channel) -> Token {
    Token(FIRST_CHANNEL + peer.0 as usize * 2 + channel_index(channel))
}

/// The token of the accepted stream with this serial number. The stream keeps it for life.
pub(crate) const fn of_accepted(serial: usize) -> Token {
    Token(FIRST_ACCEPTED + serial % (usize::MAX - FIRST_ACCEPTED))
}

/// Whether `token` belongs to an accepted stream.
pub(crate) const fn is_accepted(token: Token) -> bool {
    token.0 >= FIRST_ACCEPTED
}
