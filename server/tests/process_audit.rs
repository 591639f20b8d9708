//! Tests the audit log lines for administrative commands.

use crate::process::client::{Client, Reply, read_reply};
use crate::process::{Cluster, PATIENCE};
use std::io::{BufReader, Write};
use std::net::TcpStream;

#[test]
fn administrative_commands_are_logged_once_with_user_and_peer() {
    let mut cluster = Cluster::start("audit", "file");
    let leader = cluster.leader();
    Client::new(&cluster.address(leader)).insist("SET a 1");
    let stream = TcpStream::connect(cluster.address(leader)).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    let peer = format!("peer=\"{}\"", stream.local_addr().unwrap());
    let mut stream = BufReader::new(stream);

    let mut pipelines = vec![
        ("ACL SETUSER ops on >hunter2 ~* +@all;AUTH ops hunter2", "default", "ACL SETUSER ops ..."),
        ("QUORATE STATUS;MULTI;FLUSHDB;DISCARD;FLUSHALL", "ops", "FLUSHALL"),
        ("MULTI;SET a 1;FLUSHDB;EXEC", "ops", "FLUSHDB"),
        // The pending write defers `CONFIG` and `EXEC`, so they are accepted twice.
        ("SET a 1;CONFIG SET slowlog-max-len 5", "ops", "CONFIG SET slowlog-max-len 5"),
        ("SET a 1;MULTI;SLOWLOG RESET;EXEC", "ops", "SLOWLOG RESET"),
    ];
    if cfg!(feature = "scripts") {
        pipelines.push(("EVAL \"redis.call('flushall')\" 0", "ops", "FLUSHALL (script)"));
    }
    pipelines.push(("CONFIG RESETSTAT", "ops", "CONFIG RESETSTAT"));
    for (requests, ..) in &pipelines {
        let inline = requests.replace(';', "\r\n") + "\r\n";
        stream.get_mut().write_all(inline.as_bytes()).unwrap();
        for request in requests.split(';') {
            let reply = read_reply(&mut stream).unwrap();
            assert!(!matches!(reply, Reply::Error(_)), "{request}: {reply:?}");
        }
    }

    cluster.wait("the last line", || cluster.logs().contains("CONFIG RESETSTAT").then_some(()));
    let log = cluster.replica(leader).logged();
    assert!(!log.contains("hunter2"), "{log}");
    let lines: Vec<_> = log.lines().filter(|line| line.contains(&peer)).collect();
    assert_eq!(lines.len(), pipelines.len(), "{log}");
    for (line, (_, user, command)) in lines.iter().zip(pipelines) {
        assert!(line.ends_with(&format!("user={user:?} {peer} command={command:?}")), "{line}");
    }
}
