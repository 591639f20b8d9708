//! `WAIT` and `WAITAOF`, which wait until enough replicas have stored the connection's writes.
//!
//! Both count the same replicas, because a replica only reports what is durable in its log.

use crate::backend::Backend;
use crate::wire::errors::{ErrorText, NOT_AN_INTEGER};
use crate::wire::writer::Writer;
use quorate::status::Copies;
use quorate_store::{Args, parse_integer};
use std::time::Duration;
use tokio::time::timeout;

/// How long to wait for the replica to count the copies. If it hangs, none are known.
const COUNT_TIMEOUT: Duration = Duration::from_millis(100);
const NOT_DURABLE: &str = "ERR WAITAOF cannot be used when numlocal is set but the log is not on a \
                           durable medium. Choose another storage_backend, or pass 0";

/// A parsed command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Wait {
    pub(crate) wanted: Copies,
    /// `None` to wait forever.
    pub(crate) timeout: Option<Duration>,
    is_aof: bool,
    /// Whether any copy counts. For `WAITAOF`, none does unless logs survive a power failure.
    can_count: bool,
}

impl Wait {
    /// Parses `WAIT replicas timeout`, or `WAITAOF local replicas timeout`.
    pub(crate) fn parse(args: Args<'_>, backend: &impl Backend) -> Result<Self, ErrorText> {
        let is_aof = args.len() == 4;
        let can_count = !is_aof || backend.is_durable();
        let own = match is_aof.then(|| parse_integer(args.at(1))) {
            None | Some(Some(0)) => false,
            Some(Some(1)) => true,
            Some(Some(_)) => Err("ERR value is out of range, value must between 0 and 1")?,
            Some(None) => Err(NOT_AN_INTEGER)?,
        };
        let others = match parse_integer(args.at(args.len() - 2)) {
            None | Some(..0) if is_aof => Err("ERR value is out of range, must be positive")?,
            count => usize::try_from(count.ok_or(NOT_AN_INTEGER)?).unwrap_or(0),
        };
        let timeout_ms = parse_integer(args.at(args.len() - 1));
        let timeout_ms = timeout_ms.ok_or("ERR timeout is not an integer or out of range")?;
        let timeout_ms = u64::try_from(timeout_ms).map_err(|_| "ERR timeout is negative")?;
        if own && !can_count {
            return Err(NOT_DURABLE.into());
        }
        let timeout = (timeout_ms > 0).then(|| Duration::from_millis(timeout_ms));
        Ok(Self { wanted: Copies { own, others }, timeout, is_aof, can_count })
    }

    /// Resolves once the wanted replicas have stored `slot`.
    pub(crate) async fn until_stored(self, slot: u64, backend: impl Backend) -> Copies {
        match self.can_count {
            true => backend.copies(slot, self.wanted).await,
            false if self.wanted == Copies::default() => self.wanted,
            false => std::future::pending().await,
        }
    }

    /// The replicas that have stored `slot` by now.
    pub(crate) async fn count(self, slot: u64, backend: impl Backend) -> Copies {
        let counted = Self { wanted: Copies::default(), ..self }.until_stored(slot, backend);
        timeout(COUNT_TIMEOUT, counted).await.unwrap_or_default()
    }

    pub(crate) fn reply(self, copies: Copies, writer: &mut Writer<'_>) {
        if self.is_aof {
            writer.array(2);
            writer.int(copies.own.into());
        }
        writer.int(copies.others as i64);
    }
}
