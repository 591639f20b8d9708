//! Checks that the explorer knows every call with which the checkpoint store makes something
//! durable, and that it detects a wrong result when any of these calls is suppressed.
use quorate_crash::store::{HARMLESS, StoreSubject, try_mutants, workload};
use quorate_crash::{Budget, explore};
use std::collections::BTreeSet;
use std::path::Path;

/// The calls in the source: file, call, number of calls.
const CALLS: [(&str, &str, usize); 12] = [
    // The certificate.
    ("mod.rs", ".persist(", 1),
    ("mod.rs", ".create(parts::UNFINISHED", 1),
    ("mod.rs", "medium.rename(", 1),
    ("mod.rs", "medium.remove(", 2),
    // The previous part, the parts of a dead process, and the current part.
    ("parts.rs", ".persist(", 3),
    ("parts.rs", "medium.create(", 1),
    ("parts.rs", "medium.remove(", 2),
    // At the end of a local and of a received checkpoint, per message of a peer, and periodically.
    ("writer.rs", ".persist(", 4),
    ("reader.rs", ".persist(", 0),
    // A copy for the operator, on which no start depends.
    ("replaced.rs", ".persist(", 1),
    ("replaced.rs", "medium.create(", 1),
    ("replaced.rs", "medium.remove(", 2),
];

/// Sites that the workload must reach.
const SITES: [&str; 12] = [
    "a certificate",
    "an earlier part, receiving",
    "an earlier part, writing",
    "the last part, receiving",
    "the last part, resuming",
    "the last part, writing",
    "create a new certificate",
    "create a part",
    "rename a certificate",
    "remove a certificate, pruning",
    "remove a part, pruning",
    "remove a part, receiving",
];

#[test]
fn every_call_that_makes_something_durable_is_counted() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../pmem-log/src/checkpoint");
    let calls =
        [".persist(", "medium.create(", ".create(parts::", "medium.rename(", "medium.remove("];
    for file in std::fs::read_dir(&source).unwrap() {
        let path = file.unwrap().path();
        let name = path.file_name().unwrap().to_str().unwrap();
        let text = std::fs::read_to_string(&path).unwrap();

        let product = text.split("#[cfg(test)]").next().unwrap();
        for call in calls {
            let comments = |line: &&str| !line.trim_start().starts_with("//");
            let lines = product.lines().filter(comments);
            let found: usize = lines.map(|line| line.matches(call).count()).sum();
            let listed = CALLS.iter().find(|(file, it, _)| *file == name && it.starts_with(call));
            assert_eq!(found, listed.map_or(0, |it| it.2), "{call} in {name}: number of calls");
        }
    }
}

#[test]
#[ignore = "very slow"]
fn long_no_crash_loses_an_installed_checkpoint_and_every_mutant_does() {
    for subject in [StoreSubject::PMEM, StoreSubject::FILE] {
        let events = workload(&subject).unwrap();

        let budget = Budget {
            exhaustive: 64,
            samples: 10,
            nest_every: 100,
            process_crash_every: 32,
            nested_samples: 2,
            ..Budget::default()
        };

        let statistics = explore(&subject, subject.crash_model(), budget, None, &events, 2);
        let statistics = statistics.unwrap_or_else(|violation| panic!("{violation}"));
        assert!(statistics.points > 100 && statistics.all_images() > 300, "{statistics:?}");

        let met: BTreeSet<_> = statistics.sites.keys().map(String::as_str).collect();
        let unmet: Vec<_> = SITES.iter().filter(|site| !met.contains(**site)).collect();
        assert!(unmet.is_empty(), "sites that no run reached: {unmet:?}");

        for verdict in try_mutants(&subject, &events, budget, &statistics, 2) {
            let found = verdict.found.is_some();
            let harmless = verdict.harmless.is_some();
            assert!(found != harmless, "{subject:?}: {verdict:?}");
        }
    }
    assert!(HARMLESS.len() < SITES.len());
}
