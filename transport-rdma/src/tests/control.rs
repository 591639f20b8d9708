//! Tests which transport the control channel uses, and what happens when RDMA or TCP fails.

use super::{A, B, DEADLINE, Pair, Running};
use crate::control::Invitation;
use bytes::Bytes;
use quorate_consensus::NodeId;
use quorate_nics::fake::{Fabric, Partition};
use quorate_transport::{Channel, Event, Transport};
use quorate_transport_tcp::PEER_TIMEOUT;
use quorate_transport_tcp::net::TcpStream;
use socket2::{SockFilter, SockRef};
use std::any::Any;
use std::io::{ErrorKind, Read};
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

/// Classic BPF for `return 0`: drop the segment.
const DROP: SockFilter = SockFilter::new(0x06, 0, 0, 0);

impl Running {
    fn message_transport(&self, peer: NodeId) -> &'static str {
        match self.transport.status(peer).control_up {
            false => "none",
            true if self.transport.messages_use_rdma(peer) => "rdma",
            true => "tcp",
        }
    }

    fn messages(&self) -> impl Iterator<Item = &Bytes> {
        self.events.iter().filter_map(|event| match event {
            Event::Control { message, .. } => Some(message),
            _ => None,
        })
    }

    fn ended_epochs(&self, of: Channel) -> usize {
        let is_end =
            |event: &&Event| matches!(event, Event::LinkDown { channel, .. } if *channel == of);
        self.events.iter().filter(is_end).count()
    }

    /// Drops everything that arrives on the TCP connections to `peer`.
    fn cut_tcp(&self, peer: NodeId) -> std::io::Result<()> {
        for channel in [Channel::Control, Channel::Data] {
            let stream = self.transport.tcp.stream(peer, channel).unwrap() as &dyn Any;
            if let Some(socket) = stream.downcast_ref::<TcpStream>() {
                SockRef::from(socket).attach_filter(&[DROP])?;
            }
        }
        Ok(())
    }
}

impl Pair {
    fn with_stream() -> Self {
        let mut pair = Self::new(Fabric::new(1));
        pair.until_messages_use("rdma");
        pair
    }

    pub(super) fn until_messages_use(&mut self, transport: &str) {
        self.until(&format!("{transport} carries the messages"), |pair| {
            pair.a.message_transport(B) == transport && pair.b.message_transport(A) == transport
        });
    }

    /// Sends a message from each end and waits until both have arrived.
    fn exchange_message(&mut self, text: &'static str) {
        self.a.transport.send(B, Bytes::from(text)).unwrap();
        self.b.transport.send(A, Bytes::from(text)).unwrap();
        self.until("both messages arrived", |pair| {
            [&pair.a, &pair.b].iter().all(|end| end.messages().any(|message| message == text))
        });
    }

    fn ended_epochs(&self, channel: Channel) -> usize {
        self.a.ended_epochs(channel) + self.b.ended_epochs(channel)
    }

    fn cut_tcp(&self) -> std::io::Result<()> {
        self.a.cut_tcp(B)?;
        self.b.cut_tcp(A)
    }
}

#[test]
#[ignore = "needs root, for socket filters"]
fn messages_of_any_size_arrive_in_order_without_tcp() {
    let mut pair = Pair::with_stream();
    if let Err(error) = pair.cut_tcp() {
        return quorate_support::skip(format!("socket filters need root here: {error}"));
    }

    let message = |length: usize| (0..length).map(|at| (at % 251) as u8).collect::<Bytes>();
    let sent = [1, 3 << 20, 0, 70_000, 2].map(message);
    for message in &sent {
        pair.b.transport.send(A, message.clone()).unwrap();
    }
    pair.until("all messages arrived", |pair| pair.a.messages().count() == sent.len());

    assert!(pair.a.messages().eq(&sent));
    assert_eq!(pair.ended_epochs(Channel::Control), 0, "the channel started over TCP");
}

#[test]
#[ignore = "slow"]
fn loss_of_rdma_moves_both_channels_to_tcp_until_it_heals() {
    let mut pair = Pair::with_stream();
    pair.fabric.partition(Partition::Silent);
    pair.a.transport.send(B, Bytes::from("perhaps lost")).unwrap();

    // The stream alone would wait for half a minute.
    let start = Instant::now();
    pair.until_messages_use("tcp");
    assert!(start.elapsed() < Duration::from_secs(15), "{:?}", start.elapsed());
    pair.exchange_message("over TCP");

    pair.fabric.partition(Partition::None);
    pair.until_messages_use("rdma");
    pair.exchange_message("over RDMA");
}

#[test]
fn a_failed_stream_is_replaced_by_tcp_and_then_by_another_stream() {
    let mut pair = Pair::with_stream();
    pair.a.transport.tcp.reset_channel(B, Channel::Control, "a test");

    pair.until_messages_use("tcp");
    pair.until_messages_use("rdma");
    pair.exchange_message("over RDMA");
    assert_eq!(pair.ended_epochs(Channel::Data), 0);
}

#[test]
#[ignore = "very slow"]
fn long_loss_of_tcp_ends_no_channel_over_rdma() {
    let mut pair = Pair::with_stream();
    pair.cut_tcp().unwrap();

    let start = Instant::now();
    pair.until("TCP would have timed out", |_| start.elapsed() > 2 * PEER_TIMEOUT);
    assert_eq!(pair.ended_epochs(Channel::Control) + pair.ended_epochs(Channel::Data), 0);
    pair.exchange_message("still over RDMA");
    pair.exchange(1);
}

#[test]
#[ignore = "very slow"]
fn long_loss_of_tcp_ends_the_data_channel_if_messages_need_tcp() {
    let mut pair = Pair::with_stream();
    pair.fabric.refuse_queue_pairs(true);
    pair.a.transport.tcp.reset_channel(B, Channel::Control, "a test");
    pair.until_messages_use("tcp");
    assert_eq!(pair.a.transport(B), "rdma");

    pair.cut_tcp().unwrap();
    pair.until("the data channel is down", |pair| pair.ended_epochs(Channel::Data) > 0);
}

#[test]
fn a_stream_without_the_token_is_closed_before_its_greeting() {
    let mut pair = Pair::with_stream();
    let Invitation { address, mut token } = pair.a.transport.tcp.connector().invitation(B).unwrap();
    token[15] ^= 1;
    let endpoint = &pair.b.transport.tcp.connector().endpoint;
    let mut connecting = endpoint.connect(None, address, &token, DEADLINE);

    let mut stream = loop {
        pair.turn();
        let context = &mut Context::from_waker(Waker::noop());
        if let Poll::Ready(stream) = Pin::new(&mut connecting).poll(context) {
            break stream.unwrap();
        }
    };
    let start = Instant::now();
    while stream.read(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock) {
        assert!(start.elapsed() < DEADLINE, "the stream stays open");
        pair.turn();
    }
    assert_eq!(pair.a.transport.tcp_statistics().refused, 0, "its greeting was awaited");
}
