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

mod client;
mod digest;
mod feed;
mod identity;
mod limits;
mod probe;
#[cfg(feature = "client")]
mod session;
mod shape;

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
use postcard::ser_flavors::Flavor;
use quorate_replica::{
    ApplicationIdentity, UNVERSIONED_ACTIVATION, UnsupportedVersion, guard, no_view,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt::{self, Debug};
use std::io::{self, Read, Write};
use std::marker::PhantomData;
use std::ops::RangeInclusive;

/// The first byte of a command.
const COMMAND: u8 = 0;

/// The first byte of the reply to a request that was executed.
const EXECUTED: u8 = 0;
/// The entire reply to a request that cannot be decoded or is not active yet.
const REFUSED: u8 = 1;

/// A state machine whose state, commands and queries are serde types. Wrap it in [`Typed`] to run
/// it on a replica, and send it requests with a [`TypedClient`].
///
/// # Determinism
///
/// Every replica applies the same commands in the same order, and must end up in the same state.
/// Don't read the clock (use [`Context::time_ms`] instead), generate random numbers, or iterate in
/// hash order. The `quorate-test` crate checks all of this for you. It also requires equal states
/// to serialize to equal bytes, so prefer `BTreeMap` to `HashMap`.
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
/// The replica test-decodes every new checkpoint, and the checkpoint fails if it cannot be read
/// back. This happens with untagged and internally tagged enums, which postcard doesn't support.
///
/// # Rolling upgrades
///
/// Values are encoded by position, with [postcard](https://postcard.jamesmunns.com). A replica
/// therefore records the types of the command and the state, and refuses to start with types that
/// would misread its data.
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
    /// The comparison covers what [`to_checkpoint`](Self::to_checkpoint) writes, and ignores the
    /// order of the elements in maps, sets and lists. Turn it off only if checkpoints contain
    /// something else that may differ between healthy replicas.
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
        decode(image)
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
    /// have one type, which you pass to [`TypedClient::subscribe_to`].
    ///
    /// # Panics
    /// Same as [`Context::emit`], and if the type uses a serde feature that postcard doesn't
    /// support.
    pub fn emit<E: Serialize + ?Sized>(&self, topic: &str, event: &E) {
        // Most events fit here, and then need no allocation.
        match postcard::to_slice(event, &mut [0; 256]) {
            Ok(payload) => self.0.emit(topic, payload),
            Err(_) => {
                let mut payload = BytesMut::new();
                put_value(&event, &mut payload).expect("the event can be encoded");
                self.0.emit(topic, &payload);
            }
        }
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

/// Decodes all of `bytes`, for [`TypedStateMachine::from_checkpoint`]. A state may be nested more
/// deeply than a command, so this has no depth limit: never use it for untrusted input. Deep
/// nesting can overflow the stack: see [Limits](TypedStateMachine#limits).
///
/// # Errors
/// Fails if `bytes` is not exactly one valid encoding of a `T`.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    identity::on_decode::<T>();
    decode_all(bytes)
}

fn decode_all<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    let invalid = |text: String| io::Error::new(io::ErrorKind::InvalidData, text);
    match postcard::take_from_bytes(bytes) {
        Ok((value, [])) => Ok(value),
        Ok((_, rest)) => Err(invalid(format!(
            "{} bytes are left over after decoding, so the data was probably written with a \
             different type; check that the writer and the reader use the same type definition",
            rest.len()
        ))),
        Err(error) => {
            let name = std::any::type_name::<T>();
            Err(invalid(format!("cannot decode the data as `{name}`: {error}")))
        }
    }
}

/// Encodes a value, for [`TypedStateMachine::to_checkpoint`].
///
/// # Errors
/// Fails if the type uses a serde feature that postcard doesn't support, such as
/// `#[serde(flatten)]`.
pub fn encode<T: Serialize>(value: &T) -> io::Result<Vec<u8>> {
    let mut bytes = BytesMut::new();
    put_value(value, &mut bytes)?;
    digest::on_encoded(value, &bytes);
    Ok(bytes.into())
}

fn put_value<T: Serialize>(value: &T, out: &mut BytesMut) -> io::Result<()> {
    let written = postcard::serialize_with_flavor(value, Output(out));
    written.map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error.to_string()))
}

struct Output<'a>(&'a mut BytesMut);

impl Flavor for Output<'_> {
    type Output = ();

    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.0.put_u8(byte);
        Ok(())
    }

    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        self.0.put_slice(bytes);
        Ok(())
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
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
}

impl<M: TypedStateMachine> Typed<M> {
    /// Wraps the initial state, which must be the same on every replica.
    #[must_use]
    pub fn new(machine: M) -> Self {
        Self(Adapter { machine, version_min: 1, is_unversioned: false })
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
    /// Fails if the type uses a serde feature that postcard doesn't support.
    pub fn encode_command(command: &M::Command) -> io::Result<Bytes> {
        let mut bytes = BytesMut::new();
        bytes.put_u8(COMMAND);
        put_value(command, &mut bytes)?;
        Ok(bytes.freeze())
    }

    /// Encodes a query for [`crate::Handle::query`].
    ///
    /// # Errors
    /// Fails if the type uses a serde feature that postcard doesn't support.
    pub fn encode_query(query: &M::Query) -> io::Result<Bytes> {
        let mut bytes = BytesMut::new();
        put_value(query, &mut bytes)?;
        Ok(bytes.freeze())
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
    /// Fails with [`Reason::Undecodable`] if the replicas rejected the command, or if the reply has
    /// a different type.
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
                put_reply(&(), reply);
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

/// Writes the reply to an executed request.
fn put_reply<T: Serialize>(value: &T, reply: &mut BytesMut) {
    reply.put_u8(EXECUTED);
    // The client reports an incomplete reply as undecodable.
    let _ = guard(|| put_value(value, reply));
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
        identity::of(Some(self.state()))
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
            Some(command) => put_reply(&self.machine.apply(&context, command), reply),
            None => self.apply_foreign(&context, command, reply),
        }
    }

    fn query(&self, context: &Context, query: &[u8], reply: &mut BytesMut) {
        match limits::decode(query) {
            Some(query) => put_reply(&self.machine.query(&self.context(context), query), reply),
            None => reply.put_u8(REFUSED),
        }
    }

    fn checkpoint(&self, version: u32) -> Option<CheckpointView> {
        let machine = self.machine.clone();
        let version = version.max(self.version_min);
        Some(CheckpointView::with_digest(
            machine,
            move |machine, out| write_checkpoint(machine, version, out),
            move |machine| digest::of_state(machine, version),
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
        self.machine = M::from_checkpoint(rest, format)?;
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

/// Writes a checkpoint: the version of its format (u32), the active version (u32), and the state.
/// The two versions only differ in data from log format 4.
///
/// # Errors
/// Fails if the state cannot be encoded and decoded again. We check both because the log must never
/// be trimmed up to a checkpoint that no replica can restore.
fn write_checkpoint<M: TypedStateMachine>(
    machine: M,
    version: u32,
    out: &mut dyn Write,
) -> io::Result<()> {
    let unsupported = |error| {
        io::Error::other(format!(
            "the state cannot be encoded and decoded again ({error}). Avoid untagged and \
             internally tagged enums and `serde(flatten)`, which postcard does not support, and \
             check that `to_checkpoint` and `from_checkpoint` use the same type for version \
             {version}"
        ))
    };
    let image = machine.to_checkpoint(version).map_err(unsupported)?;
    M::from_checkpoint(&image, version).map_err(unsupported)?;
    out.write_all([version.to_le_bytes(); 2].as_flattened())?;
    out.write_all(&image)
}

fn decode_reply<T: DeserializeOwned>(reply: &[u8]) -> Result<T, Failure> {
    match reply.split_first() {
        Some((&EXECUTED, value)) => {
            decode_all(value).map_err(|_| Failure::Unknown(Reason::Undecodable))
        }
        Some((&REFUSED, [])) => Err(Failure::Rejected(Reason::Undecodable)),
        _ => Err(Failure::Unknown(Reason::Undecodable)),
    }
}
