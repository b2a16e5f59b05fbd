//! How a membership is serialized: its configurations and nodes, followed by its rules, if it has any.
//!
//! Without rules, this is the form of openraft. With rules, a configuration is empty, which it never is in a log
//! otherwise. openraft ignores the rules or fails to read them, and finds no quorum in an empty configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fmt::Formatter;
use std::marker::PhantomData;

use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, SeqAccess, Visitor};
use serde::ser::SerializeStruct;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::types::membership::Membership;
use crate::types::node::{Node, NodeId};
use crate::types::rule::Thresholds;

const NAME: &str = "Membership";
const FIELDS: &[&str] = &["configs", "nodes", "rules"];

/// Whether rules follow the nodes. Formats without field names cannot tell otherwise.
fn has_rules<NID>(configs: &[BTreeSet<NID>]) -> bool {
    configs.iter().any(BTreeSet::is_empty)
}

impl<NID: NodeId, N: Node> Serialize for Membership<NID, N> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let has_rules = has_rules(&self.configs);
        let mut fields = serializer.serialize_struct(NAME, if has_rules { 3 } else { 2 })?;
        fields.serialize_field("configs", &self.configs)?;
        fields.serialize_field("nodes", &self.nodes)?;
        if has_rules {
            fields.serialize_field("rules", &self.rules)?;
        }
        fields.end()
    }
}

impl<'de, NID: NodeId, N: Node> Deserialize<'de> for Membership<NID, N> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let membership: Self =
            deserializer.deserialize_struct(NAME, FIELDS, MembershipVisitor(PhantomData))?;
        if membership.rules.len() > membership.configs.iter().filter(|config| config.is_empty()).count() {
            return Err(D::Error::custom(
                "the membership has a quorum rule that belongs to no configuration",
            ));
        }
        membership.ensure_voters_are_nodes().map_err(D::Error::custom)?;
        Ok(membership)
    }
}

struct MembershipVisitor<NID, N>(PhantomData<(NID, N)>);

/// The fields in a format with names.
#[derive(Deserialize)]
#[serde(bound = "")]
struct Named<NID: NodeId, N: Node> {
    configs: Vec<BTreeSet<NID>>,
    nodes: BTreeMap<NID, N>,
    #[serde(default)]
    rules: Vec<Thresholds<NID>>,
}

impl<'de, NID: NodeId, N: Node> Visitor<'de> for MembershipVisitor<NID, N> {
    type Value = Membership<NID, N>;

    fn expecting(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str("struct Membership")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut fields: A) -> Result<Self::Value, A::Error> {
        let configs: Vec<BTreeSet<NID>> =
            fields.next_element()?.ok_or_else(|| A::Error::invalid_length(0, &self))?;
        let nodes = fields.next_element()?.ok_or_else(|| A::Error::invalid_length(1, &self))?;
        let rules = if has_rules(&configs) { fields.next_element()?.unwrap_or_default() } else { Vec::new() };
        Ok(Membership { configs, nodes, rules })
    }

    fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<Self::Value, A::Error> {
        let Named { configs, nodes, rules } = Named::deserialize(MapAccessDeserializer::new(fields))?;
        Ok(Membership { configs, nodes, rules })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_str, to_string};

    use super::*;
    use crate::types::rule::Rule;

    type Members = Membership<u64, ()>;

    fn round_trip(members: &Members, json: &str) {
        assert_eq!(to_string(members).unwrap(), json);
        assert_eq!(from_str::<Members>(json).unwrap(), *members);
        let bytes = postcard::to_stdvec(&(members, 7_u8)).unwrap();
        assert_eq!(postcard::from_bytes::<(Members, u8)>(&bytes).unwrap(), (members.clone(), 7));
    }

    #[test]
    fn only_a_membership_with_rules_has_more_than_configurations_and_nodes() {
        let plain = Members::new_with_defaults(vec![[1, 2].into()], [3]);
        round_trip(&plain, r#"{"configs":[[1,2]],"nodes":{"1":null,"2":null,"3":null}}"#);
        let bytes = postcard::to_stdvec(&plain).unwrap();
        assert_eq!(bytes, [1, 2, 1, 2, 3, 1, 2, 3], "one configuration of two voters, and three nodes");
        round_trip(&Members::default(), r#"{"configs":[],"nodes":{}}"#);

        let rules = [Rule::Majority([1].into()), Rule::copies(1, [1, 2].into()).unwrap()];
        let joint = Members::with_rules(rules, BTreeSet::from([1, 2])).unwrap();
        round_trip(
            &joint,
            r#"{"configs":[[1],[]],"nodes":{"1":null,"2":null},"rules":[[{"need":1,"voters":{"1":1,"2":1},"groups":{}}]]}"#,
        );
    }

    #[test]
    fn an_invalid_rule_is_not_read() {
        let json =
            r#"{"configs":[[]],"nodes":{"1":null},"rules":[[{"need":2,"voters":{"1":1},"groups":{}}]]}"#;
        let error = from_str::<Members>(json).unwrap_err().to_string();
        assert!(error.contains("a quorum needs a weight of 2"), "{error}");
        let surplus =
            r#"{"configs":[[1]],"nodes":{"1":null},"rules":[[{"need":1,"voters":{"1":1},"groups":{}}]]}"#;
        assert!(
            from_str::<Members>(surplus).unwrap_err().to_string().contains("belongs to no configuration")
        );
        assert!(from_str::<Members>(r#"{"configs":[]}"#).unwrap_err().to_string().contains("nodes"));
    }
}
