//! Tests job queues (scripts, collections and blocking pops) while leaders are killed.

use crate::process::client::{Client, Outcome, Reply, encode, read_reply};
use crate::process::{Cluster, PATIENCE};
use std::collections::BTreeSet;
use std::io::{BufReader, Write};
use std::net::TcpStream;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

/// This script has a different effect on every run, so a replica that executed it again would
/// diverge.
const ENQUEUE: &[u8] = b"local id = redis.call('incr', 'id') \
    redis.call('hset', 'jobs', id, tostring({}) .. math.random()) \
    return redis.call('rpush', 'queue', id) == id and id";

/// Enqueues jobs until `stop`. Returns the acknowledged IDs, and the number of unknown outcomes.
fn produce(address: &str, progress: &AtomicUsize, stop: &AtomicBool) -> (Vec<i64>, usize) {
    let mut client = Client::new(address);
    let (mut ids, mut unknown) = (Vec::new(), 0);
    while !stop.load(Ordering::Relaxed) {
        match client.call(&[b"EVAL", ENQUEUE, b"0"]) {
            Outcome::Reply(Reply::Integer(id)) => {
                ids.push(id);
                progress.fetch_add(1, Ordering::Relaxed);
            }
            Outcome::Reply(other) => panic!("a script saw half of another one: {other:?}"),
            Outcome::Unknown(_) => unknown += 1,
            Outcome::Rejected(_) => std::thread::sleep(Duration::from_millis(5)),
        }
    }
    (ids, unknown)
}

/// Stops the producers even if the test fails.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

// Rule S13.
#[test]
#[ignore = "slow"]
fn scripts_take_effect_once_and_alike_while_leaders_are_killed() {
    let mut cluster = Cluster::start("queue-scripts", "file");
    let addresses = cluster.addresses();
    let (progress, stop) = (AtomicUsize::new(0), AtomicBool::new(false));
    let results: Vec<_> = std::thread::scope(|scope| {
        let producers = addresses.iter().chain(&addresses);
        let producers: Vec<_> =
            producers.map(|address| scope.spawn(|| produce(address, &progress, &stop))).collect();
        let stopper = StopOnDrop(&stop);
        for _ in 0..3 {
            let goal = progress.load(Ordering::Relaxed) + 100;
            cluster.wait("jobs", || (progress.load(Ordering::Relaxed) >= goal).then_some(()));
            let leader = cluster.leader();
            cluster.kill(leader);
            cluster.restart(leader);
        }
        drop(stopper);
        producers.into_iter().map(|producer| producer.join().unwrap()).collect()
    });

    let ids: Vec<i64> = results.iter().flat_map(|(ids, _)| ids.clone()).collect();
    let unknown: usize = results.iter().map(|(_, unknown)| unknown).sum();
    let Reply::Integer(jobs) = Client::new(&addresses[0]).insist("HLEN jobs") else { panic!() };
    assert_eq!(ids.iter().collect::<BTreeSet<_>>().len(), ids.len(), "an ID was given twice");
    assert!(ids.iter().all(|id| *id <= jobs), "an acknowledged job is lost");
    assert!(jobs as usize <= ids.len() + unknown, "a script took effect twice");

    cluster.converged();
    let states = addresses.iter().map(|address| Client::new(address).insist("HGETALL jobs"));
    let states: Vec<Reply> = states.collect();
    assert!(states.iter().all(|state| *state == states[0]));
}

#[test]
fn blocking_pops_that_were_given_up_during_an_outage_take_nothing() {
    let mut cluster = Cluster::start("queue-outage", "file");
    let leader = cluster.leader();
    let survivor = cluster.follower(&[]);
    let other = cluster.follower(&[survivor]);
    let address = cluster.address(survivor);
    Client::new(&address).insist("RPUSH jobs a b c");
    cluster.kill(other);
    cluster.kill(leader);

    for _ in 0..3 {
        TcpStream::connect(&address).unwrap().write_all(b"BRPOP jobs 1\r\n").unwrap();
    }
    // This sleep sets the length of the outage and is not waiting for anything. It must exceed
    // `SLOW_READ`.
    std::thread::sleep(Duration::from_millis(300));
    cluster.restart(other);
    cluster.restart(leader);
    let mut client = Client::new(&address);
    cluster.wait("closed connections", || {
        let Reply::Bulk(Some(info)) = client.reply("INFO clients") else { panic!() };
        String::from_utf8_lossy(&info).contains("blocked_clients:0").then_some(())
    });
    client.insist("SET behind the-pops");
    assert_eq!(client.insist("LLEN jobs"), Reply::Integer(3));
}

#[test]
#[ignore = "very slow"]
fn long_workers_that_only_wait_take_nothing_while_their_replica_is_cut_off() {
    let mut cluster = Cluster::prepare("queue-idle-workers", "file", |config| {
        config.client.request_timeout = Some(Duration::from_millis(1_000));
    });
    cluster.start_all();
    let leader = cluster.leader();
    let lonely = cluster.follower(&[]);
    let other = cluster.follower(&[lonely]);
    let mut client = Client::new(&cluster.address(lonely));
    client.insist("DEL jobs");

    // A worker waits once the replica has answered its first attempt, which is a read.
    let reads = |cluster: &Cluster| Some(cluster.report(lonely)?.counters.reads);
    let workers = [0; 3].map(|_| {
        cluster.converged();
        let before = reads(&cluster);
        let mut worker = TcpStream::connect(cluster.address(lonely)).unwrap();
        worker.write_all(b"BRPOP jobs 0\r\n").unwrap();
        cluster.wait("a worker that waits", || (reads(&cluster) > before).then_some(()));
        worker.set_read_timeout(Some(PATIENCE)).unwrap();
        BufReader::new(worker)
    });

    cluster.pause(leader);
    cluster.pause(other);
    let replies = workers.map(|mut worker| read_reply(&mut worker).map_err(|it| it.kind()));

    // The majority receives the jobs before any requests that the isolated replica has buffered.
    cluster.pause(lonely);
    cluster.resume(leader);
    cluster.resume(other);
    Client::new(&cluster.address(leader)).insist("SADD majority serves");
    let pushed = Client::new(&cluster.address(leader)).insist("RPUSH jobs a b c");
    cluster.resume(lonely);
    client.insist("SET behind the-pops");
    assert_eq!(client.insist("LLEN jobs"), pushed, "{replies:?}");
    // An error reply would make Celery and RQ workers exit.
    assert_eq!(replies, [0; 3].map(|_| Err(std::io::ErrorKind::UnexpectedEof)));
}

#[test]
fn a_push_at_one_replica_wakes_a_client_at_another() {
    let cluster = Cluster::start("queue-blocking", "file");
    let follower = cluster.address(cluster.follower(&[]));
    let mut observer = Client::new(&follower);
    observer.insist("DEL jobs");
    let worker =
        std::thread::spawn(move || Client::new(&follower).reply("BRPOPLPUSH jobs taken 0"));
    cluster.wait("a blocked client", || {
        let Reply::Bulk(Some(info)) = observer.reply("INFO clients") else { panic!() };
        String::from_utf8_lossy(&info).contains("blocked_clients:1").then_some(())
    });

    Client::new(&cluster.address(cluster.leader())).insist("LPUSH jobs first");
    assert_eq!(worker.join().unwrap(), Reply::text("first"));
}

#[test]
fn scripts_whose_replies_exceed_a_log_entry_together_run_once_and_in_order() {
    let cluster = Cluster::start("queue-large-jobs", "memory");
    let address = cluster.address(cluster.leader());
    Client::new(&address).insist("SETRANGE job 3000000 x");
    Client::new(&address).insist("EVAL return 0");

    // The script alone would fit into an entry, after a transaction that does not. The job bypasses
    // the interpreter, which has already started, because an unoptimized build under load could
    // time out.
    let clients = ["a", "b", "c"].map(|key| {
        let script = encode(&["EVAL", "return redis.call('incr', KEYS[1])", "1", key]);
        let round = [&b"MULTI\r\n"[..], &script, b"GET job\r\nEXEC\r\n", &script].concat();
        let mut stream = TcpStream::connect(&address).unwrap();
        stream.write_all(&round.repeat(3)).unwrap();
        BufReader::new(stream)
    });
    for mut client in clients {
        let replies = std::iter::repeat_with(|| read_reply(&mut client).unwrap());
        let counts = replies.filter_map(|reply| match reply {
            Reply::Simple(_) => None,
            Reply::Array(Some(parts)) => parts.into_iter().next(),
            other => Some(other),
        });
        assert_eq!(counts.take(6).collect::<Vec<_>>(), [1, 2, 3, 4, 5, 6].map(Reply::Integer));
    }
}

#[test]
fn a_quiescent_sentinel_stops_naming_a_leader_that_hangs() {
    let mut cluster = Cluster::prepare("hung-leader", "memory", |config| {
        config.unstable.quiesce = Some(true);
    });
    cluster.start_all();
    let leader = cluster.leader();
    let follower = cluster.follower(&[]);
    cluster.wait("quiescence", || {
        let peers = cluster.report(follower)?.peers;
        peers.iter().all(|peer| peer.last_contact_ms > Some(500)).then_some(())
    });

    let mut sentinel = Client::new(&cluster.address(follower));
    let port = |address: String| Reply::text(address.rsplit(':').next().expect("a port"));
    let others = [follower, cluster.follower(&[follower])].map(|node| port(cluster.address(node)));
    cluster.pause(leader);
    cluster.wait("another primary", || {
        let named = sentinel.reply("SENTINEL get-master-addr-by-name mymaster");
        matches!(named, Reply::Array(Some(parts)) if others.contains(&parts[1])).then_some(())
    });
}

#[test]
#[ignore = "slow"]
fn a_sentinel_without_a_leader_names_no_master() {
    let mut cluster = Cluster::start("lonely-sentinel", "memory");
    let leader = cluster.leader();
    let follower = cluster.follower(&[]);
    let other = cluster.follower(&[follower]);
    let joining = cluster.join();

    let assert_names_none = |cluster: &Cluster, node| {
        let mut sentinel = Client::new(&cluster.address(node));
        cluster.wait("no leader", || cluster.report(node).filter(|it| it.leader.is_none()));
        let address = format!("{:?}", sentinel.words("SENTINEL get-master-addr-by-name mymaster"));
        assert!(address.contains("IDONTKNOW"), "{address}");
        assert_eq!(sentinel.reply("SENTINEL MASTERS"), Reply::Array(Some(Vec::new())));
        let master = format!("{:?}", sentinel.words("SENTINEL MASTER mymaster"));
        assert!(master.contains("IDONTKNOW"), "{master}");
        // Its role changes only when the outage has lasted longer than an election.
        cluster.wait("another role", || {
            let Reply::Array(Some(role)) = sentinel.reply("ROLE") else { panic!() };
            (role[0] == Reply::text("slave")).then_some(())
        });
    };
    assert_names_none(&cluster, joining);

    cluster.pause(follower);
    cluster.pause(other);
    assert_names_none(&cluster, leader);

    cluster.pause(leader);
    cluster.resume(follower);
    assert_names_none(&cluster, follower);

    cluster.resume(other);
    let mut sentinel = Client::new(&cluster.address(follower));
    cluster.wait("a master", || {
        let named = sentinel.reply("SENTINEL get-master-addr-by-name mymaster");
        (named != Reply::Array(None)).then_some(())
    });
}

fn kill_leader(cluster: &mut Cluster) {
    cluster.kill(cluster.leader());
}

#[test]
#[ignore = "needs the packages of three queues: `.ci/run long`"]
fn long_queues_run_and_follow_the_leader_as_clients_of_sentinel() {
    for (interpreter, program) in [("python3", "queues.py"), ("node", "queues.js")] {
        let mut cluster = Cluster::start(program, "file");
        crate::process_clients::run(Command::new(interpreter), program, &mut cluster, kill_leader);
    }
}

#[test]
fn no_client_publishes_on_the_channels_of_sentinel() {
    let cluster = Cluster::start("sentinel-channels", "memory");
    let mut client = Client::new(&cluster.address(cluster.leader()));
    client.insist("EVAL return 0");
    let assert_refused = |outcome: Outcome| {
        let text = format!("{outcome:?}");
        assert!(text.contains("reserved for Sentinel"), "{text}");
    };

    let script = b"return redis.call('publish', ARGV[1], 'mymaster')";
    for channel in ["+switch-master", "switch-master", "+sdown", "-odown", "+slave", "+sentinel"] {
        assert_refused(client.words(&format!("PUBLISH {channel} mymaster")));
        assert_refused(client.call(&[b"EVAL", script, b"0", channel.as_bytes()]));
        client.reply("MULTI");
        assert_refused(client.words(&format!("PUBLISH {channel} mymaster")));
        assert!(format!("{:?}", client.words("EXEC")).contains("EXECABORT"));
    }
    for channel in ["+4930123456", "+news", "sentinel", "switch-master-room"] {
        assert_eq!(client.insist(&format!("PUBLISH {channel} text")), Reply::Integer(0));
    }
}
