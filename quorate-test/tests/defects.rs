//! A small store, correct and with one defect each.

use quorate::{BytesMut, CheckpointView, Context, StateMachine, StateReader, TypedStateMachine};
use quorate_test::{Simulation, Violation};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

/// Values by key, with the time of the last change.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Store<D> {
    values: BTreeMap<u8, u64>,
    changed_ms: u64,
    defect: PhantomData<D>,
}

#[derive(Debug, Serialize, Deserialize)]
enum Command {
    Put(u8, u64),
    /// Removes any key and returns it.
    Pop,
}

/// The parts of the store that a defect replaces.
trait Defect: Clone + Default + Send + Sync + 'static {
    fn now_ms(context: &Context) -> u64 {
        context.time_ms
    }

    fn pop(values: &mut BTreeMap<u8, u64>) -> Option<u8> {
        values.pop_first().map(|(key, _)| key)
    }

    fn get(values: &BTreeMap<u8, u64>, key: u8) -> Option<u64> {
        values.get(&key).copied()
    }
}

impl<D: Defect> TypedStateMachine for Store<D> {
    type Command = Command;
    type Reply = Option<u8>;
    type Query = u8;
    type Answer = Option<u64>;

    fn apply(&mut self, context: &Context, command: Command) -> Option<u8> {
        self.changed_ms = D::now_ms(context);
        match command {
            Command::Put(key, value) => {
                self.values.insert(key, value);
                None
            }
            Command::Pop => D::pop(&mut self.values),
        }
    }

    fn query(&self, _: &Context, key: u8) -> Option<u64> {
        D::get(&self.values, key)
    }
}

fn check<D: Defect>() -> Result<(), Violation> {
    let command = |random: &mut quorate_test::Rng| match random.u8(..4) {
        0 => Command::Pop,
        _ => Command::Put(random.u8(..20), random.u64(..)),
    };
    Simulation::typed(Store::<D>::default, command, |random| random.u8(..20)).check(0..100)
}

#[derive(Clone, Default)]
struct Correct;
impl Defect for Correct {}

#[test]
#[ignore = "a search, or slow: `.ci/run long`"]
fn long_correct_state_machine_passes() {
    check::<Correct>().unwrap();
}

/// Iterates over an unordered map.
#[derive(Clone, Default)]
struct HashOrder;
impl Defect for HashOrder {
    fn pop(values: &mut BTreeMap<u8, u64>) -> Option<u8> {
        let unordered: HashMap<_, _> = values.iter().collect();
        let key = unordered.into_keys().next().copied()?;
        values.remove(&key);
        Some(key)
    }
}

#[test]
fn iteration_over_an_unordered_map_is_found() {
    let violation = check::<HashOrder>().unwrap_err();
    assert!(violation.to_string().contains("command Pop: not deterministic"), "{violation}");
    assert!(violation.to_string().contains("slot "), "{violation}");
    assert!(violation.to_string().contains(&format!("QUORATE_SEED={}", violation.seed)));
}

#[test]
fn state_in_hash_order_is_found() {
    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Votes(HashMap<u8, u32>);

    impl TypedStateMachine for Votes {
        type Command = u8;
        type Reply = ();
        type Query = ();
        type Answer = usize;
        fn apply(&mut self, _: &Context, vote: u8) {
            *self.0.entry(vote).or_default() += 1;
        }
        fn query(&self, _: &Context, (): ()) -> usize {
            self.0.len()
        }
    }

    let simulation = Simulation::typed(Votes::default, |random| random.u8(..5), |_| ());
    let violation = simulation.check(0..100).unwrap_err();
    assert!(violation.problem.contains("the states of two replicas differ"), "{violation}");
}

/// Reads the clock of its machine, in seconds.
#[derive(Clone, Default)]
struct LocalClock;
impl Defect for LocalClock {
    fn now_ms(_: &Context) -> u64 {
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() * 1000
    }
}

#[test]
fn clock_is_found() {
    let violation = check::<LocalClock>().unwrap_err();
    assert!(violation.problem.contains("the states of two replicas differ"), "{violation}");
}

/// Panics at some commands.
#[derive(Clone, Default)]
struct Panics;
impl Defect for Panics {
    fn pop(values: &mut BTreeMap<u8, u64>) -> Option<u8> {
        assert!(values.len() < 3, "too many values");
        None
    }
}

#[test]
fn panic_is_reported_with_its_command() {
    let violation = check::<Panics>().unwrap_err();
    assert!(violation.problem.contains("command Pop: panic: too many values"), "{violation}");
}

/// Its reader for other threads misses the newest command.
#[derive(Default)]
struct Outdated {
    sum: u64,
    shown: Arc<AtomicU64>,
}

struct Shown(Arc<AtomicU64>);

impl StateReader for Shown {
    fn query(&self, _: &Context, _: &[u8], reply: &mut BytesMut) -> bool {
        reply.extend_from_slice(&self.0.load(Ordering::Relaxed).to_le_bytes());
        true
    }
}

impl StateMachine for Outdated {
    fn apply(&mut self, _: &Context, command: &[u8], _: &mut BytesMut) {
        self.shown.store(self.sum, Ordering::Relaxed);
        self.sum += u64::from(command[0]);
    }

    fn query(&self, _: &Context, _: &[u8], reply: &mut BytesMut) {
        reply.extend_from_slice(&self.sum.to_le_bytes());
    }

    fn reader(&self) -> Option<Arc<dyn StateReader>> {
        Some(Arc::new(Shown(Arc::clone(&self.shown))))
    }

    fn checkpoint(&self) -> Option<Box<dyn CheckpointView>> {
        Some(Box::new(Whole(self.sum)))
    }

    fn restore(&mut self, image: &mut dyn std::io::Read) -> std::io::Result<()> {
        let mut sum = [0; 8];
        image.read_exact(&mut sum)?;
        self.sum = u64::from_le_bytes(sum);
        self.shown.store(self.sum, Ordering::Relaxed);
        Ok(())
    }
}

#[test]
fn stale_answer_under_a_lease_is_found() {
    let simulation = Simulation::new(Outdated::default, |random| vec![random.u8(1..)], |_| vec![]);
    let violation = simulation.check(0..100).unwrap_err();
    assert!(violation.problem.contains("query \"\": the answer is"), "{violation}");
}

/// Forgets a part of the state in a checkpoint.
#[derive(Default)]
struct Forgetful {
    sum: u64,
    count: u64,
}

struct Whole(u64);

impl CheckpointView for Whole {
    fn next_piece(&mut self, out: &mut BytesMut) -> bool {
        out.extend_from_slice(&self.0.to_le_bytes());
        false
    }
}

impl StateMachine for Forgetful {
    fn apply(&mut self, _: &Context, command: &[u8], reply: &mut BytesMut) {
        self.sum += u64::from(command[0]);
        self.count += 1;
        reply.extend_from_slice(&self.count.to_le_bytes());
    }

    fn query(&self, _: &Context, _: &[u8], reply: &mut BytesMut) {
        reply.extend_from_slice(&self.sum.to_le_bytes());
    }

    fn checkpoint(&self) -> Option<Box<dyn CheckpointView>> {
        Some(Box::new(Whole(self.sum)))
    }

    fn restore(&mut self, image: &mut dyn std::io::Read) -> std::io::Result<()> {
        let mut sum = [0; 8];
        image.read_exact(&mut sum)?;
        *self = Self { sum: u64::from_le_bytes(sum), count: 0 };
        Ok(())
    }
}

#[test]
fn state_that_a_checkpoint_lacks_is_found() {
    let simulation = Simulation::new(Forgetful::default, |random| vec![random.u8(..)], |_| vec![]);
    let violation = simulation.check(0..100).unwrap_err();
    assert!(violation.problem.contains("not deterministic: one replica replies"), "{violation}");
}
