//! Upgrades a typed service under load, as `docs/operating/upgrade.md` describes it.

use quorate::errors::NodeError;
use quorate::typed::{decode, encode};
use quorate::{
    Consistency, Failure, Handle, NodeId, Reason, Replica, StartError, Typed, TypedClient,
    TypedContext, TypedStateMachine,
};
use quorate_rig::{loopback_addresses, until};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;
use std::ops::RangeInclusive;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

/// The first release, which only appends tokens to a list.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Old {
    tokens: Vec<u64>,
}

#[derive(Debug, Serialize, Deserialize)]
enum OldCommand {
    Append(u64),
}

impl TypedStateMachine for Old {
    type Command = OldCommand;
    type Reply = usize;
    type Query = ();
    type Answer = Self;

    const APPLICATION_NAME: Option<&'static str> = Some("tokens");
    const COMPARES_STATES: bool = true;

    fn apply(&mut self, _: &TypedContext<Self>, OldCommand::Append(token): OldCommand) -> usize {
        self.tokens.push(token);
        self.tokens.len()
    }

    fn query(&self, _: &TypedContext<Self>, (): ()) -> Self {
        self.clone()
    }
}

/// The second release, which has another command and another field in its state.
#[derive(Clone, Default, PartialEq, Debug, Serialize, Deserialize)]
struct New {
    tokens: Vec<u64>,
    labels: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize)]
enum NewCommand {
    Append(u64),
    Label(String),
}

impl TypedStateMachine for New {
    type Command = NewCommand;
    type Reply = usize;
    type Query = ();
    type Answer = Self;

    const VERSIONS: RangeInclusive<u32> = 1..=2;
    const APPLICATION_NAME: Option<&'static str> = Some("tokens");
    const COMPARES_STATES: bool = true;

    fn apply(&mut self, _: &TypedContext<Self>, command: NewCommand) -> usize {
        match command {
            NewCommand::Append(token) => self.tokens.push(token),
            NewCommand::Label(label) => self.labels.push(label),
        }
        self.tokens.len()
    }

    fn query(&self, _: &TypedContext<Self>, (): ()) -> Self {
        self.clone()
    }

    fn version_of(command: &NewCommand) -> u32 {
        match command {
            NewCommand::Append(_) => 1,
            NewCommand::Label(_) => 2,
        }
    }

    fn to_checkpoint(self, version: u32) -> io::Result<Vec<u8>> {
        match version {
            1 => encode(&Old { tokens: self.tokens }),
            _ => encode(&self),
        }
    }

    fn from_checkpoint(image: &[u8], version: u32) -> io::Result<Self> {
        match version {
            1 => Ok(Self { tokens: decode::<Old>(image)?.tokens, labels: Vec::new() }),
            _ => decode(image),
        }
    }
}

/// Three replicas, each with a client that keeps appending unique tokens.
struct Service {
    directory: tempfile::TempDir,
    addresses: Vec<String>,
    replicas: [Mutex<Option<Replica>>; 3],
    acknowledged: Mutex<BTreeSet<u64>>,
    is_done: AtomicBool,
}

impl Service {
    fn restart<M: TypedStateMachine + Default>(&self, node: u16) -> Result<Handle, StartError> {
        let mut place = self.replicas[usize::from(node) - 1].lock().unwrap();
        *place = None;
        let replica = Replica::builder(node)
            .members(&self.addresses)
            .directory(self.directory.path().join(node.to_string()))
            .segment_bytes(1 << 20)
            .adjust(|options| options.unstable.checkpoint_slots = 20)
            .adjust(|options| options.log_tail_bytes = 0)
            .start(Typed::new(M::default()))?;
        Ok(place.insert(replica).handle())
    }

    /// One step of a rolling restart.
    fn deploy<M: TypedStateMachine + Default>(&self, node: u16) -> Handle {
        let handle = self.restart::<M>(node).unwrap();
        handle.ready().wait().unwrap();
        self.await_writes();
        handle
    }

    fn handle(&self, node: u16) -> Option<Handle> {
        self.replicas[usize::from(node) - 1].lock().unwrap().as_ref().map(Replica::handle)
    }

    fn write_until_done(&self, node: u16) {
        let mut token = u64::from(node) << 32;
        while !self.is_done.load(Ordering::Relaxed) {
            token += 1;
            let Some(handle) = self.handle(node) else { continue };
            if TypedClient::<Old>::from(handle).execute(&OldCommand::Append(token)).wait().is_ok() {
                self.acknowledged.lock().unwrap().insert(token);
            }
        }
    }

    fn await_writes(&self) {
        let count = || self.acknowledged.lock().unwrap().len();
        let before = count();
        until("more writes", || count() >= before + 50);
    }
}

fn label(handle: &Handle, text: &str) -> Result<usize, Failure> {
    TypedClient::<New>::from(handle.clone()).execute(&NewCommand::Label(text.into())).wait()
}

fn upgrade(service: &Service) {
    let not_active = Err(Failure::Rejected(Reason::Undecodable));
    let canary = service.deploy::<New>(3);
    assert_eq!(label(&canary, "too early"), not_active);
    let refusal = canary.activate(2).wait().unwrap_err();
    assert!(matches!(refusal, Failure::Rejected(Reason::NotUpgraded { node: NodeId(1), .. })));

    // The new release replaces every checkpoint before we roll it back.
    until("new checkpoints", || canary.status().checkpoints.taken >= 3);
    service.deploy::<Old>(3);

    let upgraded = [1, 2, 3].map(|node| service.deploy::<New>(node));
    assert_eq!(label(&upgraded[0], "still too early"), not_active);
    upgraded[1].activate(2).wait().unwrap();
    label(&upgraded[2], "active").unwrap();
    upgraded[2].checkpoint().wait().unwrap();

    let error = service.restart::<Old>(3).unwrap_err();
    assert!(matches!(error, StartError::Node(NodeError::UnsupportedVersion(it)) if it.needed == 2));
    service.await_writes();
    service.deploy::<New>(3);
}

// Rules V4, V5.
#[test]
#[ignore = "slow"]
fn rolling_upgrade_loses_nothing() {
    let service = Service {
        directory: tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap(),
        addresses: loopback_addresses(3),
        replicas: Default::default(),
        acknowledged: Mutex::default(),
        is_done: AtomicBool::new(false),
    };
    let first = [1, 2, 3].map(|node| service.restart::<Old>(node).unwrap());
    quorate_rig::init(&first[0]);

    std::thread::scope(|scope| {
        let service = &service;
        for node in 1..=3 {
            scope.spawn(move || service.write_until_done(node));
        }
        // A separate thread lets us stop the writers even if an assertion fails.
        let outcome = scope.spawn(|| upgrade(service)).join();
        service.is_done.store(true, Ordering::Relaxed);
        outcome.unwrap();
    });

    let [state, others @ ..] = [1, 2, 3].map(|node| {
        let client = TypedClient::<New>::from(service.handle(node).unwrap());
        client.query(&(), Consistency::Linearizable).wait().unwrap()
    });
    assert!(others.iter().all(|other| *other == state), "the states differ");
    assert_eq!(state.labels, ["active"]);
    let stored = BTreeSet::from_iter(state.tokens.iter().copied());
    assert_eq!(stored.len(), state.tokens.len(), "a write was applied twice");
    assert!(stored.is_superset(&service.acknowledged.lock().unwrap()), "a write was lost");
}

/// Forgetting `to_checkpoint` must not produce a checkpoint that the old release cannot read.
#[test]
fn new_format_needs_its_version() {
    #[derive(Clone, Serialize, Deserialize)]
    struct Forgetful(New);

    impl TypedStateMachine for Forgetful {
        type Command = ();
        type Reply = ();
        type Query = ();
        type Answer = ();

        const VERSIONS: RangeInclusive<u32> = 1..=2;

        fn apply(&mut self, _: &TypedContext<Self>, (): ()) {}

        fn query(&self, _: &TypedContext<Self>, (): ()) {}

        fn from_checkpoint(image: &[u8], version: u32) -> io::Result<Self> {
            New::from_checkpoint(image, version).map(Self)
        }
    }

    let machine = Typed::new(Forgetful(New::default()));
    let write = |version| {
        let view = quorate::AnyStateMachine::methods(&machine).checkpoint(version).unwrap();
        view.write_to(&mut io::sink())
    };
    assert!(write(1).unwrap_err().to_string().contains("`to_checkpoint`"));
    write(2).unwrap();
}
