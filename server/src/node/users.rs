//! Compares this replica's users with its peers', and makes a revocation reach all of them.
//!
//! Each replica's application tag carries a digest of its users. A replica marks its digest while
//! its `ACL LOAD` waits for the peers, and after a revocation until all members have the same one.
//! A peer that sees a mark loads its own users file, provided that the file has that digest. The
//! users themselves are never sent, and a file that is half copied is never loaded.

use super::backend::ReplicaBackend;
use super::health::Health;
use quorate::NodeId;
use quorate::status::Status;
use quorate_resp::commands::exists;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The bits of the tag that the replica keeps for itself.
const FLAGS: u32 = 3;
/// The bit of the digest that is inverted while a revocation is pending.
const REVOKING: u32 = FLAGS + 1;
/// The bit that is inverted while `ACL LOAD` waits. Only this mark makes a peer load a file that
/// hasn't changed, because that undoes its `ACL SETUSER`s, and a revocation can last for days.
const LOADING: u32 = REVOKING << 1;

/// How often a replica looks for a mark.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);
/// How long `ACL LOAD` waits for the peers.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(2_400);
const CONFIRM_INTERVAL: Duration = Duration::from_millis(50);
/// How long it waits for a peer that only lacks some access. By then, the peer has tried its file.
const GRANT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long a new tag gets to appear in the peers' status.
const SPREAD_TIME: Duration = Duration::from_millis(300);

fn has_digest(tag: u32, digest: u32) -> bool {
    (tag ^ digest) & !(FLAGS | REVOKING | LOADING) == 0
}

/// Whether a peer's `tag` asks us to load a file with this `digest`.
fn asks_for(tag: u32, digest: u32, has_changed: bool) -> bool {
    let marks = if has_changed { REVOKING | LOADING } else { LOADING };
    has_digest(tag, digest) && (tag ^ digest) & marks != 0
}

impl Health {
    /// The users' part of the application tag.
    pub(super) fn users_tag(&self) -> u32 {
        let users = &self.checked.users;
        let is_loading = self.loading_until.lock().is_some_and(|until| Instant::now() < until);
        let revoking = if users.is_revoking() { REVOKING } else { 0 };
        (users.digest() & !FLAGS) ^ revoking ^ if is_loading { LOADING } else { 0 }
    }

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
        let differs = |tag| tag != 0 && !has_digest(tag, digest);
        Some(peers.find(|peer| !peer.outdated && differs(peer.app_tag))?.node)
    }
}

impl ReplicaBackend {
    /// Loads the users file whenever a peer has loaded the same one.
    pub(super) async fn follow_users(self) {
        let users = &self.health.checked.users;
        while !self.health.replica.is_stopped() {
            sleep(FOLLOW_INTERVAL).await;
            let (status, own) = (self.health.replica.status(), users.digest());
            let tags = status.peers.iter().filter(|peer| !peer.outdated).map(|peer| peer.app_tag);
            let tags: Vec<_> = tags.filter(|tag| !has_digest(*tag, own)).collect();
            if !tags.is_empty() {
                let users = Arc::clone(users);
                let is_wanted = move |file, has_changed| {
                    tags.iter().any(|tag| asks_for(*tag, file, has_changed))
                };
                let load = super::run_blocking(move || users.load_if(exists, is_wanted));
                if load.await == Some(true) {
                    tracing::info!("loaded the users file, after ACL LOAD on another replica");
                }
            }
            if users.is_revoking() || users.digest() != own {
                self.unconfirmed_members();
            }
        }
    }

    /// Makes the other members load their files, and waits until they have this replica's users.
    ///
    /// # Errors
    /// Returns the members that may grant more than this replica.
    pub(super) async fn await_users(&self) -> Result<(), Vec<NodeId>> {
        if self.other_members(&self.health.replica.status()).is_empty() {
            return Ok(());
        }
        // A peer's users may have changed just before this command.
        sleep(SPREAD_TIME).await;
        let mut members = self.unconfirmed_members();
        if members.is_empty() {
            return Ok(());
        }

        let began = Instant::now();
        while !members.is_empty() && began.elapsed() < CONFIRM_TIMEOUT {
            *self.health.loading_until.lock() = Some(Instant::now() + FOLLOW_INTERVAL);
            sleep(CONFIRM_INTERVAL).await;
            members = self.unconfirmed_members();
            if began.elapsed() >= GRANT_TIMEOUT {
                members.retain(|node| !self.grants_no_more(*node));
            }
        }
        *self.health.loading_until.lock() = None;
        if !members.is_empty() {
            self.health.checked.users.begin_revocation();
        }
        // A peer that still saw the mark would undo the client's next `ACL SETUSER`.
        self.health.examine();
        sleep(SPREAD_TIME).await;
        if members.is_empty() { Ok(()) } else { Err(members) }
    }

    /// Whether `node` last had users that this replica has only added to. That lets you add a user
    /// one host at a time.
    fn grants_no_more(&self, node: NodeId) -> bool {
        let included = self.health.checked.users.included_digests();
        let status = self.health.replica.status();
        let peer = status.peers.iter().find(|peer| peer.node == node);
        peer.is_some_and(|peer| included.iter().any(|digest| has_digest(peer.app_tag, *digest)))
    }

    /// Publishes this replica's digest, and returns the members that don't have the same users. One
    /// that is unreachable counts, because it may have clients, or restart with its old file.
    fn unconfirmed_members(&self) -> Vec<NodeId> {
        let status = self.health.examine();
        let users = &self.health.checked.users;
        let digest = users.digest();
        let mut members = self.other_members(&status);
        members.retain(|node| {
            let peer = status.peers.iter().find(|peer| peer.node == *node && peer.is_connected());
            peer.is_none_or(|peer| !has_digest(peer.app_tag, digest))
        });
        users.confirm_revocation(|current| current == digest && members.is_empty());
        members
    }
}
