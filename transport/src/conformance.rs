//! The conformance suite for transports. Run it against your own [`Transport`] to check that it
//! keeps contracts TC1 to TC5, even under faults.
//!
//! All you have to provide is a function that builds connected endpoints. The suite knows nothing
//! about how a transport is implemented, so it cannot test details such as malformed frames. The
//! crates that use sockets test those themselves.
//!
//! ```
//! use quorate_transport::{Transport, conformance};
//! # use quorate_support::network::MemoryNetwork;
//! use quorate_consensus::NodeId;
//!
//! let mut build = |count: u16| {
//!     let network = MemoryNetwork::new(1);
//!     let ids: Vec<NodeId> = (1..=count).map(NodeId).collect();
//!     let end = |id: &NodeId| {
//!         let peers: Vec<NodeId> = ids.iter().copied().filter(|peer| peer != id).collect();
//!         Box::new(network.endpoint(*id, &peers)) as Box<dyn Transport>
//!     };
//!     ids.iter().map(end).collect()
//! };
//! conformance::run(&mut build).assert_passed();
//! ```

mod cases;
mod epochs;
mod rig;
mod streams;

use crate::Transport;
use std::fmt;
use std::sync::{Arc, OnceLock};

/// Builds endpoints for replicas 1 to N, each with all others as peers. Their channels may still be
/// connecting. No region is registered.
pub type Build<'a> = dyn FnMut(u16) -> Vec<Box<dyn Transport>> + 'a;

/// The transport under test, for one scenario.
struct Network<'a> {
    build: &'a mut Build<'a>,
    /// Why an endpoint fell back from its configured transport.
    fallback: Arc<OnceLock<String>>,
}

/// Runs a scenario. Any fallback makes it fail, because it would then have tested a different
/// transport.
fn attempt<T>(
    build: &mut Build<'_>,
    scenario: fn(&mut Network<'_>) -> Result<T, String>,
) -> Result<T, String> {
    let mut network = Network { build, fallback: Arc::default() };
    let outcome = scenario(&mut network);
    network.fallback.get().cloned().map_or(outcome, Err)
}

/// The results of the suite.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Report {
    /// In order of execution.
    pub cases: Vec<Case>,
}

/// The result of one scenario.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Case {
    /// The scenario's name.
    pub name: &'static str,
    /// Why the scenario failed, if it did.
    pub failure: Option<String>,
    /// Why the scenario was skipped, if the transport does not support the feature that it tests.
    pub skipped: Option<&'static str>,
}

impl Report {
    /// The failed scenarios.
    pub fn failures(&self) -> impl Iterator<Item = &Case> {
        self.cases.iter().filter(|case| case.failure.is_some())
    }

    /// Panics with the whole report if a scenario failed.
    ///
    /// # Panics
    /// If a scenario failed.
    pub fn assert_passed(&self) {
        assert!(self.failures().next().is_none(), "\n{self}");
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for case in &self.cases {
            match (&case.failure, case.skipped) {
                (Some(why), _) => writeln!(f, "FAILED  {}: {why}", case.name)?,
                (None, Some(why)) => writeln!(f, "skipped {}: {why}", case.name)?,
                (None, None) => writeln!(f, "ok      {}", case.name)?,
            }
        }
        Ok(())
    }
}

/// Scenarios for a feature that not every transport has.
struct Optional {
    scenarios: &'static [(&'static str, cases::Scenario)],
    is_supported: fn(&mut Network<'_>) -> Result<bool, String>,
    why_skipped: &'static str,
}

const OPTIONAL: [Optional; 2] = [
    Optional {
        scenarios: cases::CHANGING_PEERS,
        is_supported: cases::adds_peers,
        why_skipped: "this transport has a fixed set of peers",
    },
    Optional {
        scenarios: cases::FOR_EPOCH,
        is_supported: epochs::offered,
        why_skipped: "this transport does not support grants for one epoch",
    },
];

/// Runs all scenarios. A scenario fails if a channel [falls back](crate::LinkStatus::is_fallback)
/// to another transport during it.
pub fn run(build: &mut Build<'_>) -> Report {
    run_matching(build, "")
}

/// Runs the scenarios and stops at the first failure. On a broken device, each further scenario
/// could take minutes.
pub fn run_until_failure(build: &mut Build<'_>) -> Report {
    run_selected(build, "", true)
}

/// Runs the scenarios whose name contains `part`.
pub fn run_matching(build: &mut Build<'_>, part: &str) -> Report {
    run_selected(build, part, false)
}

fn run_selected(build: &mut Build<'_>, part: &str, stops_at_failure: bool) -> Report {
    let required = Optional { scenarios: cases::ALL, is_supported: |_| Ok(true), why_skipped: "" };
    let mut report = Report { cases: Vec::new() };
    for Optional { scenarios, is_supported, why_skipped } in [required].into_iter().chain(OPTIONAL)
    {
        let mut supported = None;
        for (name, scenario) in scenarios.iter().filter(|(name, _)| name.contains(part)) {
            let (failure, skipped) =
                match supported.get_or_insert_with(|| attempt(build, is_supported)) {
                    Ok(true) => (attempt(build, *scenario).err(), None),
                    Ok(false) => (None, Some(why_skipped)),
                    Err(why) => (Some(why.clone()), None),
                };
            report.cases.push(Case { name, failure, skipped });
            if stops_at_failure && report.failures().next().is_some() {
                return report;
            }
        }
    }
    report
}
