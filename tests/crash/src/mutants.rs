//! A mutant is a run with one deliberate bug, which the explorer must catch.

use crate::disk::{CrashModel, Disk, Image};
use crate::explore::{Budget, Durable, Statistics, Subject, Violation, explore};
use crate::recorder::Event;
use std::collections::VecDeque;

/// Mutant: operations in a wrong order.
#[derive(Clone, Copy, Debug)]
pub struct Reorder {
    /// Description of the error.
    pub name: &'static str,
    /// The operations that happen too late.
    pub(crate) moved: &'static [&'static str],
    /// The moved operations are placed after the next of these operations.
    pub(crate) behind: &'static [&'static str],
    /// Move them only if no other operation is between.
    pub(crate) adjacent: bool,
}

impl Reorder {
    /// Returns the run in the wrong order.
    #[must_use]
    pub fn apply<S: Subject>(
        &self,
        subject: &S,
        model: CrashModel,
        events: &[Event<S::Mark>],
    ) -> Vec<Event<S::Mark>> {
        let mut reordered = Vec::with_capacity(events.len());
        let mut held = VecDeque::new();

        for (event, label) in events.iter().zip(labels(subject, model, events)) {
            if self.moved.contains(&label.as_str()) {
                held.push_back(event.clone());
                continue;
            }

            let is_behind = self.behind.contains(&label.as_str());
            // A write without a site, such as a watermark write, is never synced.
            let is_unordered = matches!(event, Event::Write { .. }) && label.is_empty();
            if !is_behind && self.adjacent && !is_unordered && !matches!(event, Event::Mark(_)) {
                reordered.extend(held.drain(..));
            }
            reordered.push(event.clone());
            if is_behind {
                reordered.extend(held.drain(..));
            }
        }
        reordered.extend(held);
        reordered
    }
}

/// The site of each event, or an empty string. Writes get the prefix `write`.
fn labels<S: Subject>(
    subject: &S,
    crash_model: CrashModel,
    events: &[Event<S::Mark>],
) -> Vec<String> {
    let mut disk = Disk::new(crash_model, &Image::default());
    let mut model = subject.initial_model();
    let label = |event: &Event<S::Mark>| {
        let label = match event {
            Event::Write { area, offset, bytes } => {
                let name = disk.name_of(*area);
                let bytes = bytes.len() as u64;
                let durable = Durable::Persist { name, offset: *offset, bytes };
                subject.site(&model, &durable).map(|site| format!("write {site}"))
            }
            Event::Persist { area, offset, bytes } => {
                let name = disk.name_of(*area);
                let durable = Durable::Persist { name, offset: *offset, bytes: *bytes };
                subject.site(&model, &durable)
            }
            Event::Rename { from, to } => subject.site(&model, &Durable::Rename { from, to }),
            Event::Remove { name } => subject.site(&model, &Durable::Remove { name }),
            Event::Mark(mark) => subject.acknowledges(mark).then(|| "acknowledge".to_owned()),
            Event::Open { .. } | Event::Create { .. } => None,
        };

        if let Event::Mark(mark) = event {
            subject.observe(&mut model, mark);
        }
        disk.apply(event, false);
        label.unwrap_or_default()
    };
    events.iter().map(label).collect()
}

/// Result of a mutant.
#[derive(Clone, Debug)]
pub struct Verdict {
    /// Description of the mutant.
    pub mutant: String,
    /// The violation, if the explorer found one.
    pub found: Option<Violation>,
    /// Why the mutant is harmless, if it is.
    pub harmless: Option<&'static str>,
}

/// The mutants of a subject.
pub struct Mutants<'a> {
    /// Returns why a site does not need to persist anything, if so.
    pub harmless: &'a dyn Fn(&str) -> Option<&'static str>,
    /// Wrong orders, all of which must be found.
    pub reorders: &'a [Reorder],
}

impl std::fmt::Debug for Mutants<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Mutants").field("reorders", &self.reorders).finish_non_exhaustive()
    }
}

/// Tries to suppress each site in `met`, the statistics of the unmodified run, and each wrong
/// order.
#[must_use]
pub fn try_all<S: Subject>(
    subject: &S,
    model: CrashModel,
    events: &[Event<S::Mark>],
    budget: Budget,
    met: &Statistics,
    jobs: usize,
    mutants: &Mutants<'_>,
) -> Vec<Verdict> {
    let mut verdicts = Vec::new();

    for site in met.sites.keys() {
        let found = explore(subject, model, budget, Some(site), events, jobs).err();
        let mutant = format!("nothing becomes durable: {site}");
        verdicts.push(Verdict { mutant, found, harmless: (mutants.harmless)(site) });
    }

    for reorder in mutants.reorders {
        let events = reorder.apply(subject, model, events);
        let found = explore(subject, model, budget, None, &events, jobs).err();
        verdicts.push(Verdict { mutant: reorder.name.to_owned(), found, harmless: None });
    }
    verdicts
}
