//! Tests the checker against a brute-force oracle, and on histories with known violations.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod oracle;
mod violations;
