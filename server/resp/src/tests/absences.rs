//! Tests what becomes of a client's writes when its replica has been absent (rule S18).

use super::*;
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);

impl Single {
    /// An absence ends, and the cluster may have moved on during it.
    fn come_back(&self, has_moved_on: bool) {
        let mut absences = self.0.absences.lock();
        absences.count += 1;
        if has_moved_on {
            absences.missed = absences.count;
        }
    }

    fn settle(&self) {
        let mut absences = self.0.absences.lock();
        absences.settled = absences.count;
    }
}

/// A backend with a job, and a connection that is older than the backend's next absence.
async fn connected() -> (Single, Client) {
    let backend = Single::new(1);
    let mut client = Client::connect(&backend);
    client.check("RPUSH jobs a", ":1\r\n").await;
    (backend, client)
}

/// Checks that the connection closes without a reply, and has changed nothing.
async fn expect_no_effect(backend: &Single, mut client: Client) {
    let replies = client.read_to_end().await;
    assert!(replies.is_empty(), "{}", String::from_utf8_lossy(&replies));
    Client::connect(backend).check("LLEN jobs", ":1\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn late_write_of_a_departed_client_is_dropped() {
    let long = "RPUSH jobs b\r\n".repeat(50_000);
    for requests in [
        "RPOP jobs\r\n",
        "BRPOP jobs 0\r\n",
        "MULTI\r\nRPOP jobs\r\nEXEC\r\n",
        "EVAL \"redis.call('del', 'jobs')\" 0\r\n",
        &long,
    ] {
        let (backend, mut client) = connected().await;
        backend.come_back(false);
        backend.settle();
        sleep(60 * SECOND).await;
        client.send(requests.as_bytes()).await;
        // The EOF is retransmitted a round trip after the request.
        sleep(SECOND / 10).await;
        client.stream.shutdown().await.unwrap();
        expect_no_effect(&backend, client).await;
    }
}

#[tokio::test(start_paused = true)]
async fn client_that_stayed_waits_only_once() {
    let (backend, mut client) = connected().await;
    backend.come_back(true);
    backend.settle();
    client.check("RPUSH jobs b", ":2\r\n").await;

    let began = tokio::time::Instant::now();
    client.send(b"RPUSH jobs c\r\n").await;
    client.stream.shutdown().await.unwrap();
    assert_eq!(client.read_to_end().await, b":3\r\n");
    assert!(began.elapsed() < SECOND / 10);
}

/// The request sat in the socket, so the connection only reads it after the absence.
#[tokio::test(start_paused = true)]
async fn write_from_during_a_missed_absence_closes_the_connection() {
    let (backend, mut client) = connected().await;
    backend.come_back(true);
    client.send(b"RPOP jobs\r\nQUIT\r\n").await;
    expect_no_effect(&backend, client).await;
    Client::connect(&backend).check("RPUSH jobs b", ":2\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn connection_from_the_backlog_counts_as_old() {
    let (backend, _) = connected().await;
    backend.come_back(false);
    let pop = async || {
        let mut client = Client::connect(&backend);
        client.send(b"RPOP jobs\r\n").await;
        client.stream.shutdown().await.unwrap();
        client
    };
    expect_no_effect(&backend, pop().await).await;
    backend.settle();
    assert_eq!(pop().await.read_to_end().await, b"$1\r\na\r\n");
}

/// The client may have closed its connection during the cut, and its EOF is not here yet.
#[tokio::test(start_paused = true)]
async fn waiting_write_survives_only_a_frozen_cluster() {
    for has_moved_on in [false, true] {
        let (backend, mut client) = connected().await;
        backend.0.write_delay_ms.store(5_000, Ordering::SeqCst);
        client.send(b"RPOP jobs\r\n").await;
        sleep(4 * SECOND).await;
        backend.come_back(has_moved_on);
        if has_moved_on {
            expect_no_effect(&backend, client).await;
        } else {
            client.expect("$1\r\na\r\n").await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn blocked_worker_from_before_takes_no_job() {
    let (backend, mut client) = connected().await;
    client.send(b"BRPOP later 0\r\n").await;
    sleep(SECOND).await;
    backend.come_back(true);
    backend.settle();

    let mut producer = Client::connect(&backend);
    producer.check("RPUSH later b", ":1\r\n").await;
    assert!(client.read_to_end().await.is_empty());
    producer.check("LLEN later", ":1\r\n").await;
}

/// The connection's thread can run before the replica's has noticed the pause.
#[tokio::test(start_paused = true)]
async fn write_is_withdrawn_if_the_eof_came_first() {
    let (backend, mut client) = connected().await;
    backend.0.write_delay_ms.store(450, Ordering::SeqCst);
    client.send(b"RPOP jobs\r\n").await;
    client.stream.shutdown().await.unwrap();
    sleep(Duration::from_millis(150)).await;
    backend.come_back(false);
    expect_no_effect(&backend, client).await;
}

#[tokio::test(start_paused = true)]
async fn shared_connection_gives_up_although_it_kept_sending() {
    let (backend, mut client) = connected().await;
    backend.0.write_delay_ms.store(3_000, Ordering::SeqCst);
    for _ in 0..20 {
        client.send(b"RPUSH jobs b\r\n").await;
        sleep(SECOND / 10).await;
    }
    client.stream.shutdown().await.unwrap();
    expect_no_effect(&backend, client).await;
}
