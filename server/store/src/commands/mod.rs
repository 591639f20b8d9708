//! The Redis commands that the store implements.
//!
//! Each command is fully declared by its row in [`OPERATIONS`]. The front end takes the command's
//! name, arity, keys and categories from the row, and the log stores the row's code followed by the
//! arguments as text.
//!
//! Error messages, and the order in which errors are detected, match Redis 7.0. A failed command
//! must have no effect. A write therefore validates its arguments, charges for its work, reserves
//! headroom and writes any long reply before it makes its first change.

mod algebra;
mod bits;
mod call;
pub mod category;
mod claims;
mod consumers;
mod copies;
mod hashes;
mod keys;
mod lists;
mod members;
mod scans;
mod server;
mod sets;
mod sort;
mod sorted_ranges;
mod sorted_sets;
mod stream_info;
mod streams;
mod strings;
mod table;

pub(crate) use call::{Call, Failure, Outcome, WRONG_TYPE};
pub use table::OPERATIONS;

use crate::data::database::Database;
use crate::dialect::Dialect;
use crate::formats::command::code::FIRST_ROW;
use crate::formats::items::Items;
use crate::limits::budget::{Budget, CHANGE_WORK, READ_WORK, WRITE_WORK};
use crate::number::parse_integer;
use crate::store::Store;
use bytes::BytesMut;
use category::Categories;
use quorate_consensus::prng::Prng;

/// The newest application version that this release supports. `formats/command.rs` explains when
/// to raise it.
pub const VERSION: u32 = 4;

/// Up to this many arguments need no allocation.
const FEW_ARGUMENTS: usize = 8;

/// The rows, indexed by code. The build fails if a code is used twice, or if a row has a version
/// that no cluster would ever activate.
static BY_CODE: [Option<&Operation>; 256] = {
    let mut by_code = [None; 256];
    let mut rows = OPERATIONS;
    while let [row, rest @ ..] = rows {
        assert!(row.code >= FIRST_ROW && by_code[row.code as usize].is_none(), "the code is taken");
        assert!(row.introduced_in <= VERSION, "raise VERSION");
        by_code[row.code as usize] = Some(row);
        rows = rest;
    }
    by_code
};

/// A Redis command: one row of [`OPERATIONS`].
pub struct Operation {
    /// The lowercase name. A subcommand's name has the form `script|flush`, and the subcommand is
    /// passed as the first argument.
    pub name: &'static str,
    /// The code that identifies the command in the log.
    pub code: u8,
    /// The application version that must be active before the command may enter the log.
    pub introduced_in: u32,
    /// The number of arguments, including the name. A negative value `-N` means at least `N`.
    pub arity: i32,
    /// Its ACL categories, as in Redis.
    pub categories: Categories,
    /// Which arguments are keys.
    pub keys: Keys,
    /// Whether the command's purpose is to add data, so that it is rejected at the soft limit. This
    /// is Redis' `denyoom` flag. The hard limit on memory doesn't depend on it (see
    /// `limits/headroom.rs`).
    pub adds_data: bool,
    /// Whether its result depends on a seed.
    pub is_random: bool,
    /// Which argument is the timeout, if the command can block.
    pub timeout: Option<Timeout>,
    pub(crate) run: Run,
}

impl std::fmt::Debug for Operation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name)
    }
}

/// What a command's result depends on, apart from the command itself and the data. See [`Call`].
#[derive(Clone, Copy)]
pub(crate) struct Circumstances {
    pub(crate) now_ms: u64,
    pub(crate) dialect: Dialect,
    pub(crate) is_in_script: bool,
}

type Read = fn(&Database, &mut Call<'_>) -> Outcome;
type Write = fn(&mut Store, &mut Call<'_>) -> Outcome;

/// The function that implements a command. The variant determines whether the command has to go
/// through the log.
pub(crate) enum Run {
    Read(Read),
    /// A read of state that doesn't belong to any database.
    ReadStore(fn(&Store, &mut Call<'_>) -> Outcome),
    Write(Write),
}

/// Which of the arguments after the command name are keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keys {
    /// The command doesn't reveal or change any key.
    None,
    /// The command takes no keys, but may reveal or change any key.
    Any,
    /// The command reveals the keys that match its first argument.
    Matching,
    /// The command reveals the keys that match its `MATCH` option.
    Scanned,
    /// Every other argument, starting with the first.
    Pairs,
    /// The first N arguments.
    First(usize),
    /// The argument after the subcommand.
    Second,
    /// The first argument, and the value of the `STORE` option.
    Sorted,
    /// All arguments but the last N.
    AllBut(usize),
    /// The argument at this index is the number of keys, which follow it.
    Counted(usize),
    /// A destination key, followed by keys as for `Counted(1)`.
    StoredCounted,
    /// The first half of the arguments after `STREAMS`.
    Streams,
}

impl Keys {
    /// Returns the keys in `args`. The command's `name` is passed separately and is not part of
    /// `args`.
    pub fn among<'a>(self, name: &str, args: &[&'a [u8]]) -> Vec<&'a [u8]> {
        let counted = |at: usize| {
            let count = args.get(at).copied().and_then(parse_integer).unwrap_or(0);
            args.iter().skip(at + 1).take(usize::try_from(count).unwrap_or(0))
        };
        match self {
            Keys::None | Keys::Any | Keys::Matching | Keys::Scanned => Vec::new(),
            Keys::Pairs => args.iter().step_by(2).copied().collect(),
            Keys::First(count) => args.iter().take(count).copied().collect(),
            Keys::Second => args.get(1).into_iter().copied().collect(),
            Keys::Sorted => {
                let destination = sort::Options::parse(args, true).ok().and_then(|it| it.store);
                args.iter().take(1).copied().chain(destination).collect()
            }
            Keys::AllBut(count) => args[..args.len().saturating_sub(count)].to_vec(),
            Keys::Counted(at) => counted(at).copied().collect(),
            Keys::StoredCounted => args.iter().take(1).chain(counted(1)).copied().collect(),
            Keys::Streams => {
                streams::ReadOptions::parse(name, args).map_or(vec![], |it| it.keys.into())
            }
        }
    }
}

/// Which argument of a blocking command is its timeout. The store itself never blocks. It replies
/// with nil, and the front end retries the command once a key receives elements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timeout {
    /// The first argument, in seconds.
    First,
    /// The last argument, in seconds.
    Last,
    /// The value of the option `BLOCK`, in milliseconds.
    Block,
}

impl Operation {
    /// The row with this code.
    #[inline]
    pub(crate) fn with_code(code: u8) -> Option<&'static Self> {
        BY_CODE[usize::from(code)]
    }

    /// Whether it is in any of these categories.
    pub fn has(&self, categories: Categories) -> bool {
        self.categories & categories != 0
    }

    /// Whether it can change the store.
    pub fn is_write(&self) -> bool {
        matches!(self.run, Run::Write(_))
    }

    /// If the command reveals keys without naming them, returns the pattern that they match. `args`
    /// must exclude the command name and satisfy the arity.
    pub fn pattern_of<'a>(&self, args: &[&'a [u8]]) -> Option<&'a [u8]> {
        match self.keys {
            Keys::Any => Some(b"*"),
            Keys::Matching => Some(args[0]),
            // With invalid options, the command reveals nothing.
            Keys::Scanned => scans::Options::parse(args).ok().map(|options| options.pattern),
            _ => None,
        }
    }

    /// Returns the consumer group in the `args` of a command that reads streams.
    pub fn group_of<'a>(&self, args: &[&'a [u8]]) -> Option<&'a [u8]> {
        streams::ReadOptions::parse(self.name, args).ok()?.reader.map(|(group, _)| group)
    }

    /// How long the command blocks in milliseconds, where 0 means forever. Returns `None` if it
    /// doesn't block or if the timeout is invalid.
    pub fn timeout_ms(&self, args: &[&[u8]]) -> Option<u64> {
        match self.timeout? {
            Timeout::First => call::timeout_ms(args.first()?).ok(),
            Timeout::Last => call::timeout_ms(args.last()?).ok(),
            Timeout::Block => streams::ReadOptions::parse(self.name, args).ok()?.block_ms,
        }
    }

    /// Whether this is a blocking pop that would have to wait.
    pub(crate) fn finds_nothing(&self, database: &Database, call: &Call<'_>) -> bool {
        match self.timeout {
            None => false,
            Some(Timeout::Block) => consumers::has_nothing_new(database, call),
            Some(Timeout::First | Timeout::Last) => {
                // A move only waits for its source.
                let sources = if self.adds_data { 1 } else { usize::MAX };
                let mut keys = self.keys.among(self.name, call.args).into_iter().take(sources);
                keys.all(|key| !database.contains(key))
            }
        }
    }

    /// Prepares a call for `run`, and charges the work for its arguments.
    #[inline]
    pub(crate) fn call(
        &self,
        (seed, Circumstances { now_ms, dialect, is_in_script }): (u64, Circumstances),
        args: Items<'_>,
        budget: &mut Budget,
        reply: &mut BytesMut,
        run: impl FnOnce(&mut Call<'_>) -> Outcome,
    ) -> Outcome {
        let key_work = if self.is_write() { WRITE_WORK } else { READ_WORK };
        let has_few_keys = matches!(self.keys, Keys::First(_) | Keys::Second);
        budget.spend(
            key_work + args.len() as u64 * if has_few_keys { CHANGE_WORK } else { key_work },
        )?;

        let mut few = [&[][..]; FEW_ARGUMENTS];
        let many: Vec<&[u8]>;
        let args = if args.len() <= FEW_ARGUMENTS {
            few.iter_mut().zip(args.iter()).for_each(|(word, arg)| *word = arg);
            &few[..args.len()]
        } else {
            many = args.iter().collect();
            &many
        };
        let start = reply.len();
        let random = Prng::new(seed);
        run(&mut Call {
            name: self.name,
            args,
            now_ms,
            dialect,
            is_in_script,
            random,
            budget,
            reply,
            start,
        })
    }

    const fn keys(self, keys: Keys) -> Self {
        Self { keys, ..self }
    }

    const fn random(self) -> Self {
        Self { is_random: true, ..self }
    }

    const fn blocking(self, timeout: Timeout) -> Self {
        Self { timeout: Some(timeout), categories: self.categories | category::BLOCKING, ..self }
    }
}

/// Whether `arity` permits this number of arguments, including the name.
pub fn accepts(arity: i32, arguments: usize) -> bool {
    let minimum = arity.unsigned_abs() as usize;
    if arity < 0 { arguments >= minimum } else { arguments == minimum }
}

/// A row that is neither a read nor a write of keys.
const fn other(
    name: &'static str,
    (code, introduced_in): (u8, u32),
    arity: i32,
    categories: Categories,
    run: Run,
) -> Operation {
    Operation {
        name,
        code,
        introduced_in,
        arity,
        categories: category::completed(categories),
        keys: Keys::None,
        adds_data: false,
        is_random: false,
        timeout: None,
        run,
    }
}

/// A row for a command that only reads keys.
const fn read(
    name: &'static str,
    id: (u8, u32),
    arity: i32,
    of: Categories,
    run: Read,
) -> Operation {
    other(name, id, arity, of | category::READ, Run::Read(run)).keys(Keys::First(1))
}

/// A row for a write that is allowed even when the store is full. It doesn't have to remove
/// anything: `EXPIRE` and `XREADGROUP` use this kind of row too.
const fn remove(
    name: &'static str,
    id: (u8, u32),
    arity: i32,
    of: Categories,
    run: Write,
) -> Operation {
    other(name, id, arity, of | category::WRITE, Run::Write(run)).keys(Keys::First(1))
}

/// A row for a write that a full store rejects.
const fn add(
    name: &'static str,
    id: (u8, u32),
    arity: i32,
    of: Categories,
    run: Write,
) -> Operation {
    Operation { adds_data: true, ..remove(name, id, arity, of, run) }
}
