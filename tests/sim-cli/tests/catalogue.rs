//! Checks that every test and mutation listed in the fault catalogue exists.
#![allow(clippy::disallowed_methods, reason = "reads the sources, outside of any run")]

use quorate_simulator::{CoveredBy, Scenario};
use std::path::Path;

/// The parts of a text between backquotes.
fn quoted(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// The mutations named in `text`: names in backquotes after `mutation`.
fn mutations(text: &str) -> impl Iterator<Item = &str> {
    text.split("mutation `").skip(1).filter_map(|rest| rest.split('`').next())
}

/// Names of all mutations in `tests/mutations`.
fn known_mutations(root: &Path) -> Vec<String> {
    let directory =
        std::fs::read_dir(root.join("tests/mutations")).expect("the catalogue is there");
    let paths = directory.map(|entry| entry.expect("the directory is readable").path());
    let texts = paths.filter(|path| path.extension().is_some_and(|extension| extension == "toml"));
    let texts = texts.map(|path| std::fs::read_to_string(path).expect("the file is readable"));
    let name = |line: &str| Some(line.strip_prefix("name = \"")?.strip_suffix('"')?.to_owned());
    texts.flat_map(|text| text.lines().filter_map(name).collect::<Vec<_>>()).collect()
}

#[test]
fn tests_and_mutations_of_the_catalogue_exist() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let known = known_mutations(&root);
    let mut named = 0;
    let mut files = 0;
    for scenario in Scenario::ALL {
        let CoveredBy::Elsewhere(text) = scenario.covered_by() else { continue };
        for mutation in mutations(text) {
            named += 1;
            let is_known = known.iter().any(|known| known == mutation);
            assert!(is_known, "{scenario:?}: no mutation {mutation}");
        }
        let mut source = String::new();
        let is_code =
            |piece: &&str| !piece.starts_with("--") && !known.iter().any(|known| known == piece);
        for piece in quoted(text).filter(is_code) {
            let (path, function) = match piece.split_once("::") {
                Some((path, function)) => (path, Some(function)),
                None if piece.contains('/') => (piece, None),
                // A function in the file named before.
                None => ("", Some(piece)),
            };
            if !path.is_empty() {
                files += 1;
                let read = std::fs::read_to_string(root.join(path));
                source = read.unwrap_or_else(|error| panic!("{scenario:?}: {path}: {error}"));
            }
            let there = |function| source.contains(&format!("fn {function}("));
            assert!(function.is_none_or(there), "{scenario:?}: no function {piece}");
        }
    }
    assert!(named > 5 && files > 10, "only {named} mutations and {files} files found");
}
