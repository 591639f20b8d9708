//! Lua scripts: `EVAL`, `EVALSHA` and `SCRIPT`.
//!
//! A script is forwarded to the leader like any other write. The leader's `Runner` executes it in a
//! child process before it is committed, and only the script's writes and its reply go into the
//! log. Other replicas never run the script, and it is not run again after a restart. A script that
//! changes nothing usually skips the log, and runs as a read on the client's replica. See
//! `docs/internals/design.md` for the reasons.

mod forecast;
#[cfg(feature = "scripts")]
mod runner;

use crate::commands::Form;
use crate::wire::errors::{ErrorText, NOT_AN_INTEGER};
pub(crate) use forecast::Forecast;
use quorate_store::{Args, Command, Items, Script, parse_integer};
#[cfg(feature = "scripts")]
pub use runner::{Runner, serve_scripts};
use sha1::{Digest, Sha1};

/// The maximum size of a script's source code.
const SOURCE_BYTES_MAX: usize = 256 << 10;
/// The length of a SHA-1 in hexadecimal digits.
const SHA_BYTES: usize = 40;
const NO_SCRIPT: &str = "NOSCRIPT No matching script. Please use EVAL.";

fn sha_of(source: &[u8]) -> String {
    hex::encode(Sha1::digest(source))
}

fn check_length(source: &[u8]) -> Result<(), ErrorText> {
    match source.len() <= SOURCE_BYTES_MAX {
        true => Ok(()),
        false => {
            Err("ERR the script is longer than the limit of 256 KiB. Pass data in ARGV instead of \
             embedding it in the script"
                .into())
        }
    }
}

/// Parses `EVAL` and its variants. The command borrows the SHA-1, `user` and `peer` from `buffer`.
/// The leader needs `user` and `peer` to authorize and audit the commands that the script calls.
pub(crate) fn parse_call<'a>(
    form: Form,
    args: Args<'a>,
    user: &str,
    peer: &str,
    buffer: &'a mut Vec<u8>,
) -> Result<Command<'a>, ErrorText> {
    let key_count = parse_integer(args.at(2)).ok_or(NOT_AN_INTEGER)?;
    let key_count = u64::try_from(key_count).map_err(|_| "ERR Number of keys can't be negative")?;
    if key_count > args.len() as u64 - 3 {
        return Err("ERR Number of keys can't be greater than number of args".into());
    }

    let source = (!form.by_sha).then(|| args.at(1));
    *buffer = Vec::with_capacity(SHA_BYTES + user.len() + peer.len());
    match source {
        Some(source) => buffer.extend(check_length(source).map(|()| sha_of(source))?.bytes()),
        None if args.at(1).len() == SHA_BYTES => {
            buffer.extend(args.at(1).iter().map(u8::to_ascii_lowercase));
        }
        None => return Err(NO_SCRIPT.into()),
    }
    buffer.extend_from_slice(user.as_bytes());
    buffer.extend_from_slice(peer.as_bytes());
    let (sha, caller) = buffer.split_at(SHA_BYTES);
    let (user, peer) = caller.split_at(user.len());
    let is_read_only = form.is_read_only;
    let arguments = Items::Args(args.from(3));
    Ok(Command::Eval(Script {
        sha,
        source,
        user,
        peer,
        is_read_only,
        only_loads: false,
        key_count,
        arguments,
    }))
}

/// Parses `SCRIPT LOAD`. The leader checks that the script compiles.
pub(crate) fn parse_load<'a>(
    args: Args<'a>,
    buffer: &'a mut Vec<u8>,
) -> Result<Command<'a>, ErrorText> {
    let source = args.at(2);
    check_length(source)?;
    *buffer = sha_of(source).into();
    Ok(Command::Eval(Script {
        sha: buffer,
        source: Some(source),
        user: b"",
        peer: b"",
        is_read_only: true,
        only_loads: true,
        key_count: 0,
        arguments: Items::Args(args.from(3)),
    }))
}
