//! Describes the Redis commands in a log.

use anyhow::{Result, bail};
use quorate_cli::offline::{Commands, quote_bytes};
use quorate_store::{CommandSummary, OPERATIONS, summarize};

/// A longer key is cut off.
const KEY_BYTES_MAX: usize = 1024;

/// The server's commands, for `quorate log inspect`.
#[derive(Debug)]
pub struct RedisCommands;

impl Commands for RedisCommands {
    fn first_column(&self) -> Option<&str> {
        Some("db")
    }

    fn logged_name(&self, name: &str) -> Result<String> {
        let lowercase = name.to_ascii_lowercase().replace(' ', "|");
        let operation = OPERATIONS.iter().find(|operation| operation.name == lowercase);
        match (lowercase.as_str(), operation) {
            ("multi" | "exec", _) => Ok("exec".into()),
            ("eval" | "evalsha", _) => Ok("eval".into()),
            (_, Some(operation)) => Ok(operation.name.into()),
            (_, None) => bail!(
                "`{name}` is not a write command that appears in the log: check the spelling, or \
                 try a name such as FLUSHALL or DEL"
            ),
        }
    }

    /// Formats the database, the name and the first key of a command and of each command inside it,
    /// if its name or that of the enclosing command is wanted: `2  DEL "a" and 3 more (in EXEC)`.
    fn rows(&self, command: &[u8], wanted: &[String]) -> Vec<String> {
        let is_wanted = |name: &str| wanted.is_empty() || wanted.iter().any(|it| it == name);
        let summaries = summarize(command);
        let Some((outer, inner)) = summaries.split_first() else { return Vec::new() };
        let row = |it: &CommandSummary<'_>| {
            let mut row = format!("{:>2}  {}", it.database, it.name.to_ascii_uppercase());
            if let Some(key) = it.first_key {
                row += &format!(" {}", quote_bytes(key, KEY_BYTES_MAX));
            }
            if it.keys > 1 {
                row += &format!(" and {} more", it.keys - 1);
            }
            row
        };
        if inner.is_empty() {
            return Vec::from_iter(is_wanted(outer.name).then(|| row(outer)));
        }
        let wanted = inner.iter().filter(|it| is_wanted(outer.name) || is_wanted(it.name));
        wanted.map(|it| format!("{} (in {})", row(it), outer.name.to_ascii_uppercase())).collect()
    }
}

/// Formats a command's name along with any nested commands: `FLUSHALL`, or
/// `EXEC (SET x2, FLUSHALL)`.
pub(super) fn command_names(command: &[u8]) -> String {
    let summaries = summarize(command);
    let Some((outer, inner)) = summaries.split_first() else { return "an internal command".into() };
    let (outer, mut names) = (outer.name.to_ascii_uppercase(), Tally::default());
    inner.iter().for_each(|it| names.add(it.name));
    if inner.is_empty() { outer } else { format!("{outer} ({names})") }
}

/// Command names with their counts, in order of first appearance.
#[derive(Default)]
struct Tally(Vec<(&'static str, u64)>);

impl Tally {
    fn add(&mut self, name: &'static str) {
        match self.0.iter_mut().find(|(known, _)| *known == name) {
            Some((_, count)) => *count += 1,
            None => self.0.push((name, 1)),
        }
    }
}

impl std::fmt::Display for Tally {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (index, (name, count)) in self.0.iter().enumerate() {
            let separator = if index == 0 { "" } else { ", " };
            write!(f, "{separator}{}", name.to_ascii_uppercase())?;
            if *count > 1 {
                write!(f, " x{count}")?;
            }
        }
        Ok(())
    }
}
