//! What operators say about members and quorums: attributes of members, and the kind of the quorum rule.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::api::error::ConfigError;
use crate::util::show::message;

/// Maximum length of the name of a zone, in bytes.
const ZONE_LEN_MAX: usize = 64;

/// Maximum number of zones in a quorum rule.
const ZONES_MAX: usize = 256;

/// What an operator says about a member. The cluster stores it beside the [`Member`](crate::membership::Member), which each node reports
/// about itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Attributes {
    /// Where the member is: the name of what fails as a whole, such as a rack or a data centre. Empty if not known.
    pub zone: String,
    /// The greater, the more the member should lead. 0 by default.
    pub priority: u8,
    /// Whether the member only stores the log, and no state.
    #[doc(alias = "witness")]
    pub log_only: bool,
}

/// New values for some [`Attributes`] of a member. The others stay as they are.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct AttributesChange {
    /// The new [zone](Attributes::zone).
    pub zone: Option<String>,
    /// The new [priority](Attributes::priority).
    pub priority: Option<u8>,
    /// The new value of [`log_only`](Attributes::log_only).
    #[doc(alias = "witness")]
    pub log_only: Option<bool>,
}

impl AttributesChange {
    /// Whether this changes nothing.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// The attributes after this change.
    pub(crate) fn applied_to(&self, before: Attributes) -> Attributes {
        Attributes {
            zone: self.zone.clone().unwrap_or(before.zone),
            priority: self.priority.unwrap_or(before.priority),
            log_only: self.log_only.unwrap_or(before.log_only),
        }
    }

    /// Checks the values.
    ///
    /// # Errors
    ///
    /// [`ConfigError::Zone`].
    pub(crate) fn check(&self) -> Result<(), ConfigError> {
        self.zone.as_deref().filter(|zone| !zone.is_empty()).map_or(Ok(()), check_zone)
    }
}

fn check_zone(zone: &str) -> Result<(), ConfigError> {
    let is_allowed = |character: char| character.is_ascii_alphanumeric() || "-_./:".contains(character);
    if !zone.is_empty() && zone.len() <= ZONE_LEN_MAX && zone.chars().all(is_allowed) {
        return Ok(());
    }
    Err(ConfigError::Zone { zone: message(zone) })
}

/// Which voters must agree, as an operator says it. Written as `majority`, `copies=2`, `even` or `zones=a,b,c`.
///
/// The cluster keeps this kind of rule when its voters change. A commit and an election always share a voter, so fewer copies
/// for a commit mean more votes for an election.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
#[non_exhaustive]
pub enum QuorumRule {
    /// More than half of the voters commit an entry, and as many elect a leader.
    #[default]
    Majority,
    /// This many voters commit an entry.
    Copies(u32),
    /// Half of the voters commit an entry, and one more elect a leader. With an odd number of voters, or with fewer than four,
    /// the same as a majority.
    Even,
    /// More than half of these zones commit an entry, each by more than half of its voters. Every voter is in one of them.
    Zones(BTreeSet<String>),
}

impl QuorumRule {
    /// Checks a new rule. Parsing does not count the zones, because it also reads stored rules.
    pub(crate) fn check(&self) -> Result<(), ConfigError> {
        let Self::Zones(zones) = self else { return Ok(()) };
        if !(1..=ZONES_MAX).contains(&zones.len()) {
            let (value, max) = (zones.len() as u64, ZONES_MAX as u64);
            return Err(ConfigError::OutOfRange { name: "the number of zones", value, min: 1, max });
        }
        zones.iter().try_for_each(|zone| check_zone(zone))
    }
}

impl fmt::Display for QuorumRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Majority => f.write_str("majority"),
            Self::Copies(count) => write!(f, "copies={count}"),
            Self::Even => f.write_str("even"),
            Self::Zones(zones) => {
                write!(f, "zones={}", zones.iter().map(String::as_str).collect::<Vec<_>>().join(","))
            }
        }
    }
}

impl FromStr for QuorumRule {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, ConfigError> {
        let unknown = || ConfigError::QuorumRule { text: message(text) };
        match text.split_once('=') {
            None if text == "majority" => Ok(Self::Majority),
            None if text == "even" => Ok(Self::Even),
            Some(("copies", count)) => count.parse().map(Self::Copies).map_err(|_| unknown()),
            Some(("zones", zones)) => {
                zones.split(',').try_for_each(check_zone)?;
                Ok(Self::Zones(zones.split(',').map(str::to_owned).collect()))
            }
            _ => Err(unknown()),
        }
    }
}

impl TryFrom<String> for QuorumRule {
    type Error = ConfigError;

    fn try_from(text: String) -> Result<Self, ConfigError> {
        text.parse()
    }
}

impl From<QuorumRule> for String {
    fn from(rule: QuorumRule) -> Self {
        rule.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_is_read_as_it_is_written() {
        for text in ["majority", "copies=2", "even", "zones=a,b,eu-central-1c"] {
            assert_eq!(text.parse::<QuorumRule>().unwrap().to_string(), text);
        }
        for text in
            ["", "Majority", "copies", "copies=", "copies=-1", "copies=two", "even=4", "zones", "half"]
        {
            assert_eq!(text.parse::<QuorumRule>(), Err(ConfigError::QuorumRule { text: text.to_owned() }));
        }
        for (text, zone) in [("zones=", ""), ("zones=a,,b", ""), ("zones=a, b", " b")] {
            assert_eq!(text.parse::<QuorumRule>(), Err(ConfigError::Zone { zone: zone.to_owned() }));
        }
    }

    #[test]
    fn a_change_leaves_the_other_attributes_as_they_are() {
        let before = Attributes { zone: "a".to_owned(), priority: 2, log_only: true };
        let change = AttributesChange { zone: Some("b".to_owned()), ..AttributesChange::default() };
        assert_eq!(change.applied_to(before.clone()), Attributes { zone: "b".to_owned(), ..before.clone() });
        assert_eq!(AttributesChange::default().applied_to(before.clone()), before);
        let zone =
            |zone: &str| AttributesChange { zone: Some(zone.to_owned()), ..AttributesChange::default() };
        assert!(zone("").check().is_ok(), "this removes the zone");
        for invalid in ["a,b", "a b", "ü", &"z".repeat(65)] {
            assert!(zone(invalid).check().is_err(), "{invalid}");
        }
    }
}
