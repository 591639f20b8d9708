//! The data of a replica, and the steps of a turn that borrow it.
//!
//! Each step borrows what it needs for one call, so its fields list all that it can touch. Its
//! logic is in the file of its subject. A step can call only the steps that it can construct below:
//!
//! ```text
//! Appender     -> Trimmer
//! Admission    -> Checkpointer, Comparer
//! Checkpointer -> Comparer, Fetcher, Scrubber, Trimmer
//! Fetcher      -> Trimmer
//! ```

use super::application::Application;
use super::checkpoints::Checkpoints;
use super::clients::Clients;
use super::divergence::Divergence;
use super::environment::Environment;
use super::inbox::Inbox;
use super::log::ReplicaLog;
use super::outbox::Outbox;
use super::report::Metrics;
use super::scrub::Scrub;
use crate::links::Links;
use crate::state::replicated_time::ReplicatedTime;
use quorate_consensus::{BootstrapRecord, Nanos, Paxos};

/// What a replica has from its start on, also before the bootstrap of its cluster.
pub(super) struct Parts {
    pub(super) env: Environment,
    pub(super) links: Links,
    pub(super) log: ReplicaLog,
    pub(super) application: Application,
    pub(super) time: ReplicatedTime,
    pub(super) checkpoints: Checkpoints,
    pub(super) scrub: Scrub,
    pub(super) divergence: Divergence,
    pub(super) inbox: Inbox,
    pub(super) outbox: Outbox,
    pub(super) clients: Clients,
    pub(super) metrics: Metrics,
    /// Time of the last periodic checks.
    pub(super) checked_at: Nanos,
}

/// A replica of a cluster, for one call. It coordinates all steps below: see `turn.rs`.
pub(super) struct Running<'a> {
    pub(super) parts: &'a mut Parts,
    pub(super) core: &'a mut Paxos,
    pub(super) record: &'a BootstrapRecord,
}

/// Appends what the core emits, and reports what is durable.
pub(super) struct Appender<'a> {
    pub(super) env: &'a Environment,
    pub(super) core: &'a mut Paxos,
    pub(super) links: &'a mut Links,
    pub(super) log: &'a mut ReplicaLog,
    pub(super) application: &'a mut Application,
    pub(super) checkpoints: &'a mut Checkpoints,
    pub(super) clients: &'a mut Clients,
    pub(super) metrics: &'a mut Metrics,
}

impl Appender<'_> {
    pub(super) fn trimmer(&mut self) -> Trimmer<'_> {
        Trimmer {
            env: self.env,
            core: self.core,
            links: self.links,
            log: self.log,
            checkpoints: self.checkpoints,
            clients: self.clients,
        }
    }
}

/// Gives the state machine its tasks, and replies with their results.
pub(super) struct Executor<'a> {
    pub(super) env: &'a Environment,
    pub(super) core: &'a mut Paxos,
    pub(super) log: &'a mut ReplicaLog,
    pub(super) application: &'a mut Application,
    pub(super) time: &'a mut ReplicatedTime,
    pub(super) checkpoints: &'a mut Checkpoints,
    pub(super) divergence: &'a mut Divergence,
    pub(super) outbox: &'a mut Outbox,
    pub(super) clients: &'a mut Clients,
    pub(super) metrics: &'a mut Metrics,
}

/// Admits or rejects the requests of clients, and the commands of followers.
pub(super) struct Admission<'a> {
    pub(super) env: &'a Environment,
    pub(super) record: &'a BootstrapRecord,
    pub(super) core: &'a mut Paxos,
    pub(super) links: &'a mut Links,
    pub(super) log: &'a mut ReplicaLog,
    pub(super) application: &'a mut Application,
    pub(super) checkpoints: &'a mut Checkpoints,
    pub(super) scrub: &'a mut Scrub,
    pub(super) divergence: &'a mut Divergence,
    pub(super) inbox: &'a mut Inbox,
    pub(super) clients: &'a mut Clients,
    pub(super) metrics: &'a mut Metrics,
}

impl Admission<'_> {
    pub(super) fn checkpointer(&mut self) -> Checkpointer<'_> {
        Checkpointer {
            env: self.env,
            record: self.record,
            core: self.core,
            links: self.links,
            log: self.log,
            application: self.application,
            checkpoints: self.checkpoints,
            scrub: self.scrub,
            divergence: self.divergence,
            clients: self.clients,
            metrics: self.metrics,
        }
    }

    pub(super) fn comparer(&mut self) -> Comparer<'_> {
        Comparer {
            env: self.env,
            core: self.core,
            links: self.links,
            log: self.log,
            application: self.application,
            checkpoints: self.checkpoints,
            divergence: self.divergence,
            clients: self.clients,
        }
    }
}

/// Proposes waiting commands, or forwards them to the leader.
pub(super) struct Proposer<'a> {
    pub(super) env: &'a Environment,
    pub(super) record: &'a BootstrapRecord,
    pub(super) core: &'a mut Paxos,
    pub(super) links: &'a mut Links,
    pub(super) log: &'a mut ReplicaLog,
    pub(super) application: &'a mut Application,
    pub(super) time: &'a mut ReplicatedTime,
    pub(super) divergence: &'a mut Divergence,
    pub(super) inbox: &'a mut Inbox,
    pub(super) outbox: &'a mut Outbox,
    pub(super) clients: &'a mut Clients,
    pub(super) metrics: &'a mut Metrics,
}

/// Takes checkpoints, and restores the state from them.
pub(super) struct Checkpointer<'a> {
    pub(super) env: &'a Environment,
    pub(super) record: &'a BootstrapRecord,
    pub(super) core: &'a mut Paxos,
    pub(super) links: &'a mut Links,
    pub(super) log: &'a mut ReplicaLog,
    pub(super) application: &'a mut Application,
    pub(super) checkpoints: &'a mut Checkpoints,
    pub(super) scrub: &'a mut Scrub,
    pub(super) divergence: &'a mut Divergence,
    pub(super) clients: &'a mut Clients,
    pub(super) metrics: &'a mut Metrics,
}

impl Checkpointer<'_> {
    pub(super) fn comparer(&mut self) -> Comparer<'_> {
        Comparer {
            env: self.env,
            core: self.core,
            links: self.links,
            log: self.log,
            application: self.application,
            checkpoints: self.checkpoints,
            divergence: self.divergence,
            clients: self.clients,
        }
    }

    pub(super) fn fetcher(&mut self) -> Fetcher<'_> {
        Fetcher {
            env: self.env,
            record: self.record,
            core: self.core,
            links: self.links,
            log: self.log,
            application: self.application,
            checkpoints: self.checkpoints,
            divergence: self.divergence,
            clients: self.clients,
        }
    }

    pub(super) fn scrubber(&mut self) -> Scrubber<'_> {
        Scrubber {
            env: self.env,
            core: self.core,
            log: self.log,
            checkpoints: self.checkpoints,
            scrub: self.scrub,
            metrics: self.metrics,
        }
    }

    pub(super) fn trimmer(&mut self) -> Trimmer<'_> {
        Trimmer {
            env: self.env,
            core: self.core,
            links: self.links,
            log: self.log,
            checkpoints: self.checkpoints,
            clients: self.clients,
        }
    }
}

/// Fetches the checkpoint of a peer, and serves those of this replica.
pub(super) struct Fetcher<'a> {
    pub(super) env: &'a Environment,
    pub(super) record: &'a BootstrapRecord,
    pub(super) core: &'a mut Paxos,
    pub(super) links: &'a mut Links,
    pub(super) log: &'a mut ReplicaLog,
    pub(super) application: &'a mut Application,
    pub(super) checkpoints: &'a mut Checkpoints,
    pub(super) divergence: &'a mut Divergence,
    pub(super) clients: &'a mut Clients,
}

impl Fetcher<'_> {
    pub(super) fn trimmer(&mut self) -> Trimmer<'_> {
        Trimmer {
            env: self.env,
            core: self.core,
            links: self.links,
            log: self.log,
            checkpoints: self.checkpoints,
            clients: self.clients,
        }
    }
}

/// Has the worker verify the log and the checkpoints.
pub(super) struct Scrubber<'a> {
    pub(super) env: &'a Environment,
    pub(super) core: &'a mut Paxos,
    pub(super) log: &'a mut ReplicaLog,
    pub(super) checkpoints: &'a mut Checkpoints,
    pub(super) scrub: &'a mut Scrub,
    pub(super) metrics: &'a mut Metrics,
}

/// Compares the state and the votes of this replica with what its peers have seen.
pub(super) struct Comparer<'a> {
    pub(super) env: &'a Environment,
    pub(super) core: &'a mut Paxos,
    pub(super) links: &'a mut Links,
    pub(super) log: &'a mut ReplicaLog,
    pub(super) application: &'a mut Application,
    pub(super) checkpoints: &'a mut Checkpoints,
    pub(super) divergence: &'a mut Divergence,
    pub(super) clients: &'a mut Clients,
}

/// Removes the part of the log that checkpoints have replaced.
pub(super) struct Trimmer<'a> {
    pub(super) env: &'a Environment,
    pub(super) core: &'a mut Paxos,
    pub(super) links: &'a mut Links,
    pub(super) log: &'a mut ReplicaLog,
    pub(super) checkpoints: &'a mut Checkpoints,
    pub(super) clients: &'a mut Clients,
}

impl Running<'_> {
    pub(super) fn admission(&mut self) -> Admission<'_> {
        Admission {
            env: &self.parts.env,
            record: self.record,
            core: self.core,
            links: &mut self.parts.links,
            log: &mut self.parts.log,
            application: &mut self.parts.application,
            checkpoints: &mut self.parts.checkpoints,
            scrub: &mut self.parts.scrub,
            divergence: &mut self.parts.divergence,
            inbox: &mut self.parts.inbox,
            clients: &mut self.parts.clients,
            metrics: &mut self.parts.metrics,
        }
    }

    pub(super) fn appender(&mut self) -> Appender<'_> {
        Appender {
            env: &self.parts.env,
            core: self.core,
            links: &mut self.parts.links,
            log: &mut self.parts.log,
            application: &mut self.parts.application,
            checkpoints: &mut self.parts.checkpoints,
            clients: &mut self.parts.clients,
            metrics: &mut self.parts.metrics,
        }
    }

    pub(super) fn checkpointer(&mut self) -> Checkpointer<'_> {
        Checkpointer {
            env: &self.parts.env,
            record: self.record,
            core: self.core,
            links: &mut self.parts.links,
            log: &mut self.parts.log,
            application: &mut self.parts.application,
            checkpoints: &mut self.parts.checkpoints,
            scrub: &mut self.parts.scrub,
            divergence: &mut self.parts.divergence,
            clients: &mut self.parts.clients,
            metrics: &mut self.parts.metrics,
        }
    }

    pub(super) fn comparer(&mut self) -> Comparer<'_> {
        Comparer {
            env: &self.parts.env,
            core: self.core,
            links: &mut self.parts.links,
            log: &mut self.parts.log,
            application: &mut self.parts.application,
            checkpoints: &mut self.parts.checkpoints,
            divergence: &mut self.parts.divergence,
            clients: &mut self.parts.clients,
        }
    }

    pub(super) fn executor(&mut self) -> Executor<'_> {
        Executor {
            env: &self.parts.env,
            core: self.core,
            log: &mut self.parts.log,
            application: &mut self.parts.application,
            time: &mut self.parts.time,
            checkpoints: &mut self.parts.checkpoints,
            divergence: &mut self.parts.divergence,
            outbox: &mut self.parts.outbox,
            clients: &mut self.parts.clients,
            metrics: &mut self.parts.metrics,
        }
    }

    pub(super) fn fetcher(&mut self) -> Fetcher<'_> {
        Fetcher {
            env: &self.parts.env,
            record: self.record,
            core: self.core,
            links: &mut self.parts.links,
            log: &mut self.parts.log,
            application: &mut self.parts.application,
            checkpoints: &mut self.parts.checkpoints,
            divergence: &mut self.parts.divergence,
            clients: &mut self.parts.clients,
        }
    }

    pub(super) fn proposer(&mut self) -> Proposer<'_> {
        Proposer {
            env: &self.parts.env,
            record: self.record,
            core: self.core,
            links: &mut self.parts.links,
            log: &mut self.parts.log,
            application: &mut self.parts.application,
            time: &mut self.parts.time,
            divergence: &mut self.parts.divergence,
            inbox: &mut self.parts.inbox,
            outbox: &mut self.parts.outbox,
            clients: &mut self.parts.clients,
            metrics: &mut self.parts.metrics,
        }
    }

    pub(super) fn scrubber(&mut self) -> Scrubber<'_> {
        Scrubber {
            env: &self.parts.env,
            core: self.core,
            log: &mut self.parts.log,
            checkpoints: &mut self.parts.checkpoints,
            scrub: &mut self.parts.scrub,
            metrics: &mut self.parts.metrics,
        }
    }

    pub(super) fn trimmer(&mut self) -> Trimmer<'_> {
        Trimmer {
            env: &self.parts.env,
            core: self.core,
            links: &mut self.parts.links,
            log: &mut self.parts.log,
            checkpoints: &mut self.parts.checkpoints,
            clients: &mut self.parts.clients,
        }
    }
}
