//! `cargo xtask rules` checks the numbered rules in `docs/internals/spec` against the code and the
//! tests. It also checks the contracts (see `contracts.rs`).
//!
//! It reports:
//!
//! - a rule that refers to no code, or to a file or symbol that does not exist;
//! - a rule that no test cites;
//! - a citation of a rule that does not exist;
//! - a rule that the proof neither covers nor lists as out of scope;
//! - a guard in the proof that does not name a rule;
//! - a safety rule that no mutation violates (only for the layers above the log).
//!
//! A test cites a rule by writing `Rule R7` or `Rules R7, R9` in a script or in the test's source.
//! The specification's table of checks that run after every event also counts as a citation.

use crate::contracts;
use crate::mutations::broken_rules;
use crate::report::Report;
use crate::workspace::{Source, sources};
use anyhow::Result;
use std::collections::{BTreeMap, BTreeSet};

/// The pages with the rules.
const SPEC: &str = "docs/internals/spec/";

/// The proved models, and the page that lists the rules they leave out.
const MODELS: [&str; 3] =
    ["tests/proof/model.py", "tests/proof/clusters.py", "tests/proof/versions.py"];
const PROOF_PAGE: &str = "docs/internals/proof.md";

/// The rule groups that the replay against the proof does not reach. Only the simulator checks
/// their code, so each rule needs a mutation to show that a random run would notice a bug.
const SIMULATED_GROUPS: [char; 3] = ['S', 'K', 'N'];

/// Files that may cite rules. Elsewhere the same letters number clauses of the transport contract.
const CITING: [&str; 7] = [
    "consensus/src/",
    "tests/",
    "replica/src/",
    "replica/tests/",
    "quorate/tests/",
    "server/store/src/",
    "server/tests/",
];

/// Directories that contain tests.
const TESTS: [&str; 4] = ["tests/", "replica/tests/", "server/tests/", "quorate/tests/"];

/// A rule of the specification.
struct Rule {
    name: String,
    /// Page and line.
    place: String,
    text: String,
}

pub(crate) fn run() -> Result<Report> {
    let sources = sources()?;
    let mut report = Report::new("rules", "rules and contracts");
    check(&sources, &mut report);

    let rules = rules_of(&sources);
    check_proof(&sources, &rules, &mut report);
    check_mutations(&rules, &broken_rules()?, &mut report);
    let known = rules.iter().map(|rule| rule.name.as_str()).collect();
    let count = contracts::check(&sources, &known, &mut report);
    report.checked(count);
    contracts::check_reached(&sources, &mut report)?;
    Ok(report)
}

fn check(sources: &[Source], report: &mut Report) {
    let rules = rules_of(sources);
    report.checked(rules.len());
    let known: BTreeSet<&str> = rules.iter().map(|rule| rule.name.as_str()).collect();
    if known.len() != rules.len() {
        report.fault(format!("{SPEC}: duplicate rule number"));
    }

    let mut tested: BTreeSet<String> = checked_after_every_event(sources);
    for source in sources {
        let cites = CITING.iter().any(|directory| source.path.starts_with(directory));
        if !cites {
            continue;
        }
        let is_test = TESTS.iter().any(|directory| source.path.starts_with(directory))
            || source.path.ends_with("tests.rs");

        for (index, line) in source.text.lines().enumerate() {
            for name in citations(line) {
                if !known.contains(name.as_str()) {
                    let at = format!("{}:{}", source.path, index + 1);
                    report.fault(format!("{at}: rule {name} is not in {SPEC}"));
                } else if is_test || is_in_unit_tests(&source.text, index) {
                    tested.insert(name);
                }
            }
        }
    }

    for rule in &rules {
        let at = format!("{}: {}", rule.place, rule.name);
        let places = places(&rule.text);
        if places.is_empty() {
            report.fault(format!("{at} refers to no code"));
        }

        for (path, symbols) in places {
            let Some(source) = find(sources, &path) else {
                report.fault(format!("{at} refers to {path}, which does not exist"));
                continue;
            };
            for symbol in symbols.iter().filter(|symbol| !has_word(&source.text, symbol)) {
                report.fault(format!("{at} refers to {symbol} in {path}, which does not exist"));
            }
        }

        if !tested.contains(&rule.name) {
            report.fault(format!("{at} has no test that cites it"));
        }
    }
}

fn check_proof(sources: &[Source], rules: &[Rule], report: &mut Report) {
    let text = |path| find(sources, path).map_or("", |source| source.text.as_str());
    let mut guarded = BTreeSet::new();
    for model in MODELS {
        let calls = ["do.need(\"", "do.obeys(\""].map(|call| text(model).split(call).skip(1));
        let labels = calls.into_iter().flatten().filter_map(|rest| rest.split('"').next());
        for name in labels.flat_map(names) {
            if rules.iter().all(|rule| rule.name != name) {
                report.fault(format!("{model}: rule {name} is not in {SPEC}"));
            }
            guarded.insert(name);
        }
    }

    let table = text(PROOF_PAGE).split("| rules | why |").nth(1).unwrap_or_default();
    let excused: Vec<String> =
        table.lines().filter_map(|row| row.split('|').nth(1)).flat_map(names).collect();

    for Rule { name, place, text } in rules {
        if !guarded.contains(name) && !excused.contains(name) && !text.contains("*Progress") {
            report.fault(format!(
                "{place}: {name} has no guard in tests/proof, and is not in {PROOF_PAGE}"
            ));
        }
    }
}

fn check_mutations(rules: &[Rule], broken: &BTreeMap<String, bool>, report: &mut Report) {
    for name in broken.keys().filter(|name| rules.iter().all(|rule| rule.name != **name)) {
        report.fault(format!("tests/mutations: rule {name} is not in {SPEC}"));
    }
    for Rule { name, place, text } in rules {
        // With a colon, the mark introduces a remark in a safety rule.
        let is_safety = !text.contains("*Progress.*");
        if name.starts_with(SIMULATED_GROUPS) && is_safety && broken.get(name) != Some(&true) {
            report.fault(format!("{place}: {name} has no mutation that the simulator finds"));
        }
    }
}

fn pages(sources: &[Source]) -> impl Iterator<Item = &Source> {
    sources.iter().filter(|source| source.path.starts_with(SPEC))
}

fn rules_of(sources: &[Source]) -> Vec<Rule> {
    let mut rules: Vec<Rule> = Vec::new();
    for page in pages(sources) {
        let mut within = false;
        for (index, line) in page.text.lines().enumerate() {
            if let Some(rest) = line.strip_prefix("- **") {
                let name = rest.split([' ', '*']).next().unwrap_or_default();
                within = is_name(name);
                if within {
                    let place = format!("{}:{}", page.path, index + 1);
                    rules.push(Rule { name: name.into(), place, text: String::new() });
                }
            } else if line.trim().is_empty() || line.starts_with('#') {
                within = false;
            }
            if let Some(rule) = rules.last_mut().filter(|_| within) {
                rule.text.push_str(line);
                rule.text.push('\n');
            }
        }
    }
    rules
}

/// Whether a word is a letter and a number, such as `R7`.
fn is_name(word: &str) -> bool {
    let mut characters = word.chars();
    characters.next().is_some_and(|letter| letter.is_ascii_uppercase())
        && (1..=2).contains(&(word.len() - 1))
        && characters.all(|digit| digit.is_ascii_digit())
}

/// The rules in the table `| check | rules |`.
fn checked_after_every_event(sources: &[Source]) -> BTreeSet<String> {
    let table = pages(sources).find_map(|page| page.text.split("| check | rules |").nth(1));
    let table = table.unwrap_or_default();
    let rows = table.lines().skip(1).take_while(|line| line.starts_with('|'));
    rows.flat_map(|row| names(row.rsplit('|').nth(1).unwrap_or_default())).collect()
}

/// All rules in a text, including those of ranges (`R1 to R5`).
fn names(text: &str) -> Vec<String> {
    let words: Vec<&str> = text
        .split(|character: char| !character.is_ascii_alphanumeric())
        .filter(|word| !word.is_empty())
        .collect();
    let mut names: Vec<String> = Vec::new();
    for (index, word) in words.iter().enumerate().filter(|(_, word)| is_name(word)) {
        let from = index.checked_sub(2).filter(|_| words[index - 1] == "to").map(|at| words[at]);

        if let Some(from) = from.filter(|from| is_name(from) && from[..1] == word[..1]) {
            let numbers = from[1..].parse::<u8>().ok().zip(word[1..].parse::<u8>().ok());
            let (low, high) = numbers.unwrap_or_default();
            names.extend((low..high).map(|number| format!("{}{number}", &word[..1])));
        }
        names.push((*word).to_string());
    }
    names
}

/// The rules cited in a line: those after `rule` or `rules`, up to the first word that is neither a
/// rule nor `and` or `to`.
fn citations(line: &str) -> Vec<String> {
    let mut cited = Vec::new();
    for keyword in ["rule ", "rules ", "Rule ", "Rules "] {
        for rest in line.split(keyword).skip(1) {
            let list: Vec<&str> = rest
                .split_whitespace()
                .take_while(|word| {
                    let bare = word.trim_matches(|character: char| !character.is_alphanumeric());
                    is_name(bare) || bare == "and" || bare == "to"
                })
                .collect();
            cited.extend(names(&list.join(" ")));
        }
    }
    cited
}

/// Whether a line belongs to the unit tests at the end of a file.
fn is_in_unit_tests(text: &str, index: usize) -> bool {
    text.lines().take(index).any(|line| line.trim() == "#[cfg(test)]")
}

/// The files in a rule's text (in backticks), each with its symbols after `::`.
fn places(text: &str) -> Vec<(String, Vec<String>)> {
    let quoted = text.split('`').skip(1).step_by(2);
    quoted
        .filter_map(|quoted| {
            let (path, symbols) = quoted.split_once("::").unwrap_or((quoted, ""));
            let is_path = path.rsplit('.').next() == Some("rs") && !path.contains(' ');
            let symbols = symbols
                .split(|character: char| !(character.is_ascii_alphanumeric() || character == '_'))
                .filter(|symbol| !symbol.is_empty())
                .map(str::to_owned)
                .collect();
            is_path.then(|| (path.to_owned(), symbols))
        })
        .collect()
}

fn find<'a>(sources: &'a [Source], path: &str) -> Option<&'a Source> {
    let in_core = format!("consensus/src/{path}");
    sources.iter().find(|source| source.path == path || source.path == in_core)
}

fn has_word(text: &str, word: &str) -> bool {
    let is_part = |character: char| character.is_ascii_alphanumeric() || character == '_';
    text.match_indices(word).any(|(at, _)| {
        !text[..at].ends_with(is_part) && !text[at + word.len()..].starts_with(is_part)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn faults(spec: &str, code: &str, test: &str) -> Vec<String> {
        let source = |path: &str, text: &str| Source { path: path.into(), text: text.into() };
        let sources = [
            source("docs/internals/spec/a.md", spec),
            source("consensus/src/a.rs", code),
            source("tests/protocol/scripts/a.script", test),
        ];
        let mut report = Report::new("rules", "rules");
        check(&sources, &mut report);
        report.faults().to_vec()
    }

    const SPEC_TEXT: &str = "- **A1 One.** Holds. `a.rs::Thing::{hold, keep}`.\n";
    const CODE: &str = "impl Thing { fn hold() {} fn keep() {} }";

    #[test]
    fn a_rule_with_code_and_a_test_passes() {
        assert_eq!(faults(SPEC_TEXT, CODE, "# Rule A1: it holds."), [""; 0]);
        let table = format!("{SPEC_TEXT}\n| check | rules |\n| --- | --- |\n| `x` | A1 to A2 |\n");
        assert_eq!(faults(&table, CODE, ""), [""; 0]);
    }

    #[test]
    fn missing_code_tests_and_rules_are_reported() {
        let assert_fault = |spec: &str, code: &str, test: &str, what: &str| {
            let faults = faults(spec, code, test);
            assert!(faults.iter().any(|fault| fault.contains(what)), "{what}: {faults:?}");
        };
        assert_fault("- **A1 One.** Nothing.\n", CODE, "# Rule A1", "refers to no code");
        assert_fault(
            SPEC_TEXT,
            "impl Thing { fn hold() {} fn keeping() {} }",
            "# Rule A1",
            "refers to keep in",
        );
        assert_fault(SPEC_TEXT, CODE, "# nothing", "A1 has no test");
        assert_fault(SPEC_TEXT, CODE, "# Rules A1, A7.", "rule A7 is not in");
        assert_fault(
            "- **A1 One.** `b.rs::x`.\n",
            CODE,
            "# Rule A1",
            "refers to b.rs, which does not exist",
        );
    }

    #[test]
    fn a_safety_rule_above_the_log_needs_a_mutation_for_the_simulator() {
        let text = "- **S1 A.**\n- **S2 B.**\n- **K1 C.**\n- **K2 D.** *Progress.*\n- **A1 E.**\n";
        let rules =
            rules_of(&[Source { path: "docs/internals/spec/a.md".into(), text: text.into() }]);
        let broken = [("S1", true), ("S2", false), ("S9", true)];
        let mut report = Report::new("rules", "rules");
        check_mutations(&rules, &broken.map(|(name, it)| (name.into(), it)).into(), &mut report);
        let named: Vec<String> = report.faults().iter().flat_map(|fault| names(fault)).collect();
        assert_eq!(named, ["S9", "S2", "K1"]);
    }

    #[test]
    fn lists_and_ranges_are_parsed() {
        let mut cited = citations("// rules A1, A3 and P1 to P3; see R9");
        cited.dedup();
        cited.sort();
        cited.dedup();
        assert_eq!(cited, ["A1", "A3", "P1", "P2", "P3"]);
    }
}
