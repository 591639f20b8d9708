//! Tests what packages and supervisors rely on: systemd notifications, and the commands that check
//! or generate installed files.

use crate::process::client::Client;
use crate::process::{self, Directory, Ports, QUORATE, config, quorate, wait};
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::os::unix::net::UnixDatagram;
use std::process::{Command, Output};

fn printed(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

#[test]
fn systemd_is_notified_when_the_replica_serves_and_when_it_stops() {
    let root = Directory::new("service-notify");
    let ports = Ports::reserve();
    let file = root.path().join("replica.toml");
    let mut config = config(&ports, root.path(), 1, "memory");
    config.replica.secret_file = None;
    let text = toml::to_string(&config).expect("TOML");
    fs::write(&file, text).expect("the configuration is written");

    // The path of a socket has at most 107 bytes.
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("notify");
    let socket = UnixDatagram::bind(&path).expect("a socket");
    socket.set_read_timeout(Some(process::PATIENCE)).expect("a timeout");
    let notification = || {
        let mut bytes = [0; 64];
        let length = socket.recv(&mut bytes).expect("a notification");
        String::from_utf8_lossy(&bytes[..length]).into_owned()
    };

    let mut command = Command::new(QUORATE);
    command.env("NOTIFY_SOCKET", &path);
    let log = file.with_extension("log");
    let mut child = process::Process::serve(command, &file, &log).expect("quorate runs");
    assert_eq!(notification(), "READY=1\n");
    // It is ready without the other replicas, which may be started after this one.
    Client::new(&ports.client(1)).insist("PING");

    let process = Pid::from_raw(child.id() as i32).expect("a process ID");
    kill_process(process, Signal::TERM).expect("the replica runs");
    assert_eq!(notification(), "STOPPING=1\n");
    let status = wait("its end", process::PATIENCE, || child.exit_status());
    assert_eq!(status.code(), Some(0), "systemd must not restart it");
}

#[test]
fn configuration_is_checked_without_touching_the_data_directory() {
    let root = Directory::new("service-config");
    let ports = Ports::reserve();
    let config = config(&ports, root.path(), 1, "file");
    let file = root.path().join("replica.toml");
    let check = |text: &str| {
        fs::write(&file, text).expect("the configuration is written");
        let output = quorate(&["config", "check", &file.to_string_lossy()]);
        (output.status.code(), printed(&output))
    };

    let text = toml::to_string(&config).expect("TOML");
    let (code, message) = check(&text);
    assert_eq!((code, message.contains("is valid")), (Some(0), true), "{message}");
    let (code, message) = check(&text.replace("threads", "treads"));
    assert_eq!(code, Some(2), "{message}");
    assert!(message.contains("did you mean `threads`?"), "{message}");
    let (code, message) = check(&text.replacen("node = 1", "node = 9", 1));
    assert_eq!((code, message.contains("replica.node is 9")), (Some(2), true), "{message}");
    assert!(!config.replica.directory.exists());

    let installed = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/replica.toml");
    for arguments in
        [&["config", "check", installed][..], &["config", "check", "--config", installed]]
    {
        let output = quorate(arguments);
        assert!(output.status.success(), "{}", printed(&output));
    }
}

#[test]
fn completions_and_manual_pages_cover_the_commands() {
    let script = quorate(&["completions", "bash"]);
    assert!(script.status.success() && printed(&script).contains("--accept-loss"));

    let root = Directory::new("service-manual");
    let pages = root.path().join("man1");
    let written = quorate(&["man", &pages.to_string_lossy()]);
    assert!(written.status.success(), "{}", printed(&written));
    let page = fs::read_to_string(pages.join("quorate-member-replace.1")).expect("a page");
    assert!(page.contains("Replace a voter"), "{page}");
}

/// A replica that cannot open one of them falls back to TCP.
#[test]
fn the_unit_allows_the_devices_of_libibverbs_and_librdmacm() {
    let unit = include_str!("../../deploy/quorate.service");
    let allowed: Vec<_> = unit.lines().filter_map(|it| it.strip_prefix("DeviceAllow=")).collect();
    assert_eq!(allowed, ["char-infiniband_verbs rw", "/dev/infiniband/rdma_cm rw"]);
}
