//! Compares this replica's users with its peers', and makes a revocation reach all of them.
//!
//! Each replica's application tag carries a digest of its users. A replica whose `ACL LOAD` has
//! revoked access marks its digest until all members have the same one. A peer that sees the mark
//! loads its own users file, provided that the file has that digest. The users themselves are never
//! sent, and a file that is half copied is never loaded.

use super::backend::ReplicaBackend;
use super::health::{FLAGS, Health};
use super::verdict::connected_peer;
use quorate::NodeId;
use quorate::status::Status;
use quorate_resp::commands::exists;
use quorate_resp::users::Users;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The bit of the digest that is inverted while a revocation is pending.
const MARK: u32 = FLAGS + 1;

/// How often a replica looks for a mark.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);
/// How long `ACL LOAD` waits for the peers.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);
const CONFIRM_INTERVAL: Duration = Duration::from_millis(50);

/// The users' part of the application tag.
pub(super) fn tag(users: &Users) -> u32 {
    (users.digest() & !FLAGS) ^ if users.is_revoking() { MARK } else { 0 }
}

fn has_digest(tag: u32, digest: u32) -> bool {
    (tag ^ digest) & !(FLAGS | MARK) == 0
}

fn has_marked_digest(tag: u32, digest: u32) -> bool {
    (tag ^ digest) & !FLAGS == MARK
}

impl Health {
    /// Returns a peer whose users differ from this replica's. That matters because the most
    /// permissive replica decides what a client can do to the cluster.
    ///
    /// A follower compares itself with the leader, and the leader with every follower. This way, a
    /// replica whose users have just changed reports the mismatch immediately, before its new
    /// digest has reached its peers.
    pub(crate) fn peer_with_other_users(&self, status: &Status) -> Option<NodeId> {
        let leader = status.leader?;
        let mut peers = status.peers.iter().filter(|it| leader == status.node || leader == it.node);
        let digest = self.checked.users.digest();
        // A tag of 0 means that the peer has not sent a digest yet.
        let differs = |tag| tag & !FLAGS != 0 && !has_digest(tag, digest);
        Some(peers.find(|peer| !peer.outdated && differs(peer.app_tag))?.node)
    }
}

impl ReplicaBackend {
    /// Loads the users file whenever a peer has revoked access by loading the same one.
    pub(super) async fn follow_users(self) {
        let users = &self.health.checked.users;
        while !self.health.replica.is_stopped() {
            sleep(FOLLOW_INTERVAL).await;
            let (status, own) = (self.health.replica.status(), users.digest());
            let tags = status.peers.iter().filter(|peer| !peer.outdated).map(|peer| peer.app_tag);
            let tags: Vec<_> = tags.filter(|tag| !has_digest(*tag, own)).collect();
            if !tags.is_empty() {
                let users = Arc::clone(users);
                let is_wanted = move |file| tags.iter().any(|tag| has_marked_digest(*tag, file));
                let load = tokio::task::spawn_blocking(move || users.load_if(exists, is_wanted));
                if load.await.is_ok_and(|has_loaded| has_loaded) {
                    tracing::info!("loaded the users file, after ACL LOAD on another replica");
                }
            }
            if users.is_revoking() || users.digest() != own {
                self.unconfirmed_members();
            }
        }
    }

    /// Waits until no revocation is pending.
    ///
    /// # Errors
    /// Returns the members that may still grant the old access.
    pub(super) async fn await_users(&self) -> Result<(), Vec<NodeId>> {
        let deadline = Instant::now() + CONFIRM_TIMEOUT;
        loop {
            let members = self.unconfirmed_members();
            if members.is_empty() {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(members);
            }
            sleep(CONFIRM_INTERVAL).await;
        }
    }

    /// Publishes this replica's digest, and returns the members that a revocation still waits for.
    /// One that is unreachable counts, because it may have clients, or restart with its old file.
    fn unconfirmed_members(&self) -> Vec<NodeId> {
        let (status, _) = self.health.examine();
        let mut members = Vec::new();
        self.health.checked.users.confirm_revocation(|digest| {
            members = self.other_members(&status);
            members.retain(|node| {
                connected_peer(&status, *node).is_none_or(|peer| !has_digest(peer.app_tag, digest))
            });
            members.is_empty()
        });
        members
    }
}
