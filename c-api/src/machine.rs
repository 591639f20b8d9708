//! Adapts a table of C callbacks to [`StateMachine`] or [`DurableStateMachine`].
//!
//! Every `unsafe` call to a callback relies on a promise from `quorate_start`'s caller, which the
//! `SAFETY` comments refer to as the table's contract: the functions have the declared signatures,
//! and they accept `state` on any thread until `quorate_stop` returns. [`Callbacks`] makes
//! `quorate_stop` wait for the last call. All other arguments are borrowed from values that outlive
//! the call.

use crate::arguments::{c_string, required, string};
use crate::context::{Context, Ended, SessionInfo, SessionNames};
use crate::error::Access::{self, Effects, NoEffects};
use crate::error::{Error, Result, callback, fallible, fallible_with};
use crate::snapshot::{Directory, Scratch};
use crate::streams::{Reader, Writer, reading, writing};
use bytes::BufMut;
use parking_lot::Mutex;
use quorate::durable::{
    Durable, DurableStateMachine, ReceivedFiles, Snapshot, SnapshotFile, Syncer,
};
use quorate::{
    AnyStateMachine, ApplicationIdentity, Builder, BytesMut, CheckpointView, MachineKind,
    StateMachine, session,
};
use std::ffi::{c_char, c_int, c_void};
use std::io::{self, Read, Write};
use std::mem::{MaybeUninit, offset_of};
use std::ops::RangeInclusive;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, mpsc};

/// Your state machine. Zero the struct, set `size`, `state`, `apply` and `query`, and then fill in
/// either the fields marked "In memory" or those marked "On disk". quorate_start() fails if a
/// required one is missing.
///
/// The callbacks must be deterministic: no clocks, no randomness, no uninitialized padding in a
/// reply. Unless noted otherwise they run one at a time, but not always on the same thread, and
/// concurrently with the rest of your application. Always read the state through quorate_query()
/// instead of accessing it directly.
///
/// A callback returns 0, an errno value, or the result of quorate_fail(). If `query`, `save`,
/// `freeze` or `snapshot` fails, only that request or checkpoint fails, so these must not change
/// the state. If `restore` fails, the replica retries a peer's snapshot after a pause, and at
/// startup tries an older checkpoint if it has one. Any other failure makes quorate_start() fail,
/// or takes the replica out of service until it restarts. If `apply` gets an invalid command, write
/// an error reply and return 0, because failing would stop every replica.
///
/// Every release must treat a command exactly alike, including the text of an error reply. If a
/// release adds or changes a command, or changes what `save` or `commit` writes, raise
/// `newest_version`. Keep the old behaviour while the context has an older `version`, and call
/// quorate_activate() once all replicas are upgraded. See docs/operating/upgrade.md.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct Machine {
    /// sizeof(quorate_machine).
    pub size: usize,
    /// The first argument of the callbacks. It must stay valid until quorate_stop() returns.
    pub state: *mut c_void,
    /// The range of application versions that this binary can run, where 0 stands for 1. No
    /// callback applies or restores anything from another version. A new cluster starts with the
    /// oldest one.
    pub oldest_version: u32,
    pub newest_version: u32,
    /// Applies a committed command and writes the reply. Each command takes effect in the state
    /// exactly once, but a restart applies the commands since the last checkpoint or commit again,
    /// so avoid other side effects. `command` is neither aligned nor NUL-terminated.
    pub apply: Option<
        unsafe extern "C" fn(
            state: *mut c_void,
            context: &Context,
            command: *const c_void,
            size: usize,
            reply: &mut Writer,
        ) -> c_int,
    >,
    /// Answers a query without changing the state. Commands are blocked while it runs.
    pub query: Option<
        unsafe extern "C" fn(
            state: *mut c_void,
            context: &Context,
            query: *const c_void,
            size: usize,
            reply: &mut Writer,
        ) -> c_int,
    >,

    /// Optional, but recommended for any large state: stores a cheap immutable view of the state in
    /// `frozen`, such as a copy-on-write clone or a read transaction. `save` or `snapshot` then
    /// gets that view instead of `state`, and runs concurrently with the other callbacks, so it
    /// does not block commands. On disk, the view must show exactly the last commit.
    pub freeze: Option<unsafe extern "C" fn(state: *mut c_void, frozen: &mut *mut c_void) -> c_int>,
    /// Required with `freeze`: frees the view, whether or not it was used. It runs concurrently
    /// with the other callbacks. On disk, there is at most one view, which is released after its
    /// snapshot has been deleted, and always before `install`.
    pub release: Option<unsafe extern "C" fn(frozen: *mut c_void)>,

    /// In memory: serializes the whole state for a checkpoint, in the format of the active
    /// application `version`. Unless you provide `freeze`, commands are blocked while it runs, and
    /// the output is buffered in memory. Your state must be empty every time you start the replica.
    /// The replica also calls this or `freeze` at startup, and discards the result.
    pub save:
        Option<unsafe extern "C" fn(state: *mut c_void, out: &mut Writer, version: u32) -> c_int>,
    /// In memory: replaces the whole state with what `save` wrote under `version`, here or on
    /// another replica.
    pub restore:
        Option<unsafe extern "C" fn(state: *mut c_void, input: &mut Reader, version: u32) -> c_int>,

    /// In memory, optional: the replicas compare their entire states whenever the leader takes a
    /// checkpoint, and after quorate_checkpoint(). With 0, a replica in the minority takes a peer's
    /// state, and comparing ends if the bytes still differ.
    ///
    /// With any other number, you promise that `save` writes equal bytes for equal states on every
    /// replica with the same number, even after `restore`. Beware of padding, pointers and the
    /// order of hash tables, because a replica whose bytes differ from the majority's stops
    /// serving. Change the number whenever you change the encoding.
    pub checkpoint_format: u32,

    /// On disk: a directory for temporary snapshots, which no other replica uses. It must be on
    /// your database's file system, and outside both the database and the log's `directory`.
    /// quorate_start() deletes any snapshots that a crash has left there.
    pub scratch_directory: *const c_char,
    /// On disk: stores `position` and all changes since the last commit, atomically. Until then,
    /// `query` must see those changes, but a crash must lose them. This runs about five times a
    /// second. It must also be durable, unless you provide `sync`.
    pub commit: Option<
        unsafe extern "C" fn(state: *mut c_void, position: *const c_void, size: usize) -> c_int,
    >,
    /// On disk: writes the last committed position, or nothing if the database is new.
    pub position: Option<unsafe extern "C" fn(state: *mut c_void, out: &mut Writer) -> c_int>,
    /// On disk: creates `directory` with a copy of the last commit, including its position.
    /// Unless you provide `freeze`, commands are blocked while it runs. The files must not change
    /// until the library deletes the directory, so only use hard links to immutable files. If the
    /// directory doesn't grow for 30 s, the receiver suspects a hang and asks another replica too.
    ///
    /// Only names, contents and holes are sent, not owners, modes, times or extended attributes.
    /// Hard links arrive as separate files, and a symbolic link or a special file is an error.
    pub snapshot:
        Option<unsafe extern "C" fn(state: *mut c_void, directory: *const c_char) -> c_int>,
    /// On disk: discards uncommitted changes, and replaces the database with the snapshot in
    /// `directory`, atomically and durably. The files are already synced, and you may move them.
    /// They have mode 0600, and directories 0700. The library then deletes whatever is left there.
    pub install:
        Option<unsafe extern "C" fn(state: *mut c_void, directory: *const c_char) -> c_int>,
    /// On disk, optional: makes all earlier commits durable, including those of an earlier
    /// process. It is called at startup and before the log is trimmed, and runs concurrently with
    /// every other callback except `install`.
    pub sync: Option<unsafe extern "C" fn(state: *mut c_void) -> c_int>,

    /// Optional: returns the next time at which the state changes without a command, such as a
    /// lease's expiry, in milliseconds since the Unix epoch. Return 0 if there is none. A deadline
    /// in the past is due again every 4 ms, until `advance` clears it.
    pub next_deadline_ms: Option<unsafe extern "C" fn(state: *mut c_void) -> u64>,
    /// Required with `next_deadline_ms`: tells you that replicated time has advanced. It is called
    /// at each deadline, and before each batch of commands with a new timestamp. Time also passes
    /// during an outage, when your clients cannot renew their leases.
    pub advance: Option<unsafe extern "C" fn(state: *mut c_void, context: &Context) -> c_int>,
    /// Optional: called when quorate_reset_time() has set the time back. Subtract `by_ms` from any
    /// deadlines that you store.
    pub set_time_back: Option<unsafe extern "C" fn(state: *mut c_void, by_ms: u64) -> c_int>,
    /// Optional: called when the state is carried over into a new cluster, after
    /// quorate_restore() or quorate_recover(). The old cluster may have executed commands that this
    /// state lacks, so if you hand out unique numbers, skip any that it may have used.
    pub enter_new_cluster:
        Option<unsafe extern "C" fn(state: *mut c_void, context: &Context) -> c_int>,

    /// Recommended: the name that data directories, backups and peers know this application by. A
    /// program with another name cannot use them, so you can never change it.
    pub application_name: *const c_char,
    /// Optional: the name of the state's type, which quorate.hpp fills in. It identifies an
    /// application without `application_name`, and may change with `newest_version`.
    pub type_name: *const c_char,

    /// Optional: called when a session has been opened, before its first command. If it has fenced
    /// another one, `session_ended` has been called for that one.
    pub session_opened: Option<
        unsafe extern "C" fn(state: *mut c_void, context: &Context, session: &SessionInfo) -> c_int,
    >,
    /// Optional: called once for each session, after its last command, and in the same slot on
    /// every replica. Release the client's locks or cancel its orders here.
    pub session_ended: Option<
        unsafe extern "C" fn(
            state: *mut c_void,
            context: &Context,
            session: &SessionInfo,
            why: Ended,
        ) -> c_int,
    >,

    /// Optional: returns 0 if a client may subscribe to `topic`. After any other result, its feed
    /// fails with QUORATE_FORBIDDEN. `principal` is as in quorate_principal(), and may be NULL. It
    /// is asked again after each MiB of events, and when the client reconnects.
    ///
    /// This runs on the threads that serve clients, concurrently with itself and with all other
    /// callbacks. So it must not block, and must not read the replicated state without a lock.
    pub check_subscription: Option<
        unsafe extern "C" fn(
            state: *mut c_void,
            principal: *const c_char,
            topic: *const c_char,
        ) -> c_int,
    >,
}

impl Machine {
    /// Copies a table. The optional fields at its end may be missing.
    ///
    /// # Safety
    /// `machine` is NULL, or points to a table that is as long as its `size` says.
    unsafe fn read(machine: *const Self) -> Result<Self> {
        // SAFETY: the table begins with its size in every version of the header.
        let size = *required(unsafe { machine.cast::<usize>().as_ref() }, "machine")?;
        let earlier_sizes = [
            offset_of!(Self, application_name),
            offset_of!(Self, session_opened),
            offset_of!(Self, check_subscription),
        ];
        if size != size_of::<Self>() && !earlier_sizes.contains(&size) {
            return Err(Error::invalid(
                "the state machine's `size` field is wrong: set it to sizeof(quorate_machine), and \
                 compile with the header that matches this library version",
            ));
        }
        let mut table = MaybeUninit::<Self>::zeroed();
        // SAFETY: both tables have at least `size` bytes.
        unsafe { table.as_mut_ptr().cast::<u8>().copy_from_nonoverlapping(machine.cast(), size) };
        // SAFETY: zero is valid for every field.
        Ok(unsafe { table.assume_init() })
    }

    /// # Safety
    /// The names are strings or NULL.
    unsafe fn identity(&self, kind: MachineKind) -> Result<ApplicationIdentity> {
        // SAFETY: the caller has the same obligation.
        let text = |it: *const c_char, name| (!it.is_null()).then(|| unsafe { string(it, name) });
        let name = text(self.application_name, "application_name").transpose()?;
        let type_name = text(self.type_name, "type_name").transpose()?.unwrap_or_default();
        let name = name.filter(|name| !name.is_empty());
        Ok(ApplicationIdentity::new(kind, name, type_name, self.newest_version.max(1)))
    }

    /// Returns whether the state is on disk. Fails if a callback is missing or would be ignored.
    fn check(&self) -> Result<bool> {
        let in_memory = self.save.is_some() || self.restore.is_some();
        let on_disk = self.commit.is_some()
            || self.position.is_some()
            || self.snapshot.is_some()
            || self.install.is_some()
            || self.sync.is_some();
        if in_memory == on_disk {
            return Err(Error::invalid(
                "the state machine needs the callbacks of exactly one group: `save` and \
                 `restore` for in-memory state, or `commit`, `position`, `snapshot`, `install` \
                 and optionally `sync` for on-disk state",
            ));
        }
        if self.oldest_version > self.newest_version.max(1) {
            return Err(Error::invalid("set `newest_version` to at least `oldest_version`"));
        }
        if on_disk && self.checkpoint_format != 0 {
            return Err(Error::invalid(
                "only in-memory states can be compared: set `checkpoint_format` to 0",
            ));
        }
        for (name, is_needed, is_set) in [
            ("apply", true, self.apply.is_some()),
            ("query", true, self.query.is_some()),
            ("save", in_memory, self.save.is_some()),
            ("restore", in_memory, self.restore.is_some()),
            ("freeze", self.release.is_some(), self.freeze.is_some()),
            ("release", self.freeze.is_some(), self.release.is_some()),
            ("commit", on_disk, self.commit.is_some()),
            ("position", on_disk, self.position.is_some()),
            ("snapshot", on_disk, self.snapshot.is_some()),
            ("install", on_disk, self.install.is_some()),
            ("advance", self.next_deadline_ms.is_some(), self.advance.is_some()),
        ] {
            if is_needed && !is_set {
                return Err(Error::invalid(format!(
                    "the state machine needs the `{name}` callback"
                )));
            }
        }
        Ok(on_disk)
    }
}

/// Starts a replica. `in_use` is dropped once no callback can run any more. Keep the callbacks
/// until the replica has stopped, because it checks subscriptions even if its state machine fails.
///
/// # Safety
/// `machine` is NULL, or points to a table that is as long as its `size` says, and that meets the
/// table's contract.
pub(crate) unsafe fn start(
    builder: Builder,
    machine: *const Machine,
    in_use: mpsc::Sender<()>,
) -> Result<(quorate::Replica, Arc<Callbacks>)> {
    // SAFETY: the caller has the same obligation.
    let (loaded, callbacks) = unsafe { load_with_callbacks(machine, in_use) }?;
    // Queues keep the filter beyond `quorate_stop`, which waits for the last strong reference.
    let weak = Arc::downgrade(&callbacks);
    let builder = builder.allow_subscriptions(move |principal, topic| {
        weak.upgrade().is_some_and(|it| it.allows_subscription(principal, topic))
    });
    let replica = match loaded {
        Loaded::InMemory(machine) => builder.start(machine)?,
        Loaded::OnDisk(machine) => builder.start(machine)?,
    };
    Ok((replica, callbacks))
}

pub(crate) enum Loaded {
    InMemory(Identified),
    OnDisk(Durable),
}

/// Validates and copies a table. `in_use` is dropped once no callback can run any more.
///
/// # Safety
/// As for [`start`].
pub(crate) unsafe fn load(machine: *const Machine, in_use: mpsc::Sender<()>) -> Result<Loaded> {
    // SAFETY: the caller has the same obligation.
    Ok(unsafe { load_with_callbacks(machine, in_use) }?.0)
}

/// # Safety
/// As for [`start`].
unsafe fn load_with_callbacks(
    machine: *const Machine,
    in_use: mpsc::Sender<()>,
) -> Result<(Loaded, Arc<Callbacks>)> {
    // SAFETY: the caller has the same obligation.
    let table = unsafe { Machine::read(machine) }?;
    let is_on_disk = table.check()?;
    let kind = if is_on_disk { MachineKind::DurableC } else { MachineKind::C };
    // SAFETY: the table's names are strings or NULL.
    let identity = unsafe { table.identity(kind) }?;
    let progress = Arc::default();
    let callbacks =
        Arc::new(Callbacks { table, installing: Mutex::new(()), progress, _in_use: in_use });
    if !is_on_disk {
        let machine = InMemory { callbacks: Arc::clone(&callbacks) };
        return Ok((Loaded::InMemory(Identified { machine, identity }), callbacks));
    }
    // SAFETY: the field is a string or NULL.
    let scratch = unsafe { string(table.scratch_directory, "scratch_directory") }?;
    let scratch = Scratch::create(scratch).map_err(|error| {
        Error::file(&format!("cannot create the `scratch_directory` {scratch}"), error)
    })?;
    let progress = Arc::clone(&callbacks.progress);
    let machine = Durable::new(OnDisk { callbacks: Arc::clone(&callbacks), scratch });
    Ok((Loaded::OnDisk(machine.with_progress(progress).with_identity(identity)), callbacks))
}

/// A state machine that is known by its table's names, and not by our Rust type.
#[derive(Clone)]
pub(crate) struct Identified {
    machine: InMemory,
    identity: ApplicationIdentity,
}

impl AnyStateMachine for Identified {
    fn methods(&self) -> &dyn StateMachine {
        &self.machine
    }

    fn methods_mut(&mut self) -> &mut dyn StateMachine {
        &mut self.machine
    }

    fn identity(&self) -> ApplicationIdentity {
        self.identity.clone()
    }
}

/// A validated callback table. Everything that can call into it holds a reference.
pub(crate) struct Callbacks {
    table: Machine,
    /// Keeps `sync` from running while `install` replaces the database.
    installing: Mutex<()>,
    /// How many bytes a running `snapshot` has written.
    progress: Arc<AtomicU64>,
    _in_use: mpsc::Sender<()>,
}

// SAFETY: the table's contract allows calls on any thread.
unsafe impl Send for Callbacks {}
// SAFETY: the replica calls its state machine on one thread at a time. Other threads call only
// `sync`, `check_subscription`, and `save`, `snapshot` and `release` on a frozen view, which are
// documented as concurrent.
unsafe impl Sync for Callbacks {}

fn checked<F>(callback: Option<F>) -> F {
    callback.expect("`Machine::check` requires this callback")
}

type Execute =
    unsafe extern "C" fn(*mut c_void, &Context, *const c_void, usize, &mut Writer) -> c_int;
type Notify = unsafe extern "C" fn(*mut c_void, &Context) -> c_int;

impl Callbacks {
    fn allows_subscription(&self, principal: Option<&str>, topic: &str) -> bool {
        let Some(check) = self.table.check_subscription else { return true };
        let (principal, topic) = (principal.map(c_string), c_string(topic));
        let principal = principal.as_ref().map_or(std::ptr::null(), |it| it.as_ptr());
        // SAFETY: the table's contract.
        callback(|| unsafe { check(self.table.state, principal, topic.as_ptr()) }) == 0
    }

    #[inline]
    fn execute(
        &self,
        access: Access,
        name: &str,
        function: Option<Execute>,
        context: &quorate::Context,
        request: &[u8],
        reply: &mut BytesMut,
    ) -> io::Result<()> {
        let context = Context::from(context);
        let (data, size) = (request.as_ptr().cast(), request.len());
        // SAFETY: the table's contract.
        writing(access, name, &mut reply.writer(), |out| unsafe {
            checked(function)(self.table.state, &context, data, size, out)
        })
    }

    fn notify(
        &self,
        name: &str,
        function: Option<Notify>,
        context: &quorate::Context,
    ) -> io::Result<()> {
        let Some(function) = function else { return Ok(()) };
        // SAFETY: the table's contract.
        fallible_with(Effects, name, || unsafe { function(self.table.state, &context.into()) })
    }

    fn session_opened(
        &self,
        context: &quorate::Context,
        session: &session::SessionInfo,
    ) -> io::Result<()> {
        let Some(function) = self.table.session_opened else { return Ok(()) };
        let session = SessionNames::new(session.clone());
        // SAFETY: the table's contract.
        fallible_with(Effects, "session_opened", || unsafe {
            function(self.table.state, &context.into(), session.info())
        })
    }

    fn session_ended(
        &self,
        context: &quorate::Context,
        session: &session::SessionInfo,
        why: session::Ended,
    ) -> io::Result<()> {
        let Some(function) = self.table.session_ended else { return Ok(()) };
        let session = SessionNames::new(session.clone());
        // SAFETY: the table's contract.
        fallible_with(Effects, "session_ended", || unsafe {
            function(self.table.state, &context.into(), session.info(), why.into())
        })
    }

    fn set_time_back(&self, by_ms: u64) -> io::Result<()> {
        let Some(function) = self.table.set_time_back else { return Ok(()) };
        // SAFETY: the table's contract.
        fallible("set_time_back", || unsafe { function(self.table.state, by_ms) })
    }

    fn next_deadline_ms(&self) -> Option<u64> {
        let function = self.table.next_deadline_ms?;
        // SAFETY: the table's contract.
        Some(callback(|| unsafe { function(self.table.state) })).filter(|ms| *ms != 0)
    }
}

/// The methods that both traits have.
macro_rules! shared_methods {
    () => {
        fn next_deadline_ms(&self) -> Option<u64> {
            self.callbacks.next_deadline_ms()
        }

        fn advance(&mut self, context: &quorate::Context) -> io::Result<()> {
            self.callbacks.notify("advance", self.callbacks.table.advance, context)
        }

        fn set_time_back(&mut self, by_ms: u64) -> io::Result<()> {
            self.callbacks.set_time_back(by_ms)
        }

        fn enter_new_cluster(&mut self, context: &quorate::Context) -> io::Result<()> {
            let function = self.callbacks.table.enter_new_cluster;
            self.callbacks.notify("enter_new_cluster", function, context)
        }

        fn session_opened(
            &mut self,
            context: &quorate::Context,
            session: &session::SessionInfo,
        ) -> io::Result<()> {
            self.callbacks.session_opened(context, session)
        }

        fn session_ended(
            &mut self,
            context: &quorate::Context,
            session: &session::SessionInfo,
            why: session::Ended,
        ) -> io::Result<()> {
            self.callbacks.session_ended(context, session, why)
        }

        fn versions(&self) -> RangeInclusive<u32> {
            let Machine { oldest_version, newest_version, .. } = self.callbacks.table;
            oldest_version.max(1)..=newest_version.max(1)
        }
    };
}

#[derive(Clone)]
struct InMemory {
    callbacks: Arc<Callbacks>,
}

/// Reports an error from a method that cannot return one, by unwinding to the replica's panic
/// guard. The callback has already returned, so we don't unwind through any C frames.
pub(crate) fn or_unwind<T>(outcome: io::Result<T>) -> T {
    outcome.unwrap_or_else(|error| std::panic::resume_unwind(Box::new(error)))
}

impl StateMachine for InMemory {
    shared_methods!();

    fn apply(&mut self, context: &quorate::Context, command: &[u8], reply: &mut BytesMut) {
        let callbacks = &self.callbacks;
        or_unwind(callbacks.execute(
            Effects,
            "apply",
            callbacks.table.apply,
            context,
            command,
            reply,
        ));
    }

    fn query(&self, context: &quorate::Context, query: &[u8], reply: &mut BytesMut) {
        let callbacks = &self.callbacks;
        or_unwind(callbacks.execute(
            NoEffects,
            "query",
            callbacks.table.query,
            context,
            query,
            reply,
        ));
    }

    fn checkpoint(&self, version: u32) -> Option<CheckpointView> {
        let Machine { state, save, .. } = self.callbacks.table;
        let Some(frozen) = or_unwind(Frozen::new(&self.callbacks)) else {
            let mut image = Vec::new();
            // SAFETY: the table's contract.
            or_unwind(writing(NoEffects, "save", &mut image, |out| unsafe {
                checked(save)(state, out, version)
            }));
            return Some(CheckpointView::new(move |out| out.write_all(&image)));
        };
        Some(CheckpointView::new(move |out| frozen.save(out, version)))
    }

    fn checkpoint_format(&self) -> Option<u32> {
        Some(self.callbacks.table.checkpoint_format).filter(|format| *format != 0)
    }

    fn restore(&mut self, image: &mut dyn Read, version: u32) -> io::Result<()> {
        let Machine { state, restore, .. } = self.callbacks.table;
        // SAFETY: the table's contract.
        reading("restore", image, |input| unsafe { checked(restore)(state, input, version) })
    }
}

/// The result of a successful `freeze`.
struct Frozen {
    callbacks: Arc<Callbacks>,
    copy: *mut c_void,
}

// SAFETY: the table's contract allows another thread to use and release the copy.
unsafe impl Send for Frozen {}

impl Frozen {
    /// Calls `freeze`, if the table has it.
    fn new(callbacks: &Arc<Callbacks>) -> io::Result<Option<Self>> {
        let Some(freeze) = callbacks.table.freeze else { return Ok(None) };
        let mut copy = std::ptr::null_mut();
        // SAFETY: the table's contract.
        fallible("freeze", || unsafe { freeze(callbacks.table.state, &mut copy) })?;
        Ok(Some(Self { callbacks: Arc::clone(callbacks), copy }))
    }

    fn snapshot(&self, directory: &Directory) -> io::Result<()> {
        let Callbacks { table, progress, .. } = &*self.callbacks;
        let path = directory.c_path()?;
        // SAFETY: the table's contract. The copy is not released before `self` is dropped.
        let call = || unsafe { checked(table.snapshot)(self.copy, path.as_ptr()) };
        directory.watch(progress, || fallible("snapshot", call))
    }

    fn save(self, out: &mut dyn Write, version: u32) -> io::Result<()> {
        // SAFETY: the table's contract. The copy is not released before `self` is dropped.
        writing(NoEffects, "save", out, |out| unsafe {
            checked(self.callbacks.table.save)(self.copy, out, version)
        })
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        // SAFETY: the table's contract. `self` is the copy's only owner.
        callback(|| unsafe { checked(self.callbacks.table.release)(self.copy) });
    }
}

struct OutgoingSnapshot {
    directory: Directory,
    /// The view that has yet to be copied, or `None` if `snapshot` has already run. It is dropped
    /// after the directory, because it may be what keeps hard-linked files from changing.
    frozen: Option<Frozen>,
}

impl Snapshot for OutgoingSnapshot {
    fn files(&mut self) -> io::Result<Vec<SnapshotFile>> {
        if let Some(frozen) = &self.frozen {
            frozen.snapshot(&self.directory)?;
        }
        if !self.directory.path().is_dir() {
            return Err(io::Error::other(
                "the `snapshot` callback reported success, but did not create its directory: it \
                 must create `directory` with a copy of the last commit",
            ));
        }
        SnapshotFile::list(self.directory.path())
    }
}

struct OnDisk {
    callbacks: Arc<Callbacks>,
    scratch: Scratch,
}

impl DurableStateMachine for OnDisk {
    shared_methods!();

    fn apply(
        &mut self,
        context: &quorate::Context,
        command: &[u8],
        reply: &mut BytesMut,
    ) -> io::Result<()> {
        self.callbacks.execute(
            Effects,
            "apply",
            self.callbacks.table.apply,
            context,
            command,
            reply,
        )
    }

    fn query(
        &self,
        context: &quorate::Context,
        query: &[u8],
        reply: &mut BytesMut,
    ) -> io::Result<()> {
        self.callbacks.execute(
            NoEffects,
            "query",
            self.callbacks.table.query,
            context,
            query,
            reply,
        )
    }

    fn position(&mut self) -> io::Result<Option<Vec<u8>>> {
        // This is the first call after the replica has locked its log. Any earlier, a process that
        // was started twice by mistake could delete a snapshot that is being installed.
        self.scratch.clear();

        let Machine { state, position, .. } = self.callbacks.table;
        let mut bytes = Vec::new();
        // SAFETY: the table's contract.
        writing(NoEffects, "position", &mut bytes, |out| unsafe { checked(position)(state, out) })?;
        Ok(Some(bytes).filter(|bytes| !bytes.is_empty()))
    }

    fn commit(&mut self, position: &[u8]) -> io::Result<()> {
        let Machine { state, commit, .. } = self.callbacks.table;
        // SAFETY: the table's contract.
        fallible("commit", || unsafe {
            checked(commit)(state, position.as_ptr().cast(), position.len())
        })
    }

    fn snapshot(&mut self) -> io::Result<Box<dyn Snapshot>> {
        let Machine { state, snapshot, .. } = self.callbacks.table;
        let directory = self.scratch.outgoing()?;
        let frozen = Frozen::new(&self.callbacks)?;
        if frozen.is_none() {
            let path = directory.c_path()?;
            // SAFETY: the table's contract.
            let call = || unsafe { checked(snapshot)(state, path.as_ptr()) };
            directory.watch(&self.callbacks.progress, || fallible("snapshot", call))?;
        }
        Ok(Box::new(OutgoingSnapshot { directory, frozen }))
    }

    fn install(&mut self, files: &mut ReceivedFiles<'_>) -> io::Result<()> {
        let Machine { state, install, .. } = self.callbacks.table;
        let directory = self.scratch.incoming()?;
        files.save_all(directory.path())?;
        let path = directory.c_path()?;
        let _installing = self.callbacks.installing.lock();
        // SAFETY: the table's contract.
        fallible("install", || unsafe { checked(install)(state, path.as_ptr()) })
    }

    fn syncer(&self) -> Option<Syncer> {
        let sync = self.callbacks.table.sync?;
        let callbacks = Arc::clone(&self.callbacks);
        Some(Arc::new(move || {
            let _not_installing = callbacks.installing.lock();
            // SAFETY: the table's contract.
            fallible("sync", || unsafe { sync(callbacks.table.state) })
        }))
    }
}
