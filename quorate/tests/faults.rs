//! Injects a panic and an error into every state machine method.

use quorate::durable::{
    Durable, DurableStateMachine, ReceivedFiles, Snapshot, SnapshotFile, Syncer,
};
use quorate::options::StorageBackend;
use quorate::{
    AnyStateMachine, AnyView, Builder, Bytes, BytesMut, CheckpointView, Client, CommandFilter,
    Consistency, Context, ExecutionHooks, Failure, Handle, Reason, Replica, StartError,
    StateMachine,
};
use quorate_rig::until;
use std::io::{self, Cursor, Read};
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, RwLock};
use std::time::Duration;

/// An in-memory or durable state machine in which one method always fails.
#[derive(Clone, Default, Debug)]
struct Faulty {
    method: &'static str,
    panics: bool,
    is_durable: bool,
    has_failed: Arc<AtomicBool>,
    time_ms: u64,
    position: Option<Vec<u8>>,
}

impl Faulty {
    fn call(&self, method: &str) -> io::Result<()> {
        if method != self.method {
            return Ok(());
        }
        self.has_failed.store(true, SeqCst);
        if self.panics {
            // Unlike `panic!`, this spends no time on a backtrace.
            std::panic::resume_unwind(Box::new("injected"));
        }
        Err(io::Error::other("injected"))
    }

    fn start(&self, builder: Builder) -> Result<Replica, StartError> {
        let machine = self.clone();
        let replica = if self.is_durable {
            builder.start(Durable::new(machine))
        } else {
            builder.start(Extended(machine))
        };
        replica.inspect(crate::init)
    }
}

impl StateMachine for Faulty {
    fn apply(&mut self, _: &Context, _: &[u8], _: &mut BytesMut) {
        self.call("apply").unwrap();
    }

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {
        self.call("query").unwrap();
    }

    fn next_deadline_ms(&self) -> Option<u64> {
        self.call("next_deadline_ms").unwrap();
        Some(self.time_ms + 20)
    }

    fn advance(&mut self, context: &Context) -> io::Result<()> {
        self.time_ms = context.time_ms;
        self.call("advance")
    }

    fn set_time_back(&mut self, _: u64) -> io::Result<()> {
        self.call("set_time_back")
    }

    fn end_batch(&mut self, _: &Context) -> io::Result<()> {
        self.call("end_batch")
    }

    fn enter_new_cluster(&mut self, _: &Context) -> io::Result<()> {
        self.call("enter_new_cluster")
    }

    fn view(&self) -> io::Result<AnyView> {
        self.call("view").map(|()| Box::new(()) as AnyView)
    }

    fn versions(&self) -> RangeInclusive<u32> {
        self.call("versions").unwrap();
        1..=1
    }

    fn checkpoint(&self, _: u32) -> Option<CheckpointView> {
        self.call("checkpoint").unwrap();
        let this = self.clone();
        Some(CheckpointView::new(move |_| this.call("write")))
    }

    fn restore(&mut self, _: &mut dyn Read, _: u32) -> io::Result<()> {
        self.call("restore")
    }

    fn checkpoint_format(&self) -> Option<u32> {
        self.call("checkpoint_format").unwrap();
        None
    }
}

/// Adds the hidden methods that the server implements.
struct Extended(Faulty);

impl AnyStateMachine for Extended {
    fn methods(&self) -> &dyn StateMachine {
        &self.0
    }

    fn methods_mut(&mut self) -> &mut dyn StateMachine {
        &mut self.0
    }

    fn hooks(&self) -> Option<&dyn ExecutionHooks> {
        Some(&self.0)
    }

    fn hooks_mut(&mut self) -> Option<&mut dyn ExecutionHooks> {
        Some(&mut self.0)
    }
}

impl ExecutionHooks for Faulty {
    fn unresolved_commands(&self) -> Option<CommandFilter> {
        self.call("unresolved_commands").unwrap();
        Some(|command| command[0] == b'a')
    }

    fn resolve(&mut self, _: &Context, _: &[&[u8]], _: usize) -> Vec<Option<Bytes>> {
        self.call("resolve").unwrap();
        Vec::new()
    }

    fn prefetch(&self, _: &[&[u8]]) {
        self.call("prefetch").unwrap();
    }
}

impl DurableStateMachine for Faulty {
    fn apply(&mut self, _: &Context, _: &[u8], _: &mut BytesMut) -> io::Result<()> {
        self.call("apply")
    }

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) -> io::Result<()> {
        self.call("query")
    }

    fn next_deadline_ms(&self) -> Option<u64> {
        self.call("next_deadline_ms").unwrap();
        Some(self.time_ms + 20)
    }

    fn advance(&mut self, context: &Context) -> io::Result<()> {
        self.time_ms = context.time_ms;
        self.call("advance")
    }

    fn set_time_back(&mut self, _: u64) -> io::Result<()> {
        self.call("set_time_back")
    }

    fn end_batch(&mut self, _: &Context) -> io::Result<()> {
        self.call("end_batch")
    }

    fn enter_new_cluster(&mut self, _: &Context) -> io::Result<()> {
        self.call("enter_new_cluster")
    }

    fn view(&self) -> io::Result<AnyView> {
        self.call("view").map(|()| Box::new(()) as AnyView)
    }

    fn versions(&self) -> RangeInclusive<u32> {
        self.call("versions").unwrap();
        1..=1
    }

    fn position(&mut self) -> io::Result<Option<Vec<u8>>> {
        self.call("position").map(|()| self.position.clone())
    }

    fn commit(&mut self, position: &[u8]) -> io::Result<()> {
        self.call("commit").map(|()| self.position = Some(position.into()))
    }

    fn snapshot(&mut self) -> io::Result<Box<dyn Snapshot>> {
        self.call("snapshot").map(|()| Box::new(self.clone()) as _)
    }

    fn syncer(&self) -> Option<Syncer> {
        self.call("syncer").unwrap();
        let this = self.clone();
        Some(Arc::new(move || this.call("sync")))
    }

    fn install(&mut self, files: &mut ReceivedFiles<'_>) -> io::Result<()> {
        files.next_file()?;
        files.read_to_end(self.position.insert(Vec::new()))?;
        self.call("install")
    }
}

impl Snapshot for Faulty {
    fn files(&mut self) -> io::Result<Vec<SnapshotFile>> {
        self.call("files").map(|()| {
            vec![SnapshotFile::new("position", Cursor::new(self.position.clone().unwrap()))]
        })
    }
}

fn builder(directory: &tempfile::TempDir) -> Builder {
    let builder = Replica::builder(1).member(1, "127.0.0.1:0").directory(directory.path());
    builder
        .segment_bytes(1 << 20)
        .describer(|_| panic!("in the describer"))
        .privileged_commands(|command| command[0] == b'!')
        .leader_eligible(|| std::panic::resume_unwind(Box::new(())))
        .adjust(|options| options.request_timeout = Duration::from_secs(60))
}

/// Runs `test` with a panic and with an error in each of the named methods of each kind.
fn for_each_fault(in_memory: &'static str, durable: &'static str, test: impl Fn(&Faulty, Builder)) {
    for (is_durable, methods) in [(false, in_memory), (true, durable)] {
        for (method, panics) in methods.split(' ').flat_map(|it| [(it, true), (it, false)]) {
            let machine = Faulty { method, panics, is_durable, ..Faulty::default() };
            println!("{machine:?}");
            let directory = tempfile::tempdir().unwrap();
            test(&machine, builder(&directory));
            assert!(machine.has_failed.load(SeqCst), "the method was never called");
        }
    }
}

/// Sends each kind of request, and returns the failures.
fn exercise(handle: &Handle) -> Vec<Failure> {
    let outcomes = [
        // The filter of unresolved commands panics on the empty one.
        handle.propose_all(["", "a"]).wait().err(),
        handle.query(b"", Consistency::Linearizable).wait().err(),
        handle.view::<()>(Consistency::Linearizable).wait().err(),
        handle.checkpoint().wait().err(),
    ];
    outcomes.into_iter().flatten().collect()
}

fn assert_out_of_service(replica: &Replica) {
    until("the report", || replica.status().unhealthy_reason().contains("injected"));
    until("the failure", || replica.handle().propose(b"a").wait().is_err());
    assert_eq!(replica.ready().wait(), Err(Failure::Rejected(Reason::StateMachineFailed)));
    assert!(replica.is_running());
}

#[test]
fn a_failed_hint_fails_nothing() {
    let hints = "next_deadline_ms prefetch";
    for_each_fault(hints, "next_deadline_ms", |machine, builder| {
        assert_eq!(exercise(&machine.start(builder).unwrap().handle()), []);
    });
}

#[test]
fn a_call_that_cannot_change_the_state_fails_only_its_request() {
    for_each_fault(
        "query view checkpoint write",
        "query view snapshot files",
        |machine, builder| {
            let replica = machine.start(builder).unwrap();
            let failures = exercise(&replica.handle());
            assert!(
                matches!(&failures[..], [it] if it.to_string().contains("injected")),
                "{failures:?}"
            );
            replica.handle().propose(b"a").wait().unwrap();
        },
    );
}

#[test]
fn a_call_that_can_change_the_state_takes_the_replica_out_of_service() {
    let durable = "apply advance end_batch commit sync";
    for_each_fault("apply advance end_batch resolve", durable, |machine, builder| {
        let replica = machine.start(builder.adjust(|it| it.unstable.checkpoint_slots = 2)).unwrap();
        exercise(&replica.handle());
        assert_out_of_service(&replica);
    });
}

#[test]
fn a_failed_restore_takes_the_replica_out_of_service() {
    for_each_fault("restore enter_new_cluster", "install enter_new_cluster", |machine, target| {
        let directory = tempfile::tempdir().unwrap();
        let source = Faulty { method: "", ..machine.clone() }.start(builder(&directory)).unwrap();
        let mut backup = Vec::new();
        source.handle().backup(&mut backup).unwrap();
        target.restore(&backup[..]).unwrap();
        assert_out_of_service(&machine.start(target).unwrap());
    });
}

#[test]
fn a_failed_restore_blames_the_binary_as_soon_as_ready_fails() {
    let directory = tempfile::tempdir().unwrap();
    let replica = Faulty::default().start(builder(&directory)).unwrap();
    replica.handle().propose(b"a").wait().unwrap();
    replica.handle().checkpoint().wait().unwrap();
    replica.stop();

    let machine = Faulty { method: "restore", ..Faulty::default() };
    let replica = builder(&directory).start(Extended(machine)).unwrap();
    assert_eq!(replica.ready().wait(), Err(Failure::Rejected(Reason::StateMachineFailed)));
    let problem = replica.status().unhealthy_reason();
    assert!(problem.contains("injected"), "the status is stale: {problem}");
    assert!(problem.contains("binary") && !problem.contains("disk"), "{problem}");
}

#[test]
fn a_failure_at_startup_is_an_error() {
    let in_memory = "versions unresolved_commands checkpoint_format";
    for_each_fault(in_memory, "versions position syncer", |machine, builder| {
        let error = machine.start(builder).unwrap_err().to_string();
        assert!(error.contains("injected"), "{error}");
    });
}

#[test]
fn a_state_machine_behind_a_lock_keeps_its_timers_and_its_access_checks() {
    fn check(start: impl FnOnce(Builder, Faulty) -> Result<Replica, StartError>) {
        let directory = tempfile::tempdir().unwrap();
        let machine = Faulty { method: "next_deadline_ms", ..Faulty::default() };
        let builder = builder(&directory).clients("127.0.0.1:0");
        let replica = start(builder, machine.clone()).inspect(crate::init).unwrap();
        let client = Client::connect([replica.clients_address().unwrap().to_string()]).unwrap();
        assert_eq!(client.propose(b"!").wait(), Err(Failure::Rejected(Reason::Privileged)));
        assert_eq!(exercise(&replica.handle()), []);
        assert!(machine.has_failed.load(SeqCst), "the timers were never consulted");
    }

    let mutex = |machine| Arc::new(Mutex::new(machine));
    let rw_lock = |machine| Arc::new(RwLock::new(machine));
    check(|builder, machine| builder.start(mutex(machine)));
    check(|builder, machine| builder.start(rw_lock(machine)));
    check(|builder, machine| builder.start(Durable::new(mutex(machine))));
    check(|builder, machine| builder.start(Durable::new(rw_lock(machine))));
}

#[test]
fn a_panic_in_a_query_does_not_poison_the_lock() {
    let directory = tempfile::tempdir().unwrap();
    let shared =
        Arc::new(Mutex::new(Faulty { method: "query", panics: true, ..Faulty::default() }));
    let replica = builder(&directory).start(Arc::clone(&shared)).inspect(crate::init).unwrap();
    replica.handle().query(b"", Consistency::Linearizable).wait().unwrap_err();
    assert!(!shared.is_poisoned());
}

#[test]
fn a_view_of_the_wrong_type_fails_its_read_even_if_its_destructor_panics() {
    struct Explosive;

    impl Drop for Explosive {
        fn drop(&mut self) {
            std::panic::resume_unwind(Box::new("injected"));
        }
    }

    struct Machine;

    impl StateMachine for Machine {
        fn apply(&mut self, _: &Context, _: &[u8], _: &mut BytesMut) {}
        fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}
        fn view(&self) -> io::Result<AnyView> {
            Ok(Box::new(Explosive))
        }

        quorate_rig::no_checkpoints!();
    }

    let directory = tempfile::tempdir().unwrap();
    let replica = builder(&directory).start(Machine).inspect(crate::init).unwrap();
    let failure = replica.handle().view::<u8>(Consistency::Linearizable).wait().unwrap_err();
    assert!(matches!(failure, Failure::Rejected(Reason::QueryFailed(_))), "{failure}");
    replica.handle().propose(b"a").wait().unwrap();
}

#[test]
fn a_privileged_command_or_a_panic_in_the_filter_fails_only_that_command() {
    let builder =
        Replica::builder(1).member(1, "127.0.0.1:0").storage_backend(StorageBackend::Memory);
    let builder = builder.privileged_commands(|command| command[0] == b'!');
    let replica = Faulty::default().start(builder.clients("127.0.0.1:0")).unwrap();
    let client = Client::connect([replica.clients_address().unwrap().to_string()]).unwrap();
    let pending = ["a", "!", "b", "", "c"].map(|command| client.propose(command.as_bytes()));
    let refused = || Some(Failure::Rejected(Reason::Privileged));
    assert_eq!(pending.map(|it| it.wait().err()), [None, refused(), None, refused(), None]);
}
