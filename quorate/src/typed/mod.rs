//! [`TypedStateMachine`]: commands, queries, replies and the state as serde types.
//!
//! # Why new commands are activated
//!
//! In a rolling upgrade, replicas with the old and the new program apply the same log. The old
//! program cannot decode a new command. If it skipped a command that the new program applies, their
//! states would differ permanently. If it stopped at whatever it cannot decode, any client could
//! stop the cluster with damaged bytes.
//!
//! The active version of the commands is therefore part of the replicated state. A command of a
//! later version gets the same error from both programs: the old one cannot decode it, and the new
//! one finds that it is not active. `TypedClient::activate` raises the version when all members
//! have reported that they support it. A program that meets an activated version that it does not
//! support, for example after a rollback, stops applying commands. For that reason only the process
//! of a replica may propose an activation, and remote clients get an error
//! (`StateMachine::privileged_commands`).
//!
//! Two alternatives were rejected:
//!
//! * With a format that has field names, such as CBOR, an old program silently ignores an unknown
//!   field, and its state differs. Values are also larger.
//! * With automatic activation, as for the protocol version of the replicas, an application could
//!   not return to the old program after it has tried the new one.

mod limits;

use crate::status::PeerStatus;
use crate::{
    AnyStateMachine, AnyView, Bytes, BytesMut, CheckpointView, CommandFilter, Consistency, Context,
    Describer, Failure, Handle, Pending, Reason, StateMachine,
};
use bytes::{Buf, BufMut};
use postcard::ser_flavors::Flavor;
use quorate_replica::{Durable, guard, no_view};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt::{self, Debug};
use std::future::Future;
use std::io::{self, Read};
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::Poll;

/// First byte of a command of the application.
const COMMAND: u8 = 0;
/// First bytes of the command that activates a version. Long, so that no damaged command of the
/// application is one.
const ACTIVATE: &[u8] = b"\x01quorate activate";

/// First byte of a reply: the request was executed.
const EXECUTED: u8 = 0;
/// The whole reply to a request that does not decode, or is not active.
const REFUSED: u8 = 1;

/// A replicated state with typed commands and queries. A replica runs it in a [`Typed`], and
/// [`TypedClient`] sends it requests.
///
/// # Determinism
///
/// Every replica applies the same commands in the same order, and must reach the same state: no
/// clock (use [`Context::time_ms`]), no random numbers, no iteration in hash order. Keep maps in a
/// `BTreeMap`: equal states must serialize to equal bytes. The crate `quorate-test` checks this.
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
/// operations iterative, or have `apply` reject the offending commands when the log is replayed.
/// In the latter case, the limit must still accept every command that precedes any replica's newest
/// checkpoint, or the replicas will diverge.
///
/// # Checkpoints
///
/// A checkpoint clones the state between two commands, and a thread in the background serializes
/// the clone. Commands wait for the clone, which takes time in proportion to the state: measured,
/// 0.12 s for a `BTreeMap` of a million pairs of `u64`. For more, use collections that share their
/// content, such as `rpds::RedBlackTreeMapSync`: its clone took 1 µs, and an insertion 6 µs instead
/// of 0.6 µs.
///
/// Writing a checkpoint, and restoring one, needs memory for the state and for its encoded form. A
/// new checkpoint is decoded once, and fails if that is not possible: postcard does not support
/// untagged and internally tagged enums.
///
/// # Rolling upgrades
///
/// The encoding is [postcard](https://postcard.jamesmunns.com): add variants at the end of an enum,
/// and change neither existing ones nor what they do. For each release with new commands:
///
/// 1. Raise [`VERSION`](Self::VERSION), and return it from [`version_of`](Self::version_of) for the
///    new commands.
/// 2. Upgrade the replicas one by one. They reject the new commands. A replica with the old program
///    cannot restore a checkpoint of the new one: upgrade it first if it was offline for long.
/// 3. When all replicas run the new program, call [`TypedClient::activate`].
pub trait TypedStateMachine: Clone + Serialize + DeserializeOwned + Send + 'static {
    /// A request that changes the state.
    type Command: Serialize + DeserializeOwned + Debug;
    /// The reply to a command.
    type Reply: Serialize + DeserializeOwned;
    /// A request that reads the state.
    type Query: Serialize + DeserializeOwned;
    /// The reply to a query.
    type Answer: Serialize + DeserializeOwned;

    /// Newest version of the commands that this program supports. A new cluster starts with
    /// version 1.
    const VERSION: u32 = 1;

    /// Whether the replicas compare their whole states at checkpoints: see
    /// `StateMachine::checkpoint_format`. If equal states of one [`VERSION`](Self::VERSION) can
    /// serialize to different bytes, as with a `HashMap`, this takes healthy replicas out of
    /// service.
    const COMPARES_STATES: bool = false;

    /// Applies a committed command.
    fn apply(&mut self, context: &TypedContext<Self>, command: Self::Command) -> Self::Reply;

    /// Runs a read-only query.
    fn query(&self, context: &TypedContext<Self>, query: Self::Query) -> Self::Answer;

    /// The version that introduced a command.
    fn version_of(_command: &Self::Command) -> u32 {
        1
    }

    /// Decodes the state from a checkpoint of this or an older version of the program. Override it
    /// when the type of the state changes, and [`decode`] the older type.
    ///
    /// # Errors
    /// When the bytes do not decode.
    fn from_checkpoint(_version: u32, image: &[u8]) -> io::Result<Self> {
        decode(image)
    }

    /// See [`StateMachine::next_deadline_ms`].
    fn next_deadline_ms(&self) -> Option<u64> {
        None
    }

    /// See [`StateMachine::advance`].
    fn advance(&mut self, _time_ms: u64) -> io::Result<()> {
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
    fn enter_new_cluster(&mut self, _time_ms: u64) -> io::Result<()> {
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
/// silently lose its timers and its version. If you do write one, forward **every** item (Clippy's
/// `missing_trait_methods` checks the methods), and convert with `TypedContext::from(**context)`.
/// Unit tests create a context with `from` as well.
pub struct TypedContext<M>(Context, PhantomData<fn() -> M>);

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
/// When the bytes are no such value.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    let invalid = |text: String| io::Error::new(io::ErrorKind::InvalidData, text);
    match postcard::take_from_bytes(bytes) {
        Ok((value, [])) => Ok(value),
        Ok((_, rest)) => Err(invalid(format!("{} bytes follow the value", rest.len()))),
        Err(error) => Err(invalid(error.to_string())),
    }
}

/// Appends a value. Fails for what postcard does not support, for example `#[serde(flatten)]`.
fn encode<T: Serialize>(value: &T, out: &mut BytesMut) -> io::Result<()> {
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
    describer: Describer,
    machine: M,
    /// The active version: replicated, and part of a checkpoint.
    active: u32,
}

impl<M: TypedStateMachine> Typed<M> {
    /// Starts with the state `machine`, which must be the same on every replica.
    #[must_use]
    pub fn new(machine: M) -> Self {
        let describer =
            |bytes: &[u8]| Self::decode_command(bytes).map(variant_name).unwrap_or_default();
        Self(Adapter { describer, machine, active: 1 })
    }

    /// Sets how the status and the logs name a slow or failing command. By default they show only
    /// its enum variant and its length, because commands may contain secrets.
    #[must_use]
    pub fn describe_with(self, describer: Describer) -> Self {
        Self(Adapter { describer, ..self.0 })
    }

    /// The state, for example after [`crate::backup::load`] or a replay.
    #[must_use]
    pub fn state(&self) -> &M {
        &self.0.machine
    }

    /// Encodes a command for [`Handle::propose`].
    ///
    /// # Errors
    /// When the type contains something that postcard does not support.
    pub fn encode_command(command: &M::Command) -> io::Result<Bytes> {
        let mut bytes = BytesMut::new();
        bytes.put_u8(COMMAND);
        encode(command, &mut bytes)?;
        Ok(bytes.freeze())
    }

    /// Encodes a query for [`Handle::query`].
    ///
    /// # Errors
    /// When the type contains something that postcard does not support.
    pub fn encode_query(query: &M::Query) -> io::Result<Bytes> {
        let mut bytes = BytesMut::new();
        encode(query, &mut bytes)?;
        Ok(bytes.freeze())
    }

    /// The inverse of [`Typed::encode_command`]. `None` if the bytes are no such command.
    #[must_use]
    pub fn decode_command(bytes: &[u8]) -> Option<M::Command> {
        let (&COMMAND, command) = bytes.split_first()? else { return None };
        limits::decode(command)
    }

    /// Decodes the reply to a command of [`Typed::encode_command`].
    ///
    /// # Errors
    /// [`Reason::Undecodable`] if the replicas rejected the command, or the reply has another type.
    pub fn decode_reply(bytes: &[u8]) -> Result<M::Reply, Failure> {
        decode_reply(bytes)
    }
}

impl<M: TypedStateMachine> Adapter<M> {
    /// # Panics
    /// If this program does not support the version. It would reach another state than the other
    /// replicas, so it must not continue.
    fn activate(&mut self, version: u32) {
        assert!(
            version <= M::VERSION,
            "version {version} of the commands is active, and this program supports {}: upgrade it",
            M::VERSION
        );
        self.active = self.active.max(version);
    }
}

impl<M> Debug for Typed<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Typed").field("active", &self.0.active).finish_non_exhaustive()
    }
}

/// Writes the reply to an executed request.
fn put_reply<T: Serialize>(value: &T, reply: &mut BytesMut) {
    reply.put_u8(EXECUTED);
    // The client reports an incomplete reply as undecodable.
    let _ = guard(|| encode(value, reply));
}

/// The leading type or variant name in the `Debug` output of `value`, if there is one.
fn variant_name(value: impl Debug) -> String {
    /// A derived `Debug` writes the name first, in one piece. Failing then skips the contents.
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

    fn as_durable(&mut self) -> Option<&mut Durable> {
        None
    }
}

impl<M: TypedStateMachine> StateMachine for Adapter<M> {
    fn inner(&self) -> &dyn StateMachine {
        self
    }

    fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut) {
        if let Some(Ok(version)) = command.strip_prefix(ACTIVATE).map(decode) {
            self.activate(version);
            return put_reply(&(), reply);
        }
        // An older program cannot decode a command that is not active yet. Its reply must be equal.
        let is_active = |command: &M::Command| M::version_of(command) <= self.active;
        // Decoding runs the application's code, but cannot change the state.
        match guard(|| Typed::<M>::decode_command(command).filter(is_active)).ok().flatten() {
            Some(command) => put_reply(&self.machine.apply(&(*context).into(), command), reply),
            None => reply.put_u8(REFUSED),
        }
    }

    fn query(&self, context: &Context, query: &[u8], reply: &mut BytesMut) {
        match limits::decode(query) {
            Some(query) => put_reply(&self.machine.query(&(*context).into(), query), reply),
            None => reply.put_u8(REFUSED),
        }
    }

    fn checkpoint(&self) -> Option<CheckpointView> {
        let machine = self.machine.clone();
        let active = self.active;
        Some(CheckpointView::new(move |out| out.write_all(&serialize(machine, active)?)))
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        let mut bytes = Vec::new();
        image.read_to_end(&mut bytes)?;
        let mut rest = &bytes[..];
        if rest.len() < 8 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        let written_by = rest.get_u32_le();
        let active = rest.get_u32_le();
        if written_by > M::VERSION {
            return Err(io::Error::new(
                io::ErrorKind::Unsupported,
                format!(
                    "version {written_by} of the program wrote the checkpoint, and this is version \
                     {}: upgrade it",
                    M::VERSION
                ),
            ));
        }
        self.machine = M::from_checkpoint(written_by, rest)?;
        self.active = active;
        Ok(())
    }

    fn next_deadline_ms(&self) -> Option<u64> {
        self.machine.next_deadline_ms()
    }

    fn view(&self) -> io::Result<AnyView> {
        self.machine.view()
    }

    fn advance(&mut self, time_ms: u64) -> io::Result<()> {
        self.machine.advance(time_ms)
    }

    fn set_time_back(&mut self, by_ms: u64) -> io::Result<()> {
        self.machine.set_time_back(by_ms)
    }

    fn end_batch(&mut self, context: &Context) -> io::Result<()> {
        self.machine.end_batch(&(*context).into())
    }

    fn enter_new_cluster(&mut self, time_ms: u64) -> io::Result<()> {
        self.machine.enter_new_cluster(time_ms)
    }

    fn describer(&self) -> Option<Describer> {
        Some(self.describer)
    }

    fn privileged_commands(&self) -> Option<CommandFilter> {
        // An activation stops every replica that does not support its version.
        Some(|command| command.starts_with(ACTIVATE))
    }

    fn checkpoint_format(&self) -> Option<u32> {
        M::COMPARES_STATES.then_some(M::VERSION)
    }
}

/// A checkpoint: program version u32, active version u32, and the state.
///
/// # Errors
/// If the state does not encode and decode: the log must not be trimmed behind a checkpoint that no
/// replica can restore.
fn serialize<M: TypedStateMachine>(machine: M, active: u32) -> io::Result<BytesMut> {
    let unsupported = |error| {
        io::Error::other(format!("postcard does not support the type of the state: {error}"))
    };
    let mut bytes = BytesMut::new();
    bytes.put_u32_le(M::VERSION);
    bytes.put_u32_le(active);
    encode(&machine, &mut bytes).map_err(unsupported)?;
    drop(machine);
    M::from_checkpoint(M::VERSION, &bytes[8..]).map_err(unsupported)?;
    Ok(bytes)
}

/// Sends typed requests to a [`Typed`] state machine: through the [`Handle`] of a replica in this
/// process, or a [`Client`](crate::Client) of replicas in other processes.
pub struct TypedClient<M> {
    requests: Requests,
    machine: PhantomData<fn() -> M>,
}

#[derive(Clone, Debug)]
enum Requests {
    Local(Handle),
    #[cfg(feature = "client")]
    Remote(crate::Client),
}

impl<M: TypedStateMachine> TypedClient<M> {
    /// A clone whose requests have this timeout: see [`Handle::with_timeout`].
    #[must_use]
    pub fn with_timeout(&self, timeout: std::time::Duration) -> Self {
        let requests = match &self.requests {
            Requests::Local(handle) => Requests::Local(handle.with_timeout(timeout)),
            #[cfg(feature = "client")]
            Requests::Remote(client) => Requests::Remote(client.with_timeout(timeout)),
        };
        Self { requests, machine: PhantomData }
    }

    /// Executes a command. Resolves to its reply when it is committed and applied.
    #[must_use]
    pub fn execute(&self, command: &M::Command) -> TypedPending<M::Reply> {
        TypedPending::new(Typed::<M>::encode_command(command), |bytes| match &self.requests {
            Requests::Local(handle) => handle.propose(bytes),
            #[cfg(feature = "client")]
            Requests::Remote(client) => client.propose(bytes),
        })
    }

    /// Runs a query.
    #[must_use]
    pub fn query(&self, query: &M::Query, consistency: Consistency) -> TypedPending<M::Answer> {
        TypedPending::new(Typed::<M>::encode_query(query), |bytes| match &self.requests {
            Requests::Local(handle) => handle.query(bytes, consistency),
            #[cfg(feature = "client")]
            Requests::Remote(client) => client.query(bytes, consistency),
        })
    }

    /// Activates the commands of [`TypedStateMachine::VERSION`], for good. `handle` is that of a
    /// replica in this process.
    ///
    /// Fails with [`Reason::NotUpgraded`] while a member has not reported this version: it is
    /// offline, runs an older program, or its process has not created a [`TypedClient`] from its
    /// [`Handle`]. It also fails before this replica has joined its cluster.
    #[must_use]
    pub fn activate(handle: &Handle) -> TypedPending<()> {
        let status = handle.status();
        let Some(members) = &status.configuration else {
            return TypedPending::rejected(Reason::NotUpgraded(status.node));
        };
        let is_old = |peer: &&PeerStatus| {
            members.names(peer.node) && (peer.outdated || peer.app_tag < M::VERSION)
        };
        if let Some(old) = status.peers.iter().find(is_old) {
            return TypedPending::rejected(Reason::NotUpgraded(old.node));
        }

        let mut bytes = BytesMut::from(ACTIVATE);
        let encoded = encode(&M::VERSION, &mut bytes).map(|()| bytes.freeze());
        TypedPending::new(encoded, |bytes| handle.propose(bytes))
    }
}

impl<M: TypedStateMachine> From<Handle> for TypedClient<M> {
    /// Also sets the replica's application tag ([`Handle::set_app_tag`]) to the version of this
    /// program, for [`TypedClient::activate`].
    fn from(handle: Handle) -> Self {
        handle.set_app_tag(M::VERSION);
        Self { requests: Requests::Local(handle), machine: PhantomData }
    }
}

#[cfg(feature = "client")]
impl<M> From<crate::Client> for TypedClient<M> {
    fn from(client: crate::Client) -> Self {
        Self { requests: Requests::Remote(client), machine: PhantomData }
    }
}

impl<M> Clone for TypedClient<M> {
    fn clone(&self) -> Self {
        Self { requests: self.requests.clone(), machine: PhantomData }
    }
}

impl<M> Debug for TypedClient<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TypedClient").field(&self.requests).finish()
    }
}

/// A typed reply: a future, or [`TypedPending::wait`] outside async code.
#[derive(Debug)]
pub struct TypedPending<T> {
    pending: Pending,
    reply: PhantomData<fn() -> T>,
}

impl<T: DeserializeOwned> TypedPending<T> {
    fn new(request: io::Result<Bytes>, send: impl FnOnce(&[u8]) -> Pending) -> Self {
        match request {
            Ok(bytes) => Self { pending: send(&bytes), reply: PhantomData },
            Err(_) => Self::rejected(Reason::Undecodable),
        }
    }

    fn rejected(reason: Reason) -> Self {
        let (responder, pending) = Pending::channel();
        responder.send(Err(Failure::Rejected(reason)));
        Self { pending, reply: PhantomData }
    }

    /// Blocks the current thread until the outcome is known.
    ///
    /// # Errors
    /// [`Failure`], which states whether the request may have taken effect. With
    /// [`Reason::Undecodable`] the replicas rejected the request, or its reply has another type.
    ///
    /// # Panics
    /// Inside an async runtime, as all blocking calls do: await the future there.
    pub fn wait(self) -> Result<T, Failure> {
        decode_reply(&self.pending.wait()?)
    }

    /// See [`Pending::spin_wait`].
    ///
    /// # Errors
    /// As [`TypedPending::wait`].
    pub fn spin_wait(self, limit: std::time::Duration) -> Result<T, Failure> {
        decode_reply(&self.pending.spin_wait(limit)?)
    }
}

impl<T: DeserializeOwned> Future for TypedPending<T> {
    type Output = Result<T, Failure>;

    fn poll(mut self: Pin<&mut Self>, context: &mut std::task::Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.pending).poll(context).map(|reply| decode_reply(&reply?))
    }
}

fn decode_reply<T: DeserializeOwned>(reply: &[u8]) -> Result<T, Failure> {
    match reply.split_first() {
        Some((&EXECUTED, value)) => {
            decode(value).map_err(|_| Failure::Unknown(Reason::Undecodable))
        }
        Some((&REFUSED, [])) => Err(Failure::Rejected(Reason::Undecodable)),
        _ => Err(Failure::Unknown(Reason::Undecodable)),
    }
}
