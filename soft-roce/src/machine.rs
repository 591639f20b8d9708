//! Runs a virtual machine in an emulator process, which never outlives the current process.

use crate::kernel::Kernel;
use crate::programs;
use crate::requirements::EMULATOR;
use anyhow::{Context, Result, bail};
use rustix::process::{
    Pid, PidfdFlags, PidfdGetfdFlags, Signal, kill_process, pidfd_getfd, pidfd_open,
};
use std::ffi::OsString;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

/// How the guests are virtualized.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Accelerator {
    /// Hardware virtualization.
    Kvm,
    /// Software emulation: 10 to 30 times slower, but available everywhere.
    Tcg,
}

/// Where emulated persistent memory is stored.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Pmem {
    /// In RAM, so its contents are lost when the machine stops.
    Volatile {
        /// Size in MiB.
        mebibytes: u32,
    },
    /// In a file, so the next machine can reuse it even if this one is killed.
    Kept {
        /// The file. It is created if missing.
        file: PathBuf,
        /// Size in MiB, a multiple of 16, without the label area.
        mebibytes: u32,
    },
}

/// Size of the label area, which DAX requires.
const LABEL_MEBIBYTES: u32 = 16;

/// Configuration of a machine.
#[derive(Debug)]
pub(crate) struct Parts<'a> {
    pub(crate) kernel: &'a Kernel,
    pub(crate) initramfs: &'a Path,
    pub(crate) accelerator: Accelerator,
    pub(crate) memory_mebibytes: u32,
    pub(crate) cpus: u32,
    pub(crate) host: u16,
    /// This file and the ones below are in the lab's directory.
    pub(crate) share: &'a Path,
    pub(crate) results: Option<&'a Path>,
    pub(crate) writable: Option<&'a Path>,
    pub(crate) console: &'a Path,
    pub(crate) control: &'a Path,
    pub(crate) disk: Option<&'a Path>,
    pub(crate) pmem: Option<&'a Pmem>,
    /// For each network, the paths of the machine's socket and the switch's socket.
    pub(crate) networks: Vec<(PathBuf, PathBuf)>,
    pub(crate) mtu: u32,
    /// Port on the host's loopback interface, and port in the guest.
    pub(crate) forwards: &'a [(u16, u16)],
}

/// The MAC address prefixes for the interfaces to the other hosts and for the interface that
/// handles forwarded ports. The last byte is the host number.
pub(crate) const LAB_MACS: [&str; 2] = ["52:54:00:51:4c", "52:54:00:51:4d"];
pub(crate) const FORWARD_MAC: &str = "52:54:00:51:46";

impl Parts<'_> {
    /// Command line of the emulator.
    fn arguments(&self) -> Result<Vec<OsString>> {
        let mut list = Vec::new();
        self.add_machine(&mut list);
        self.add_memory(&mut list)?;
        add(&mut list, &["-kernel", &text(&self.kernel.image)?]);
        add(&mut list, &["-initrd", &text(self.initramfs)?]);
        add(&mut list, &["-append", &self.kernel_command_line()]);
        add(&mut list, &["-serial", &format!("file:{}", escaped(self.console)?)]);
        self.add_directories(&mut list)?;
        self.add_control_channel(&mut list)?;
        self.add_disk(&mut list)?;
        self.add_network(&mut list)?;
        Ok(list)
    }

    fn add_machine(&self, list: &mut Vec<OsString>) {
        add(list, &["-nodefaults", "-no-user-config", "-display", "none", "-no-reboot"]);
        let has_nvdimm = matches!(self.pmem, Some(Pmem::Kept { .. }));
        add(list, &["-M", if has_nvdimm { "q35,nvdimm=on" } else { "q35" }]);
        // Give emulated CPUs CRC-32C and the persistent memory flush instructions, but no wide
        // vectors, which would be slow.
        let cpu = match self.accelerator {
            Accelerator::Kvm => ["-accel", "kvm", "-cpu", "host"],
            Accelerator::Tcg => {
                ["-accel", "tcg,thread=multi", "-cpu", "Nehalem,+rdrand,+clflushopt,+clwb"]
            }
        };
        add(list, &cpu);
        add(list, &["-smp", &self.cpus.to_string()]);
    }

    /// Returns the size and start of the volatile persistent memory. Both ends are aligned so that
    /// the kernel can map it in one piece.
    fn volatile_pmem(&self) -> (u32, u32) {
        let start = self.memory_mebibytes.next_multiple_of(128);
        match self.pmem {
            Some(Pmem::Volatile { mebibytes }) => (*mebibytes, start),
            _ => (0, start),
        }
    }

    fn kernel_command_line(&self) -> String {
        let mut line = String::from(
            "console=ttyS0 quiet panic=-1 random.trust_cpu=on mitigations=off no_timer_check",
        );
        if self.accelerator == Accelerator::Tcg {
            // When the emulator has to wait for a CPU, the kernel miscalibrates the TSC and the
            // local timer by a large factor. Use the HPET instead, whose rate is known.
            line += " tsc=unstable clocksource=hpet nolapic_timer";
        }
        let (volatile, start) = self.volatile_pmem();
        if volatile > 0 {
            line += &format!(" memmap={volatile}M!{start}M");
        }
        line + &format!(" quorate.host={}", self.host)
    }

    fn add_memory(&self, list: &mut Vec<OsString>) -> Result<()> {
        let (volatile, start) = self.volatile_pmem();
        // The firmware stores tables at the end of the memory.
        let memory = start + volatile + if volatile > 0 { 16 } else { 0 };
        let Some(Pmem::Kept { file, mebibytes }) = self.pmem else {
            add(list, &["-m", &format!("{memory}M")]);
            return Ok(());
        };

        let size = mebibytes + LABEL_MEBIBYTES;
        let max = memory + size + 1024;
        add(list, &["-m", &format!("{memory}M,slots=2,maxmem={max}M")]);
        let file = escaped(file)?;
        let object = "memory-backend-file,id=nv0,share=on";
        add(list, &["-object", &format!("{object},mem-path={file},size={size}M")]);
        let device = format!("nvdimm,memdev=nv0,label-size={LABEL_MEBIBYTES}M");
        add(list, &["-device", &device]);
        Ok(())
    }

    /// The directories of the host that the guest can mount.
    fn add_directories(&self, list: &mut Vec<OsString>) -> Result<()> {
        let root = "local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap";
        add(list, &["-virtfs", root]);
        let directories =
            [("share", Some(self.share)), ("results", self.results), ("writable", self.writable)];
        for (tag, directory) in directories {
            let Some(directory) = directory else { continue };
            let path = escaped(directory)?;
            let options = "security_model=none,multidevs=remap";
            add(list, &["-virtfs", &format!("local,path={path},mount_tag={tag},{options}")]);
        }
        Ok(())
    }

    fn add_control_channel(&self, list: &mut Vec<OsString>) -> Result<()> {
        add(list, &["-device", "virtio-serial-pci"]);
        add(list, &["-chardev", &format!("socket,id=control,path={}", escaped(self.control)?)]);
        let port = format!("virtserialport,chardev=control,name={}", crate::wire::PORT);
        add(list, &["-device", &port]);
        Ok(())
    }

    fn add_disk(&self, list: &mut Vec<OsString>) -> Result<()> {
        let Some(disk) = self.disk else { return Ok(()) };
        let disk = escaped(disk)?;
        // A flush in the guest only needs to reach the host's page cache, which survives the
        // emulator.
        let drive = format!("if=none,id=disk0,format=raw,cache.no-flush=on,file={disk}");
        add(list, &["-drive", &drive, "-device", "virtio-blk-pci,drive=disk0"]);
        Ok(())
    }

    fn add_network(&self, list: &mut Vec<OsString>) -> Result<()> {
        for (index, (own, switch)) in self.networks.iter().enumerate() {
            let own = escaped(own)?;
            let switch = escaped(switch)?;
            let local = format!("local.type=unix,local.path={own}");
            let remote = format!("remote.type=unix,remote.path={switch}");
            add(list, &["-netdev", &format!("dgram,id=lab{index},{local},{remote}")]);
            let mac = format!("{}:{:02x}", LAB_MACS[index], self.host);
            let mtu = self.mtu;
            let device =
                format!("virtio-net-pci,romfile=,netdev=lab{index},mac={mac},host_mtu={mtu}");
            add(list, &["-device", &device]);
        }

        if !self.forwards.is_empty() {
            let mut user = String::from("user,id=user0,restrict=on");
            for (host_port, guest_port) in self.forwards {
                user += &format!(",hostfwd=tcp:127.0.0.1:{host_port}-10.0.2.15:{guest_port}");
            }
            let mac = format!("{FORWARD_MAC}:{:02x}", self.host);
            let device = format!("virtio-net-pci,romfile=,netdev=user0,mac={mac}");
            add(list, &["-netdev", &user, "-device", &device]);
        }
        Ok(())
    }

    /// Starts the machine.
    pub(crate) fn start(&self, errors: &Path) -> Result<Machine> {
        let mut command = bound_command(EMULATOR)?;
        command.args(self.arguments()?).stdin(Stdio::null()).stdout(Stdio::null());
        let log = std::fs::File::create(errors)?;
        command.stderr(log);
        Ok(Machine { child: spawn(command)?, paused: false })
    }
}

fn add(list: &mut Vec<OsString>, arguments: &[&str]) {
    list.extend(arguments.iter().map(OsString::from));
}

fn text(path: &Path) -> Result<String> {
    let text =
        path.to_str().with_context(|| format!("the path {} is not valid UTF-8", path.display()))?;
    Ok(text.to_owned())
}

/// Escapes a path for use in an emulator option, where commas must be doubled.
fn escaped(path: &Path) -> Result<String> {
    Ok(text(path)?.replace(',', ",,"))
}

/// Returns a command that is killed when the thread that started it exits (setpriv(1), prctl(2)
/// `PR_SET_PDEATHSIG`), and that does not receive the terminal's Ctrl-C.
fn bound_command(program: &str) -> Result<Command> {
    let setpriv = programs::locate("setpriv")
        .context("cannot find `setpriv`. Install the util-linux package")?;
    let program = programs::locate(program).with_context(|| {
        format!(
            "{program} is not installed. Run `quorate-soft-roce check` to see which packages you \
             need"
        )
    })?;
    let mut command = Command::new(setpriv);
    command.args(["--pdeathsig", "KILL", "--"]).arg(program).process_group(0);
    Ok(command)
}

type Order = (Command, Sender<std::io::Result<Child>>);

/// Starts a process from a thread that lives as long as our own process. This matters because
/// [`bound_command`] kills the child as soon as the thread that started it exits.
fn spawn(command: Command) -> Result<Child> {
    static SPAWNER: OnceLock<Mutex<Sender<Order>>> = OnceLock::new();
    let spawner = SPAWNER.get_or_init(|| {
        let (orders, incoming) = channel::<Order>();
        std::thread::spawn(move || {
            for (mut command, answer) in incoming {
                // If the caller is gone, nobody owns the child, so kill it.
                if let Err(lost) = answer.send(command.spawn())
                    && let Ok(mut child) = lost.0
                {
                    let _ = child.kill();
                }
            }
        });
        Mutex::new(orders)
    });

    let (answer, result) = channel();
    let orders = spawner.lock().map_err(|_| {
        anyhow::anyhow!("the thread that starts QEMU panicked; this is a bug, please report it")
    })?;
    orders
        .send((command, answer))
        .context("the thread that starts QEMU has exited; this is a bug, please report it")?;
    drop(orders);

    let child = result
        .recv()
        .context("the thread that starts QEMU has exited; this is a bug, please report it")?;
    child.with_context(|| {
        format!("cannot start {EMULATOR} (check the limits on processes, open files and memory)")
    })
}

/// The listen backlog for a forwarded port.
const BACKLOG: i32 = 1024;

/// A running machine. Its power is cut when this value is dropped.
#[derive(Debug)]
pub(crate) struct Machine {
    child: Child,
    paused: bool,
}

impl Machine {
    /// Cuts the power.
    pub(crate) fn kill(&mut self) {
        // This fails if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Pauses or resumes the machine.
    pub(crate) fn pause(&mut self, pause: bool) -> Result<()> {
        let process = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw);
        let process =
            process.context("QEMU has an invalid process ID; this is a bug, please report it")?;
        let signal = if pause { Signal::STOP } else { Signal::CONT };
        kill_process(process, signal)
            .context("cannot pause or resume the emulator (check that QEMU is still running)")?;
        self.paused = pause;
        Ok(())
    }

    /// Raises the listen backlog of the forwarded ports. The emulator listens with a backlog of 1,
    /// so further simultaneous connections are dropped and only retried after 1, 2 and 4 seconds.
    /// On a busy machine, clients would then be waiting for the host instead of the guest.
    pub(crate) fn raise_backlog(&self, ports: &[u16]) -> Result<()> {
        let process = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw);
        let process = pidfd_open(
            process.context("QEMU has an invalid process ID; this is a bug, please report it")?,
            PidfdFlags::empty(),
        )?;

        for entry in std::fs::read_dir(format!("/proc/{}/fd", self.child.id()))? {
            let entry = entry?;
            let target = std::fs::read_link(entry.path()).unwrap_or_default();
            if !target.to_string_lossy().starts_with("socket:") {
                continue;
            }
            let Ok(number) = entry.file_name().to_string_lossy().parse() else {
                continue;
            };

            let socket = pidfd_getfd(&process, number, PidfdGetfdFlags::empty())?;
            let listens = rustix::net::sockopt::socket_acceptconn(&socket).unwrap_or(false);
            let socket = std::net::TcpListener::from(socket);
            let port = socket.local_addr().ok().map(|address| address.port());
            if listens && port.is_some_and(|port| ports.contains(&port)) {
                // listen(2) on a listening socket changes its backlog.
                rustix::net::listen(&socket, BACKLOG)?;
            }
        }
        Ok(())
    }

    pub(crate) fn has_ended(&mut self) -> bool {
        !matches!(self.child.try_wait(), Ok(None))
    }

    /// Returns the signal that killed the emulator, if any. Its connections close a moment before
    /// its exit status is available, so this waits for up to a second.
    pub(crate) fn fatal_signal(&mut self) -> Option<i32> {
        self.wait(Duration::from_secs(1));
        self.child.try_wait().ok()??.signal()
    }

    /// Waits for the machine to stop on its own. Returns `false` on timeout.
    pub(crate) fn wait(&mut self, limit: Duration) -> bool {
        let deadline = std::time::Instant::now() + limit;
        while !self.has_ended() {
            if self.paused || std::time::Instant::now() > deadline {
                return false;
            }
            std::thread::park_timeout(Duration::from_millis(5));
        }
        true
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Timeout for the KVM test. A working guest finishes sooner, and a broken one hangs.
const PROBE_LIMIT: Duration = Duration::from_secs(12);
const PROBE_FILE: &str = "kvm-probe";

/// Returns KVM if a guest actually runs on it, and software emulation otherwise.
///
/// On some machines `/dev/kvm` exists but guests hang. To find out, we boot a test guest with a
/// timeout, and cache the result until this machine reboots.
///
/// # Errors
/// Fails if no virtual machine can be started at all.
pub fn accelerator(kernel: &Kernel) -> Result<Accelerator> {
    if std::fs::File::options().write(true).open("/dev/kvm").is_err() {
        return Ok(Accelerator::Tcg);
    }
    let cached = crate::kernel::cache()?.join(PROBE_FILE);

    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    if let Ok(text) = std::fs::read_to_string(&cached)
        && let Some(result) = text.strip_prefix(boot.trim())
    {
        return Ok(if result.trim() == "kvm" { Accelerator::Kvm } else { Accelerator::Tcg });
    }

    let found = if probe(kernel)? { Accelerator::Kvm } else { Accelerator::Tcg };
    let name = if found == Accelerator::Kvm { "kvm" } else { "tcg" };
    // Ignore errors. Without the cache file, the next start just takes longer.
    let _ = std::fs::create_dir_all(crate::kernel::cache()?);
    let _ = std::fs::write(&cached, format!("{} {name}\n", boot.trim()));
    Ok(found)
}

fn probe(kernel: &Kernel) -> Result<bool> {
    let root = tempfile::Builder::new().prefix("quorate-kvm-").tempdir()?;
    let initramfs = root.path().join("initramfs");
    crate::initramfs::build(crate::initramfs::PROBE_SCRIPT, &[], &initramfs)?;
    let console = root.path().join("console");

    let mut command = bound_command(EMULATOR)?;
    command.args(["-nodefaults", "-no-user-config", "-display", "none", "-no-reboot"]);
    command.args(["-M", "q35", "-accel", "kvm", "-cpu", "host", "-m", "256M"]);
    command.arg("-kernel").arg(&kernel.image).arg("-initrd").arg(&initramfs);
    command.args(["-append", "console=ttyS0 quiet panic=-1"]);
    command.arg("-serial").arg(format!("file:{}", console.display()));
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());

    let mut machine = Machine { child: spawn(command)?, paused: false };
    if !machine.wait(PROBE_LIMIT) {
        return Ok(false);
    }

    let output = std::fs::read(&console).unwrap_or_default();
    Ok(String::from_utf8_lossy(&output).contains("quorate-guest-ran"))
}

/// Creates a sparse disk image with an ext4 file system.
pub(crate) fn make_disk(file: &Path, mebibytes: u32) -> Result<()> {
    if file.exists() {
        bail!(
            "the new disk image {} already exists; this is a bug, please report it",
            file.display()
        );
    }
    std::fs::File::create(file)?.set_len(u64::from(mebibytes) << 20)?;
    let mke2fs = programs::locate("mke2fs")
        .context("cannot find `mke2fs`. Install the e2fsprogs package")?;
    programs::run(Command::new(mke2fs).args(["-q", "-F", "-t", "ext4"]).arg(file)).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn emulator_arguments() {
        let kernel = Kernel { image: "/k/vmlinuz".into(), modules: "/k/modules".into() };
        let pmem = Pmem::Volatile { mebibytes: 64 };
        let mut parts = Parts {
            kernel: &kernel,
            initramfs: Path::new("/l/initramfs"),
            accelerator: Accelerator::Tcg,
            memory_mebibytes: 512,
            cpus: 1,
            host: 2,
            share: Path::new("/l/a,b"),
            results: None,
            writable: None,
            console: Path::new("/l/console"),
            control: Path::new("/l/control"),
            disk: None,
            pmem: Some(&pmem),
            networks: Vec::new(),
            mtu: 4500,
            forwards: &[(9000, 7000)],
        };

        let text = |parts: &Parts<'_>| {
            let list = parts.arguments().unwrap();
            list.join(std::ffi::OsStr::new(" ")).into_string().unwrap()
        };

        let volatile = text(&parts);
        assert!(volatile.contains("-m 592M") && volatile.contains("memmap=64M!512M"), "{volatile}");
        assert!(volatile.contains("path=/l/a,,b,"), "unescaped comma: {volatile}");
        assert!(volatile.contains("hostfwd=tcp:127.0.0.1:9000-10.0.2.15:7000"), "{volatile}");
        assert!(volatile.contains("restrict=on"), "guests have network access: {volatile}");

        let kept = Pmem::Kept { file: "/l/pmem".into(), mebibytes: 64 };
        parts.pmem = Some(&kept);
        let kept = text(&parts);
        assert!(kept.contains("nvdimm=on") && kept.contains("size=80M"), "{kept}");
    }

    #[test]
    #[ignore = "needs setpriv"]
    fn a_dropped_machine_is_killed() {
        let mut command = bound_command("sleep").unwrap();
        command.arg("60");
        let mut machine = Machine { child: spawn(command).unwrap(), paused: false };
        let process = format!("/proc/{}", machine.child.id());
        assert!(!machine.has_ended() && Path::new(&process).exists());
        drop(machine);
        assert!(!Path::new(&process).exists());
    }
}
