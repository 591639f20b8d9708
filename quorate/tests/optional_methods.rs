//! Tests the optional state machine methods: views, batch boundaries, background syncs, and
//! everything else needed to implement watches.

use quorate::durable::{Durable, DurableStateMachine, ReceivedFiles, Snapshot, Syncer};
use quorate::log::LogEvent;
use quorate::options::StorageBackend;
use quorate::status::Problem;
use quorate::{AnyView, Builder, Bytes, BytesMut, CheckpointView, Consistency, Context, Failure};
use quorate::{Reason, Replica, Slot, StartError, StateMachine};
use quorate_rig::machines::Counter;
use quorate_rig::{loopback_addresses, until};
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Wake, Waker};
use std::time::{Duration, UNIX_EPOCH};

fn alone() -> Builder {
    Replica::builder(1).member(1, "127.0.0.1:0").storage_backend(StorageBackend::Memory)
}

/// Records its calls. Each command sets a deadline.
#[derive(Clone, Default, Debug)]
struct Journal {
    events: Vec<LogEvent>,
    /// For each batch, the number of events up to its end.
    ends: Vec<usize>,
    deadline_ms: Option<u64>,
}

impl StateMachine for Journal {
    fn apply(&mut self, context: &Context, command: &[u8], reply: &mut BytesMut) {
        self.events.push(LogEvent::Command(Bytes::copy_from_slice(command)));
        self.deadline_ms = Some(context.time_ms + 30);
        reply.extend_from_slice(command);
    }

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    fn checkpoint(&self, _: u32) -> Option<CheckpointView> {
        Some(CheckpointView::new(|_| Err(io::Error::other("no format yet"))))
    }

    fn next_deadline_ms(&self) -> Option<u64> {
        self.deadline_ms
    }

    fn advance(&mut self, context: &Context) -> io::Result<()> {
        self.events.push(LogEvent::TimeStamp(context.time_ms));
        self.deadline_ms.take_if(|at| *at <= context.time_ms);
        Ok(())
    }

    fn end_batch(&mut self, _: &Context) -> io::Result<()> {
        self.ends.push(self.events.len());
        Ok(())
    }

    fn view(&self) -> io::Result<AnyView> {
        Ok(Box::new(self.clone()))
    }

    fn restore(&mut self, _: &mut dyn io::Read, _: u32) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

#[tokio::test]
async fn a_watch_sees_an_expiry_and_the_log_has_every_call_of_the_state_machine() {
    let replica = alone().start(Journal::default()).inspect(crate::init).unwrap();
    let handle = replica.handle();
    assert_eq!(handle.propose_all(["a", "", "c"]).await.unwrap(), ["a", "", "c"]);

    let mut view = handle.view::<Journal>(Consistency::Linearizable).await.unwrap();
    while view.state.deadline_ms.is_some() {
        let changed =
            tokio::time::timeout(Duration::from_secs(30), handle.applied_after(view.slot));
        assert!(changed.await.unwrap().unwrap() > view.slot);
        view = handle.view::<Journal>(Consistency::Stale).await.unwrap();
    }
    let Journal { events, ends, .. } = view.state;
    let first = events.iter().position(|it| matches!(it, LogEvent::Command(_))).unwrap();
    assert_eq!(ends.iter().find(|end| **end > first), Some(&(first + 3)));

    let mut time_ms = 0;
    let mut logged = handle.read_log(Slot(1)).await.unwrap().events;
    logged.retain(|(slot, event)| match event {
        _ if *slot > view.slot => false,
        LogEvent::TimeStamp(stamp_ms) => *stamp_ms > std::mem::replace(&mut time_ms, *stamp_ms),
        _ => true,
    });
    assert_eq!(logged.into_iter().map(|(_, event)| event).collect::<Vec<_>>(), events);

    let wall_ms = UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    assert!(view.time_ms >= time_ms && handle.time_ms().unwrap().abs_diff(wall_ms) < 10_000);

    let (stopped, ()) =
        tokio::join!(handle.applied_after(Slot(1 << 40)), async { replica.shutdown().await });
    assert_eq!(stopped, Err(Failure::Rejected(Reason::Stopped)));
}

/// Polls a watch on the thread that wakes it, and so sees every intermediate state of that thread.
struct EagerWatch(Mutex<Option<Pin<Box<dyn Future<Output = ()> + Send>>>>);

impl Wake for EagerWatch {
    fn wake(self: Arc<Self>) {
        let waker = Waker::from(Arc::clone(&self));
        let mut context = std::task::Context::from_waker(&waker);
        self.0.lock().unwrap().take_if(|watch| watch.as_mut().poll(&mut context).is_ready());
    }
}

#[tokio::test]
async fn a_watch_does_not_mistake_a_shutdown_for_an_outage() {
    let replica = alone().start(Counter::default()).inspect(crate::init).unwrap();
    let handle = replica.handle().clone();
    let (sender, outcome) = std::sync::mpsc::channel();
    let watch = async move { sender.send(handle.applied_after(Slot(1 << 40)).await).unwrap() };
    Arc::new(EagerWatch(Mutex::new(Some(Box::pin(watch))))).wake();

    replica.shutdown().await;
    let outcome = outcome.recv_timeout(Duration::from_secs(30)).unwrap();
    assert_eq!(outcome, Err(Failure::Rejected(Reason::Stopped)));
}

#[test]
fn a_view_or_a_checkpoint_that_fails_leaves_the_replica_in_service() {
    let replica = alone().start(Counter::default()).inspect(crate::init).unwrap();
    let error = replica.handle().view::<Journal>(Consistency::Linearizable).wait().unwrap_err();
    assert!(error.to_string().contains("does not implement `view`"), "{error}");

    let replica = alone().start(Journal::default()).inspect(crate::init).unwrap();
    let error = replica.handle().view::<u64>(Consistency::Linearizable).wait().unwrap_err();
    assert!(error.to_string().contains("did not return a `u64`"), "{error}");
    let error = replica.handle().checkpoint().wait().unwrap_err();
    assert!(error.to_string().contains("no format yet"), "{error}");
    assert_eq!(replica.handle().propose(b"a").wait().unwrap(), "a");
}

#[test]
fn the_data_of_members_is_there_from_the_start_and_reaches_a_new_one() {
    let peers = loopback_addresses(2);
    let builder = |node: u16| {
        Replica::builder(node)
            .members(&peers[..node.into()])
            .storage_backend(StorageBackend::Memory)
    };
    let has_data = |replica: &Replica| {
        replica
            .status()
            .addresses
            .first()
            .is_some_and(|at| at.client == "http://a" && at.peer == peers[0])
    };
    let first = builder(1)
        .member_data(1, "http://a")
        .start(Counter::default())
        .inspect(crate::init)
        .unwrap();
    first.handle().barrier().wait().unwrap();
    assert!(has_data(&first));

    let second = builder(2).start(Counter::default()).unwrap();
    first.handle().add_member(2, &peers[1]).wait().unwrap();
    until("the new member has the data", || has_data(&second));
}

#[test]
fn errors_of_the_start_can_be_matched() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let error = |builder: Builder| builder.start(Counter::default()).unwrap_err();

    let StartError::Transport(source) = error(alone().listen(&address)) else { panic!() };
    assert_eq!(source.kind(), io::ErrorKind::AddrInUse);
    let StartError::ClientPort { source, .. } = error(alone().clients(&address)) else { panic!() };
    assert_eq!(source.kind(), io::ErrorKind::AddrInUse);
    let invalid = error(alone().adjust(|options| options.lease = Duration::MAX));
    assert!(matches!(invalid, StartError::Options(error) if error.option == "lease"));
    let invalid = error(alone().member_data(9, "no member"));
    assert!(matches!(invalid, StartError::Options(error) if error.option == "member_data"));
}

/// Counts commands. Its view shows only the committed ones, as another connection would.
#[derive(Default)]
struct Stored {
    count: u64,
    committed: u64,
    disk: Arc<Disk>,
}

/// A sync waits for the lock, and then fails.
#[derive(Default)]
struct Disk {
    is_syncing: AtomicBool,
    lock: Mutex<()>,
}

impl DurableStateMachine for Stored {
    fn position(&mut self) -> io::Result<Option<Vec<u8>>> {
        Ok(None)
    }

    fn apply(&mut self, _: &Context, _: &[u8], _: &mut BytesMut) -> io::Result<()> {
        self.count += 1;
        Ok(())
    }

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) -> io::Result<()> {
        Ok(())
    }

    fn commit(&mut self, _: &[u8]) -> io::Result<()> {
        self.committed = self.count;
        Ok(())
    }

    fn snapshot(&mut self) -> io::Result<Box<dyn Snapshot>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn install(&mut self, _: &mut ReceivedFiles<'_>) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn view(&self) -> io::Result<AnyView> {
        Ok(Box::new(self.committed))
    }

    fn syncer(&self) -> Option<Syncer> {
        let disk = Arc::clone(&self.disk);
        Some(Arc::new(move || {
            disk.is_syncing.store(true, Ordering::Relaxed);
            drop(disk.lock.lock());
            Err(io::Error::other("pages were lost"))
        }))
    }
}

// Rules K12, R16.
#[test]
fn commands_and_views_continue_during_a_sync_and_its_failure_is_that_of_the_storage() {
    let directory = tempfile::tempdir().unwrap();
    let machine = Stored::default();
    let disk = Arc::clone(&machine.disk);
    let builder = alone()
        .storage_backend(StorageBackend::File)
        .directory(directory.path())
        .segment_bytes(1 << 20);
    let replica = builder
        .adjust(|options| options.unstable.checkpoint_slots = 5)
        .start(Durable::new(machine))
        .unwrap();
    let hanging = disk.lock.lock().unwrap();
    crate::init(&replica);

    let handle = replica.handle();
    for count in 1..=20 {
        handle.propose(b"").wait().unwrap();
        assert_eq!(handle.view::<u64>(Consistency::Linearizable).wait().unwrap().state, count);
        until("the sync", || count < 10 || disk.is_syncing.load(Ordering::Relaxed));
    }

    drop(hanging);
    until("the failure", || handle.propose(b"").wait().is_err());
    until("its report", || matches!(handle.status().problem, Some(Problem::StorageFailed { .. })));
    assert_eq!(handle.status().checkpoints.taken, 0);
}
