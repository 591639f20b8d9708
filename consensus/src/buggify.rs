//! Fault injection points for the simulator, after FoundationDB's `BUGGIFY`.
//!
//! At each [`Point`] the product can do something that its contracts allow but that is rare in
//! practice, for example send one value per record. Only the simulator creates an active
//! [`Buggify`]; in production the check is one predictable branch.

use crate::prng;
use alloc::sync::Arc;
use core::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// A place in the product, with what happens there when the fault is injected.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Point {
    /// A record to a follower carries one value, though more are pending.
    ShortShipment,
    /// The leader proposes one batch per turn, though the window has room.
    SmallWindow,
    /// The election timeout is an eighth of the drawn value.
    EarlyElection,
    /// A new leader receives one of the values that it fetches.
    ShortValues,
    /// A catch-up response carries one slot.
    ShortCatchUp,
    /// Applied entries are evicted from memory at once.
    EagerEviction,
    /// Rows are sent to all peers, though nothing changed.
    ExtraRows,
    /// A batch holds one submission, or a resolved one spans entries.
    ShortBatch,
    /// Appended records are not flushed in this turn.
    LateFlush,
    /// Completed flushes are not processed in this turn.
    LateDurable,
    /// One slot is applied per turn.
    ShortApply,
    /// A notification of a peer's write is left for the next turn.
    LateLook,
    /// A ring and a row are polled without a notification.
    ExtraLook,
    /// Commands in flight are sent again, though none was lost.
    EarlyResend,
    /// After a start, chosen slots are read back from the log one at a time.
    ShortReplay,
    /// A record takes one value, though there is room for more.
    ShortRecord,
    /// The ring reports that it has no room.
    NoCredit,
    /// The channel rejects a row.
    RefusedRow,
    /// The log continues in a new segment, though the old one has room.
    EarlyRoll,
    /// The log reports that it has no room for now.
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
    /// Replaces the budget of replies (rule S7), which simulated commands would never spend. It is
    /// no [`Point`], since it must be the same at all replicas and at all times.
    pub reply_budget: Option<usize>,
}

impl Buggify {
    /// Injects the fault of each point once in `rates[point]` times on average, 0 for never. The
    /// decisions depend on `seed` and the order of the calls only.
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
