//! Chooses the scripts that cross to the worker together, and the values that accompany them.
//!
//! Many scripts, such as those of locks and rate limiters, begin by reading a key. Waiting for that
//! reply would cost more than the rest of the script. Once a script has been seen to do this, we
//! therefore send the reply along with it. The worker uses it until the script's first other
//! command.
//!
//! By the time of the script's turn, the commands before it may have changed the key. We then find
//! that the reply is outdated before any of the script's commands is executed, and start it again.

use bytes::BytesMut;
use quorate_store::frame::{frames, put_bytes, put_framed};
use quorate_store::{Args, Place, Script, Token, Workspace};
use std::collections::{BTreeMap, HashSet, VecDeque};
use std::iter::once;
use std::ops::Range;

/// The most scripts that accompany the one that is due, and their total length.
const AHEAD_MAX: usize = 256;
const AHEAD_BYTES_MAX: usize = 48 << 10;
/// This many short scripts take longer than a wake-up.
const MANY_SCRIPTS: usize = 32;
/// The longest key and value that are sent on the chance that a script reads them.
const VALUE_BYTES_MAX: usize = 1 << 10;

/// Says whether a user may `GET` a key.
pub type MayGet<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> bool;

/// What we know about a script that the worker has compiled.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Compiled {
    pub(crate) is_read_only: bool,
    /// Which of its first keys it has read with `GET` before any other command, as bits.
    read_keys: u16,
    /// Whether it has called any other command, which may have changed its keys.
    calls_others: bool,
}

impl Compiled {
    pub(crate) fn new(is_read_only: bool) -> Self {
        Self { is_read_only, ..Self::default() }
    }
}

/// The key of a `GET`, or `None` for any other command.
fn key_of_get(command: Args<'_>) -> Option<&[u8]> {
    (command.len() == 2 && command.at(0).eq_ignore_ascii_case(b"get")).then(|| command.at(1))
}

/// The keys and replies that accompany a script.
fn pairs(known: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let mut frames = frames(known);
    std::iter::from_fn(move || frames.next().zip(frames.next()))
}

/// Looks up a command's reply among those that accompany a script.
pub(crate) fn known_reply<'a>(known: &'a [u8], command: Args<'_>) -> Option<&'a [u8]> {
    let wanted = key_of_get(command)?;
    pairs(known).find(|(key, _)| *key == wanted).map(|(_, reply)| reply)
}

/// What one run of a script has shown.
#[derive(Debug, Default)]
pub(crate) struct Observation(Compiled);

impl Observation {
    /// Notes a command, and whether the script has waited for its reply.
    pub(crate) fn on_command(&mut self, script: &Script<'_>, command: Args<'_>, has_waited: bool) {
        let Compiled { read_keys, calls_others, .. } = &mut self.0;
        match key_of_get(command) {
            None => *calls_others = true,
            Some(key) if has_waited && !*calls_others => {
                let index = script.keys().take(u16::BITS as usize).position(|it| it == key);
                *read_keys |= index.map_or(0, |index| 1 << index);
            }
            Some(_) => {}
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Lookahead {
    /// By SHA-1.
    pub(crate) compiled: BTreeMap<Vec<u8>, Compiled>,
    /// The scripts that the worker has received and whose turn has not come, each with its part of
    /// `known`.
    ahead: VecDeque<(Place, Range<usize>)>,
    /// Keys and the replies to `GET`, as alternating frames.
    known: BytesMut,
    /// How many scripts to send before their turn. It shrinks whenever that was in vain.
    window: usize,
    /// How many outcomes have been posted since a script last waited for a reply.
    streak: usize,
}

impl Lookahead {
    pub(crate) fn learn(&mut self, sha: &[u8], Observation(seen): Observation) {
        if let Some(compiled) = self.compiled.get_mut(sha) {
            compiled.read_keys |= seen.read_keys;
            compiled.calls_others |= seen.calls_others;
        }
    }

    /// Whether the script that is due is the worker's next one, and got no outdated reply.
    pub(crate) fn is_next(&self, workspace: &Workspace<'_>) -> bool {
        self.ahead.front().is_some_and(|(place, known)| {
            let is_current =
                |(key, mut reply)| workspace.peek(place.database, key) == Token::take(&mut reply);
            *place == workspace.place() && pairs(&self.known[known.clone()]).all(is_current)
        })
    }

    pub(crate) fn on_message(&mut self, is_post: bool, is_call: bool) {
        self.streak = if is_call { 0 } else { self.streak.saturating_add(is_post.into()) };
    }

    /// Whether the worker will probably run many scripts without needing the replica, which should
    /// then sleep rather than spin.
    pub(crate) fn is_far_ahead(&self) -> bool {
        self.ahead.len().min(self.streak) >= MANY_SCRIPTS
    }

    /// Moves on to the worker's next script. Returns `false` if it has none.
    pub(crate) fn advance(&mut self) -> bool {
        self.ahead.pop_front().is_some()
    }

    pub(crate) fn cancel(&mut self) {
        if !self.ahead.is_empty() {
            self.ahead.clear();
            self.window /= 4;
        }
    }

    /// Returns the script that is due and those that go with it, each with its known replies.
    pub(crate) fn plan<'a>(
        &mut self,
        due: &Script<'a>,
        workspace: &Workspace<'a>,
        may_get: MayGet<'_>,
    ) -> impl Iterator<Item = (Script<'a>, &[u8])> {
        self.known.clear();
        self.window = AHEAD_MAX.min(2 * self.window + 1);
        let mut scripts = Vec::new();
        let mut argument_bytes = 0;
        let mut changed_keys = HashSet::new();
        let next = workspace.next_scripts().take(self.window);
        for (place, script) in once((workspace.place(), *due)).chain(next) {
            let Some(compiled) = self.compiled.get(script.sha) else { break };
            argument_bytes += script.arguments.len() + script.arguments.total_bytes();
            let is_full = argument_bytes + self.known.len() > AHEAD_BYTES_MAX;
            if script.only_loads || (is_full && !scripts.is_empty()) {
                break;
            }

            let start = self.known.len();
            for (index, key) in (0..u16::BITS).zip(script.keys()) {
                if compiled.read_keys & 1 << index != 0
                    && !changed_keys.contains(key)
                    && let Some(reply) = workspace.peek(place.database, key)
                    && key.len() + length(reply) <= VALUE_BYTES_MAX
                    && may_get(script.user, key)
                {
                    put_bytes(&mut self.known, key);
                    put_framed(&mut self.known, |out| reply.encode(out));
                }
            }
            if compiled.calls_others && !is_full {
                changed_keys.extend(script.keys());
            }
            scripts.push((script, start..self.known.len()));
            self.ahead.push_back((place, start..self.known.len()));
        }
        self.advance();
        scripts.into_iter().map(|(script, known)| (script, &self.known[known]))
    }
}

fn length(reply: Token<'_>) -> usize {
    if let Token::Bulk(value) = reply { value.len() } else { 0 }
}
