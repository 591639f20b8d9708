//! Parses `SELECT`, and `CONFIG SET` for replicated settings.
//!
//! For the commands in its own table, the store parses the arguments itself. These two commands
//! have dedicated `Command` variants instead, so the front end validates them before they enter the
//! log.

use crate::wire::errors::{ErrorText, NOT_AN_INTEGER};
use crate::wire::keyword::is;
use quorate::front_end::Commands;
use quorate_store::{Args, Command, DATABASES, Setting, TIME_LIMIT_RANGE_MS, parse_integer};

type Parsed<'a> = Result<Command<'a>, ErrorText>;

/// Whether this is a large `SET` that does nothing but store its value. That means it has few
/// options, and none that returns the old value.
pub(crate) fn is_large_set(set: &Command<'_>) -> bool {
    const ARGUMENTS_MAX: usize = 6;

    set.bytes_min() >= Commands::LARGE_BYTES
        && matches!(set, Command::Call { args, .. }
            if args.len() <= ARGUMENTS_MAX && !args.iter().skip(2).any(|word| is(word, "get")))
}

/// Whether this setting is part of the store's replicated state.
pub(super) fn is_store_setting(setting: &[u8]) -> bool {
    is(setting, "maxmemory") || is(setting, "command-time-limit")
}

/// Parses `CONFIG SET` for a setting that satisfies [`is_store_setting`].
pub(super) fn config_set(args: Args<'_>) -> Parsed<'_> {
    if args.len() != 4 {
        return Err(super::config::unsupported(args.at(2)));
    }
    if is(args.at(2), "maxmemory") {
        let bytes = memory_bytes(args.at(3));
        let bytes =
            bytes.ok_or("ERR CONFIG SET failed - argument must be a memory value, such as 4gb")?;
        return Ok(Command::Configure(Setting::MemoryMax(bytes)));
    }

    let ms = parse_integer(args.at(3)).and_then(|ms| u64::try_from(ms).ok());
    let ms = ms.filter(|ms| TIME_LIMIT_RANGE_MS.contains(ms)).ok_or_else(|| {
        let (min, max) = TIME_LIMIT_RANGE_MS.into_inner();
        format!(
            "ERR CONFIG SET failed - command-time-limit must be between {min} and {max} \
             milliseconds"
        )
    })?;
    Ok(Command::Configure(Setting::TimeLimitMs(ms)))
}

/// Parses a memory size with an optional unit. As in Redis, `kb` is 1024 bytes and `k` is 1000.
pub(super) fn memory_bytes(text: &[u8]) -> Option<u64> {
    let digits = text.iter().take_while(|byte| byte.is_ascii_digit()).count();
    let (number, unit) = text.split_at(digits);
    let units = [("", 0, 0), ("b", 0, 0), ("k", 3, 0), ("kb", 0, 10), ("m", 6, 0), ("mb", 0, 20)];
    let mut units = units.into_iter().chain([("g", 9, 0), ("gb", 0, 30)]);
    let (_, tens, twos) = units.find(|(name, ..)| is(unit, name))?;
    let number: u64 = std::str::from_utf8(number).ok()?.parse().ok()?;
    number.checked_mul(10u64.pow(tens) << twos)
}

pub(super) fn select(args: Args<'_>) -> Parsed<'_> {
    let number = i32::try_from(parse_integer(args.at(1)).ok_or(NOT_AN_INTEGER)?)
        .map_err(|_| "ERR value is out of range, value must between -2147483648 and 2147483647")?;
    let database = u8::try_from(number).ok().filter(|number| *number < DATABASES);
    Ok(Command::Select { database: database.ok_or("ERR DB index is out of range")? })
}
