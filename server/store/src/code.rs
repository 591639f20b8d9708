//! Command codes: the first byte of every command in the replicated log.
//!
//! During a rolling upgrade replicas of two versions apply the same log. If one executes a command
//! that another rejects as malformed, their states diverge. Each code therefore has the protocol
//! version that introduced it, and three rules keep the replicas equal:
//!
//! 1. The front end rejects a command that is newer than the active protocol version, so it enters
//!    the log only behind the configuration that activated its version.
//! 2. The leader activates a version once every member supports it (rule V2).
//! 3. A replica applies nothing behind a configuration whose version it does not support (rule V3).
//!
//! To add a command, add a row to the table below under a protocol version that no release has, and
//! raise `PROTOCOL_NEWEST` of `quorate-consensus` to it. The same holds for a command that
//! encodes more than before: it needs a code of its own.

use quorate_consensus::{PROTOCOL_FIRST, PROTOCOL_NEWEST};

/// Defines [`Code`]: a row has the name, the byte and the protocol version that introduced it.
macro_rules! codes {
    ($($name:ident = $byte:literal, since $version:expr;)*) => {
        /// The operation of a command. Part of the log format: never renumber or reuse a code.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[repr(u8)]
        pub(crate) enum Code {
            $($name = $byte,)*
        }

        impl Code {
            /// The code with this byte, if this version has one.
            pub(crate) fn from_byte(byte: u8) -> Option<Code> {
                match byte {
                    $($byte => Some(Code::$name),)*
                    _ => None,
                }
            }

            /// The protocol version that must be active before the command may enter the log.
            pub(crate) fn introduced_in(self) -> u16 {
                match self {
                    $(Code::$name => $version,)*
                }
            }
        }

        $(const _: () = assert!(
            $version <= PROTOCOL_NEWEST,
            "no cluster activates the version of this command: raise PROTOCOL_NEWEST"
        );)*
    };
}

codes! {
    Get = 1, since PROTOCOL_FIRST;
    Strlen = 2, since PROTOCOL_FIRST;
    GetRange = 3, since PROTOCOL_FIRST;
    MGet = 4, since PROTOCOL_FIRST;
    Exists = 5, since PROTOCOL_FIRST;
    Ttl = 6, since PROTOCOL_FIRST;
    Type = 7, since PROTOCOL_FIRST;
    RandomKey = 8, since PROTOCOL_FIRST;
    Keys = 9, since PROTOCOL_FIRST;
    Scan = 10, since PROTOCOL_FIRST;
    DbSize = 11, since PROTOCOL_FIRST;
    Versions = 12, since PROTOCOL_FIRST;
    Set = 32, since PROTOCOL_FIRST;
    GetEx = 33, since PROTOCOL_FIRST;
    GetDel = 34, since PROTOCOL_FIRST;
    MSet = 35, since PROTOCOL_FIRST;
    Del = 36, since PROTOCOL_FIRST;
    IncrBy = 37, since PROTOCOL_FIRST;
    IncrByFloat = 38, since PROTOCOL_FIRST;
    Append = 39, since PROTOCOL_FIRST;
    SetRange = 40, since PROTOCOL_FIRST;
    Expire = 41, since PROTOCOL_FIRST;
    Persist = 42, since PROTOCOL_FIRST;
    Rename = 43, since PROTOCOL_FIRST;
    FlushAll = 44, since PROTOCOL_FIRST;
    Transaction = 45, since PROTOCOL_FIRST;
    Initialize = 46, since PROTOCOL_FIRST;
    SetMemoryMax = 47, since PROTOCOL_FIRST;
    DelIfEqual = 48, since PROTOCOL_FIRST;
    Publish = 49, since PROTOCOL_FIRST;
    WatchPrefix = 50, since PROTOCOL_FIRST;
    Collection = 51, since PROTOCOL_FIRST;
    Eval = 52, since PROTOCOL_FIRST;
    Effects = 53, since PROTOCOL_FIRST;
    ScriptLoad = 54, since PROTOCOL_FIRST;
    ScriptFlush = 55, since PROTOCOL_FIRST;
    ScriptExists = 56, since PROTOCOL_FIRST;
    Select = 57, since PROTOCOL_FIRST;
    FlushDb = 58, since PROTOCOL_FIRST;
    Subscribed = 59, since PROTOCOL_FIRST;
    DiskLimit = 60, since PROTOCOL_FIRST;
}
