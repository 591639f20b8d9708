//! Describes logged commands without the application's state machine.

use crate::output::{escape, quantity};
use anyhow::{Result, bail};
use quorate::ApplicationIdentity;

/// How much of an opaque command is shown. Its name usually comes first, and its data last.
const SHOWN_BYTES: usize = 32;

/// What `quorate log inspect` knows about an application's commands.
pub trait Commands {
    /// The name of the column that each row starts with, if that is not the command itself.
    fn first_column(&self) -> Option<&str>;

    /// Turns a name from `--command` into the form that [`Commands::rows`] expects.
    ///
    /// # Errors
    /// If no command has that name, so that a typo isn't mistaken for "no matches".
    fn logged_name(&self, name: &str) -> Result<String>;

    /// Describes `command`, or the parts of it that have a `wanted` name. If `wanted` is empty, all
    /// are wanted.
    fn rows(&self, command: &[u8], wanted: &[String]) -> Vec<String>;
}

/// The commands of an application that embeds the library.
pub(super) struct Opaque {
    /// The variants of a typed state machine's command enum, which its directory records.
    variants: Vec<String>,
}

impl Opaque {
    pub(super) fn of(application: &ApplicationIdentity) -> Self {
        let root = application.schema.as_ref().and_then(|schema| schema.command.0.first());
        let variants = root.filter(|root| root.kind == "enum").into_iter().flat_map(|it| &it.parts);
        Self { variants: variants.map(|variant| variant.name.clone()).collect() }
    }

    /// A typed command is a zero byte, followed by the variant's index as a varint.
    fn variant(&self, command: &[u8]) -> Option<&String> {
        match *command {
            [0, index @ ..0x80, ..] => self.variants.get(usize::from(index)),
            [0, low, high, ..] => {
                self.variants.get(usize::from(high) << 7 | usize::from(low & 0x7f))
            }
            _ => None,
        }
    }
}

impl Commands for Opaque {
    fn first_column(&self) -> Option<&str> {
        None
    }

    fn logged_name(&self, name: &str) -> Result<String> {
        let variants = || self.variants.iter();
        let exact = variants().find(|variant| *variant == name);
        match exact.or_else(|| variants().find(|variant| variant.eq_ignore_ascii_case(name))) {
            Some(variant) => Ok(variant.clone()),
            None if self.variants.is_empty() => Ok(name.to_owned()),
            None => bail!(
                "`{name}` is not a command of this application, which has {}",
                escape(&self.variants.join(", "))
            ),
        }
    }

    fn rows(&self, command: &[u8], wanted: &[String]) -> Vec<String> {
        let variant = self.variant(command);
        let matches = |name: &String| match variant {
            Some(variant) => variant == name,
            None => command.starts_with(name.as_bytes()),
        };
        if !wanted.is_empty() && !wanted.iter().any(matches) {
            return Vec::new();
        }
        let name = variant.map_or_else(|| quote_bytes(command, SHOWN_BYTES), |name| escape(name));
        vec![format!("{name} ({})", quantity(command.len(), "byte", "bytes"))]
    }
}

/// Quotes up to `limit` bytes so that they cannot forge a line or control the terminal. Printable
/// Unicode stays as it is, so that `grep` finds it.
#[must_use]
pub fn quote_bytes(bytes: &[u8], limit: usize) -> String {
    let mut text = String::from('"');
    for chunk in bytes[..bytes.len().min(limit)].utf8_chunks() {
        // Unlike `escape_debug`, this leaves single quotes alone.
        let quoted = format!("{:?}", chunk.valid());
        text += &quoted[1..quoted.len() - 1];
        text += &chunk.invalid().escape_ascii().to_string();
    }
    text + if bytes.len() > limit { "\"..." } else { "\"" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_cannot_forge_output() {
        let quote = |bytes: &[u8]| quote_bytes(bytes, 100);
        assert_eq!(quote("user:'é' 客户".as_bytes()), "\"user:'é' 客户\"");
        assert_eq!(quote(b"\"\n\x1b[2J\xff\\"), r#""\"\n\u{1b}[2J\xff\\""#);
        assert_eq!(quote("\u{202e}\u{9b}".as_bytes()), r#""\u{202e}\u{9b}""#);
        assert!(quote(&[b'k'; 5_000]).ends_with("k\"..."));
    }
}
