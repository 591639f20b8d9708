//! Tests invalid flags, files, ports, directories and requests. Each must produce a useful error
//! without affecting other clients.

use crate::process::client::{Client, Outcome, Reply, encode, read_reply};
use crate::process::{Cluster, Directory, PATIENCE, Ports, config, quorate, wait};
use quorate::status::{Problem, RoleName};
use quorate_linearizability::generate::Random;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::fs;
use std::io::{BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Output;
use std::time::Duration;

/// Maximum resident size of a replica in these tests, which store very little data.
const MEMORY_MAX_KIB: u64 = 1 << 20;

fn stderr_of(output: &Output) -> String {
    let printed = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(2), "{printed}");
    assert!(!printed.contains("panicked"), "{printed}");
    printed
}

/// A single replica of a cluster of three, with its own directory.
struct Single {
    root: Directory,
    ports: Ports,
}

impl Single {
    fn new(name: &str) -> Self {
        Self { root: Directory::new(name), ports: Ports::reserve() }
    }

    fn text(&self) -> String {
        toml::to_string(&config(&self.ports, self.root.path(), 1, "file")).expect("TOML")
    }

    /// The error of `quorate serve` with this configuration.
    fn start_error(&self, text: &str) -> String {
        let file = self.root.path().join("replica.toml");
        fs::write(&file, text).expect("the configuration is written");
        stderr_of(&quorate(&["serve", "--config", &file.to_string_lossy()]))
    }

    fn data(&self) -> PathBuf {
        self.root.path().join("log")
    }
}

#[test]
fn invalid_flags_are_reported_with_the_valid_ones() {
    let printed = stderr_of(&quorate(&["cluster", "--replica", "3"]));
    assert!(printed.contains("--replicas"), "{printed}");
    let printed = stderr_of(&quorate(&["cluster", "--replicas", "12"]));
    assert!(printed.contains("12 is not in 1..=9"), "{printed}");
    let printed = stderr_of(&quorate(&["serve"]));
    assert!(printed.contains("--config"), "{printed}");
    let printed = stderr_of(&quorate(&["statsu"]));
    assert!(printed.contains("status"), "{printed}");
    let root = Directory::new("bad-backend");
    let directory = root.path().to_string_lossy();
    let printed =
        stderr_of(&quorate(&["cluster", "--dir", &directory, "--storage-backend", "disk"]));
    assert!(printed.contains("'disk'") && printed.contains("emulated"), "{printed}");
}

#[test]
fn invalid_configuration_is_reported_with_its_file_and_key() {
    let single = Single::new("bad-configuration");
    let printed = stderr_of(&quorate(&["serve", "--config", "/nowhere/replica.toml"]));
    assert!(
        printed.contains("cannot read the configuration file /nowhere/replica.toml"),
        "{printed}"
    );
    let printed = single.start_error(&single.text().replace("threads", "treads"));
    assert!(printed.contains("did you mean `threads`?"), "{printed}");
    assert!(printed.contains("replica.toml"), "{printed}");
    let printed =
        single.start_error(&single.text().replace("[timers]", "[timers]\nheartbeats = 25"));
    assert!(printed.contains("did you mean `heartbeat`?"), "{printed}");
    let printed = single.start_error("node = ");
    assert!(printed.contains("replica.toml"), "{printed}");
    let printed = single.start_error(&single.text().replacen("node = 1", "node = 9", 1));
    assert!(printed.contains("replica.node is 9"), "{printed}");
    let passive = single.text().replace("[unstable]", "[unstable]\nfollowers = \"passive\"");
    let printed = single.start_error(&passive);
    let why = "transport = \"rdma\"";
    assert!(printed.contains("unstable.followers") && printed.contains(why), "{printed}");
    let root = Directory::new("bad-followers");
    let directory = root.path().to_string_lossy();
    let printed = stderr_of(&quorate(&["cluster", "--dir", &directory, "--followers", "lazy"]));
    assert!(
        printed.contains("'lazy' for '--followers") && printed.contains("passive"),
        "{printed}"
    );
}

#[test]
fn port_in_use_is_reported() {
    let single = Single::new("bad-port");
    let address = single.ports.client(1);
    let taken = TcpListener::bind(&address).expect("the port is free");
    let printed = single.start_error(&single.text());
    assert!(printed.contains(&format!("cannot listen for clients on {address}")), "{printed}");
    assert!(printed.trim_end().ends_with("stop the process that is using it"), "{printed}");
    drop(taken);
    let taken = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let address = taken.local_addr().expect("it has an address").to_string();
    let mut config = config(&single.ports, single.root.path(), 1, "file");
    config.metrics.listen = Some(address.parse().expect("an address"));
    let printed = single.start_error(&toml::to_string(&config).expect("TOML"));
    assert!(printed.contains(&format!("cannot listen for metrics at {address}")), "{printed}");
    let address = single.ports.peer(1);
    let _taken = TcpListener::bind(&address).expect("the port is free");
    let printed = single.start_error(&single.text());
    assert!(printed.contains(&address), "{printed}");
    assert!(printed.contains("in use"), "{printed}");
}

#[test]
fn unusable_data_directory_is_reported() {
    let single = Single::new("bad-directory");
    // A file at the path of the directory fails even for root.
    fs::write(single.data(), "no directory").expect("a file");
    let printed = single.start_error(&single.text());
    assert!(printed.contains(&*single.data().to_string_lossy()), "{printed}");
    assert!(printed.contains("exists but is not a directory"), "{printed}");
    fs::remove_file(single.data()).expect("the file goes");
    // A directory with other files.
    fs::create_dir(single.data()).expect("a directory");
    let precious = single.data().join("superblock");
    fs::write(&precious, "my precious notes").expect("a file");
    fs::write(single.data().join("holiday.jpg"), [7; 4096]).expect("a file");
    let printed = single.start_error(&single.text());
    assert!(printed.contains(&*single.data().to_string_lossy()), "{printed}");
    assert!(printed.contains("Move the directory aside, but do not delete it"), "{printed}");
    let notes = fs::read_to_string(&precious).expect("the file is still there");
    assert_eq!(notes, "my precious notes", "a foreign file was overwritten");
    println!("foreign directory: {printed}");
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a directory");
    for entry in fs::read_dir(from).expect("a directory") {
        let entry = entry.expect("an entry");
        fs::copy(entry.path(), to.join(entry.file_name())).expect("a copy");
    }
}

#[test]
#[ignore = "slow"]
fn directory_of_another_replica_or_cluster_or_in_use_is_rejected() {
    let other_cluster = {
        let mut cluster = Cluster::start("bad-other-cluster", "file");
        Client::new(&cluster.address(1)).insist("SET from other");
        cluster.kill_all();
        let root = Directory::new("bad-other-copy");
        copy(&cluster.replicas[0].config.replica.directory, root.path());
        root
    };
    let mut cluster = Cluster::start("bad-swapped", "file");
    Client::new(&cluster.address(1)).insist("SET from here");
    cluster.converged();
    let serve = |file: &Path| quorate(&["serve", "--config", &file.to_string_lossy()]);
    // A running replica's directory, used by a second process with different ports.
    let mut second = cluster.replicas[0].config.clone();
    let ports = Ports::reserve();
    second.members[0].peer = ports.member(1).peer;
    second.members[0].client = ports.member(1).client;
    let file = cluster.root.path().join("second.toml");
    fs::write(&file, toml::to_string(&second).expect("TOML")).expect("a configuration");
    let printed = stderr_of(&serve(&file));
    let holder = cluster.report(1).expect("it runs").process;
    assert!(printed.contains(&holder.to_string()), "names the process: {printed}");
    // The directory of replica 2, given to replica 1.
    cluster.kill(1);
    let own = cluster.replicas[0].config.replica.directory.clone();
    let aside = own.with_extension("aside");
    fs::rename(&own, &aside).expect("the directory is set aside");
    copy(&cluster.replicas[1].config.replica.directory, &own);
    let printed = stderr_of(&serve(&cluster.replicas[0].file));
    assert!(printed.contains("belongs to replica 2, but this is replica 1"), "{printed}");
    assert_eq!(printed.matches("belongs to").count(), 1, "printed once: {printed}");
    fs::remove_dir_all(&own).expect("the copy goes");
    // The directory of replica 1 of another cluster: the peers reject it.
    copy(other_cluster.path(), &own);
    cluster.restart(1);
    let cluster_id = |node: u16| {
        let id = cluster.wait("the cluster's ID", || cluster.report(node)?.cluster);
        format!("{id:016x}")
    };
    let foreign = cluster_id(1);
    let ours = cluster_id(2);
    assert_ne!(foreign, ours);
    // `quorate status` shows the reason.
    cluster.wait("a status that names both clusters", || {
        let printed = String::from_utf8_lossy(&cluster.status(false).stdout).into_owned();
        let named = printed.contains(&foreign) && printed.contains(&ours);
        (named && printed.contains("wrong cluster")).then_some(())
    });
    let mut here = Client::new(&cluster.address(cluster.leader()));
    assert_eq!(here.insist("GET from"), Reply::text("here"));
    let mut intruder = Client::new(&cluster.address(1));
    let outcome = intruder.words("SET from intruder");
    assert!(!outcome.is_ok(), "a replica of another cluster acknowledged: {outcome:?}");
    assert_eq!(here.insist("GET from"), Reply::text("here"));
    // The replica works again with its own directory.
    cluster.kill(1);
    fs::remove_dir_all(&own).expect("the copy goes");
    fs::rename(&aside, &own).expect("the directory is back");
    cluster.restart(1);
    cluster.converged();
}

#[test]
#[ignore = "slow"]
fn garbage_on_peer_and_client_ports_has_no_effect() {
    let cluster = Cluster::start("bad-bytes", "file");
    let mut client = Client::new(&cluster.address(1));
    client.insist("SET key value");
    let before = cluster.leader();
    let ballot = cluster.report(before).expect("it leads").ballot;
    let mut random = Random::new(46);
    for round in 0..60 {
        for node in 1..=3 {
            for address in [cluster.ports.peer(node), cluster.address(node)] {
                let mut stream = TcpStream::connect(&address).expect("the port listens");
                stream.set_write_timeout(Some(Duration::from_secs(5))).expect("an option");
                // The replica may close the connection at any byte.
                let _ = stream.write_all(&garbage(round, &mut random));
                let _ = stream.shutdown(Shutdown::Write);
            }
        }
        assert!(client.insist("INCR counter") == Reply::Integer(round as i64 + 1));
    }
    let after = cluster.report(cluster.leader()).expect("it leads");
    assert_eq!(after.ballot, ballot, "garbage made the leader change");
    assert!(!cluster.logs().contains("panicked"), "{}", cluster.logs());
    cluster.converged();
}

/// Cycles through random bytes, HTTP, absurd lengths, and a valid prefix with an invalid ending.
fn garbage(round: u64, random: &mut Random) -> Vec<u8> {
    let mut noise: Vec<u8> = (0..1 + random.below(4096)).map(|_| random.below(256) as u8).collect();
    match round % 6 {
        0 => noise,
        1 => b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n".to_vec(),
        2 => b"*2147483647\r\n$2147483647\r\n".to_vec(),
        3 => vec![0xff; 4096],
        4 => b"*3\r\n$3\r\nSET\r\n$3\r\nkey\r\n$-5\r\n".to_vec(),
        _ => {
            let mut bytes = encode(&[b"PING"]);
            bytes.append(&mut noise);
            bytes
        }
    }
}

fn resident_kib(process: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{process}/status")).expect("it runs");
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).expect("VmRSS");
    line.split_whitespace().nth(1).and_then(|word| word.parse().ok()).expect("a number")
}

#[test]
#[ignore = "very slow"]
fn long_server_replies_with_ten_thousand_idle_connections() {
    // Replicas inherit this limit. Both ends of a connection need a descriptor.
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
    setrlimit(Resource::Nofile, raised).expect("the soft limit may be raised");
    let descriptors = limit.maximum.unwrap_or(1 << 20);
    let count = (descriptors.saturating_sub(500) as usize).min(10_000 - 10);
    let cluster = Cluster::start("bad-idle", "memory");
    let process = cluster.report(1).expect("it runs").process;
    let before = resident_kib(process);
    let mut idle = Vec::with_capacity(count);
    for number in 0..count {
        let stream = TcpStream::connect(cluster.address(1));
        idle.push(stream.unwrap_or_else(|error| panic!("connection {number}: {error}")));
    }
    let mut client = Client::new(&cluster.address(1));
    assert!(client.insist("SET key value").is_ok());
    for stream in idle.iter_mut().step_by(count / 10 + 1) {
        stream
            .write_all(&encode(&[b"GET".as_slice(), b"key"]))
            .expect("an idle connection still works");
        stream.set_read_timeout(Some(PATIENCE)).expect("an option");
        let reply = read_reply(&mut BufReader::new(stream)).expect("an answer");
        assert_eq!(reply, Reply::text("value"));
    }
    let after = resident_kib(process);
    println!("{count} idle connections: {before} KiB before, {after} KiB with them");
    assert!(after < MEMORY_MAX_KIB, "{after} KiB");
    drop(idle);
    assert!(client.insist("SET key other").is_ok());
}

#[test]
#[ignore = "slow"]
fn client_that_never_reads_replies_uses_bounded_memory() {
    let cluster = Cluster::start("bad-greedy", "memory");
    let process = cluster.report(1).expect("it runs").process;
    let mut client = Client::new(&cluster.address(1));
    let value = vec![b'v'; 1 << 20];
    let outcome = client.call(&[b"SET", b"large", &value]);
    assert!(outcome.is_ok(), "{outcome:?}");
    let mut greedy = TcpStream::connect(cluster.address(1)).expect("a connection");
    greedy.set_write_timeout(Some(Duration::from_secs(2))).expect("an option");
    // 10 GB of replies that the client does not read.
    let question = encode(&[b"GET".as_slice(), b"large"]).repeat(100);
    let asked = (0..100).take_while(|_| greedy.write_all(&question).is_ok()).count();
    let mut most = 0;
    for number in 0..200 {
        assert_eq!(client.reply("INCR counter"), Reply::Integer(number + 1));
        most = most.max(resident_kib(process));
    }
    println!(
        "{asked} times 100 requests of a client that does not read; at most {most} KiB resident"
    );
    assert!(most < MEMORY_MAX_KIB, "{most} KiB");
    drop(greedy);
    assert!(client.insist("SET key value").is_ok());
}

#[test]
fn connections_above_the_limit_are_rejected_until_one_closes() {
    let mut cluster = Cluster::prepare("bad-crowd", "memory", |config| {
        config.client.connections_max = Some(8);
    });
    cluster.start_all();
    cluster.leader();
    let mut crowd: Vec<Client> = (0..7).map(|_| Client::new(&cluster.address(1))).collect();
    for client in &mut crowd {
        client.insist("PING");
    }
    wait("a rejection", PATIENCE, || {
        let mut late = Client::new(&cluster.address(1));
        let outcome = late.words("PING");
        crowd.push(late);
        matches!(&outcome, Outcome::Rejected(text) if text.contains("max number of clients"))
            .then_some(())
    });
    drop(crowd);
    let mut client = Client::new(&cluster.address(1));
    assert_eq!(client.insist("PING"), Reply::Simple("PONG".into()));
}

#[test]
fn memory_storage_backend_restarted_replica_does_not_vote() {
    let mut cluster = Cluster::start("bad-memory", "memory");
    let victim = cluster.follower(&[]);
    let mut client = Client::new(&cluster.address(cluster.leader()));
    client.insist("SET key value");
    cluster.kill(victim);
    cluster.restart(victim);
    let report = cluster.wait("a replica without a vote", || {
        let report = cluster.report(victim)?;
        matches!(report.problem, Some(Problem::VoteLost { .. })).then_some(report)
    });
    assert!(!report.votes, "a replica that lost its state votes: {report:?}");
    assert!(client.insist("SET key other").is_ok());
    let own = cluster.wait("the digest of the others", || {
        let converged = cluster.converged();
        cluster.report(victim).filter(|own| own.digest == converged.digest)
    });
    assert_eq!(own.role, RoleName::Learner);
    let output = cluster.status(false);
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    assert_eq!(output.status.code(), Some(1), "{printed}");
    assert!(printed.contains("cannot vote until you re-add it"), "{printed}");
    let command = format!("`quorate member replace {victim} {victim}`");
    for output in [output, cluster.status(true)] {
        let printed = String::from_utf8_lossy(&output.stdout);
        assert!(printed.contains(&command), "{printed}");
    }
    // One voter out of two is not a quorum, so writes must fail.
    cluster.kill(cluster.leader());
    let left = (1..=3).find(|node| *node != victim && cluster.report(*node).is_some());
    let left = left.expect("one voter is left");
    cluster.wait("a leaderless voter", || cluster.report(left)?.leader.is_none().then_some(()));
    let outcome = Client::new(&cluster.address(left)).words("SET key lost");
    assert!(!matches!(outcome, Outcome::Reply(_)), "{outcome:?}");
}

/// Right after the restart, the leader's status still describes the replica as a voter.
#[test]
#[ignore = "slow"]
fn memory_storage_backend_replica_is_readmitted_right_after_its_restart() {
    let mut cluster = Cluster::start("bad-readmit", "memory");
    for _ in 0..5 {
        let victim = cluster.follower(&[]);
        cluster.kill(victim);
        cluster.restart(victim);
        let node = victim.to_string();
        let output = cluster.member(&["replace", &node, &node]);
        let printed =
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        let done = format!("replica {victim} is voting again with its new disk");
        assert!(output.status.success() && printed.contains(&done), "{printed}");
        cluster.wait("its vote", || cluster.report(victim)?.votes.then_some(()));
    }
}

#[test]
fn replica_with_an_empty_disk_restarts_as_a_learner() {
    let mut cluster = Cluster::start("bad-lost-disk", "file");
    let victim = cluster.follower(&[]);
    let mut client = Client::new(&cluster.address(cluster.leader()));
    client.insist("SET key value");
    cluster.kill(victim);
    let directory = cluster.replica(victim).config.replica.directory.clone();
    fs::remove_dir_all(directory).expect("the disk is lost");
    cluster.restart(victim);
    let own = cluster.wait("the applied slot of the others", || {
        let converged = cluster.converged();
        cluster.report(victim).filter(|own| own.applied_slot == converged.applied_slot)
    });
    assert!(!own.votes && own.role == RoleName::Learner, "{own:?}");
}

#[test]
fn incomplete_request_blocks_only_its_own_connection() {
    let cluster = Cluster::start("bad-half", "memory");
    let mut half = TcpStream::connect(cluster.address(2)).expect("a connection");
    half.write_all(b"*3\r\n$3\r\nSET\r\n$3\r\nkey\r\n$1000\r\nonly a part").expect("it is sent");
    let mut client = Client::new(&cluster.address(2));
    assert!(client.insist("SET key whole").is_ok());
    half.shutdown(Shutdown::Write).expect("the end");
    let mut rest = Vec::new();
    half.set_read_timeout(Some(PATIENCE)).expect("an option");
    half.read_to_end(&mut rest).expect("the server closes too");
    assert_eq!(rest, b"");
    assert_eq!(client.reply("GET key"), Reply::text("whole"));
}

#[test]
fn a_hint_has_its_own_line_and_file_names_stay_intact() {
    let printed = stderr_of(&quorate(&["config", "check", "initialize one.toml"]));
    assert!(printed.contains("initialize one.toml") && !printed.contains("hint"), "{printed}");

    let single = Single::new("bad-hint");
    let printed = single.start_error(&single.text().replace("\"file\"", "\"dax\""));
    assert!(
        printed.contains("\nhint: To change the backend, set storage_backend = \"file\""),
        "{printed}"
    );
}
