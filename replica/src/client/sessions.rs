//! Requests that look at the table of sessions, or end one of them.

use crate::client::group::RemoteGroup;
use crate::client::handle::Handle;
use crate::client::operations::Operation;
use crate::client::outcome::Failure;
use crate::client::pending::{Pending, ReplySender};
use crate::client::port_client::{Letter, PortClient, PortReply};
use bytes::{BufMut, Bytes, BytesMut};
use quorate_consensus::Slot;
use quorate_consensus::batch::EndSession;
use quorate_consensus::session::{OpenSession, SessionTable};
use std::sync::Arc;
use std::task::Wake;
use tokio::sync::Notify;

/// The most sessions in one answer to [`Handle::sessions`].
const PAGE_SESSIONS: usize = 1_000;

/// A request that is answered from this replica's table, once no task has it.
#[derive(Debug)]
pub(crate) enum TableRead {
    List { after: String, reply: ReplySender<Vec<OpenSession>> },
    Check { sessions: Bytes, reply: PortReply },
}

impl TableRead {
    pub(crate) fn answer(self, table: &SessionTable, slot: Slot) {
        match self {
            Self::List { after, reply } => {
                let _ = reply.send(Ok(table.list_named(&after).take(PAGE_SESSIONS).collect()));
            }
            Self::Check { sessions, reply } => {
                let numbers = sessions.as_chunks().0.iter().map(|it| u64::from_le_bytes(*it));
                reply.send_replies(slot, list_closed(numbers, table).into());
            }
        }
    }

    pub(crate) fn fail(self, failure: Failure) {
        match self {
            Self::List { reply, .. } => drop(reply.send(Err(failure))),
            Self::Check { reply, .. } => reply.send(Err(failure)),
        }
    }
}

/// Encodes those of `sessions` that are not open: each as a u64, and the code of the reason or 0.
pub(crate) fn list_closed(sessions: impl Iterator<Item = u64>, table: &SessionTable) -> Bytes {
    let mut out = BytesMut::new();
    for session in sessions.filter(|session| table.next_sequence(*session).is_none()) {
        out.put_u64_le(session);
        out.put_u8(table.ended(session).map_or(0, |why| why as u8));
    }
    out.freeze()
}

struct Bell(Notify);

impl Wake for Bell {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

impl Handle {
    /// Lists up to 1,000 open named sessions, as of this replica's applied slot. They are ordered
    /// by name, and start after the name `after`. Pass `""` first, and then the last name that you
    /// got, until the list is empty.
    #[must_use]
    pub fn sessions(&self, after: &str) -> Pending<Vec<OpenSession>> {
        self.operate(|reply| Operation::Sessions(TableRead::List { after: after.into(), reply }))
    }

    /// Ends a session from [`Handle::sessions`] as [revoked](quorate_consensus::session::Ended),
    /// and returns once this replica has applied that. A later session of the same name stays open.
    ///
    /// # Errors
    /// Fails like a command, and with [`crate::Reason::ProtocolTooOld`] until all replicas have
    /// been upgraded. It is safe to retry.
    pub async fn end_session(&self, session: &OpenSession) -> Result<(), Failure> {
        let bell = Arc::new(Bell(Notify::new()));
        let mut client = PortClient::new(Arc::clone(&bell).into(), None);
        let end = EndSession { id: session.id, name: &session.name };
        client.propose_group(self, 0, RemoteGroup::of_operator(&end));
        client.submit(self);
        bell.0.notified().await;

        let mut letters = Vec::new();
        client.take(&mut letters);
        if let Some(Letter::Group(_, Err(failure))) = letters.pop() { Err(failure) } else { Ok(()) }
    }
}
