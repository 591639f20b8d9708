//! Builds a virtual machine's initramfs, which contains BusyBox, the kernel modules needed for
//! booting, and an init script.

use crate::programs;
use anyhow::{Context, Result, bail};
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Mounts the host's root read-only with an overlay in memory, makes it the guest's root, and runs
/// `/quorate/share/boot`.
pub(crate) const MAIN_SCRIPT: &str = r#"#!/bin/busybox sh
export PATH=/bin
/bin/busybox --install -s /bin
mkdir -p /proc /sys /dev /host /memory /new
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
while read -r module; do
    insmod "/modules/$module" || echo "cannot load $module"
done </modules/order
options=trans=virtio,version=9p2000.L,msize=512000
mount -t 9p -o "ro,cache=loose,$options" host /host || exec poweroff -f
mount -t tmpfs -o size=75% memory /memory
mkdir /memory/changes /memory/work
layers=lowerdir=/host,upperdir=/memory/changes,workdir=/memory/work
mount -t overlay -o "$layers" root /new || exec poweroff -f
for place in proc sys dev; do mkdir -p "/new/$place"; mount --move "/$place" "/new/$place"; done
mkdir -p /new/tmp /new/run /new/dev/shm /new/dev/pts /new/quorate/share /new/lib/modules
mount -t tmpfs -o mode=0755 run /new/run
mount -t tmpfs -o mode=1777 shm /new/dev/shm
mount -t devpts pts /new/dev/pts
ln -s /proc/self/fd /new/dev/fd
for link in 0:stdin 1:stdout 2:stderr; do ln -s "fd/${link%:*}" "/new/dev/${link#*:}"; done
mount -t 9p -o "rw,cache=none,$options" share /new/quorate/share || exec poweroff -f
release=$(uname -r)
mkdir -p "/new/lib/modules/$release"
mount -o bind "/host$(cat /new/quorate/share/modules)" "/new/lib/modules/$release"
exec switch_root /new /bin/sh /quorate/share/boot
"#;

/// Prints a marker on the console and powers off, to test an accelerator.
pub(crate) const PROBE_SCRIPT: &str = "#!/bin/busybox sh
export PATH=/bin
/bin/busybox --install -s /bin
mkdir -p /proc /dev
mount -t devtmpfs dev /dev
echo quorate-guest-ran >/dev/ttyS0
poweroff -f
";

/// Builds the initial file system with `script` and `modules`, and writes it to `target`. Uses the
/// directory of `target` for temporary files.
///
/// # Errors
/// BusyBox is missing, or a file cannot be copied.
pub(crate) fn build(script: &str, modules: &[PathBuf], target: &Path) -> Result<()> {
    let busybox = programs::locate("busybox")
        .context("cannot find a statically linked busybox. Install the busybox-static package")?;
    let tree = target.with_extension("tree");
    for root in ["bin", "modules"] {
        fs::create_dir_all(tree.join(root))?;
    }

    fs::copy(&busybox, tree.join("bin/busybox")).context(
        "cannot copy busybox into the initramfs (check that TMPDIR is writable and has free space)",
    )?;
    fs::set_permissions(tree.join("bin/busybox"), fs::Permissions::from_mode(0o755))?;
    fs::write(tree.join("init"), script)?;
    fs::set_permissions(tree.join("init"), fs::Permissions::from_mode(0o755))?;

    let mut order = String::new();
    for module in modules {
        order.push_str(&copy_module(module, &tree.join("modules"))?);
        order.push('\n');
    }
    fs::write(tree.join("modules/order"), order)?;

    archive(&busybox, &tree, target)
}

/// Copies a module and decompresses it, because BusyBox loads only uncompressed modules. Returns
/// the file name.
fn copy_module(module: &Path, root: &Path) -> Result<String> {
    let name = module
        .file_name()
        .context(
            "a kernel module's path has no file name. Regenerate the kernel's modules.dep with \
             `depmod`, or set QUORATE_KERNEL to another kernel",
        )?
        .to_string_lossy();
    let compression = match name.rsplit_once('.') {
        Some((_, "ko")) => None,
        Some((plain, "xz")) => Some((plain, "xz")),
        Some((plain, "zst")) => Some((plain, "zstd")),
        Some((plain, "gz")) => Some((plain, "gzip")),
        _ => bail!(
            "the kernel module {name} uses an unsupported compression format. Set QUORATE_KERNEL \
             to another kernel"
        ),
    };

    let Some((plain, program)) = compression else {
        fs::copy(module, root.join(&*name)).with_context(|| {
            format!(
                "cannot copy the kernel module {} (check that it is readable, and that TMPDIR has \
                 free space)",
                module.display()
            )
        })?;
        return Ok(name.into_owned());
    };

    let out = File::create(root.join(plain))?;
    let status = Command::new(program).arg("-dc").arg(module).stdout(out).status();
    if !status
        .with_context(|| {
            format!(
                "cannot run {program} to decompress the kernel modules. Check that it is installed"
            )
        })?
        .success()
    {
        bail!(
            "{program} cannot decompress {}. Check that TMPDIR has free space, or set \
             QUORATE_KERNEL to another kernel",
            module.display()
        );
    }
    Ok(plain.to_owned())
}

/// Writes `tree` as a cpio archive in the `newc` format, which the kernel requires
/// (Documentation/driver-api/early-userspace).
fn archive(busybox: &Path, tree: &Path, target: &Path) -> Result<()> {
    let out = File::create(target).with_context(|| {
        format!(
            "cannot write {} (check that TMPDIR is writable and has free space)",
            target.display()
        )
    })?;
    let status = Command::new(busybox)
        .args(["sh", "-c", "find . | \"$0\" cpio -o -H newc"])
        .arg(busybox)
        .current_dir(tree)
        .stdin(Stdio::null())
        .stdout(out)
        .stderr(Stdio::null())
        .status()
        .context("cannot run busybox (check that the busybox in PATH is executable)")?;

    if !status.success() {
        bail!(
            "busybox cannot write {}. Check that TMPDIR has free space, and that `busybox --list` \
             includes cpio",
            target.display()
        );
    }
    // Ignore errors, because the enclosing temporary directory will be removed anyway.
    let _ = fs::remove_dir_all(tree);
    Ok(())
}
