//! `cargo xtask tidy`: conventions of this repository that neither the compiler, clippy nor the
//! link checker covers.
//!
//! The rules match lines of text. They catch oversights, not deliberate evasion.

use crate::report::Report;
use crate::workspace::{Source, sources};

/// Number of lines above which a source file must be split.
const LINES_MAX: usize = 800;

/// Width of a comment. rustfmt wraps code only.
const COLUMNS_MAX: usize = 100;

/// Crates with unsafe code, each with the reason. All other crate roots forbid it.
const UNSAFE_CRATES: [(&str, &str); 3] = [
    ("ffi/", "CPU instructions and C functions"),
    ("pmem-log/", "memory-mapped log files"),
    ("tests/cards/", "simulated RDMA cards, which C functions call"),
];

/// Paths of a single machine, split so that this file passes.
const MACHINE_PATHS: [&str; 4] =
    [concat!("/wo", "rk/"), concat!("/ro", "ot/"), concat!("/fa", "rm/"), concat!("/ho", "me/")];

/// The sources of the library.
const LIBRARY: [&str; 9] = [
    "consensus/src/",
    "ffi/src/",
    "pmem-log/src/",
    "quorate/src/",
    "quorate-shards/src/",
    "replica/src/",
    "transport/src/",
    "transport-rdma/src/",
    "transport-tcp/src/",
];

/// What marks a command of the server, or a line of its configuration, in a string.
const SERVER_WORDS: [&str; 4] = ["`quorate ", "`CONFIG ", "`ACL", " = \\\""];

pub(crate) fn run() -> Result<Report, String> {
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
    machine_paths(source, report);
    if source.path.ends_with("/Cargo.toml") {
        lints(source, report);
    }
    if source.path.ends_with(".rs") {
        size(source, report);
        crate_root(source, report);
        server_words(source, report);
    }
}

fn size(source: &Source, report: &mut Report) {
    let path = &source.path;
    let lines = source.text.lines().count();
    if lines > LINES_MAX {
        report.fault(format!("{path} has {lines} lines, over {LINES_MAX}: split it by subject"));
    }

    for (number, line) in (1..).zip(source.text.lines()) {
        let Some(comment) = line.trim_start().strip_prefix("//") else { continue };
        let is_table_or_link = comment.contains(" | ") || comment.contains("://");
        if line.chars().count() > COLUMNS_MAX && !is_table_or_link {
            report.fault(format!("{path}:{number}: more than {COLUMNS_MAX} columns"));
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

/// Checks that messages of the library suit any application.
fn server_words(source: &Source, report: &mut Report) {
    let path = &source.path;
    if !LIBRARY.iter().any(|directory| path.starts_with(directory)) {
        return;
    }
    for (number, line) in (1..).zip(source.text.lines()) {
        let is_comment = line.trim_start().starts_with("//");
        if !is_comment && SERVER_WORDS.iter().any(|word| line.contains(word)) {
            report.fault(format!(
                "{path}:{number}: a command or setting of the server: state the remedy in words, \
                 and add the command in server/cli/src/advice.rs"
            ));
        }
    }
}

fn machine_paths(source: &Source, report: &mut Report) {
    for (number, line) in (1..).zip(source.text.lines()) {
        for directory in MACHINE_PATHS {
            let starts_path = |at: usize| {
                !line[..at].ends_with(|c: char| c.is_alphanumeric() || "_-./}~".contains(c))
            };
            if line.match_indices(directory).any(|(at, _)| starts_path(at)) {
                report.fault(format!(
                    "{}:{number}: {directory} is a path of one machine",
                    source.path
                ));
            }
        }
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
    fn long_files_and_wide_comments_are_faults() {
        assert_fault("a/src/b.rs", &"\n".repeat(LINES_MAX + 1), "split it");
        assert_eq!(faults("a/src/b.rs", &"\n".repeat(LINES_MAX)), [""; 0]);
        assert_fault("a/src/b.rs", &format!("// {}", "word ".repeat(21)), "b.rs:1: more than");
    }

    #[test]
    fn only_the_server_names_its_commands_and_settings() {
        for message in ["\"run `quorate backup`\"", r#""set transport = \"tcp\"""#] {
            assert_fault("replica/src/a.rs", message, "advice.rs");
            assert_eq!(faults("server/src/a.rs", message), [""; 0]);
        }
    }

    #[test]
    fn absolute_paths_of_a_machine_are_faults() {
        let path = format!("see {}main", MACHINE_PATHS[0]);
        assert_fault("docs/a.md", &path, "a path of one machine");
        assert_eq!(faults("docs/a.md", "home/work/x and $HOME/work/x and net/root/y"), [""; 0]);
    }
}
