//! Commands for contributors, run as `cargo xtask <command>`.
//!
//! - `tidy` checks repository conventions that the compiler does not.
//! - `bindings [--check]` generates the libibverbs declarations.
//! - `rules` checks that every rule in `docs/internals/spec` has code and tests, and that the tests
//!   reach every contract.
//! - `mutations [--only NAME|--random COUNT]` checks that the tests catch each deliberate bug in
//!   `tests/mutations/`. With `--check`, it only verifies that the edits still apply.
//!
//! Each command prints the problems that it found, with file and line, followed by a summary. It
//! fails if there are any. The policies are constants at the top of each module.

#![forbid(unsafe_code)]

mod bindings;
mod contracts;
mod mutations;
mod report;
mod rules;
mod tidy;
mod workspace;

use std::process::ExitCode;

use mutations::Selection;
use report::Report;

const USAGE: &str = "usage: cargo xtask <tidy|rules\
    |mutations [--check|--only NAME|--random COUNT]|bindings [--check]>";

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let result = match arguments.as_slice() {
        [command] if command == "bindings" => bindings::run(false),
        [command, check] if command == "bindings" && check == "--check" => bindings::run(true),
        [command] if command == "tidy" => tidy::run(),
        [command] if command == "rules" => rules::run(),
        [command, check] if command == "mutations" && check == "--check" => mutations::check(),
        [command, options @ ..] if command == "mutations" => match options {
            [] => mutations::run(&Selection::All),
            [only, name] if only == "--only" => mutations::run(&Selection::Only(name.clone())),
            [random, count] if random == "--random" => match count.parse() {
                Ok(count) => mutations::run(&Selection::Random(count)),
                Err(_) => Err(anyhow::anyhow!(USAGE)),
            },
            _ => Err(anyhow::anyhow!(USAGE)),
        },
        _ => Err(anyhow::anyhow!(USAGE)),
    };

    match result.map(Report::finish) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::from(2)
        }
    }
}
