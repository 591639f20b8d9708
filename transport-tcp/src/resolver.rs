//! Resolves host names on background threads, because the system resolver blocks.
//!
//! Each lookup gets its own thread. Looking up a peer that is down can hang for many seconds, and
//! with a shared thread that would also delay connecting to the healthy majority.

use quorate_consensus::NodeId;
use quorate_transport::Channel;
use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::mpsc::{self, Receiver, TryRecvError};
use std::task::Waker;

/// Maximum number of addresses per name. They are tried in turn.
const ADDRESSES_MAX: usize = 16;

/// On success there is at least one address.
type Answer = io::Result<Vec<SocketAddr>>;

/// A lookup whose answer was not taken yet.
#[derive(Debug)]
struct Lookup {
    name: String,
    answer: Receiver<Answer>,
}

/// The lookups in progress. Each channel has only one lookup at a time, so there are at most as
/// many threads as channels, plus any lookups for addresses that have just changed.
#[derive(Debug)]
pub(crate) struct Resolver {
    look_up: fn(&str) -> Answer,
    lookups: BTreeMap<(NodeId, Channel), Lookup>,
}

impl Default for Resolver {
    fn default() -> Self {
        Self { look_up, lookups: BTreeMap::new() }
    }
}

impl Resolver {
    /// Returns the addresses for `name`, which `channel` is dialing. If the lookup is still in
    /// progress, this returns `WouldBlock` and calls `waker` when it finishes.
    pub(crate) fn resolve(
        &mut self,
        channel: (NodeId, Channel),
        name: &str,
        waker: Waker,
    ) -> Answer {
        let lookup = match self.lookups.remove(&channel) {
            Some(lookup) if lookup.name == name => lookup,
            _ => self.start(name, waker)?,
        };

        match lookup.answer.try_recv() {
            Ok(answer) => answer,
            Err(TryRecvError::Empty) => {
                self.lookups.insert(channel, lookup);
                Err(io::ErrorKind::WouldBlock.into())
            }
            Err(TryRecvError::Disconnected) => Err(io::Error::other(
                "the DNS lookup thread exited without an answer; this is a bug, please report \
                     it",
            )),
        }
    }

    fn start(&self, name: &str, waker: Waker) -> io::Result<Lookup> {
        let (sender, answer) = mpsc::sync_channel(1);
        let look_up = self.look_up;
        let question = name.to_owned();
        let thread = quorate_ffi::thread::spawn_background("quorate-resolver", move || {
            if sender.send(look_up(&question)).is_ok() {
                waker.wake();
            }
        });
        // Running out of threads gives `EAGAIN`, which the transport would mistake for a pending
        // lookup.
        thread.map_err(|error| {
            io::Error::other(format!(
                "cannot start a thread for the DNS lookup: {error}. Check the process's thread \
                 and memory limits"
            ))
        })?;
        Ok(Lookup { name: name.to_owned(), answer })
    }
}

fn look_up(name: &str) -> Answer {
    let failed = |error| {
        let text = format!("cannot resolve the host name: {error}. Check its spelling and DNS");
        io::Error::other(text)
    };
    let addresses: Vec<_> = name.to_socket_addrs().map_err(failed)?.take(ADDRESSES_MAX).collect();
    if addresses.is_empty() {
        return Err(io::Error::other(
            "the host name does not resolve to any IP address; check its spelling and DNS",
        ));
    }
    Ok(addresses)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]
mod tests {
    use super::*;
    use std::sync::Mutex;
    use std::time::{Duration, Instant};

    /// Looking up the name `silent` blocks until the test releases this lock.
    static NAME_SERVER: Mutex<()> = Mutex::new(());

    #[test]
    fn a_name_without_an_answer_delays_no_other() {
        let _silence = NAME_SERVER.lock().unwrap();
        let look_up = |name: &str| {
            if name == "silent" {
                drop(NAME_SERVER.lock());
            }
            Ok(vec![SocketAddr::from(([10, 0, 0, 2], 7101))])
        };
        let mut resolver = Resolver { look_up, ..Resolver::default() };
        let mut is_resolved = |peer, name| {
            let channel = (NodeId(peer), Channel::Control);
            resolver.resolve(channel, name, Waker::noop().clone()).is_ok()
        };

        assert!(!is_resolved(1, "silent"));
        let deadline = Instant::now() + Duration::from_secs(20);
        while !is_resolved(2, "known") {
            assert!(Instant::now() < deadline, "it waits for the silent name");
            std::thread::yield_now();
        }
        assert!(!is_resolved(1, "silent"));
    }
}
