//! Identification of sockets in readiness events.

use crate::channel::{CHANNELS, channel_index};
use mio::Token;
use quorate_consensus::NodeId;
use quorate_transport::Channel;

pub(crate) const WAKER: Token = Token(0);
pub(crate) const LISTENER: Token = Token(1);
/// Descriptors that belong to the caller.
pub(crate) const WATCHED: Token = Token(2);
/// The same for those that always end `park`, also that of a transport on top of this one.
pub(crate) const WAKING: Token = Token(3);
const FIRST_CHANNEL: usize = 4;
/// Above the tokens of all channels of 65,535 replicas.
const FIRST_PENDING: usize = 1 << 20;

/// The token of a channel's connection.
pub(crate) const fn of_channel(peer: NodeId, channel: Channel) -> Token {
    Token(FIRST_CHANNEL + peer.0 as usize * 2 + channel_index(channel))
}

/// The channel of a token, or `None` for a pending connection.
pub(crate) fn channel_of(token: Token) -> Option<(NodeId, Channel)> {
    let number = token.0.checked_sub(FIRST_CHANNEL)?;
    let peer = u16::try_from(number / 2).ok()?;
    Some((NodeId(peer), CHANNELS[number % 2]))
}

/// The token of the accepted connection with this serial number.
pub(crate) const fn of_pending(serial: usize) -> Token {
    Token(FIRST_PENDING + serial % FIRST_PENDING)
}
