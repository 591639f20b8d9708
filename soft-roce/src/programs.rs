//! Finds and runs tools that are installed on the host.

use anyhow::{Context, Result, bail};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Finds a program or a shared library by name, or a file by absolute path.
#[must_use]
pub fn locate(name: &str) -> Option<PathBuf> {
    if name.starts_with('/') {
        return Some(PathBuf::from(name)).filter(|path| path.exists());
    }

    if name.contains(".so") {
        let directories = ["/usr/lib/x86_64-linux-gnu", "/usr/lib64", "/usr/lib", "/usr/local/lib"];
        return directories.iter().map(|it| Path::new(it).join(name)).find(|path| path.exists());
    }
    let path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
    // On Debian, a normal user's PATH doesn't include the sbin directories, even though they are
    // readable.
    let directories = std::env::split_paths(&path).chain(["/usr/sbin", "/sbin"].map(PathBuf::from));
    let mut candidates = directories.map(|root| root.join(name)).filter(|path| path.is_file());
    candidates.find(|path| name != "busybox" || is_static(path))
}

/// Runs a program and returns its standard output. The error contains its standard error.
pub fn run(command: &mut Command) -> Result<String> {
    let name = command.get_program().to_string_lossy().into_owned();
    command.env("DEBIAN_FRONTEND", "noninteractive").env("LC_ALL", "C").stdin(Stdio::null());
    let output = command.output().with_context(|| format!("cannot run {name}"))?;

    if !output.status.success() {
        let reason = if output.stderr.is_empty() { &output.stdout } else { &output.stderr };
        let stderr = String::from_utf8_lossy(reason);
        let arguments: Vec<_> = command.get_args().map(|a| a.to_string_lossy()).collect();
        bail!("{name} {} failed: {}", arguments.join(" "), stderr.trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Whether an executable is statically linked, which it must be because the initramfs has no
/// dynamic loader.
pub(crate) fn is_static(path: &Path) -> bool {
    let loader = b"/ld-linux";
    std::fs::read(path).is_ok_and(|bytes| !bytes.windows(loader.len()).any(|at| at == loader))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_are_found_by_name_and_path() {
        assert!(locate("sh").is_some());
        assert!(locate("/bin/sh").is_some());
        assert!(locate("no-such-program").is_none());
        assert!(!is_static(&locate("sh").unwrap()), "Debian's shell is linked dynamically");
    }
}
