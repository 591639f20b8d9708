//! Runs the server's key-value store as an [`Application`], with random commands.
//!
//! We use few keys and short deadlines, so that commands often collide on the same key or hit it
//! just as it expires. The simulator compares the replies, states and checkpoints of all
//! replicas.

use bytes::{BufMut, Bytes, BytesMut};
use quorate_machine::KvMachine;
use quorate_replica::{AnyStateMachine, Context, Describer};
use quorate_simulator::{Application, Random, Requests};
use quorate_store::{
    Aborted, Command, DiskLimit, Interpreter, Items, Limits, OPERATIONS, OwnedArgs, PackedItems,
    Script, Setting, Token, Workspace,
};
use std::time::Duration;

const KEYS: [&[u8]; 8] = [b"a", b"b", b"c", b"d", b"user:1", b"user:2", b"user:3", b""];
const VALUES: [&[u8]; 6] = [b"", b"0", b"-7", b"1.5", b"text", b"9223372036854775807"];
/// Small enough that `APPEND`, `SETRANGE` and `MGET` hit these limits.
const LIMITS: Limits = Limits { max_value_bytes: 200, max_reply_bytes: 400 };

/// Commands on strings and keys. `K` is a key, `V` a value, and `N` a number below 800.
#[rustfmt::skip]
const STRING_WRITES: [&str; 28] = [
    "set K V", "set K V", "set K V px N", "set K V nx px N", "set K V xx keepttl get",
    "set K V ifeq 0", "getex K px N", "getex K persist", "getdel K", "mset K V K V",
    "msetnx K V K V", "del K K", "incr K", "incrby K V", "incrbyfloat K V", "append K V",
    "setrange K N V", "pexpire K N", "pexpire K N nx", "pexpire K N gt", "persist K", "rename K K",
    "renamenx K K", "delifeq K V", "publish K V", "setnx K V", "flushdb", "flushall",
];
/// Commands on collections. `h`, `l`, `s`, `z` and `x` are mostly keys of their kinds.
#[rustfmt::skip]
const WRITES: [&str; 34] = [
    "hset h V V", "hdel h V", "hincrby h n 1", "rpush l V V", "lpush l V", "lpop l 2", "lrem l 0 V",
    "lmove l K left right", "ltrim l 0 5", "brpop K l 1", "sadd s V V", "spop s", "srem s V",
    "sunionstore K s K", "zadd z V V", "zincrby z 1.5 V", "zpopmin z", "zremrangebyrank z 0 1",
    "zunionstore K 2 z s", "xadd x maxlen 3 * V V", "xtrim x maxlen 1", "rpush K V",
    "xgroup create x g 0 mkstream", "xreadgroup group g V count 2 streams x >", "xgroup destroy x g",
    "xreadgroup group g V streams x 0", "xautoclaim x g V 5 0", "xgroup delconsumer x g V",
    "copy z K replace", "move K 1", "copy x x db 2 replace", "sort s alpha store l",
    "setbit K 77 1", "bitfield K overflow sat incrby u16 #2 9000 get i5 3",
];
#[rustfmt::skip]
const READS: [&str; 21] = [
    "get K", "getrange K 1 -2", "mget K K K", "pttl K", "randomkey", "keys user:*", "dbsize",
    "scan 0 count 3", "memory usage K",
    "hgetall h", "lrange l 0 -1", "srandmember s 2", "sscan s 0", "zrange z 0 -1 withscores",
    "zrangebylex z [0 +", "xrange x - +", "xinfo stream x full", "xpending x g", "dump x", "dump h",
    "bitcount K",
];

/// Creates the stores and draws their commands.
pub(crate) struct KeyValueStore;

impl Application for KeyValueStore {
    fn machine(&self) -> Box<dyn AnyStateMachine> {
        Box::new(KvMachine::new(LIMITS).with_interpreter(Commands))
    }

    fn describer(&self) -> Describer {
        |command| quorate_store::command_name(command).to_ascii_uppercase()
    }

    fn apply(
        &self,
        machine: &mut dyn AnyStateMachine,
        context: &Context,
        command: &[u8],
        reply: &mut BytesMut,
    ) {
        let versions = versions(machine, context);

        // A replica shares only large commands. These are all small, so use each path for half.
        let start = reply.len();
        let machine = machine.hooks_mut().expect("the store has hooks");
        if command.len().is_multiple_of(2) {
            machine.apply_shared(context, Bytes::copy_from_slice(command), reply);
        } else {
            machine.apply_metered(context, command, reply);
        }

        // Rule S13.
        if let Ok((_, Command::Effects { writes, .. })) = Command::decode_addressed(command)
            && !writes.is_empty()
        {
            let mut header = BytesMut::new();
            Token::Unchanged.encode(&mut header);
            let reply = &reply[start..];
            assert!(
                reply.strip_prefix(&header[..]).unwrap_or(reply) == versions,
                "S13: a script's effects were applied to a different state than the script saw"
            );
        }
    }
}

/// The keys' versions as a script sees them. Outside a transaction, the query would return markers
/// for missing keys.
fn versions(machine: &dyn AnyStateMachine, context: &Context) -> BytesMut {
    let (watches, mut commands) = (PackedItems::default(), PackedItems::default());
    commands.push(|out| with_versions(|command| command.encode(out)));
    let [mut query, mut reply, mut header] = Default::default();
    Command::Transaction { writes: false, watches: watches.items(), commands: commands.items() }
        .encode(&mut query);
    machine.methods().query(context, &query, &mut reply);

    Token::Array(1).encode(&mut header);
    reply.split_off(header.len())
}

impl Requests for KeyValueStore {
    fn command(&self, random: u64) -> Vec<u8> {
        let random = &mut Random::new(random);
        let mut out = draw_address(random);
        if random.percent(10) {
            draw_transaction(random, &mut out);
        } else if random.percent(20) {
            draw_script(random, &mut out);
        } else {
            draw_write(random, &mut out);
        }
        out.into()
    }

    fn query(&self, random: u64) -> Vec<u8> {
        let random = &mut Random::new(random);
        let mut out = draw_address(random);
        draw_read(random, &mut out);
        out.into()
    }
}

/// Draws a command header, which sometimes selects a database other than 0.
fn draw_address(random: &mut Random) -> BytesMut {
    let mut out = BytesMut::new();
    if random.percent(15) {
        Command::Select { database: random.pick(&[1, 2]) }.encode(&mut out);
    }
    out
}

fn draw_operation(random: &mut Random, templates: &[&'static str], out: &mut BytesMut) {
    let mut words = random.pick(templates).split(' ');
    let name = words.next();
    let operation = OPERATIONS.iter().find(|it| Some(it.name) == name).expect("an operation");
    let mut args = PackedItems::default();
    for word in words {
        args.push(|out| match word {
            "K" => out.put_slice(random.pick(&KEYS)),
            "V" => out.put_slice(random.pick(&VALUES)),
            "N" => out.put_slice(random.between(1, 800).to_string().as_bytes()),
            _ => out.put_slice(word.as_bytes()),
        });
    }
    Command::Call { operation, seed: random.word(), args: args.items() }.encode(out);
}

/// Draws a script for [`Commands`].
fn draw_script(random: &mut Random, out: &mut BytesMut) {
    let mut commands = PackedItems::default();
    (0..3).for_each(|_| commands.push(|out| draw_write(random, out)));
    let is_read_only = random.percent(20);
    let arguments = commands.items();
    let script = Script {
        sha: b"",
        source: None,
        user: b"",
        peer: b"",
        is_read_only,
        only_loads: false,
        // The milliseconds that it takes. Some end a log entry.
        key_count: random.pick(&[0, 0, 0, 0, 1, 25, 50]),
        arguments,
    };
    Command::Eval(script).encode(out);
}

/// Encodes the query whose reply changes with each modification of a key.
fn with_versions<R>(with: impl FnOnce(&Command<'_>) -> R) -> R {
    let mut keys = PackedItems::default();
    let collections: [&[u8]; 5] = [b"h", b"l", b"s", b"z", b"x"];
    KEYS.iter().chain(&collections).for_each(|key| keys.push(|out| out.put_slice(key)));
    with(&Command::Versions { keys: keys.items() })
}

/// An interpreter whose scripts are lists of commands. A script replies with the versions that it
/// found. A read-only script hits a limit after running its commands.
struct Commands;

impl Interpreter for Commands {
    fn run(
        &mut self,
        script: &Script<'_>,
        workspace: &mut Workspace<'_>,
        reply: &mut BytesMut,
    ) -> Result<(), Aborted> {
        workspace.spend(Duration::from_millis(script.key_count));
        workspace.execute(&Command::Select { database: 0 }, &mut BytesMut::new())?;
        with_versions(|query| workspace.execute(query, reply))?;
        for command in script.arguments.iter().flat_map(Command::decode) {
            workspace.execute(&command, &mut BytesMut::new())?;
        }
        if script.is_read_only { Err("ERR a limit".into()) } else { Ok(()) }
    }
}

fn draw_write(random: &mut Random, out: &mut BytesMut) {
    match random.below(20) {
        0..8 => return draw_operation(random, &WRITES, out),
        8..18 => return draw_operation(random, &STRING_WRITES, out),
        _ => {}
    }
    let names = draw_keys(random);
    let limit =
        DiskLimit { replica: random.below(3) as u16, bytes: 1_000, tolerated: 1, is_shared: true };
    let commands = [
        Command::Initialize { hash_key: [random.word(), random.word()], memory_max: 0 },
        Command::Configure(Setting::MemoryMax(random.pick(&[0, 0, 2_000]))),
        Command::Configure(Setting::TimeLimitMs(random.pick(&[10, 3_000]))),
        Command::DiskLimit(limit),
        Command::Subscribed {
            replica: 1,
            is_reset: random.percent(50),
            counts: Items::Args(names.args()),
        },
    ];
    random.pick(&commands).encode(out);
}

fn draw_read(random: &mut Random, out: &mut BytesMut) {
    if random.percent(90) {
        return draw_operation(random, &READS, out);
    }
    let keys = draw_keys(random);
    let keys = Items::Args(keys.args());
    random.pick(&[Command::Versions { keys }, Command::LastIds { keys }]).encode(out);
}

/// Draws a transaction. Half of them require that a key is absent, and so some abort.
fn draw_transaction(random: &mut Random, out: &mut BytesMut) {
    let mut watches = PackedItems::default();
    if random.percent(50) {
        watches.push_watch(0, random.pick(&KEYS), 0);
    }
    let mut commands = PackedItems::default();
    commands.push(|out| draw_write(random, out));
    commands.push(|out| draw_read(random, out));
    if random.percent(20) {
        commands.push(|out| Command::Select { database: 1 }.encode(out));
    }
    commands.push(|out| draw_write(random, out));
    Command::Transaction { writes: true, watches: watches.items(), commands: commands.items() }
        .encode(out);
}

fn draw_keys(random: &mut Random) -> OwnedArgs {
    (0..random.between(1, 4)).map(|_| random.pick(&KEYS)).collect()
}
