//! Tests of the limits on kernel memory, with real sockets on loopback.
#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

use super::buffers::{ENLARGED, INITIAL_BYTES, Pool, REVIEW_INTERVAL};
use super::connection::DELIVERY_TIMEOUT;
use super::*;
use quorate_ffi::socket::memory;
use std::io::ErrorKind;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

const NEAR: Duration = Duration::ZERO;
const FAR: Duration = Duration::from_millis(60);
const ENLARGED_BYTES: usize = ENLARGED.receive + ENLARGED.send;

struct Pair {
    server: Connection,
    client: TcpStream,
}

impl Pair {
    async fn new(pool: &'static Pool, round_trip: Duration) -> Self {
        let listener = Listener::open("127.0.0.1:0", Port::Clients).unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let Arrival::Admitted(mut server, _) = listener.accept().await else { panic!() };
        let mut server = Connection::new(server.parts.take().unwrap().0, pool);
        server.parts().1.round_trip = round_trip;
        Self { server, client }
    }

    async fn logged_in(pool: &'static Pool, round_trip: Duration) -> Self {
        let mut pair = Self::new(pool, round_trip).await;
        pair.server.login_flag().set(true);
        pair
    }

    /// Sends enough in both directions to make the kernel grow the buffers.
    async fn transfer(&mut self) {
        let (sent, mut received) = (vec![0; 4 << 20], vec![0; 4 << 20]);
        tokio::try_join!(self.client.write_all(&sent), self.server.read_exact(&mut received))
            .unwrap();
        tokio::try_join!(self.server.write_all(&sent), self.client.read_exact(&mut received))
            .unwrap();
    }

    /// Writes until the server's socket is full, and returns the number of bytes.
    async fn fill(&mut self) -> usize {
        let mut total = 0;
        while let Ok(written) = timeout(FAR, self.server.write(&[0; 4096])).await {
            total += written.unwrap();
        }
        total
    }

    fn buffer_bytes(&self) -> usize {
        let memory = memory(&self.server).unwrap();
        memory.receive_buffer + memory.send_buffer
    }
}

#[tokio::test]
async fn buffers_grow_only_after_login() {
    static POOL: Pool = Pool::new(64 << 20);
    let mut pair = Pair::new(&POOL, NEAR).await;
    pair.transfer().await;
    assert_eq!(pair.buffer_bytes(), INITIAL_BYTES);

    pair.server.login_flag().set(true);
    pair.transfer().await;
    assert_eq!(pair.buffer_bytes(), ENLARGED_BYTES);
}

#[tokio::test]
async fn distant_clients_get_autotuning() {
    static POOL: Pool = Pool::new(256 << 20);
    let mut pair = Pair::logged_in(&POOL, FAR).await;
    pair.transfer().await;
    assert!(pair.buffer_bytes() > ENLARGED_BYTES);
    assert!(pair.buffer_bytes() <= INITIAL_BYTES + POOL.used.load(Relaxed));
}

/// A larger buffer is of no use unless the client may fill it without waiting for us.
#[tokio::test]
async fn enlarging_widens_the_window() {
    static POOL: Pool = Pool::new(64 << 20);
    let mut pair = Pair::logged_in(&POOL, NEAR).await;
    pair.transfer().await;
    let _ = timeout(FAR, pair.client.write_all(&vec![0; 16 << 20])).await;
    assert!(memory(&pair.server).unwrap().unread > ENLARGED.receive / 2);
}

#[tokio::test]
async fn empty_pool_stops_growth() {
    static POOL: Pool = Pool::new(ENLARGED_BYTES);
    let mut first = Pair::logged_in(&POOL, FAR).await;
    let mut second = Pair::logged_in(&POOL, FAR).await;
    first.transfer().await;
    second.transfer().await;
    assert_eq!([first.buffer_bytes(), second.buffer_bytes()], [ENLARGED_BYTES, INITIAL_BYTES]);
}

#[tokio::test]
async fn idle_connections_return_their_buffers() {
    static POOL: Pool = Pool::new(ENLARGED_BYTES);
    let mut idle = Pair::logged_in(&POOL, FAR).await;
    let mut busy = Pair::logged_in(&POOL, FAR).await;
    idle.transfer().await;
    // The request acknowledges the last reply.
    idle.client.write_u8(0).await.unwrap();
    idle.server.read_u8().await.unwrap();

    tokio::time::pause();
    timeout(3 * REVIEW_INTERVAL, idle.server.read_u8()).await.unwrap_err();
    assert_eq!(idle.buffer_bytes(), ENLARGED_BYTES, "nobody else needs them yet");
    busy.transfer().await;
    timeout(3 * REVIEW_INTERVAL, idle.server.read_u8()).await.unwrap_err();
    busy.transfer().await;
    assert_eq!([idle.buffer_bytes(), busy.buffer_bytes()], [INITIAL_BYTES, ENLARGED_BYTES]);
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
