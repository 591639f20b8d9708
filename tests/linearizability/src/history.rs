//! Histories of client operations, and their text form.

use std::fmt::{self, Display, Write as _};
use std::str::FromStr;

use crate::record::ClientLog;

/// One operation of one client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation<I, O> {
    /// Client number, a label only: one client may have several operations in flight.
    pub client: u32,
    /// Time of the call, in any monotonic unit.
    pub call: u64,
    /// The request.
    pub input: I,
    /// The response; `None` if the outcome is unknown. Such an operation may take effect at any
    /// time after its call, or never.
    pub ret: Option<Return<O>>,
}

/// A response and its time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Return<O> {
    /// Time of the response, not before the call.
    pub at: u64,
    /// The response.
    pub output: O,
}

impl<I, O> Operation<I, O> {
    /// The response, if there is one.
    pub fn output(&self) -> Option<&O> {
        self.ret.as_ref().map(|ret| &ret.output)
    }
}

impl<I: Display, O: Display> Display for Operation<I, O> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.ret {
            Some(ret) => write!(f, "{} -> {}", self.input, ret.output),
            None => write!(f, "{} -> ?", self.input),
        }
    }
}

/// A set of operations, ordered by call time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct History<I, O> {
    operations: Vec<Operation<I, O>>,
}

/// First line of the text form.
const HEADER: &str = "# quorate history v1: client call return|? input -> output|?";

impl<I, O> History<I, O> {
    /// Creates a history from operations in any order.
    ///
    /// # Errors
    /// Fails if an operation returned before its call: the recording is wrong.
    pub fn new(mut operations: Vec<Operation<I, O>>) -> Result<Self, HistoryError> {
        for (index, operation) in operations.iter().enumerate() {
            if operation.ret.as_ref().is_some_and(|ret| ret.at < operation.call) {
                return Err(HistoryError { line: index + 1, what: "returned before its call" });
            }
        }

        operations.sort_by_key(|operation| (operation.call, operation.client));
        Ok(History { operations })
    }

    /// Merges the logs of several clients.
    ///
    /// A response stamped before its call (possible only with [`ClientLog::returned_at`]) gets the
    /// time of the call.
    pub fn merge(logs: impl IntoIterator<Item = ClientLog<I, O>>) -> Self {
        let mut operations: Vec<_> =
            logs.into_iter().flat_map(ClientLog::into_operations).collect();
        for operation in &mut operations {
            if let Some(ret) = &mut operation.ret {
                ret.at = ret.at.max(operation.call);
            }
        }

        operations.sort_by_key(|operation| (operation.call, operation.client));
        History { operations }
    }

    /// The operations, ordered by call time.
    pub fn operations(&self) -> &[Operation<I, O>] {
        &self.operations
    }

    /// Consumes the history and returns its operations, ordered by call time.
    pub fn into_operations(self) -> Vec<Operation<I, O>> {
        self.operations
    }

    /// Number of operations.
    pub fn len(&self) -> usize {
        self.operations.len()
    }

    /// Whether there are no operations.
    pub fn is_empty(&self) -> bool {
        self.operations.is_empty()
    }
}

impl<I: Display, O: Display> History<I, O> {
    /// The text form: a header, then one operation per line. [`Self::from_text`] reads it back.
    pub fn to_text(&self) -> String {
        let mut text = format!("{HEADER}\n");
        for operation in &self.operations {
            let at = operation.ret.as_ref().map_or("?".to_owned(), |ret| ret.at.to_string());
            let line = writeln!(text, "{} {} {at} {operation}", operation.client, operation.call);
            debug_assert!(line.is_ok(), "writing to a string cannot fail");
        }
        text
    }
}

impl<I: FromStr, O: FromStr> History<I, O> {
    /// Parses the text form. Empty lines and lines that begin with `#` are ignored.
    ///
    /// # Errors
    /// The first line that is not an operation.
    pub fn from_text(text: &str) -> Result<Self, HistoryError> {
        let mut operations = Vec::new();
        for (index, line) in text.lines().enumerate() {
            let line = line.trim();
            if line.is_empty() || line.starts_with('#') {
                continue;
            }

            let operation = parse(line).map_err(|what| HistoryError { line: index + 1, what })?;
            operations.push(operation);
        }
        History::new(operations)
    }
}

fn parse<I: FromStr, O: FromStr>(line: &str) -> Result<Operation<I, O>, &'static str> {
    let (request, output) = line.rsplit_once(" -> ").ok_or("no ` -> ` before the output")?;
    let mut words = request.splitn(4, ' ');

    let client = words.next().and_then(|word| word.parse().ok()).ok_or("bad client number")?;
    let call = words.next().and_then(|word| word.parse().ok()).ok_or("invalid call time")?;
    let at = words.next().ok_or("missing return time")?;
    let input = words.next().and_then(|word| word.parse().ok()).ok_or("bad input")?;

    let ret = match (at, output) {
        ("?", "?") => None,
        ("?", _) | (_, "?") => {
            return Err("an unknown outcome must have `?` as both its time and its output");
        }
        (at, output) => Some(Return {
            at: at.parse().map_err(|_| "invalid return time")?,
            output: output.parse().map_err(|_| "bad output")?,
        }),
    };

    Ok(Operation { client, call, input, ret })
}

/// Invalid history: inconsistent operations or text that does not parse.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryError {
    line: usize,
    what: &'static str,
}

impl Display for HistoryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "history, line or operation {}: {}", self.line, self.what)
    }
}

impl std::error::Error for HistoryError {}
