//! Records the steps that the core takes, so that they can be replayed against the formally proved
//! model.
//!
//! `tests/proof/replay.py` reads these lines, and has a method for each kind of line. This code is
//! compiled out of builds without debug assertions.

use crate::{Configuration, Entry, Member, Run, Value, ValueKind};
use alloc::sync::Arc;
use core::fmt::{self, Display, Formatter};

/// Receives the lines of all replicas of a cluster, in the order in which the steps happen.
pub type Sink = Arc<dyn Fn(fmt::Arguments<'_>) + Send + Sync>;

/// Where one replica records its steps. The default records nothing.
#[derive(Clone, Default)]
pub struct Trace {
    sink: Option<Sink>,
    member: Member,
}

impl Trace {
    /// Records to `sink`.
    #[must_use]
    pub fn new(sink: Sink) -> Self {
        Self { sink: Some(sink), member: Member::default() }
    }

    /// The same sink, for the steps of `member`.
    #[must_use]
    pub fn of(&self, member: Member) -> Self {
        Self { sink: self.sink.clone(), member }
    }

    /// Whether lines are recorded.
    #[inline]
    #[must_use]
    pub fn is_on(&self) -> bool {
        cfg!(debug_assertions) && self.sink.is_some()
    }

    /// Records one line, after the name of the member.
    #[cold]
    pub fn write(&self, line: fmt::Arguments<'_>) {
        if let Some(sink) = &self.sink {
            sink(format_args!("{} {line}", Word(&self.member)));
        }
    }

    /// Records an entry that the log contains before the replica starts.
    pub fn on_disk(&self, entry: &Entry) {
        trace!(self, "disk {}", Word(entry));
    }
}

impl fmt::Debug for Trace {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.debug_struct("Trace").field("is_on", &self.is_on()).finish()
    }
}

/// Records a line. The arguments are evaluated only if the trace is on.
macro_rules! trace {
    ($trace:expr, $($line:tt)+) => {
        if $trace.is_on() {
            $trace.write(format_args!($($line)+));
        }
    };
}
pub(crate) use trace;

/// Formats a value for a trace line, without spaces.
pub(crate) struct Word<'a, T: ?Sized>(pub(crate) &'a T);

impl Display for Word<'_, Member> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{}#{:x}", self.0.node.0, self.0.incarnation.0)
    }
}

impl Display for Word<'_, Run> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}@{}", self.0.first, self.0.last, self.0.ballot)
    }
}

impl<T> Display for Word<'_, [T]>
where
    for<'a> Word<'a, T>: Display,
{
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str("[")?;
        self.0.iter().try_for_each(|item| write!(f, "{},", Word(item)))?;
        f.write_str("]")
    }
}

impl Display for Word<'_, Configuration> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let known = self.0;
        write!(f, "members/{:x}/", known.to_value().checksum)?;
        Word::<[Member]>(&known.voters).fmt(f)?;
        write!(f, "/{}", known.change_slot)
    }
}

impl Display for Word<'_, Value> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self.0.kind {
            ValueKind::Noop => f.write_str("noop"),
            ValueKind::Configuration => match Configuration::decode(&self.0.bytes) {
                Some(known) => Word(&known).fmt(f),
                None => f.write_str("unsupported"),
            },
            ValueKind::Commands => {
                write!(f, "commands/{:x}-{:08x}", self.0.bytes.len(), self.0.checksum)
            }
        }
    }
}

impl Display for Word<'_, Entry> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}={}", self.0.slot, self.0.ballot, Word(&self.0.value))
    }
}
