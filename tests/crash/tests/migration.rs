//! Interrupts a migration at every storage operation (rule V6).

use quorate_crash::log::{LogSubject, migration};
use quorate_crash::{Budget, Statistics, Violation, explore};
use quorate_pmem_log::{FORMAT_NEWEST, FORMAT_OLDEST};

const SUBJECTS: [LogSubject; 2] = [LogSubject::PMEM, LogSubject::FILE];

/// The calls that make a migration durable.
const SITES: [&str; 3] =
    ["superblock, migrating", "a side file's contents", "rename a new side file to side file"];

fn quick() -> Budget {
    Budget { exhaustive: 4, samples: 3, continue_every: 4, depth: 0, ..Budget::default() }
}

fn crash(
    subject: &LogSubject,
    formats: &[u32],
    budget: Budget,
    suppressed: Option<&str>,
) -> Result<Statistics, Violation> {
    let events = migration(subject, formats).unwrap();
    explore(subject, subject.crash_model(), budget, suppressed, &events, 1)
}

fn assert_opens_whole(subject: &LogSubject, formats: &[u32], budget: Budget) {
    let explored = crash(subject, formats, budget, None);
    let statistics = explored.unwrap_or_else(|violation| panic!("{formats:?}: {violation}"));
    assert!(SITES.iter().all(|site| statistics.sites.contains_key(*site)), "{statistics:?}");
}

// Rule V6.
#[test]
fn interrupted_migration_opens_whole() {
    for subject in SUBJECTS {
        assert_opens_whole(&subject, &[FORMAT_OLDEST, FORMAT_NEWEST], quick());
    }
}

/// This also crashes the recovery, and the second attempt at the migration.
#[test]
#[ignore = "slow"]
fn every_migration_survives_repeated_crashes() {
    let budget = Budget {
        exhaustive: 32,
        samples: 12,
        continue_every: 1,
        nest_every: 32,
        process_crash_every: 2,
        nested_samples: 3,
        depth: 1,
        ..Budget::default()
    };
    let direct = (FORMAT_OLDEST..FORMAT_NEWEST).map(|format| vec![format, FORMAT_NEWEST]);
    for formats in direct.chain([(FORMAT_OLDEST..=FORMAT_NEWEST).collect()]) {
        for subject in SUBJECTS {
            assert_opens_whole(&subject, &formats, budget);
        }
    }
}

#[test]
#[ignore = "slow"]
fn missing_sync_is_found() {
    for subject in SUBJECTS {
        for site in SITES {
            let explored = crash(&subject, &[FORMAT_OLDEST, FORMAT_NEWEST], quick(), Some(site));
            assert!(explored.is_err(), "{subject:?} needs no {site}");
        }
    }
}
