//! Authentication of peers with a shared secret.
//!
//! Both ends of a connection prove that they have the secret, with a code (HMAC-SHA-256, RFC 2104)
//! over both greetings. These contain a random number from the kernel of each end, so that a
//! recorded proof is useless. The dialing end proves first: a proof would let anything that reaches
//! the port test guesses of the secret offline. What follows is neither encrypted nor
//! authenticated.
//!
//! An end may have several secrets, and two ends connect if they have one in common: the dialing
//! end tries its next secret after each failure, and the listening end answers with the one that
//! was proved. So a cluster can change its secret one replica at a time: all get the new one
//! beside the old one, and then all drop the old one.

use crate::wire::{Hello, NO_PROOF, PROOF_BYTES};
use hmac::{Hmac, KeyInit, Mac};
use rustix::rand::{GetRandomFlags, getrandom};
use sha2::Sha256;
use std::{fmt, io};

/// A secret that all replicas of a cluster share, or that they share with their clients.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret {
    /// Each one is accepted. A replica proves them in this order, until the peer accepts one.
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

/// In place of an [`End`], in the codes of [`Secret::sign`].
const OTHER_PROTOCOL: u8 = 3;

/// In place of the listener's proof: it has a secret, and waits for the proof of the other end.
pub(crate) const PROOF_REQUESTED: [u8; PROOF_BYTES] = [0xff; PROOF_BYTES];

/// A number that cannot be predicted, from getrandom(2).
///
/// # Errors
/// The kernel has no such call.
pub fn nonce() -> io::Result<u64> {
    let mut bytes = [0; 8];
    // A request of up to 256 bytes is never answered in part.
    rustix::io::retry_on_intr(|| getrandom(&mut bytes, GetRandomFlags::empty()))?;
    Ok(u64::from_le_bytes(bytes))
}

impl Secret {
    /// Length of the shortest secret that a replica accepts.
    pub const BYTES_MIN: usize = 16;

    /// Whether it has at least [`Secret::BYTES_MIN`] bytes.
    #[must_use]
    pub fn is_long_enough(&self) -> bool {
        self.keys.iter().all(|key| key.len() >= Self::BYTES_MIN)
    }

    /// This secret, at an end that also accepts `other`. To change a secret without an outage,
    /// restart each replica with `old.or(new)`, and then each with `new`. A client proves only
    /// its first secret.
    #[must_use]
    pub fn or(mut self, other: impl Into<Self>) -> Self {
        self.keys.extend(other.into().keys);
        self
    }

    /// Whether both accept a common secret.
    #[must_use]
    #[doc(hidden)]
    pub fn overlaps(&self, other: &Self) -> bool {
        self.keys.iter().any(|key| other.keys.contains(key))
    }

    /// A code over `message`, for other protocols with the same secret. It is no valid proof
    /// between replicas.
    #[must_use]
    #[doc(hidden)]
    pub fn sign(&self, message: &[u8]) -> [u8; 32] {
        begin(&self.keys[0], OTHER_PROTOCOL).chain_update(message).finalize().into_bytes().into()
    }

    /// The accepted secret with which `code` is that of [`Secret::sign`], if there is one. Takes
    /// the same time for each wrong code.
    #[must_use]
    #[doc(hidden)]
    pub fn signer(&self, message: &[u8], code: &[u8]) -> Option<Self> {
        let verifies = |key: &&Vec<u8>| {
            begin(key, OTHER_PROTOCOL).chain_update(message).verify_slice(code).is_ok()
        };
        self.keys.iter().find(verifies).cloned().map(Self::new)
    }

    /// Any bytes, of which at least 16 should be random.
    #[must_use]
    pub fn new(bytes: impl Into<Vec<u8>>) -> Self {
        Self { keys: vec![bytes.into()] }
    }

    /// The proof of one end, for the greetings of both. `key` selects one of the secrets, and
    /// wraps around.
    pub(crate) fn proof(
        &self,
        key: usize,
        end: End,
        dialer: &Hello,
        listener: &Hello,
    ) -> [u8; PROOF_BYTES] {
        let key = &self.keys[key % self.keys.len()];
        let code = code(key, end, dialer, listener).finalize().into_bytes();
        let mut proof = NO_PROOF;
        proof.copy_from_slice(&code[..PROOF_BYTES]);
        proof
    }

    /// The index of the secret that the other end has proved, if any. Takes the same time for each
    /// wrong proof.
    pub(crate) fn proved_key(
        &self,
        proof: &[u8; PROOF_BYTES],
        end: End,
        dialer: &Hello,
        listener: &Hello,
    ) -> Option<usize> {
        let verifies = |code: Hmac<Sha256>| code.verify_truncated_left(proof).is_ok();
        self.keys.iter().map(|key| code(key, end, dialer, listener)).position(verifies)
    }
}

fn code(key: &[u8], end: End, dialer: &Hello, listener: &Hello) -> Hmac<Sha256> {
    let mut code = begin(key, end as u8);
    for hello in [dialer, listener] {
        code.update(&Hello { proof: NO_PROOF, address_bytes: 0, ..*hello }.encode());
    }
    code
}

/// A code whose first byte separates its uses.
fn begin(key: &[u8], purpose: u8) -> Hmac<Sha256> {
    #[expect(clippy::expect_used, reason = "HMAC has no invalid key length")]
    Hmac::<Sha256>::new_from_slice(key).expect("any length").chain_update([purpose])
}
