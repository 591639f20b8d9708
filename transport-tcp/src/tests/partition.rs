//! Tests network partitions on real sockets.
//!
//! A socket filter drops every incoming segment, so to the kernel it looks as if the cable was cut.
//! Connection attempts go unanswered too. Some kernels require `CAP_NET_ADMIN` for such a filter.

use super::{A, B, Running, endpoints, until};
use crate::{BACK_OFF_MAX, CONNECT_TIMEOUT};
use bytes::Bytes;
use mio::net::TcpStream;
use quorate_consensus::NodeId;
use quorate_transport::{Channel, Event, Transport};
use socket2::{SockFilter, SockRef};
use std::any::Any;
use std::time::{Duration, Instant};

/// Longest time from the end of a partition until both ends reach each other on both channels.
const RECOVERY_MAX: Duration = Duration::from_secs(2);
/// The worst case: an attempt starts just before the end of the partition, times out, and the
/// longest back-off follows.
const _: () = assert!(
    CONNECT_TIMEOUT.as_millis() + BACK_OFF_MAX.as_millis() * 3 / 2 < RECOVERY_MAX.as_millis() / 2
);
/// Classic BPF for `return 0`: drop the segment.
const DROP: SockFilter = SockFilter::new(0x06, 0, 0, 0);

struct Link {
    /// A and B.
    ends: Vec<Running>,
    /// The ends that have unacknowledged data during the partition.
    senders: &'static [NodeId],
    /// What each end received on the data channel.
    side_messages: [Vec<(NodeId, Bytes)>; 2],
}

impl Link {
    fn connected(senders: &'static [NodeId]) -> Self {
        let ends = endpoints(2).into_iter().map(Running::new).collect();
        let mut link = Self { ends, senders, side_messages: Default::default() };
        for end in &mut link.ends {
            end.transport.take_side_messages(&mut Vec::new());
        }
        until("both channels are up at both ends", || {
            link.turn();
            link.ends.iter().all(|end| end.channels_up() == 2)
        });
        link
    }

    fn turn(&mut self) {
        self.ends.iter_mut().for_each(Running::turn);
    }

    fn cut(&self) -> std::io::Result<()> {
        let mut sockets = self.ends.iter().flat_map(Running::sockets);
        sockets.try_for_each(|socket| socket.attach_filter(&[DROP]))
    }

    /// Heals a partition during which every connection was closed.
    fn heal(&self) {
        for end in &self.ends {
            SockRef::from(&end.transport.connector.listener).detach_filter().unwrap();
        }
    }

    /// Sends on both channels. Posting fails while a channel is down.
    fn send(&mut self, from: NodeId, text: &'static str) {
        let (sender, to) = if from == A { (0, B) } else { (1, A) };
        let transport = &mut self.ends[sender].transport;
        let _ = transport.send(to, Bytes::from(text));
        let _ = transport.send_side_message(to, Bytes::from(text));
    }

    /// Whether `text` has arrived on both channels at both ends.
    fn delivered(&mut self, text: &str) -> bool {
        self.ends.iter_mut().zip(&mut self.side_messages).all(|(end, side_messages)| {
            end.transport.take_side_messages(side_messages);
            let on_control = end
                .events
                .iter()
                .any(|event| matches!(event, Event::Control { message, .. } if message == text));
            on_control && side_messages.iter().any(|(_, message)| message == text)
        })
    }
}

impl Running {
    fn channels_up(&self) -> usize {
        let channels = self.transport.peers.iter().flat_map(|peer| &peer.channels);
        channels.filter(|slot| slot.connection.is_some()).count()
    }

    /// The listener and the established connections.
    fn sockets(&self) -> Vec<SockRef<'_>> {
        let channels = self.transport.peers.iter().flat_map(|peer| &peer.channels);
        let connections = channels.filter_map(|slot| slot.connection.as_ref());
        let streams = connections.map(|connection| connection.stream.inner() as &dyn Any);
        let mut sockets: Vec<_> =
            streams.map(|stream| stream.downcast_ref::<TcpStream>().unwrap().into()).collect();
        sockets.push(SockRef::from(&self.transport.connector.listener));
        sockets
    }
}

#[test]
#[ignore = "needs root, for socket filters"]
fn partition_closes_silent_connections_and_heals_within_two_seconds() {
    let senders: [&[NodeId]; 4] = [&[A, B], &[A], &[B], &[]];
    let mut links = senders.map(Link::connected);
    if let Err(error) = links.iter().try_for_each(Link::cut) {
        return quorate_support::skip(format!("socket filters need root here: {error}"));
    }
    until("every connection is closed", || {
        for link in &mut links {
            for sender in link.senders {
                link.send(*sender, "lost");
            }
            link.turn();
        }
        links.iter().flat_map(|link| &link.ends).all(|end| end.channels_up() == 0)
    });
    for end in links.iter().flat_map(|link| &link.ends) {
        for channel in [Channel::Control, Channel::Data] {
            let reason = end.last_down(channel).unwrap();
            assert!(reason.contains("timed out"), "{reason}");
        }
    }

    links.iter().for_each(Link::heal);
    let healed = Instant::now();
    until("both ends of every link reach each other", || {
        for link in &mut links {
            link.send(A, "healed");
            link.send(B, "healed");
            link.turn();
        }
        links.iter_mut().all(|link| link.delivered("healed"))
    });
    let took = healed.elapsed();
    assert!(took < RECOVERY_MAX, "{took:?} after the partition healed");
}
