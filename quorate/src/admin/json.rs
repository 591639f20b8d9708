//! The JSON forms of a report and of an outcome, for offering admin requests in another protocol.
//!
//! The code that serde derives for a status is large. These functions compile it once, whereas
//! calling `serde_json` yourself compiles it again in your crate.

use super::{Error, Reply};
use crate::status::Report;
use std::io;

/// Encodes a report.
///
/// # Errors
/// If a part of it has no JSON form.
pub fn encode_report(report: &Report) -> io::Result<Vec<u8>> {
    Ok(serde_json::to_vec(report)?)
}

/// The inverse of [`encode_report`].
///
/// # Errors
/// If `json` is not a report.
pub fn decode_report(json: &[u8]) -> io::Result<Report> {
    Ok(serde_json::from_slice(json)?)
}

/// Encodes the outcome of a request.
///
/// # Errors
/// If it is a [`Reply::Backup`], which is a stream.
pub fn encode_outcome(outcome: &Result<Reply, Error>) -> io::Result<Vec<u8>> {
    Ok(serde_json::to_vec(outcome)?)
}

/// The inverse of [`encode_outcome`].
///
/// # Errors
/// If `json` is not an outcome.
pub fn decode_outcome(json: &[u8]) -> io::Result<Result<Reply, Error>> {
    Ok(serde_json::from_slice(json)?)
}
