//! Contracts are assertions that check the protocol's rules at run time, right where each rule is
//! implemented.
//!
//! [`requires!`](crate::requires) is a precondition, [`ensures!`](crate::ensures) a postcondition,
//! and [`invariant!`](crate::invariant) holds between steps. Each has a tier, a rule in
//! `docs/internals/spec`, a condition and a unique text:
//!
//! ```text
//! requires!(always, A1, ballot > self.promised, "an acceptor promises only upwards");
//! ensures!(checked, A3, self.holds(slot), "an accepted slot is held");
//! let before = old!(self.commit_slot);              // evaluated only if contracts are
//! ```
//!
//! * The `always` tier is for cheap conditions, which are also checked in production. A violation
//!   stops the replica.
//! * The `checked` tier is only active with debug assertions, as in the `dev` profile that the
//!   tests and the simulator use. In other builds, neither the condition nor [`old!`](crate::old)
//!   is evaluated.
//!
//! `cargo xtask rules` verifies that each rule exists, and that tests reach each contract.

use core::sync::atomic::{AtomicU64, Ordering};

/// Whether contracts in the `checked` tier are evaluated.
pub const CHECKED: bool = cfg!(debug_assertions);

/// Capacity for distinct contracts.
const CONTRACTS_MAX: usize = 512;

/// A hash table of contracts. Each entry holds a contract's number and its evaluation count, 32
/// bits each.
static REACHED: [AtomicU64; CONTRACTS_MAX] = [const { AtomicU64::new(0) }; CONTRACTS_MAX];

/// The number that identifies the contract with this text. It is the text's FNV-1a hash, and
/// never 0.
#[must_use]
pub const fn number(text: &str) -> u32 {
    let bytes = text.as_bytes();
    let mut hash: u32 = 0x811c_9dc5;
    let mut index = 0;
    while index < bytes.len() {
        hash = (hash ^ bytes[index] as u32).wrapping_mul(0x0100_0193);
        index += 1;
    }
    if hash == 0 { 1 } else { hash }
}

/// Evaluates a part of the contract `number`, and counts the evaluation.
#[inline]
pub fn evaluate<T>(number: u32, what: impl FnOnce() -> T) -> T {
    if CHECKED {
        count(number);
    }
    what()
}

fn count(number: u32) {
    let mut index = number as usize % CONTRACTS_MAX;
    for _ in 0..CONTRACTS_MAX {
        let held = REACHED[index].load(Ordering::Relaxed);
        if held == 0 {
            let new = u64::from(number) << 32 | 1;
            let free =
                REACHED[index].compare_exchange(0, new, Ordering::Relaxed, Ordering::Relaxed);
            if free.is_ok() {
                return;
            }
            // Another thread took the entry, perhaps for this contract.
            continue;
        }

        if held >> 32 == u64::from(number) {
            if held & 0xffff_ffff < 0xffff_0000 {
                REACHED[index].fetch_add(1, Ordering::Relaxed);
            }
            return;
        }
        index = (index + 1) % CONTRACTS_MAX;
    }
}

/// How often this process has evaluated the contract with this text.
#[must_use]
pub fn evaluations(text: &str) -> u64 {
    let number = u64::from(number(text));
    let held = REACHED.iter().map(|entry| entry.load(Ordering::Relaxed));
    held.filter(|held| held >> 32 == number).map(|held| held & 0xffff_ffff).sum()
}

/// A precondition: see [`contract`](mod@crate::contract).
#[macro_export]
macro_rules! requires {
    (always, $rule:ident, $holds:expr, $text:literal) => {{
        const NUMBER: u32 = $crate::contract::number($text);
        assert!(
            $crate::contract::evaluate(NUMBER, || $holds),
            concat!(
                "bug: internal check failed: ",
                $text,
                " (required by rule ",
                stringify!($rule),
                "); please report it"
            )
        );
    }};
    (checked, $rule:ident, $holds:expr, $text:literal) => {
        if $crate::contract::CHECKED {
            const NUMBER: u32 = $crate::contract::number($text);
            assert!(
                $crate::contract::evaluate(NUMBER, || $holds),
                concat!(
                    "bug: internal check failed: ",
                    $text,
                    " (required by rule ",
                    stringify!($rule),
                    "); please report it"
                )
            );
        }
    };
}

/// A postcondition: see [`contract`](mod@crate::contract).
#[macro_export]
macro_rules! ensures {
    (always, $rule:ident, $holds:expr, $text:literal) => {{
        const NUMBER: u32 = $crate::contract::number($text);
        assert!(
            $crate::contract::evaluate(NUMBER, || $holds),
            concat!(
                "bug: internal check failed: ",
                $text,
                " (ensured by rule ",
                stringify!($rule),
                "); please report it"
            )
        );
    }};
    (checked, $rule:ident, $holds:expr, $text:literal) => {
        if $crate::contract::CHECKED {
            const NUMBER: u32 = $crate::contract::number($text);
            assert!(
                $crate::contract::evaluate(NUMBER, || $holds),
                concat!(
                    "bug: internal check failed: ",
                    $text,
                    " (ensured by rule ",
                    stringify!($rule),
                    "); please report it"
                )
            );
        }
    };
}

/// An invariant: see [`contract`](mod@crate::contract).
#[macro_export]
macro_rules! invariant {
    (checked, $rule:ident, $holds:expr, $text:literal) => {
        if $crate::contract::CHECKED {
            const NUMBER: u32 = $crate::contract::number($text);
            assert!(
                $crate::contract::evaluate(NUMBER, || $holds),
                concat!(
                    "bug: internal check failed: ",
                    $text,
                    " (an invariant of rule ",
                    stringify!($rule),
                    "); please report it"
                )
            );
        }
    };
}

/// Captures a value before a step, for use in its postcondition. Yields `None` if contracts are not
/// checked.
#[macro_export]
macro_rules! old {
    ($what:expr) => {
        $crate::contract::CHECKED.then(|| {
            const NUMBER: u32 = $crate::contract::number("old");
            $crate::contract::evaluate(NUMBER, || $what)
        })
    };
}
