//! JSON forms of types from crates that do not link serde. For `#[serde(with = "json")]`.

use quorate_consensus::{
    Address, Ballot, Configuration, Incarnation, Member, NodeId, RoleName, Slot,
};
use quorate_pmem_log::{Durability, LogStatistics, MediumKind};
use quorate_transport::LinkStatus;
use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

pub(super) fn serialize<T: Json, S: Serializer>(value: &T, to: S) -> Result<S::Ok, S::Error> {
    value.to_form().serialize(to)
}

pub(super) fn deserialize<'de, T: Json, D: Deserializer<'de>>(from: D) -> Result<T, D::Error> {
    T::from_form(T::Form::deserialize(from)?).map_err(D::Error::custom)
}

/// A type with a JSON form of its own.
pub(super) trait Json: Sized {
    type Form: Serialize + DeserializeOwned;

    fn to_form(&self) -> Self::Form;

    /// Fails with the text that has no meaning.
    fn from_form(form: Self::Form) -> Result<Self, String>;
}

impl<T: Json> Json for Option<T> {
    type Form = Option<T::Form>;

    fn to_form(&self) -> Self::Form {
        self.as_ref().map(T::to_form)
    }

    fn from_form(form: Self::Form) -> Result<Self, String> {
        form.map(T::from_form).transpose()
    }
}

impl<T: Json> Json for Vec<T> {
    type Form = Vec<T::Form>;

    fn to_form(&self) -> Self::Form {
        self.iter().map(T::to_form).collect()
    }

    fn from_form(form: Self::Form) -> Result<Self, String> {
        form.into_iter().map(T::from_form).collect()
    }
}

impl<A: Json, B: Json> Json for (A, B) {
    type Form = (A::Form, B::Form);

    fn to_form(&self) -> Self::Form {
        (self.0.to_form(), self.1.to_form())
    }

    fn from_form((a, b): Self::Form) -> Result<Self, String> {
        Ok((A::from_form(a)?, B::from_form(b)?))
    }
}

/// 16 hexadecimal digits: IDs and digests use all 64 bits, more than many JSON readers support.
impl Json for u64 {
    type Form = String;

    fn to_form(&self) -> String {
        format!("{self:016x}")
    }

    fn from_form(form: String) -> Result<Self, String> {
        Self::from_str_radix(&form, 16).map_err(|_| form)
    }
}

impl Json for Incarnation {
    type Form = String;

    fn to_form(&self) -> String {
        self.0.to_form()
    }

    fn from_form(form: String) -> Result<Self, String> {
        u64::from_form(form).map(Self)
    }
}

/// `ROUND.NODE`.
impl Json for Ballot {
    type Form = String;

    fn to_form(&self) -> String {
        self.to_string()
    }

    fn from_form(form: String) -> Result<Self, String> {
        let parts = form.split_once('.').and_then(|(round, node)| {
            Some(Self { round: round.parse().ok()?, node: NodeId(node.parse().ok()?) })
        });
        parts.ok_or(form)
    }
}

/// Numbers.
macro_rules! number {
    ($type:ident($inner:ty)) => {
        impl Json for $type {
            type Form = $inner;

            fn to_form(&self) -> $inner {
                self.0
            }

            fn from_form(form: $inner) -> Result<Self, String> {
                Ok(Self(form))
            }
        }
    };
}

number!(NodeId(u16));
number!(Slot(u64));

/// Enumerations, by the text that they display.
macro_rules! name {
    ($type:ident: $($variant:ident),+) => {
        impl Json for $type {
            type Form = String;

            fn to_form(&self) -> String {
                self.to_string()
            }

            fn from_form(form: String) -> Result<Self, String> {
                let mut all = [$(Self::$variant),+].into_iter();
                all.find(|known| known.to_string() == form).ok_or(form)
            }
        }
    };
}

name!(RoleName: Follower, Candidate, Leader, Learner);
name!(MediumKind: File, Dax, Emulated, Memory);
name!(Durability: Volatile, ProcessCrash, PowerFailure);

/// Structures, by a declaration of their fields with `#[serde(remote = …)]`.
macro_rules! structure {
    ($type:ident, $json:ident, $form:literal) => {
        #[derive(Serialize, Deserialize)]
        #[serde(transparent)]
        pub(crate) struct $json(#[serde(with = $form)] $type);

        impl Json for $type {
            type Form = $json;

            fn to_form(&self) -> $json {
                $json(self.clone())
            }

            fn from_form(form: $json) -> Result<Self, String> {
                Ok(form.0)
            }
        }
    };
}

structure!(Configuration, ConfigurationJson, "ConfigurationForm");
structure!(Member, MemberJson, "MemberForm");
structure!(Address, AddressJson, "AddressForm");

#[derive(Serialize, Deserialize)]
#[serde(remote = "Configuration")]
struct ConfigurationForm {
    id: u64,
    finalized: bool,
    #[serde(skip)]
    change_slot: Slot,
    #[serde(with = "self")]
    voters: Vec<Member>,
    #[serde(with = "self")]
    learners: Vec<Member>,
    protocol: u16,
    #[serde(with = "self")]
    addresses: Vec<Address>,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Member")]
struct MemberForm {
    #[serde(with = "self")]
    node: NodeId,
    #[serde(with = "self")]
    incarnation: Incarnation,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Address")]
struct AddressForm {
    #[serde(with = "self")]
    node: NodeId,
    peer: String,
    client: String,
}

/// An alias, since serde would borrow a field of type `&str` from the input.
type Name = &'static str;

#[derive(Serialize, Deserialize)]
#[serde(remote = "LinkStatus")]
pub(super) struct LinkForm {
    control_up: bool,
    data_up: bool,
    #[serde(deserialize_with = "carrier")]
    carrier: Name,
    #[serde(deserialize_with = "carrier")]
    control_carrier: Name,
    #[serde(deserialize_with = "carrier")]
    configured_carrier: Name,
    #[serde(default)]
    control_may_differ: bool,
    queued_bytes: usize,
    #[serde(default)]
    staged_bytes: u64,
    reconnects: u64,
    last_error: String,
}

/// The name of a transport of this repository, or `other`.
fn carrier<'de, D: Deserializer<'de>>(from: D) -> Result<&'static str, D::Error> {
    let name = String::deserialize(from)?;
    let mut known = ["", "tcp", "rdma", "shm", "memory"].into_iter();
    Ok(known.find(|known| *known == name).unwrap_or("other"))
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "LogStatistics")]
pub(super) struct LogForm {
    records: u64,
    bytes_written: u64,
    payload_bytes: u64,
    #[serde(rename = "fsyncs")]
    flushes: u64,
    #[serde(rename = "last_fsync_nanos")]
    last_flush_nanos: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes a value, compares the text, and reads it back.
    fn check<T: Json + PartialEq + std::fmt::Debug>(value: &T, json: &str) {
        let text = serde_json::to_string(&value.to_form()).expect("no map with other keys");
        assert_eq!(text, json);
        let form = serde_json::from_str(&text).expect("its own text");
        assert_eq!(T::from_form(form).as_ref(), Ok(value));
    }

    #[test]
    fn json_form_is_readable_and_loses_nothing() {
        check(&Some(0xFF_u64), r#""00000000000000ff""#);
        check(&None::<NodeId>, "null");
        check(&(Ballot { round: 7, node: NodeId(2) }, Slot(9)), r#"["7.2",9]"#);
        check(&RoleName::Learner, r#""learner""#);
        check(&Durability::PowerFailure, r#""power failure""#);

        let member = Member { node: NodeId(1), incarnation: Incarnation(16) };
        let address = Address { node: NodeId(1), peer: "a:1".into(), client: "a:2".into() };
        let configuration = Configuration {
            id: 3,
            finalized: true,
            change_slot: Slot::ZERO,
            voters: vec![member],
            learners: Vec::new(),
            protocol: 2,
            addresses: vec![address],
        };
        check(
            &configuration,
            concat!(
                r#"{"id":3,"finalized":true,"#,
                r#""voters":[{"node":1,"incarnation":"0000000000000010"}],"#,
                r#""learners":[],"protocol":2,"#,
                r#""addresses":[{"node":1,"peer":"a:1","client":"a:2"}]}"#
            ),
        );
    }

    #[test]
    fn unknown_names_and_malformed_numbers_are_errors() {
        assert_eq!(RoleName::from_form("king".into()), Err("king".into()));
        assert_eq!(Ballot::from_form("7".into()), Err("7".into()));
        assert_eq!(u64::from_form("xyz".into()), Err("xyz".into()));
    }
}
