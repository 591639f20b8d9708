//! Fault injection points for the simulator, modeled on FoundationDB's `BUGGIFY`.
//!
//! At each [`Point`], production code can do something that is allowed but rare in practice, such
//! as sending only one value per record. Only the simulator creates an active [`Buggify`]. In
//! production, each check costs one predictable branch.

use crate::prng;
use alloc::sync::Arc;
use core::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// A fault injection point. Each variant describes what happens when its fault is injected.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Point {
    /// A record to a follower carries one value, though more are pending.
    ShortShipment,
    /// The leader proposes only one batch per event loop iteration, although the window has space.
    SmallWindow,
    /// The election timeout is an eighth of the randomly chosen value.
    EarlyElection,
    /// A new leader receives only one of the values that it asked for.
    ShortValues,
    /// A catch-up response carries one slot.
    ShortCatchUp,
    /// Applied entries are evicted from memory at once.
    EagerEviction,
    /// Rows are sent to all peers, though nothing changed.
    ExtraRows,
    /// A batch holds one submission, or a resolved one spans entries.
    ShortBatch,
    /// Appended records are not flushed in this iteration.
    LateFlush,
    /// Completed flushes are not processed in this iteration.
    LateDurable,
    /// Only one slot is applied per iteration.
    ShortApply,
    /// The notification of a peer's write is left for the next iteration.
    LateLook,
    /// A ring and a row are polled without a notification.
    ExtraLook,
    /// Commands in flight are sent again, though none was lost.
    EarlyResend,
    /// After a start, chosen slots are read back from the log one at a time.
    ShortReplay,
    /// A record holds only one value, although more would fit.
    ShortRecord,
    /// The ring reports that it is full.
    NoCredit,
    /// The channel rejects a row.
    RefusedRow,
    /// The log starts a new segment, although the old one is not full.
    EarlyRoll,
    /// The log reports that it is temporarily full.
    StagedFull,
}

impl Point {
    /// All points, in the order of their discriminants.
    pub const ALL: [Self; 20] = [
        Self::ShortShipment,
        Self::SmallWindow,
        Self::EarlyElection,
        Self::ShortValues,
        Self::ShortCatchUp,
        Self::EagerEviction,
        Self::ExtraRows,
        Self::ShortBatch,
        Self::LateFlush,
        Self::LateDurable,
        Self::ShortApply,
        Self::LateLook,
        Self::ExtraLook,
        Self::EarlyResend,
        Self::ShortReplay,
        Self::ShortRecord,
        Self::NoCredit,
        Self::RefusedRow,
        Self::EarlyRoll,
        Self::StagedFull,
    ];
}

/// Decides at each [`Point`] whether to inject its fault. The default never does.
#[derive(Clone, Debug, Default)]
pub struct Buggify {
    injector: Option<Arc<Injector>>,
    /// Overrides the reply budget (rule S7), which simulated commands would otherwise never
    /// exhaust. This is not a [`Point`], because it must be the same on all replicas at all times.
    pub reply_budget: Option<usize>,
}

impl Buggify {
    /// Injects each point's fault once every `rates[point]` times on average, or never if the rate
    /// is 0. The decisions depend only on `seed` and the order of the calls.
    #[must_use]
    pub fn new(seed: u64, rates: [u64; Point::ALL.len()]) -> Self {
        let injector = Injector { state: AtomicU64::new(seed), rates, ..Injector::default() };
        Self { injector: Some(Arc::new(injector)), reply_budget: None }
    }

    /// Whether to inject the fault of `point` this time.
    #[inline]
    #[must_use]
    pub fn has(&self, point: Point) -> bool {
        match &self.injector {
            None => false,
            Some(injector) => injector.draw(point),
        }
    }

    /// Injects nothing from now on.
    pub fn stop(&self) {
        if let Some(injector) = &self.injector {
            injector.stopped.store(true, Ordering::Relaxed);
        }
    }

    /// Number of injected faults by point, in the order of [`Point::ALL`].
    #[must_use]
    pub fn hits(&self) -> [u64; Point::ALL.len()] {
        let count = |injector: &Arc<Injector>| {
            core::array::from_fn(|point| injector.hits[point].load(Ordering::Relaxed))
        };
        self.injector.as_ref().map_or([0; Point::ALL.len()], count)
    }
}

/// Shared by all replicas of a simulation, which run on one thread.
#[derive(Debug, Default)]
struct Injector {
    state: AtomicU64,
    rates: [u64; Point::ALL.len()],
    stopped: AtomicBool,
    hits: [AtomicU64; Point::ALL.len()],
}

impl Injector {
    #[cold]
    fn draw(&self, point: Point) -> bool {
        let rate = self.rates[point as usize];
        if rate == 0 || self.stopped.load(Ordering::Relaxed) {
            return false;
        }

        let word = prng::mix(self.state.fetch_add(prng::INCREMENT, Ordering::Relaxed));
        let hit = word.is_multiple_of(rate);
        if hit {
            self.hits[point as usize].fetch_add(1, Ordering::Relaxed);
        }
        hit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_injects_nothing() {
        assert!(Point::ALL.iter().all(|point| !Buggify::default().has(*point)));
    }

    #[test]
    fn a_point_is_hit_at_its_rate_until_injection_stops() {
        let mut rates = [0; Point::ALL.len()];
        rates[Point::NoCredit as usize] = 1;
        let buggify = Buggify::new(7, rates);
        assert!(buggify.has(Point::NoCredit) && !buggify.has(Point::LateLook));
        buggify.stop();
        assert!(!buggify.has(Point::NoCredit));
        assert_eq!(buggify.hits()[Point::NoCredit as usize], 1);
    }

    #[test]
    fn points_are_listed_in_the_order_of_their_discriminants() {
        assert!(Point::ALL.iter().enumerate().all(|(index, point)| *point as usize == index));
    }
}
