//! Tests for long pipelines, many blocked clients, and what clients see during an outage.

use super::*;

/// Sends all requests before reading anything, using 64 KiB socket buffers and the smallest memory
/// limit.
async fn send_without_reading(backend: &Single, requests: &str) -> (Client, bool) {
    let statistics = Statistics::default().with_buffer_limit(0);
    let session = RedisSession::new(1, None, statistics.into(), Settings::default().into());
    let mut c = Client::connect_as(backend, session, 64 << 10);
    let is_sent = c.stream.write_all(requests.as_bytes()).await.is_ok();
    (c, is_sent)
}

fn set(value: &str) -> String {
    format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${}\r\n{value}\r\n", value.len())
}

#[tokio::test(start_paused = true)]
async fn a_client_may_send_a_long_pipeline_before_it_reads() {
    let value = "v".repeat(10_000);
    let requests = (set(&value) + "GET k\r\nINCR n\r\n").repeat(300);
    let (mut c, is_sent) = send_without_reading(&Single::new(1), &requests).await;
    assert!(is_sent);
    for count in 1..=300 {
        c.expect(&format!("+OK\r\n$10000\r\n{value}\r\n:{count}\r\n")).await;
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_pipeline_whose_requests_and_replies_both_exceed_the_memory_is_closed() {
    let value = "v".repeat(100_000);
    let bulk_load = set(&value) + "GET k\r\n" + &set(&value).repeat(400);
    let (mut c, is_sent) = send_without_reading(&Single::new(1), &bulk_load).await;
    assert!(is_sent);
    c.expect(&format!("+OK\r\n$100000\r\n{value}\r\n{}", "+OK\r\n".repeat(400))).await;

    let both = (set(&value) + "GET k\r\n").repeat(400);
    let (c, is_sent) = send_without_reading(&Single::new(1), &both).await;
    assert!(!is_sent);
    assert_eq!(c.ended().await.unwrap_err().kind(), std::io::ErrorKind::OutOfMemory);
}

#[tokio::test(start_paused = true)]
async fn a_push_wakes_as_many_waiters_as_it_has_elements_before_any_has_finished() {
    use crate::pubsub::{Competitors, Waiter};
    let backend = Single::new(1);
    let waiters = [(); 5].map(|()| {
        Waiter::new(Arc::clone(backend.broker()), 0, &[b"jobs"], Some(Competitors::Pops))
    });
    Client::connect(&backend).check("RPUSH jobs a b c", ":3\r\n").await;
    for (index, waiter) in waiters.iter().enumerate() {
        let woken = timeout(Duration::from_secs(1), waiter.woken()).await;
        assert_eq!(woken.is_ok(), index < 3, "waiter {index}");
        waiter.pass_on();
    }
}

// Rule S16.
#[tokio::test(start_paused = true)]
async fn an_outage_closes_an_established_connection_and_is_reported_on_a_new_one() {
    let backend = Single::new(1);
    backend.fail_with(Some(SubmitError::Unavailable));
    let error = format!("-{}\r\n", SubmitError::Unavailable);
    for (first, expected) in [("SELECT 1", &*error), ("CLIENT SETNAME any", "")] {
        for command in ["SET k v\r\n", "GET k\r\n", "BRPOP jobs 0\r\n"] {
            let mut c = Client::connect(&backend);
            c.send(format!("{first}\r\n").as_bytes()).await;
            c.expect("+OK\r\n").await;
            c.send(command.as_bytes()).await;
            assert_eq!(c.read_to_end().await, expected.as_bytes(), "{first}; {command}");
        }
    }
}

// Rule S16.
#[tokio::test(start_paused = true)]
async fn short_outage_only_delays() {
    let backend = Single::new(1);
    let mut c = Client::connect(&backend);
    c.check("PING", "+PONG\r\n").await;
    let large = set(&"v".repeat(200_000));
    for (error, request, reply) in [
        (SubmitError::Busy, "INCR n\r\n", ":1\r\n"),
        (SubmitError::TimedOut, "GET n\r\n", "$1\r\n1\r\n"),
        (SubmitError::NoLeader, "BRPOP jobs 0.1\r\n", "*-1\r\n"),
        (SubmitError::Unavailable, &large, "+OK\r\n"),
    ] {
        backend.fail_with(Some(error));
        c.send(request.as_bytes()).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        backend.fail_with(None);
        c.expect(reply).await;
    }
}

// Rule S16.
#[tokio::test(start_paused = true)]
async fn pooled_connection_waits_too() {
    let backend = Single::new(1);
    let mut c = Client::connect(&backend);
    tokio::time::sleep(Duration::from_secs(2)).await;
    backend.fail_with(Some(SubmitError::Unavailable));
    c.send(b"INCR n\r\n").await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    backend.fail_with(None);
    c.expect(":1\r\n").await;
}

// Rule S16.
#[tokio::test]
async fn unknown_outcome_closes() {
    let backend = Single::new(1);
    let mut c = Client::connect(&backend);
    c.check("INCR n", ":1\r\n").await;
    backend.fail_with(Some(SubmitError::Unknown("timed out".into())));
    c.send(b"PING\r\nINCR n\r\nPING\r\n").await;
    assert_eq!(c.read_to_end().await, b"+PONG\r\n");
    assert_eq!(backend.take_calls(), (2, 0));
}

// Rule S15.
#[tokio::test(start_paused = true)]
async fn abandoned_write_is_dropped() {
    let backend = Single::new(1);
    let mut c = Client::connect(&backend);
    c.check("PING", "+PONG\r\n").await;
    backend.fail_with(Some(SubmitError::Unavailable));
    c.send(b"SET k old\r\n").await;
    tokio::time::sleep(Duration::from_millis(250)).await;
    drop(c);
    backend.fail_with(None);
    tokio::time::sleep(Duration::from_secs(1)).await;
    Client::connect(&backend).check("EXISTS k", ":0\r\n").await;
}

// Rule S15.
#[tokio::test(start_paused = true)]
async fn retry_in_flight_is_dropped() {
    let backend = Single::new(1);
    let mut c = Client::connect(&backend);
    c.check("RPUSH jobs a", ":1\r\n").await;
    backend.fail_with(Some(SubmitError::Unavailable));
    c.send(b"RPOP jobs\r\n").await;

    // The retry starts after 100 ms, and would take effect 50 ms later.
    tokio::time::sleep(Duration::from_millis(50)).await;
    backend.fail_with(None);
    backend.0.write_delay_ms.store(50, Ordering::SeqCst);
    tokio::time::sleep(Duration::from_millis(75)).await;
    drop(c);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(backend.take_calls().0, 3);
    Client::connect(&backend).check("LLEN jobs", ":1\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn idle_workers_write_nothing() {
    let backend = Single::new(1);
    let mut c = Client::connect(&backend);
    c.check("XGROUP CREATE events group $ MKSTREAM", "+OK\r\n").await;
    c.check("XGROUP CREATECONSUMER events group worker", ":1\r\n").await;
    c.check("RPUSH active job", ":1\r\n").await;
    backend.take_calls();
    for poll in [
        "BRPOP a b 1",
        "BLMOVE a active LEFT RIGHT 1",
        "BZPOPMIN a 1",
        "BLMPOP 1 2 a b LEFT",
        "XREADGROUP GROUP group worker BLOCK 1000 STREAMS events >",
    ] {
        c.check(poll, "*-1\r\n").await;
        assert_eq!(backend.take_calls(), (0, 1), "{poll}");
    }
    c.check("BLMOVE a b UP DOWN 1", "-ERR syntax error\r\n").await;

    // A worker with a backlog only reads once.
    c.check("RPUSH a 1 2", ":2\r\n").await;
    backend.take_calls();
    c.check("BLMOVE a b LEFT LEFT 1", "$1\r\n1\r\n").await;
    c.check("BLMOVE a b LEFT LEFT 1", "$1\r\n2\r\n").await;
    assert!(matches!(backend.take_calls(), (2, 0 | 1)));
}

#[tokio::test]
async fn batches_grow_unless_replication_is_slow() {
    let pipeline = format!("SET k {}\r\n", "v".repeat(1_000)).repeat(5_000);
    for (batch_time, expected) in [(DEADLINE, 3..=5), (Duration::from_millis(1), 38..=45)] {
        let backend = Single::new(1);
        backend.0.write_delay_ms.store(5, Ordering::SeqCst);
        let settings = Settings { batch_time, ..Settings::default() };
        let mut c = Client::connect_with(&backend, settings, 8 << 20);
        c.send(pipeline.as_bytes()).await;
        c.expect(&"+OK\r\n".repeat(5_000)).await;
        let (writes, _) = backend.take_calls();
        assert!(expected.contains(&writes), "{writes} batches");
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_pipelines_that_exceed_the_memory_together_all_complete() {
    let backend = Single::new(1);
    let statistics = Arc::new(Statistics::default().with_buffer_limit(0));
    let value = "v".repeat(50_000);
    let mut clients = tokio::task::JoinSet::new();
    for id in 1..=12 {
        let session = RedisSession::new(id, None, Arc::clone(&statistics), Arc::default());
        let mut c = Client::connect_as(&backend, session, 64 << 10);
        let (pair, replies) = (set(&value) + "GET k\r\n", format!("+OK\r\n$50000\r\n{value}\r\n"));
        clients.spawn(async move {
            c.send(pair.repeat(120).as_bytes()).await;
            c.expect(&replies.repeat(120)).await;
        });
    }
    clients.join_all().await;
}
