//! What a state machine's callback can learn and do through its [`Context`].

use crate::arguments::{bytes, c_string, required, string};
use crate::error::{Code, Error, Result, entry, may_have_effects};
use quorate::{Slot, session};
use std::cell::RefCell;
use std::ffi::{CString, c_char, c_void};
use std::ptr;
use std::sync::Arc;
use std::time::Duration;

/// Where and when a command or query runs.
#[repr(C)]
pub struct Context {
    /// The command's position in the log. Several commands can share a slot. For a query, this is
    /// the last applied slot.
    pub slot: u64,
    /// Milliseconds since the Unix epoch. A command sees the same value on every replica, and it
    /// only decreases through quorate_reset_time(). A query sees this replica's own estimate, so
    /// use that only for display.
    pub time_ms: u64,
    /// The active application version, which is the same on every replica at this slot.
    pub version: u32,
}

impl From<&quorate::Context> for Context {
    fn from(context: &quorate::Context) -> Self {
        Self { slot: context.slot.0, time_ms: context.time_ms, version: context.version }
    }
}

impl Context {
    /// Rust's context for the running call. Its methods act on the calling thread.
    fn to_rust(&self) -> quorate::Context {
        let &Self { slot, time_ms, version } = self;
        quorate::Context { slot: Slot(slot), time_ms, version, reply_bytes_max: usize::MAX }
    }
}

/// A session, as the state machine sees it. It is valid only during the callback.
#[repr(C)]
pub struct SessionInfo {
    /// Higher than that of every earlier session, even after a restore, so it can serve as a
    /// fencing token.
    pub id: u64,
    /// The name that the client has chosen. Base permissions on `principal` instead.
    pub name: *const c_char,
    /// Who has opened the session, according to its verified TLS certificate: the common name, or
    /// else the first DNS name or URI. NULL if the client had no certificate.
    pub principal: *const c_char,
}

/// Owns the strings that a [`SessionInfo`] points to.
pub(crate) struct SessionNames {
    session: session::SessionInfo,
    info: SessionInfo,
    _strings: (CString, Option<CString>),
}

impl SessionNames {
    pub(crate) fn new(session: session::SessionInfo) -> Self {
        let strings = (c_string(session.name()), session.principal().map(c_string));
        let principal = strings.1.as_ref().map_or(ptr::null(), |it| it.as_ptr());
        let info = SessionInfo { id: session.id(), name: strings.0.as_ptr(), principal };
        Self { session, info, _strings: strings }
    }

    pub(crate) fn info(&self) -> &SessionInfo {
        &self.info
    }
}

/// Why a session has ended. New values may be added.
#[repr(C)]
#[derive(Clone, Copy)]
#[allow(non_camel_case_types, reason = "these are the names in C")]
pub enum Ended {
    /// Its client has closed it, on request or because one of its commands failed.
    QUORATE_ENDED_CLOSED = 1,
    /// It was not renewed within its time to live.
    QUORATE_ENDED_EXPIRED = 2,
    /// Another session of the same name was opened.
    QUORATE_ENDED_FENCED = 3,
    /// The state machine or an operator has ended it.
    QUORATE_ENDED_REVOKED = 4,
    /// The state has moved to a new cluster, through a restore or a recovery.
    QUORATE_ENDED_NEW_CLUSTER = 5,
    /// It was never opened, because the cluster had too many sessions.
    QUORATE_ENDED_TOO_MANY = 6,
}

impl From<session::Ended> for Ended {
    #[deny(clippy::wildcard_enum_match_arm)]
    fn from(why: session::Ended) -> Self {
        match why {
            session::Ended::Closed => Self::QUORATE_ENDED_CLOSED,
            session::Ended::Expired => Self::QUORATE_ENDED_EXPIRED,
            session::Ended::Fenced => Self::QUORATE_ENDED_FENCED,
            session::Ended::Revoked => Self::QUORATE_ENDED_REVOKED,
            session::Ended::NewCluster => Self::QUORATE_ENDED_NEW_CLUSTER,
            session::Ended::TooMany => Self::QUORATE_ENDED_TOO_MANY,
            // The enum is non-exhaustive. The lint fails if this arm matches a real variant.
            _ => unreachable!("every reason has a name in C"),
        }
    }
}

/// Returns the context's time in nanoseconds since the Unix epoch, or 0 for NULL. All commands of a
/// batch have the same time. For a query it has whole milliseconds.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_time_ns(context: Option<&Context>) -> u64 {
    context.map_or(0, |context| context.to_rust().time_ns())
}

/// Returns the session that has sent the command. This is NULL for a command from outside a
/// session, and in every callback but `apply`.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_command_session(context: Option<&Context>) -> *const SessionInfo {
    thread_local! {
        /// Kept for the next command, which usually has the same session.
        static LENT: RefCell<Option<SessionNames>> = const { RefCell::new(None) };
    }
    let context = context.filter(|_| may_have_effects());
    let Some(session) = context.and_then(|it| it.to_rust().session()) else { return ptr::null() };
    let lend = |lent: &RefCell<Option<SessionNames>>| {
        let mut lent = lent.borrow_mut();
        lent.take_if(|it| it.session != session);
        ptr::from_ref(lent.get_or_insert_with(|| SessionNames::new(session)).info())
    };
    LENT.try_with(lend).unwrap_or(ptr::null())
}

/// Returns who is calling, according to its verified TLS certificate. In `query`, that is the
/// remote client. In `apply`, it is the principal of the command's session. This is NULL for a
/// caller without a clear name, for one in this process, and in every other callback. The text is
/// valid only during the callback.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_principal(context: Option<&Context>) -> *const c_char {
    thread_local! {
        /// Kept until a call has another principal.
        static LENT: RefCell<Option<(Arc<str>, CString)>> = const { RefCell::new(None) };
    }
    let Some(name) = context.and_then(|it| it.to_rust().principal()) else { return ptr::null() };
    let lend = |lent: &RefCell<Option<(Arc<str>, CString)>>| {
        let mut lent = lent.borrow_mut();
        lent.take_if(|(known, _)| *known != name);
        lent.get_or_insert_with(|| (Arc::clone(&name), c_string(&name))).1.as_ptr()
    };
    LENT.try_with(lend).unwrap_or(ptr::null())
}

/// Rust's methods would panic outside the calls that may have effects.
fn for_effects(context: Option<&Context>) -> Result<quorate::Context> {
    let context = required(context, "context")?;
    if !may_have_effects() {
        return Err(Error::invalid(
            "this function only works in `apply`, `advance`, `enter_new_cluster`, \
             `session_opened` and `session_ended`, on the thread that runs the callback",
        ));
    }
    Ok(context.to_rust())
}

/// Sends an event to the subscribers of `topic`, once the slot has been applied. A topic is any
/// UTF-8 text, and needs no declaration. Events must be as deterministic as replies.
///
/// Call this from a callback that has a context, on its own thread. In `query` and anywhere else it
/// fails with QUORATE_INVALID.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_emit(
    context: Option<&Context>,
    topic: *const c_char,
    payload: *const c_void,
    size: usize,
) -> Code {
    entry(|| {
        // SAFETY: the caller passes a string or NULL.
        let topic = unsafe { string(topic, "topic") }?;
        // SAFETY: the caller passes `size` readable bytes or NULL.
        let payload = unsafe { bytes(payload, size, "payload") }?;
        for_effects(context)?.emit(topic, payload);
        Ok(())
    })
}

/// Opens or renews a session on behalf of a client that does not use Quorate's protocol. This gives
/// you a lease that outages don't expire: unless you call this again within `ttl_ms`, the session
/// ends. It takes effect at the end of the slot. Call it where you may call quorate_emit(). No
/// client can open a session of this name meanwhile, and one that is open is fenced.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_keep_session(
    context: Option<&Context>,
    name: *const c_char,
    ttl_ms: u64,
) -> Code {
    entry(|| {
        // SAFETY: the caller passes a string or NULL.
        let name = unsafe { string(name, "name") }?;
        for_effects(context)?.keep_session(name, Duration::from_millis(ttl_ms));
        Ok(())
    })
}

/// Ends the session `name` at the end of the slot, if there is one. If it has sent the current
/// command, none of its later commands is applied. Call this where you may call quorate_emit().
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_end_session(
    context: Option<&Context>,
    name: *const c_char,
) -> Code {
    entry(|| {
        // SAFETY: the caller passes a string or NULL.
        let name = unsafe { string(name, "name") }?;
        let context = for_effects(context)?;
        // C has the command's own session under another name if that contains a NUL.
        let own = context.session().filter(|it| c_string(it.name()).as_bytes() == name.as_bytes());
        context.end_session(own.as_ref().map_or(name, |it| it.name()));
        Ok(())
    })
}
