//! Reads what openraft 0.7, 0.8 and 0.9 wrote. `proof/old-data` holds the files and the program that writes them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fmt::Debug;
use std::path::Path;

use quorate::compat::Upgrade;
use quorate::compat::compat07::{self, AnyVersion, Only07};
use quorate::type_config::alias::{
    CommittedLeaderIdOf, EntryOf, LogIdOf, SnapshotMetaOf, StoredMembershipOf, VoteOf,
};
use quorate::vote::{RaftLeaderId as _, RaftLeaderIdExt as _, RaftVote as _, leader_id_adv, leader_id_std};
use quorate::{BasicNode, Entry, EntryPayload, LogId, Membership, RaftTypeConfig};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
enum Request {
    Set { key: String, value: String },
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self::Set { key, value } = self;
        write!(f, "{key}={value}")
    }
}

quorate::declare_raft_types!(
    /// Several leaders in a term, the default.
    Several: D = Request, Node = BasicNode
);
quorate::declare_raft_types!(
    /// One leader in a term, as with `single-term-leader`.
    One: D = Request, Node = BasicNode, LeaderId = leader_id_std::LeaderId<u64, u64>
);

/// A type config for whose leader ids old data exists.
trait Mode:
    RaftTypeConfig<
        D = Request,
        NodeId = u64,
        Node = BasicNode,
        Term = u64,
        Vote = quorate::Vote<<Self as RaftTypeConfig>::LeaderId>,
        Membership = Membership<u64, BasicNode>,
        Entry = Entry<CommittedLeaderIdOf<Self>, EntryPayload<Request, Membership<u64, BasicNode>>>,
    >
{
}
impl Mode for Several {}
impl Mode for One {}

/// The lines of a golden file.
fn lines<T: DeserializeOwned>(version: &str, file: &str) -> Vec<T> {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../proof/old-data/golden");
    let text = std::fs::read_to_string(golden.join(version).join(file)).unwrap();
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// The samples of a type: JSON and postcard.
fn samples(version: &str, name: &str) -> Vec<(String, Vec<u8>)> {
    let lines: Vec<(String, Box<RawValue>, String)> = lines(version, "types.jsonl");
    let samples: Vec<_> = lines
        .into_iter()
        .filter(|(found, ..)| found == name)
        .map(|(_, json, hex)| {
            let bytes = (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap());
            (json.get().to_owned(), bytes.collect())
        })
        .collect();
    assert!(!samples.is_empty(), "{version} has no {name}");
    samples
}

fn log_id<C: Mode>((term, node): (u64, u64), index: u64) -> LogIdOf<C> {
    LogId::new(C::LeaderId::new_committed(term, node), index)
}

/// The address of every node in a membership: what the programs that wrote 0.8 and 0.9 gave, or the default, because 0.7
/// stored none.
fn address(version: &str) -> BasicNode {
    if version == "0.7" { BasicNode::default() } else { BasicNode::new("") }
}

fn members(node: &BasicNode, sets: &[&[u64]]) -> Membership<u64, BasicNode> {
    let sets: Vec<BTreeSet<u64>> = sets.iter().map(|set| set.iter().copied().collect()).collect();
    let nodes: BTreeMap<u64, BasicNode> = sets.iter().flatten().map(|id| (*id, node.clone())).collect();
    Membership::new(sets, nodes).unwrap()
}

/// The log that every version wrote. `leaders` are those of terms 1 and 3; 0.7 did not store their ids.
fn log<C: Mode>(node: &BasicNode, leaders: [u64; 2]) -> Vec<EntryOf<C>> {
    let set =
        |key: &str, value: &str| EntryPayload::Normal(Request::Set { key: key.into(), value: value.into() });
    let changed = |sets| EntryPayload::Membership(members(node, sets));
    let (first, second) = ((1, leaders[0]), (3, leaders[1]));
    let log = [
        ((0, 0), changed(&[&[1, 2, 3]])),
        (first, EntryPayload::Blank),
        (first, set("a", "1")),
        (first, set("snow ☃ \"quoted\"", "two\nlines")),
        (first, changed(&[&[1, 2, 3], &[2, 3, 4]])),
        (first, changed(&[&[2, 3, 4]])),
        (second, EntryPayload::Blank),
        (second, set("a", "2")),
        (second, set("b", "")),
        (second, changed(&[&[2, 3, 4], &[2, 3]])),
        (second, set("c", "3")),
    ];
    (0..)
        .zip(log)
        .map(|(index, (leader, payload))| Entry { log_id: log_id::<C>(leader, index), payload })
        .collect()
}

/// Reads the types and the store of one version through the types that read all versions.
fn reads_all<C: Mode>(version: &str, leaders: [u64; 2])
where
    AnyVersion<VoteOf<C>>: DeserializeOwned,
    AnyVersion<LogIdOf<C>>: DeserializeOwned,
    AnyVersion<StoredMembershipOf<C>>: DeserializeOwned,
    AnyVersion<EntryOf<C>>: DeserializeOwned,
{
    let node = address(version);
    let log = log::<C>(&node, leaders);
    let entries = samples(version, "Entry").into_iter().map(|(json, _)| {
        let entry: AnyVersion<EntryOf<C>> = serde_json::from_str(&json).unwrap();
        entry.upgrade()
    });
    assert_eq!(entries.collect::<Vec<_>>(), log, "{version}");

    let mut found = BTreeMap::new();
    let mut stored = Vec::new();
    for (family, key, value) in lines::<(String, serde_json::Value, Box<RawValue>)>(version, "store.jsonl") {
        if family == "logs" {
            let entry: AnyVersion<EntryOf<C>> = serde_json::from_str(value.get()).unwrap();
            assert_eq!(key, entry.clone().upgrade().log_id.index);
            stored.push(entry.upgrade());
        } else {
            found.insert(key.as_str().unwrap().to_owned(), value.get().to_owned());
        }
    }
    assert_eq!(stored, log[3..], "{version}: the first three entries are purged");
    fn read<T>(json: &str) -> T
    where
        AnyVersion<T>: DeserializeOwned,
    {
        serde_json::from_str::<AnyVersion<T>>(json).unwrap().upgrade()
    }
    let vote = found.get("vote").or(found.get("hard_state")).unwrap();
    assert_eq!(read::<VoteOf<C>>(vote), VoteOf::<C>::from_leader_id(C::LeaderId::new(4, 3), false));
    assert_eq!(read::<LogIdOf<C>>(&found["last_purged_log_id"]), log[2].log_id);
    assert_eq!(read::<LogIdOf<C>>(&found["last_applied_log"]), log[8].log_id);
    let membership: StoredMembershipOf<C> = read(&found["last_membership"]);
    assert_eq!(
        (membership.log_id(), membership.membership()),
        (&Some(log[5].log_id.clone()), &members(&node, &[&[2, 3, 4]]))
    );
}

#[test]
fn every_version_is_read_as_the_current_types() {
    reads_all::<Several>("0.7", [0, 0]);
    reads_all::<One>("0.7", [0, 0]);
    for version in ["0.8", "0.9"] {
        reads_all::<Several>(version, [1, 2]);
        reads_all::<One>(&format!("{version}-single-term-leader"), [1, 2]);
        reads_all::<Several>(&format!("{version}-single-term-leader"), [0, 0]);
    }
}

/// The current types read the format of 0.8 and 0.9, also without field names.
fn is_the_same<C: Mode>(version: &str) {
    fn check<T: DeserializeOwned + Debug + PartialEq>(version: &str, name: &str, expected: &[T]) {
        let samples = samples(version, name);
        let json: Vec<T> = samples.iter().map(|(json, _)| serde_json::from_str(json).unwrap()).collect();
        let binary: Vec<T> = samples.iter().map(|(_, bytes)| postcard::from_bytes(bytes).unwrap()).collect();
        assert_eq!(json, expected, "{version}");
        assert_eq!(binary, expected, "{version}");
    }
    let node = address(version);
    let (last, membership) = (log_id::<C>((1, 2), 5), members(&node, &[&[1, 2], &[2, 3]]));
    let stored = StoredMembershipOf::<C>::new(Some(last.clone()), membership.clone());
    let meta = SnapshotMetaOf::<C> { last_log_id: Some(last.clone()), last_membership: stored.clone() };
    let vote = |committed| VoteOf::<C>::from_leader_id(C::LeaderId::new(4, 3), committed);
    check(version, "Vote", &[vote(false), vote(true)]);
    check(version, "LogId", &[last]);
    check(version, "Membership", &[membership]);
    check(version, "StoredMembership", &[stored]);
    check(version, "SnapshotMeta", &[meta]);
    check(version, "Entry", &log::<C>(&node, [1, 2]));
}

#[test]
fn versions_08_and_09_wrote_the_current_format() {
    for version in ["0.8", "0.9"] {
        is_the_same::<Several>(version);
        is_the_same::<One>(&format!("{version}-single-term-leader"));
    }
}

#[test]
fn version_07_is_read_without_field_names_if_it_is_known_to_have_written() {
    fn read<T>(name: &str) -> Vec<T>
    where
        Only07<T>: DeserializeOwned,
    {
        let samples = samples("0.7", name).into_iter().map(|(json, bytes)| {
            let value: Only07<T> = postcard::from_bytes(&bytes).unwrap();
            let _: Only07<T> = serde_json::from_str(&json).unwrap();
            value.upgrade()
        });
        samples.collect()
    }
    let last = log_id::<Several>((1, 0), 5);
    let node = address("0.7");
    let joint = members(&node, &[&[1, 2], &[2, 3]]);
    assert_eq!(
        read::<VoteOf<Several>>("HardState"),
        [VoteOf::<Several>::new(1, 0), VoteOf::<Several>::new(4, 3)]
    );
    assert_eq!(read::<LogIdOf<Several>>("LogId"), [last]);
    assert_eq!(read::<Membership<u64, BasicNode>>("Membership")[0], joint);
    assert_eq!(
        read::<StoredMembershipOf<Several>>("EffectiveMembership"),
        [StoredMembershipOf::<Several>::new(Some(last), joint)]
    );
    assert_eq!(read::<EntryOf<Several>>("Entry"), log::<Several>(&node, [0, 0]));
    assert_eq!(read::<EntryOf<One>>("Entry"), log::<One>(&node, [0, 0]));
}

#[test]
fn a_snapshot_of_07_is_to_be_discarded() {
    type Meta = compat07::SnapshotMeta<leader_id_adv::LeaderId<u64, u64>, BasicNode>;
    let old: Meta = serde_json::from_str(&samples("0.7", "SnapshotMeta")[0].0).unwrap();
    assert_eq!(old.snapshot_id, "1-5-1");
    let (old, reason) = old.try_upgrade().unwrap_err();
    assert_eq!(old.last_log_id.unwrap().upgrade(), log_id::<Several>((1, 0), 5));
    assert!(reason.contains("membership"), "{reason}");

    for version in ["0.8", "0.9"] {
        let json = &samples(version, "SnapshotMeta")[0].0;
        let meta: Meta = serde_json::from_str(json).unwrap();
        assert_eq!(meta.upgrade(), serde_json::from_str::<SnapshotMetaOf<Several>>(json).unwrap());
    }
}

#[test]
fn what_is_written_now_is_read_again() {
    fn check<T: Serialize + DeserializeOwned + Debug + PartialEq + Clone>(value: &T)
    where
        AnyVersion<T>: Serialize + DeserializeOwned,
    {
        let json = serde_json::to_string(value).unwrap();
        let read: AnyVersion<T> = serde_json::from_str(&json).unwrap();
        assert_eq!(serde_json::to_string(&read).unwrap(), json);
        assert_eq!(read.upgrade(), *value);
    }
    let node = BasicNode::new("here:1");
    log::<Several>(&node, [1, 2]).iter().for_each(check);
    log::<One>(&node, [1, 2]).iter().for_each(check);
    check(&StoredMembershipOf::<Several>::default());
    check(&VoteOf::<One>::new_committed(3, 1));
}

#[test]
fn what_is_not_understood_is_an_error_that_says_what_was_expected() {
    fn error<T>(json: &str) -> String
    where
        T: DeserializeOwned + Debug,
    {
        serde_json::from_str::<T>(json).unwrap_err().to_string()
    }
    type OneLeader = leader_id_std::LeaderId<u64, u64>;
    for json in [r#"{"index":5}"#, r#"{"term":1,"leader_id":2,"index":5}"#] {
        assert!(error::<compat07::LogId>(json).contains("`term` and `index` (0.7)"));
    }
    assert!(error::<compat07::LogId>(r#"{"term":1}"#).contains("missing field `index`"));
    assert!(
        error::<compat07::LogId>(r#"{"leader_id":{"term":1},"index":5}"#).contains("expected a leader id")
    );
    assert!(
        error::<compat07::LogId<OneLeader>>(r#"{"leader_id":{"term":1,"node_id":2},"index":5}"#)
            .contains("several")
    );
    for json in [
        r#"{"current_term":1,"committed":true}"#,
        r#"{"voted_for":3}"#,
        r#"{"leader_id":{"term":1,"node_id":1}}"#,
    ] {
        assert!(error::<compat07::Vote>(json).contains("expected a vote"), "{json}");
    }
    assert!(
        error::<compat07::Vote<OneLeader>>(r#"{"leader_id":4,"committed":true}"#).contains("without a node")
    );
    assert!(error::<compat07::Membership>(r#"{"configs":[[1]]}"#).contains("`all_nodes` (0.7)"));
    assert!(
        error::<compat07::Membership>(r#"{"configs":[[1],[]],"all_nodes":[1]}"#).contains("without voters")
    );
    assert!(error::<compat07::Membership>(r#"{"configs":[[1,2]],"all_nodes":[1]}"#).contains("voter"));
    assert!(
        error::<compat07::Entry<Several>>(r#"{"log_id":{"term":1,"index":5},"payload":"Other"}"#)
            .contains("`Blank`")
    );

    // Without names, a value of 0.7 could pass for one of another version.
    for version in ["0.7", "0.8", "0.9"] {
        for (_, bytes) in samples(version, "Entry") {
            assert!(postcard::from_bytes::<compat07::Entry<Several>>(&bytes).is_err(), "{version}");
        }
    }
    assert!(serde_json::from_str::<compat07::LogId>("[1,5]").is_err());
    assert!(serde_json::from_str::<compat07::Vote>("[4,3]").is_err());
}
