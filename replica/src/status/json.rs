//! Cluster IDs and digests in JSON. Like an [`Incarnation`], they use all 64 bits, and so are
//! written as hexadecimal strings.

use quorate_consensus::Incarnation;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

pub(super) mod hex {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(id: &u64, to: S) -> Result<S::Ok, S::Error> {
        Incarnation(*id).serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
        Ok(Incarnation::deserialize(from)?.0)
    }
}

pub(super) mod optional_hex {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(id: &Option<u64>, to: S) -> Result<S::Ok, S::Error> {
        id.map(Incarnation).serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
        Ok(Option::deserialize(from)?.map(|Incarnation(id)| id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_consensus::{Address, Ballot, Configuration, Member, NodeId, RoleName, Slot};
    use quorate_pmem_log::Durability;

    /// Writes a value, compares the text, and reads it back.
    fn check<T: Serialize + serde::de::DeserializeOwned + PartialEq + std::fmt::Debug>(
        value: &T,
        json: &str,
    ) {
        let text = serde_json::to_string(value).expect("no map with other keys");
        assert_eq!(text, json);
        assert_eq!(&serde_json::from_str::<T>(&text).unwrap(), value);
    }

    #[test]
    fn json_form_is_readable_and_loses_nothing() {
        check(&Some(Incarnation(0xFF)), r#""00000000000000ff""#);
        check(&None::<NodeId>, "null");
        check(&(Ballot { round: 7, node: NodeId(2) }, Slot(9)), r#"["7.2",9]"#);
        check(&RoleName::Learner, r#""learner""#);
        check(&Durability::PowerFailure, r#""power failure""#);

        let member = Member { node: NodeId(1), incarnation: Incarnation(16) };
        let address = Address { node: NodeId(1), peer: "a:1".into(), client: "a:2".into() };
        let configuration = Configuration {
            is_unversioned: false,
            id: 3,
            finalized: true,
            change_slot: Slot::ZERO,
            voters: vec![member],
            learners: Vec::new(),
            protocol: 2,
            application_version: 4,
            addresses: vec![address],
        };
        check(
            &configuration,
            concat!(
                r#"{"id":3,"finalized":true,"#,
                r#""voters":[{"node":1,"incarnation":"0000000000000010"}],"#,
                r#""learners":[],"protocol":2,"application_version":4,"#,
                r#""addresses":[{"node":1,"peer":"a:1","client":"a:2"}]}"#
            ),
        );
    }

    #[test]
    fn unknown_names_and_malformed_numbers_are_errors() {
        assert!(serde_json::from_value::<RoleName>("king".into()).is_err());
        assert!(serde_json::from_value::<Ballot>("7".into()).is_err());
        assert!(serde_json::from_value::<Incarnation>("xyz".into()).is_err());
    }
}
