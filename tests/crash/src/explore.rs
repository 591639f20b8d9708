//! Explores a recorded run: at every crash point, it enumerates the possible disk images and runs
//! recovery on each.

use crate::disk::{CrashModel, Disk, Image, VolatileUnit};
use crate::random::Random;
use crate::recorder::{Event, Recorder};
use quorate_pmem_log::{Medium, Profile};
use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// System under test.
pub trait Subject: Sync {
    /// Annotations of a run.
    type Mark: Clone + Send + Sync + fmt::Debug + 'static;
    /// Expected state: which contents a recovery may return at a moment of the run.
    type Model: Clone + Send + Sync;

    /// Profile of the medium.
    fn profile(&self) -> Profile;

    /// The expected state on an empty medium.
    fn initial_model(&self) -> Self::Model;

    /// Updates the expected state. Returns true if it became stricter, so that the images of this
    /// moment are tried again.
    fn observe(&self, model: &mut Self::Model, mark: &Self::Mark) -> bool;

    /// Whether the mark acknowledges something to a client.
    fn acknowledges(&self, mark: &Self::Mark) -> bool;

    /// Recovers from the medium and compares the result with the expected state. With `continues`,
    /// also writes more and reopens. All of this is recorded, so that crashes during it can be
    /// explored too.
    ///
    /// # Errors
    /// Describes the difference.
    fn recover(
        &self,
        recorder: &Recorder<Self::Mark>,
        model: &Self::Model,
        continues: bool,
    ) -> Result<(), String>;

    /// Identifies the call site that issued an operation, based on the affected area and the phase
    /// of the run. `None` means that the subject does not recognize the call, which is an error.
    fn site(&self, model: &Self::Model, durable: &Durable<'_>) -> Option<String>;
}

/// An operation that makes something durable.
#[derive(Clone, Copy, Debug)]
pub enum Durable<'a> {
    /// [`quorate_pmem_log::Area::persist`] of an area with this name.
    Persist {
        /// The area's name.
        name: &'a str,
        /// Start of the range.
        offset: u64,
        /// Length of the range in bytes.
        bytes: u64,
    },
    /// [`Medium::open`].
    Open {
        /// The area's name.
        name: &'a str,
    },
    /// [`Medium::create`].
    Create {
        /// The area's name.
        name: &'a str,
    },
    /// [`Medium::rename`].
    Rename {
        /// The old name.
        from: &'a str,
        /// The new name.
        to: &'a str,
    },
    /// [`Medium::remove`].
    Remove {
        /// The name.
        name: &'a str,
    },
}

/// How thorough an exploration is.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    /// If a crash point has at most this many images, all of them are tried.
    pub exhaustive: u64,
    /// Number of images to sample at other crash points.
    pub samples: u32,
    /// Continue with writes after the recovery from one in N images.
    pub continue_every: u64,
    /// Explore crashes of the recovery from one in N images.
    pub nest_every: u64,
    /// Simulate a process crash without a power loss at one in N crash points, and explore crashes
    /// of the recovery from it.
    pub process_crash_every: u64,
    /// Number of images to sample per crash point of a recovery.
    pub nested_samples: u32,
    /// Maximum number of consecutive interrupted recoveries.
    pub depth: u32,
    /// Seed of all random choices.
    pub seed: u64,
}

impl Default for Budget {
    fn default() -> Self {
        Self {
            exhaustive: 1 << 10,
            samples: 64,
            continue_every: 16,
            nest_every: 128,
            process_crash_every: 16,
            nested_samples: 6,
            depth: 2,
            seed: 1,
        }
    }
}

/// Counters of an exploration.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Statistics {
    /// Crash points in the run itself.
    pub points: u64,
    /// Crash points with too many images to try all.
    pub sampled: u64,
    /// Images recovered in the run itself.
    pub images: u64,
    /// Images recovered after a crash of a recovery, by the number of interrupted recoveries.
    pub nested_images: BTreeMap<u32, u64>,
    /// Recoveries whose crashes were explored.
    pub nested_runs: u64,
    /// How many of `nested_runs` followed a process crash.
    pub process_crashes: u64,
    /// Number of operations per site, in the run and in recoveries.
    pub sites: BTreeMap<String, u64>,
}

impl Statistics {
    /// Adds the counters of another thread.
    pub fn add(&mut self, other: &Self) {
        self.points += other.points;
        self.sampled += other.sampled;
        self.images += other.images;
        self.nested_runs += other.nested_runs;
        self.process_crashes += other.process_crashes;
        for (depth, images) in &other.nested_images {
            *self.nested_images.entry(*depth).or_default() += images;
        }
        for (site, times) in &other.sites {
            *self.sites.entry(site.clone()).or_default() += times;
        }
    }

    /// Total number of images, including nested ones.
    #[must_use]
    pub fn all_images(&self) -> u64 {
        self.images + self.nested_images.values().sum::<u64>()
    }
}

/// An image from which a recovery returned wrong contents.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// Crash points, outermost first: index and description of the last event before each crash.
    pub at: Vec<(usize, String)>,
    /// Which volatile values the image contains.
    pub image: String,
    /// Difference from the expected state.
    pub what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.what)?;
        for (depth, (index, event)) in self.at.iter().enumerate() {
            writeln!(f, "  crash {} after event {index}: {event}", depth + 1)?;
        }
        write!(f, "  image: {}", self.image)
    }
}

/// Explores the crashes of one recorded run.
pub struct Explorer<'a, S: Subject> {
    subject: &'a S,
    budget: Budget,
    model: CrashModel,
    /// The site whose operations make nothing durable, for a mutant.
    suppressed: Option<&'a str>,
    random: Random,
    /// Set when any thread has found a violation.
    stop: &'a AtomicBool,
    /// Counters so far.
    pub statistics: Statistics,
    trail: Vec<(usize, String)>,
}

impl<S: Subject> fmt::Debug for Explorer<'_, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Explorer").field("statistics", &self.statistics).finish_non_exhaustive()
    }
}

/// Maximum number of units listed in a violation.
const UNITS_SHOWN: usize = 16;

/// Number of consecutive crash points per thread. Neighbours share images, which are tried once.
const RUN_LENGTH: usize = 64;

impl<'a, S: Subject> Explorer<'a, S> {
    /// Creates an explorer. If `suppressed` is set, that site's operations make nothing durable.
    /// This is a mutant that the exploration must catch.
    #[must_use]
    pub fn new(
        subject: &'a S,
        model: CrashModel,
        budget: Budget,
        suppressed: Option<&'a str>,
        stop: &'a AtomicBool,
    ) -> Self {
        let random = Random::new(budget.seed);
        let statistics = Statistics::default();
        Self { subject, budget, model, suppressed, random, stop, statistics, trail: Vec::new() }
    }

    /// Crashes the run after each of its operations. `job` is the number of this thread, from 0, of
    /// `jobs` threads that share the work.
    ///
    /// # Errors
    /// The first image from which a recovery returned wrong contents.
    pub fn explore(
        &mut self,
        events: &[Event<S::Mark>],
        job: usize,
        jobs: usize,
    ) -> Result<(), Violation> {
        self.random = Random::new(self.budget.seed.wrapping_add(job as u64));

        let disk = Disk::new(self.model, &Image::default());
        self.replay(disk, events, self.subject.initial_model(), 0, &|index| {
            index / RUN_LENGTH % jobs == job
        })
    }

    fn replay(
        &mut self,
        mut disk: Disk,
        events: &[Event<S::Mark>],
        mut model: S::Model,
        depth: u32,
        is_mine: &dyn Fn(usize) -> bool,
    ) -> Result<(), Violation> {
        let mut tried = HashSet::new();
        for (index, event) in events.iter().enumerate() {
            if self.stop.load(Ordering::Relaxed) {
                return Ok(());
            }

            if let Event::Mark(mark) = event {
                if self.subject.observe(&mut model, mark) {
                    tried.clear();
                    if is_mine(index) {
                        self.trail.push((index, format!("{mark:?}")));
                        self.try_images(&disk, &model, depth, &mut tried)?;
                        self.trail.pop();
                    }
                }
                continue;
            }

            let suppressed = self.count_site(&disk, &model, event, is_mine(index));
            disk.apply(event, suppressed);

            if !matches!(event, Event::Write { .. }) {
                tried.clear();
            }

            if is_mine(index) {
                self.statistics.points += u64::from(depth == 0);
                self.trail.push((index, describe(&disk, event)));
                self.try_crash_point(&disk, &model, depth, event, &mut tried)?;
                self.trail.pop();
            }
        }
        Ok(())
    }

    /// Counts the site of an event. Returns whether the site is suppressed.
    fn count_site(
        &mut self,
        disk: &Disk,
        model: &S::Model,
        event: &Event<S::Mark>,
        counts: bool,
    ) -> bool {
        let durable = match event {
            Event::Mark(_) | Event::Write { .. } => return false,
            Event::Persist { area, offset, bytes } => {
                Durable::Persist { name: disk.name_of(*area), offset: *offset, bytes: *bytes }
            }
            Event::Open { .. } if !self.model.open_persists => return false,
            Event::Open { name, .. } => Durable::Open { name },
            Event::Create { name, .. } => Durable::Create { name },
            Event::Rename { from, to } => Durable::Rename { from, to },
            Event::Remove { name } => Durable::Remove { name },
        };

        let site = self.subject.site(model, &durable);
        let site = site.unwrap_or_else(|| panic!("unknown site: {durable:?}"));
        let suppressed = self.suppressed.is_some_and(|suppressed| suppressed == site);

        if counts {
            match self.statistics.sites.get_mut(&site) {
                Some(times) => *times += 1,
                None => drop(self.statistics.sites.insert(site, 1)),
            }
        }
        suppressed
    }

    /// Tries the images of one crash point, including interrupted creations and a process crash.
    fn try_crash_point(
        &mut self,
        disk: &Disk,
        model: &S::Model,
        depth: u32,
        event: &Event<S::Mark>,
        tried: &mut HashSet<u64>,
    ) -> Result<(), Violation> {
        self.try_images(disk, model, depth, tried)?;

        if let Event::Create { name, bytes, .. } = event {
            let volatile = disk.volatile();
            let whole =
                disk.after_power_loss(&volatile, &vec![0; volatile.len()], disk.name_states() - 1);
            for length in [0, (*bytes as usize / 2).next_multiple_of(self.model.unit)] {
                let image = whole.truncated(name, length);
                let what = format!("{name} is {length} bytes long");
                self.try_image(&image, model, depth, &|| what.clone())?;
            }
        }

        let process_crashes =
            depth < self.budget.depth && self.random.one_in(self.budget.process_crash_every);
        if process_crashes && !disk.volatile().is_empty() {
            self.statistics.process_crashes += 1;
            self.explore_recovery(disk.clone(), disk.after_process_crash(), model, depth, &|| {
                "all writes visible, none of the volatile ones durable".to_owned()
            })?;
        }
        Ok(())
    }

    /// Tries the images that a power loss can leave at one crash point.
    fn try_images(
        &mut self,
        disk: &Disk,
        model: &S::Model,
        depth: u32,
        tried: &mut HashSet<u64>,
    ) -> Result<(), Violation> {
        let volatile = disk.volatile();
        let names = disk.name_states() as u64;
        let all = volatile.iter().try_fold(names, |all, unit| {
            all.checked_mul(u64::from(unit.values) + 1).filter(|all| *all <= 1 << 40)
        });
        let exhaustive = all.filter(|all| *all <= self.budget.exhaustive);

        let samples = match depth {
            0 => u64::from(self.budget.samples),
            _ => u64::from(self.budget.nested_samples),
        };
        let (count, sampled) = match exhaustive {
            Some(all) if depth == 0 || all <= samples => (all, false),
            _ => (samples, true),
        };

        if depth == 0 {
            self.statistics.sampled += u64::from(sampled);
        }

        let mut kept = vec![0; volatile.len()];
        for number in 0..count {
            let changes = if sampled {
                self.sample(number, &volatile, &mut kept);
                self.random.below(names)
            } else {
                nth_combination(number / names, &volatile, &mut kept);
                number % names
            };

            if !tried.insert(fingerprint(&volatile, &kept, changes)) {
                continue;
            }

            let image = disk.after_power_loss(&volatile, &kept, changes as usize);
            let what = || {
                let kept: Vec<_> =
                    volatile.iter().zip(&kept).filter(|(_, kept)| **kept > 0).collect();
                let some = &kept[..kept.len().min(UNITS_SHOWN)];
                format!(
                    "{changes} directory changes, {} of {} volatile units kept: {some:?}",
                    kept.len(),
                    volatile.len()
                )
            };
            self.try_image(&image, model, depth, &what)?;
        }
        Ok(())
    }

    /// Recovers from one image.
    fn try_image(
        &mut self,
        image: &Image,
        model: &S::Model,
        depth: u32,
        what: &dyn Fn() -> String,
    ) -> Result<(), Violation> {
        match depth {
            0 => self.statistics.images += 1,
            _ => *self.statistics.nested_images.entry(depth).or_default() += 1,
        }

        if depth < self.budget.depth && self.random.one_in(self.budget.nest_every) {
            return self.explore_recovery(
                Disk::new(self.model, image),
                image.clone(),
                model,
                depth,
                what,
            );
        }

        let continues = self.random.one_in(self.budget.continue_every);
        let recorder = Recorder::new(self.subject.profile(), image.clone(), false);
        self.recover(&recorder, model, continues, what)
    }

    /// Recovers on a recording medium, continues with writes, and explores the crashes of all that.
    fn explore_recovery(
        &mut self,
        disk: Disk,
        image: Image,
        model: &S::Model,
        depth: u32,
        what: &dyn Fn() -> String,
    ) -> Result<(), Violation> {
        self.statistics.nested_runs += 1;
        let recorder = Recorder::new(self.subject.profile(), image, true);
        self.recover(&recorder, model, true, what)?;
        self.replay(disk, &recorder.take(), model.clone(), depth + 1, &|_| true)
    }

    fn recover(
        &self,
        recorder: &Recorder<S::Mark>,
        model: &S::Model,
        continues: bool,
        what: &dyn Fn() -> String,
    ) -> Result<(), Violation> {
        self.subject.recover(recorder, model, continues).map_err(|fault| Violation {
            at: self.trail.clone(),
            image: what(),
            what: fault,
        })
    }

    /// Samples which volatile values survive. The patterns that reveal the most bugs come first.
    fn sample(&mut self, number: u64, volatile: &[VolatileUnit], kept: &mut [u32]) {
        let count = volatile.len() as u64;
        match number {
            0 => kept.fill(0),
            1 => volatile.iter().zip(kept).for_each(|(unit, kept)| *kept = unit.values),
            // All units but one, only one, or only the first few.
            _ if number % 4 < 3 => {
                let chosen = self.random.below(count.max(1)) as usize;
                for (index, (unit, kept)) in volatile.iter().zip(kept).enumerate() {
                    let keeps = match number % 4 {
                        0 => index != chosen,
                        1 => index == chosen,
                        _ => index < chosen,
                    };
                    *kept = if keeps { unit.values } else { 0 };
                }
            }
            _ => {
                for (unit, kept) in volatile.iter().zip(kept) {
                    *kept = self.random.below(u64::from(unit.values) + 1) as u32;
                }
            }
        }
    }
}

/// Writes combination `number` of all possible ones to `kept`.
fn nth_combination(mut number: u64, volatile: &[VolatileUnit], kept: &mut [u32]) {
    for (unit, kept) in volatile.iter().zip(kept) {
        let base = u64::from(unit.values) + 1;
        *kept = (number % base) as u32;
        number /= base;
    }
}

/// Identifies an image, until the next event that makes something durable.
fn fingerprint(volatile: &[VolatileUnit], kept: &[u32], changes: u64) -> u64 {
    volatile.iter().zip(kept).filter(|(_, kept)| **kept > 0).fold(changes, |sum, (unit, kept)| {
        sum ^ Random::new(unit.fingerprint().wrapping_add(u64::from(*kept) << 56)).next()
    })
}

fn describe<M: fmt::Debug>(disk: &Disk, event: &Event<M>) -> String {
    match event {
        Event::Write { area, offset, bytes } => {
            format!("write {} bytes at {offset} of {}", bytes.len(), disk.name_of(*area))
        }
        Event::Persist { area, offset, bytes } => {
            format!("persist {bytes} bytes at {offset} of {}", disk.name_of(*area))
        }
        other => format!("{other:?}"),
    }
}

/// Runs `work` on an empty recording medium. Returns the events and the result.
pub fn record<M, T>(profile: Profile, work: impl FnOnce(&Recorder<M>) -> T) -> (Vec<Event<M>>, T) {
    let recorder = Recorder::new(profile, Image::default(), true);
    let result = work(&recorder);
    (recorder.take(), result)
}

/// Explores a run on several threads.
///
/// # Errors
/// The first violation found.
pub fn explore<S: Subject>(
    subject: &S,
    model: CrashModel,
    budget: Budget,
    suppressed: Option<&str>,
    events: &[Event<S::Mark>],
    jobs: usize,
) -> Result<Statistics, Violation> {
    let stop = AtomicBool::new(false);
    let one = |job| {
        let mut explorer = Explorer::new(subject, model, budget, suppressed, &stop);
        let explored = explorer.explore(events, job, jobs);
        stop.fetch_or(explored.is_err(), Ordering::Relaxed);
        explored.map(|()| explorer.statistics)
    };

    let mut statistics = Statistics::default();
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..jobs)
            .map(|job| {
                scope.spawn({
                    let one = &one;
                    move || one(job)
                })
            })
            .collect();
        for thread in threads {
            let found = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            statistics.add(&found?);
        }
        Ok(statistics)
    })
}

/// The recorder as a shared medium.
#[must_use]
pub fn medium<M: Send + fmt::Debug + 'static>(recorder: &Recorder<M>) -> Arc<dyn Medium> {
    Arc::new(recorder.clone())
}
