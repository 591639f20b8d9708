//! Deliberate bugs in the log's persistence, used to test the explorer itself.

use super::LogSubject;
use super::model::Mark;
use crate::explore::{Budget, Statistics};
use crate::mutants::{Mutants, Reorder, Verdict, try_all};
use crate::recorder::Event;

/// Sites that do not need to persist anything on any medium, with the reason. A test checks that
/// the explorer agrees.
pub const HARMLESS: [(&str, &str); 9] = [
    ("zeros of a new segment", "only an optimisation: the first sync of each block is faster"),
    ("create a spare", "a lost spare is created again; its rename makes it durable"),
    ("create a new superblock", "its rename makes it durable"),
    (
        "rename a new superblock to superblock",
        "nothing is acknowledged before the first segment is renamed, which makes this durable",
    ),
    ("rename a segment to spare", "under either name it is unused"),
    (
        "remove a segment, trimming",
        "it is below the first segment, and removed at the next opening",
    ),
    ("remove a segment, opening", "it is below the first segment, and removed at the next opening"),
    ("open a spare", "a spare contains no records"),
    ("remove a spare, opening", "the next opening removes it again"),
];

/// Sites that are redundant on backends where opening an area makes a dead process's writes
/// durable. Either the site or the open is needed, but not both.
pub const REDUNDANT: [&str; 5] = [
    "persist the recovered tail",
    "the recovered superblock",
    "open a segment",
    "open a superblock",
    "open a new superblock",
];

/// Wrong orders, all of which must be found.
pub const REORDERS: [Reorder; 6] = [
    Reorder {
        name: "a record is acknowledged before it is durable",
        moved: &["a batch"],
        behind: &["acknowledge"],
        adjacent: true,
    },
    Reorder {
        name: "a batch is written before the previous one is durable",
        moved: &["a batch", "acknowledge"],
        behind: &["write a batch"],
        adjacent: true,
    },
    Reorder {
        name: "records are acknowledged in a segment whose header is not durable",
        moved: &["write a segment's header", "a segment's header"],
        behind: &["acknowledge"],
        adjacent: false,
    },
    Reorder {
        name: "trimmed segments are removed before the superblock is updated",
        moved: &["write superblock, trimming", "superblock, trimming"],
        behind: &["rename a segment to spare", "remove a segment, trimming"],
        adjacent: false,
    },
    Reorder {
        name: "the second copy of the superblock is written before the first is durable",
        moved: &["superblock, opening", "superblock, bootstrap"],
        behind: &["write superblock, opening", "write superblock, bootstrap"],
        adjacent: true,
    },
    Reorder {
        name: "the superblock is renamed before it is complete",
        moved: &["write new superblock, opening", "new superblock, opening"],
        behind: &["rename a new superblock to superblock"],
        adjacent: false,
    },
];

/// Tries every mutant of a run.
#[must_use]
pub fn try_mutants(
    subject: &LogSubject,
    events: &[Event<Mark>],
    budget: Budget,
    met: &Statistics,
    jobs: usize,
) -> Vec<Verdict> {
    let model = subject.crash_model();
    let harmless = |site: &str| {
        if model.open_persists && REDUNDANT.contains(&site) {
            return Some("opening the area persists the same bytes");
        }
        // With smaller units, both copies could be torn.
        if model.unit >= 512 && site == "superblock, running" {
            return Some(
                "the promise and the newest segment in the superblock are needed only after \
                 corruption",
            );
        }
        HARMLESS.iter().find(|(harmless, _)| *harmless == site).map(|(_, why)| *why)
    };

    let mutants = Mutants { harmless: &harmless, reorders: &REORDERS };
    try_all(subject, model, events, budget, met, jobs, &mutants)
}
