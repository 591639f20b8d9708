//! Compares the checker with a brute-force search over all orders of up to seven operations.

use proptest::prelude::*;
use proptest::strategy::ValueTree;
use quorate_linearizability::generate::Random;
use quorate_linearizability::{
    Blob, History, Kv, KvInput, KvOutput, Limits, Model, Operation, Return, Verdict, check,
    is_linearization,
};

type KvOperation = Operation<KvInput, KvOutput>;

/// Whether some order explains the operations. Follows the definition directly, without a cache or
/// heuristics. Unknown operations may be left out.
fn explained(operations: &[KvOperation], done: &mut Vec<bool>, state: &Option<Blob>) -> bool {
    let is_complete = (operations.iter().zip(done.iter()))
        .all(|(operation, done)| *done || operation.ret.is_none());
    if is_complete {
        return true;
    }

    for index in 0..operations.len() {
        let follows_a_pending_return = (operations.iter().zip(done.iter())).any(|(other, done)| {
            !done && other.ret.as_ref().is_some_and(|ret| ret.at < operations[index].call)
        });
        if done[index] || follows_a_pending_return {
            continue;
        }

        let operation = &operations[index];
        if let Some(after) = Kv.step(state, &operation.input, operation.output()) {
            done[index] = true;
            let found = explained(operations, done, &after);
            done[index] = false;
            if found {
                return true;
            }
        }
    }
    false
}

fn oracle(operations: &[KvOperation], initial: &Option<Blob>) -> bool {
    explained(operations, &mut vec![false; operations.len()], initial)
}

/// Compares the checker with the oracle on one history. Returns whether it is linearizable.
fn compare(operations: Vec<KvOperation>) -> bool {
    let expected = oracle(&operations, &None);
    assert!(expected || !is_linearization(&Kv, &operations), "a false proof: {operations:?}");
    let history = History::new(operations).expect("returns follow calls");
    let verdict = check(&Kv, &history, &Limits::default());

    match &verdict {
        Verdict::Linearizable { operations } => assert_eq!(*operations, history.len()),
        Verdict::Violation(minimal) => {
            let small = &minimal.operations;
            assert!(!oracle(small, &minimal.initial), "the counterexample is legal:\n{verdict}");
            for operation in small {
                assert!(
                    history.operations().contains(operation),
                    "not in the history: {operation}"
                );
            }
            assert!(minimal.blocked < small.len());
        }
        Verdict::Undecided(_) => panic!("seven operations exceeded the limits: {verdict}"),
    }

    assert_eq!(verdict.is_linearizable(), expected, "\n{}{verdict}", history.to_text());
    expected
}

fn input() -> impl Strategy<Value = KvInput> {
    let value = || prop_oneof![Just("1"), Just("2"), Just("3")];
    prop_oneof![
        3 => Just(KvInput::get("k")),
        3 => value().prop_map(|value| KvInput::set("k", value)),
        2 => (value(), value()).prop_map(|(expect, value)| KvInput::cas("k", expect, value)),
        1 => value().prop_map(|value| KvInput::set_if_absent("k", value)),
        2 => (-1_i64..=1).prop_map(|by| KvInput::incr("k", by)),
        1 => value().prop_map(|value| KvInput::append("k", value)),
        1 => Just(KvInput::del("k")),
    ]
}

/// An operation with the delays from its call to its effect and from the effect to its return.
#[derive(Clone, Debug)]
struct Planned {
    input: KvInput,
    call: u64,
    to_effect: u64,
    to_return: u64,
    known: bool,
    happens: bool,
}

fn planned() -> impl Strategy<Value = Planned> {
    (input(), 0..12_u64, 0..6_u64, 0..6_u64, prop::bool::weighted(0.8), any::<bool>()).prop_map(
        |(input, call, to_effect, to_return, known, happens)| Planned {
            input,
            call,
            to_effect,
            to_return,
            known,
            happens: happens || known,
        },
    )
}

/// Executes the planned operations on a sequential store, which gives a linearizable history.
fn execute(planned: &[Planned]) -> Vec<KvOperation> {
    execute_from(&None, planned)
}

fn execute_from(initial: &Option<Blob>, planned: &[Planned]) -> Vec<KvOperation> {
    let mut order: Vec<usize> = (0..planned.len()).filter(|&at| planned[at].happens).collect();
    order.sort_by_key(|&at| planned[at].call + planned[at].to_effect);

    let mut state = initial.clone();
    let mut outputs = vec![None; planned.len()];
    for at in order {
        let (after, output) = Kv.run(&state, &planned[at].input);
        state = after;
        outputs[at] = Some(output);
    }

    let operation = |(client, (planned, output)): (u32, (&Planned, Option<KvOutput>))| Operation {
        client,
        call: planned.call,
        input: planned.input.clone(),
        ret: output.filter(|_| planned.known).map(|output| Return {
            at: planned.call + planned.to_effect + planned.to_return,
            output,
        }),
    };
    (0..).zip(planned.iter().zip(outputs)).map(operation).collect()
}

/// A different output of the same kind.
fn another(output: &KvOutput, random: &mut Random) -> KvOutput {
    let digit = (1 + random.below(3)).to_string();
    match output {
        KvOutput::Ok => KvOutput::Ok,
        KvOutput::Value(_) if random.per_mille(250) => KvOutput::absent(),
        KvOutput::Value(_) => KvOutput::value(digit),
        KvOutput::Swapped(swapped) => KvOutput::Swapped(!swapped),
        KvOutput::Integer(number) if random.per_mille(500) => KvOutput::Integer(number - 1),
        KvOutput::Integer(number) => KvOutput::Integer(number + 1),
        KvOutput::Deleted(deleted) => KvOutput::Deleted(!deleted),
        KvOutput::Error => KvOutput::Integer(1),
    }
}

/// Changes one output or one time. The history may stay linearizable.
fn mutate(operations: &mut [KvOperation], random: &mut Random) {
    let at = random.below(operations.len() as u64) as usize;
    let operation = &mut operations[at];
    let later = random.below(8);

    match (&mut operation.ret, random.below(4)) {
        (Some(ret), 0 | 1) => ret.output = another(&ret.output, random),
        (Some(ret), 2) => {
            operation.call += later;
            ret.at = ret.at.max(operation.call);
        }
        (Some(ret), _) => ret.at = (ret.at.saturating_sub(later)).max(operation.call),
        (None, _) => operation.call += later,
    }
}

fn config() -> ProptestConfig {
    // CI runs 20,000 cases (see `.ci/run`). A failure prints its input, so we don't need a seed
    // file.
    ProptestConfig {
        failure_persistence: None,
        // The default is slow without optimization.
        rng_algorithm: proptest::test_runner::RngAlgorithm::XorShift,
        ..ProptestConfig::default()
    }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn legal_histories_of_up_to_seven_operations_are_accepted(
        planned in prop::collection::vec(planned(), 1..=7),
    ) {
        prop_assert!(compare(execute(&planned)));
    }

    #[test]
    fn mutated_histories_get_the_verdict_of_the_definition(
        planned in prop::collection::vec(planned(), 1..=7),
        seed in any::<u64>(),
        mutations in 1..=3,
    ) {
        let mut operations = execute(&planned);
        let mut random = Random::new(seed);
        for _ in 0..mutations {
            mutate(&mut operations, &mut random);
        }
        compare(operations);
    }

    #[test]
    fn a_reduced_counterexample_never_adds_a_violation(
        mut planned in prop::collection::vec(planned(), 1..=7),
        initial in prop::option::of(prop_oneof![Just("1"), Just("2")]),
        registers_only in prop::bool::weighted(0.8),
        pick in any::<u64>(),
    ) {
        if registers_only {
            planned.retain(|planned| {
                use KvInput::{Cas, Get, Set};
                matches!(planned.input, Get { .. } | Set { .. } | Cas { .. })
            });
        }

        let initial = initial.map(Blob::from);
        let operations = execute_from(&initial, &planned);
        let groups = Kv.droppable(&operations);

        // Drop each group alone, then a random selection together.
        let alone = groups.iter().map(|group| vec![group]).collect::<Vec<_>>();
        let picked = (0..).zip(&groups).filter(|(at, _)| pick >> at & 1 == 1);
        let together = vec![picked.map(|(_, group)| group).collect()];
        for dropped in alone.into_iter().chain(together) {
            let kept: Vec<_> = (0..operations.len())
                .filter(|index| !dropped.iter().any(|group| group.contains(index)))
                .map(|index| operations[index].clone())
                .collect();
            prop_assert!(oracle(&kept, &initial), "without {:?}: {:?}", dropped, operations);
        }
    }

    #[test]
    fn the_text_form_round_trips(
        planned in prop::collection::vec(planned(), 0..=7),
        key in prop::collection::vec(any::<u8>(), 0..6),
    ) {
        let mut operations = execute(&planned);
        for operation in &mut operations {
            if let KvInput::Set { key: old, value } = &mut operation.input {
                *old = Blob::from(key.clone());
                *value = Blob::from(key.clone());
            }
        }
        let history = History::new(operations).unwrap();
        prop_assert_eq!(History::from_text(&history.to_text()), Ok(history));
    }
}

#[test]
#[ignore = "slow"]
fn mutated_histories_are_legal_and_illegal_in_fair_shares() {
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    let strategy = prop::collection::vec(planned(), 4..=7);
    let mut random = Random::new(7);

    let mut legal = 0;
    let total = 3_000;

    for _ in 0..total {
        let planned = strategy.new_tree(&mut runner).unwrap().current();
        let mut operations = execute(&planned);
        mutate(&mut operations, &mut random);
        legal += usize::from(compare(operations));
    }

    assert!(legal > total / 5 && legal < total * 4 / 5, "{legal} of {total} were legal");
}
