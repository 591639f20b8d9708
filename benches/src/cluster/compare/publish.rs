//! Writes results to the documentation.

use super::{Results, write};
use anyhow::{Context, Result, ensure};
use procfs::{CpuInfo, Current};
use quorate_benches::{Figure, Page};
use std::path::Path;
use std::process::Command;

const PAGE_PATH: &str = "docs/reference/benchmarks.md";
const PLOT_PATH: &str = "docs/images/benchmarks.svg";

pub(super) struct Publisher {
    page: Page,
    /// Describes the commit and the machine that were measured.
    source: String,
}

impl Publisher {
    /// Checks up front that the results can be published, since a run takes minutes.
    pub(super) fn new() -> Result<Self> {
        let program = std::env::current_exe()?;
        ensure!(
            program.parent().is_some_and(|directory| directory.ends_with("dist")),
            "{} was not built with the `dist` profile, which published results require; pass \
             `--profile dist` to cargo",
            program.display()
        );
        let page = std::fs::read_to_string(PAGE_PATH).with_context(|| {
            format!("cannot read {PAGE_PATH}; run this from the repository root")
        })?;

        let changed = git(&["diff", "--name-only", "HEAD", "--", "*.rs", "*.toml", "Cargo.lock"])?;
        ensure!(
            changed.is_empty(),
            "published results cite a commit, so commit your changes to these files first:\n\
             {changed}"
        );
        let commit = git(&["log", "-1", "--format=%h (%cs)"])?;

        let (cores, cpus) = (std::thread::available_parallelism()?, CpuInfo::current()?);
        let model = cpus.model_name(0).unwrap_or("an unknown CPU");
        Ok(Self {
            page: Page(page),
            source: format!("commit {commit} on {cores} cores of {model}"),
        })
    }

    /// Replaces the results of one section, if all its figures are valid.
    pub(super) fn publish(&mut self, results: &Results) -> Result<()> {
        let Results { section, figures, versions } = results;
        ensure!(
            figures.iter().all(Figure::is_valid),
            "the section was not published because a measurement is invalid; rerun it on a quiet \
             machine"
        );

        let source = [std::slice::from_ref(&self.source), versions].concat().join("; ");
        let is_replaced = self.page.replace(section, figures, &source);
        ensure!(is_replaced, "{PAGE_PATH} has no markers for the section `{section}`");
        write(Path::new(PAGE_PATH), &self.page.0)?;
        write(Path::new(PLOT_PATH), &self.page.plot())
    }
}

fn git(arguments: &[&str]) -> Result<String> {
    let output = Command::new("git").args(arguments).output().context("cannot run git")?;
    ensure!(output.status.success(), "git failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?.trim().into())
}
