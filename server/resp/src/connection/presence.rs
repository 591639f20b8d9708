//! Keeps a write from taking effect after its client has left for another replica (rule S18).
//!
//! The Redis protocol has no deadlines, so a request that sat in a socket looks as if it had just
//! been sent. The only sign that its client has given up is the EOF behind it. On a healthy replica
//! we can't act on that, because `nc` half-closes and still expects its replies. But once the
//! replica has been [absent](Absences), each older connection must show that it is still open
//! before its next write. That holds however much later the write arrives, since the client's
//! kernel keeps retransmitting after the client has gone.
//!
//! This only works for a request that has just arrived, which shows that an EOF would get through
//! too. The EOF behind an older request may be waiting for its own retransmission. If the cluster
//! has moved on since we read the request, we therefore close the connection, as Sentinel does.

use super::duplex::Duplex;
use crate::backend::Backend;
use crate::memory::Account;
use quorate::front_end::Absences;
use std::io;
use std::pin::pin;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::sleep;

/// How long to wait for an EOF. It follows a retransmitted request within one round trip.
const EOF_WAIT: Duration = Duration::from_millis(200);
/// More than the socket buffers of both hosts can hold with Linux's defaults. A client that sends
/// this much is still running.
const BACKLOG_BYTES_MAX: usize = 12 << 20;

/// What a connection knows about its client, as counts of the replica's absences.
#[derive(Clone, Copy, Debug)]
pub(super) struct Presence {
    /// The absences after which the client was still there.
    confirmed: u32,
    /// The absences that ended before the oldest waiting request was sent.
    heard: u32,
}

impl Presence {
    /// For a connection that was accepted after these `absences`.
    pub(super) fn new(absences: Absences) -> Self {
        Self { confirmed: absences.settled, heard: absences.count }
    }

    /// Called when input arrives on a connection that had no request left to serve. Just after an
    /// absence, that input may have been waiting in the socket.
    #[inline]
    pub(super) fn on_new_request(&mut self, absences: Absences) {
        self.heard = self.heard.max(absences.settled);
    }

    /// Whether the client may have given up during an absence.
    #[inline]
    pub(super) fn is_in_doubt(self, absences: Absences) -> bool {
        absences.count != self.confirmed || absences.missed > self.heard
    }

    /// Reads ahead until the client is no longer in doubt. Cancel safe.
    ///
    /// # Errors
    /// Fails if the client has left, or if we cannot find out.
    pub(super) async fn confirm<S>(
        &mut self,
        io: &mut Duplex<S>,
        account: &mut Account,
        backend: &impl Backend,
    ) -> io::Result<()>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        loop {
            let absences = backend.absences();
            if !self.is_in_doubt(absences) {
                return Ok(());
            }
            if absences.missed > self.heard {
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
            expect_no_eof(io, account).await?;
            self.confirmed = absences.count;
        }
    }
}

async fn expect_no_eof<S>(io: &mut Duplex<S>, account: &mut Account) -> io::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let mut waited = pin!(sleep(EOF_WAIT));
    while !io.has_ended {
        let (before, wanted) = (io.input.len(), io.next_read_bytes());
        if before >= BACKLOG_BYTES_MAX {
            return Ok(());
        }
        tokio::select! {
            biased;
            read = io.read(wanted) => read?,
            () = &mut waited => return Ok(()),
        }
        account.add(io.input.len() - before);
        if io.has_more_input && !account.may_buffer(io.input.held_bytes() + wanted) {
            return Err(io::ErrorKind::OutOfMemory.into());
        }
    }
    Err(io::ErrorKind::UnexpectedEof.into())
}
