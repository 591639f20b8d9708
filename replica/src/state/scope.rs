//! The methods of [`Context`], and the scope of the call that they act on.
//!
//! # Why the scope belongs to the thread
//!
//! A [`Context`] is plain data. Wrappers copy it and change its fields, and unit tests write one
//! out. A reference to the replica inside it would rule out all of that. The replica runs one call
//! at a time on a thread, so the thread holds the rest, as it does for `tracing`'s current span.

use crate::events::encoding::pairs;
use crate::state::state_machine::Context;
use bytes::{Bytes, BytesMut};
use quorate_consensus::batch::put_item;
use quorate_consensus::session::SessionInfo;
use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

/// A larger buffer is freed after its slot.
const KEPT_BYTES_MAX: usize = 1 << 20;

/// What becomes of the effects of a call.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// No call that may change the state is running.
    Outside,
    /// They are dropped, because the protocol has none yet or the call is only a trial.
    Discard,
    Record,
}

/// What every slot touches. It has no destructor, so it is as cheap as a field.
struct Flags {
    mode: Cell<Mode>,
    fraction_ns: Cell<u32>,
    is_canonical: Cell<bool>,
    /// How much of the batch's budget the effects so far have used.
    spent: Cell<usize>,
    has_requests: Cell<bool>,
}

impl Flags {
    const fn outside() -> Self {
        Self {
            mode: Cell::new(Mode::Outside),
            fraction_ns: Cell::new(0),
            is_canonical: Cell::new(true),
            spent: Cell::new(0),
            has_requests: Cell::new(false),
        }
    }

    fn swap(&self, other: &Self) {
        let Self { mode, fraction_ns, is_canonical, spent, has_requests } = self;
        mode.swap(&other.mode);
        fraction_ns.swap(&other.fraction_ns);
        is_canonical.swap(&other.is_canonical);
        spent.swap(&other.spent);
        has_requests.swap(&other.has_requests);
    }
}

#[derive(Default)]
struct Buffers {
    session: Option<SessionInfo>,
    /// The topic and the payload of each event, as items.
    emitted: BytesMut,
    /// The outline of each event, as items. They count toward neither the digest nor the budget.
    outlines: BytesMut,
    requests: Vec<SessionRequest>,
}

thread_local! {
    static FLAGS: Flags = const { Flags::outside() };
    static BUFFERS: RefCell<Buffers> = RefCell::default();
    /// The caller of the running query.
    static PRINCIPAL: RefCell<Option<Arc<str>>> = const { RefCell::new(None) };
}

/// The [`Flags::spent`] that exceeds every budget.
const ALL_SPENT: usize = usize::MAX / 4;

/// A state machine's call to [`Context::keep_session`] or [`Context::end_session`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[allow(missing_docs, reason = "the fields are the arguments of those methods")]
pub enum SessionRequest {
    Keep { name: String, ttl: Duration },
    End { name: String },
}

impl Context {
    /// Like [`Context::time_ms`], in nanoseconds. All commands of a batch have the same time, and
    /// it never decreases from one batch to the next. For a query it has whole milliseconds.
    #[must_use]
    pub fn time_ns(&self) -> u64 {
        let fraction_ns = FLAGS.with(|flags| flags.fraction_ns.get());
        self.time_ms.saturating_mul(1_000_000).saturating_add(fraction_ns.into())
    }

    /// The named session that has sent the command. It is `None` for a command from outside such a
    /// session, and in every method but `apply`.
    #[must_use]
    pub fn session(&self) -> Option<SessionInfo> {
        BUFFERS.with_borrow(|buffers| buffers.session.clone())
    }

    /// Who is calling, according to its verified TLS certificate. In `query`, that is the remote
    /// client. In `apply`, it is the [principal](SessionInfo::principal) of the command's session.
    /// It is `None` for a caller without a clear name, and for one in this process.
    #[must_use]
    pub fn principal(&self) -> Option<Arc<str>> {
        let of_session = || Some(self.session()?.principal()?.into());
        PRINCIPAL.with_borrow(Clone::clone).or_else(of_session)
    }

    /// Sends `payload` to the subscribers of `topic`, once the slot has been applied.
    ///
    /// Events must be as deterministic as replies: replicas that emit different ones have diverged.
    /// A topic is any text, and needs no declaration. Remote subscribers cannot receive an event
    /// above [`Context::reply_bytes_max`].
    ///
    /// # Panics
    /// Panics in a query, and on another thread than the one that the replica has called, because
    /// the event would be lost. In a unit test, use [`Effects::capture`].
    pub fn emit(&self, topic: &str, payload: &[u8]) {
        self.emit_with_outline(topic, payload, &[]);
    }

    /// Whether the slot follows the rules of [`quorate_consensus::PROTOCOL_CANONICAL`] (rule V10).
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn is_canonical(&self) -> bool {
        FLAGS.with(|flags| flags.is_canonical.get())
    }

    /// Emits a typed event with a description of its type. That needs [`Self::is_canonical`].
    #[doc(hidden)]
    pub fn emit_with_outline(&self, topic: &str, payload: &[u8], outline: &[u8]) {
        if is_recording("emit") {
            BUFFERS.with_borrow_mut(|Buffers { emitted, outlines, .. }| {
                put_item(outlines, outline);
                let before = emitted.len();
                put_item(emitted, topic.as_bytes());
                put_item(emitted, payload);
                spend(emitted.len() - before);
            });
        }
    }

    /// Opens or renews a session on behalf of a client that does not use Quorate's protocol. This
    /// gives you a lease that outages don't expire: unless you call this again within `ttl`, the
    /// session ends, and [`session_ended`](crate::StateMachine::session_ended) is called.
    ///
    /// It takes effect at the end of the slot, before any session expires. Such sessions share
    /// their names and their limit with those of clients, but they survive a restore. No client can
    /// open a session of this name meanwhile, and one that is open ends as `Fenced`.
    ///
    /// # Panics
    /// Same as [`Context::emit`].
    pub fn keep_session(&self, name: &str, ttl: Duration) {
        if is_recording("keep_session") {
            request(SessionRequest::Keep { name: name.into(), ttl });
        }
    }

    /// Ends the session `name` at the end of the slot, if there is one. If it has sent the current
    /// command, none of its later commands is applied. A client's session can only be ended from
    /// its [`session_opened`](crate::StateMachine::session_opened) on.
    ///
    /// # Panics
    /// Same as [`Context::emit`].
    pub fn end_session(&self, name: &str) {
        if is_recording("end_session") {
            // Ending the batch is the one way to leave out commands that rule S13 allows.
            if self.session().is_some_and(|session| session.name() == name) {
                spend(ALL_SPENT);
            }
            request(SessionRequest::End { name: name.into() });
        }
    }
}

fn is_recording(method: &str) -> bool {
    let mode = FLAGS.with(|flags| flags.mode.get());
    assert!(
        mode != Mode::Outside,
        "`Context::{method}` only works in a method that may change the state, on the thread that \
         the replica has called. In a unit test, wrap the call in `Effects::capture`"
    );
    mode == Mode::Record
}

fn spend(bytes: usize) {
    FLAGS.with(|flags| flags.spent.set((flags.spent.get() + bytes).min(ALL_SPENT)));
}

fn request(request: SessionRequest) {
    BUFFERS.with_borrow_mut(|buffers| buffers.requests.push(request));
    FLAGS.with(|flags| flags.has_requests.set(true));
}

/// How much of the batch's budget this slot's effects have used (rule S7).
#[inline]
pub(crate) fn spent() -> usize {
    FLAGS.with(|flags| flags.spent.get())
}

/// Interrupts a slot for `observe`, which gets the current session and the slot's events so far.
/// Nothing that it does with a state machine of its own becomes an effect of that slot.
pub(crate) fn suspend(observe: impl FnOnce(Option<&SessionInfo>, &[u8])) {
    let (buffers, suspended) = (BUFFERS.take(), Flags::outside());
    FLAGS.with(|flags| flags.swap(&suspended));
    observe(buffers.session.as_ref(), &buffers.emitted);
    FLAGS.with(|flags| flags.swap(&suspended));
    BUFFERS.set(buffers);
}

/// Lets the state machine's calls on this thread have effects, until it is dropped.
pub(crate) struct Scope(());

impl Scope {
    #[inline]
    pub(crate) fn enter(mode: Mode, fraction_ns: u32) -> Self {
        FLAGS.with(|flags| {
            flags.mode.set(mode);
            flags.fraction_ns.set(fraction_ns);
        });
        Self(())
    }

    /// Sets what [`Context::is_canonical`] returns.
    #[inline]
    pub(crate) fn set_canonical(&self, is_canonical: bool) {
        FLAGS.with(|flags| flags.is_canonical.set(is_canonical));
    }

    /// Calls `apply` for the commands of a named session.
    pub(crate) fn with_session<R>(&self, session: SessionInfo, apply: impl FnOnce() -> R) -> R {
        struct Reset;

        impl Drop for Reset {
            fn drop(&mut self) {
                BUFFERS.with_borrow_mut(|buffers| buffers.session = None);
            }
        }

        BUFFERS.with_borrow_mut(|buffers| buffers.session = Some(session));
        let _reset = Reset;
        apply()
    }

    #[inline]
    pub(crate) fn has_requests(&self) -> bool {
        FLAGS.with(|flags| flags.has_requests.get())
    }

    pub(crate) fn take_requests(&self) -> Vec<SessionRequest> {
        FLAGS.with(|flags| flags.has_requests.set(false));
        BUFFERS.with_borrow_mut(|buffers| std::mem::take(&mut buffers.requests))
    }

    /// Calls `read` with this slot's events so far and their outlines, if there are any. See
    /// [`pairs`].
    #[inline]
    pub(crate) fn with_emitted<R>(&self, read: impl FnOnce(&[u8], &[u8]) -> R) -> Option<R> {
        if spent() == 0 {
            return None;
        }
        BUFFERS.with_borrow(|it| (!it.emitted.is_empty()).then(|| read(&it.emitted, &it.outlines)))
    }

    #[cold]
    fn clear(&self) {
        self.take_requests();
        FLAGS.with(|flags| flags.spent.set(0));
        BUFFERS.with_borrow_mut(|Buffers { emitted, outlines, .. }| {
            for buffer in [emitted, outlines] {
                buffer.clear();
                if buffer.capacity() > KEPT_BYTES_MAX {
                    *buffer = BytesMut::new();
                }
            }
        });
    }
}

/// This also runs after a panic, so that the thread's next replica inherits nothing.
impl Drop for Scope {
    #[inline]
    fn drop(&mut self) {
        FLAGS.with(|flags| {
            flags.mode.set(Mode::Outside);
            flags.fraction_ns.set(0);
            flags.is_canonical.set(true);
        });
        if spent() > 0 || self.has_requests() {
            self.clear();
        }
    }
}

/// What a state machine has done through its [`Context`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Effects {
    /// The topic and the payload of each event, in order.
    pub events: Vec<(String, Bytes)>,
    /// Its requests about sessions, in order.
    pub sessions: Vec<SessionRequest>,
}

impl Effects {
    /// Runs `call`, in which [`Context::principal`] returns `principal`. Use this to test a query.
    pub fn query_as<R>(principal: impl Into<Arc<str>>, call: impl FnOnce() -> R) -> R {
        struct Restore(Option<Arc<str>>);
        impl Drop for Restore {
            fn drop(&mut self) {
                PRINCIPAL.set(self.0.take());
            }
        }
        let _restore = Restore(PRINCIPAL.replace(Some(principal.into())));
        call()
    }

    /// Lets a unit test call a state machine without a replica. Within `call`,
    /// [`Context::session`] returns `session`.
    ///
    /// ```
    /// # use quorate_replica::{Context, Effects};
    /// # use quorate_consensus::Slot;
    /// let context = Context { slot: Slot(1), time_ms: 0, version: 1, reply_bytes_max: 100 };
    /// let ((), effects) = Effects::capture(None, || context.emit("trades", b"100 at 7"));
    /// assert_eq!(effects.events, [("trades".into(), "100 at 7".into())]);
    /// ```
    ///
    /// # Panics
    /// Panics inside another call to a state machine.
    pub fn capture<R>(session: Option<&SessionInfo>, call: impl FnOnce() -> R) -> (R, Self) {
        let is_outside = FLAGS.with(|flags| flags.mode.get() == Mode::Outside);
        assert!(is_outside, "`Effects::capture` cannot run inside a call to a state machine");
        let scope = Scope::enter(Mode::Record, 0);
        let result = match session {
            Some(session) => scope.with_session(session.clone(), call),
            None => call(),
        };
        let events = scope.with_emitted(|it, _| decode_events(it)).unwrap_or_default();
        (result, Self { events, sessions: scope.take_requests() })
    }

    /// Returns what `call` does within a replica's call, where it still takes effect. The simulator
    /// compares that between replicas.
    #[doc(hidden)]
    pub fn observe<R>(call: impl FnOnce() -> R) -> (R, Self) {
        let (bytes, requests) = BUFFERS.with_borrow(|it| (it.emitted.len(), it.requests.len()));
        let result = call();
        let effects = BUFFERS.with_borrow(|it| Self {
            events: decode_events(&it.emitted[bytes..]),
            sessions: it.requests[requests..].to_vec(),
        });
        (result, effects)
    }
}

/// Copies the events out of what [`Scope::with_emitted`] passes.
pub(crate) fn decode_events(emitted: &[u8]) -> Vec<(String, Bytes)> {
    let copy =
        |(topic, payload)| (String::from_utf8_lossy(topic).into(), Bytes::copy_from_slice(payload));
    pairs(emitted).map(copy).collect()
}
