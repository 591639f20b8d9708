//! [`TypedStateMachine`], whose commands, queries, replies and state are serde types.
//!
//! # Why a new command is rejected until its version is active
//!
//! During a rolling upgrade, old and new binaries apply the same log, and the old binary cannot
//! decode a new command. If it skipped a command that the new binary applies, their states would
//! diverge permanently. If it stopped at anything it cannot decode, any client could halt the
//! cluster by sending garbage. Both binaries therefore reject the command with the same reply: the
//! old one because it cannot decode it, and the new one because of [`Context::version`].
//!
//! A format with field names, such as CBOR, would not help. An old binary would silently ignore
//! unknown fields and diverge.

mod checkpoint;
mod client;
mod encoder;
mod feed;
mod identity;
mod limits;
mod message;
mod order;
mod outline;
mod probe;
#[cfg(feature = "client")]
mod session;
mod shape;
#[cfg(test)]
mod tests;

pub use checkpoint::{decode, encode};
pub use client::{TypedClient, TypedPending, TypedPendingWithSlot};
pub use feed::{TypedEvent, TypedFeed};
#[cfg(feature = "client")]
pub use session::TypedSession;

use crate::session::{Ended, SessionInfo};
use crate::{
    AnyStateMachine, AnyView, Bytes, BytesMut, CheckpointView, Context, Describer, Failure, Reason,
    StateMachine,
};
use bytes::{Buf, BufMut};
use encoder::Encoder;
use message::Reader;
use quorate_replica::{
    ApplicationIdentity, UNVERSIONED_ACTIVATION, UnsupportedVersion, guard, no_view,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::any::type_name;
use std::fmt::{self, Debug};
use std::io::{self, Read};
use std::marker::PhantomData;
use std::ops::RangeInclusive;

/// The first byte of a command.
const COMMAND: u8 = 0;

/// The first byte of the reply to a request that was executed.
const EXECUTED: u8 = 0;
/// The entire reply to a request that cannot be decoded or is not active yet.
const REFUSED: u8 = 1;
/// The first byte of the reply to a request whose result cannot be encoded. For a query, the reason
/// follows. For a command it doesn't, since replicas compare those replies across releases.
const UNENCODABLE: u8 = 2;

/// A state machine whose state, commands and queries are serde types. Wrap it in [`Typed`] to run
/// it on a replica, and send it requests with a [`TypedClient`].
///
/// # Determinism
///
/// Every replica applies the same commands in the same order, and must end up in the same state.
/// Don't read the clock (use [`Context::time_ms`] instead), generate random numbers, or iterate in
/// hash order. The `quorate-test` crate checks all of this for you. A `HashMap` or `HashSet` may be
/// part of any type, because it is encoded in sorted order.
///
/// # Serde
///
/// Values are encoded by position, in the format of [postcard](https://postcard.jamesmunns.com).
/// What cannot work that way is refused, with its name and a remedy: when the replica starts if
/// the type shows it, and otherwise with [`Reason::WrongType`] when a value does.
///
/// | refused | write instead |
/// | --- | --- |
/// | `skip_serializing_if`, `flatten`, `tag`, `content`, `untagged` | no attribute |
/// | `skip_serializing` or `skip_deserializing` on a field | `skip` |
/// | `skip` or `skip_deserializing` on a variant before others | that variant last |
/// | `serialize_with`, `into` and the like, if only one side changes the encoding | both sides |
/// | `serde_json::Value`, and other types that call `deserialize_any` | a `String` |
/// | `rust_decimal::Decimal` by default | that crate's feature `serde-str` |
///
/// If JSON needs such an attribute, give JSON a type of its own. All other attributes work, but
/// `default` doesn't let you add a field, because no field is ever missing.
///
/// # Limits
///
/// A command or query is rejected with [`Reason::Undecodable`] if it is nested more than 256 levels
/// deep, where each enum, struct, tuple, option or collection is a level. Otherwise a few kilobytes
/// could overflow the stack on every replica. It may also have at most 16 values per encoded byte,
/// plus 65,536, which matters only for collections of empty values.
///
/// **If the state is recursive, such as a tree, `apply` must limit how deeply it is nested.** Reply
/// with an error to a command that would exceed your limit, for example 100 levels. Derived
/// `Clone`, `Serialize` and `Deserialize` implementations recurse once per level, and so does
/// dropping the state. A deep enough state therefore overflows the stack, usually at the next
/// checkpoint. That aborts the process, which the library cannot prevent, and it happens on every
/// replica and again after each restart.
///
/// To recover, stop all replicas and deploy a fixed binary on each of them. Either make those four
/// operations iterative, or have `apply` reject the offending commands when the log is replayed. In
/// the latter case, the limit must still accept every command that precedes any replica's newest
/// checkpoint, or the replicas will diverge.
///
/// # Checkpoints
///
/// To take a checkpoint, the replica clones the state between two commands and serializes the clone
/// on a background thread. Commands are blocked during the clone, which takes longer as the state
/// grows. For a state with hundreds of thousands of entries, use persistent collections such as
/// `rpds::RedBlackTreeMapSync`, which clone in constant time at the price of slower insertions.
///
/// Writing or restoring a checkpoint needs enough memory for both the state and its encoded form.
/// A checkpoint fails unless it restores the same state. If any part of the state has a
/// `Deserialize` that is neither derived nor serde's own, or you override `from_checkpoint`, the
/// replica has to decode each checkpoint to find that out.
///
/// # Rolling upgrades
///
/// A replica records its types, and refuses to start with types that would misread its data. A
/// client with other types than the cluster's gets an error that names the difference.
///
/// To add a command, add a variant at the end of its enum, raise the end of
/// [`VERSIONS`](Self::VERSIONS), and return that version from [`version_of`](Self::version_of).
/// The command is rejected with [`Reason::Undecodable`] until you call
/// [`crate::Handle::activate`]. If the release also changes the state's type, implement
/// [`to_checkpoint`](Self::to_checkpoint) and [`from_checkpoint`](Self::from_checkpoint).
/// `docs/operating/upgrade.md` has an example and the whole procedure.
pub trait TypedStateMachine: Clone + Serialize + DeserializeOwned + Send + 'static {
    /// A request that changes the state.
    type Command: Serialize + DeserializeOwned + Debug;
    /// The reply to a command.
    type Reply: Serialize + DeserializeOwned;
    /// A request that reads the state.
    type Query: Serialize + DeserializeOwned;
    /// The reply to a query.
    type Answer: Serialize + DeserializeOwned;

    /// The application versions that this binary can run. See [`StateMachine::versions`].
    const VERSIONS: RangeInclusive<u32> = 1..=1;

    /// See [`StateMachine::application_name`].
    const APPLICATION_NAME: Option<&'static str> = None;

    /// Whether replicas compare their entire states at checkpoints to detect divergence. A replica
    /// whose state differs stops serving.
    ///
    /// The comparison covers what [`to_checkpoint`](Self::to_checkpoint) writes. Turn it off only
    /// if checkpoints contain something that may differ between healthy replicas, or that changes
    /// when it is restored.
    const COMPARES_STATES: bool = true;

    /// Applies a committed command.
    fn apply(&mut self, context: &TypedContext<Self>, command: Self::Command) -> Self::Reply;

    /// Runs a read-only query.
    fn query(&self, context: &TypedContext<Self>, query: Self::Query) -> Self::Answer;

    /// Returns the version that introduced a command.
    fn version_of(_command: &Self::Command) -> u32 {
        1
    }

    /// Encodes the state for a checkpoint under the active `version`. This runs on a background
    /// thread, on a clone of the state.
    ///
    /// Override this if a release changes the state's type. For the versions before that release,
    /// convert the state to its old type and [`encode`] that, so that the previous release can
    /// still read every checkpoint until you activate the new one.
    ///
    /// # Errors
    /// Fails if the state cannot be encoded. The replica then keeps its log.
    fn to_checkpoint(self, _version: u32) -> io::Result<Vec<u8>> {
        encode(&self)
    }

    /// Decodes what [`to_checkpoint`](Self::to_checkpoint) wrote for `version`, in this release or
    /// another one. If you override that method, override this one to [`decode`] the old type and
    /// convert it.
    ///
    /// # Errors
    /// Fails if the bytes cannot be decoded.
    fn from_checkpoint(image: &[u8], _version: u32) -> io::Result<Self> {
        checkpoint::decode_unconverted(image)
    }

    /// See [`StateMachine::next_deadline_ms`].
    fn next_deadline_ms(&self) -> Option<u64> {
        None
    }

    /// See [`StateMachine::advance`].
    fn advance(&mut self, _context: &TypedContext<Self>) -> io::Result<()> {
        Ok(())
    }

    /// See [`StateMachine::set_time_back`].
    fn set_time_back(&mut self, _by_ms: u64) -> io::Result<()> {
        Ok(())
    }

    /// See [`StateMachine::end_batch`].
    fn end_batch(&mut self, _context: &TypedContext<Self>) -> io::Result<()> {
        Ok(())
    }

    /// See [`StateMachine::enter_new_cluster`].
    fn enter_new_cluster(&mut self, _context: &TypedContext<Self>) -> io::Result<()> {
        Ok(())
    }

    /// See [`StateMachine::session_opened`].
    fn session_opened(
        &mut self,
        _context: &TypedContext<Self>,
        _session: &SessionInfo,
    ) -> io::Result<()> {
        Ok(())
    }

    /// See [`StateMachine::session_ended`].
    fn session_ended(
        &mut self,
        _context: &TypedContext<Self>,
        _session: &SessionInfo,
        _why: Ended,
    ) -> io::Result<()> {
        Ok(())
    }

    /// See [`StateMachine::view`].
    fn view(&self) -> io::Result<AnyView> {
        no_view()
    }
}

/// The [`Context`] of a call to the typed state machine `M`.
///
/// The type parameter keeps one state machine from passing its context to another by accident. Such
/// a wrapper would compile without forwarding the optional items, and the inner state machine would
/// silently lose its timers and its versions. If you do write one, forward **every** item (Clippy's
/// `missing_trait_methods` checks the methods), and convert with `TypedContext::from(**context)`.
/// Unit tests create a context with `from` as well.
pub struct TypedContext<M>(Context, PhantomData<fn() -> M>);

impl<M> TypedContext<M> {
    /// Encodes `event`, and sends it to the subscribers of `topic`. All events of a topic should
    /// have one type, which you pass to [`TypedClient::subscribe_to`]. A subscriber gets
    /// [`Reason::WrongType`] if its type would misread the event, or if the event has a serde
    /// attribute that [cannot work](TypedStateMachine#serde).
    ///
    /// # Panics
    /// Same as [`Context::emit`].
    pub fn emit<E: Serialize + ?Sized>(&self, topic: &str, event: &E) {
        message::emit(&self.0, topic, event);
    }
}

impl<M> From<Context> for TypedContext<M> {
    fn from(context: Context) -> Self {
        Self(context, PhantomData)
    }
}

impl<M> std::ops::Deref for TypedContext<M> {
    type Target = Context;

    fn deref(&self) -> &Context {
        &self.0
    }
}

impl<M> Debug for TypedContext<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

fn decode_all<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    let cause = match postcard::take_from_bytes(bytes) {
        Ok((value, [])) => return Ok(value),
        Ok((_, rest)) => format!("{} bytes are left over", rest.len()),
        Err(error) => error.to_string(),
    };
    let text = format!("the data was not written as a `{}` ({cause})", type_name::<T>());
    Err(io::Error::new(io::ErrorKind::InvalidData, text))
}

/// Encodes a command or a query after `prefix`, and passes the bytes to `send`.
fn with_request<T: Serialize + DeserializeOwned + 'static, R>(
    prefix: &[u8],
    request: &T,
    send: impl FnOnce(&[u8]) -> R,
) -> Result<R, String> {
    Encoder::with(|encoder| {
        encoder.bytes.extend_from_slice(prefix);
        Reader::of::<T>().put(request, encoder).map(|()| send(&encoder.bytes))
    })
}

fn invalid_input(text: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, text)
}

/// Runs a [`TypedStateMachine`] in a replica.
pub struct Typed<M>(Adapter<M>);

/// Translates between bytes and the types of `M`.
struct Adapter<M> {
    machine: M,
    /// The version below which the active version never falls. It only exceeds the replica's for
    /// data from log format 4, in which the state machine kept the version itself.
    version_min: u32,
    /// Whether the log is still in that format, so that a command can raise `version_min`.
    is_unversioned: bool,
    reply: &'static Reader,
    answer: &'static Reader,
}

impl<M: TypedStateMachine> Typed<M> {
    /// Wraps the initial state, which must be the same on every replica.
    #[must_use]
    pub fn new(machine: M) -> Self {
        let (reply, answer) = (Reader::of::<M::Reply>(), Reader::of::<M::Answer>());
        Self(Adapter { machine, version_min: 1, is_unversioned: false, reply, answer })
    }

    /// Returns the current state, for example to inspect it after [`crate::backup::load`] or a
    /// replay.
    #[must_use]
    pub fn state(&self) -> &M {
        &self.0.machine
    }

    /// Encodes a command for [`crate::Handle::propose`].
    ///
    /// # Errors
    /// Fails if it [would not arrive](TypedStateMachine#serde) as it is.
    pub fn encode_command(command: &M::Command) -> io::Result<Bytes> {
        with_request(&[COMMAND], command, Bytes::copy_from_slice).map_err(invalid_input)
    }

    /// Encodes a query for [`crate::Handle::query`].
    ///
    /// # Errors
    /// Fails if it [would not arrive](TypedStateMachine#serde) as it is.
    pub fn encode_query(query: &M::Query) -> io::Result<Bytes> {
        with_request(&[], query, Bytes::copy_from_slice).map_err(invalid_input)
    }

    /// Decodes a command that [`Typed::encode_command`] produced. Returns `None` if the bytes are
    /// not a valid command.
    #[must_use]
    pub fn decode_command(bytes: &[u8]) -> Option<M::Command> {
        let (&COMMAND, command) = bytes.split_first()? else { return None };
        limits::decode(command)
    }

    /// Decodes the reply to a command that was encoded with [`Typed::encode_command`].
    ///
    /// # Errors
    /// Fails with [`Reason::Undecodable`] if the replicas rejected the command, and with
    /// [`Reason::WrongType`] if the reply has a different type.
    pub fn decode_reply(bytes: &[u8]) -> Result<M::Reply, Failure> {
        decode_reply(bytes)
    }
}

impl<M: TypedStateMachine> Adapter<M> {
    fn context(&self, context: &Context) -> TypedContext<M> {
        Context { version: context.version.max(self.version_min), ..*context }.into()
    }

    /// Applies a command that is not one of `M`'s.
    #[cold]
    fn apply_foreign(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut) {
        let activation =
            command.strip_prefix(UNVERSIONED_ACTIVATION).filter(|_| self.is_unversioned);
        match activation.map(decode_all::<u32>) {
            Some(Ok(version)) => {
                self.version_min = self.version_min.max(version);
                reply.put_u8(EXECUTED);
            }
            _ => {
                reply.put_u8(REFUSED);
                // The session's next command must not take effect without this one (rule S20).
                if let Some(session) = context.session() {
                    context.end_session(session.name());
                }
            }
        }
    }
}

impl<M> Debug for Typed<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Typed").finish_non_exhaustive()
    }
}

/// Writes the reply to an executed request, or else [`UNENCODABLE`], and then returns why.
fn put_reply<T>(reader: &Reader, value: &T, reply: &mut BytesMut) -> Result<(), String>
where
    T: Serialize + DeserializeOwned,
{
    Encoder::with(|encoder| {
        let panicked = |_| Err(message::cannot_encode::<T>("its `Serialize` has panicked"));
        let result = guard(|| reader.put(value, encoder)).unwrap_or_else(panicked);
        reply.put_u8(if result.is_ok() { EXECUTED } else { UNENCODABLE });
        result.map(|()| reply.extend_from_slice(&encoder.bytes))
    })
}

/// Writes a reply as it was written before protocol version 5, which a replay has to reproduce.
#[cold]
fn put_plain_reply(value: &impl Serialize, reply: &mut BytesMut) {
    reply.put_u8(EXECUTED);
    Encoder::with(|encoder| {
        // The client cannot decode an incomplete reply, and reports that.
        let _ = guard(|| encoder.put_plain(value));
        reply.extend_from_slice(&encoder.bytes);
    });
}

/// The leading type or variant name in the `Debug` output of `value`, if there is one.
fn variant_name(value: impl Debug) -> String {
    /// Captures the first write and then fails. A derived `Debug` writes the name first and in one
    /// piece, so this skips the contents.
    struct FirstPiece(String);

    impl fmt::Write for FirstPiece {
        fn write_str(&mut self, piece: &str) -> fmt::Result {
            if piece.starts_with(char::is_uppercase) && piece.chars().all(char::is_alphanumeric) {
                self.0 = piece.into();
            }
            Err(fmt::Error)
        }
    }

    let mut name = FirstPiece(String::new());
    let _ = fmt::write(&mut name, format_args!("{value:?}"));
    name.0
}

impl<M: TypedStateMachine> AnyStateMachine for Typed<M> {
    fn methods(&self) -> &dyn StateMachine {
        &self.0
    }

    fn methods_mut(&mut self) -> &mut dyn StateMachine {
        &mut self.0
    }

    fn identity(&self) -> ApplicationIdentity {
        identity::of(self.state())
    }

    fn can_decode(&self, command: &[u8]) -> bool {
        Self::decode_command(command).is_some() || command.starts_with(UNVERSIONED_ACTIVATION)
    }

    fn set_unversioned(&mut self, is_unversioned: bool) {
        self.0.is_unversioned = is_unversioned;
    }

    fn default_describer(&self) -> Option<Describer> {
        Some(|bytes| Self::decode_command(bytes).map(variant_name).unwrap_or_default())
    }
}

impl<M: TypedStateMachine> StateMachine for Adapter<M> {
    fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut) {
        let context = self.context(context);
        // An older binary cannot decode an inactive command, so we must reject it in exactly the
        // same way.
        let is_active = |command: &M::Command| M::version_of(command) <= context.version;
        // Decoding runs the application's code, but cannot change the state.
        match guard(|| Typed::<M>::decode_command(command).filter(is_active)).ok().flatten() {
            Some(command) => {
                let value = self.machine.apply(&context, command);
                if !context.is_canonical() {
                    put_plain_reply(&value, reply);
                } else if let Err(cause) = put_reply(self.reply, &value, reply) {
                    tracing::error!(?cause, "a command was applied, but its reply is lost");
                }
            }
            None => self.apply_foreign(&context, command, reply),
        }
    }

    fn query(&self, context: &Context, query: &[u8], reply: &mut BytesMut) {
        let Some(query) = limits::decode(query) else { return reply.put_u8(REFUSED) };
        let value = self.machine.query(&self.context(context), query);
        if let Err(cause) = put_reply(self.answer, &value, reply) {
            reply.put_slice(cause.as_bytes());
        }
    }

    fn checkpoint(&self, version: u32) -> Option<CheckpointView> {
        let machine = self.machine.clone();
        let version = version.max(self.version_min);
        Some(CheckpointView::with_digest(
            machine,
            move |machine, out| checkpoint::write(machine, version, out),
            move |machine| checkpoint::digest(machine, version),
        ))
    }

    fn restore(&mut self, image: &mut dyn Read, _: u32) -> io::Result<()> {
        let mut bytes = Vec::new();
        image.read_to_end(&mut bytes)?;
        let mut rest = &bytes[..];
        let format = rest.try_get_u32_le()?;
        let active = rest.try_get_u32_le()?;
        // The replica has checked its own version, which data from log format 4 does not have.
        UnsupportedVersion::check(format, M::VERSIONS.into())?;
        self.machine = checkpoint::restore(rest, format)?;
        self.version_min = active;
        Ok(())
    }

    fn versions(&self) -> RangeInclusive<u32> {
        M::VERSIONS
    }

    fn next_deadline_ms(&self) -> Option<u64> {
        self.machine.next_deadline_ms()
    }

    fn view(&self) -> io::Result<AnyView> {
        self.machine.view()
    }

    fn advance(&mut self, context: &Context) -> io::Result<()> {
        self.machine.advance(&self.context(context))
    }

    fn set_time_back(&mut self, by_ms: u64) -> io::Result<()> {
        self.machine.set_time_back(by_ms)
    }

    fn end_batch(&mut self, context: &Context) -> io::Result<()> {
        UnsupportedVersion::check(context.version.max(self.version_min), M::VERSIONS.into())?;
        self.machine.end_batch(&self.context(context))
    }

    fn enter_new_cluster(&mut self, context: &Context) -> io::Result<()> {
        self.machine.enter_new_cluster(&self.context(context))
    }

    fn session_opened(&mut self, context: &Context, session: &SessionInfo) -> io::Result<()> {
        self.machine.session_opened(&self.context(context), session)
    }

    fn session_ended(
        &mut self,
        context: &Context,
        session: &SessionInfo,
        why: Ended,
    ) -> io::Result<()> {
        self.machine.session_ended(&self.context(context), session, why)
    }

    fn checkpoint_format(&self) -> Option<u32> {
        M::COMPARES_STATES.then_some(*M::VERSIONS.end())
    }
}

fn decode_reply<T: DeserializeOwned>(reply: &[u8]) -> Result<T, Failure> {
    let name = type_name::<T>();
    let text = match reply.split_first() {
        Some((&EXECUTED, value)) => match decode_all(value) {
            Ok(value) => return Ok(value),
            Err(error) => format!(
                "cannot read the reply: {error}. If a newer release has added a variant, upgrade \
                 this client"
            ),
        },
        Some((&REFUSED, [])) => return Err(Failure::Rejected(Reason::Undecodable)),
        Some((&UNENCODABLE, [])) => format!(
            "the command was applied, but the replica cannot encode its reply `{name}`. The \
             replica's log names the cause, such as `#[serde(skip_serializing_if)]` or \
             `#[serde(skip)]`"
        ),
        Some((&UNENCODABLE, cause)) => format!("the replica {}", String::from_utf8_lossy(cause)),
        _ => format!("the reply is not a `{name}`; check that the state machine is typed"),
    };
    Err(Failure::Unknown(Reason::WrongType(text)))
}
