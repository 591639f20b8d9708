//! Tests streams on a simulated NIC, both against each other and against a peer that sends
//! arbitrary data.

use super::connection::STALLED_PROBES_MAX;
use super::protocol::{Buffer, MESSAGE_BYTES};
use super::*;
use quorate_ffi::verbs::{Chain, ConnectOptions, Poster, Remote, Source};
use quorate_nics::fake::{Fabric, Partition};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Instant;

const SMALL: StreamOptions = StreamOptions { buffer_bytes: 4096 };

/// Two connected queue pairs with their buffers.
fn ends(fabric: &Fabric) -> [(Buffers, QueuePair); 2] {
    let device = Fabric::library().open(fabric.name()).unwrap();
    let buffers = [(); 2].map(|()| Buffers::new(&device, SMALL).unwrap());
    let pairs =
        buffers.each_ref().map(|it| it.domain().queue_pair(it.queue(), it.depths()).unwrap());
    let pairs = Fabric::library().connect_pairs(fabric.address(), pairs, ConnectOptions::default());

    let mut pairs = pairs.unwrap().into_iter();
    buffers.map(|buffers| {
        let (mut pair, _manager) = pairs.next().unwrap();
        buffers.receives().for_each(|(id, into)| pair.post_receive_into(id, into).unwrap());
        (buffers, pair)
    })
}

fn streams(fabric: &Fabric) -> [Stream; 2] {
    ends(fabric).map(|(buffers, pair)| Stream::new(buffers, pair))
}

/// `None` if the call would block.
fn unless_blocked<T>(result: io::Result<T>) -> Option<T> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => None,
        result => Some(result.unwrap()),
    }
}

fn reason(error: io::Error) -> StreamError {
    error.downcast().unwrap()
}

#[derive(Default)]
struct Woken(AtomicBool);

impl std::task::Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// An end that retries a blocked call only after a wake-up.
struct Party {
    stream: Stream,
    woken: Arc<Woken>,
    may_read: bool,
    may_write: bool,
    written: usize,
    received: Vec<u8>,
}

impl Party {
    fn new(stream: Stream) -> Self {
        let woken = Arc::<Woken>::default();
        stream.set_waker(Arc::clone(&woken).into());
        Self { stream, woken, may_read: true, may_write: true, written: 0, received: Vec::new() }
    }

    fn step(&mut self, data: &[u8], bytes_max: usize, random: &mut fastrand::Rng) {
        let length = random.usize(1..=bytes_max);
        match random.usize(..8) {
            0 if self.woken.0.swap(false, Ordering::Relaxed)
                | (self.stream.channel.drain() > 0) =>
            {
                self.may_read = true;
                self.may_write = true;
            }
            1 if self.may_read => {
                let mut bytes = vec![0; 8 * length];
                let count = unless_blocked(self.stream.read(&mut bytes));
                self.may_read = count.is_some();
                self.received.extend(&bytes[..count.unwrap_or(0)]);
            }
            2.. if self.may_write && self.written < data.len() => {
                let rest = &data[self.written..];
                let (first, second) =
                    rest[..length.min(rest.len())].split_at(length.min(rest.len()) / 2);
                let pieces = [IoSlice::new(first), IoSlice::new(second)];
                let count = unless_blocked(self.stream.write_vectored(&pieces));
                self.may_write = count.is_some();
                self.written += count.unwrap_or(0);
            }
            _ => {}
        }
    }
}

/// The simulated NIC fails a request that finds no receive.
#[test]
#[ignore = "slow"]
fn bytes_arrive_in_order_in_both_directions_and_no_wake_up_is_lost() {
    for seed in 0..60 {
        let mut random = fastrand::Rng::with_seed(seed);
        let fabric = Fabric::new(seed);
        fabric.set_pace(seed as usize % 2);
        let bytes_max = [2, 100, 6000][seed as usize % 3];
        let data: Vec<u8> = (0..5000 + 20 * bytes_max).map(|_| random.u8(..)).collect();
        let mut parties = streams(fabric).map(Party::new);

        let mut rounds = 0;
        while parties.iter().any(|party| party.received.len() < data.len()) {
            // One end runs for a long time while the other pauses.
            let party = &mut parties[random.usize(..2)];
            for _ in 0..random.usize(..400) {
                party.step(&data, bytes_max, &mut random);
                fabric.step(random.usize(..2));
            }
            rounds += 1;
            assert!(rounds < 5000, "seed {seed} makes no progress");
        }
        assert!(parties.iter().all(|party| party.received == data), "seed {seed}");
    }
}

#[test]
fn a_wake_up_follows_an_event_without_a_completion() {
    let fabric = Fabric::new(1);
    let [mut writer, mut reader] = streams(fabric);
    assert_eq!(unless_blocked(reader.read(&mut [0])), None);
    fabric.signal_armed_queues();
    assert!(reader.channel.drain() > 0);
    assert_eq!(unless_blocked(reader.read(&mut [0])), None);

    writer.write_all(b"!").unwrap();
    assert!(reader.channel.drain() > 0);
}

#[test]
fn delivery_waits_for_the_peers_device_and_bytes_outlast_the_connection() {
    let fabric = Fabric::new(1);
    let [mut writer, mut reader] = streams(fabric);
    fabric.set_pace(0);
    assert_eq!(writer.write(b"last words").unwrap(), 10);
    assert_eq!(unless_blocked(writer.deliver()), None);
    fabric.step(10);
    writer.deliver().unwrap();

    drop(writer);
    reader.connection.lock().close(StreamError::Closed);
    let mut text = String::new();
    reader.read_to_string(&mut text).unwrap();
    assert_eq!(text, "last words");
    assert_eq!(reader.write(b"x").unwrap_err().kind(), io::ErrorKind::BrokenPipe);
}

#[test]
fn probes_find_a_peer_that_has_vanished_and_spare_one_that_idles() {
    for (partition, expected) in [
        (Partition::RetriesExceeded, StreamError::Request(Status::RETRY_EXCEEDED)),
        (Partition::Silent, StreamError::Stalled),
    ] {
        let fabric = Fabric::new(1);
        let [mut stream, _idle] = streams(fabric);
        (0..1000).for_each(|_| stream.connection.lock().probe());
        assert_eq!(unless_blocked(stream.read(&mut [0])), None);

        fabric.partition(partition);
        (0..=STALLED_PROBES_MAX).for_each(|_| stream.connection.lock().probe());
        assert_eq!(reason(stream.read(&mut [0]).unwrap_err()), expected);
    }
}

/// A peer that uses raw verbs instead of following the protocol.
struct RawPeer {
    pair: QueuePair,
    buffers: Buffers,
    /// The receive buffer of the stream.
    target: Buffer,
}

impl RawPeer {
    fn connect(fabric: &Fabric) -> (Self, Stream) {
        let [(buffers, pair), (served, served_pair)] = ends(fabric);
        let target = served.announced();
        (Self { pair, buffers, target }, Stream::new(served, served_pair))
    }

    fn post(&mut self, bytes: &[u8], add: impl FnOnce(&mut Chain<'_, '_>, Source)) {
        self.buffers.local.memory().copy_in(0, bytes);
        let mut poster = Poster::new();
        let mut chain = poster.begin();
        add(&mut chain, self.buffers.local.source(0, bytes.len()));
        self.pair.post(chain).unwrap();
    }

    fn send(&mut self, message: &[u8]) {
        self.post(message, |chain, source| chain.send(0, source));
    }

    fn write(&mut self, to: Buffer, bytes: &[u8], length: u32) {
        let to = Remote { address: to.address, key: to.key };
        self.post(bytes, |chain, source| chain.write(0, to, &[source], Some(length)));
    }

    /// The message that has consumed the receive `id`.
    fn message(&self, id: u64) -> [u8; MESSAGE_BYTES] {
        let mut message = [0; MESSAGE_BYTES];
        self.buffers.local.memory().copy_out(self.buffers.receive_offset(id), &mut message);
        message
    }
}

/// "Register memory", as Valkey sends it.
fn announcement(Buffer { address, length, key }: Buffer) -> Vec<u8> {
    [&[0, 3][..], &[0; 14], &address.to_be_bytes(), &length.to_be_bytes(), &key.to_be_bytes()]
        .concat()
}

#[test]
fn a_peer_with_valkeys_messages_is_served() {
    let (mut peer, mut stream) = RawPeer::connect(Fabric::new(1));
    assert_eq!(peer.message(0)[..2], [0, 3]);
    assert_eq!(peer.message(0)[16..], announcement(peer.target)[16..]);

    let get_features = [&[0, 0, 0, 7][..], &[0; 28]].concat();
    peer.send(&get_features);
    peer.send(&[&[0, 1][..], &[0; 30]].concat());
    peer.send(&[&[0, 2][..], &[0; 30]].concat());
    peer.send(&announcement(peer.buffers.announced()));
    peer.write(peer.target, b"PING\r\n", 6);

    let mut request = [0; 6];
    stream.read_exact(&mut request).unwrap();
    assert_eq!(&request, b"PING\r\n");
    assert_eq!(peer.message(1)[..], get_features);
    stream.write_all(b"+PONG\r\n").unwrap();
    assert_eq!(peer.buffers.incoming.memory().load(0).to_le_bytes(), *b"+PONG\r\n\0");
}

#[test]
fn a_peer_with_wrong_lengths_keys_or_addresses_loses_only_its_stream() {
    let fabric = Fabric::new(1);
    let others = ends(fabric);
    let foreign = others[0].0.announced();
    let [mut other, mut others_peer] = others.map(|(buffers, pair)| Stream::new(buffers, pair));
    let denied = StreamError::Request(Status::REMOTE_ACCESS);
    let wrapping = Buffer { address: u64::MAX, length: 2, key: 1 };

    type Attack<'a> = &'a dyn Fn(&mut RawPeer);
    let attacks: [(Attack<'_>, StreamError); 11] = [
        (&|peer| peer.send(&[0; 31]), Violation::MessageLength(31).into()),
        (&|peer| peer.send(&[0; 33]), StreamError::Closed),
        (&|peer| peer.send(&[1; 32]), Violation::Opcode(257).into()),
        (&|peer| peer.send(&[&[0, 1][..], &[0; 29], &[4]].concat()), Violation::Features(4).into()),
        (
            &|peer| peer.send(&announcement(Buffer::default())),
            Violation::Buffer(Buffer::default()).into(),
        ),
        (&|peer| peer.send(&announcement(wrapping)), Violation::Buffer(wrapping).into()),
        (
            &|peer| (0..2).for_each(|_| peer.send(&announcement(foreign))),
            Violation::EarlyBuffer.into(),
        ),
        (&|peer| peer.send(&announcement(foreign)), denied),
        (
            &|peer| peer.write(peer.target, b"x", 4097),
            Violation::Overflow { length: 4097, remaining: 4096 }.into(),
        ),
        (
            &|peer| {
                peer.write(Buffer { address: peer.target.address + 4096, ..peer.target }, b"x", 1)
            },
            StreamError::Closed,
        ),
        (&|peer| peer.write(foreign, b"x", 1), StreamError::Closed),
    ];
    for (attack, expected) in attacks {
        let (mut peer, mut stream) = RawPeer::connect(fabric);
        others_peer.write_all(b"!").unwrap();
        attack(&mut peer);
        let error = (0..2).find_map(|_| stream.write(b"reply").err()).unwrap();
        assert_eq!(reason(error), expected);
    }

    let mut received = [0; 11];
    other.read_exact(&mut received).unwrap();
    assert_eq!(received, [b'!'; 11]);
}

/// Polls until there is a value.
fn eventually<T>(mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>) -> T {
    let deadline = Instant::now() + Duration::from_secs(30);
    loop {
        if let Poll::Ready(value) = poll(&mut Context::from_waker(Waker::noop())) {
            return value;
        }
        assert!(Instant::now() < deadline, "timed out");
        std::thread::yield_now();
    }
}

#[test]
fn an_endpoint_bounds_its_memory_and_frees_a_stream_whose_peer_has_left() {
    let fabric = Fabric::new(1);
    let registered_bytes_max = 2 * SMALL.registered_bytes();
    let options = EndpointOptions { stream: SMALL, registered_bytes_max, ..Default::default() };
    let server = Endpoint::start(&Fabric::library(), options).unwrap();
    let client = Endpoint::start(&Fabric::library(), EndpointOptions::default()).unwrap();
    let mut acceptor = server.listen((fabric.address(), 0).into()).unwrap();
    let address = acceptor.local_addr();
    let connect = || {
        let mut connecting = client.connect(None, address, b"token", Duration::from_secs(30));
        eventually(|context| Pin::new(&mut connecting).poll(context))
    };

    let mut first = connect().unwrap();
    let mut served = eventually(|context| acceptor.poll_accept(context));
    assert!(served.private_data().starts_with(b"token"));
    let second = connect().unwrap();
    connect().unwrap_err();

    first.write_all(b"bye").unwrap();
    drop(first);
    let mut text = Vec::new();
    eventually(|_| {
        unless_blocked(served.read_to_end(&mut text)).map_or(Poll::Pending, Poll::Ready)
    });
    assert_eq!(text, b"bye");

    drop(served);
    let until = |is_done: bool| if is_done { Poll::Ready(()) } else { Poll::Pending };
    eventually(|_| until(server.registered_bytes() < registered_bytes_max));
    drop((connect().unwrap(), second, acceptor));
    eventually(|_| until(fabric.live() == Default::default()));
}

#[test]
fn credits_have_the_recorded_format() {
    let mut end = protocol::Protocol::new(Buffer { address: 4, length: 5, key: 6 });
    quorate_support::assert_recorded("rdma-stream.hex", end.next_message());
}
