//! Large work: it completes, is charged to its payer, and keeps the order of a pipeline.

use super::*;
use quorate_support_server::client::encode;

#[tokio::test]
async fn a_pipeline_whose_turns_end_runs_each_command_once_and_in_order() {
    let backend = Single::new(1);
    let mut c = Client::connect(&backend);
    let push: Vec<&str> = ["RPUSH", "list"].into_iter().chain(vec!["x"; 50_000]).collect();
    c.send(&encode(&push)).await;
    c.expect(":50000\r\n").await;
    backend.take_calls();

    // Each search counts as 1.5 ms.
    c.send(&b"LREM list 0 absent\r\nINCR n\r\n".repeat(60)).await;
    c.expect(&(1..=60).map(|count| format!(":0\r\n:{count}\r\n")).collect::<String>()).await;
    assert!(backend.take_calls().0 >= 3, "no command was postponed");
}

#[tokio::test(start_paused = true)]
async fn only_the_payer_of_large_work_waits() {
    let backend = Single::new(1);
    let statistics = Arc::<Statistics>::default();
    let [first, second] =
        [1, 2].map(|id| Session::new(id, None, Arc::clone(&statistics), Arc::default()));
    let payer = first.payer();
    statistics.shares.charge(payer, Duration::from_secs(2), Duration::from_secs(2));
    let [mut debtor, mut other] =
        [first, second].map(|it| Client::connect_as(&backend, it, 1 << 20));

    let started = tokio::time::Instant::now();
    debtor.send(b"INCR n\r\n").await;
    other.check("INCR n", ":1\r\n").await;
    assert_eq!(started.elapsed(), Duration::ZERO);
    debtor.expect(":2\r\n").await;
    assert!(started.elapsed() > Duration::from_millis(1_900));

    // A large `SET` takes another way to the log.
    statistics.shares.charge(payer, Duration::from_secs(2), Duration::from_secs(2));
    debtor.send(&encode(&["SET", "k", &"x".repeat(Commands::LARGE_BYTES)])).await;
    debtor.expect("+OK\r\n").await;
    assert!(started.elapsed() > Duration::from_millis(3_800));

    // The front end still answers a health check, but no flood.
    statistics.shares.charge(payer, Duration::from_secs(2), Duration::from_secs(2));
    let started = tokio::time::Instant::now();
    debtor.send(b"PING\r\n").await;
    debtor.expect("+PONG\r\n").await;
    assert_eq!(started.elapsed(), Duration::ZERO);
    debtor.send(&b"PING\r\n".repeat(50_000)).await;
    debtor.expect(&"+PONG\r\n".repeat(50_000)).await;
    assert!(started.elapsed() > Duration::from_millis(1_900));
}

#[tokio::test]
async fn a_ceiling_that_is_met_repeatedly_is_reported_and_can_be_raised() {
    let statistics = Arc::<Statistics>::default();
    let session = Session::new(1, None, Arc::clone(&statistics), Arc::default());
    let mut c = Client::connect_as(&Single::new(1), session, 1 << 20);
    c.check("SADD s x", ":1\r\n").await;
    c.check("CONFIG SET command-time-limit 10", "+OK\r\n").await;

    let error = "ERR the command takes longer than command-time-limit, and nothing was executed: \
                 split it, or raise the limit with CONFIG SET";
    for _ in 0..3 {
        assert_eq!(statistics.ceilings.repeated(), None);
        c.check("SRANDMEMBER s -40000", &format!("-{error}\r\n")).await;
    }
    assert_eq!(statistics.ceilings.repeated(), Some(("srandmember", error.into())));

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
    c.expect("-ERR a blocking command needs too much memory").await;
    assert_eq!(backend.take_calls(), (0, 0));
}
