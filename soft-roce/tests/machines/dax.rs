//! Runs the log's own test suite on emulated persistent memory.

use crate::STEP_TIMEOUT;
use anyhow::{Context, Result, ensure};
use quorate_soft_roce::{Builder, Lab, Pmem};

/// The suite gets its own virtual machine, because it fills the device and leaves bad blocks on it.
pub(crate) fn suite(_: &Lab) -> Result<()> {
    let tests = std::env::var("QUORATE_LOG_TESTS").context("run this test with .ci/soft-roce")?;
    let machine = Builder::new(crate::AGENT).memory_mebibytes(1024).disk_mebibytes(1024);
    let lab = machine.pmem(Pmem::Volatile { mebibytes: 256 }).start()?;

    let directories = "QUORATE_DAX_DIR=/quorate/pmem QUORATE_DISK_DIR=/quorate/disk";
    for selection in ["media::", "--ignored dax::"] {
        let command = format!("{directories} '{tests}' --test-threads 1 {selection}");
        let printed = lab.host(1).shell(&command, 3 * STEP_TIMEOUT)?;
        println!("{printed}");
        ensure!(!printed.contains(" 0 passed"), "no test matches {selection}");
    }
    Ok(())
}
