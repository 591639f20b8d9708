//! Identifies the application that stored data, a peer or a client belongs to (rule V7).
//!
//! An application that declares no name is known by its state machine's kind and type name. Such a
//! name is only a guess, so it ignores module paths and wrappers. A release may declare another one
//! if it keeps the type's name, or rename the type if it declares the old name.

pub(crate) mod commands;
pub(crate) mod schema;
pub(crate) mod stored;
pub(crate) mod unnamed;

use crate::state::state_machine::StateMachine;
use crate::text::escape;
use bytes::Bytes;
use schema::{Releases, Schema};
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;
use std::{fmt, io};

/// The readable formats of an encoded identity. A new field that older releases may ignore needs no
/// new format.
const FORMATS: RangeInclusive<u32> = 1..=1;

/// How an application implements its state machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MachineKind {
    /// A [`StateMachine`]. In log format 6, one of them was stored under a kind of its own.
    #[serde(alias = "server")]
    Raw,
    /// A `TypedStateMachine`.
    Typed,
    /// A [`crate::DurableStateMachine`].
    Durable,
    /// C or C++ callbacks for a state in memory.
    C,
    /// C or C++ callbacks for a state on disk.
    DurableC,
}

/// What a release of an application says about itself.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ApplicationIdentity {
    declared_name: Option<String>,
    /// The names in the state machine's type, separated by slashes. Empty if they are unknown.
    type_names: String,
    kind: MachineKind,
    /// The release's newest application version.
    newest_version: u32,
    /// The shard, if the application runs several in one process.
    pub shard: Option<u16>,
    /// The types of a typed state machine.
    pub schema: Option<Schema>,
}

/// Data or a peer belongs to another application or shard, or to a release with incompatible types.
/// The message names both sides.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{}", escape(.0))]
pub struct ApplicationMismatch(String);

impl ApplicationMismatch {
    #[doc(hidden)]
    #[must_use]
    pub fn new(text: String) -> Self {
        Self(text)
    }
}

impl From<ApplicationMismatch> for io::Error {
    fn from(error: ApplicationMismatch) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

#[derive(Serialize, Deserialize)]
struct Document<T> {
    format: u32,
    #[serde(flatten)]
    contents: T,
}

/// Encodes `contents` as JSON, with the newest format.
fn encode(contents: impl Serialize) -> Bytes {
    let document = Document { format: *FORMATS.end(), contents };
    serde_json::to_vec(&document).expect("an identity has only keys that are text").into()
}

/// Decodes any readable format. This is the place to migrate an older one.
fn decode<T: serde::de::DeserializeOwned>(
    bytes: &[u8],
    subject: &str,
) -> Result<T, ApplicationMismatch> {
    let document = serde_json::from_slice::<Document<T>>(bytes).ok();
    document.filter(|it| FORMATS.contains(&it.format)).map(|it| it.contents).ok_or_else(|| {
        ApplicationMismatch(format!(
            "{subject} names its application in a format that this release cannot read; use the \
             newer release of Quorate that wrote it"
        ))
    })
}

impl ApplicationIdentity {
    /// `type_name` is a Rust or C++ type, with its paths, or is empty.
    #[must_use]
    pub fn new(
        kind: MachineKind,
        declared_name: Option<&str>,
        type_name: &str,
        newest_version: u32,
    ) -> Self {
        let (declared_name, type_names) =
            (declared_name.map(Into::into), own_type_names(type_name));
        Self { declared_name, type_names, kind, newest_version, shard: None, schema: None }
    }

    /// The identity of `machine`, whose type is `type_name`.
    #[must_use]
    pub fn of(machine: &dyn StateMachine, kind: MachineKind, type_name: &str) -> Self {
        Self::new(kind, machine.application_name(), type_name, *machine.versions().end())
    }

    pub(crate) fn kind(&self) -> MachineKind {
        self.kind
    }

    pub(crate) fn newest_version(&self) -> u32 {
        self.newest_version
    }

    /// The declared name, or else the one that is derived from the state machine's type.
    #[must_use]
    pub fn name(&self) -> &str {
        self.declared_name.as_ref().unwrap_or(&self.type_names)
    }

    /// Encodes the identity for a handshake or a backup.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        encode(self)
    }

    /// The inverse of [`Self::encode`]. `subject` says where the bytes come from.
    ///
    /// # Errors
    /// If a newer release has encoded them in a format of its own.
    pub fn decode(bytes: &[u8], subject: &str) -> Result<Self, ApplicationMismatch> {
        decode(bytes, subject)
    }

    /// Checks that this release's types read their own values.
    pub(crate) fn check_usable(&self) -> Result<(), ApplicationMismatch> {
        let fault = self.schema.as_ref().and_then(|schema| schema.fault.as_ref());
        fault.map_or(Ok(()), |it| Err(ApplicationMismatch(format!("{self} cannot use {it}"))))
    }

    /// Checks that this release may apply the commands in `subject`, which `writer` has stored.
    pub(crate) fn check_commands(
        &self,
        writer: &Self,
        subject: &str,
    ) -> Result<(), ApplicationMismatch> {
        self.check_types(writer, subject, "this program", |it| it.check_log())
    }

    /// Checks that this release may use the state in `subject`, which `writer` has stored.
    pub(crate) fn check_data(
        &self,
        writer: &Self,
        subject: &str,
    ) -> Result<(), ApplicationMismatch> {
        if !self.may_succeed(writer) {
            return Err(self.other_application(writer, subject, "this program"));
        }
        self.check_types(writer, subject, "this program", |it| it.check_states())
    }

    /// Checks that `own` may work with `subject`, which runs `other`. Either may be the newer one.
    ///
    /// # Errors
    /// If they are different applications, or their types are incompatible.
    pub fn check_peer(
        &self,
        own: &str,
        other: &Self,
        subject: &str,
    ) -> Result<(), ApplicationMismatch> {
        self.check_name(own, other, subject)?;
        self.check_types(other, subject, own, |it| it.check_log().and_then(|()| it.check_states()))
    }

    /// Checks that this client may send its requests to a cluster that runs `other`.
    ///
    /// # Errors
    /// Same as [`Self::check_peer`].
    #[doc(hidden)]
    pub fn check_cluster(&self, other: &Self) -> Result<(), ApplicationMismatch> {
        self.check_name("this client", other, "the cluster")?;
        self.check_types(other, "the cluster", "this client", |it| it.check_requests())
    }

    fn check_name(
        &self,
        own: &str,
        other: &Self,
        subject: &str,
    ) -> Result<(), ApplicationMismatch> {
        if !self.may_succeed(other) && !other.may_succeed(self) {
            return Err(self.other_application(other, subject, own));
        }
        Ok(())
    }

    /// Checks that `subject`, which belongs to `other`, is of the same shard as `own`.
    pub(crate) fn check_shard(
        &self,
        own: &str,
        other: &Self,
        subject: &str,
    ) -> Result<(), ApplicationMismatch> {
        if self.shard == other.shard {
            return Ok(());
        }
        let [found, expected] = [other.shard, self.shard].map(|shard| match shard {
            Some(id) => format!("shard {id}"),
            None => "a replica without shards".to_owned(),
        });
        Err(ApplicationMismatch(format!(
            "{subject} belongs to {found} of {other}, but {own} is {expected}; check the shard ID \
             and the path"
        )))
    }

    /// Whether this can be a release of the same application as `earlier`.
    fn may_succeed(&self, earlier: &Self) -> bool {
        let is_same_kind = self.kind == earlier.kind;
        let is_same_type =
            is_same_kind && (self.has_type_names_of(earlier) || earlier.has_type_names_of(self));
        let is_unknown = is_same_kind && earlier.name().is_empty();
        match (&self.declared_name, &earlier.declared_name) {
            (Some(own), Some(theirs)) => own == theirs,
            (None, None) => is_same_type || is_unknown,
            _ => is_same_type || is_unknown || self.name() == earlier.name(),
        }
    }

    /// Whether our type is `other`'s, or wraps it.
    fn has_type_names_of(&self, other: &Self) -> bool {
        let has_name = |name| self.type_names.split('/').any(|own| own == name);
        !other.type_names.is_empty() && other.type_names.split('/').all(has_name)
    }

    fn other_application(&self, other: &Self, subject: &str, own: &str) -> ApplicationMismatch {
        let mut text = format!(
            "{subject} belongs to {other}, but {own} is {self}. Check the program, the path and \
             the addresses"
        );
        if self.kind == other.kind && !other.name().is_empty() {
            let setting = match self.kind {
                MachineKind::Typed => "the constant `APPLICATION_NAME`",
                MachineKind::C | MachineKind::DurableC => "`application_name`",
                _ => "the method `application_name`",
            };
            let name = other.name();
            text +=
                &format!(". If you have only renamed it, keep the name \"{name}\" with {setting}");
        }
        ApplicationMismatch(text)
    }

    fn releases<'a>(&'a self, other: &'a Self) -> Option<Releases<'a>> {
        let (ours, theirs) = self.schema.as_ref().zip(other.schema.as_ref())?;
        Some(Releases::new((ours, self.newest_version), (theirs, other.newest_version)))
    }

    fn check_types(
        &self,
        other: &Self,
        subject: &str,
        own: &str,
        check: fn(&Releases<'_>) -> Result<(), String>,
    ) -> Result<(), ApplicationMismatch> {
        let Some(releases) = self.releases(other) else { return Ok(()) };
        check(&releases).map_err(|change| {
            ApplicationMismatch(format!(
                "{subject} belongs to {other}, and {own}, {self}, has incompatible types: {change}"
            ))
        })
    }
}

impl fmt::Display for ApplicationIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            MachineKind::Raw => "a raw Rust state machine",
            MachineKind::Typed => "a typed state machine",
            MachineKind::Durable => "a durable Rust state machine",
            MachineKind::C => "a C or C++ state machine",
            MachineKind::DurableC => "an on-disk C or C++ state machine",
        };
        match self.name() {
            "" => write!(f, "an unnamed application ({kind})"),
            name => write!(f, "`{}` ({kind})", escape(name)),
        }
    }
}

/// The names in a type, without their paths, and without those of the standard libraries.
fn own_type_names(type_name: &str) -> String {
    let is_foreign =
        |path: &str| ["std::", "alloc::", "core::", "dyn "].iter().any(|it| path.starts_with(it));
    let paths = type_name.split(['<', '>', ',']).map(str::trim);
    let names = paths.filter(|path| !is_foreign(path)).filter_map(|path| path.rsplit("::").next());
    names.filter(|name| name.starts_with(char::is_alphabetic)).collect::<Vec<_>>().join("/")
}

#[cfg(test)]
mod tests {
    use super::*;
    use MachineKind::*;

    fn guessed(kind: MachineKind, type_name: &str, newest_version: u32) -> ApplicationIdentity {
        ApplicationIdentity::new(kind, None, type_name, newest_version)
    }

    fn declared(kind: MachineKind, name: &str, newest_version: u32) -> ApplicationIdentity {
        ApplicationIdentity::new(kind, Some(name), "app::Ignored", newest_version)
    }

    #[test]
    fn names_omit_paths() {
        for (type_name, name) in [
            ("app::bank::Bank", "Bank"),
            ("alloc::sync::Arc<std::sync::poison::mutex::Mutex<app::Bank>>", "Bank"),
            ("app::Metered<app::Bank<u64>>", "Metered/Bank/u64"),
            ("alloc::boxed::Box<dyn quorate::StateMachine>", ""),
            ("(anonymous namespace)::Counter", "Counter"),
        ] {
            assert_eq!(own_type_names(type_name), name);
        }
    }

    // Rule V7.
    #[test]
    fn later_releases_may_use_the_data() {
        let bank = guessed(Raw, "app::Bank", 1);
        let named_bank = ApplicationIdentity::new(Raw, Some("ledger"), "app::Bank", 1);
        for (earlier, later) in [
            (&bank, guessed(Raw, "renamed::module::Bank", 1)),
            (&bank, guessed(Raw, "app::Metered<app::Bank>", 1)),
            (&bank, declared(Raw, "Bank", 1)),
            (&bank, named_bank.clone()),
            (&named_bank, bank.clone()),
            (&guessed(C, "", 1), declared(C, "ledger", 1)),
            (&declared(C, "ledger", 1), declared(Raw, "ledger", 1)),
        ] {
            assert_eq!(later.check_data(earlier, "it"), Ok(()), "{earlier}");
            assert_eq!(earlier.check_peer("this", &later, "it"), Ok(()), "{later}");
        }
    }

    // Rule V7.
    #[test]
    fn other_programs_are_refused_with_both_names() {
        let (bank, server) = (
            guessed(Raw, "app::Bank", 1),
            ApplicationIdentity::new(Raw, Some("quorate-server"), "", 2),
        );
        for (writer, other) in [
            (&bank, guessed(Raw, "app::Counter", 1)),
            (&bank, guessed(Raw, "app::Counter", 2)),
            (&bank, guessed(Typed, "app::Bank", 1)),
            (&bank, guessed(C, "", 2)),
            (&bank, declared(Raw, "ledger", 2)),
            (&bank, server.clone()),
            (&server, guessed(C, "", 1)),
            (&declared(C, "ledger", 1), guessed(C, "", 2)),
            (&declared(Raw, "ledger", 1), declared(Raw, "queue", 2)),
        ] {
            let text = other.check_data(writer, "it").unwrap_err().to_string();
            assert!(text.contains(&writer.to_string()) && text.contains(&other.to_string()));
        }
    }

    #[test]
    fn newer_format_is_refused() {
        let identity = ApplicationIdentity { shard: Some(4), ..guessed(Raw, "Bank", 2) };
        let text = String::from_utf8(identity.encode().into()).unwrap();
        assert_eq!(ApplicationIdentity::decode(text.as_bytes(), "it"), Ok(identity));
        let newer = text.replace("\"format\":1", "\"format\":2");
        ApplicationIdentity::decode(newer.as_bytes(), "it").unwrap_err();
    }
}
