//! The part of `cargo xtask rules` that checks the contracts in the code against the rules and the
//! tests.
//!
//! It reports contracts that cite a nonexistent rule or an unknown tier, contracts with duplicate
//! text, and contracts that no test reaches. `tests/protocol/tests/contracts.rs` counts how often
//! the scripts, random walks and property tests reach each contract.

use anyhow::Result;
use std::collections::{BTreeMap, BTreeSet};

use crate::report::Report;
use crate::workspace::{Source, cargo, output};

/// Directories with contracts.
const DIRECTORIES: [&str; 2] = ["consensus/src/", "pmem-log/src/"];

/// The definition of the macros, which is skipped.
const DEFINITION: &str = "consensus/src/contract.rs";

const KINDS: [&str; 3] = ["requires!(", "ensures!(", "invariant!("];

/// A use of a contract macro.
struct Contract {
    at: String,
    tier: String,
    rule: String,
    text: String,
}

/// Checks the contracts in `sources` against the `known` rules. Returns their number.
pub(crate) fn check(sources: &[Source], known: &BTreeSet<&str>, report: &mut Report) -> usize {
    let contracts = contracts(sources);
    let mut texts = BTreeSet::new();
    let mut rules: BTreeMap<&str, usize> = BTreeMap::new();

    for contract in &contracts {
        let Contract { at, tier, rule, text } = contract;
        *rules.entry(rule).or_default() += 1;
        if !known.contains(rule.as_str()) {
            report.fault(format!(
                "{at}: this contract cites rule {rule}, which does not exist: {text}"
            ));
        }
        if tier != "always" && tier != "checked" {
            report.fault(format!("{at}: this contract has the unknown tier {tier}: {text}"));
        }
        if !texts.insert(text) {
            report.fault(format!("{at}: duplicate contract text: {text}"));
        }
    }

    let always = contracts.iter().filter(|contract| contract.tier == "always").count();
    let list: Vec<String> = rules.iter().map(|(rule, count)| format!("{rule} {count}")).collect();

    report.note(format!(
        "{} contracts, {always} of them always on: {}",
        contracts.len(),
        list.join(", ")
    ));

    contracts.len()
}

/// Runs the tests that count contracts, and reports those that no test reaches.
pub(crate) fn check_reached(sources: &[Source], report: &mut Report) -> Result<()> {
    let mut tests = cargo();
    // With the features of the whole workspace, the build of `cargo test --workspace` is reused.
    tests.args(["test", "-q", "--locked", "--workspace", "--test", "contracts"]);
    tests.args(["every_contract_is_reached", "--", "--nocapture"]);

    let output_text = output(&mut tests)?;
    let reached = reached(&output_text);

    for contract in contracts(sources) {
        if !reached.contains(contract.text.as_str()) {
            report.fault(format!(
                "{}: no test reaches this contract: {}",
                contract.at, contract.text
            ));
        }
    }
    Ok(())
}

/// The texts after `contract reached N times: `, except for N = 0.
fn reached(output_text: &str) -> BTreeSet<&str> {
    let lines =
        output_text.lines().filter_map(|line| Some(line.split_once("contract reached ")?.1));
    let lines = lines.filter_map(|line| line.split_once(" times: "));
    lines.filter(|(times, _)| *times != "0").map(|(_, text)| text).collect()
}

fn contracts(sources: &[Source]) -> Vec<Contract> {
    let mut found = Vec::new();
    let code = sources.iter().filter(|source| source.path.ends_with(".rs"));
    let code = code
        .filter(|source| DIRECTORIES.iter().any(|directory| source.path.starts_with(directory)));
    for source in code.filter(|source| source.path != DEFINITION) {
        for (at, kind) in KINDS.iter().flat_map(|kind| source.text.match_indices(*kind)) {
            let line = source.text[..at].lines().count();
            let rest = &source.text[at + kind.len()..];
            let mut parts = rest.split(',').map(|part| part.trim().to_owned());
            let tier = parts.next().unwrap_or_default();
            let rule = parts.next().unwrap_or_default();
            let text = rest.split('"').nth(1).unwrap_or_default().to_owned();
            found.push(Contract { at: format!("{}:{line}", source.path), tier, rule, text });
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn faults(code: &str) -> Vec<String> {
        let sources = [Source { path: "consensus/src/a.rs".into(), text: code.into() }];
        let mut report = Report::new("contracts", "contracts");
        check(&sources, &BTreeSet::from(["A1", "A2"]), &mut report);
        report.faults().to_vec()
    }

    #[test]
    fn a_contract_needs_an_existing_rule_a_known_tier_and_a_unique_text() {
        let one = "requires!(always, A1, x > y, \"it grows\");";
        assert_eq!(faults(one), [""; 0]);
        let long = "ensures!(\n    checked,\n    A2,\n    x,\n    \"it is\"\n);";
        assert_eq!(faults(&format!("{one}\n{long}")), [""; 0]);
        assert!(faults(&one.replace("A1", "A7"))[0].contains("does not exist"));
        assert!(faults(&one.replace("always", "often"))[0].contains("unknown tier"));
        assert!(faults(&format!("{one}{one}"))[0].contains("duplicate"));
    }

    #[test]
    fn contracts_reached_zero_times_are_left_out() {
        let output_text = "contract reached 3 times: it grows\ncontract reached 0 times: it is\n";
        assert_eq!(reached(output_text), BTreeSet::from(["it grows"]));
    }
}
