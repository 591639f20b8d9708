//! Resolution of host names on a separate thread, because the system's resolver blocks.

use crate::{Readiness, Target};
use quorate_consensus::NodeId;
use quorate_transport::Channel;
use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::mpsc::{self, Receiver, SyncSender, TryRecvError};
use std::task::Waker;

/// Maximum number of pending requests. Each dialing channel has at most one.
const QUESTIONS_MAX: usize = 1024;
/// Maximum number of addresses per name. They are tried in turn.
const ADDRESSES_MAX: usize = 16;

/// On success there is at least one address.
type Answer = io::Result<Vec<SocketAddr>>;

struct Question {
    name: String,
    answer: SyncSender<Answer>,
    waker: Waker,
}

/// A question whose answer was not taken yet.
#[derive(Debug)]
struct Lookup {
    name: String,
    answer: Receiver<Answer>,
}

/// The thread starts with the first question, and ends after the last when this value is dropped.
#[derive(Debug, Default)]
pub(crate) struct Resolver {
    questions: Option<SyncSender<Question>>,
    lookups: BTreeMap<(NodeId, Channel), Lookup>,
}

impl Resolver {
    /// Takes the answer for `target`, or fails with `WouldBlock` and wakes `readiness` later.
    pub(crate) fn resolve(&mut self, target: Target<'_>, readiness: Readiness<'_>) -> Answer {
        let key = (target.peer, target.channel);
        let lookup = match self.lookups.remove(&key) {
            Some(lookup) if lookup.name == target.address => lookup,
            _ => self.ask(target.address, readiness.waker())?,
        };

        match lookup.answer.try_recv() {
            Ok(answer) => answer,
            Err(TryRecvError::Empty) => {
                self.lookups.insert(key, lookup);
                Err(io::ErrorKind::WouldBlock.into())
            }
            Err(TryRecvError::Disconnected) => Err(io::Error::other("the resolver has stopped")),
        }
    }

    fn ask(&mut self, name: &str, waker: Waker) -> io::Result<Lookup> {
        let questions = match &self.questions {
            Some(questions) => questions,
            None => self.questions.insert(start_thread()?),
        };
        let (sender, answer) = mpsc::sync_channel(1);
        let question = Question { name: name.to_owned(), answer: sender, waker };
        if questions.try_send(question).is_err() {
            return Err(io::Error::other("too many pending name resolutions"));
        }
        Ok(Lookup { name: name.to_owned(), answer })
    }
}

fn start_thread() -> io::Result<SyncSender<Question>> {
    let (questions, asked) = mpsc::sync_channel::<Question>(QUESTIONS_MAX);
    std::thread::Builder::new().name("quorate-resolver".into()).spawn(move || {
        for Question { name, answer, waker } in asked {
            if answer.send(look_up(&name)).is_ok() {
                waker.wake();
            }
        }
    })?;
    Ok(questions)
}

fn look_up(name: &str) -> Answer {
    let failed = |error| io::Error::other(format!("cannot resolve the name: {error}"));
    let addresses: Vec<_> = name.to_socket_addrs().map_err(failed)?.take(ADDRESSES_MAX).collect();
    if addresses.is_empty() {
        return Err(io::Error::other("the name has no address"));
    }
    Ok(addresses)
}
