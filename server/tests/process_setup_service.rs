//! Tests `quorate setup --service`, with replicas that embed the library in this process.

use crate::process::{Directory, PATIENCE, Ports, QUORATE, wait};
use crate::process_tls::text;
use quorate::{Builder, BytesMut, CheckpointView, Client, ClientOptions, Context, StateMachine};
use std::path::PathBuf;
use std::process::Command;
use std::{fs, io};

struct Echo;

impl StateMachine for Echo {
    fn apply(&mut self, _: &Context, command: &[u8], reply: &mut BytesMut) {
        reply.extend_from_slice(command);
    }

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    fn checkpoint(&self, _: u32) -> Option<CheckpointView> {
        Some(CheckpointView::new(|_| Ok(())))
    }

    fn restore(&mut self, _: &mut dyn io::Read, _: u32) -> io::Result<()> {
        Ok(())
    }
}

/// The directory in which `quorate setup` runs.
struct Site {
    ports: Ports,
    root: Directory,
}

impl Site {
    fn new() -> Self {
        Self { ports: Ports::reserve(), root: Directory::new("library-service") }
    }

    /// Each replica has its own loopback address, so that a certificate for the wrong one fails.
    fn host(&self, node: u16) -> String {
        self.ports.client(1).replace("127.0.0.1", &format!("127.0.80.{node}"))
    }

    fn file(&self, name: &str) -> PathBuf {
        self.root.path().join("cluster").join(name)
    }

    fn config(&self, node: u16) -> PathBuf {
        self.file(&self.host(node).replace(':', "_")).join("replica.toml")
    }

    /// Runs a command as if on replica 1's host, and returns its output.
    fn run(&self, line: &str) -> Result<String, String> {
        let mut command = Command::new(QUORATE);
        command.args(line.split(' ')).current_dir(self.root.path());
        let output = command.env("QUORATE_CONFIG", self.config(1)).output().unwrap();
        if output.status.success() { Ok(text(&output)) } else { Err(text(&output)) }
    }

    fn generate(&self) {
        let hosts = [1, 2, 3].map(|node| self.host(node)).join(" ");
        self.run(&format!("setup --service echo {hosts}")).unwrap();
    }
}

#[test]
fn generated_files_serve_a_remote_client() {
    let site = Site::new();
    site.generate();
    let start = |node| Builder::from_file(site.config(node)).unwrap().start(Echo).unwrap();
    let _replicas = [1, 2, 3].map(start);
    site.run("config check").unwrap();
    site.run("init").unwrap();

    let options = ClientOptions::from_file(site.file("client.toml")).unwrap();
    assert!(options.secret.is_some() && options.tls_files.is_some());
    let client = Client::with_options(options).unwrap().with_timeout(PATIENCE);
    assert_eq!(client.propose(b"hello").wait().unwrap(), "hello");
}

#[test]
fn restore_names_the_application() {
    let site = Site::new();
    site.generate();
    let start = |node| Builder::from_file(site.config(node)).unwrap().start(Echo).unwrap();
    let replicas = [1, 2, 3].map(start);
    site.run("init").unwrap();
    site.run("backup echo.backup").unwrap();
    drop(replicas);
    let advice = site.run("backup other.backup").unwrap_err();
    assert!(advice.contains("Your own service") && !advice.contains("quorate replay"), "{advice}");

    let restore = |file: &str, service: &str| {
        let directory = format!("{file}-{service}");
        site.run(&format!("setup --dir {directory} --service {service} localhost:7001")).unwrap();
        site.run(&format!("restore {file} --config {directory}/localhost_7001/replica.toml"))
    };
    let printed = restore("echo.backup", "echo").unwrap();
    assert!(printed.contains("a backup of `Echo`") && !printed.contains("Warning"), "{printed}");
    let printed = restore("echo.backup", "ledger").unwrap();
    assert!(printed.contains("is for the service `ledger`. If this backup is"), "{printed}");

    fs::write(site.root.path().join("dump.rdb"), b"REDIS0009\xff\0\0\0\0\0\0\0\0").unwrap();
    let printed = restore("dump.rdb", "ledger").unwrap_err();
    assert!(printed.contains("dump.rdb was not restored: it contains Redis data"), "{printed}");
}

#[test]
fn status_shows_a_restored_backup() {
    let site = Site::new();
    site.generate();
    let start = |node| Builder::from_file(site.config(node)).unwrap().start(Echo).unwrap();
    let replicas = [1, 2, 3].map(start);
    site.run("init").unwrap();
    site.run("backup echo.backup").unwrap();
    drop(replicas);
    for node in [1, 2, 3] {
        fs::remove_dir_all(site.config(node).with_file_name("log")).unwrap();
    }
    // This finds replica 1's directory through `QUORATE_CONFIG`.
    site.run("restore echo.backup").unwrap();

    let _replicas = [1, 2, 3].map(start);
    let lines = ["Replica 1 holds a restored backup", "Replica 2 holds no restored backup"];
    wait("the backup in the status", PATIENCE, || {
        let printed = site.run("status").unwrap_err();
        lines.iter().all(|line| printed.contains(line)).then_some(())
    });
    site.run("init").unwrap();
    assert!(!site.run("status").unwrap_or_else(|it| it).contains("restored backup"));
}

#[test]
fn client_address_is_refused() {
    let site = Site::new();
    site.generate();
    let client = site.host(2);
    for line in ["checkpoint {}", "rebuild {}", "status {}", "backup {} file", "init --addr {}"] {
        let printed = site.run(&line.replace("{}", &client)).unwrap_err();
        assert!(printed.contains("needs its admin address, 127.0.80.2:"), "{line}: {printed}");
    }
}

#[test]
fn service_reports_its_name_and_memory() {
    let site = Site::new();
    site.generate();
    let replica = Builder::from_file(site.config(1)).unwrap().start(Echo).unwrap();
    assert!(replica.handle().metrics().contains("quorate_service_info{name=\"echo\"} 1"));
    assert!(replica.handle().report().server.resident_bytes > Some(1 << 20));
}

#[test]
fn later_runs_keep_own_sections() {
    let site = Site::new();
    site.generate();
    let own = "[[symbol]]\nname = 'ACME'\n";
    fs::write(site.config(1), fs::read_to_string(site.config(1)).unwrap() + own).unwrap();

    site.run(&format!("setup {} --remove {}", site.host(4), site.host(2))).unwrap();
    assert!(fs::read_to_string(site.config(1)).unwrap().contains(own));
    site.run("config check").unwrap();
    Builder::from_file(site.config(4)).unwrap();
    let addresses = ClientOptions::from_file(site.file("client.toml")).unwrap().addresses;
    assert_eq!(addresses, [1, 3, 4].map(|node| site.host(node)));
}

#[test]
fn service_and_server_are_not_mixed() {
    let site = Site::new();
    site.generate();
    assert!(site.run("serve").unwrap_err().contains("is for the service `echo`"));
    assert!(site.run("setup --service other").unwrap_err().contains("is for echo, not for other"));

    site.run("setup --dir redis a").unwrap();
    assert!(site.run("setup --dir redis --service echo").unwrap_err().contains("Redis server"));
    assert!(site.run("setup --dir new --service 10.0.0.1 10.0.0.2").is_err());
}

#[test]
fn check_refuses_a_shared_admin_secret() {
    let site = Site::new();
    site.generate();
    let file = |name| site.config(1).with_file_name(name);
    fs::copy(file("client.secret"), file("admin.secret")).unwrap();
    assert!(site.run("config check").unwrap_err().contains("the same as the clients' secret"));
}
