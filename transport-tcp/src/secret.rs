//! Authentication of peers with a shared secret.
//!
//! Both ends of a connection prove that they have the secret, with a code (HMAC-SHA-256, RFC 2104)
//! over both greetings. These contain a random number from the kernel of each end, so that a
//! recorded proof is useless. The dialing end proves first: a proof would let anything that reaches
//! the port test guesses of the secret offline. What follows is neither encrypted nor
//! authenticated.

use crate::wire::{Hello, NO_PROOF, PROOF_BYTES};
use hmac::{Hmac, KeyInit, Mac};
use rustix::rand::{GetRandomFlags, getrandom};
use sha2::Sha256;
use std::{fmt, io};

/// A secret that all replicas of a cluster share.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(Vec<u8>);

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
        self.0.len() >= Self::BYTES_MIN
    }

    /// A code over `message`, for other protocols with the same secret. It is no valid proof
    /// between replicas.
    #[must_use]
    #[doc(hidden)]
    pub fn sign(&self, message: &[u8]) -> [u8; 32] {
        self.begin(OTHER_PROTOCOL).chain_update(message).finalize().into_bytes().into()
    }

    /// Whether `code` is that of [`Secret::sign`]. Takes the same time for each wrong one.
    #[must_use]
    #[doc(hidden)]
    pub fn verifies(&self, message: &[u8], code: &[u8]) -> bool {
        self.begin(OTHER_PROTOCOL).chain_update(message).verify_slice(code).is_ok()
    }

    /// Any bytes, of which at least 16 should be random.
    #[must_use]
    pub fn new(bytes: impl Into<Vec<u8>>) -> Self {
        Self(bytes.into())
    }

    /// The proof of one end, for the greetings of both.
    pub(crate) fn proof(&self, end: End, dialer: &Hello, listener: &Hello) -> [u8; PROOF_BYTES] {
        let code = self.code(end, dialer, listener).finalize().into_bytes();
        let mut proof = NO_PROOF;
        proof.copy_from_slice(&code[..PROOF_BYTES]);
        proof
    }

    /// Whether the other end sent a correct proof. Takes the same time for each wrong one.
    pub(crate) fn accepts(
        &self,
        proof: &[u8; PROOF_BYTES],
        end: End,
        dialer: &Hello,
        listener: &Hello,
    ) -> bool {
        self.code(end, dialer, listener).verify_truncated_left(proof).is_ok()
    }

    fn code(&self, end: End, dialer: &Hello, listener: &Hello) -> Hmac<Sha256> {
        let mut code = self.begin(end as u8);
        for hello in [dialer, listener] {
            code.update(&Hello { proof: NO_PROOF, address_bytes: 0, ..*hello }.encode());
        }
        code
    }

    /// A code whose first byte separates its uses.
    fn begin(&self, purpose: u8) -> Hmac<Sha256> {
        #[expect(clippy::expect_used, reason = "HMAC has no invalid key length")]
        Hmac::<Sha256>::new_from_slice(&self.0).expect("any length").chain_update([purpose])
    }
}
