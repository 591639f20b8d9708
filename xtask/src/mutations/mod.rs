//! `cargo xtask mutations` checks that the tests catch each deliberate bug in the catalogue in
//! `tests/mutations/`.
//!
//! A mutation is a text edit to the production code or the simulated network. The real sources
//! contain no trace of them. Instead, all edits are applied together to a copy of the sources, and
//! `MUTATED` in a replacement becomes a run-time check for whether that mutation is active. This
//! way the copy is built only once, and each mutation then runs in its own processes.
//!
//! The text to find must occur exactly once in its file. It is matched token by token, so line
//! breaks, comments and trailing commas do not matter. Only the text that the replacement adds is
//! inserted, which lets several mutations edit the same place.

mod edits;
mod running;

use anyhow::{Context, Result, anyhow};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use serde::Deserialize;

use crate::report::Report;
use crate::workspace::root;
use edits::{Change, apply};

pub(crate) use running::{Selection, run};

/// The directory of the catalogue, one file per subject.
const DIRECTORY: &str = "tests/mutations";

/// Placeholder in `replace` that expands to a run-time check that the mutation is active.
const PLACEHOLDER: &str = "MUTATED";

#[derive(Deserialize)]
struct Subject {
    mutation: Vec<Mutation>,
}

/// A deliberate bug.
#[derive(Deserialize, Clone, Debug)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
struct Mutation {
    name: String,
    /// A one-sentence description of the bug.
    about: String,
    /// The rules of `docs/internals/spec` that it breaks.
    #[serde(default)]
    rules: Vec<String>,
    /// The suites that must detect it, each with its options.
    found_by: Vec<String>,
    edit: Vec<Edit>,
}

#[derive(Deserialize, Clone, Debug)]
#[serde(deny_unknown_fields)]
struct Edit {
    /// Relative to the root of the repository.
    file: String,
    find: String,
    replace: String,
}

/// Checks that every edit applies.
pub(crate) fn check() -> Result<Report> {
    let mut report = Report::new("mutations", "mutations");
    let catalogue = catalogue()?;
    report.checked(catalogue.len());
    let mut names = BTreeSet::new();
    for Mutation { name, about, found_by, edit, .. } in &catalogue {
        if !names.insert(name) {
            report.fault(format!("{name}: another mutation has this name"));
        }
        if about.is_empty() || found_by.is_empty() || edit.is_empty() {
            report.fault(format!("{name}: `about`, `found-by` or `edit` is empty"));
        }
        for command in found_by.iter().filter(|command| running::suite(command).is_none()) {
            report.fault(format!("{name}: unknown suite in `{command}`"));
        }
    }
    if let Err(faults) = mutated(&catalogue) {
        faults.into_iter().for_each(|fault| report.fault(fault));
    }
    Ok(report)
}

/// Maps each broken rule to whether a simulator must catch at least one mutation that breaks it.
pub(crate) fn broken_rules() -> Result<BTreeMap<String, bool>> {
    let mut broken = BTreeMap::new();
    for Mutation { rules, found_by, .. } in catalogue()? {
        let mut suites = found_by.iter().filter_map(|command| running::suite(command));
        let is_simulated = suites.any(|(suite, _)| matches!(suite, "sim" | "redis"));
        for rule in rules {
            *broken.entry(rule).or_default() |= is_simulated;
        }
    }
    Ok(broken)
}

/// All mutations.
fn catalogue() -> Result<Vec<Mutation>> {
    let directory = root().join(DIRECTORY);
    let wrong = |error| anyhow!("{DIRECTORY}: {error}");
    let mut paths = Vec::new();
    for entry in fs::read_dir(&directory).map_err(wrong)? {
        paths.push(entry.map_err(wrong)?.path());
    }
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "toml"));
    paths.sort();
    let mut all = Vec::new();
    for path in paths {
        let text = fs::read_to_string(&path).map_err(wrong)?;
        let subject: Subject = toml::from_str(&text).with_context(|| path.display().to_string())?;
        all.extend(subject.mutation);
    }
    Ok(all)
}

/// The text of each edited file with all mutations in it.
fn mutated(catalogue: &[Mutation]) -> Result<BTreeMap<&str, String>, Vec<String>> {
    let mut by_file: BTreeMap<&str, Vec<(&str, &Edit)>> = BTreeMap::new();
    for mutation in catalogue {
        for edit in &mutation.edit {
            by_file.entry(&edit.file).or_default().push((&mutation.name, edit));
        }
    }
    let mut texts = BTreeMap::new();
    let mut faults = Vec::new();
    for (file, edits) in by_file {
        let source = match fs::read_to_string(root().join(file)) {
            Ok(source) => source,
            Err(error) => {
                faults.push(format!("{}: {file}: {error}", edits[0].0));
                continue;
            }
        };
        let active = match file.split('/').collect::<Vec<_>>()[..] {
            ["consensus", ..] => "crate::mutation::active",
            ["server", "resp" | "src", ..] => "quorate::mutation::active",
            _ => "quorate_consensus::mutation::active",
        };
        let mut changes = Vec::new();
        for (name, edit) in edits {
            let replace = edit.replace.replace(PLACEHOLDER, &format!("{active}({name:?})"));
            match Change::of(&source, &edit.find, &replace) {
                Ok(change) => changes.push(change),
                Err(what) => {
                    faults.push(format!("{name}: {file}: {what}: {}", edit.find));
                }
            }
        }
        texts.insert(file, apply(&source, &changes));
    }
    if faults.is_empty() { Ok(texts) } else { Err(faults) }
}
