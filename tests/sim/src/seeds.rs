//! Parses seed ranges from the command line.

#[allow(clippy::disallowed_types, reason = "it only chooses the runs")]
fn clock_seed() -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    since.unwrap_or_default().as_nanos() as u64 / 1_000 % 1_000_000_000_000
}

/// Parses `A..B`, or `fresh:N` for N seeds that no earlier search has run.
///
/// # Errors
/// If `text` has neither form. The error describes the expected syntax.
pub fn parse_seeds(text: &str) -> Result<std::ops::Range<u64>, InvalidSeeds> {
    let bad = || InvalidSeeds(text.into());
    if let Some(count) = text.strip_prefix("fresh:") {
        let start = clock_seed();
        return Ok(start..start + count.parse::<u64>().map_err(|_| bad())?);
    }
    let (from, to) = text.split_once("..").ok_or_else(bad)?;
    let from: u64 = from.parse().map_err(|_| bad())?;
    let to = to.parse().map_err(|_| bad())?;
    if from < to { Ok(from..to) } else { Err(bad()) }
}

/// The error of [`parse_seeds`].
#[derive(Debug, thiserror::Error)]
#[error("'{0}' is not a range of seeds; use A..B or fresh:N")]
pub struct InvalidSeeds(String);
