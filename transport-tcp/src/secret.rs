//! Authenticates peers with a shared secret.
//!
//! The two ends exchange greetings, and then start TLS with a [throwaway key](crate::throwaway)
//! unless they already use certificates. Each end proves that it knows the secret by sending a MAC
//! (HMAC-SHA-256, RFC 2104) over the TLS session's channel binding and both greetings. A proof is
//! therefore worthless on any other connection, and an observer never sees one. The dialer sends
//! its proof first. Otherwise anyone who can reach the port could obtain a MAC and use it to guess
//! the secret offline.
//!
//! A replica can have several secrets, and two replicas connect if they have one in common. The
//! dialer tries its next secret after each failure, and the listener answers with whichever one the
//! dialer used. This lets you rotate the secret one replica at a time: first add the new secret
//! everywhere, then remove the old one.

use crate::wire::{NO_PROOF, PROOF_BYTES};
use hmac::{Hmac, KeyInit, Mac};
use rustix::rand::{GetRandomFlags, getrandom};
use sha2::Sha256;
use std::{fmt, io};

/// A shared secret that replicas use to authenticate each other, or their clients. It also
/// encrypts their connections, with TLS 1.3.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret {
    /// All of these are accepted. When dialing, a replica tries them in order until the peer
    /// accepts one.
    keys: Vec<Vec<u8>>,
}

impl<T: Into<Vec<u8>>> From<T> for Secret {
    fn from(bytes: T) -> Self {
        Self::new(bytes)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Secret")
    }
}

/// The end of a connection that sends a proof.
#[derive(Clone, Copy, Debug)]
pub(crate) enum End {
    Dialer = 1,
    Listener = 2,
}

/// Used instead of an [`End`] in the MACs that [`Secret::sign`] computes.
const OTHER_PROTOCOL: u8 = 3;

/// Sent instead of the listener's proof, to say that it has a secret and wants the dialer's proof
/// first.
pub(crate) const PROOF_REQUESTED: [u8; PROOF_BYTES] = [0xff; PROOF_BYTES];

/// Returns an unpredictable number from getrandom(2).
///
/// # Errors
/// Fails if the kernel doesn't provide that system call.
pub fn nonce() -> io::Result<u64> {
    let mut bytes = [0; 8];
    // getrandom never returns a short read for requests of up to 256 bytes.
    rustix::io::retry_on_intr(|| getrandom(&mut bytes, GetRandomFlags::empty()))?;
    Ok(u64::from_le_bytes(bytes))
}

impl Secret {
    /// The minimum length of a secret, in bytes.
    pub const BYTES_MIN: usize = 16;

    /// Returns `true` if the secret has at least [`Secret::BYTES_MIN`] bytes.
    #[must_use]
    pub fn is_long_enough(&self) -> bool {
        self.keys.iter().all(|key| key.len() >= Self::BYTES_MIN)
    }

    /// Returns a secret that accepts `other` as well.
    ///
    /// To rotate a secret without downtime, restart each replica with `old.or(new)`, and then
    /// restart each one again with `new`. A remote client only ever uses its first secret.
    #[must_use]
    pub fn or(mut self, other: impl Into<Self>) -> Self {
        self.keys.extend(other.into().keys);
        self
    }

    /// Returns each of the secrets that [`Secret::or`] has combined, in order.
    pub fn alternatives(&self) -> impl Iterator<Item = Self> {
        self.keys.iter().cloned().map(Self::new)
    }

    /// Returns `true` if `self` and `other` have a secret in common.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        self.keys.iter().any(|key| other.keys.contains(key))
    }

    /// Computes a MAC over `message`, for other protocols that use the same secret. The result is
    /// never valid in the handshake between replicas.
    #[must_use]
    pub fn sign(&self, message: &[u8]) -> [u8; 32] {
        begin(&self.keys[0], OTHER_PROTOCOL).chain_update(message).finalize().into_bytes().into()
    }

    /// Verifies a MAC from [`Secret::sign`], and returns whichever of the accepted secrets produced
    /// it. Rejecting a wrong MAC takes constant time.
    #[must_use]
    pub fn signer(&self, message: &[u8], code: &[u8]) -> Option<Self> {
        let verifies = |key: &&Vec<u8>| {
            begin(key, OTHER_PROTOCOL).chain_update(message).verify_slice(code).is_ok()
        };
        self.keys.iter().find(verifies).cloned().map(Self::new)
    }

    /// Creates a secret from arbitrary bytes, at least 16 of which should be random.
    #[must_use]
    pub fn new(bytes: impl Into<Vec<u8>>) -> Self {
        Self { keys: vec![bytes.into()] }
    }

    /// Computes one end's proof. `key` is the index of the secret to use, and wraps around.
    pub(crate) fn proof(&self, key: usize, end: End, transcript: &[u8]) -> [u8; PROOF_BYTES] {
        let key = &self.keys[key % self.keys.len()];
        let code = begin(key, end as u8).chain_update(transcript).finalize().into_bytes();
        let mut proof = NO_PROOF;
        proof.copy_from_slice(&code[..PROOF_BYTES]);
        proof
    }

    /// Returns the index of the secret that the other end's proof matches, if any. Rejecting a
    /// wrong proof takes constant time.
    pub(crate) fn proved_key(
        &self,
        proof: &[u8; PROOF_BYTES],
        end: End,
        transcript: &[u8],
    ) -> Option<usize> {
        self.keys.iter().position(|key| {
            begin(key, end as u8).chain_update(transcript).verify_truncated_left(proof).is_ok()
        })
    }
}

/// Starts a MAC whose first byte provides domain separation.
fn begin(key: &[u8], purpose: u8) -> Hmac<Sha256> {
    #[expect(clippy::expect_used, reason = "HMAC has no invalid key length")]
    Hmac::<Sha256>::new_from_slice(key).expect("any length").chain_update([purpose])
}
