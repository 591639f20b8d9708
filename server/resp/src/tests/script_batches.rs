//! Tests for scripts that cross to the worker together.

use super::*;
use crate::commands::Form;
use crate::scripts::{Runner, parse_call, parse_load};
use quorate_store::{Command, Interpreter, Items, OPERATIONS, OwnedArgs, Setting, Token};

const INCREMENT: &str = "return redis.call('incr', 'n')";
/// Waits for a reply, unlike `INCREMENT`.
const ADD: &str = "return redis.call('incr', 'n') + 0";
/// Gets the value along with its arguments, from its second run on.
const READ: &str = "return tonumber(redis.call('get', KEYS[1]))";
const READ_AND_WRITE: &str = "local n = (redis.call('get', KEYS[1]) or 0) + 1 \
                              redis.call('set', KEYS[1], n) return redis.call('get', KEYS[1]) + 0";
const ENDLESS: &str = "while true do end";

/// A leader that resolves and applies whole batches.
struct Leader {
    store: Store,
    runner: Runner,
}

fn eval(source: &str) -> BytesMut {
    eval_as("default", source)
}

fn eval_as(user: &str, source: &str) -> BytesMut {
    let args: OwnedArgs = ["eval", source, "1", "n"].into_iter().collect();
    let form = Form { by_sha: false, is_read_only: false };
    encoded(&parse_call(form, args.args(), user, "", &mut Vec::new()).expect("valid"))
}

fn plain(name: &str, args: &[&str]) -> BytesMut {
    let operation = OPERATIONS.iter().find(|it| it.name == name).expect("a command");
    let args: OwnedArgs = args.iter().collect();
    encoded(&Command::Call { operation, seed: 0, args: Items::Args(args.args()) })
}

fn encoded(command: &Command<'_>) -> BytesMut {
    let mut out = BytesMut::new();
    command.encode(&mut out);
    out
}

impl Leader {
    /// The worker has compiled these scripts, and so gets them ahead of their turn.
    fn with(scripts: &[&str]) -> Self {
        Self::with_settings(&Settings::default(), scripts)
    }

    fn with_settings(settings: &Settings, scripts: &[&str]) -> Self {
        let broker = pubsub::new(Default::default()).0.broker();
        let runner = Runner::new(settings, broker, WORKER);
        let mut leader = Self { store: Store::default(), runner };
        for source in scripts {
            let args: OwnedArgs = ["script", "load", source].into_iter().collect();
            let load = encoded(&parse_load(args.args(), &mut Vec::new()).expect("valid"));
            leader.commit(&[load]);
        }
        // The number of scripts that go ahead grows from one.
        leader.commit_all(&vec![eval("return 1"); 100]);
        leader
    }

    /// Returns the replies to the commands that were executed, with only the start of long texts.
    fn commit(&mut self, batch: &[BytesMut]) -> Vec<String> {
        self.commit_within(batch, 8 << 20)
    }

    fn commit_within(&mut self, batch: &[BytesMut], space: usize) -> Vec<String> {
        let batch: Vec<&[u8]> = batch.iter().map(|command| &command[..]).collect();
        self.runner.begin_batch(quorate_store::VERSION);
        let mut effects = self.store.resolve(1, &batch, space, &mut self.runner).into_iter();
        let apply = |command| {
            let mut reply = BytesMut::new();
            self.store.apply(1, effects.next().flatten().as_deref().unwrap_or(command), &mut reply);
            let mut rest = &reply[..];
            let mut tokens = std::iter::from_fn(|| Token::take(&mut rest));
            match tokens.find(|it| *it != Token::Unchanged).expect("a reply") {
                Token::Postponed => None,
                Token::Int(number) => Some(number.to_string()),
                Token::Error(text) | Token::HardLimit(text) | Token::Bulk(text) => {
                    Some(String::from_utf8_lossy(&text[..text.len().min(26)]).into_owned())
                }
                other => Some(format!("{other:?}")),
            }
        };
        batch.into_iter().map_while(apply).collect()
    }

    /// Resubmits postponed commands, as a connection does.
    fn commit_all(&mut self, batch: &[BytesMut]) -> Vec<String> {
        let mut replies = Vec::new();
        while replies.len() < batch.len() {
            replies.extend(self.commit(&batch[replies.len()..]));
        }
        replies
    }
}

#[test]
fn scripts_and_commands_of_a_batch_run_in_order() {
    // The long reply is too large to be posted.
    let long = "return redis.call('incr', 'n') .. (' '):rep(1e5)";
    let slow = "for i = 1, 3e5 do end return redis.call('incr', 'n')";
    let mut leader = Leader::with(&[INCREMENT, ADD, READ_AND_WRITE, long, slow]);
    let mut random = quorate_consensus::prng::Prng::new(1);
    let command = |index| match random.below(40) {
        0 => eval(long),
        1 => eval(slow),
        2 => eval(&format!("{INCREMENT} -- not compiled yet: {index}")),
        3..8 => plain("incr", &["n"]),
        8..16 => eval(ADD),
        16..24 => eval(READ_AND_WRITE),
        _ => eval(INCREMENT),
    };
    let batch: Vec<_> = (0..1_000).map(command).collect();
    let replies = leader.commit_all(&batch);
    assert!(replies.iter().map(|it| it.trim().parse()).eq((1..=1_000).map(Ok)), "{replies:?}");
}

#[test]
fn failure_belongs_to_the_script_that_caused_it() {
    for (failing, error) in [
        (ENDLESS, "ERR the script took longer"),
        ("return ('x'):rep(1e9)", "ERR the script exceeded it"),
        ("return redis.call('incr')", "ERR Wrong number of args c"),
    ] {
        let mut leader = Leader::with(&[INCREMENT, failing]);
        // A slow machine needs a while to fill the interpreter's memory.
        let limit_ms = if failing == ENDLESS { 500 } else { 20_000 };
        leader.commit(&[encoded(&Command::Configure(Setting::TimeLimitMs(limit_ms)))]);
        leader.commit(&[encoded(&Command::Configure(Setting::MemoryMax(1 << 20)))]);
        let batch = [INCREMENT, INCREMENT, failing, INCREMENT].map(eval);
        assert_eq!(leader.commit_all(&batch), ["1", "2", error, "3"]);
    }
}

#[test]
fn script_whose_turn_does_not_come_has_no_effect() {
    let long = "return ('x'):rep(600)";
    for later in [INCREMENT, ADD, "pcall(redis.call, 'incr', 'n')", ENDLESS] {
        let mut leader = Leader::with(&[long, later, ADD]);
        // The second reply has no space left.
        assert_eq!(leader.commit_within(&[long, long, later].map(eval), 700).len(), 1);
        assert_eq!(leader.commit_all(&[ADD, ADD, ADD].map(eval)), ["1", "2", "3"]);
    }
}

#[test]
fn flushed_script_does_not_run_although_the_worker_has_it() {
    let mut leader = Leader::with(&[INCREMENT, ADD]);
    let by_sha = eval(ADD);
    let Ok(Command::Eval(script)) = Command::decode(&by_sha) else { panic!("a script") };
    let by_sha = encoded(&Command::Eval(quorate_store::Script { source: None, ..script }));
    let batch = [eval(INCREMENT), plain("script|flush", &["flush"]), by_sha, eval(INCREMENT)];
    assert_eq!(leader.commit_all(&batch), ["1", "Ok", "NOSCRIPT No matching scrip", "2"]);
}

#[test]
fn script_reads_the_value_as_of_its_turn() {
    let waits = "local n = redis.call('get', KEYS[1]) while n == '7' do end return 0";
    let mut leader = Leader::with(&[READ, INCREMENT, waits]);
    leader.commit_all(&[READ, waits].map(eval));
    let batch = [
        eval(READ),
        plain("set", &["n", "5"]),
        eval(READ),
        eval(INCREMENT),
        eval(READ),
        plain("flushall", &[]),
        eval(READ),
        plain("sadd", &["n", "m"]),
        eval(READ),
    ];
    let expected = ["Nil", "Ok", "5", "6", "6", "Ok", "Nil", "1", "WRONGTYPE Operation agains"];
    assert_eq!(leader.commit_all(&batch), expected);

    // With the outdated value, the last script would never end.
    leader.commit(&[plain("set", &["n", "7"])]);
    let batch = [eval(READ), plain("set", &["n", "8"]), eval(waits)];
    assert_eq!(leader.commit_all(&batch), ["7", "Ok", "0"]);
}

#[test]
fn script_gets_no_value_that_its_user_may_not_read() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let file = directory.path().join("users");
    let rules = "user default on nopass ~* +@all\nuser blind on nopass ~* +@all -get\n\
                 user other on nopass ~m +@all\n";
    std::fs::write(&file, rules).expect("writable");
    let users = crate::users::Users::open(&file, crate::commands::exists).expect("valid rules");
    let settings = Settings { users: Arc::new(users), ..Settings::default() };
    let mut leader = Leader::with_settings(&settings, &[READ]);
    leader.commit_all(&[plain("set", &["n", "5"]), eval(READ)]);

    let replies = leader.commit_all(&["default", "blind", "other"].map(|it| eval_as(it, READ)));
    assert_eq!(
        replies.iter().map(|it| it.split(' ').next()).collect::<Vec<_>>(),
        ["5", "NOPERM", "NOPERM"].map(Some)
    );
}
