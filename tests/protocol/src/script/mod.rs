//! Runs protocol scenarios that are written as text. The consensus cores are real, while the script
//! controls the network and the disks. A script's expected output is the full message trace, and
//! every invariant is checked after every event.
//!
//! The scenarios are in `tests/protocol/scripts/*.script`, and [`commands`] describes their
//! language. Set `UPDATE_SCRIPTS=1` to overwrite the expected output with the actual output, and
//! review the diff before you commit it. [`walk`] drives the same cluster with random events.

pub mod cluster;
pub mod commands;
pub mod datadriven;
mod effects;
pub mod ledger;
pub mod network;
pub mod replica;
pub mod show;
pub mod storm;
pub mod walk;

use datadriven::{difference, parse, render};
use std::path::Path;

/// Runs one script file. With `update` the actual output replaces the expected one.
///
/// # Errors
/// The differences from the expected output, and violated invariants.
pub fn run_file(path: &Path, update: bool) -> Result<(), String> {
    let text = std::fs::read_to_string(path).map_err(|error| error.to_string())?;
    let (mut blocks, tail) = parse(&text);
    let mut interpreter = commands::Interpreter::default();
    let mut report = String::new();
    for block in &mut blocks {
        let mut found = Vec::new();
        for command in &block.commands {
            found.extend(interpreter.execute(command));
        }
        if found != block.expected {
            let shown = difference(&block.expected, &found);
            report.push_str(&format!("{}:{}\n{shown}", path.display(), block.line));
        }
        block.expected = found;
    }
    if update {
        std::fs::write(path, render(&blocks, &tail)).map_err(|error| error.to_string())?;
        report.clear();
    }
    if interpreter.failed() {
        report.push_str(&format!("{}: an invariant or a command failed\n", path.display()));
    }
    if report.is_empty() { Ok(()) } else { Err(report) }
}
