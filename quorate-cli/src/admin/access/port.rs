//! Sends requests to a replica's admin port.

use super::{BACKUP_TIMEOUT, BackupParts, dial, failed, unexpected};
use crate::admin::AdminError;
use crate::admin::error::TIMED_OUT;
use crate::output::escape;
use quorate::Secret;
use quorate::admin::{self, Error, Reply, Request};
use std::io::{self, ErrorKind};
use std::time::Duration;
use tokio::runtime::Runtime;

pub(super) fn runtime() -> io::Result<Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

/// The replica works on `request` for up to `timeout`, and we wait for up to `patience`.
pub(super) fn call(
    runtime: &Runtime,
    address: &str,
    secret: &Secret,
    request: &Request,
    timeout: Duration,
    patience: Duration,
) -> Result<Result<Reply, Error>, AdminError> {
    let stream = dial(address)?;
    stream.set_nodelay(true)?;
    stream.set_nonblocking(true)?;
    let outcome = runtime.block_on(async {
        let call = admin::call(tokio::net::TcpStream::from_std(stream)?, secret, request, timeout);
        tokio::time::timeout(patience, call).await?
    });
    outcome.map_err(|error| match error.kind() {
        ErrorKind::TimedOut => AdminError::NoReply(TIMED_OUT.into()),
        ErrorKind::PermissionDenied => AdminError::Secret(error.to_string()),
        ErrorKind::InvalidData => AdminError::Reply(escape(&error.to_string())),
        ErrorKind::UnexpectedEof => AdminError::Io(io::Error::other(error)),
        _ => AdminError::Io(error),
    })
}

pub(super) fn backup(address: &str, secret: &Secret) -> Result<BackupParts, AdminError> {
    let runtime = runtime()?;
    let outcome = call(&runtime, address, secret, &Request::Backup, Duration::MAX, BACKUP_TIMEOUT)?;
    let mut backup = match outcome.map_err(failed)? {
        Reply::Backup(backup) => backup,
        other => return Err(unexpected(&other)),
    };
    let mut next = move || {
        let part =
            runtime.block_on(async { tokio::time::timeout(BACKUP_TIMEOUT, backup.next()).await });
        part.map_err(|_| io::Error::other(TIMED_OUT))?
            .map_err(|error| io::Error::other(failed(error)))
    };
    Ok(Box::new(std::iter::from_fn(move || next().transpose())))
}
