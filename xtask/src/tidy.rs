//! `cargo xtask tidy` checks the repository conventions that the compiler, clippy and the link
//! checker do not cover.
//!
//! The checks are simple text matches, meant to catch oversights rather than deliberate evasion.

use crate::report::Report;
use crate::workspace::{Source, sources};
use anyhow::Result;

/// Number of lines above which a source file must be split.
const LINES_MAX: usize = 800;

/// Width of a comment. rustfmt wraps code only.
const COLUMNS_MAX: usize = 100;

/// Crates with unsafe code, each with the reason. All other crate roots forbid it.
const UNSAFE_CRATES: [(&str, &str); 5] = [
    ("c-api/", "the C API"),
    ("examples/blobs/", "posting work requests with the `ibverbs` crate"),
    ("ffi/", "CPU instructions and C functions"),
    ("pmem-log/", "memory-mapped log files"),
    ("tests/nics/", "simulated RDMA NICs, which C functions call"),
];

/// The code that runs in a replica's process and could open a port.
const SERVING_CODE: [&str; 9] = [
    "c-api/src/",
    "quorate/src/",
    "quorate-shards/src/",
    "replica/src/",
    "server/machine/src/",
    "server/resp/src/",
    "server/src/",
    "transport-rdma/src/",
    "transport-tcp/src/",
];

pub(crate) fn run() -> Result<Report> {
    let mut report = Report::new("tidy", "files");
    for source in &sources()? {
        report.checked(1);
        check(source, &mut report);
    }
    Ok(report)
}

fn check(source: &Source, report: &mut Report) {
    let is_generated = source.path == crate::bindings::OUTPUT || source.path == "Cargo.lock";
    if is_generated {
        return;
    }
    if source.path.ends_with("/Cargo.toml") {
        lints(source, report);
    }
    if source.path.ends_with(".rs") {
        size(source, report);
        crate_root(source, report);
        listeners(source, report);
    }
}

fn size(source: &Source, report: &mut Report) {
    let path = &source.path;
    let lines = source.text.lines().count();
    if lines > LINES_MAX {
        report.fault(format!(
            "{path} has {lines} lines, but the limit is {LINES_MAX}; split it by subject"
        ));
    }

    for (number, line) in (1..).zip(source.text.lines()) {
        let Some(comment) = line.trim_start().strip_prefix("//") else { continue };
        let is_table_or_link = comment.contains(" | ") || comment.contains("://");
        if line.chars().count() > COLUMNS_MAX && !is_table_or_link {
            report.fault(format!("{path}:{number}: the line is longer than {COLUMNS_MAX} columns"));
        }
    }
}

/// Checks that a crate root forbids unsafe code.
fn crate_root(source: &Source, report: &mut Report) {
    let path = &source.path;
    let is_root = path.ends_with("/src/lib.rs") || path.ends_with("/src/main.rs");
    let may_be_unsafe = UNSAFE_CRATES.iter().any(|(directory, _)| path.starts_with(directory));
    if is_root && !may_be_unsafe && !source.text.contains("#![forbid(unsafe_code)]") {
        report.fault(format!("{path}: `#![forbid(unsafe_code)]` is missing"));
    }
}

/// Checks that the library and the server open their ports through the shared listener, which
/// applies the limits on file descriptors and socket buffers.
fn listeners(source: &Source, report: &mut Report) {
    let path = &source.path;
    let is_checked = SERVING_CODE.iter().any(|directory| path.starts_with(directory))
        && !path.contains("/tests")
        // `quorate cluster` is no replica, and only checks that its replicas' ports are free.
        && !path.starts_with("server/src/local/")
        && path != "transport-tcp/src/connections.rs";
    let code = source.text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let listens = |line: &str| {
        !line.starts_with("pub use")
            && ["TcpListener", "TcpSocket"].iter().any(|it| line.contains(it))
    };
    if is_checked && code.lines().any(listens) {
        report.fault(format!("{path}: open the port with `quorate::sockets::Listener`"));
    }
}

/// Checks that a crate uses the lints of the workspace.
fn lints(source: &Source, report: &mut Report) {
    if !source.text.contains("[lints]\nworkspace = true") {
        report.fault(format!("{}: `[lints] workspace = true` is missing", source.path));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn faults(path: &str, text: &str) -> Vec<String> {
        let mut report = Report::new("tidy", "files");
        check(&Source { path: path.to_owned(), text: text.to_owned() }, &mut report);
        report.faults().to_vec()
    }

    fn assert_fault(path: &str, text: &str, expected: &str) {
        let faults = faults(path, text);
        assert_eq!(faults.len(), 1, "{path}: {faults:?}");
        assert!(faults[0].contains(expected), "{faults:?}");
    }

    #[test]
    fn a_crate_forbids_unsafe_code_and_has_the_lints_of_the_workspace() {
        assert_eq!(faults("a/src/lib.rs", "#![forbid(unsafe_code)]\n"), [""; 0]);
        assert_fault("a/src/lib.rs", "//! A page.\n", "forbid(unsafe_code)");
        assert_eq!(faults("ffi/src/lib.rs", "//! A page.\n"), [""; 0]);
        assert_fault("a/Cargo.toml", "[package]\n", "[lints]");
    }

    #[test]
    fn ports_use_the_shared_listener() {
        assert_fault("server/src/a.rs", "use tokio::net::TcpListener;\n", "sockets::Listener");
        assert_eq!(faults("server/tests/a.rs", "use tokio::net::TcpListener;\n"), [""; 0]);
    }

    #[test]
    fn long_files_and_wide_comments_are_faults() {
        assert_fault("a/src/b.rs", &"\n".repeat(LINES_MAX + 1), "split it");
        assert_eq!(faults("a/src/b.rs", &"\n".repeat(LINES_MAX)), [""; 0]);
        assert_fault(
            "a/src/b.rs",
            &format!("// {}", "word ".repeat(21)),
            "b.rs:1: the line is longer",
        );
    }
}
