//! The conformance suite for transports. It tests contracts TC1 to TC5 under faults.
//!
//! An implementation provides a function that builds connected endpoints. The suite does not depend
//! on the implementation. Malformed frames, for example, are tested in the crates that use sockets.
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

/// Builds endpoints for replicas 1 to N, each with all others as peers. Their channels may still be
/// connecting. No region is registered.
pub type Build<'a> = dyn FnMut(u16) -> Vec<Box<dyn Transport>> + 'a;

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
    /// The reason of a failure.
    pub failure: Option<String>,
    /// The reason why the scenario was skipped: the transport does not support the feature.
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

/// Scenarios that a transport may lack the feature for.
struct Optional {
    scenarios: &'static [(&'static str, cases::Scenario)],
    is_supported: fn(&mut Build<'_>) -> Result<bool, String>,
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

/// Runs all scenarios.
pub fn run(build: &mut Build<'_>) -> Report {
    run_matching(build, "")
}

/// Runs the scenarios whose name contains `part`.
pub fn run_matching(build: &mut Build<'_>, part: &str) -> Report {
    let chosen = cases::ALL.iter().filter(|(name, _)| name.contains(part));
    let tried = |name, failure| Case { name, failure, skipped: None };
    let mut cases: Vec<Case> = chosen.map(|(name, case)| tried(*name, case(build).err())).collect();
    for Optional { scenarios, is_supported, why_skipped } in OPTIONAL {
        let chosen: Vec<_> = scenarios.iter().filter(|(name, _)| name.contains(part)).collect();
        let supported = if chosen.is_empty() { Ok(false) } else { is_supported(build) };
        for (name, case) in chosen {
            cases.push(match &supported {
                Ok(true) => tried(name, case(build).err()),
                Ok(false) => Case { name, failure: None, skipped: Some(why_skipped) },
                Err(why) => tried(name, Some(why.clone())),
            });
        }
    }
    Report { cases }
}
