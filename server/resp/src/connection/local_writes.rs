//! Writes of connections that run on the replica's thread.
//!
//! During a pass of the event loop they go to its [`LocalClient`], and not through the queue of the
//! [`Handle`]. The outcome arrives at the replica's thread or at the standby thread, and the
//! connection may have moved to the runtime or ended by then. So the two threads share the table
//! of waiting writes, and an entry remains until its outcome arrives.

use super::event_loop::lock;
use bytes::Bytes;
use quorate::{Failure, Handle, LocalClient, Reason};
use quorate_replica::Commands;
use std::cell::RefCell;
use std::sync::{Arc, Mutex};
use tokio::sync::oneshot;

type Sender = oneshot::Sender<Result<Bytes, Failure>>;

thread_local! {
    /// Set while the replica's thread runs connections.
    static PASS: RefCell<Option<(LocalClient, LocalWrites)>> = const { RefCell::new(None) };
}

/// As [`Handle::propose_items`]. In a pass of an [`EventLoop`](crate::EventLoop), which must be the
/// front end of the replica of `handle`, it uses the [`LocalClient`] instead.
///
/// # Errors
/// [`Failure`], which states whether the commands may have taken effect.
pub async fn propose_items(
    handle: &Handle,
    count: u32,
    commands: Commands,
) -> Result<Bytes, Failure> {
    let local = PASS.with_borrow_mut(|pass| {
        let Some((client, writes)) = pass else {
            return Err(handle.propose_items(count, commands));
        };
        let (sender, receiver) = oneshot::channel();
        client.propose_items(lock(&writes.0).insert(sender), count, commands);
        Ok(receiver)
    });
    match local {
        Ok(receiver) => receiver.await.unwrap_or(Err(Failure::Unknown(Reason::Stopped))),
        Err(pending) => pending.await,
    }
}

/// The writes that wait for an outcome. Clones share them.
#[derive(Clone, Debug, Default)]
pub(super) struct LocalWrites(Arc<Mutex<Table>>);

#[derive(Debug, Default)]
struct Table {
    /// Indexed by the ID of the proposal.
    senders: Vec<Option<Sender>>,
    /// IDs whose outcome has arrived.
    free: Vec<usize>,
}

impl Table {
    fn insert(&mut self, sender: Sender) -> u64 {
        let id = self.free.pop().unwrap_or_else(|| {
            self.senders.push(None);
            self.senders.len() - 1
        });
        self.senders[id] = Some(sender);
        id as u64
    }

    fn remove(&mut self, id: u64) -> Option<Sender> {
        let sender = self.senders.get_mut(id as usize)?.take()?;
        self.free.push(id as usize);
        Some(sender)
    }
}

impl LocalWrites {
    /// Runs `pass`, in which [`propose_items`] uses `client`.
    pub(super) fn collect(&self, client: &mut LocalClient, pass: impl FnOnce()) {
        PASS.set(Some((std::mem::take(client), self.clone())));
        pass();
        if let Some((used, _)) = PASS.take() {
            *client = used;
        }
    }

    /// Passes the outcomes of `client` to their connections.
    pub(super) fn deliver(&self, client: &mut LocalClient) {
        while let Some((id, outcome)) = client.next_outcome() {
            let sender = lock(&self.0).remove(id);
            if let Some(sender) = sender {
                // Fails if the connection has ended.
                let _ = sender.send(outcome.map(Bytes::from));
            }
        }
    }

    /// Ends all waiting writes with an unknown outcome. Their IDs are not used again, since the
    /// other thread may still hold an outcome for them.
    pub(super) fn abandon(&self) {
        let senders: Vec<_> = lock(&self.0).senders.iter_mut().filter_map(Option::take).collect();
        drop(senders);
    }
}
