//! Tests an application's state machine by running it alongside the simulator's own, in the same
//! replicas and checkpoints.
//!
//! Every reply and resulting state is compared with what the first replica to apply the command
//! produced. A query must return the same answer on a copy of the state that was restored from a
//! checkpoint, and must reflect every command that was acknowledged before the query. Since all
//! commands are totally ordered, these checks imply that the history is linearizable.

use crate::machine::Ledger;
use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use quorate_replica::{AnyStateMachine, CheckpointView, Context, Describer, StateMachine};
use std::hash::{DefaultHasher, Hasher};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

/// An application under test. All methods must be deterministic.
pub trait Application: Send + Sync {
    /// Creates the state machine of a new replica.
    fn machine(&self) -> Box<dyn AnyStateMachine>;

    /// Names a command in a violation.
    fn describer(&self) -> Describer {
        show_bytes
    }

    /// The names of the sessions through which clients send most of its commands.
    fn session_names(&self) -> &[String] {
        &[]
    }

    /// The topics that have subscribers.
    fn topics(&self) -> &[String] {
        &[]
    }

    /// Applies a command to `machine`. Override it to add assertions: a panic fails the run.
    fn apply(
        &self,
        machine: &mut dyn AnyStateMachine,
        context: &Context,
        command: &[u8],
        reply: &mut BytesMut,
    ) {
        match machine.hooks_mut() {
            Some(hooks) => drop(hooks.apply_metered(context, command, reply)),
            None => machine.methods_mut().apply(context, command, reply),
        }
    }
}

/// Draws the requests of an application's clients in one run. All methods must be deterministic.
pub trait Requests {
    /// Draws a command.
    fn command(&self, random: u64) -> Vec<u8>;

    /// Draws a query.
    fn query(&self, random: u64) -> Vec<u8>;

    /// A client has received the reply to a command.
    fn on_reply(&mut self, _command: &[u8], _reply: &[u8]) {}
}

/// What a command did at the first replica that applied it.
#[derive(Clone, Debug)]
pub(crate) struct Effect {
    reply: Vec<u8>,
    /// Hash of the state after the command.
    state: u64,
}

/// The state machine of one replica. It always runs its newest version, because the cluster's
/// active version belongs to the simulator's own state machine.
pub(crate) struct Instance {
    machine: Box<dyn AnyStateMachine>,
    version: u32,
    application: Arc<dyn Application>,
    /// The serialized state after the last change; `None` if the state machine has no checkpoints.
    image: Option<Vec<u8>>,
}

impl Instance {
    pub(crate) fn new(application: Arc<dyn Application>) -> Self {
        let machine = application.machine();
        let version = *machine.methods().versions().end();
        let mut instance = Self { machine, version, application, image: None };
        instance.save_image();
        instance
    }

    pub(crate) fn context(&self, context: &Context) -> Context {
        Context { version: self.version, ..*context }
    }

    fn save_image(&mut self) {
        self.image = self.checkpoint().map(serialize);
    }

    /// Applies a command and compares its effect with the ledger. `at` is the command's slot and
    /// its index within the slot.
    pub(crate) fn apply(
        &mut self,
        context: &Context,
        at: (u64, usize),
        command: &[u8],
        reply: &mut BytesMut,
        ledger: &mut Ledger,
    ) {
        let describe = self.application.describer();
        let context = &self.context(context);
        let name = || format!("slot {}, command {}", at.0, describe(command));
        let start = reply.len();
        let applied = attempt(|| {
            self.application.apply(&mut *self.machine, context, command, reply);
            self.save_image();
        });
        if let Err(panic) = applied {
            return ledger.fail(format!("{}: panic: {panic}", name()));
        }

        let reply = &reply[start..];
        let mut hasher = DefaultHasher::new();
        hasher.write(self.image.as_deref().unwrap_or_default());
        let state = hasher.finish();
        let effect = Effect { reply: reply.to_vec(), state };
        let first = ledger.effects.entry(at).or_insert(effect);

        if first.reply != reply {
            let here = reply.escape_ascii();
            let there = first.reply.escape_ascii();
            let text = format!(
                "{}: not deterministic: one replica replied \"{there}\", another \"{here}\"",
                name()
            );
            ledger.fail(text);
        } else if first.state != state {
            ledger.fail(format!(
                "{}: not deterministic: the states of two replicas differ after this step",
                name()
            ));
        }
    }

    /// Runs a query, and again on a copy of the state that is restored from a checkpoint.
    pub(crate) fn query(
        &self,
        context: &Context,
        query: &[u8],
        reply: &mut BytesMut,
        ledger: &Mutex<Ledger>,
    ) {
        let start = reply.len();
        let context = &self.context(context);
        let mut expected = BytesMut::new();
        let answered = attempt(|| {
            self.machine.methods().query(context, query, reply);
            if let Some(image) = &self.image {
                let mut copy = self.application.machine();
                if copy.methods_mut().restore(&mut &image[..], self.version).is_ok() {
                    copy.methods().query(context, query, &mut expected);
                }
            }
        });

        let reply = &reply[start..];
        let problem = match answered {
            Ok(()) if self.image.is_none() || expected == reply => return,
            Ok(()) => format!(
                "the answer is \"{}\", and \"{}\" after the same state was restored from a \
                 checkpoint",
                reply.escape_ascii(),
                expected.escape_ascii()
            ),
            Err(panic) => format!("panic: {panic}"),
        };
        let text = format!("slot {}, query \"{}\": {problem}", context.slot, query.escape_ascii());
        ledger.lock().fail(text);
    }

    pub(crate) fn unresolved(&self) -> Option<fn(&[u8]) -> bool> {
        self.machine.hooks()?.unresolved_commands()
    }

    /// Resolves commands, and checks that the state is as before.
    pub(crate) fn resolve(
        &mut self,
        context: &Context,
        commands: &[&[u8]],
        room: usize,
        ledger: &Mutex<Ledger>,
    ) -> Vec<Option<Bytes>> {
        let context = &self.context(context);
        let resolved = attempt(|| {
            self.machine.hooks_mut().map_or_default(|it| it.resolve(context, commands, room))
        });
        let problem = match resolved {
            Err(panic) => format!("panic: {panic}"),
            Ok(_) if self.checkpoint().map(serialize) != self.image => {
                "it has changed the state".into()
            }
            Ok(replacements) => return replacements,
        };
        ledger.lock().fail(format!("`resolve` for slot {}: {problem}", context.slot));
        Vec::new()
    }

    pub(crate) fn next_deadline_ms(&self) -> Option<u64> {
        self.machine.methods().next_deadline_ms()
    }

    /// Calls a method that may change the state without a command. `name` describes the call.
    pub(crate) fn change(
        &mut self,
        name: std::fmt::Arguments<'_>,
        ledger: &Mutex<Ledger>,
        call: impl FnOnce(&mut dyn StateMachine) -> std::io::Result<()>,
    ) {
        let changed = attempt(|| {
            call(self.machine.methods_mut()).expect("the method succeeds");
            self.save_image();
        });
        if let Err(panic) = changed {
            ledger.lock().fail(format!("{name}: panic: {panic}"));
        }
    }

    pub(crate) fn checkpoint(&self) -> Option<CheckpointView> {
        self.machine.methods().checkpoint(self.version)
    }

    pub(crate) fn checkpoint_format(&self) -> Option<u32> {
        self.machine.methods().checkpoint_format()
    }

    pub(crate) fn restore(&mut self, slot: u64, mut image: &[u8], ledger: &Mutex<Ledger>) {
        let saved = image;
        let restored = attempt(|| {
            let restored = self.machine.methods_mut().restore(&mut image, self.version);
            self.save_image();
            restored
        });
        let problem = match restored {
            Err(panic) => format!("panic: {panic}"),
            Ok(Err(error)) => error.to_string(),
            Ok(Ok(())) if self.image.as_deref() == Some(saved) => return,
            Ok(Ok(())) => "the restored state serializes to different bytes".into(),
        };
        ledger.lock().fail(format!("checkpoint at slot {slot}: {problem}"));
    }
}

/// Serializes a checkpoint into memory.
///
/// # Panics
/// If the view returns an error. Writing to memory never fails, so that is a bug in the view.
#[must_use]
pub fn serialize(view: CheckpointView) -> Vec<u8> {
    let mut image = Vec::new();
    view.write_to(&mut image).expect("the checkpoint can be written");
    image
}

/// Runs code that may panic.
///
/// # Errors
/// The message of the panic.
pub fn attempt<R>(run: impl FnOnce() -> R) -> Result<R, String> {
    catch_unwind(AssertUnwindSafe(run)).map_err(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message").to_owned()
    })
}

/// Formats the first bytes and the length of a command. Generated commands contain no secrets.
pub fn show_bytes(command: &[u8]) -> String {
    format!("\"{}\" ({} bytes)", command[..command.len().min(40)].escape_ascii(), command.len())
}
