//! Runs the fuzz target given in `QUORATE_TARGET` under libFuzzer.
#![no_main]

use quorate_fuzz::{TARGETS, Target};
use std::sync::LazyLock;

static TARGET: LazyLock<Target> = LazyLock::new(|| {
    let name = std::env::var("QUORATE_TARGET").unwrap_or_default();
    let found = TARGETS.into_iter().find(|target| target.name == name);
    found.expect("set QUORATE_TARGET to one of the targets in tests/fuzz/README.md")
});

libfuzzer_sys::fuzz_target!(|data: &[u8]| (TARGET.run)(data));
