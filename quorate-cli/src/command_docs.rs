//! `quorate completions` and `quorate man`: generate shell completions and man pages from the
//! argument definitions.

use anyhow::{Context, Result};
use clap::Command;
use clap_complete::Shell;
use std::fs;
use std::path::Path;

/// Prints the completion script for a shell.
pub(crate) fn print_completions(shell: Shell, mut grammar: Command) {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut grammar, "quorate", &mut script);
    print!("{}", String::from_utf8_lossy(&script));
}

/// Writes a manual page for each command into a directory, which is created if it is missing.
///
/// # Errors
/// An I/O error.
pub(crate) fn write_manual(directory: &Path, grammar: Command) -> Result<()> {
    fs::create_dir_all(directory)
        .and_then(|()| clap_mangen::generate_to(grammar, directory))
        .with_context(|| format!("cannot write manual pages to {}", directory.display()))
}
