//! Test doubles and helpers for all crates. Each module is behind a feature of the same name, so
//! that testing one crate does not build the others.
//!
//! Helpers that need a whole replica belong in `quorate-rig`. If they were here, every change to
//! the replica would rebuild the tests of all lower-level crates.
#![forbid(unsafe_code)]

#[cfg(feature = "disk")]
pub mod disk;
#[cfg(feature = "network")]
pub mod network;
#[cfg(feature = "server")]
pub mod server;

use std::fmt::Display;
use std::io::Write;
use std::path::{Path, PathBuf};

/// Reports that the calling test cannot run on this machine. The test then returns.
///
/// # Panics
/// If `QUORATE_NO_SKIPS` is set. `.ci/run` sets it in CI, where a skip would go unnoticed.
#[track_caller]
pub fn skip(reason: impl Display) {
    assert!(std::env::var_os("QUORATE_NO_SKIPS").is_none(), "a test cannot run: {reason}");
    // The test harness hides what a passing test prints with `eprintln!`.
    let _ = std::io::stderr().write_all(format!("skipped: {reason}\n").as_bytes());
}

/// The folder of recorded files. Its README lists them.
fn formats() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("formats")
}

/// The folders of the generations whose directories open in place, from oldest to newest.
///
/// # Panics
/// If there are none.
pub fn generations() -> Vec<PathBuf> {
    /// The directories of earlier generations migrate through a backup.
    const OLDEST: u32 = 4;

    let entries = std::fs::read_dir(formats()).expect("the recorded files").flatten();
    let numbers = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let mut numbers: Vec<u32> = numbers.filter(|number| *number >= OLDEST).collect();
    numbers.sort_unstable();
    assert_eq!(numbers.first(), Some(&OLDEST));
    numbers.into_iter().map(generation).collect()
}

/// The folder with the files that a release of this generation has stored.
pub fn generation(number: u32) -> PathBuf {
    formats().join(number.to_string())
}

/// The path of a recorded sample, such as a list of encodings.
pub fn recorded(name: &str) -> PathBuf {
    formats().join("0.1").join(name)
}

/// Extracts a recorded archive into `directory`.
///
/// # Panics
/// If that fails.
pub fn unpack(archive: &Path, directory: &Path) {
    let mut tar = std::process::Command::new("tar");
    let status = tar.arg("-xzf").arg(archive).arg("-C").arg(directory).status();
    assert!(status.expect("tar runs").success(), "cannot extract {}", archive.display());
}

/// Compares encodings with the lines of the recorded file `name`, in order. A round trip cannot
/// show that an encoder and its decoder have changed together; this does.
///
/// With `QUORATE_RECORD` set, encodings beyond the end of the file are appended to it. No line is
/// ever replaced.
///
/// # Panics
/// If an encoding differs, or if there are more or fewer of them.
#[track_caller]
pub fn assert_recorded(name: &str, encodings: impl IntoIterator<Item = impl AsRef<[u8]>>) {
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let lines: Vec<String> = encodings.into_iter().map(|bytes| hex(bytes.as_ref())).collect();
    let text = std::fs::read_to_string(recorded(name)).unwrap_or_default();
    for (number, (now, released)) in (1..).zip(lines.iter().zip(text.lines())) {
        assert_eq!(
            now, released,
            "{name}:{number}: an encoding differs from the recorded one; see \
             docs/reference/compatibility.md before changing a format"
        );
    }

    let count = text.lines().count();
    if lines.len() > count && std::env::var_os("QUORATE_RECORD").is_some() {
        return std::fs::write(recorded(name), lines.join("\n") + "\n").expect("a writable file");
    }
    assert_eq!(
        lines.len(),
        count,
        "{name}: the number of encodings differs from the recording; see tests/formats/README.md \
         for how to add new ones"
    );
}
