//! `cargo xtask no-io`: proves that `consensus` cannot do I/O.
//!
//! Without the standard library there is no socket, file, clock or thread. The check builds the
//! core on its own with default features, and verifies three things about it and every crate that
//! it links:
//!
//! 1. The core's dependencies are on a short list, and none has the feature `std`.
//! 2. A program with its own panic handler compiles against the core (`fixtures/no_io.rs`). The
//!    compiler rejects this if any crate links the standard library, even unused.
//! 3. The compiled code only calls into `core`, `alloc` and these crates, plus a few functions that
//!    the compiler inserts (`memcpy`).
//!
//! # Why `#![no_std]` is not enough
//!
//! The attribute does not cover dependencies, and `extern crate std` circumvents it. Step 2 detects
//! both, because the standard library has a panic handler too, and the compiler accepts only one.
//! Step 3 excludes C functions that are declared by hand.
//!
//! The tests compile libraries that use `std` or declare `getpid`, and verify that the check
//! refuses them.

use anyhow::{Context, Result, anyhow, bail};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use crate::report::Report;
use crate::workspace::{cargo, output, root};

const CORE: &str = "quorate-consensus";

/// Crates that the core may link.
const MAY_LINK: [&str; 3] = [CORE, "bytes", "twox-hash"];

/// Foreign functions that may be called: memory operations, the entry points of the allocator
/// (which the final binary provides), and unwinding.
const MAY_CALL: [&str; 8] = [
    "DW.ref.rust_eh_personality",
    "_Unwind_Resume",
    "bcmp",
    "memcmp",
    "memcpy",
    "memmove",
    "memset",
    "rust_eh_personality",
];

pub(crate) fn run() -> Result<Report> {
    let mut report = Report::new("no-io", "things");
    check_links(&mut report)?;

    let libraries = build()?;
    let directory = libraries.core.with_file_name("no-io");
    fs::create_dir_all(&directory).with_context(|| directory.display().to_string())?;

    report.checked(1);
    if let Err(why) = compiles_without_std(&libraries.core, &directory)? {
        report.fault(format!("{CORE} links the standard library:\n{why}"));
    }

    for library in &libraries.all {
        report.checked(1);
        for call in foreign_calls(library)? {
            report.fault(format!("{} calls {call}", library.display()));
        }
    }
    Ok(report)
}

/// Step 1: checks the packages and features in the core's build.
fn check_links(report: &mut Report) -> Result<()> {
    let tree = ["tree", "--locked", "-p", CORE, "-e", "normal", "--prefix", "none"];
    let text = output(cargo().args(tree).args(["--format", "{p}|{f}"]))?;
    for line in text.lines() {
        report.checked(1);
        for fault in link_faults(line) {
            report.fault(fault);
        }
    }
    Ok(())
}

fn link_faults(line: &str) -> Vec<String> {
    let (package, features) = line.split_once('|').unwrap_or((line, ""));
    let name = package.split(' ').next().unwrap_or_default();
    let mut faults = Vec::new();
    if !MAY_LINK.contains(&name) {
        faults.push(format!("{CORE} links {name}, which is not listed in MAY_LINK"));
    }
    if features.split(',').any(|feature| feature.trim_end_matches(" (*)") == "std") {
        faults.push(format!("{CORE} links {name} with its feature `std`"));
    }
    faults
}

/// The libraries of a build of the core.
struct Libraries {
    core: PathBuf,
    /// The core and its dependencies.
    all: Vec<PathBuf>,
}

fn build() -> Result<Libraries> {
    let arguments = ["build", "--locked", "--quiet", "-p", CORE];
    let format = "--message-format=json-render-diagnostics";
    let text = output(cargo().args(arguments).arg(format))?;
    let mut all = Vec::new();
    let mut core = None;
    for line in text.lines() {
        let message: Value = serde_json::from_str(line).map_err(|e| anyhow!("cargo build: {e}"))?;
        let files = message["filenames"].as_array().into_iter().flatten();
        let names = files.filter_map(Value::as_str).filter(|name| name.ends_with(".rlib"));
        for path in names.map(PathBuf::from) {
            if message["target"]["name"] == CORE.replace('-', "_") {
                core = Some(path.clone());
            }
            all.push(path);
        }
    }

    let core = core.context("cargo build reported no library of the core")?;
    Ok(Libraries { core, all })
}

/// Step 2. The inner error is the compiler's output.
fn compiles_without_std(library: &Path, directory: &Path) -> Result<Result<()>> {
    let fixture = root().join("xtask/fixtures/no_io.rs");
    let mut subject = std::ffi::OsString::from("subject=");
    subject.push(library);
    let parent = library.parent().unwrap_or(directory);

    let result = rustc()
        .args(["--edition", "2024", "--crate-type", "lib", "-C", "panic=abort"])
        .arg("--out-dir")
        .arg(directory)
        .arg("--extern")
        .arg(subject)
        .arg("-L")
        .arg(dependency_path(parent))
        .arg("-L")
        .arg(dependency_path(&parent.join("deps")))
        .arg(fixture)
        .output()
        .map_err(|error| anyhow!("cannot run rustc: {error}"))?;

    if result.status.success() {
        return Ok(Ok(()));
    }
    let stderr = String::from_utf8_lossy(&result.stderr).into_owned();
    // Any error other than duplicate panic handlers means that the proof itself is broken.
    if stderr.contains("panic_impl") { Ok(Err(anyhow!(stderr))) } else { bail!(stderr) }
}

fn dependency_path(directory: &Path) -> std::ffi::OsString {
    let mut path = std::ffi::OsString::from("dependency=");
    path.push(directory);
    path
}

fn rustc() -> Command {
    let mut command = Command::new(std::env::var_os("RUSTC").unwrap_or_else(|| "rustc".into()));
    command.current_dir(root());
    command
}

/// Step 3: returns calls to functions that are neither Rust code nor in `MAY_CALL`.
fn foreign_calls(library: &Path) -> Result<Vec<String>> {
    // `nm` would load a plugin for the embedded bitcode, which may come from another LLVM version.
    let mut readelf = Command::new("readelf");
    readelf.args(["--symbols", "--wide"]).arg(library);
    let result = readelf
        .output()
        .map_err(|error| anyhow!("cannot run readelf: {error}; install the binutils package"))?;
    // readelf reports an error for the archive's metadata member, which is not an object file, and
    // continues.

    let text = String::from_utf8_lossy(&result.stdout);
    if !text.contains(" FUNC ") {
        bail!("readelf found no function in {}", library.display());
    }

    // Columns: number, value, size, type, binding, visibility, section, name.
    let columns = text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let mut calls = Vec::new();
    let mut defined = BTreeSet::new();
    for columns in columns {
        match columns[..] {
            [_, _, _, _, _, _, "UND", name] => calls.push(name.to_owned()),
            // An optimised library has several object files, which share constants without a Rust
            // name.
            [_, _, _, _, "GLOBAL", _, _, name] => {
                defined.insert(name.to_owned());
            }
            _ => {}
        }
    }

    calls.retain(|name| !may_call(name) && !defined.contains(name));
    calls.sort();
    calls.dedup();
    Ok(calls)
}

fn may_call(symbol: &str) -> bool {
    if MAY_CALL.contains(&symbol) {
        return true;
    }
    // Legacy names contain the path, version 0 names a length before each part.
    let of_std = ["_ZN3std", "$LT$std..", "_3std"].iter().any(|part| symbol.contains(part));
    let allocator = symbol.contains("__rust_") || symbol.contains("___rustc");
    let rust = symbol.starts_with("_ZN") || symbol.starts_with("_R");
    (rust && !of_std) || allocator
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compiles a source into a library and runs steps 2 and 3 on it.
    fn proofs(source: &str) -> (Result<()>, Vec<String>) {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("subject.rs");
        fs::write(&file, source).unwrap();
        let mut command = rustc();
        command.args(["--edition", "2024", "--crate-type", "rlib", "--crate-name", "subject"]);
        output(command.arg("--out-dir").arg(directory.path()).arg(file)).unwrap();
        let library = directory.path().join("libsubject.rlib");
        (
            compiles_without_std(&library, directory.path()).unwrap(),
            foreign_calls(&library).unwrap(),
        )
    }

    #[test]
    fn a_library_without_std_passes_both_proofs() {
        let (std, calls) = proofs(
            "#![no_std] extern crate alloc; use alloc::vec::Vec;
             pub fn twice(words: &[u64]) -> Vec<u64> { [words, words].concat() }",
        );
        assert!(std.is_ok());
        assert_eq!(calls, [""; 0]);
    }

    #[test]
    fn naming_std_without_using_it_fails_the_first_proof() {
        let (std, _) = proofs("#![no_std] extern crate std; pub fn nothing() {}");
        assert!(std.unwrap_err().to_string().contains("panic_impl"));
    }

    #[test]
    fn using_std_fails_both_proofs() {
        let (std, calls) =
            proofs("pub fn now() -> std::time::Instant { std::time::Instant::now() }");
        assert!(std.is_err());
        assert!(calls.iter().any(|call| call.contains("Instant")), "{calls:?}");
    }

    #[test]
    fn a_c_function_declared_by_hand_fails_the_second_proof() {
        let (std, calls) = proofs(
            "#![no_std] unsafe extern \"C\" { safe fn getpid() -> i32; }
             pub fn process() -> i32 { getpid() }",
        );
        assert!(std.is_ok());
        assert_eq!(calls, ["getpid"]);
    }

    #[test]
    fn a_dependency_not_on_the_list_or_with_std_is_a_fault() {
        assert_eq!(link_faults("bytes v1.12.2|"), [""; 0]);
        assert_eq!(link_faults("bytes v1.12.2|default,std").len(), 1);
        assert_eq!(link_faults("mio v1.2.0|net").len(), 1);
    }
}
