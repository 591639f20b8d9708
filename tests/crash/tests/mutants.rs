//! Checks that the explorer knows every call with which the log makes something durable, and that
//! it detects a wrong log when any of these calls is suppressed.
use quorate_crash::log::{LogSubject, interrupted_trim, try_mutants, workload};
use quorate_crash::{Budget, explore};
use std::collections::BTreeSet;
use std::path::Path;

/// The calls in the source: file, call, number of calls, and their sites.
const CALLS: [(&str, &str, usize, &[&str]); 17] = [
    ("group.rs", ".persist(", 1, &["a batch"]),
    ("log.rs", ".persist(", 1, &["a batch"]),
    // The default implementation of `adopt`.
    ("medium.rs", ".persist(", 1, &[]),
    // A cancelled restore: a directory without a superblock is rejected, whatever remains.
    ("new_log.rs", "medium.remove(", 1, &[]),
    ("recovery.rs", ".adopt(", 1, &["persist the recovered tail"]),
    ("recovery.rs", "medium.remove(", 2, &["remove a segment, opening"]),
    ("segments.rs", ".persist(", 2, &["a segment's header", "zeros of a new segment"]),
    ("segments.rs", "medium.create_unreserved(", 1, &["create a spare"]),
    (
        "segments.rs",
        "medium.rename(",
        2,
        &["rename a spare to segment", "rename a segment to spare"],
    ),
    // One of these frees a spare's space after an error. Otherwise the next open would remove it.
    ("segments.rs", "medium.remove(", 3, &["remove a segment, trimming"]),
    // `migration.rs` explores these.
    ("side_file.rs", ".persist(", 1, &[]),
    ("side_file.rs", "medium.create(", 1, &[]),
    ("side_file.rs", "medium.rename(", 1, &[]),
    (
        "superblock.rs",
        ".persist(",
        2,
        &[
            "the first watermark",
            "new superblock, opening",
            "superblock, opening",
            "superblock, bootstrap",
            "superblock, running",
            "superblock, trimming",
            "superblock, closing",
        ],
    ),
    ("superblock.rs", ".adopt(", 1, &["the recovered superblock"]),
    ("superblock.rs", "medium.create(", 1, &["create a new superblock"]),
    ("superblock.rs", "medium.rename(", 1, &["rename a new superblock to superblock"]),
];

#[test]
fn every_call_that_makes_something_durable_is_a_site_of_the_explorer() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../pmem-log/src");
    for file in std::fs::read_dir(&source).unwrap() {
        let path = file.unwrap().path();
        let name = path.file_name().unwrap().to_str().unwrap();
        if path.is_dir() {
            continue;
        }
        let text = std::fs::read_to_string(&path).unwrap();

        let product = text.split("#[cfg(test)]").next().unwrap();
        let changes =
            ["medium.create(", "medium.create_unreserved(", "medium.rename(", "medium.remove("];
        for call in [".persist(", ".adopt("].into_iter().chain(changes) {
            let comments = |line: &&str| !line.trim_start().starts_with("//");
            let lines = product.lines().filter(comments);
            let found: usize = lines.map(|line| line.matches(call).count()).sum();
            let listed = CALLS.iter().find(|(file, listed, ..)| *file == name && *listed == call);
            let listed = listed.map_or(0, |(_, _, count, _)| *count);
            assert_eq!(found, listed, "{call} in {name}: a call without a site");
        }
    }
}

#[test]
#[ignore = "very slow"]
fn long_no_crash_recovers_extended_segments_to_a_wrong_log() {
    for subject in [LogSubject::PMEM, LogSubject::FILE].map(LogSubject::with_large_entries) {
        let (events, _) = workload(&subject, 50, 7).unwrap();
        let budget = Budget {
            exhaustive: 8,
            samples: 6,
            nest_every: 256,
            process_crash_every: 16,
            depth: 1,
            ..Budget::default()
        };
        let statistics = explore(&subject, subject.crash_model(), budget, None, &events, 1);
        let statistics = statistics.unwrap_or_else(|violation| panic!("{violation}"));
        assert!(statistics.points > 50, "{statistics:?}");
    }
}

#[test]
#[ignore = "very slow"]
fn long_no_crash_recovers_to_a_wrong_log_and_every_mutant_does() {
    let listed: BTreeSet<_> = CALLS.iter().flat_map(|call| call.3).copied().collect();
    let mut met = sites_of_an_interrupted_trim();
    let mut wrong = Vec::new();
    for (subject, operations, nest_every) in
        [(LogSubject::PMEM, 200, 256), (LogSubject::FILE, 600, 32)]
    {
        let (events, _) = workload(&subject, operations, 7).unwrap();
        let budget = Budget {
            exhaustive: 256,
            samples: 24,
            nest_every,
            process_crash_every: 32,
            ..Budget::default()
        };

        let statistics = explore(&subject, subject.crash_model(), budget, None, &events, 2);
        let statistics = statistics.unwrap_or_else(|violation| panic!("{violation}"));
        assert!(statistics.points > 100 && statistics.all_images() > 1000, "{statistics:?}");

        met.extend(statistics.sites.keys().cloned());

        for verdict in try_mutants(&subject, &events, budget, &statistics, 2) {
            let found = verdict.found.is_some();
            let harmless = verdict.harmless.is_some();
            if found == harmless {
                wrong.push(verdict);
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    let unmet: Vec<_> = listed.iter().filter(|site| !met.contains(**site)).collect();
    assert!(unmet.is_empty(), "sites that no run reached: {unmet:?}");
}

fn sites_of_an_interrupted_trim() -> BTreeSet<String> {
    let subject = LogSubject::FILE;
    let events = interrupted_trim(&subject).unwrap();
    let budget = Budget { exhaustive: 4, samples: 2, depth: 0, ..Budget::default() };
    let explored = explore(&subject, subject.crash_model(), budget, None, &events, 1);
    explored.unwrap_or_else(|violation| panic!("{violation}")).sites.into_keys().collect()
}

#[test]
fn a_restart_finishes_an_interrupted_trim() {
    let sites = sites_of_an_interrupted_trim();
    assert!(sites.contains("remove a segment, opening"), "{sites:?}");
}

#[test]
fn no_crash_in_a_short_run_recovers_to_a_wrong_log() {
    for subject in [LogSubject::PMEM, LogSubject::FILE] {
        let (events, _) = workload(&subject, 12, 7).unwrap();
        let budget = Budget { exhaustive: 4, samples: 2, depth: 0, ..Budget::default() };
        let explored = explore(&subject, subject.crash_model(), budget, None, &events, 1);
        explored.unwrap_or_else(|violation| panic!("{violation}"));
    }
}
