//! Tests connections on the replica's thread, and on client threads.

use crate::process::client::{Client, Reply, encode, read_reply};
use crate::process::{Cluster, PATIENCE, quorate, wait};
use quorate::status::Stage;
use std::io::{BufReader, Read, Write};
use std::net::{Shutdown, TcpStream};

fn connect(address: &str) -> BufReader<TcpStream> {
    let stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    BufReader::new(stream)
}

/// Waits until `command` no longer wakes the runtime of `process`.
pub(crate) fn await_replica_thread(process: u32, mut command: impl FnMut()) {
    // If commands needed the runtime, every one of them would wake it. Timers wake it too,
    // especially on a slow machine, so we count the commands that caused no wake-up.
    wait("that 8 of 20 commands wake no other thread", PATIENCE, || {
        let undisturbed = (0..20).filter(|_| {
            let before = runtime_wake_ups(process);
            command();
            runtime_wake_ups(process) == before
        });
        (undisturbed.count() >= 8).then_some(())
    });
}

/// How often the threads of the runtime have blocked (proc_pid_status(5)).
fn runtime_wake_ups(process: u32) -> u64 {
    let threads = std::fs::read_dir(format!("/proc/{process}/task")).unwrap().flatten();
    let texts = threads.filter_map(|at| std::fs::read_to_string(at.path().join("status")).ok());
    let count = |text: String| {
        let count = text.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
        count.unwrap().trim().parse::<u64>().unwrap()
    };
    texts
        .filter(|text| text.contains("quorate-clients") || text.contains("quorate-tasks"))
        .map(count)
        .sum()
}

#[test]
#[ignore = "on a busy machine, the runtime wakes up during most commands"]
fn store_commands_need_no_second_thread() {
    let mut cluster = Cluster::prepare("event-loop-thread", "memory", |at| at.client.threads = 1);
    cluster.start_all();
    let leader = cluster.leader();
    let process = cluster.report(leader).unwrap().process;
    let mut client = Client::new(&cluster.address(leader));

    await_replica_thread(process, || drop(client.insist("INCR count")));
}

#[test]
fn stages_of_store_commands_are_reported() {
    let mut cluster = Cluster::prepare("event-loop-stages", "memory", |at| at.client.threads = 1);
    cluster.start_all();
    let leader = cluster.leader();
    let mut client = Client::new(&cluster.address(leader));

    let stages = wait("all stages", PATIENCE, || {
        for _ in 0..20 {
            client.insist("INCR count");
        }
        let output = quorate(&["status", "--stages", "--addr", &cluster.address(leader)]);
        let is_printed = String::from_utf8_lossy(&output.stdout).contains("\nvoted  ");
        Some(cluster.report(leader)?.stages).filter(|stages| is_printed && stages.len() == 7)
    });
    let path = [Stage::Proposed, Stage::Committed, Stage::Applied, Stage::Replied];
    let medians = path.map(|stage| stages[&stage].p50);
    assert!(medians.is_sorted() && medians[0] < medians[1], "{stages:?}");
}

/// A thread that has set its affinity doesn't get the CPUs that its cpuset gains later.
#[test]
#[ignore = "needs strace"]
fn threads_leave_their_affinity_alone_without_a_dedicated_core() {
    let mut cluster = Cluster::prepare("event-loop-affinity", "memory", |_| {});
    let calls = tempfile::NamedTempFile::new().unwrap();
    let (output, trace) = (calls.path().to_str().unwrap(), "trace=sched_setaffinity,listen");
    cluster.set_strace(1, &["-f", "-qq", "--seccomp-bpf", "-o", output, "-e", trace]);
    cluster.start_all();
    Client::new(&cluster.address(1)).insist("SET key value");

    let calls = std::fs::read_to_string(calls.path()).unwrap();
    assert!(calls.contains("listen(") && !calls.contains("sched_setaffinity("), "{calls}");
}

#[test]
#[ignore = "slow"]
fn replies_stay_in_order_on_any_thread() {
    for threads in [1, 3] {
        let name = format!("event-loop-order-{threads}");
        let mut cluster = Cluster::prepare(&name, "memory", |at| at.client.threads = threads);
        cluster.start_all();
        let address = cluster.address(cluster.leader());
        Client::new(&address).insist("SET key value");

        std::thread::scope(|scope| {
            for client in 0..16 {
                let address = &address;
                scope.spawn(move || count_and_ping(address, client, || {}));
            }
        });
    }
}

/// Sends pipelines of two writes, some with another command between them. Calls `after_round`
/// after the replies to each.
fn count_and_ping(address: &str, client: i64, mut after_round: impl FnMut()) {
    let mut stream = connect(address);
    for round in 0..100 {
        let pings = round % (7 + client) == 0;
        let between = if pings { "PING\r\n" } else { "" };
        let pipeline = format!("INCR {client}\r\n{between}INCR {client}\r\n");
        stream.get_mut().write_all(pipeline.as_bytes()).unwrap();

        assert_eq!(read_reply(&mut stream).unwrap(), Reply::Integer(2 * round + 1));
        if pings {
            assert_eq!(read_reply(&mut stream).unwrap(), Reply::Simple("PONG".into()));
        }
        assert_eq!(read_reply(&mut stream).unwrap(), Reply::Integer(2 * round + 2));
        after_round();
    }
}

#[test]
fn slow_reader_delays_no_other_client_and_receives_everything_after_it_closed_its_side() {
    const VALUE_BYTES: usize = 1 << 20;
    const READS: usize = 24;
    let cluster = Cluster::start("event-loop-slow-reader", "memory");
    let address = cluster.address(cluster.leader());
    let mut slow = connect(&address);
    slow.get_mut()
        .write_all(&encode(&[b"SET".as_slice(), b"key", &vec![b'v'; VALUE_BYTES]]))
        .unwrap();
    assert!(read_reply(&mut slow).unwrap().is_ok());

    // More replies than the buffers of a socket hold.
    slow.get_mut().write_all(&b"GET key\r\n".repeat(READS)).unwrap();
    slow.get_ref().shutdown(Shutdown::Write).unwrap();

    // The server disconnects a client that reads nothing for 30 s, and a busy machine can take that
    // long for all rounds. So the reader takes a little after each, and a quarter in total.
    let mut replies = Vec::new();
    count_and_ping(&address, 0, || {
        slow.by_ref().take(64 << 10).read_to_end(&mut replies).unwrap();
    });
    slow.read_to_end(&mut replies).unwrap();
    assert_eq!(replies.len(), READS * (VALUE_BYTES + "$1048576\r\n\r\n".len()));
}

#[test]
fn clients_that_close_right_after_connecting_are_noticed() {
    let cluster = Cluster::start("early-close", "memory");
    let address = cluster.address(cluster.leader());
    for _ in 0..100 {
        let mut client = connect(&address);
        client.get_mut().write_all(b"PING\r\n").unwrap();
        client.get_mut().shutdown(Shutdown::Write).unwrap();
        assert_eq!(std::io::read_to_string(client).unwrap(), "+PONG\r\n");
    }
}
