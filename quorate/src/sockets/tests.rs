//! Tests of the limits on kernel memory, with real sockets on loopback.
#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

use super::buffers::{ENLARGED_BYTES, Pool, REVIEW_INTERVAL};
use super::connection::DELIVERY_TIMEOUT;
use super::*;
use quorate_ffi::socket::memory;
use quorate_transport_tcp::connections::{BufferSizes, set_receive_buffer};
use std::io::ErrorKind;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

const NEAR: Duration = Duration::ZERO;
const FAR: Duration = Duration::from_millis(60);
const INITIAL: BufferSizes = BufferSizes::INITIAL;
/// The kernel may exceed a send buffer by this much.
const PACKET_BYTES: usize = 64 << 10;

struct Pair {
    server: Connection,
    client: TcpStream,
    closing: PendingLogins,
}

impl Pair {
    async fn new(pool: &'static Pool, round_trip: Duration) -> Self {
        let listener = Listener::open("127.0.0.1:0", Port::Clients).unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let Arrival::Admitted(mut server, _) = listener.accept().await else { panic!() };
        let closing = listener.closing().clone();
        let mut server = Connection::new(server.parts.take().unwrap().0, pool, closing.clone());
        server.parts().1.round_trip = round_trip;
        Self { server, client, closing }
    }

    async fn logged_in(pool: &'static Pool, round_trip: Duration) -> Self {
        let mut pair = Self::new(pool, round_trip).await;
        pair.server.login_flag().set(true);
        pair
    }

    async fn request(&mut self, bytes: usize) {
        let (sent, mut received) = (vec![0; bytes], vec![0; bytes]);
        tokio::try_join!(self.client.write_all(&sent), self.server.read_exact(&mut received))
            .unwrap();
    }

    async fn reply(&mut self, bytes: usize) {
        let (sent, mut received) = (vec![0; bytes], vec![0; bytes]);
        tokio::try_join!(self.server.write_all(&sent), self.client.read_exact(&mut received))
            .unwrap();
    }

    /// Sends enough in both directions to make the buffers grow.
    async fn transfer(&mut self) {
        self.request(4 << 20).await;
        self.reply(4 << 20).await;
    }

    /// Lets the server wait for a request, in simulated time.
    async fn idle(&mut self, duration: Duration) {
        // This acknowledges the last reply.
        self.request(1).await;
        tokio::time::pause();
        timeout(duration, self.server.read_u8()).await.unwrap_err();
        tokio::time::resume();
    }

    /// Writes until the server's socket is full, and returns the number of bytes.
    async fn fill(&mut self) -> usize {
        let mut total = 0;
        while let Ok(written) = timeout(FAR, self.server.write(&[0; 4096])).await {
            total += written.unwrap();
        }
        total
    }

    fn buffers(&self) -> BufferSizes {
        let memory = memory(&self.server).unwrap();
        BufferSizes { receive: memory.receive_buffer, send: memory.send_buffer }
    }
}

#[tokio::test]
async fn buffers_grow_only_after_login() {
    static POOL: Pool = Pool::new(64 << 20);
    let mut pair = Pair::new(&POOL, NEAR).await;
    pair.transfer().await;
    assert_eq!(pair.buffers(), INITIAL);

    pair.server.login_flag().set(true);
    pair.transfer().await;
    assert!(pair.buffers().receive > INITIAL.receive);
    assert_eq!(pair.buffers().send, ENLARGED_BYTES);
}

#[tokio::test]
async fn distant_clients_get_larger_buffers() {
    static POOL: Pool = Pool::new(256 << 20);
    let mut pair = Pair::logged_in(&POOL, FAR).await;
    pair.transfer().await;
    let BufferSizes { receive, send } = pair.buffers();
    assert!(receive > 2 * ENLARGED_BYTES && send > ENLARGED_BYTES);
    assert!(receive <= INITIAL.receive + POOL.used.load(Relaxed));
}

#[tokio::test]
async fn light_clients_borrow_nothing() {
    static POOL: Pool = Pool::new(64 << 20);
    let mut pair = Pair::logged_in(&POOL, FAR).await;
    pair.request(10_000).await;
    pair.reply(20_000).await;
    assert_eq!(POOL.used.load(Relaxed), 0);
}

#[tokio::test]
async fn replies_borrow_until_delivered() {
    static POOL: Pool = Pool::new(64 << 20);
    let mut pair = Pair::logged_in(&POOL, FAR).await;
    pair.reply(200_000).await;
    assert!((1..200_000).contains(&POOL.used.load(Relaxed)));
    assert_eq!(pair.buffers().receive, INITIAL.receive);
    pair.idle(2 * REVIEW_INTERVAL).await;
    assert_eq!(POOL.used.load(Relaxed), 0);
}

/// A larger buffer is of no use unless the client may fill it without waiting for us.
#[tokio::test]
async fn enlarging_widens_the_window() {
    static POOL: Pool = Pool::new(64 << 20);
    let mut pair = Pair::logged_in(&POOL, NEAR).await;
    pair.transfer().await;
    let _ = timeout(FAR, pair.client.write_all(&vec![0; 16 << 20])).await;
    assert!(memory(&pair.server).unwrap().unread > ENLARGED_BYTES / 2);
}

#[tokio::test]
async fn pool_bounds_unread_replies() {
    const LIMIT: usize = 1 << 20;
    static POOL: Pool = Pool::new(LIMIT);
    // Each client first gets a large buffer and repays its loan, and only then stops reading.
    let mut pairs = Vec::new();
    for _ in 0..8 {
        let mut pair = Pair::logged_in(&POOL, FAR).await;
        set_receive_buffer(&pair.client, INITIAL.receive).unwrap();
        pair.reply(ENLARGED_BYTES).await;
        pair.idle(2 * REVIEW_INTERVAL).await;
        pairs.push(pair);
    }
    let mut total = 0;
    for pair in &mut pairs {
        pair.fill().await;
        total += memory(&pair.server).unwrap().undelivered;
    }
    assert!(total <= LIMIT + pairs.len() * (INITIAL.send + PACKET_BYTES), "{total}");
}

#[tokio::test]
async fn low_pool_shrinks_idle_windows() {
    static POOL: Pool = Pool::new(64 << 20);
    let mut pair = Pair::logged_in(&POOL, FAR).await;
    pair.request(200_000).await;
    pair.idle(3 * REVIEW_INTERVAL).await;
    assert!(pair.buffers().receive > INITIAL.receive, "nobody else needs the memory yet");

    POOL.used.fetch_add(32 << 20, Relaxed);
    pair.idle(REVIEW_INTERVAL).await;
    assert_eq!(pair.buffers(), INITIAL);
    pair.request(200_000).await;
    pair.idle(REVIEW_INTERVAL / 2).await;
    assert_eq!((pair.buffers(), POOL.used.load(Relaxed)), (INITIAL, 32 << 20));
}

#[tokio::test]
async fn many_closing_users_get_replies() {
    static POOL: Pool = Pool::new(0);
    let mut clients = Vec::new();
    for _ in 0..100 {
        let mut pair = Pair::logged_in(&POOL, NEAR).await;
        let mut written = 0;
        pair.server.get_ref().writable().await.unwrap();
        while let Ok(bytes) = pair.server.get_ref().try_write(&[0; 4096]) {
            written += bytes;
        }
        drop(pair.server);
        assert_eq!(pair.closing.count(), 1);
        clients.push(async move {
            assert_eq!(pair.client.read_to_end(&mut Vec::new()).await.unwrap(), written);
        });
    }
    tokio::task::JoinSet::from_iter(clients).join_all().await;
}

#[tokio::test]
async fn eviction_resets_closing_connections() {
    static POOL: Pool = Pool::new(0);
    let mut pair = Pair::logged_in(&POOL, NEAR).await;
    pair.fill().await;
    drop(pair.server);
    assert!(pair.closing.evict_oldest());
    tokio::task::yield_now().await;
    let error = pair.client.read_to_end(&mut Vec::new()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn closing_delivers_remaining_replies() {
    static POOL: Pool = Pool::new(0);
    let mut pair = Pair::new(&POOL, NEAR).await;
    let written = pair.fill().await;
    tokio::time::pause();
    drop(pair.server);
    sleep(DELIVERY_TIMEOUT / 2).await;
    tokio::time::resume();
    assert_eq!(pair.client.read_to_end(&mut Vec::new()).await.unwrap(), written);
}

#[tokio::test]
async fn unread_replies_are_discarded() {
    static POOL: Pool = Pool::new(0);
    let mut pair = Pair::new(&POOL, NEAR).await;
    pair.fill().await;
    tokio::time::pause();
    drop(pair.server);
    sleep(2 * DELIVERY_TIMEOUT).await;
    let error = pair.client.read_to_end(&mut Vec::new()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
}
