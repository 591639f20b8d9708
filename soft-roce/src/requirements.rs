//! Checks for the tools that the virtual machines need, and helps to install them.

use crate::kernel::{self, Kernel};
use crate::programs::{locate, run};
use anyhow::{Result, ensure};
use std::collections::BTreeSet;
use std::process::Command;

/// The emulator that runs the virtual machines.
pub const EMULATOR: &str = "qemu-system-x86_64";

/// The known package managers, with their commands to install a package.
const MANAGERS: [(&str, &str); 3] = [("apt-get", "install"), ("dnf", "install"), ("pacman", "-S")];

/// Each required binary or file, with the package that provides it for each of the [`MANAGERS`].
const REQUIRED: [(&str, [&str; 3]); 13] = [
    (EMULATOR, ["qemu-system-x86"; 3]),
    ("busybox", ["busybox-static", "busybox", "busybox"]),
    ("setpriv", ["util-linux"; 3]),
    ("depmod", ["kmod"; 3]),
    ("modprobe", ["kmod"; 3]),
    ("xz", ["xz-utils", "xz", "xz"]),
    ("zstd", ["zstd"; 3]),
    ("ip", ["iproute2", "iproute", "iproute2"]),
    ("rdma", ["iproute2", "iproute", "iproute2"]),
    ("ss", ["iproute2", "iproute", "iproute2"]),
    ("mke2fs", ["e2fsprogs"; 3]),
    ("/etc/libibverbs.d/rxe.driver", ["ibverbs-providers", "libibverbs", "rdma-core"]),
    ("librdmacm.so.1", ["librdmacm1", "librdmacm", "rdma-core"]),
];

/// The result of [`check`].
#[derive(Debug)]
pub struct Found {
    /// The kernel to boot.
    pub kernel: Option<Kernel>,
    /// The name and the path of each requirement that is met.
    pub present: Vec<(&'static str, String)>,
    missing: Vec<(&'static str, [&'static str; 3])>,
}

impl Found {
    /// Whether virtual machines can run.
    #[must_use]
    pub fn complete(&self) -> bool {
        self.missing.is_empty() && self.kernel.is_some()
    }

    /// Says what is missing, and how to get it.
    #[must_use]
    pub fn summary(&self) -> String {
        let manager = MANAGERS.iter().position(|(program, _)| locate(program).is_some());
        let mut lines = Vec::new();
        if !self.missing.is_empty() {
            let names = Vec::from_iter(self.missing.iter().map(|(name, _)| *name)).join(", ");
            lines.push(format!(
                "required tools are missing: {names}. Install these packages, or their \
                 equivalents:"
            ));
            for (index, (program, verb)) in MANAGERS.iter().enumerate() {
                if manager.is_none_or(|manager| manager == index) {
                    lines.push(format!(
                        "  sudo {program} {verb} {}",
                        self.packages(index).join(" ")
                    ));
                }
            }
        }
        if self.kernel.is_none() {
            lines.push(String::from(if manager == Some(0) {
"There is no kernel to boot yet. `demo`, `run` and `check --install` will download one, which \
 does not need root."
} else {
                "Cannot find a readable kernel with the modules rdma_rxe, 9p, 9pnet_virtio and \
                 nd_e820. Install one (Fedora: kernel and kernel-modules-extra; Arch: linux), or \
                 set QUORATE_KERNEL to a kernel image or an unpacked kernel package."
}));
        }
        lines.join("\n")
    }

    fn packages(&self, manager: usize) -> Vec<&'static str> {
        Vec::from_iter(BTreeSet::from_iter(self.missing.iter().map(|(_, names)| names[manager])))
    }
}

/// Checks all requirements.
///
/// # Errors
/// If this is not an x86-64 machine, or `QUORATE_KERNEL` is wrong.
pub fn check() -> Result<Found> {
    ensure!(
        cfg!(target_arch = "x86_64"),
        "the virtual machines only run on an x86-64 host. Create a Soft-RoCE device on this host \
         instead, with `sudo rdma link add rxe0 type rxe netdev eth0`"
    );
    let kernel = kernel::find()?;
    let paths = REQUIRED.iter().filter_map(|(name, _)| Some((*name, locate(name)?)));
    let paths = paths.chain(kernel.as_ref().map(|kernel| ("kernel", kernel.image.clone())));
    Ok(Found {
        present: paths.map(|(name, path)| (name, path.display().to_string())).collect(),
        missing: REQUIRED.into_iter().filter(|(name, _)| locate(name).is_none()).collect(),
        kernel,
    })
}

/// Installs the missing packages, if this process is root and has apt.
///
/// # Errors
/// If apt fails.
pub fn install_packages() -> Result<()> {
    let packages = check()?.packages(0);
    if !packages.is_empty() && rustix::process::geteuid().is_root() && locate("apt-get").is_some() {
        run(Command::new("apt-get").args(["-qq", "update"]))?;
        let install = ["-qq", "install", "--yes", "--no-install-recommends"];
        run(Command::new("apt-get").args(install).args(&packages))?;
    }
    Ok(())
}

/// Downloads a kernel, if nothing else is missing and there is apt.
///
/// # Errors
/// See [`kernel::fetch`].
pub fn provide_kernel() -> Result<()> {
    let found = check()?;
    if found.kernel.is_none() && found.missing.is_empty() && locate("apt-get").is_some() {
        kernel::fetch()?;
    }
    Ok(())
}
