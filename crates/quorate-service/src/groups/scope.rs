//! Sets of groups, and the access tokens that are limited to one.
//!
//! Such a token has a [prefix](crate::access::Token::prefix) like `groups:1-100,200`. It is valid only on routes with the parameter
//! `{group}`, so a route that serves several groups, or none, is closed to it.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use quorate_node::fleet::GroupId;

const TOKEN_PREFIX: &str = "groups:";

/// Maximum ranges in a set. Each request with a limited token parses it.
const RANGES_MAX: usize = 32;

/// Ids and ranges of ids, such as `1-100,200`.
#[derive(Debug, Clone)]
pub struct GroupSet(Vec<RangeInclusive<GroupId>>);

impl GroupSet {
    pub(crate) fn of_token(prefix: &str) -> Result<Self, String> {
        prefix
            .strip_prefix(TOKEN_PREFIX)
            .ok_or("a token can only be limited to groups: give a prefix such as groups:1-100,200")?
            .parse()
    }

    pub(crate) fn token_prefix(&self) -> String {
        format!("{TOKEN_PREFIX}{self}")
    }

    pub(crate) fn contains(&self, group: GroupId) -> bool {
        self.0.iter().any(|range| range.contains(&group))
    }

    pub(crate) fn ids(self) -> impl Iterator<Item = GroupId> {
        self.0.into_iter().flatten()
    }
}

/// Checks that a token with this prefix may use a path, which has matched `route`.
pub(crate) fn check_token(prefix: &str, route: &str, path: &str) -> Result<(), String> {
    let groups = GroupSet::of_token(prefix)?;
    match group_in_path(route, path) {
        Some(group) if groups.contains(group) => Ok(()),
        _ => Err(format!(
            "this token covers only the routes of the groups {groups}: use one of these, or another token"
        )),
    }
}

/// The number that a path has in the place of the parameter `{group}`.
pub(crate) fn group_in_path(route: &str, path: &str) -> Option<GroupId> {
    route.split('/').zip(path.split('/')).find(|(name, _)| *name == "{group}")?.1.parse().ok()
}

impl FromStr for GroupSet {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let range = |part: &str| {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            Some(first.trim().parse().ok()?..=last.trim().parse().ok()?).filter(|range| !range.is_empty())
        };
        let ranges: Option<Vec<_>> = text.split(',').take(RANGES_MAX + 1).map(range).collect();
        let ranges = ranges.filter(|ranges| ranges.len() <= RANGES_MAX);
        ranges
            .map(Self)
            .ok_or_else(|| format!("give up to {RANGES_MAX} ids or ranges of groups, such as 1-100,200"))
    }
}

impl fmt::Display for GroupSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = self.0.iter().map(|range| match (range.start(), range.end()) {
            (first, last) if first == last => first.to_string(),
            (first, last) => format!("{first}-{last}"),
        });
        f.write_str(&Vec::from_iter(parts).join(","))
    }
}
