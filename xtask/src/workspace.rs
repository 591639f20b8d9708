//! Helpers for listing the repository's files and running cargo.

use anyhow::{Result, anyhow, bail};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The root directory of the repository.
pub(crate) fn root() -> PathBuf {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    here.parent().unwrap_or(here).to_owned()
}

/// The cargo that runs this command, with the repository as working directory.
pub(crate) fn cargo() -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.current_dir(root());
    // `cargo run` set these variables for xtask itself. The build script of `ring` watches them, so
    // passing them on would rebuild `ring` and everything that depends on it, both now and in the
    // next ordinary cargo command.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(name);
        }
    }
    command
}

/// Runs a command and returns its standard output. Its standard error is inherited.
pub(crate) fn output(command: &mut Command) -> Result<String> {
    let what = format!("{:?}", command.get_program());
    let result = command
        .stderr(std::process::Stdio::inherit())
        .output()
        .map_err(|error| anyhow!("cannot run {what}: {error}"))?;
    if !result.status.success() {
        bail!("{command:?} failed ({})", result.status);
    }
    String::from_utf8(result.stdout).map_err(|_| anyhow!("{what} printed invalid UTF-8"))
}

/// A text file of the repository.
#[derive(Debug)]
pub(crate) struct Source {
    /// Path relative to the root, with `/`.
    pub(crate) path: String,
    pub(crate) text: String,
}

/// All text files of the repository, sorted by path, without build output.
pub(crate) fn sources() -> Result<Vec<Source>> {
    let root = root();
    let mut found = Vec::new();
    collect(&root, &root, &mut found)?;
    found.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(found)
}

fn collect(root: &Path, directory: &Path, found: &mut Vec<Source>) -> Result<()> {
    let wrong = |error| anyhow!("{}: {error}", directory.display());
    for entry in fs::read_dir(directory).map_err(wrong)? {
        let entry = entry.map_err(wrong)?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let path = entry.path();
        let kind = entry.file_type().map_err(wrong)?;
        if kind.is_dir() {
            if name != ".git" && name != "target" && !name.starts_with("target-") {
                collect(root, &path, found)?;
            }
        } else if kind.is_file()
            // A file in a linked work tree, and not a source.
            && name != ".git"
            && let Ok(text) = fs::read_to_string(&path)
        {
            let relative = path.strip_prefix(root).unwrap_or(&path);
            let parts: Vec<_> = relative.iter().map(|part| part.to_string_lossy()).collect();
            found.push(Source { path: parts.join("/"), text });
        }
    }
    Ok(())
}
