//! The guest's side of the control channel. It sets up the virtual machine, and then runs programs
//! on the host's behalf.

use crate::machine::{FORWARD_MAC, LAB_MACS};
use crate::rxe::{self, Device, tool};
use crate::wire::{self, Frame, Kind, PIECE_BYTES, PORT, Program, Ready, Status};
use anyhow::{Context, Result, bail};
use parking_lot::Mutex;
use rustix::process::{Pid, Resource, Rlimit, Signal, kill_process_group, setrlimit};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom, Write};
use std::net::Ipv4Addr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};

/// Mount point of the directory shared by the host and all guests of a lab.
pub const SHARE: &str = "/quorate/share";
/// Mount point of the guest's disk.
pub const DISK: &str = "/quorate/disk";
/// Mount point of the emulated persistent memory.
pub const PMEM: &str = "/quorate/pmem";
/// Mount point of the directory for results.
pub const RESULTS: &str = "/quorate/results";
/// Name of the RDMA device in a guest.
pub const DEVICE: &str = "rxe0";
/// Name of the RDMA device on the second network.
const SECOND_DEVICE: &str = "rxe1";

/// How long to wait for a device to appear. That normally takes seconds, but can take longer on a
/// busy machine.
const DEVICE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long to wait for remaining output after a program exits, since a grandchild may keep the
/// pipe open.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(20);

/// The configuration for a lab's guests. It is stored in the shared directory, next to the script
/// that starts the agent.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Setup {
    pub(crate) hosts: u16,
    pub(crate) has_second_network: bool,
    pub(crate) device: bool,
    pub(crate) disk: bool,
    /// `None` if there is no persistent memory. Otherwise, whether it is backed by a file.
    pub(crate) pmem: Option<bool>,
    pub(crate) forwards: bool,
    pub(crate) results: bool,
    pub(crate) writable: Option<PathBuf>,
}

/// Name of the file with the [`Setup`].
pub(crate) const SETUP: &str = "setup.json";

/// IP address of a host in its lab.
#[must_use]
pub fn address(host: u16) -> Ipv4Addr {
    Ipv4Addr::from_bits(Ipv4Addr::new(10, 77, 0, 0).to_bits() + u32::from(host))
}

/// Handles the host's requests until it asks us to power off.
///
/// # Errors
/// Fails if this machine is not a guest in a lab.
pub fn run() -> Result<()> {
    let command_line = fs::read_to_string("/proc/cmdline")?;
    let host = command_line.split_whitespace().find_map(|word| word.strip_prefix("quorate.host="));
    let host: u16 = host
        .context(
            "the `agent` command only works inside a virtual machine started by quorate-soft-roce",
        )?
        .parse()?;

    let input = open_port()?;
    let output = Arc::new(Mutex::new(input.try_clone()?));

    match set_up(host) {
        Ok(ready) => send(&output, Kind::Ready, 0, &serde_json::to_vec(&ready)?),
        Err(error) => send(&output, Kind::Failed, 0, format!("{error:#}").as_bytes()),
    }

    serve(input, &output, host)
}

/// Opens the serial port to the host.
fn open_port() -> Result<File> {
    let deadline = Instant::now() + DEVICE_TIMEOUT;
    loop {
        let ports = fs::read_dir("/sys/class/virtio-ports").into_iter().flatten();
        for entry in ports.filter_map(Result::ok) {
            let name = fs::read_to_string(entry.path().join("name")).unwrap_or_default();
            if name.trim() == PORT {
                let device = Path::new("/dev").join(entry.file_name());
                let port = File::options().read(true).write(true).open(&device);
                return port.with_context(|| format!("cannot open {}", device.display()));
            }
        }
        if Instant::now() > deadline {
            bail!(
                "cannot find the serial port that connects this guest to the host. Set \
                 QUORATE_KERNEL to another kernel, and report a bug if that does not help"
            );
        }
        std::thread::park_timeout(Duration::from_millis(10));
    }
}

fn set_up(host: u16) -> Result<Ready> {
    let setup = fs::read(Path::new(SHARE).join(SETUP))
        .context("cannot read the guest's configuration from the shared directory")?;
    let setup: Setup = serde_json::from_slice(&setup).context(
        "the guest's configuration is invalid (rebuild quorate-soft-roce, and report a bug if \
         that does not help)",
    )?;

    // RDMA pins memory.
    let unlimited = Rlimit { current: None, maximum: None };
    setrlimit(Resource::Memlock, unlimited).context(
        "cannot raise the locked memory limit in the guest (this is a bug, please report it)",
    )?;

    tool("ip", &["link", "set", "lo", "up"])?;
    let own = address(host);
    let netdev = if setup.hosts > 1 {
        let netdev = netdev(&format!("{}:{host:02x}", LAB_MACS[0]))?;
        interface(&netdev, &format!("{own}/24"))?;
        netdev
    } else {
        rxe::up("d0", own)?;
        "d0".to_owned()
    };
    if setup.forwards {
        interface(&netdev_of_forwards(host)?, "10.0.2.15/24")?;
    }

    let device = match setup.device {
        true => Some(rxe::create(DEVICE, &netdev, own)?),
        false => None,
    };
    if setup.has_second_network {
        let own = Ipv4Addr::new(10, 77, 1, host as u8);
        let netdev = self::netdev(&format!("{}:{host:02x}", LAB_MACS[1]))?;
        interface(&netdev, &format!("{own}/24"))?;
        rxe::create(SECOND_DEVICE, &netdev, own)?;
    }

    if let Some(directory) = &setup.writable {
        // Without a cache, files could not be mapped, and each page fault of a program in this
        // directory would be a request to the host.
        mount_host_directory("writable", &directory.to_string_lossy(), "loose")?;
    }
    if setup.results {
        mount_host_directory("results", RESULTS, "none")?;
    }
    if setup.disk {
        mount("/dev/vda", DISK, &[])?;
    }
    if let Some(kept) = setup.pmem {
        pmem(kept).context("cannot set up the emulated persistent memory")?;
    }

    let uptime = fs::read_to_string("/proc/uptime")?;
    Ok(Ready {
        kernel: fs::read_to_string("/proc/sys/kernel/osrelease")?.trim().into(),
        gid_index: device.as_ref().map_or(0, |device: &Device| device.gid_index),
        device: device.map(|device| device.name),
        seconds: uptime.split_whitespace().next().and_then(|s| s.parse().ok()).unwrap_or(0.0),
    })
}

fn netdev_of_forwards(host: u16) -> Result<String> {
    netdev(&format!("{FORWARD_MAC}:{host:02x}"))
}

/// Name of the interface with this MAC address.
fn netdev(mac: &str) -> Result<String> {
    for entry in fs::read_dir("/sys/class/net")?.filter_map(Result::ok) {
        let address = fs::read_to_string(entry.path().join("address")).unwrap_or_default();
        if address.trim() == mac {
            return Ok(entry.file_name().to_string_lossy().into_owned());
        }
    }
    bail!(
        "no network interface in the guest has the MAC address {mac}. Set QUORATE_KERNEL to \
         another kernel, and report a bug if that does not help"
    )
}

fn interface(netdev: &str, address: &str) -> Result<()> {
    tool("ip", &["address", "add", address, "dev", netdev])?;
    tool("ip", &["link", "set", netdev, "up"]).map(drop)
}

fn mount_host_directory(tag: &str, path: &str, cache: &str) -> Result<()> {
    fs::create_dir_all(path)?;
    let options = format!("trans=virtio,version=9p2000.L,msize=512000,cache={cache}");
    tool("mount", &["-t", "9p", "-o", &options, tag, path]).map(drop)
}

fn mount(device: &str, path: &str, options: &[&str]) -> Result<()> {
    fs::create_dir_all(path)?;
    let mut arguments = vec!["-t", "ext4"];
    arguments.extend(options);
    arguments.extend([device, path]);
    tool("mount", &arguments).map(drop)
}

/// Mounts the persistent memory with direct access. Creates a file system if there is none.
fn pmem(kept: bool) -> Result<()> {
    const DEVICE: &str = "/dev/pmem0";
    let namespace = "/sys/bus/nd/devices/namespace0.0";
    // `memory` is the kernel's name for the mode that ndctl calls fsdax.
    let is_fsdax =
        fs::read_to_string(format!("{namespace}/mode")).is_ok_and(|m| m.trim() == "memory");

    if kept && !is_fsdax {
        // Creating a namespace erases the memory, so only do it if the memory is new.
        if fs::exists(DEVICE)? && has_file_system(DEVICE)? {
            bail!(
                "{DEVICE} already has a file system, but its namespace does not support direct \
                 access (DAX). Use a new persistent memory file"
            );
        }
        tool("ndctl", &["create-namespace", "-f", "-e", "namespace0.0", "-m", "fsdax"])?;
    }

    let deadline = Instant::now() + DEVICE_TIMEOUT;
    while !fs::exists(DEVICE)? {
        if Instant::now() > deadline {
            bail!(
                "timed out waiting for {DEVICE} to appear. Retry when the host is less busy, or \
                 set QUORATE_KERNEL to another kernel"
            );
        }
        std::thread::park_timeout(Duration::from_millis(20));
    }

    if !has_file_system(DEVICE)? {
        tool("mke2fs", &["-q", "-F", "-t", "ext4", "-b", "4096", DEVICE])?;
    }
    mount(DEVICE, PMEM, &["-o", "dax=always"])
}

/// Whether the superblock has the magic number of ext4.
fn has_file_system(device: &str) -> Result<bool> {
    let mut magic = [0; 2];
    let mut file = File::open(device)?;
    file.seek(SeekFrom::Start(1024 + 0x38))?;
    file.read_exact(&mut magic)?;
    Ok(magic == [0x53, 0xef])
}

type Output = Arc<Mutex<File>>;

fn send(output: &Output, kind: Kind, id: u32, payload: &[u8]) {
    let mut output = output.lock();
    // Fails if the host has gone.
    let _ = wire::write(&mut *output, kind, id, payload);
}

/// A running program.
struct Process {
    group: Pid,
    stdin: Sender<Vec<u8>>,
}

/// The running programs, by ID.
type Processes = Arc<Mutex<BTreeMap<u32, Process>>>;

fn serve(mut input: File, output: &Output, host: u16) -> Result<()> {
    let processes = Processes::default();
    loop {
        let Frame { kind, id, payload } = wire::read(&mut input).context(
            "lost the connection to quorate-soft-roce on the host, so this guest will power off",
        )?;
        match kind {
            Kind::Run => {
                let program = serde_json::from_slice(&payload).context(
                    "the host sent an invalid request to run a program (this is a bug, please \
                     report it)",
                )?;
                start(program, host, id, output, &processes);
            }
            Kind::Signal => {
                let number = payload.try_into().map(i32::from_le_bytes).ok();
                let signal = number.and_then(Signal::from_named_raw);
                let group = processes.lock().get(&id).map(|process| process.group);
                if let (Some(signal), Some(group)) = (signal, group) {
                    // This fails if the process group has just exited.
                    let _ = kill_process_group(group, signal);
                }
            }
            Kind::Stdin => {
                if let Some(process) = processes.lock().get(&id) {
                    // This fails if the program has closed its input.
                    let _ = process.stdin.send(payload);
                }
            }
            Kind::PowerOff => {
                for path in [DISK, PMEM] {
                    // This fails if the file system is in use, in which case the sync below takes
                    // care of it.
                    let _ = tool("umount", &[path]);
                }
                rustix::fs::sync();
                rustix::system::reboot(rustix::system::RebootCommand::PowerOff)?;
            }
            _ => bail!(
                "the host sent an unexpected frame on the control channel; this is a bug, please \
                 report it"
            ),
        }
    }
}

fn start(program: Program, host: u16, id: u32, output: &Output, processes: &Processes) {
    let reject = |reason: String| {
        let status = serde_json::to_vec(&Status::NotStarted(reason)).unwrap_or_default();
        send(output, Kind::Exit, id, &status);
    };
    let Some((name, arguments)) = program.argv.split_first() else {
        return reject("the command line is empty".into());
    };

    let mut command = Command::new(name);
    command
        .args(arguments)
        .env("QUORATE_HOST", host.to_string())
        .envs(program.environment)
        .current_dir(program.directory.as_deref().unwrap_or("/"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .process_group(0);

    let mut child = match command.spawn() {
        Ok(child) => child,
        Err(error) => return reject(format!("{name}: {error}")),
    };

    if let Some(pipe) = child.stdin.take() {
        let process = Process { group: Pid::from_child(&child), stdin: feed(pipe, id, output) };
        processes.lock().insert(id, process);
    }

    let output = Arc::clone(output);
    let processes = Arc::clone(processes);
    std::thread::spawn(move || {
        let status = follow(child, id, &output);
        processes.lock().remove(&id);
        let status = serde_json::to_vec(&status).unwrap_or_default();
        send(&output, Kind::Exit, id, &status);
    });
}

/// Writes pieces of input to a program. That takes a thread, because the program may never read.
fn feed(mut pipe: ChildStdin, id: u32, output: &Output) -> Sender<Vec<u8>> {
    let (sender, pieces) = channel::<Vec<u8>>();
    let output = Arc::clone(output);
    std::thread::spawn(move || {
        for piece in pieces {
            if piece.is_empty() || pipe.write_all(&piece).is_err() {
                break;
            }
            send(&output, Kind::StdinWritten, id, &[]);
        }
    });
    sender
}

/// Forwards a program's output until it exits, and returns its status.
fn follow(mut child: Child, id: u32, output: &Output) -> Status {
    let (done, ends) = channel();
    if let Some(stdout) = child.stdout.take() {
        pump(stdout, Kind::Stdout, id, output, done.clone());
    }
    if let Some(stderr) = child.stderr.take() {
        pump(stderr, Kind::Stderr, id, output, done);
    }

    let status = child.wait();
    let deadline = Instant::now() + OUTPUT_TIMEOUT;
    for _ in 0..2 {
        // If other processes keep the pipes open, give up on them after the timeout.
        let _ = ends.recv_timeout(deadline.saturating_duration_since(Instant::now()));
    }

    match status {
        Ok(status) => Status::of(status),
        Err(error) => Status::NotStarted(error.to_string()),
    }
}

fn pump(mut from: impl Read + Send + 'static, kind: Kind, id: u32, to: &Output, done: Sender<()>) {
    let to = Arc::clone(to);
    std::thread::spawn(move || {
        let mut buffer = vec![0; PIECE_BYTES];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            send(&to, kind, id, &buffer[..length]);
        }
        // This fails if the receiver has already timed out.
        let _ = done.send(());
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_addresses() {
        assert_eq!(address(1), Ipv4Addr::new(10, 77, 0, 1));
        assert_eq!(address(3), Ipv4Addr::new(10, 77, 0, 3));
    }
}
