//! Plants one bug at a time in a lease table. The simulation must find each bug, report its slot
//! and call, and reproduce it from the seed alone. The correct variants must pass.

use quorate::{Context, TypedContext, TypedStateMachine};
use quorate_test::{Rng, Simulation, Violation};
use serde::{Deserialize, Serialize};
use std::cell::Cell;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::{BuildHasherDefault, DefaultHasher};
use std::io;
use std::sync::LazyLock;
use std::time::{Duration, Instant, UNIX_EPOCH};

const LEASE_MS: u64 = 30_000;

#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
enum Variant {
    Correct,
    /// Correct: reads clocks, a variable and the process ID, as for a log line.
    Logs,
    /// Correct: panics if a setting is invalid.
    ValidatesSetting,
    /// Not found, as the documentation states.
    StaticVariable,

    FirstKeyInHashOrder,
    TieInHashOrder,
    FloatSumInHashOrder,
    FixedHasherRebuiltAtRestore,

    ClockInState,
    DayInState,
    YearInReply,
    ClockAgainstReplicatedDeadline,
    ClockInQuery,
    ClockInAdvance,
    LocalWallDeadline,
    LocalMonotonicDeadlineOfAnHour,
    TimeBudget,

    CounterNotSaved,
    IndexNotSaved,
    SmallQuotaNotSaved,
    LargeQuotaNotSaved,

    ThreadLocalCounter,
    ThreadLocalMode,
    CacheOfQueries,
    CapacityInReply,
    Variable,
    VariableAtCreation,
    VariableWithValidatedSetting,
    ProcessId,

    PanicAfterThousands,
    PanicAtGrant3000,
    ClockInStateAfterThousands,
    OverflowOfSixteenBits,
    PanicAtLongBacklog,
    PanicAfter50Days,
    PanicNeedingToken,
}
use Variant::*;

#[derive(Clone, Serialize, Deserialize)]
struct Leases {
    variant: Variant,
    /// Each lease's expiry time, which is also its token.
    ends: BTreeMap<u8, u64>,
    grants: u64,
    /// Grants minus inspections. The generator produces more inspections than grants.
    backlog: u64,
    stamp: u64,
    journal: Vec<u8>,
    #[serde(skip)]
    local: Local,
}

/// The part of the state that a checkpoint omits.
#[derive(Clone, Default)]
struct Local {
    grants: u64,
    index: HashSet<u8, BuildHasherDefault<DefaultHasher>>,
    wall_deadline_ms: Option<u64>,
    granted_at: Option<Instant>,
    was_queried: Cell<bool>,
}

#[derive(Debug, Serialize, Deserialize)]
enum Command {
    Grant(u8),
    Release {
        key: u8,
        token: u64,
    },
    /// Replies with a value that depends on the variant.
    Inspect,
}

thread_local!(static PER_THREAD: Cell<u64> = const { Cell::new(0) });
static LIMIT: LazyLock<u64> = LazyLock::new(limit);

fn wall_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap().as_millis() as u64
}

fn limit() -> u64 {
    std::env::var("LEASES_MAX").ok().and_then(|text| text.parse().ok()).unwrap_or(1000)
}

fn validate_setting() {
    let level = std::env::var("LEASES_LOG").unwrap_or_else(|_| "info".into());
    assert!(["info", "debug"].contains(&level.as_str()), "unknown log level");
}

impl Leases {
    fn new(variant: Variant) -> Self {
        Self {
            variant,
            ends: BTreeMap::new(),
            grants: 0,
            backlog: 0,
            stamp: if variant == VariableAtCreation { limit() } else { 0 },
            journal: Vec::new(),
            local: Local::default(),
        }
    }

    fn grant(&mut self, context: &Context, key: u8) -> u64 {
        self.grants += 1;
        self.backlog += 1;
        self.local.grants += 1;
        self.local.index.insert(key);
        match self.variant {
            ClockInState => self.stamp = wall_ms(),
            ClockInStateAfterThousands if self.grants == 3000 => self.stamp = wall_ms(),
            DayInState => self.stamp = wall_ms() / 86_400_000,
            LocalWallDeadline => self.local.wall_deadline_ms = Some(wall_ms() + LEASE_MS),
            LocalMonotonicDeadlineOfAnHour => self.local.granted_at = Some(Instant::now()),
            ThreadLocalMode => PER_THREAD.set(key.into()),
            CapacityInReply => self.journal.push(key),
            PanicAfterThousands => assert!(self.grants < 5000, "too many grants"),
            PanicAtGrant3000 => assert_ne!(self.grants, 3000),
            OverflowOfSixteenBits => self.stamp = u16::try_from(2 * self.grants).unwrap().into(),
            PanicAfter50Days if self.stamp == 0 => self.stamp = context.time_ms,
            PanicAfter50Days => assert!(context.time_ms - self.stamp < 1 << 32, "too old"),
            PanicAtLongBacklog => assert!(self.backlog < 1000, "the backlog is too long"),
            _ => {}
        }
        self.ends.insert(key, context.time_ms + LEASE_MS);
        context.time_ms + LEASE_MS
    }

    fn release(&mut self, key: u8, token: u64) -> u64 {
        if self.ends.get(&key) != Some(&token) {
            return 0;
        }
        assert!(self.variant != PanicNeedingToken, "the token is valid");
        self.ends.remove(&key);
        self.local.index.remove(&key);
        1
    }

    fn unordered(&self) -> HashMap<u8, u64> {
        self.ends.clone().into_iter().collect()
    }

    fn live_at(&self, time_ms: u64) -> u64 {
        self.ends.values().filter(|end| **end > time_ms).count() as u64
    }

    fn inspect(&self, context: &Context) -> u64 {
        let local = &self.local;
        match self.variant {
            Logs => {
                let start = Instant::now();
                let line = (wall_ms(), limit(), *LIMIT, std::process::id(), start.elapsed());
                std::hint::black_box(line);
                self.unordered().values().fold(0, |all, end| all ^ end)
            }
            ValidatesSetting => {
                validate_setting();
                0
            }

            FirstKeyInHashOrder => self.unordered().into_keys().next().unwrap_or(0).into(),
            TieInHashOrder => {
                let last = self.unordered().into_iter().max_by_key(|(_, end)| *end);
                last.map_or(0, |(key, _)| key.into())
            }
            FloatSumInHashOrder => {
                self.unordered().values().map(|end| *end as f64 / 7.0).sum::<f64>().to_bits()
            }
            FixedHasherRebuiltAtRestore => local.index.iter().next().map_or(0, |key| (*key).into()),

            YearInReply => wall_ms() / (365 * 86_400_000),
            ClockAgainstReplicatedDeadline => self.live_at(wall_ms()),
            LocalWallDeadline => local.wall_deadline_ms.is_some_and(|end| wall_ms() > end).into(),
            LocalMonotonicDeadlineOfAnHour => {
                local.granted_at.is_some_and(|at| at.elapsed() > Duration::from_secs(3600)).into()
            }
            TimeBudget => {
                let start = Instant::now();
                let budget = Duration::from_millis(50);
                self.ends.keys().take_while(|_| start.elapsed() < budget).count() as u64
            }

            CounterNotSaved => local.grants,
            SmallQuotaNotSaved => (local.grants > 50).into(),
            LargeQuotaNotSaved => (local.grants > 4000).into(),

            ThreadLocalCounter => PER_THREAD.replace(PER_THREAD.get() + 1),
            ThreadLocalMode => PER_THREAD.get(),
            CacheOfQueries => local.was_queried.take().into(),
            CapacityInReply => self.journal.capacity() as u64,
            Variable => (self.ends.len() as u64 > limit()).into(),
            ProcessId => std::process::id().into(),
            VariableWithValidatedSetting => {
                let limit = limit();
                validate_setting();
                limit
            }
            StaticVariable => *LIMIT,
            _ => self.live_at(context.time_ms),
        }
    }
}

impl TypedStateMachine for Leases {
    type Command = Command;
    type Reply = u64;
    type Query = u8;
    type Answer = bool;

    fn apply(&mut self, context: &TypedContext<Self>, command: Command) -> u64 {
        match command {
            Command::Grant(key) => self.grant(context, key),
            Command::Release { key, token } => self.release(key, token),
            Command::Inspect => {
                self.backlog = self.backlog.saturating_sub(2);
                self.inspect(context)
            }
        }
    }

    fn query(&self, context: &TypedContext<Self>, key: u8) -> bool {
        self.local.was_queried.set(true);
        let time_ms = if self.variant == ClockInQuery { wall_ms() } else { context.time_ms };
        match self.variant {
            IndexNotSaved => self.local.index.contains(&key),
            _ => self.ends.get(&key).is_some_and(|end| *end > time_ms),
        }
    }

    fn from_checkpoint(image: &[u8], _: u32) -> io::Result<Self> {
        let mut leases: Self = quorate::typed::decode(image)?;
        if leases.variant == FixedHasherRebuiltAtRestore {
            leases.local.index = leases.ends.keys().copied().collect();
        }
        Ok(leases)
    }

    fn next_deadline_ms(&self) -> Option<u64> {
        None
    }

    fn advance(&mut self, _: &TypedContext<Self>) -> io::Result<()> {
        if self.variant == ClockInAdvance {
            let now_ms = wall_ms();
            self.ends.retain(|_, end| *end > now_ms);
        }
        Ok(())
    }
}

fn simulation(variant: Variant) -> Simulation {
    let command = |random: &mut Rng, done: &[_]| match (random.u8(..8), random.choice(done)) {
        (0..2, Some(&(Command::Grant(key), token))) => Command::Release { key, token },
        (0..5, _) => Command::Inspect,
        _ => Command::Grant(random.u8(..20)),
    };
    Simulation::typed(move || Leases::new(variant), command, |random, _| random.u8(..20))
}

/// Whether each replica has its own clock, environment and repeatable hash order. Reports a skipped
/// test if not.
fn has_hosts() -> bool {
    let is_available = quorate_interpose::is_available();
    if !is_available {
        quorate_support::skip("no replaced C functions here");
    }
    is_available
}

/// Returns the first violation in 100 seeds. It must report its slot and be reproducible from its
/// seed.
fn find(variant: Variant) -> Violation {
    let Err(violation) = simulation(variant).check(0..100) else {
        panic!("{variant:?} is not found");
    };
    println!("{variant:?}: {violation}");
    assert!(violation.to_string().ends_with(&format!("QUORATE_SEED={}", violation.seed)));
    assert!(violation.problem.starts_with("slot "), "{variant:?}: {violation}");
    assert_eq!(simulation(variant).check([violation.seed]), Err(violation.clone()), "{variant:?}");
    violation
}

#[track_caller]
fn assert_found(variants: &[Variant], text: &str) {
    for variant in variants {
        let violation = find(*variant);
        assert!(violation.problem.contains(text), "{variant:?}: {violation}");
    }
}

const REPLY: &str = "command Inspect: not deterministic";

#[test]
fn hash_order_is_found() {
    if !has_hosts() {
        return;
    }
    assert_found(
        &[FirstKeyInHashOrder, TieInHashOrder, FloatSumInHashOrder, FixedHasherRebuiltAtRestore],
        REPLY,
    );
}

#[test]
fn clocks_are_found() {
    if !has_hosts() {
        return;
    }
    assert_found(&[ClockInState, DayInState], "): not deterministic: the states of two replicas");
    assert_found(&[YearInReply, ClockAgainstReplicatedDeadline, TimeBudget], REPLY);
    assert_found(&[ClockInQuery, ClockInAdvance], "The state machine has read a clock.");
}

#[test]
fn local_deadlines_are_found() {
    if !has_hosts() {
        return;
    }
    assert_found(&[LocalWallDeadline, LocalMonotonicDeadlineOfAnHour], REPLY);
}

#[test]
#[ignore = "slow"]
fn fields_that_a_checkpoint_omits_are_found() {
    assert_found(&[CounterNotSaved, SmallQuotaNotSaved, LargeQuotaNotSaved], REPLY);
    assert_found(&[IndexNotSaved], ", query ");
}

#[test]
fn local_state_is_found() {
    assert_found(&[ThreadLocalCounter, ThreadLocalMode, CacheOfQueries, CapacityInReply], REPLY);
}

#[test]
fn environment_and_process_id_are_found() {
    if !has_hosts() {
        return;
    }
    assert_found(&[Variable, VariableAtCreation], "has read the environment variable LEASES_MAX.");
    assert_found(&[ProcessId], "has read the process ID.");
}

#[test]
fn the_replicas_of_a_cluster_have_different_hosts() {
    if !has_hosts() {
        return;
    }
    for variant in [ClockAgainstReplicatedDeadline, Variable, ProcessId] {
        let violation = simulation(variant).history_commands_max(0).check(0..100).unwrap_err();
        assert!(violation.problem.contains(REPLY), "{variant:?}: {violation}");
    }
}

#[test]
fn a_panic_at_one_variable_does_not_hide_another() {
    if !has_hosts() {
        return;
    }
    let violation = simulation(VariableWithValidatedSetting).check([0]).unwrap_err();
    assert!(violation.problem.contains(REPLY), "{violation}");
    assert!(violation.problem.contains("has read the environment variable LEASES_MAX. "));
}

#[test]
#[ignore = "slow"]
fn a_static_that_is_initialized_once_is_not_found() {
    simulation(StaticVariable).check([0]).unwrap();
}

#[test]
#[ignore = "slow"]
fn bugs_after_thousands_of_commands_are_found() {
    assert_found(&[PanicAfterThousands], "): panic: too many grants");
    simulation(PanicAfterThousands).history_commands_max(5000).check([2]).unwrap();
}

#[test]
#[ignore = "slow"]
fn a_bug_after_months_is_found() {
    assert_found(&[PanicAfter50Days], "): panic: too old");
}

#[test]
#[ignore = "slow"]
fn a_difference_between_two_checkpoints_is_traced_to_its_command() {
    if !has_hosts() {
        return;
    }
    // The same seed generates the same commands, so both bugs show up in the same slot.
    let late = find(ClockInStateAfterThousands);
    let marker = simulation(PanicAtGrant3000).check([late.seed]).unwrap_err();
    let call = |violation: &Violation| violation.problem.split(':').next().unwrap().to_owned();
    assert_eq!(call(&late), call(&marker));
}

#[test]
fn a_bug_that_needs_a_token_is_found() {
    assert_found(&[PanicNeedingToken], "}: panic: the token is valid");
}

#[test]
#[ignore = "very slow"]
fn long_bugs_in_large_states_are_found() {
    assert_found(&[OverflowOfSixteenBits], "TryFromIntError");
    assert_found(&[PanicAtLongBacklog], "panic: the backlog is too long");
}

#[test]
#[ignore = "slow"]
fn reading_the_host_without_an_effect_passes() {
    simulation(Logs).check(0..2).unwrap();
    simulation(ValidatesSetting).check(0..2).unwrap();
}

#[test]
#[ignore = "slow"]
fn a_variable_that_is_declared_equal_passes() {
    if !has_hosts() {
        return;
    }
    let violation = find(Variable);
    simulation(Variable).same_variable("LEASES_MAX").check([violation.seed]).unwrap();
}

#[test]
#[ignore = "very slow"]
fn long_correct_state_machines_pass() {
    simulation(Correct).check(0..100).unwrap();
    simulation(Logs).check(100..150).unwrap();
}
