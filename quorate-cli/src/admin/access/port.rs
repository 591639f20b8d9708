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

pub(crate) fn runtime() -> io::Result<Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

/// The replica works on `request` for up to `timeout`, and we wait for up to `patience`. During a
/// rotation, it may have only one of our secrets, so we try each.
pub(super) fn call(
    runtime: &Runtime,
    address: &str,
    secret: &Secret,
    request: &Request,
    timeout: Duration,
    patience: Duration,
) -> Result<Result<Reply, Error>, AdminError> {
    let mut refusal = String::new();
    for secret in secret.alternatives() {
        match call_once(runtime, address, &secret, request, timeout, patience) {
            Err(AdminError::Denied(reason)) => refusal = reason,
            outcome => return outcome,
        }
    }
    Err(AdminError::Denied(refusal))
}

fn call_once(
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
        ErrorKind::PermissionDenied => AdminError::Denied(error.to_string()),
        ErrorKind::InvalidData => AdminError::unexpected(escape(&error.to_string())),
        ErrorKind::UnexpectedEof => AdminError::Io(io::Error::other(error)),
        _ => AdminError::Io(error),
    })
}

pub(super) fn backup(
    address: &str,
    secret: &Secret,
    request: &Request,
) -> Result<BackupParts, AdminError> {
    let runtime = runtime()?;
    let outcome = call(&runtime, address, secret, request, Duration::MAX, BACKUP_TIMEOUT)?;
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

#[cfg(test)]
mod tests {
    use super::*;
    use quorate::options::StorageBackend;
    use quorate_rig::machines::Counter;

    #[test]
    fn either_secret_opens_the_port() {
        let (old, new) = ("the old admin secret", "the new admin secret");
        let builder = quorate::Replica::builder(1).member(1, "127.0.0.1:0");
        let builder = builder.storage_backend(StorageBackend::Memory).admin("127.0.0.1:0", old);
        let replica = builder.start(Counter::default()).unwrap();
        let (address, time) = (replica.admin_address().unwrap().to_string(), BACKUP_TIMEOUT);
        let ask =
            |secret| call(&runtime().unwrap(), &address, &secret, &Request::Status, time, time);

        ask(Secret::new(new).or(old)).unwrap().unwrap();
        ask(Secret::new(old).or(new)).unwrap().unwrap();
        assert!(matches!(ask(Secret::new(new)), Err(AdminError::Denied(_))));
    }
}
