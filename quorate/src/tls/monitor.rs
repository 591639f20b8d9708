//! Reports a replica's TLS problems and metrics.
//!
//! Connections between replicas stay open for months, so they keep working even if a certificate
//! reload has broken new connections. To catch that, we run a test handshake with every peer after
//! each reload, and retry until it succeeds.
//!
//! If peers reject the reloaded certificate, we report it but don't roll back. When all replicas
//! switch to a new CA at once, each one is expected to be rejected until the others have reloaded
//! too.

use super::reload::Watched;
use super::rustls::ClientConfig;
use super::{Tls, handshake};
use crate::builder::Network;
use crate::metrics::Kind;
use crate::status::{Problem, Status};
use crate::{Builder, NodeId};
use quorate_replica::Served;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::ToSocketAddrs;
use std::sync::Arc;
use std::time::Duration;

/// How often problems are reported, and handshakes that have not passed yet are retried.
const INTERVAL: Duration = Duration::from_millis(500);

/// Watches the TLS files of a replica's ports.
pub(crate) struct Monitor {
    ports: Vec<Arc<Watched>>,
    peers: Option<PeerTest>,
}

/// Tests each reload against the peers.
struct PeerTest {
    files: Arc<Watched>,
    /// The members that the replica was started with.
    members: Vec<(NodeId, String)>,
    /// The reload that `passed` refers to.
    reloads: u64,
    passed: BTreeSet<NodeId>,
    /// The peers whose last conclusive handshake failed, with the error.
    rejections: BTreeMap<NodeId, String>,
}

impl Monitor {
    /// Call this before the builder's transport is taken.
    pub(crate) fn new(builder: &Builder) -> Self {
        let watched = |tls: &Option<Tls>| tls.as_ref()?.watched.clone();
        let (peers, clients) = (watched(&builder.tls), watched(&builder.client_tls));
        if let Some(files) = &peers
            && let Some((_, own)) = builder.members.iter().find(|(node, _)| *node == builder.node)
        {
            files.add_address(own);
        }
        let mut ports: Vec<_> = peers.iter().cloned().chain(clients).collect();
        ports.dedup_by(|a, b| Arc::ptr_eq(a, b));

        // Only a connector knows how to reach its addresses.
        let peers = peers.filter(|_| !matches!(builder.network, Network::Streams(_)));
        let peers = peers.map(|files| PeerTest {
            members: builder.members.clone(),
            reloads: files.state().reloads,
            passed: BTreeSet::new(),
            rejections: BTreeMap::new(),
            files,
        });
        Self { ports, peers }
    }

    /// Reports to `replica` until it stops.
    pub(crate) fn start(mut self, replica: Served) -> io::Result<()> {
        let ports: Vec<_> = self.ports.iter().map(Arc::downgrade).collect();
        replica.add_metrics(move |page| {
            let expiry = |files: Arc<Watched>| {
                let key = files.port.setting("tls_certificate");
                (format!("key=\"{key}\""), files.state().in_use.first_to_expire().1.end() as f64)
            };
            page.family(
                Kind::Gauge,
                "quorate_certificate_expiry_time_seconds",
                "Unix time at which the certificate in use, an intermediate or its CA expires.",
                ports.iter().filter_map(std::sync::Weak::upgrade).map(expiry),
            );
        });

        if self.ports.is_empty() {
            return Ok(());
        }
        self.report(&replica);
        let run = move || {
            while !replica.is_stopped() {
                std::thread::sleep(INTERVAL);
                if let Some(peers) = &mut self.peers {
                    peers.run(&replica);
                }
                self.report(&replica);
            }
        };
        quorate_ffi::thread::spawn("quorate-tls", run).map(drop)
    }

    fn report(&self, replica: &Served) {
        let rejection = self.peers.as_ref().and_then(|peers| peers.rejections.first_key_value());
        let rejection = rejection
            .map(|(peer, error)| Problem::PeerHandshakeFails { peer: *peer, error: error.clone() });
        let problems = self.ports.iter().flat_map(|files| files.problems());
        replica.report_problems("quorate.tls", problems.chain(rejection));
    }
}

impl Watched {
    pub(super) fn problems(&self) -> Vec<Problem> {
        let state = self.state();
        let (key, first) = state.in_use.first_to_expire();
        let expiry = state.in_use.expires_soon().then(|| Problem::CertificateExpires {
            key: self.port.setting(key),
            seconds_left: first.seconds_left(),
        });
        let unusable = state.file_error.clone().map(|error| Problem::CertificateUnusable { error });
        expiry.into_iter().chain(unusable).collect()
    }
}

impl PeerTest {
    fn run(&mut self, replica: &Served) {
        let state = self.files.state();
        // Until the first reload, the replica's own connections are the test.
        if state.reloads == 0 {
            return;
        }
        if std::mem::replace(&mut self.reloads, state.reloads) != state.reloads {
            self.passed.clear();
        }

        let statuses = replica.statuses();
        let peers = statuses.iter().flat_map(|status| &status.peers);
        let mut peers: BTreeSet<NodeId> = peers.map(|peer| peer.node).collect();
        self.rejections.retain(|peer, _| peers.contains(peer));
        peers.retain(|peer| !self.passed.contains(peer));
        let client = &state.in_use.config.client;
        std::thread::scope(|scope| {
            let start = |peer| {
                let addresses = self.addresses(peer, &statuses);
                let test = move || (peer, test(client, &addresses));
                // Without a thread, the test is retried like that of an unreachable peer.
                quorate_ffi::thread::spawn_scoped(scope, "quorate-tls", test).ok()
            };
            let tests: Vec<_> = peers.into_iter().filter_map(start).collect();
            for (peer, outcome) in tests.into_iter().flat_map(|test| test.join()) {
                self.record(peer, outcome);
            }
        });
    }

    fn record(&mut self, peer: NodeId, outcome: Outcome) {
        match outcome {
            Outcome::Passed => {
                tracing::info!(
                    peer = peer.0,
                    "test handshake with the reloaded TLS files succeeded"
                );
                self.passed.insert(peer);
                self.rejections.remove(&peer);
            }
            Outcome::Rejected(error) => drop(self.rejections.insert(peer, error)),
            Outcome::Unreachable => {}
        }
    }

    /// The addresses that the transport tries for `peer`: the one in the log, and the configured
    /// one.
    fn addresses(&self, peer: NodeId, statuses: &[Status]) -> BTreeSet<String> {
        let logged = statuses.iter().flat_map(|status| &status.addresses);
        let logged = logged.filter(|at| at.node == peer).map(|at| &at.peer);
        let configured = self.members.iter().filter(|(node, _)| *node == peer).map(|(_, at)| at);
        logged.chain(configured).cloned().collect()
    }
}

enum Outcome {
    Passed,
    Rejected(String),
    Unreachable,
}

fn test(client: &Arc<ClientConfig>, addresses: &BTreeSet<String>) -> Outcome {
    let mut outcome = Outcome::Unreachable;
    for address in addresses {
        let Ok(name) = handshake::server_name(address) else { continue };
        for resolved in address.to_socket_addrs().into_iter().flatten() {
            match handshake::with_peer(Arc::clone(client), name.clone(), resolved) {
                Ok(()) => return Outcome::Passed,
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    outcome = Outcome::Rejected(error.to_string());
                }
                Err(_) => {}
            }
        }
    }
    outcome
}
