//! The state that all clients in a run share: the servers, the outages so far, and the verdict.

use crate::server::Server;
use quorate_simulator::Cluster;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher};
use std::time::Duration;
use tokio::io::DuplexStream;
use tokio::time::Instant;

/// If a majority is available, a client must be served again within this time.
pub(crate) const RESUMED_WITHIN: Duration = Duration::from_secs(10);
/// Shorter than the default, so that the simulated outages end both before and after it.
pub(crate) const OUTAGE_TIMEOUT: Duration = Duration::from_secs(7);

/// An outage, in time since the start of the run.
#[derive(Clone, Debug)]
pub(crate) struct Period {
    pub(crate) from: Duration,
    pub(crate) until: Duration,
    /// The replicas that it hits.
    pub(crate) victims: Vec<usize>,
    /// [`World::results`] at its beginning.
    pub(crate) results: [Cell<u64>; Cluster::REPLICAS],
}

impl Period {
    pub(crate) fn spares_a_majority(&self) -> bool {
        self.victims.len() == 1
    }
}

/// The shared state of a run.
pub(crate) struct World {
    start: Instant,
    pub(crate) servers: RefCell<[Option<Server>; Cluster::REPLICAS]>,
    /// The number of commands that each replica has answered with a result.
    pub(crate) results: [Cell<u64>; Cluster::REPLICAS],
    /// The outages that have begun.
    pub(crate) outages: RefCell<Vec<Period>>,
    /// Whether the clients begin further requests.
    pub(crate) is_active: Cell<bool>,
    /// Whether clients send scripts that exceed a limit. Only odd seeds do, so that the regression
    /// seeds in `tests/`, which are even, still repeat their original runs.
    pub(crate) aborts_scripts: bool,
    /// Whether hosts pause and lose their network, and clients abandon writes. That too only
    /// happens with odd seeds.
    pub(crate) has_absences: bool,
    random: RefCell<fastrand::Rng>,
    pub(crate) violation: RefCell<Option<String>>,
    /// Counts the interesting situations that a search should reach.
    pub(crate) counts: RefCell<BTreeMap<&'static str, u64>>,
    pub(crate) hasher: RefCell<DefaultHasher>,
    is_traced: bool,
}

impl World {
    pub(crate) fn new(seed: u64, is_traced: bool) -> Self {
        Self {
            start: Instant::now(),
            servers: RefCell::default(),
            results: Default::default(),
            outages: RefCell::default(),
            is_active: Cell::new(true),
            aborts_scripts: seed % 2 == 1,
            has_absences: seed % 2 == 1,
            random: RefCell::new(fastrand::Rng::with_seed(seed)),
            violation: RefCell::default(),
            counts: RefCell::default(),
            hasher: RefCell::default(),
            is_traced,
        }
    }

    pub(crate) fn now(&self) -> Duration {
        self.start.elapsed()
    }

    pub(crate) fn below(&self, bound: usize) -> usize {
        self.random.borrow_mut().usize(..bound)
    }

    pub(crate) fn pick<T: Copy>(&self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    /// Waits for `mean_ms` on average. Returns whether the clients are still active.
    pub(crate) async fn think(&self, mean_ms: usize) -> bool {
        tokio::time::sleep(Duration::from_millis(self.below(2 * mean_ms) as u64)).await;
        self.is_active.get()
    }

    pub(crate) fn log(&self, line: &str) {
        let mut hasher = self.hasher.borrow_mut();
        hasher.write(line.as_bytes());
        hasher.write_u128(self.now().as_millis());
        if self.is_traced {
            println!("{:>7.3} {line}", self.now().as_secs_f64());
        }
    }

    pub(crate) fn count(&self, name: &'static str) {
        *self.counts.borrow_mut().entry(name).or_default() += 1;
    }

    pub(crate) fn fail(&self, what: String) {
        self.log(&what);
        self.violation.borrow_mut().get_or_insert(what);
    }

    /// A connection to `node`, if we can reach it. Some of them split every request.
    pub(crate) fn dial(&self, node: usize) -> Option<DuplexStream> {
        let buffer_bytes = self.pick(&[23, 4 << 10, 4 << 10, 4 << 10]);
        self.servers.borrow_mut()[node].as_mut()?.accept(buffer_bytes)
    }

    /// Records that a request failed at `node`, or that a connection to it closed. This is a
    /// violation unless an outage has hit that replica or a majority, because an election must be
    /// invisible to the other replicas' clients.
    pub(crate) fn on_failure(&self, node: usize, what: &str) {
        let excuses = |outage: &Period| {
            let is_hit = outage.victims.contains(&node) || !outage.spares_a_majority();
            is_hit && self.now() < outage.until + RESUMED_WITHIN
        };
        if !self.outages.borrow().iter().any(excuses) {
            self.fail(format!("replica {} should have been available, but {what}", node + 1));
        }
    }

    /// Whether something that was due at `since` is overdue.
    pub(crate) fn is_overdue(&self, since: Duration) -> bool {
        let outages = self.outages.borrow();
        let without_majority = outages.iter().filter(|outage| !outage.spares_a_majority());
        let since = without_majority.map(|outage| outage.until).fold(since, Duration::max);
        self.now() > since + RESUMED_WITHIN
    }
}
