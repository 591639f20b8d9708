//! `cargo xtask bindings [--check]`: generates the Rust declarations of libibverbs.
//!
//! The declarations are checked in, so that a build needs neither headers nor libclang. They come
//! from rdma-core 44: later versions only append fields to structures, so these declarations work
//! with all newer libraries. Declarations from newer headers would not work with version 44.

use anyhow::{Context, Result, anyhow, bail};
use std::fs;
use std::path::Path;
use std::process::Command;

use crate::report::Report;
use crate::workspace::root;

/// The bindgen that generates the declarations: `cargo install bindgen-cli --version 0.73.2`.
const BINDGEN: &str = "bindgen 0.73.2";

/// Name for pkg-config, and the required version.
const PACKAGE: &str = "libibverbs";
const VERSION: &str = "1.14.44";
const HEADER: &str = "#include <infiniband/verbs.h>\n";
/// The generated file.
pub(crate) const OUTPUT: &str = "ffi/src/sys/verbs_v44.rs";

/// Common arguments. Enumerations become integers, because C may return unknown values. Symbols are
/// resolved when the library is loaded.
const COMMON: [&str; 12] = [
    "--rust-target",
    "1.85",
    "--rust-edition",
    "2024",
    "--formatter",
    "prettyplease",
    "--default-enum-style",
    "newtype",
    "--no-doc-comments",
    "--with-derive-default",
    "--wrap-unsafe-ops",
    "--dynamic-link-require-all",
];

const ARGUMENTS: &[&str] = &[
    "--dynamic-loading",
    "Verbs",
    // These types have other sizes on AArch64, so they come from the `libc` crate. That makes
    // bindgen's layout assertions, which hold for one target only, unusable: `layout.rs` replaces
    // them.
    "--blocklist-type",
    "_*pthread_.*|__atomic_wide_counter.*",
    "--no-layout-tests",
    "--no-debug",
    "ibv_(qp|cq|srq|wq|context)",
    "--allowlist-function",
    "ibv_(get_device_list|free_device_list|get_device_name|open_device|close_device)",
    "--allowlist-function",
    "ibv_(query_device|query_port|alloc_pd|dealloc_pd|reg_mr|dereg_mr)",
    "--allowlist-function",
    "ibv_(create|destroy)_(comp_channel|cq|qp)|ibv_modify_qp|_ibv_query_gid_table",
    "--allowlist-function",
    "ibv_(get|ack)_(cq_events?|async_event)",
    "--allowlist-type",
    "ibv_(access_flags|send_flags|wc_flags|wc_opcode|qp_attr_mask|port_state|mtu|gid_type)",
    "--allowlist-type",
    "ibv_(event_type|device_cap_flags|port_attr)",
];

pub(crate) fn run(check: bool) -> Result<Report> {
    let mut report = Report::new("bindings", "files");
    if let Some(missing) = missing() {
        bail!(missing);
    }
    let made = generate()?;
    let path = root().join(OUTPUT);
    let kept = fs::read_to_string(&path).unwrap_or_default();
    report.checked(1);
    if check && kept != made {
        report.fault(format!(
            "{OUTPUT} does not match the headers; run `cargo xtask bindings` to regenerate it"
        ));
    }
    if !check {
        fs::write(&path, made).with_context(|| path.display().to_string())?;
    }
    Ok(report)
}

/// Describes a missing tool or header, and how to install it.
fn missing() -> Option<String> {
    match first_line(Command::new(bindgen()).arg("--version")) {
        Some(version) if version == BINDGEN => {}
        found => {
            let found = found.unwrap_or_else(|| "nothing".into());
            return Some(format!(
                "found {found}, but {BINDGEN} is required: run `cargo install bindgen-cli \
                 --version 0.73.2 --locked`, or set BINDGEN to the path of that binary"
            ));
        }
    }
    let found = first_line(Command::new("pkg-config").args(["--modversion", PACKAGE]));
    if found.as_ref().is_some_and(|found| found.starts_with(VERSION)) {
        return None;
    }
    let found = found.unwrap_or_else(|| "nothing".into());
    Some(format!(
        "found {found}, but headers of {PACKAGE} {VERSION} are required: on Debian 12 run \
         `apt-get install pkg-config libibverbs-dev`"
    ))
}

fn bindgen() -> String {
    std::env::var("BINDGEN").unwrap_or_else(|_| "bindgen".into())
}

fn first_line(command: &mut Command) -> Option<String> {
    let output = command.output().ok().filter(|output| output.status.success())?;
    String::from_utf8(output.stdout).ok()?.lines().next().map(str::to_owned)
}

fn generate() -> Result<String> {
    let directory = root().join("target");
    let header = directory.join(format!("{PACKAGE}.h"));
    let write = |path: &Path| fs::write(path, HEADER);
    fs::create_dir_all(&directory)
        .and_then(|()| write(&header))
        .with_context(|| header.display().to_string())?;
    let mut command = Command::new(bindgen());

    command.arg(&header).args(COMMON).args(ARGUMENTS);
    let output = command.output().map_err(|error| anyhow!("cannot run bindgen: {error}"))?;
    if !output.status.success() {
        bail!("bindgen: {}", String::from_utf8_lossy(&output.stderr));
    }

    let text = String::from_utf8(output.stdout).context("bindgen printed invalid UTF-8")?;
    // The fake device builds this table itself.
    let text = text.replacen("    __library:", "    pub(crate) __library:", 1);
    let text = with_obligations(&text);

    Ok(format!(
        "// Made by `cargo xtask bindings` from the headers of {PACKAGE} {VERSION}; \
         do not edit.\n{text}"
    ))
}

/// Inserts the safety comment above each generated `unsafe` block.
fn with_obligations(text: &str) -> String {
    let lines: Vec<&str> = text.lines().collect();
    let mut out = String::new();
    for (at, line) in lines.iter().enumerate() {
        if line.contains(concat!("unsafe", " {")) {
            let next = lines.get(at + 1).copied().unwrap_or_default();
            let indent = &line[..line.len() - line.trim_start().len()];
            out.push_str(&format!(
                "{indent}{OBLIGATION}{}\n",
                obligation(&format!("{line}{next}"))
            ));
        }
        out.push_str(line);
        out.push('\n');
    }
    out
}

const OBLIGATION: &str = "// SAFETY: ";

/// The obligation of a block, derived from its first two lines.
fn obligation(block: &str) -> &'static str {
    if block.contains("write_bytes") {
        "the target fits one value, and zeros are valid for all of its fields."
    } else if block.contains("__library.get(") {
        "the symbol has the type that the header declares."
    } else if block.contains("(self.") {
        "the caller meets the requirements of the manual page, and the symbol was found."
    } else {
        "the caller is responsible for the library and its initialisation code."
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_checked_in_block_has_its_generated_obligation() {
        let kept = fs::read_to_string(root().join(OUTPUT)).unwrap();
        let bare: String = kept
            .lines()
            .filter(|line| !line.trim_start().starts_with(OBLIGATION))
            .map(|line| format!("{line}\n"))
            .collect();
        assert_ne!(bare, kept);
        assert_eq!(with_obligations(&bare), kept);
    }

    #[test]
    fn checked_in_file_names_the_version_of_its_headers() {
        assert!(fs::read_to_string(root().join(OUTPUT)).unwrap().contains(VERSION));
    }
}
