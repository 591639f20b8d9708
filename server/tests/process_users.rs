//! Tests users and authentication on the client port.

use crate::process::client::{Client, Reply};
use crate::process::{Cluster, PATIENCE, QUORATE, wait};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;

#[test]
fn administration_needs_a_login() {
    let users = "user default off\nuser app on >word ~* +@read +@write\nuser ops on >key +@all ~*";
    let file = std::env::temp_dir().join(format!("quorate-users-{}", std::process::id()));
    std::fs::write(&file, users).unwrap();
    let mut cluster = Cluster::prepare("users", "memory", |config| {
        config.client.users = Some(file.clone());
    });
    cluster.spawn_all();

    let run = |login: Option<&str>, arguments: &[&str]| {
        let mut command = Command::new(QUORATE);
        command.args(arguments).args(["--addr", &cluster.addresses().join(",")]);
        command.env_remove("QUORATE_AUTH");
        command.envs(login.map(|login| ("QUORATE_AUTH", login)));
        let output = command.output().unwrap();
        let text = [output.stdout, output.stderr].concat();
        (output.status.code(), String::from_utf8(text).unwrap())
    };
    assert_eq!(run(Some("ops:key"), &["init"]).0, Some(0));
    wait("a healthy cluster", PATIENCE, || {
        (run(Some("ops:key"), &["status"]).0 == Some(0)).then_some(())
    });

    let (_, text) = run(None, &["status"]);
    assert!(text.contains("set QUORATE_AUTH=USER:PASSWORD"), "{text}");
    let (_, text) = run(Some("ops:wrong"), &["status"]);
    assert!(text.contains("refused the login") && text.contains("no access"), "{text}");
    wait("the client's address in the log", PATIENCE, || {
        cluster.logs().contains("a minute) peer=127.").then_some(())
    });
    let (code, text) = run(Some("app:word"), &["transfer"]);
    assert!(code != Some(0) && text.contains("NOPERM"), "{text}");
    // Retrying cannot help, so the command doesn't wait for its timeout.
    let (code, text) = run(Some("app:word"), &["member", "remove", "3", "--timeout", "5"]);
    assert!(code != Some(0) && text.contains("NOPERM") && !text.contains("timed out"), "{text}");
    let (code, text) = run(Some("ops:key"), &["transfer"]);
    assert_eq!(code, Some(0), "{text}");

    // Whatever its role, the replica whose users change reports that in its next reply.
    let status = || run(Some("ops:key"), &["status", "--require", "no-warnings"]);
    for node in 1..=3 {
        wait("equal users", PATIENCE, || (status().0 == Some(0)).then_some(()));
        let mut ops = Client::new(&cluster.address(node));
        // The digest of the previous change may still be on its way, and must not match this one.
        let change = format!("ACL SETUSER new-{node} on");
        assert!(ops.insist("AUTH ops key").is_ok() && ops.reply(&change).is_ok());
        let (code, text) = status();
        assert!(code == Some(1) && text.contains("users"), "{text}");
        assert!(ops.reply("ACL LOAD").is_ok());
    }

    let mut client = Client::new(&cluster.address(1));
    assert!(client.insist("AUTH app word").is_ok());
    std::fs::remove_file(&file).unwrap();
}

#[test]
fn revocation_reaches_every_replica_or_fails() {
    const OPS: &str = "user ops on >key ~* +@all\n";
    let directory = crate::process::Directory::new("revocation-users");
    let file = |node: u16| directory.path().join(node.to_string());
    let mut cluster = Cluster::prepare("revocation", "memory", |config| {
        let file = file(config.replica.node);
        std::fs::write(&file, format!("{OPS}user app on >word ~* +@all")).unwrap();
        config.client.users = Some(file);
    });
    cluster.spawn_all();
    let mut ops = Client::new(&cluster.address(1));
    assert!(ops.insist("AUTH ops key").is_ok());
    wait("a cluster", PATIENCE, || {
        (!matches!(ops.reply("QUORATE INIT NOWAIT"), Reply::Error(_))).then_some(())
    });
    let admits_app = |node| Client::new(&cluster.address(node)).reply("AUTH app word").is_ok();
    let mut error = |command| match ops.reply(command) {
        Reply::Error(text) => text,
        _ => String::new(),
    };

    for command in ["ACL DELUSER app", "ACL SETUSER app off", "ACL SETUSER app -set"] {
        assert!(error(command).contains("nothing was changed"), "{command}");
    }
    assert!((1..=3).all(admits_app));

    // Replica 3 keeps its old file. The retry changes nothing here, but must fail too.
    (1..=2).for_each(|node| std::fs::write(file(node), OPS).unwrap());
    assert!(error("ACL LOAD").contains("may still grant"));
    wait("replica 2's new users", PATIENCE, || (!admits_app(2)).then_some(()));
    assert!(error("ACL LOAD").contains("the old access: 3."));

    std::fs::write(file(3), OPS).unwrap();
    wait("the confirmation", PATIENCE, || error("ACL LOAD").is_empty().then_some(()));
    assert!(!(1..=3).any(admits_app));
}

#[test]
fn load_revokes_what_only_the_peers_grant() {
    const OPS: &str = "user ops on >key ~* +@all\n";
    let directory = crate::process::Directory::new("peer-grants-users");
    let file = |node: u16| directory.path().join(node.to_string());
    let with_app = format!("{OPS}user app on >word ~* +@all");
    let mut cluster = Cluster::prepare("peer-grants", "memory", |config| {
        let node = config.replica.node;
        std::fs::write(file(node), if node == 1 { OPS } else { &with_app }).unwrap();
        config.client.users = Some(file(node));
    });
    cluster.spawn_all();
    let run = |node, command: &str| {
        let mut ops = Client::new(&cluster.address(node));
        assert!(ops.insist("AUTH ops key").is_ok());
        ops.reply(command)
    };
    wait("a cluster", PATIENCE, || {
        (!matches!(run(1, "QUORATE INIT NOWAIT"), Reply::Error(_))).then_some(())
    });
    let admits_app = |node| Client::new(&cluster.address(node)).reply("AUTH app word").is_ok();
    let load = |node| wait("a load", PATIENCE, || run(node, "ACL LOAD").is_ok().then_some(()));

    // Replica 1 has started without the user.
    assert!(!run(1, "ACL SETUSER app off").is_ok() && !run(1, "ACL LOAD").is_ok());
    (2..=3).for_each(|node| std::fs::write(file(node), OPS).unwrap());
    load(1);
    assert!(!(1..=3).any(admits_app));

    // The files don't change, and the load follows the grants at once.
    for first in [1, 2] {
        assert!((first..=3).all(|node| run(node, "ACL SETUSER app on >word +@all").is_ok()));
        load(1);
        assert!(!(1..=3).any(admits_app));
    }

    // Adding a user works one host at a time.
    for node in 1..=3 {
        std::fs::write(file(node), &with_app).unwrap();
        load(node);
        assert!(admits_app(node));
    }
}

#[test]
fn a_replica_beyond_loopback_needs_a_secret_and_users() {
    let directory = crate::process::Directory::new("exposed");
    let check = |host: &str, replica_keys: &str| {
        let path = directory.path().join("replica.toml");
        let member = format!("node = 1\npeer = '{host}:7101'\nclient = '{host}:6379'");
        let text =
            format!("[replica]\nnode = 1\ndirectory = 'log'\n{replica_keys}\n[[member]]\n{member}");
        std::fs::write(&path, text).unwrap();
        crate::process::quorate(&["config", "check", path.to_str().unwrap()])
    };
    let error = String::from_utf8(check("0.0.0.0", "").stderr).unwrap();
    assert!(error.contains("`secret_file`") && error.contains("`users`"), "{error}");
    assert!(check("0.0.0.0", "trusted_network = true").status.success());

    assert!(check("127.0.0.1", "").status.success());
    let error = check("127.0.0.1", "[client]\nlisten_rdma = '127.0.0.1:6379'").stderr;
    assert!(String::from_utf8(error).unwrap().contains("reach this host's RDMA devices"));
}

#[test]
#[ignore = "slow"]
fn two_rolling_restarts_change_the_secret() {
    const NEW: &str = "the next secret of the replicas";
    let old = "the secret of the replicas";
    let mut cluster = Cluster::start("secret-changes", "file");
    for lines in [&[old, NEW][..], &[NEW]] {
        cluster.write_secret(lines);
        for node in 1..=3 {
            cluster.kill(node);
            cluster.restart(node);
            assert!(Client::new(&cluster.address(node)).insist("SET key value").is_ok());
        }
    }

    cluster.write_secret(&[old]);
    cluster.kill(1);
    cluster.restart(1);
    cluster.wait("a status that names the cause", || {
        let output = cluster.status(false);
        String::from_utf8_lossy(&output.stdout).contains("different secret").then_some(())
    });
    assert!(!Client::new(&cluster.address(1)).words("SET key other").is_ok());
}

#[test]
#[ignore = "slow"]
fn unauthenticated_connections_cannot_lock_users_out_of_any_port() {
    let directory = crate::process::Directory::new("pending-logins-users");
    let users = directory.path().join("users");
    std::fs::write(&users, "user default off\nuser ops on >key +@all ~*").unwrap();
    let metrics = quorate_rig::loopback_addresses(1).remove(0);
    let peer = std::cell::OnceCell::new();
    let mut cluster = Cluster::prepare("pending-logins", "memory", |config| {
        config.client.users = Some(users.clone());
        config.client.connections_max = Some(20);
        config.metrics.listen = (config.replica.node == 1).then(|| metrics.parse().unwrap());
        peer.get_or_init(|| config.members[0].peer.to_string());
    });
    cluster.restart(1);
    let ports = [cluster.address(1), metrics.to_string(), peer.get().unwrap().clone()];
    let connect =
        |address: &String| wait("the port", PATIENCE, || TcpStream::connect(address).ok());
    let pending_logins: Vec<_> = ports.iter().flat_map(|port| [port; 80].map(connect)).collect();

    // There are more unauthenticated connections than any port has capacity for.
    (2..=3).for_each(|node| cluster.restart(node));
    let mut ops = Client::new(&cluster.address(1));
    assert!(ops.insist("AUTH ops key").is_ok());
    wait("a cluster", PATIENCE, || {
        (!matches!(ops.reply("QUORATE INIT NOWAIT"), Reply::Error(_))).then_some(())
    });
    let mut probe = connect(&ports[1]);
    probe.write_all(b"GET /healthz HTTP/1.0\r\n\r\n").unwrap();
    assert!(std::io::read_to_string(probe).unwrap().contains("200 OK"));

    for mut pending_login in pending_logins {
        pending_login.set_read_timeout(Some(PATIENCE)).unwrap();
        let end = pending_login.read_to_end(&mut Vec::new()).map_err(|error| error.kind());
        assert_ne!(
            end,
            Err(std::io::ErrorKind::WouldBlock),
            "{pending_login:?} is still connected"
        );
    }
    assert!(ops.insist("SET key value").is_ok());
}
