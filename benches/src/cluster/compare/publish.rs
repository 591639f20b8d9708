//! Writes results to the documentation.

use super::{Results, write};
use anyhow::{Context, Result, ensure};
use procfs::{CpuInfo, Current};
use quorate_benches::{Figure, Page};
use std::path::Path;
use std::process::Command;

const PAGE_PATH: &str = "docs/benchmarks.md";
const PLOT_PATH: &str = "docs/images/benchmarks.svg";

pub(super) struct Publisher {
    page: Page,
    /// The commit and the machine.
    source: String,
}

impl Publisher {
    /// Checks that this program may publish, before a run takes its minutes.
    pub(super) fn new() -> Result<Self> {
        let program = std::env::current_exe()?;
        ensure!(
            program.parent().is_some_and(|directory| directory.ends_with("dist")),
            "{} is not a build for publication: pass `--profile dist` to cargo",
            program.display()
        );
        let page = std::fs::read_to_string(PAGE_PATH)
            .with_context(|| format!("cannot read {PAGE_PATH}: run in the repository's root"))?;

        let changed = git(&["diff", "--name-only", "HEAD", "--", "*.rs", "*.toml", "Cargo.lock"])?;
        ensure!(changed.is_empty(), "the page names a commit, so commit these first:\n{changed}");
        let commit = git(&["log", "-1", "--format=%h (%cs)"])?;

        let (cores, processors) = (std::thread::available_parallelism()?, CpuInfo::current()?);
        let model = processors.model_name(0).unwrap_or("an unknown processor");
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
            "not published, because a figure is invalid: repeat it on a quiet machine"
        );

        let source = [std::slice::from_ref(&self.source), versions].concat().join("; ");
        let is_replaced = self.page.replace(section, figures, &source);
        ensure!(is_replaced, "{PAGE_PATH} lacks the markers of the section `{section}`");
        write(Path::new(PAGE_PATH), &self.page.0)?;
        write(Path::new(PLOT_PATH), &self.page.plot())
    }
}

fn git(arguments: &[&str]) -> Result<String> {
    let output = Command::new("git").args(arguments).output().context("cannot run git")?;
    ensure!(output.status.success(), "git failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?.trim().into())
}
