//! Which voters must agree. The checker counts for itself, and shares no code with the product.

use std::collections::BTreeMap;

use crate::server::model::Uid;

/// So many of these voters and groups commit a write.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Quorum {
    need: usize,
    voters: Vec<Uid>,
    groups: Vec<Quorum>,
}

impl Quorum {
    pub(crate) fn majority(voters: impl IntoIterator<Item = Uid>) -> Self {
        let mut voters: Vec<Uid> = voters.into_iter().collect();
        voters.sort();
        Self { need: voters.len() / 2 + 1, voters, groups: Vec::new() }
    }

    /// Reads `a majority of (1, 2, 3)` or `2 of (1, 1 of (2, 3))`. `None` if an id has no uid.
    pub(crate) fn parse(text: &str, uids: &BTreeMap<u64, Uid>) -> Option<Self> {
        let text =
            text.replace("a majority of", "0 of").replace('(', " ").replace(')', " ) ").replace(',', " ");
        let words: Vec<&str> = text.split_whitespace().collect();
        match Self::group(&words, uids)? {
            (Self { need: 0, voters, .. }, []) => Some(Self::majority(voters)),
            (quorum, []) => Some(quorum),
            _ => None,
        }
    }

    fn group<'a>(words: &'a [&'a str], uids: &BTreeMap<u64, Uid>) -> Option<(Self, &'a [&'a str])> {
        let [need, "of", members @ ..] = words else { return None };
        let mut group = Self { need: need.parse().ok()?, voters: Vec::new(), groups: Vec::new() };
        let mut members = members;
        loop {
            members = match members {
                [")", rest @ ..] => return Some((group, rest)),
                [_, "of", ..] => {
                    let (inner, rest) = Self::group(members, uids)?;
                    group.groups.push(inner);
                    rest
                }
                [id, rest @ ..] => {
                    group.voters.push(uids.get(&id.parse().ok()?)?.clone());
                    rest
                }
                [] => return None,
            };
        }
    }

    pub(crate) fn voters(&self) -> Vec<&Uid> {
        self.voters.iter().chain(self.groups.iter().flat_map(Self::voters)).collect()
    }

    pub(crate) fn has(&self, uid: &Uid) -> bool {
        self.voters().contains(&uid)
    }

    pub(crate) fn can_commit(&self, agrees: &dyn Fn(&Uid) -> bool) -> bool {
        let groups = self.groups.iter().filter(|group| group.can_commit(agrees));
        self.voters.iter().filter(|uid| agrees(uid)).count() + groups.count() >= self.need
    }

    /// Whether these voters can commit, and one of them has each committed write: the others cannot commit without them.
    pub(crate) fn can_elect(&self, agrees: &dyn Fn(&Uid) -> bool) -> bool {
        self.can_commit(agrees) && !self.can_commit(&|uid| !agrees(uid))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fewer_copies_of_a_write_need_more_votes() {
        let uids = (1..=5).map(|id| (id, id.to_string())).collect();
        for (text, agreeing, commits, elects) in [
            ("a majority of (1, 2, 3)", "12", true, true),
            ("a majority of (1, 2, 3, 4)", "12", false, false),
            ("2 of (1, 2, 3, 4, 5)", "123", true, false),
            ("2 of (1, 2, 3, 4, 5)", "1234", true, true),
            ("2 of (2 of (1, 4), 2 of (2, 5), 1 of (3))", "134", true, true),
            ("2 of (2 of (1, 4), 2 of (2, 5), 1 of (3))", "123", false, false),
        ] {
            let quorum = Quorum::parse(text, &uids).unwrap();
            let agrees = |uid: &Uid| agreeing.contains(uid);
            assert_eq!((quorum.can_commit(&agrees), quorum.can_elect(&agrees)), (commits, elects), "{text}");
        }
        for text in ["2 of (1, 6)", "2 of (1, 2", "2 of (1) 2", ""] {
            assert_eq!(Quorum::parse(text, &uids), None, "{text}");
        }
    }
}
