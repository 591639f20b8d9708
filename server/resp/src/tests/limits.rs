//! Tests for large commands and their limits.

use super::*;
use quorate_support::server::client::encode;

#[tokio::test]
async fn a_repeatedly_exceeded_hard_limit_is_reported_and_can_be_raised() {
    let statistics = Arc::<Statistics>::default();
    let session = RedisSession::new(1, None, Arc::clone(&statistics), Arc::default());
    let mut c = Client::connect_as(&Single::new(1), session, 1 << 20);
    c.check("SADD s x", ":1\r\n").await;
    c.check("CONFIG SET command-time-limit 10", "+OK\r\n").await;

    let error = "ERR the command would take longer than command-time-limit, so nothing was \
                 executed. Split it up, or raise the limit with CONFIG SET";
    for _ in 0..3 {
        assert_eq!(statistics.hard_limits.repeated(), None);
        c.check("SRANDMEMBER s -40000", &format!("-{error}\r\n")).await;
    }
    assert_eq!(statistics.hard_limits.repeated(), Some(("srandmember", error.into())));

    c.check("CONFIG SET command-time-limit 100", "+OK\r\n").await;
    c.check("CONFIG GET command-time*", "*2\r\n$18\r\ncommand-time-limit\r\n$3\r\n100\r\n").await;
    c.check("SRANDMEMBER s -40000", &format!("*40000\r\n{}", "$1\r\nx\r\n".repeat(40_000))).await;
}

#[tokio::test]
async fn a_blocking_read_resolves_all_its_streams_at_once_and_is_limited_in_memory() {
    let backend = Single::new(1);
    let mut c = Client::connect(&backend);
    let request = |count: usize| {
        let keys = (0..count).map(|key| key.to_string());
        let words = ["XREAD", "BLOCK", "1", "STREAMS"].map(String::from).into_iter();
        encode(&words.chain(keys).chain(vec!["$".into(); count]).collect::<Vec<_>>())
    };
    c.send(&request(100)).await;
    c.expect("*-1\r\n").await;
    assert_eq!(backend.take_calls(), (0, 2));

    c.send(&request(140_000)).await;
    c.expect("-ERR blocking on this many keys needs too much memory").await;
    assert_eq!(backend.take_calls(), (0, 0));
}
