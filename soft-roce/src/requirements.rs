//! Requirements of virtual machines, and the Debian packages that satisfy them.

use crate::kernel::{self, Kernel};
use crate::programs::{locate, run};
use anyhow::{Result, bail};
use std::process::Command;

/// A requirement.
#[derive(Clone, Copy, Debug)]
struct Requirement {
    /// Name of a program, or absolute path of a file.
    name: &'static str,
    /// Debian package that contains it.
    package: &'static str,
    /// What it is used for.
    purpose: &'static str,
    /// Whether only some commands and tests use it.
    optional: bool,
}

const fn required(name: &'static str, package: &'static str, purpose: &'static str) -> Requirement {
    Requirement { name, package, purpose, optional: false }
}

const fn optional(name: &'static str, package: &'static str, purpose: &'static str) -> Requirement {
    Requirement { name, package, purpose, optional: true }
}

/// The emulator that runs the virtual machines.
pub const EMULATOR: &str = "qemu-system-x86_64";

const REQUIREMENTS: [Requirement; 17] = [
    required(EMULATOR, "qemu-system-x86", "runs the virtual machines"),
    required("busybox", "busybox-static", "the first program in a virtual machine"),
    required("setpriv", "util-linux", "ends the emulator when its parent dies"),
    required("dpkg-deb", "dpkg", "unpacks the kernel"),
    required("depmod", "kmod", "orders the kernel's modules"),
    required("modprobe", "kmod", "loads modules in the virtual machine"),
    required("ip", "iproute2", "sets up the network in the virtual machine"),
    required("rdma", "iproute2", "creates the Soft-RoCE device"),
    required("mke2fs", "e2fsprogs", "makes the file systems of the virtual machine"),
    required("/etc/libibverbs.d/rxe.driver", "ibverbs-providers", "verbs on Soft-RoCE"),
    required("/usr/lib/x86_64-linux-gnu/librdmacm.so.1", "librdmacm1", "connections by address"),
    optional("ibv_rc_pingpong", "ibverbs-utils", "tries the device (tests)"),
    optional("ib_write_lat", "perftest", "measures the device (tests)"),
    optional("ndctl", "ndctl", "--pmem-file"),
    optional("redis-benchmark", "redis-tools", "load on a cluster (tests)"),
    optional("/lib/systemd/systemd", "systemd", "runs the shipped unit (tests)"),
    optional("nft", "nftables", "the drill of the RDMA tutorial (tests)"),
];

/// A missing requirement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Missing {
    /// Name.
    pub name: String,
    /// Debian package that contains it. `None` for the kernel, which is unpacked and not installed.
    pub package: Option<&'static str>,
    /// What it is used for.
    pub purpose: &'static str,
    /// Whether virtual machines run without it.
    pub optional: bool,
}

/// Result of the check.
#[derive(Debug)]
pub struct Found {
    /// The kernel to boot.
    pub kernel: Option<Kernel>,
    /// Missing requirements.
    pub missing: Vec<Missing>,
    /// Satisfied requirements: name and path.
    pub present: Vec<(String, String)>,
}

impl Found {
    /// Whether virtual machines can run.
    #[must_use]
    pub fn complete(&self) -> bool {
        self.missing.iter().all(|missing| missing.optional)
    }

    /// Summary of the missing requirements, with the command that installs them.
    #[must_use]
    pub fn summary(&self) -> String {
        let names: Vec<_> = self.missing.iter().map(|missing| missing.name.as_str()).collect();
        format!(
            "missing: {}. Run: cargo run -p quorate-soft-roce -- check --install",
            names.join(", ")
        )
    }

    /// The packages that contain the missing requirements, without duplicates.
    #[must_use]
    pub fn packages(&self) -> Vec<&'static str> {
        let mut packages: Vec<_> = self.missing.iter().filter_map(|m| m.package).collect();
        packages.sort_unstable();
        packages.dedup();
        packages
    }
}

/// Checks all requirements.
#[must_use]
pub fn check() -> Found {
    let mut found = Found { kernel: kernel::find(), missing: Vec::new(), present: Vec::new() };
    for requirement in REQUIREMENTS {
        match locate(requirement.name) {
            Some(path) => {
                found.present.push((requirement.name.into(), path.display().to_string()));
            }
            None => found.missing.push(Missing {
                name: requirement.name.into(),
                package: Some(requirement.package),
                purpose: requirement.purpose,
                optional: requirement.optional,
            }),
        }
    }

    match &found.kernel {
        Some(kernel) => found.present.push(("kernel".into(), kernel.image.display().to_string())),
        None => found.missing.push(Missing {
            name: format!("a kernel with Soft-RoCE ({}, unpacked)", kernel::meta_package()),
            package: None,
            purpose: "boots in the virtual machine",
            optional: false,
        }),
    }
    found
}

/// Installs missing packages, and unpacks a kernel into the user's cache.
///
/// # Errors
/// Packages are missing and this process does not run as root, or apt fails.
pub fn install(found: &Found) -> Result<()> {
    let packages = found.packages();
    if locate("apt-get").is_none() {
        bail!("automatic installation requires apt-get (Debian, Ubuntu)");
    }
    if !packages.is_empty() && !rustix::process::geteuid().is_root() {
        bail!("installation requires root. Run: sudo apt-get install {}", packages.join(" "));
    }

    if packages.is_empty() && found.kernel.is_some() {
        return Ok(());
    }

    if rustix::process::geteuid().is_root() {
        run(Command::new("apt-get").args(["-qq", "update"]))?;
    }
    if !packages.is_empty() {
        let install = ["-qq", "install", "--yes", "--no-install-recommends"];
        run(Command::new("apt-get").args(install).args(&packages))?;
    }
    if found.kernel.is_none() {
        kernel::fetch()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_requirements_and_their_packages() {
        let missing = |name: &str, package, optional| Missing {
            name: name.into(),
            package,
            purpose: "",
            optional,
        };

        let mut found = Found { kernel: None, missing: Vec::new(), present: Vec::new() };
        assert!(found.complete());
        found.missing.push(missing("ndctl", Some("ndctl"), true));
        assert!(found.complete(), "ndctl is optional");
        found.missing.push(missing("ip", Some("iproute2"), false));
        found.missing.push(missing("rdma", Some("iproute2"), false));
        assert!(!found.complete());
        assert_eq!(found.packages(), ["iproute2", "ndctl"]);
        let summary = found.summary();
        assert!(summary.starts_with("missing: ndctl, ip, rdma. Run: "), "{summary}");
    }
}
