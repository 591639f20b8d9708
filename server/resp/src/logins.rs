//! Slows the guessing of passwords.
//!
//! Each failed login delays the further ones from its IP address, so opening more connections does
//! not raise the rate of guesses. `session/login.rs` applies the delay to the reply.

use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// A connection is closed after this many failed logins.
pub(crate) const FAILURES_MAX: u8 = 5;
/// What each failed login adds to the delay of its address.
const PENALTY: Duration = Duration::from_millis(50);
/// From this delay on, logins are refused without a look at the password. Otherwise each further
/// connection would add to the rate of guesses.
const DELAY_MAX: Duration = Duration::from_secs(1);
/// Addresses share this many entries, so that their number costs no memory.
const ENTRIES: usize = 1024;

/// Until when logins from an address are delayed.
///
/// The delay applies to the right password, too. Otherwise a guesser would not have to wait for it:
/// any reply that does not come at once would mean that the guess was wrong.
#[derive(Debug)]
pub(crate) struct Penalties {
    hasher: RandomState,
    until: Mutex<Vec<Instant>>,
}

impl Default for Penalties {
    fn default() -> Self {
        Self { hasher: RandomState::new(), until: Mutex::new(vec![Instant::now(); ENTRIES]) }
    }
}

impl Penalties {
    /// Runs `check` for a login, unless its address has too many failures. Returns the result,
    /// and how long the reply has to wait.
    pub(crate) fn attempt<T>(
        &self,
        address: Option<IpAddr>,
        check: impl FnOnce() -> Option<T>,
    ) -> (Result<T, Denied>, Duration) {
        let mut entries = self.until.lock().unwrap_or_else(PoisonError::into_inner);
        let until = &mut entries[self.hasher.hash_one(address) as usize % ENTRIES];
        let now = Instant::now();
        if *until >= now + DELAY_MAX {
            return (Err(Denied::TooManyFailures), DELAY_MAX);
        }
        let login = check().ok_or(Denied::WrongPassword);
        if login.is_err() {
            *until = now.max(*until) + PENALTY;
        }
        (login, until.saturating_duration_since(now))
    }
}

/// Why a login failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Denied {
    WrongPassword,
    TooManyFailures,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_connections_of_an_address_guess_no_faster_than_one() {
        let penalties = Penalties::default();
        assert_eq!(penalties.attempt(None, || Some(())), (Ok(()), Duration::ZERO));
        let guesses = (0..1_000).map(|_| penalties.attempt(None, || None::<()>).0);
        let checked = guesses.filter(|result| *result == Err(Denied::WrongPassword)).count();
        assert!((20..500).contains(&checked), "{checked}");
    }
}
