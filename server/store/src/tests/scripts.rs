//! Tests for running scripts ahead of the commit.

use super::*;
use bytes::Bytes;
use std::time::Duration;

/// A fake interpreter. Every script increments `n`, and takes as many milliseconds as its key
/// count. A read-only script then exceeds a hard limit.
pub(super) struct Increment;

impl Interpreter for Increment {
    fn run(
        &mut self,
        script: &Script<'_>,
        workspace: &mut Workspace<'_>,
        reply: &mut BytesMut,
    ) -> Result<(), Aborted> {
        workspace.spend(Duration::from_millis(script.key_count));
        workspace.execute(&Command::decode(&"incr n".encoded()).expect("valid"), reply)?;
        if script.is_read_only { Err("ERR limit".into()) } else { Ok(()) }
    }
}

pub(super) const CALL: Script<'static> = Script {
    sha: b"",
    source: None,
    user: b"",
    peer: b"",
    is_read_only: false,
    only_loads: false,
    key_count: 0,
    arguments: Items::Packed { count: 0, bytes: &[] },
};

pub(super) fn script(time_ms: u64) -> BytesMut {
    Command::Eval(Script { key_count: time_ms, ..CALL }).encoded()
}

fn resolve(store: &mut Store, batch: &[BytesMut], space: usize) -> Vec<Option<Bytes>> {
    let before = image(&store.freeze());
    let batch: Vec<&[u8]> = batch.iter().map(|command| &command[..]).collect();
    let replaced = store.resolve(1, &batch, space, &mut Increment);
    assert_eq!(image(&store.freeze()), before);
    replaced
}

/// Resolves a batch and applies it as one log entry. Returns the replies up to where the entry
/// ends.
fn commit(store: &mut Store, batch: &[BytesMut], space: usize) -> Vec<String> {
    let mut replaced = resolve(store, batch, space).into_iter();
    let mut replies = Vec::new();
    for command in batch {
        let mut reply = BytesMut::new();
        let cost =
            store.apply(1, replaced.next().flatten().as_deref().unwrap_or(command), &mut reply);
        replies.push(show(&reply));
        if cost >= Duration::from_secs(1) {
            break;
        }
    }
    replies
}

// Rules S13, D1.
#[test]
fn a_scripts_reply_shows_whether_its_writes_saw_the_same_state_as_on_the_leader() {
    let replaced = resolve(&mut Store::default(), &["set n 5".encoded(), script(0)], 1_000);
    let [None, Some(effects)] = &replaced[..] else { panic!("{replaced:?}") };

    let [same, one, other] = ["set n 5", "set n 7", "set n 8"].map(|first| {
        let mut store = Store::default();
        run(&mut store, first);
        run(&mut store, &BytesMut::from(&effects[..]))
    });
    assert_eq!(same, "6");
    assert!(one.starts_with("-ERR the script's writes were applied"), "{one:?}");
    assert_ne!(one, other);
}

#[test]
fn no_script_runs_after_one_that_was_undone() {
    let failing = Command::Eval(Script { is_read_only: true, ..CALL }).encoded();
    let plain = "incrby n 10".encoded();
    let batch = [script(0), plain.clone(), failing, plain.clone(), script(0), plain];
    let replies = commit(&mut Store::default(), &batch, 1_000);
    assert_eq!(replies, ["1", "11", "-ERR limit", "21", "Postponed"]);
}

#[test]
fn a_script_without_space_or_time_ends_its_entry() {
    let mut store = Store::default();
    let short = script(0);
    let effects = resolve(&mut store, std::slice::from_ref(&short), 1_000).remove(0);
    let space = effects.expect("resolved").len() - short.len() + 2;
    let batch = [short.clone(), short, "set k v".encoded()];
    assert_eq!(commit(&mut store, &batch, space), ["1", "Postponed"]);

    let batch = [script(30), script(30), script(0), "set k v".encoded()];
    assert_eq!(commit(&mut store, &batch, 1_000), ["2", "3", "Postponed"]);
}

#[test]
fn script_in_a_transaction_adds_nothing_to_a_full_store() {
    let mut store = Store::default();
    run(&mut store, "set k v");
    run(&mut store, &Command::Configure(Setting::MemoryMax(1)));
    let replies = commit(&mut store, &[exec_encoded(&[], &[script(0)])], 1_000);
    assert!(replies[0].starts_with("*1 -OOM") && store.len() == 1, "{replies:?}");
}

#[test]
fn edits_of_long_strings_leave_time_for_a_script() {
    let mut store = Store::default();
    let mut batch = Vec::new();
    for key in 0..6 {
        run(&mut store, &format!("setrange {key} 8000000 x"));
        batch.push(format!("setrange {key} 0 y").encoded());
    }
    batch.push(script(0));
    assert!(matches!(resolve(&mut store, &batch, 1_000)[..], [.., Some(_)]));
}

/// A fake interpreter that runs these commands, and replies with the extra time that they earned in
/// milliseconds.
struct Gain(Vec<String>);

impl Interpreter for Gain {
    fn run(
        &mut self,
        _: &Script<'_>,
        workspace: &mut Workspace<'_>,
        reply: &mut BytesMut,
    ) -> Result<(), Aborted> {
        let before = workspace.time_left();
        for command in self.0.iter().map(|command| command.as_str().encoded()) {
            workspace.execute(&Command::decode(&command).expect("valid"), &mut BytesMut::new())?;
        }
        Token::Int((workspace.time_left() - before).as_millis() as i64).encode(reply);
        Ok(())
    }
}

impl Gain {
    /// The reply to this script in `store`.
    fn commit(mut self, store: &mut Store) -> String {
        let effects = store.resolve(1, &[&script(0)], 1 << 30, &mut self).remove(0);
        run(store, &BytesMut::from(effects.expect("resolved")))
    }
}

#[test]
fn effects_must_fit_the_disks_although_they_leave_little_data() {
    let script = || Gain(vec![format!("set k {}", "v".repeat(100_000)); 30]);
    let mut store = Store::default();
    assert!(!script().commit(&mut store).starts_with('-'));

    let limit = DiskLimit { replica: 1, bytes: 3 << 20, tolerated: 0, is_shared: false };
    run(&mut store, &Command::DiskLimit(limit));
    let reply = script().commit(&mut store);
    assert!(reply.starts_with("-OOM command not allowed when disk space is low"), "{reply}");
}

#[test]
fn only_commands_that_take_the_data_to_a_new_low_extend_the_time_of_a_script() {
    let gain = |commands: fn(u32) -> [String; 2]| {
        let mut store = Store::default();
        (0..100).for_each(|key| drop(run(&mut store, &format!("set {key} v"))));
        let script = Gain((0..100).flat_map(commands).collect());
        script.commit(&mut store).parse::<u32>().expect("a number")
    };
    assert!(gain(|key| [format!("get {key}"), format!("del {key}")]) >= 25);
    assert_eq!(gain(|_| ["set new v".into(), "del new".into()]), 0);
}
