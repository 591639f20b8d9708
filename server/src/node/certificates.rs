//! Monitors a replica's TLS certificates.
//!
//! Connections between replicas stay open for months, so they keep working even if a certificate
//! reload has broken new connections. To catch that, we run a test handshake with every peer after
//! each reload, and retry until it succeeds.
//!
//! If peers reject the reloaded certificate, we report it but don't roll back. When all replicas
//! switch to a new CA at once, each one is expected to be rejected until the others have reloaded
//! too.

use parking_lot::Mutex;
use quorate::status::{Problem, Status};
use quorate::{Handle, NodeId};
use quorate_cli::config::MemberConfig;
use quorate_resp::tls::{Certificates, Port};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// How often to retry the handshake with peers that have not passed it yet.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

/// A server's certificates, and whether its peers accept them.
#[derive(Clone, Debug, Default)]
pub struct CertificateHealth {
    /// One entry for each port with TLS.
    pub(super) ports: Vec<Certificates>,
    /// The peers whose last conclusive handshake failed, with the error.
    rejections: Arc<Mutex<BTreeMap<NodeId, String>>>,
}

impl CertificateHealth {
    pub(super) fn problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        for certificates in &self.ports {
            let (key, validity) = certificates.first_to_expire();
            if validity.ends_soon() {
                let seconds_left = validity.seconds_left();
                problems.push(Problem::CertificateExpires { key, seconds_left });
            }
            let error = certificates.file_error();
            problems.extend(error.map(|error| Problem::CertificateUnusable { error }));
        }
        if let Some((peer, error)) = self.rejections.lock().first_key_value() {
            problems.push(Problem::PeerHandshakeFails { peer: *peer, error: error.clone() });
        }
        problems
    }

    /// Tests each reload against the peers, until the replica stops. `members` are those in the
    /// configuration file.
    pub(super) async fn test_reloads(self, replica: Handle, members: Vec<MemberConfig>) {
        let Some(certificates) = self.ports.iter().find(|it| it.port() == Port::Peers) else {
            return;
        };
        let (mut reloads, mut passed) = (0, BTreeSet::new());
        while !replica.is_stopped() {
            sleep(RETRY_INTERVAL).await;
            let latest = certificates.reloads();
            // Until the first reload, the replica's own connections are the test.
            if latest == 0 {
                continue;
            }
            if std::mem::replace(&mut reloads, latest) != latest {
                passed.clear();
            }

            let status = replica.status();
            let peers: Vec<NodeId> = status.peers.iter().map(|peer| peer.node).collect();
            self.rejections.lock().retain(|peer, _| peers.contains(peer));
            let mut handshakes = JoinSet::new();
            for peer in peers.into_iter().filter(|peer| !passed.contains(peer)) {
                let test = test(certificates.clone(), addresses(peer, &status, &members));
                handshakes.spawn(async move { (peer, test.await) });
            }
            while let Some(Ok((peer, outcome))) = handshakes.join_next().await {
                match outcome {
                    Outcome::Passed => {
                        tracing::info!(
                            peer = peer.0,
                            "test handshake with the reloaded TLS files succeeded"
                        );
                        passed.insert(peer);
                        self.rejections.lock().remove(&peer);
                    }
                    Outcome::Rejected(error) => drop(self.rejections.lock().insert(peer, error)),
                    Outcome::Unreachable => {}
                }
            }
        }
    }
}

enum Outcome {
    Passed,
    Rejected(String),
    Unreachable,
}

/// The addresses that the transport tries for `peer`: the one in the log, and the configured one.
fn addresses(peer: NodeId, status: &Status, members: &[MemberConfig]) -> BTreeSet<String> {
    let logged = status.addresses.iter().filter(|at| at.node == peer).map(|at| &at.peer);
    let configured = members.iter().filter(|member| member.node == peer.0).map(|at| &at.peer);
    logged.chain(configured).cloned().collect()
}

async fn test(certificates: Certificates, addresses: BTreeSet<String>) -> Outcome {
    let mut outcome = Outcome::Unreachable;
    for address in addresses {
        match timeout(HANDSHAKE_TIMEOUT, certificates.handshake_with_peer(&address)).await {
            Ok(Ok(())) => return Outcome::Passed,
            Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
                outcome = Outcome::Rejected(error.to_string());
            }
            _ => {}
        }
    }
    outcome
}
