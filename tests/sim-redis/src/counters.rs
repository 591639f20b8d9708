//! Two workloads: counters, which must be linearizable, and sequences, whose writes must not be
//! reordered.

use crate::client::{Client, Outcome, Reply};
use crate::world::World;
use quorate_linearizability::{
    History, Kv, KvInput, KvOutput, Limits, Operation, Return, Verdict, check,
};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

/// The socket timeout that `docs/server/queues.md` recommends for ioredis. It is longer than the
/// time within which service must resume, so such a client only moves if the server makes it.
pub(crate) const PATIENCE: Duration = Duration::from_secs(15);

/// The effects of two of these scripts are larger than the size limit for a batch.
const LARGE_SCRIPT: &str = "redis.call('set', KEYS[2], string.rep('x', 40000)) \
                            return redis.call('incr', KEYS[1])";

/// Increments a counter and then overflows the stack, so the increment must be undone. The leader
/// postpones the batch's remaining scripts, and their connections have to resend them.
const ABORTED_SCRIPT: &str =
    "redis.call('incr', KEYS[1]) local function f() return 1 + f() end return f()";

/// The operations of all clients on the counters.
#[derive(Default)]
pub(crate) struct Counters {
    operations: RefCell<Vec<Operation<KvInput, KvOutput>>>,
    clock: Cell<u64>,
}

impl Counters {
    fn tick(&self) -> u64 {
        self.clock.replace(self.clock.get() + 1)
    }

    /// Sends pipelines of reads, increments, transactions and scripts.
    pub(crate) async fn work(&self, world: &Rc<World>, index: usize) {
        let mut client = Client::new(world, format!("counter {index}"), PATIENCE);
        while world.think(200).await {
            // Each write without an outcome makes its key more expensive to check.
            let key = format!("count:{}", world.now().as_secs() / 4);
            let script = format!("EVAL \"{LARGE_SCRIPT}\" 2 {key} large");
            let aborted = format!("EVAL \"{ABORTED_SCRIPT}\" 1 {key}");
            let requests = match world.below(40) {
                0 if world.aborts_scripts => vec![script.clone(), aborted, script],
                0 => vec![script.clone(), script],
                1..4 => vec![format!("EVAL \"return redis.call('incr', KEYS[1])\" 1 {key}")],
                _ => {
                    let draw = |_| {
                        world.pick(&["GET K", "INCR K", "MULTI\nINCR K\nEXEC"]).replace("K", &key)
                    };
                    (0..=world.below(3)).map(draw).collect()
                }
            };

            let call = self.tick();
            let mut outcomes = client.pipeline(&requests.join("\n")).await.into_iter();
            for request in requests {
                let outcome = outcomes.nth(request.lines().count() - 1).unwrap_or(Outcome::Lost);
                self.record(world, &key, &request, call, outcome);
            }
            client.check_served();
        }
    }

    fn record(&self, world: &World, key: &str, request: &str, call: u64, outcome: Outcome) {
        let is_read = request.starts_with("GET");
        let output = match outcome {
            Outcome::Rejected => return,
            // Whatever the client learned, this script never takes effect.
            Outcome::Unknown | Outcome::Lost if request.contains(ABORTED_SCRIPT) => return,
            Outcome::Unknown | Outcome::Lost if is_read => return,
            Outcome::Unknown | Outcome::Lost => None,
            Outcome::Reply(Reply::Nil) if is_read => Some(KvOutput::absent()),
            Outcome::Reply(Reply::Text(value)) if is_read => Some(KvOutput::value(value)),
            Outcome::Reply(reply) => match reply.number() {
                Some(number) if !is_read => Some(KvOutput::Integer(number)),
                _ => return world.fail(format!("{reply:?} is not a valid reply to {request:?}")),
            },
        };
        if request.contains("large") && output.is_some() {
            world.count("large scripts");
        }

        let input = if is_read { KvInput::get(key) } else { KvInput::incr(key, 1) };
        let ret = output.map(|output| Return { at: self.tick(), output });
        let mut operations = self.operations.borrow_mut();
        let client = operations.len() as u32;
        operations.push(Operation { client, call, input, ret });
        world.count("operations on counters");
    }

    pub(crate) fn check(&self, world: &World) {
        match History::new(self.operations.take()).map(|it| check(&Kv, &it, &Limits::default())) {
            Ok(Verdict::Linearizable { .. }) => {}
            Ok(verdict) => world.fail(format!("not linearizable: {verdict}")),
            Err(error) => world.fail(format!("the history is malformed: {error}")),
        }
    }
}

/// Appends increasing numbers to its own list, and switches replicas after each failure.
///
/// The list must contain every acknowledged number and no rejected number. A number that got
/// `-UNKNOWN` may be missing, but must not appear after a later number (rule S15). Nothing is
/// promised for a number that got no reply at all.
pub(crate) async fn write_sequence(world: &Rc<World>, index: usize) {
    let mut client = Client::new(world, format!("sequence {index}"), PATIENCE);
    let mut outcomes = Vec::new();
    while world.think(100).await {
        let outcome = client.ask(&format!("RPUSH sequence:{index} {}", outcomes.len())).await;
        if !matches!(outcome, Outcome::Reply(_)) {
            client.move_on();
        }
        outcomes.push(outcome);
        client.check_served();
    }

    let list = client.insist(&format!("LRANGE sequence:{index} 0 -1")).await;
    let mut list: Vec<_> = list.elements().iter().filter_map(Reply::number).collect();
    for (number, outcome) in (0..).zip(&outcomes) {
        let copies = list.iter().filter(|it| **it == number).count();
        let is_right = match outcome {
            Outcome::Reply(_) => copies == 1,
            Outcome::Rejected => copies == 0,
            Outcome::Unknown | Outcome::Lost => copies <= 1,
        };
        if !is_right {
            world.fail(format!(
                "write {number} took effect {copies} times, but its outcome was {outcome:?}"
            ));
        }
    }
    list.retain(|number| outcomes[*number as usize] != Outcome::Lost);
    if let Some(pair) = list.windows(2).find(|pair| pair[0] > pair[1]) {
        world.fail(format!("S15: write {} took effect after write {}", pair[1], pair[0]));
    }
}
