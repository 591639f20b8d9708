//! A lab is a set of virtual machines that act as hosts, with a simulated network between them.

use crate::agent::{self, SETUP, Setup};
use crate::guest::{Guest, Output, Running};
use crate::kernel::Kernel;
use crate::machine::{self, Accelerator, Machine, Parts, Pmem};
use crate::requirements;
use crate::switch::Switch;
use crate::wire::{Program, Ready};
use crate::{initramfs, programs};
use anyhow::{Context, Result, bail};
use parking_lot::{Mutex, MutexGuard};
use std::fs;
use std::io::Read;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum number of hosts in a lab.
pub const HOSTS_MAX: u16 = 9;
/// How long a machine may take from power-on until its setup is complete.
const BOOT_TIMEOUT: Duration = Duration::from_secs(240);
/// How often we restart a host whose emulator crashes during boot. QEMU 7.2 occasionally does that
/// when it emulates two CPUs on a busy machine, sometimes twice in a row.
const BOOT_RETRIES: u32 = 5;
/// Timeout for a clean power-off.
const POWER_OFF_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for a command that reconfigures a guest.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(240);
/// Large enough for 4096-byte RDMA packets plus their headers.
const MTU: u32 = 4500;

/// Modules of every machine, in load order.
const MODULES: [&str; 5] = ["virtio_pci", "virtio_console", "9p", "9pnet_virtio", "overlay"];
/// ext4 and rxe request these at run time. Recent kernels neither have nor need them.
const CHECKSUM_MODULES: [&str; 2] = ["crc32c_generic", "crc32_generic"];
const NETWORK_MODULES: [&str; 1] = ["virtio_net"];
const DEVICE_MODULES: [&str; 4] = ["dummy", "rdma_rxe", "ib_uverbs", "rdma_ucm"];
const DISK_MODULES: [&str; 2] = ["virtio_blk", "ext4"];
const PMEM_MODULES: [&str; 4] = ["ext4", "nd_e820", "nfit", "nd_pmem"];

/// Configuration of a lab.
#[derive(Clone, Debug)]
pub struct Builder {
    hosts: u16,
    memory_mebibytes: u32,
    cpus: u32,
    device: bool,
    has_second_network: bool,
    disk_mebibytes: u32,
    pmem: Option<Pmem>,
    forwards: Vec<u16>,
    results: Option<PathBuf>,
    writable: Option<PathBuf>,
    accelerator: Option<Accelerator>,
    agent: PathBuf,
    seed: u64,
}

impl Builder {
    /// Creates a builder for one host with Soft-RoCE, one CPU and 768 MiB of memory. `agent` is the
    /// path to the `quorate-soft-roce` binary, which also runs inside the guests.
    #[must_use]
    pub fn new(agent: impl Into<PathBuf>) -> Self {
        Self {
            hosts: 1,
            memory_mebibytes: 768,
            cpus: 1,
            device: true,
            has_second_network: false,
            disk_mebibytes: 0,
            pmem: None,
            forwards: Vec::new(),
            results: None,
            writable: None,
            accelerator: None,
            agent: agent.into(),
            seed: 1,
        }
    }

    /// Number of hosts, 1 to 9.
    #[must_use]
    pub fn hosts(mut self, hosts: u16) -> Self {
        self.hosts = hosts;
        self
    }

    /// Memory per host, in MiB.
    #[must_use]
    pub fn memory_mebibytes(mut self, mebibytes: u32) -> Self {
        self.memory_mebibytes = mebibytes;
        self
    }

    /// CPUs per host.
    #[must_use]
    pub fn cpus(mut self, cpus: u32) -> Self {
        self.cpus = cpus;
        self
    }

    /// Whether hosts have an RDMA device.
    #[must_use]
    pub fn device(mut self, device: bool) -> Self {
        self.device = device;
        self
    }

    /// Whether the hosts have a second interface and a second RDMA device, `rxe1`, on a network of
    /// their own. There, host N has the address `10.77.1.N`.
    #[must_use]
    pub fn second_network(mut self, is_present: bool) -> Self {
        self.has_second_network = is_present;
        self
    }

    /// Adds a disk to each host, mounted at [`agent::DISK`]. Its contents survive when the host
    /// restarts.
    #[must_use]
    pub fn disk_mebibytes(mut self, mebibytes: u32) -> Self {
        self.disk_mebibytes = mebibytes;
        self
    }

    /// Adds emulated persistent memory to each host, mounted at [`agent::PMEM`]. With several hosts
    /// the suffix `.1`, `.2` … is appended to the file name.
    #[must_use]
    pub fn pmem(mut self, pmem: Pmem) -> Self {
        self.pmem = Some(pmem);
        self
    }

    /// Forwards one of the guests' TCP ports to this machine. Use [`Host::forwarded`] to get the
    /// address.
    #[must_use]
    pub fn forward(mut self, port: u16) -> Self {
        self.forwards.push(port);
        self
    }

    /// Lets the guests write to a directory on this machine, which they see at `/quorate/results`.
    #[must_use]
    pub fn results(mut self, root: impl Into<PathBuf>) -> Self {
        self.results = Some(root.into());
        self
    }

    /// Lets a single guest write to a directory on this machine, which it sees at the same absolute
    /// path. The guest caches its changes until it runs `sync`.
    #[must_use]
    pub fn writable(mut self, directory: impl Into<PathBuf>) -> Self {
        self.writable = Some(directory.into());
        self
    }

    /// Sets how the guests are virtualized. The default is KVM, provided that a test guest boots
    /// with it.
    #[must_use]
    pub fn accelerator(mut self, accelerator: Accelerator) -> Self {
        self.accelerator = Some(accelerator);
        self
    }

    /// Sets the seed for random network faults.
    #[must_use]
    pub fn seed(mut self, seed: u64) -> Self {
        self.seed = seed;
        self
    }

    /// Boots all hosts in parallel and waits until their setup is complete.
    ///
    /// # Errors
    /// Fails if a requirement is missing or a machine does not start. In the latter case, the error
    /// includes the end of the machine's console output.
    pub fn start(self) -> Result<Lab> {
        if self.hosts == 0 || self.hosts > HOSTS_MAX {
            bail!("the number of hosts must be between 1 and {HOSTS_MAX}, but is {}", self.hosts);
        }
        if self.has_second_network && self.hosts == 1 {
            bail!("a second network needs at least two hosts");
        }
        if let Some(Pmem::Volatile { mebibytes } | Pmem::Kept { mebibytes, .. }) = &self.pmem
            && (*mebibytes == 0 || mebibytes % 16 != 0)
        {
            bail!(
                "the persistent memory size must be a multiple of 16 MiB, but is {mebibytes} MiB"
            );
        }

        let found = requirements::check()?;
        if !found.complete() {
            bail!(found.summary());
        }
        if matches!(self.pmem, Some(Pmem::Kept { .. })) && programs::locate("ndctl").is_none() {
            bail!(
                "storing persistent memory in a file requires `ndctl`. Install the ndctl package"
            );
        }

        let kernel = found.kernel.context(
            "there is no kernel to boot. Set QUORATE_KERNEL to a kernel image or an unpacked \
             kernel package",
        )?;
        let accelerator = match self.accelerator {
            Some(accelerator) => accelerator,
            None => machine::accelerator(&kernel)?,
        };

        remove_leftovers();
        let prefix = format!("{DIRECTORY_PREFIX}{}-", std::process::id());
        let root = tempfile::Builder::new().prefix(&prefix).tempdir()?;

        let networks = if self.hosts == 1 { 0 } else { 1 + u16::from(self.has_second_network) };
        let mut switches = Vec::new();
        for network in 0..networks {
            let directory = root.path().join(network.to_string());
            fs::create_dir(&directory)?;
            switches.push(Switch::start(&directory, self.hosts, self.seed)?);
        }

        let share = root.path().join("share");
        fs::create_dir(&share)?;
        self.fill_share(&share, &kernel)?;

        let initramfs = root.path().join("initramfs");
        let checksums = CHECKSUM_MODULES.into_iter().filter(|name| kernel.modules(&[name]).is_ok());
        let modules = kernel.modules(&Vec::from_iter(checksums.chain(self.modules())))?;
        initramfs::build(initramfs::MAIN_SCRIPT, &modules, &initramfs)?;

        let mut hosts = Vec::new();
        for number in 1..=self.hosts {
            hosts.push(Host::new(number, &self, root.path())?);
        }

        let shared =
            Shared { builder: self, kernel, accelerator, share, initramfs, _directory: root };
        let lab = Lab { hosts, switches, shared };
        lab.boot(&lab.hosts.iter().collect::<Vec<_>>())?;
        Ok(lab)
    }

    fn modules(&self) -> Vec<&'static str> {
        let mut modules = MODULES.to_vec();
        if self.hosts > 1 || !self.forwards.is_empty() {
            modules.extend(NETWORK_MODULES);
        }
        if self.device {
            modules.extend(DEVICE_MODULES);
        } else if self.hosts == 1 {
            modules.push("dummy");
        }
        if self.disk_mebibytes > 0 {
            modules.extend(DISK_MODULES);
        }
        if self.pmem.is_some() {
            modules.extend(PMEM_MODULES);
        }
        modules
    }

    /// Writes the files that a guest reads when it boots.
    fn fill_share(&self, share: &Path, kernel: &Kernel) -> Result<()> {
        let setup = Setup {
            hosts: self.hosts,
            has_second_network: self.has_second_network,
            device: self.device,
            disk: self.disk_mebibytes > 0,
            pmem: self.pmem.as_ref().map(|pmem| matches!(pmem, Pmem::Kept { .. })),
            forwards: !self.forwards.is_empty(),
            results: self.results.is_some(),
            writable: self.writable.clone(),
        };
        fs::write(share.join(SETUP), serde_json::to_vec(&setup)?)?;

        let modules = fs::canonicalize(&kernel.modules)?;
        fs::write(
            share.join("modules"),
            modules.to_str().context("the path to the kernel modules is not valid UTF-8")?,
        )?;

        let agent = fs::canonicalize(&self.agent).with_context(|| {
            format!(
                "cannot find the quorate-soft-roce binary at {} (build it with `cargo build -p \
                 quorate-soft-roce`)",
                self.agent.display()
            )
        })?;
        let agent = agent
            .to_str()
            .context("the path to the quorate-soft-roce binary is not valid UTF-8")?
            .replace('\'', r"'\''");
        let script = format!(
            "export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/tmp\n\
             '{agent}' agent\n\
             echo \"the agent ended: $?\"\n\
             echo o >/proc/sysrq-trigger\nsleep 60\n"
        );
        fs::write(share.join("boot"), script)?;
        Ok(())
    }
}

/// The prefix of a lab's directory name, which is followed by the process ID.
const DIRECTORY_PREFIX: &str = "quorate-lab-";

/// Removes the directories of labs whose process was killed.
fn remove_leftovers() {
    for entry in fs::read_dir(std::env::temp_dir()).into_iter().flatten().filter_map(Result::ok) {
        let name = entry.file_name().to_string_lossy().into_owned();
        let process = name.strip_prefix(DIRECTORY_PREFIX).and_then(|rest| rest.split('-').next());
        if process.is_some_and(|process| !Path::new("/proc").join(process).exists()) {
            // Fails for directories of other users.
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}

#[derive(Debug)]
struct Shared {
    builder: Builder,
    kernel: Kernel,
    accelerator: Accelerator,
    share: PathBuf,
    initramfs: PathBuf,
    /// Contains all files of the lab, and is removed with it.
    _directory: tempfile::TempDir,
}

/// A set of running hosts. Dropping it cuts their power and removes their files.
#[derive(Debug)]
pub struct Lab {
    hosts: Vec<Host>,
    switches: Vec<Switch>,
    shared: Shared,
}

impl Lab {
    /// Host `number`, from 1.
    ///
    /// # Panics
    /// If there is no such host.
    #[must_use]
    pub fn host(&self, number: u16) -> &Host {
        &self.hosts[usize::from(number) - 1]
    }

    /// All hosts.
    #[must_use]
    pub fn hosts(&self) -> &[Host] {
        &self.hosts
    }

    /// The network between the hosts.
    ///
    /// # Panics
    /// If there is only one host.
    #[must_use]
    pub fn network(&self) -> &Switch {
        self.switches.first().expect("a lab with only one host has no network")
    }

    /// All networks between the hosts.
    #[must_use]
    pub fn networks(&self) -> &[Switch] {
        &self.switches
    }

    /// How the guests are virtualized.
    #[must_use]
    pub fn accelerator(&self) -> Accelerator {
        self.shared.accelerator
    }

    /// The directory on this machine that the guests mount at [`agent::SHARE`].
    #[must_use]
    pub fn share(&self) -> &Path {
        &self.shared.share
    }

    /// Cuts the power of a host and boots it again. Its disk and persistent memory are kept.
    ///
    /// # Errors
    /// The host did not start.
    pub fn restart(&self, number: u16) -> Result<()> {
        let host = self.host(number);
        host.kill();
        self.boot(&[host])
    }

    /// Cuts the power of all hosts and boots them again in parallel.
    ///
    /// # Errors
    /// A host did not start.
    pub fn restart_all(&self) -> Result<()> {
        self.hosts.iter().for_each(Host::kill);
        self.boot(&self.hosts.iter().collect::<Vec<_>>())
    }

    fn boot(&self, hosts: &[&Host]) -> Result<()> {
        let mut listeners = Vec::new();
        for host in hosts {
            listeners.push(host.power_on(&self.shared, &self.switches)?);
        }

        let deadline = Instant::now() + BOOT_TIMEOUT;
        for (host, listener) in hosts.iter().zip(listeners) {
            self.await_boot(host, listener, deadline).with_context(|| {
                format!(
                    "host {}: the virtual machine did not start. Its console output may show \
                     why:\n{}\nError",
                    host.number,
                    host.console_end()
                )
            })?;
        }
        Ok(())
    }

    fn await_boot(&self, host: &Host, mut listener: UnixListener, deadline: Instant) -> Result<()> {
        let mut retries = 0;
        while let Err(error) = host.wait_until_ready(&listener, deadline) {
            let signal = host.machine().as_mut().and_then(Machine::fatal_signal);
            let Some(signal) = signal else { return Err(error) };
            if retries == BOOT_RETRIES {
                return Err(error.context(format!(
                    "the emulator was killed by signal {signal} (check `dmesg` on this host for a \
                     QEMU crash or an out-of-memory kill)"
                )));
            }
            retries += 1;
            listener = host.power_on(&self.shared, &self.switches)?;
        }
        Ok(())
    }

    /// Shuts all hosts down cleanly, and cuts the power to any that take too long.
    pub fn power_off(self) {
        for host in &self.hosts {
            if let Some(guest) = host.guest().as_ref() {
                // Fails if the host is already off.
                let _ = guest.power_off();
            }
        }

        for host in &self.hosts {
            if let Some(machine) = host.machine().as_mut() {
                machine.wait(POWER_OFF_TIMEOUT);
            }
        }
    }
}

/// A host of a lab.
#[derive(Debug)]
pub struct Host {
    number: u16,
    machine: Mutex<Option<Machine>>,
    guest: Mutex<Option<Arc<Guest>>>,
    control: PathBuf,
    console: PathBuf,
    errors: PathBuf,
    disk: Option<PathBuf>,
    pmem: Option<Pmem>,
    /// Pairs of a loopback port on this machine and the guest port that it forwards to.
    forwards: Vec<(u16, u16)>,
}

impl Host {
    fn new(number: u16, builder: &Builder, root: &Path) -> Result<Self> {
        let file = |name: &str| root.join(format!("{name}{number}"));
        let disk = (builder.disk_mebibytes > 0).then(|| file("disk"));
        if let Some(disk) = &disk {
            machine::make_disk(disk, builder.disk_mebibytes)?;
        }

        let pmem = match builder.pmem.clone() {
            Some(Pmem::Kept { file, mebibytes }) if builder.hosts > 1 => {
                let mut name = file.into_os_string();
                name.push(format!(".{number}"));
                Some(Pmem::Kept { file: name.into(), mebibytes })
            }
            other => other,
        };

        // All listeners stay open until every port is assigned, so that none is assigned twice.
        let held: Vec<TcpListener> = builder
            .forwards
            .iter()
            .map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))
            .collect::<Result<_, _>>()?;
        let mut forwards = Vec::new();
        for (listener, port) in held.iter().zip(&builder.forwards) {
            forwards.push((listener.local_addr()?.port(), *port));
        }

        Ok(Self {
            number,
            machine: Mutex::default(),
            guest: Mutex::default(),
            control: file("c"),
            console: file("console"),
            errors: file("emulator"),
            disk,
            pmem,
            forwards,
        })
    }

    fn machine(&self) -> MutexGuard<'_, Option<Machine>> {
        self.machine.lock()
    }

    fn guest(&self) -> MutexGuard<'_, Option<Arc<Guest>>> {
        self.guest.lock()
    }

    fn power_on(&self, shared: &Shared, switches: &[Switch]) -> Result<UnixListener> {
        // Left by the previous boot.
        let _ = fs::remove_file(&self.control);
        let listener = UnixListener::bind(&self.control).context(
            "cannot create the socket that controls the virtual machine (check that TMPDIR is \
             writable, and that its path is short enough for a Unix socket)",
        )?;
        let networks = Vec::from_iter(switches.iter().map(|switch| switch.sockets(self.number)));
        for (own, _) in &networks {
            let _ = fs::remove_file(own);
        }

        let parts = Parts {
            kernel: &shared.kernel,
            initramfs: &shared.initramfs,
            accelerator: shared.accelerator,
            memory_mebibytes: shared.builder.memory_mebibytes,
            cpus: shared.builder.cpus,
            host: self.number,
            share: &shared.share,
            results: shared.builder.results.as_deref(),
            writable: shared.builder.writable.as_deref(),
            console: &self.console,
            control: &self.control,
            disk: self.disk.as_deref(),
            pmem: self.pmem.as_ref(),
            networks,
            mtu: MTU,
            forwards: &self.forwards,
        };
        *self.machine() = Some(parts.start(&self.errors)?);
        Ok(listener)
    }

    fn wait_until_ready(&self, listener: &UnixListener, deadline: Instant) -> Result<()> {
        let alive = || self.machine().as_mut().is_some_and(|machine| !machine.has_ended());
        let guest = Guest::accept(listener, deadline, alive)?;

        let ports: Vec<u16> = self.forwards.iter().map(|(here, _)| *here).collect();
        if !ports.is_empty()
            && let Some(machine) = self.machine().as_ref()
        {
            // If we aren't permitted to do this, simultaneous connections are just slower.
            machine.raise_backlog(&ports).unwrap_or_else(|error| {
                eprintln!(
                    "cannot raise the listen backlog of the forwarded ports, so simultaneous \
                     connections may be slow: {error:#}"
                )
            });
        }

        *self.guest() = Some(Arc::new(guest));
        Ok(())
    }

    /// Returns the last lines of output from the emulator and the guest's kernel.
    #[must_use]
    pub fn console_end(&self) -> String {
        let mut text = fs::read_to_string(&self.errors).unwrap_or_default();
        text += &String::from_utf8_lossy(&fs::read(&self.console).unwrap_or_default());
        let lines: Vec<_> = text.lines().collect();
        lines[lines.len().saturating_sub(60)..].join("\n")
    }

    /// Host number, from 1.
    #[must_use]
    pub fn number(&self) -> u16 {
        self.number
    }

    /// IP address in the lab.
    #[must_use]
    pub fn address(&self) -> Ipv4Addr {
        agent::address(self.number)
    }

    /// Returns the details that the guest reported when its setup completed.
    ///
    /// # Errors
    /// Fails if the host is powered off.
    pub fn ready(&self) -> Result<Ready> {
        Ok(self.up()?.ready.clone())
    }

    /// Returns the address on this machine that forwards to the guest's `port`.
    ///
    /// # Panics
    /// If the port is not forwarded.
    #[must_use]
    pub fn forwarded(&self, port: u16) -> SocketAddr {
        let (host_port, _) = self
            .forwards
            .iter()
            .find(|(_, guest_port)| *guest_port == port)
            .expect("the port was passed to Builder::forward");
        (Ipv4Addr::LOCALHOST, *host_port).into()
    }

    fn up(&self) -> Result<Arc<Guest>> {
        self.guest()
            .clone()
            .with_context(|| format!("host {} is powered off: restart it first", self.number))
    }

    /// Starts a program with an empty standard input.
    ///
    /// # Errors
    /// Fails if the host is powered off.
    pub fn spawn(&self, program: &Program) -> Result<Running> {
        self.spawn_with_stdin(program, std::io::empty())
    }

    /// Starts a program, and copies `stdin` to its standard input in the background.
    ///
    /// # Errors
    /// Fails if the host is powered off.
    pub fn spawn_with_stdin(
        &self,
        program: &Program,
        stdin: impl Read + Send + 'static,
    ) -> Result<Running> {
        self.up()?.spawn(program, stdin)
    }

    /// Runs a program and waits for it to exit.
    ///
    /// # Errors
    /// Fails if the program runs for longer than `limit`, or if the virtual machine is no longer
    /// running.
    pub fn run(&self, program: &Program, limit: Duration) -> Result<Output> {
        self.spawn(program)?
            .wait(limit)
            .with_context(|| format!("host {}: {}", self.number, program.argv.join(" ")))
    }

    /// Runs a shell command line and returns its standard output.
    ///
    /// # Errors
    /// Like [`run`](Self::run), and if the exit code is not 0.
    pub fn shell(&self, line: &str, limit: Duration) -> Result<String> {
        self.run(&Program::shell(line), limit)?
            .success()
            .with_context(|| format!("host {}: {line}", self.number))
    }

    /// Cuts the power.
    pub fn kill(&self) {
        *self.guest() = None;
        *self.machine() = None;
    }

    /// Pauses the machine.
    ///
    /// # Errors
    /// Fails if the host is powered off.
    pub fn pause(&self) -> Result<()> {
        self.machine().as_mut().context("the host is powered off: restart it first")?.pause(true)
    }

    /// Resumes the machine.
    ///
    /// # Errors
    /// Fails if the host is powered off.
    pub fn resume(&self) -> Result<()> {
        self.machine().as_mut().context("the host is powered off: restart it first")?.pause(false)
    }

    /// Brings the interface to the other hosts up or down, as if its cable were plugged in or
    /// pulled.
    ///
    /// # Errors
    /// The command failed in the guest.
    pub fn interface(&self, up: bool) -> Result<()> {
        let state = if up { "up" } else { "down" };
        self.shell(&format!("ip link set {} {state}", self.netdev()?), COMMAND_TIMEOUT)?;
        Ok(())
    }

    /// Shapes the traffic from this guest to the other hosts, in the guest's kernel. The arguments
    /// are passed to tc-netem(8), such as `delay 5ms 2ms loss 1%`. `None` removes the rule.
    ///
    /// # Errors
    /// The command failed in the guest.
    pub fn netem(&self, arguments: Option<&str>) -> Result<()> {
        let netdev = self.netdev()?;
        let line = match arguments {
            Some(arguments) => format!(
                "modprobe sch_netem && tc qdisc replace dev {netdev} root netem {arguments}"
            ),
            None => format!("tc qdisc delete dev {netdev} root"),
        };
        self.shell(&line, COMMAND_TIMEOUT).map(drop)
    }

    /// Removes the RDMA device, or creates it again. Removal blocks until no process has the device
    /// open, because Soft-RoCE cannot take a device away from its users.
    ///
    /// # Errors
    /// The command failed in the guest.
    pub fn device(&self, present: bool) -> Result<()> {
        let name = agent::DEVICE;
        let line = match present {
            true => format!("rdma link add {name} type rxe netdev {}", self.netdev()?),
            false => format!("rdma link delete {name}"),
        };
        self.shell(&line, COMMAND_TIMEOUT).map(drop)
    }

    /// Name of the guest's interface in the lab network.
    fn netdev(&self) -> Result<String> {
        let line = format!("ip -brief address show to {}/32 | cut -d' ' -f1", self.address());
        let name = self.shell(&line, COMMAND_TIMEOUT)?;
        // Paired interfaces are listed as `eth0@if3`.
        Ok(name.trim().split('@').next().unwrap_or_default().to_owned())
    }
}
