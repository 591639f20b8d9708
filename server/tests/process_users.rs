//! Users of the client port.

use crate::process::client::Client;
use crate::process::{Cluster, PATIENCE, QUORATE, wait};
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
    assert!(text.contains("refused the login"), "{text}");
    let (code, text) = run(Some("app:word"), &["transfer"]);
    assert!(code != Some(0) && text.contains("NOPERM"), "{text}");
    let (code, text) = run(Some("ops:key"), &["transfer"]);
    assert_eq!(code, Some(0), "{text}");

    let mut ops = Client::new(&cluster.address(2));
    assert!(ops.insist("AUTH ops key").is_ok() && ops.reply("ACL SETUSER new on").is_ok());
    let (code, text) = run(Some("ops:key"), &["status"]);
    assert!(code == Some(1) && text.contains("users"), "{text}");

    let mut client = Client::new(&cluster.address(1));
    assert!(client.insist("AUTH app word").is_ok());
    std::fs::remove_file(&file).unwrap();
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
    assert!(String::from_utf8(error).unwrap().contains("reaches an RDMA device"));
}
