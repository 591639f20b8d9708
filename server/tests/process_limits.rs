//! Tests replicas with different configuration files, and changes to the value size limit (rule
//! S14).

use crate::process::client::{Client, Outcome, Reply};
use crate::process::{Cluster, PATIENCE};
use std::time::Duration;

const MIB: usize = 1 << 20;

fn limit(cluster: &Cluster, node: u16) -> Reply {
    match Client::new(&cluster.address(node)).insist("CONFIG GET proto-max-bulk-len") {
        Reply::Array(Some(mut pair)) => pair.remove(1),
        other => panic!("{other:?}"),
    }
}

fn wait_for_limit(cluster: &Cluster, bytes: usize) {
    let expected = Reply::Bulk(Some(bytes.to_string().into()));
    cluster.wait("the limit at all replicas", || {
        (1..=3).all(|node| limit(cluster, node) == expected).then_some(())
    });
}

#[test]
#[ignore = "slow"]
fn limit_is_changed_by_one_command_and_no_file_can_stop_commits() {
    // Replica 1's rings are 4 MiB, and the other replicas' rings are larger.
    let mut cluster = Cluster::prepare("limits-unequal", "file", |config| {
        let node = usize::from(config.replica.node);
        config.client.value_bytes_max = Some(node * MIB);
        config.unstable.segment_bytes = Some((node * MIB / 4) as u64);
        config.unstable.window_bytes_max = Some(node * 1000);
    });
    cluster.start_all();
    let follower = cluster.follower(&[]);
    let mut client = Client::new(&cluster.address(follower));
    assert_eq!(client.insist("STRLEN long"), Reply::Integer(0));

    for wrong in ["1", "32mb", "many"] {
        let reply = client.reply(&format!("CONFIG SET proto-max-bulk-len {wrong}"));
        assert!(matches!(&reply, Reply::Error(text) if text.contains("CONFIG SET failed")));
    }
    // The new limit also applies to the open connection.
    assert!(client.words("CONFIG SET proto-max-bulk-len 7mb").is_ok());
    wait_for_limit(&cluster, 7 * MIB);
    let outcome = client.call(&[b"SET", b"long", &vec![b'v'; 7 * MIB]]);
    assert!(outcome.is_ok(), "{outcome:?}");

    // A restarted replica can't know the limit until it has reached a leader. Until then it must
    // not report the limit from its own file, or close a connection because of it.
    cluster.kill_all();
    cluster.restart(1);
    let mut alone = Client::new(&cluster.address(1));
    alone.insist("PING");
    assert!(format!("{:?}", alone.words("CONFIG GET proto-max-bulk-len")).contains("LOADING"));
    assert!(matches!(alone.call(&[b"ECHO", &vec![b'v'; 2 * MIB]]), Outcome::Reply(Reply::Bulk(_))));
    (2..=3).for_each(|node| cluster.restart(node));
    let mut client = Client::new(&cluster.address(follower));
    client.insist("STRLEN long");

    // The long value is near the end of each log when we lower the limit and restart all replicas.
    assert!(client.words("CONFIG SET proto-max-bulk-len 4kb").is_ok());
    cluster.kill_all();
    cluster.start_all();
    wait_for_limit(&cluster, 4096);
    for node in 1..=3 {
        let mut client = Client::new(&cluster.address(node));
        assert_eq!(client.insist("STRLEN long"), Reply::Integer(7 * MIB as i64));
        assert!(client.call(&[b"SET", b"short", &[b'v'; 4096]]).is_ok());
        let above = client.call(&[b"SET", b"short", &[b'v'; 4097]]);
        assert!(matches!(above, Outcome::Reply(Reply::Error(_)) | Outcome::Unknown(_)));
    }
    cluster.converged();
}

// Rule S13.
#[test]
#[ignore = "slow"]
fn the_effects_of_a_script_span_entries_and_survive_a_restart() {
    let mut cluster = Cluster::prepare("limits-parts", "file", |config| {
        // A busy machine needs many seconds for these 34 MiB, and every election starts the
        // transfer over.
        config.timers.election_timeout = Some(Duration::from_secs(2));
        config.client.request_timeout = Some(Duration::from_millis(60_000));
        config.client.value_bytes_max = Some(MIB);
    });
    cluster.start_all();
    let mut client = Client::new(&cluster.address(cluster.follower(&[]))).timeout(PATIENCE);
    client.insist("LLEN list");

    // Both the script's writes and its reply exceed the maximum size of a message between replicas.
    let script = "for i = 1, 34 do redis.call('rpush', 'list', string.rep('x', 2^20)) end \
                  return redis.call('lrange', 'list', 0, -1)";
    let outcome = client.call(&[b"EVAL", script.as_bytes(), b"0"]);
    let Outcome::Reply(Reply::Array(Some(elements))) = outcome else { panic!("{outcome:?}") };
    assert!(elements == vec![Reply::Bulk(Some(vec![b'x'; MIB])); 34]);

    cluster.kill_all();
    cluster.start_all();
    for node in 1..=3 {
        assert_eq!(Client::new(&cluster.address(node)).insist("LLEN list"), Reply::Integer(34));
    }
    cluster.converged();
}

#[test]
fn status_reports_a_maxmemory_that_differs_from_the_file_or_exceeds_the_memory() {
    let mut cluster = Cluster::prepare_of(1, "limits-maxmemory", "file", |config| {
        config.limits.process_memory_bytes = Some(1 << 30);
        config.limits.dataset_bytes_max = Some(100 << 20);
    });
    cluster.start_all();
    let mut client = Client::new(&cluster.address(1));
    for (maxmemory, expected) in [
        ("200mb", Some("Run `CONFIG SET maxmemory 104857600`, or correct the file")),
        (
            "900mb",
            Some("maxmemory is 900.0 MiB, but this replica only has enough memory for 602.4"),
        ),
        ("100mb", None),
    ] {
        client.insist(&format!("CONFIG SET maxmemory {maxmemory}"));
        cluster.wait(maxmemory, || match (cluster.report(1)?.problem, expected) {
            (Some(problem), Some(text)) => problem.to_string().contains(text).then_some(()),
            (problem, _) => (problem.is_none() && expected.is_none()).then_some(()),
        });
    }
}
