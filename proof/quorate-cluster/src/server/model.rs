//! What must hold, as plain data: clusters with their acknowledged writes, and the directories that hold them.
//!
//! The model hears of everything that the acts did and that the nodes answered, and says what is wrong. It makes no
//! requests, reads no clock and starts no process.
//!
//! **A majority undamaged.** A directory is damaged from the moment at which it lost a part, or was replaced by an older
//! copy, until its node has answered a linearizable read completely, and repairs nothing: then it has caught up. As long as a majority of the
//! voters is undamaged, no acknowledged write may be missing from a linearizable read, regardless of what the damaged ones do. If
//! fewer are left, nothing is promised for this cluster any more. Its data may live on in a new one, by `restore` or
//! `recover`, and that one is checked again from its first moment.
//!
//! With another quorum rule, voters that can elect a leader take the place of a majority.
//!
//! **Undetectable copies.** An older copy looks like the directory did at that time. Only a member that has met a later
//! start of it can tell. If a majority runs that needs the copy, and none of it has met a later start, then it goes on from
//! the old state, so nothing is promised for this cluster either. The same holds if the copy has counted more starts than they have
//! met, without being refused, and 0.1.3, a full disk or a power failure may have left only these numbers to compare.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use crate::promise::{Promise, Verdict, broken, fail};
use crate::server::quorum::Quorum;

/// The unique id of a data directory.
pub(crate) type Uid = String;
/// The id of a cluster.
pub(crate) type ClusterId = String;
/// Keys with their revisions.
pub(crate) type Writes = BTreeMap<String, u64>;

/// The damage of a directory with a wrong byte in a value.
const ROTTEN: &str = "a value is damaged";

/// A cluster, which has one id from its first moment to its last.
#[derive(Clone, Debug, Default)]
struct Cluster {
    /// The first cluster whose data this one continues. Their clients may compare revisions and terms.
    family: ClusterId,
    /// Everything that must be there.
    writes: Writes,
    /// Keys of writes that were rejected.
    rejected: BTreeSet<String>,
    /// All sets of voters that may be in force. Each needs a quorum.
    voters: BTreeSet<Quorum>,
    /// A leader that the running voters could not replace. It goes on as long as it can commit.
    last_leader: Option<Uid>,
    /// Why nothing is promised any more.
    given_up: Option<String>,
    /// Whether an older copy has completed a quorum unnoticed, so that members may have applied different entries.
    may_have_forked: bool,
}

/// A data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Directory {
    /// Its cluster, once it has one.
    pub(crate) cluster: Option<ClusterId>,
    /// The writes that it certainly holds.
    pub(crate) holds: Writes,
    /// The revision that its state had when it was last read.
    pub(crate) revision: u64,
    /// A key whose value is damaged. Its node may not know yet.
    pub(crate) rotten: Option<String>,
    /// What happened to it, until its node has caught up.
    pub(crate) damage: Option<String>,
    /// Whether its node repairs the damage by itself.
    pub(crate) heals: bool,
    /// The version of the copy, if it is an older one.
    pub(crate) older: Option<u64>,
    /// Its starts since it was put back, except those that ended by themselves.
    pub(crate) starts_as_copy: usize,
    /// Why its node is no part of the cluster any more permanently.
    pub(crate) out: Option<String>,
    /// Whether another node, maybe of another cluster, has taken its place, as far as other members can see.
    pub(crate) is_replaced: bool,
}

/// Everything that is known.
#[derive(Clone, Debug, Default)]
pub(crate) struct Model {
    clusters: BTreeMap<ClusterId, Cluster>,
    directories: BTreeMap<Uid, Directory>,
    /// The key at each revision of a family.
    revisions: BTreeMap<(ClusterId, u64), String>,
    /// The latest version of other directories that the node of each directory has met.
    met: BTreeMap<Uid, BTreeMap<Uid, u64>>,
    /// The version with which each start of a directory began.
    pub(crate) starts: BTreeSet<(Uid, u64)>,
    /// Whether each directory lists all of its starts, so that a copy gains nothing by many of them.
    pub(crate) lists_starts: bool,
    /// The leader of each term of a family.
    leaders: BTreeMap<(ClusterId, u64), (ClusterId, Uid)>,
    /// All directories that have ever been seen as voters.
    voted: BTreeSet<Uid>,
    /// All directories that have ever been seen as members. A node may die before it learns that it was added.
    listed: BTreeSet<Uid>,
    /// Those of them that were seen in a committed membership. Each later leader knows them.
    pub(crate) admitted: BTreeSet<Uid>,
    /// The learners that an operator has added, and not promoted.
    learners: BTreeSet<Uid>,
}

impl Model {
    /// A cluster begins with one node. `continues` are the cluster and the writes that it begins with.
    pub(crate) fn begins(&mut self, id: &str, first_voter: &str, continues: Option<(&str, Writes)>) {
        let family = continues.as_ref().and_then(|(from, _)| self.clusters.get(*from));
        let family = family.map_or_else(|| id.to_owned(), |from| from.family.clone());
        let writes = continues.map(|(_, writes)| writes).unwrap_or_default();
        let holds = writes.clone();
        let voters = BTreeSet::from([Quorum::majority([first_voter.to_owned()])]);
        let cluster = Cluster { family, writes, voters, ..Cluster::default() };
        self.clusters.insert(id.to_owned(), cluster);
        let directory = Directory { cluster: Some(id.to_owned()), holds, ..Directory::default() };
        self.directories.insert(first_voter.to_owned(), directory);
        self.learners.remove(first_voter);
    }

    pub(crate) fn knows(&self, cluster: &str) -> bool {
        self.clusters.contains_key(cluster)
    }

    /// What is known of a directory.
    pub(crate) fn directory(&self, uid: &str) -> Directory {
        self.directories.get(uid).cloned().unwrap_or_default()
    }

    pub(crate) fn set_directory(&mut self, uid: &str, directory: Directory) {
        self.directories.insert(uid.to_owned(), directory);
    }

    /// A node says which cluster it belongs to.
    pub(crate) fn belongs(&mut self, uid: &str, cluster: &str) -> Verdict {
        if !self.knows(cluster) {
            fail!(Unique, "node {uid} belongs to cluster {cluster}, which was never created");
        }
        self.directories.entry(uid.to_owned()).or_default().cluster = Some(cluster.to_owned());
        Ok(())
    }

    /// The voters of a cluster, by everyone who can tell. While a change is in progress, the voters before it count too.
    pub(crate) fn votes(&mut self, cluster: &str, mut voters: BTreeSet<Quorum>, is_changing: bool) {
        self.voted.extend(voters.iter().flat_map(Quorum::voters).cloned());
        if let Some(cluster) = self.clusters.get_mut(cluster)
            && !voters.is_empty()
        {
            if is_changing {
                voters.append(&mut cluster.voters);
            }
            cluster.voters = voters;
        }
    }

    /// Whether a cluster has this many voters, and no change is in progress.
    pub(crate) fn has_voters(&self, cluster: &str, count: usize) -> bool {
        self.clusters
            .get(cluster)
            .is_some_and(|known| known.voters.iter().all(|voters| voters.voters().len() == count))
    }

    /// All quorums that may be in force.
    pub(crate) fn quorums(&self, cluster: &str) -> BTreeSet<Quorum> {
        self.clusters.get(cluster).map(|cluster| cluster.voters.clone()).unwrap_or_default()
    }

    /// Whether these are half or more of the voters of any cluster.
    pub(crate) fn are_half_of_voters(&self, uids: &BTreeSet<Uid>) -> bool {
        let mut sets = self.clusters.values().flat_map(|cluster| &cluster.voters).map(Quorum::voters);
        sets.any(|voters| 2 * voters.iter().filter(|uid| uids.contains(**uid)).count() >= voters.len())
    }

    pub(crate) fn has_voted(&self, uid: &str) -> bool {
        self.voted.contains(uid)
    }

    /// All directories that have ever belonged to a cluster.
    pub(crate) fn nodes(&self) -> BTreeSet<Uid> {
        let members = self.directories.iter().filter(|(_, directory)| directory.cluster.is_some());
        members.map(|(uid, _)| uid.clone()).chain(self.voted.union(&self.listed).cloned()).collect()
    }

    /// A node shows these members.
    pub(crate) fn lists(&mut self, members: impl Iterator<Item = Uid>) {
        self.listed.extend(members);
    }

    /// An operator has added a node as a learner.
    pub(crate) fn learns(&mut self, uid: &str) {
        self.learners.insert(uid.to_owned());
    }

    /// An operator may have promoted a node.
    pub(crate) fn may_vote(&mut self, uid: &str) {
        self.learners.remove(uid);
    }

    /// A node shows these voters.
    pub(crate) fn shows_voters(&self, voters: &BTreeSet<Uid>) -> Verdict {
        match self.learners.intersection(voters).next() {
            Some(uid) => broken(Promise::Learns, format!("learner {uid} votes, and no operator promoted it")),
            None => Ok(()),
        }
    }

    /// All running nodes of a cluster follow this leader. If they could not elect another one, it must stay.
    pub(crate) fn follow(&mut self, cluster: &str, leader: &Uid, running: &BTreeSet<Uid>) {
        if let Some(cluster) = self.clusters.get_mut(cluster)
            && !cluster.voters.iter().any(|voters| voters.can_elect(&|uid| running.contains(uid)))
        {
            cluster.last_leader = Some(leader.clone());
        }
    }

    /// A node starts, or an operator changes the members: any leader may lose its office.
    pub(crate) fn may_elect(&mut self) {
        self.clusters.values_mut().for_each(|cluster| cluster.last_leader = None);
    }

    /// Everything that a cluster has acknowledged.
    pub(crate) fn writes(&self, cluster: &str) -> Writes {
        self.clusters.get(cluster).map(|cluster| cluster.writes.clone()).unwrap_or_default()
    }

    pub(crate) fn may_have_forked(&self, cluster: &str) -> bool {
        self.clusters.get(cluster).is_some_and(|cluster| cluster.may_have_forked)
    }

    /// Whether nothing is promised for a cluster any more.
    pub(crate) fn is_given_up(&self, cluster: &str) -> bool {
        self.clusters.get(cluster).is_some_and(|cluster| cluster.given_up.is_some())
    }

    /// A write was acknowledged.
    pub(crate) fn acknowledged(&mut self, cluster: &str, key: &str, revision: u64) -> Verdict {
        let Some(known) = self.clusters.get_mut(cluster) else { return Ok(()) };
        known.writes.insert(key.to_owned(), revision);
        if known.given_up.is_some() {
            return Ok(());
        }
        let other = self.revisions.insert((known.family.clone(), revision), key.to_owned());
        match other.filter(|other| other != key) {
            Some(other) => fail!(
                Unique,
                "{key} was written at revision {revision} in cluster {cluster}, and {other} has that revision already"
            ),
            None => Ok(()),
        }
    }

    /// A key may have been written again, so its revision is unknown.
    pub(crate) fn forget(&mut self, cluster: &str, key: &str) {
        if let Some(cluster) = self.clusters.get_mut(cluster) {
            cluster.writes.remove(key);
        }
    }

    /// A watch has reported these keys and revisions as all changes after the first revision, up to the last one.
    pub(crate) fn watched(
        &self,
        cluster: &str,
        span: RangeInclusive<u64>,
        changes: &[(String, u64)],
    ) -> Verdict {
        let Some(known) = self.clusters.get(cluster).filter(|known| known.given_up.is_none()) else {
            return Ok(());
        };
        let revisions = [*span.start()].into_iter().chain(changes.iter().map(|(_, revision)| *revision));
        if !revisions.is_sorted_by(|one, next| one < next) {
            fail!(Watches, "a watch after {} reports {changes:?}", span.start());
        }
        if let Some((key, _)) = changes.iter().find(|(key, _)| known.rejected.contains(key)) {
            fail!(Rejected, "the write of {key} was rejected, and a watch reports it");
        }
        let mut due =
            known.writes.iter().filter(|(_, revision)| span.contains(revision) && *revision != span.start());
        match due.find(|(key, revision)| !changes.contains(&((*key).clone(), **revision))) {
            Some((key, revision)) => {
                broken(Promise::Watches, format!("a watch of {span:?} lacks {key} at {revision}"))
            }
            None => Ok(()),
        }
    }

    /// A write was rejected: it must never appear.
    pub(crate) fn rejected(&mut self, cluster: &str, key: &str) {
        if let Some(cluster) = self.clusters.get_mut(cluster) {
            cluster.rejected.insert(key.to_owned());
        }
    }

    /// A node leads a term. Within a cluster, the id of a node is part of its vote, so a second one may take over in the same
    /// term.
    pub(crate) fn leads(&mut self, cluster: &str, term: u64, uid: &str) -> Verdict {
        let Some(known) = self.clusters.get(cluster).filter(|known| known.given_up.is_none()) else {
            return Ok(());
        };
        let leader = || (cluster.to_owned(), uid.to_owned());
        let (other_cluster, other) = self.leaders.entry((known.family.clone(), term)).or_insert_with(leader);
        if other_cluster == cluster {
            return Ok(());
        }
        fail!(
            Unique,
            "term {term} has two leaders: {other} in cluster {other_cluster}, and {uid} in cluster {cluster}"
        )
    }

    /// A node answered a linearizable read of everything.
    pub(crate) fn read(&mut self, cluster: &str, uid: &str, found: &Writes) -> Verdict {
        self.holds(uid, found);
        let Some(known) = self.clusters.get(cluster).filter(|known| known.given_up.is_none()) else {
            return Ok(());
        };
        let missing = known.writes.iter().find(|(key, revision)| found.get(*key) != Some(*revision));
        if let Some((key, revision)) = missing {
            let instead = match found.get(key) {
                Some(other) => format!("has revision {other}"),
                None => "is gone".to_owned(),
            };
            fail!(
                Kept,
                "{key}, acknowledged at revision {revision}, {instead} in a linearizable read of {uid}"
            );
        }
        if let Some(key) = known.rejected.iter().find(|key| found.contains_key(*key)) {
            fail!(Rejected, "the write of {key} was rejected, and {uid} has it");
        }
        Ok(())
    }

    /// A node has read everything, and repairs nothing any more. Returns whether it has repaired damage.
    pub(crate) fn caught_up(&mut self, uid: &str) -> bool {
        // Of a directory that was cloned, the other copy may return at any time, and lacks what this one has acknowledged.
        let is_whole =
            |directory: &&mut Directory| directory.rotten.is_none() && directory.older != Some(u64::MAX);
        let Some(directory) = self.directories.get_mut(uid).filter(is_whole) else {
            return false;
        };
        (directory.damage, directory.older) = (None, None);
        std::mem::take(&mut directory.heals)
    }

    /// The value of a key is damaged. The directory counts as damaged from now on, because its node may find that at any time.
    pub(crate) fn rots(&mut self, uid: &str, key: &str) {
        self.directories.entry(uid.to_owned()).or_default().rotten = Some(key.to_owned());
        self.damaged(uid, ROTTEN);
        self.heals(uid);
    }

    /// Whether a node has a damaged value and no other damage, and has always been the only voter.
    pub(crate) fn is_alone_with_rot(&self, uid: &str) -> bool {
        let directory = self.directory(uid);
        directory.damage.as_deref() == Some(ROTTEN) && directory.out.is_none() && self.voted.iter().eq([uid])
    }

    /// Whether a node may be the only voter of a restored or recovered cluster.
    pub(crate) fn is_restored_alone(&self, uid: &str) -> bool {
        let is_own = |other: &Uid| other == uid;
        let cluster = self
            .directory(uid)
            .cluster
            .and_then(|id| self.clusters.get(&id).filter(|cluster| cluster.family != id));
        cluster.is_some_and(|cluster| cluster.voters.iter().any(|voters| voters.can_elect(&is_own)))
    }

    /// A node showed what it has, maybe not everything.
    pub(crate) fn holds(&mut self, uid: &str, found: &Writes) {
        self.directories.entry(uid.to_owned()).or_default().holds = found.clone();
    }

    /// A node showed a state with this revision.
    pub(crate) fn has_reached(&mut self, uid: &str, revision: u64) {
        self.directories.entry(uid.to_owned()).or_default().revision = revision;
    }

    /// A directory lost something that its node had acknowledged.
    pub(crate) fn damaged(&mut self, uid: &str, why: &str) {
        let directory = self.directories.entry(uid.to_owned()).or_default();
        (directory.damage, directory.heals) = (Some(why.to_owned()), false);
        let directories = &self.directories;
        let is_whole = |uid: &Uid| directories.get(uid).is_none_or(|known| known.damage.is_none());
        for cluster in self.clusters.values_mut() {
            let lost = cluster
                .voters
                .iter()
                .any(|voters| voters.has(&uid.to_owned()) && !voters.can_elect(&is_whole));
            if lost && cluster.given_up.is_none() {
                cluster.given_up = Some(format!("no majority is undamaged: {why}"));
            }
        }
    }

    /// The node of a damaged directory can repair it.
    pub(crate) fn heals(&mut self, uid: &str) {
        self.directories.entry(uid.to_owned()).or_default().heals = true;
    }

    /// An older copy of a directory was put back. `version` is that of the copy.
    pub(crate) fn older(&mut self, uid: &str, version: u64, why: &str) {
        let directory = self.directories.entry(uid.to_owned()).or_default();
        (directory.older, directory.starts_as_copy) = (Some(version), 0);
        self.damaged(uid, why);
    }

    /// A node starts with this version of its directory. With `None`, it has ended by itself; a refused copy must stay refused.
    pub(crate) fn count_start(&mut self, uid: &str, version: Option<u64>) {
        self.starts.extend(version.map(|version| (uid.to_owned(), version)));
        if let Some(Directory { starts_as_copy: starts, .. }) = self.directories.get_mut(uid) {
            *starts = starts.saturating_add_signed(version.map_or(-1, |_| 1));
        }
    }

    /// The node of `uid` has met the other one, which runs on this version of its directory.
    pub(crate) fn met(&mut self, uid: &str, other: &str, version: u64) {
        let Some((witness, seen)) = self.directories.get(uid).zip(self.directories.get(other)) else {
            return;
        };
        // Only members remember each other, and a start of the copy itself does not show that it is one.
        if witness.cluster == seen.cluster && seen.older.is_none() {
            self.met.entry(uid.to_owned()).or_default().insert(other.to_owned(), version);
        }
    }

    /// These nodes run. Gives up clusters that go on with an older copy that none of them can recognize.
    pub(crate) fn runs(&mut self, running: &BTreeSet<Uid>) {
        for uid in running {
            let Some(Directory { older: Some(version), starts_as_copy, cluster: Some(cluster), .. }) =
                self.directories.get(uid)
            else {
                continue;
            };
            // A recovered directory keeps its id, in another cluster.
            let is_member = |other: &&Uid| {
                self.directories
                    .get(*other)
                    .is_none_or(|known| known.cluster.as_ref().is_none_or(|id| id == cluster))
            };
            let running: BTreeSet<&Uid> = running.iter().filter(is_member).collect();
            let has_met = |other: &Uid| {
                let later = |met| self.starts.range((uid.clone(), version + 1)..=(uid.clone(), met)).count();
                let met = self.met.get(other).and_then(|met| met.get(uid));
                met.is_some_and(|met| {
                    met > version && (self.lists_starts || later(*met).max(1) >= *starts_as_copy)
                })
            };
            let Some(cluster) = self.clusters.get_mut(cluster) else { continue };
            let is_needed = cluster.voters.iter().any(|voters| {
                let is_other = |other: &Uid| other != uid && running.contains(other);
                voters.can_elect(&|other| running.contains(other)) && !voters.can_elect(&is_other)
            });
            // The copy does not remember its own later starts.
            if is_needed && !running.iter().any(|other| *other != uid && has_met(other)) {
                cluster.may_have_forked = true;
                cluster
                    .given_up
                    .get_or_insert_with(|| format!("no member can know that {uid} is an older copy"));
            }
        }
    }

    /// A node left its cluster permanently.
    pub(crate) fn leaves(&mut self, uid: &str, why: &str) {
        self.directories.entry(uid.to_owned()).or_default().out.get_or_insert_with(|| why.to_owned());
    }

    /// Another node answers where this directory was, maybe one of another cluster.
    pub(crate) fn replaced(&mut self, uid: &str) {
        self.directories.entry(uid.to_owned()).or_default().is_replaced = true;
    }

    /// Why the node of this directory may stop, or refuse to start.
    pub(crate) fn may_stop(&self, uid: &str) -> Option<String> {
        let directory = self.directories.get(uid)?;
        let damage = directory.damage.clone().filter(|_| !directory.heals);
        let known = damage.or_else(|| directory.out.clone());
        known.or_else(|| {
            let cluster = self.clusters.get(directory.cluster.as_ref()?)?;
            if let Some(why) = &cluster.given_up {
                return Some(why.clone());
            }
            let is_gone = |uid: &Uid| {
                let known = self.directories.get(uid);
                known.is_some_and(|known| known.is_replaced || known.cluster != directory.cluster)
            };
            let left = cluster
                .voters
                .iter()
                .map(Quorum::voters)
                .any(|voters| voters.iter().filter(|uid| is_gone(uid)).count() > voters.len() / 2);
            left.then(|| "a majority of its cluster continued as another one".to_owned())
        })
    }

    /// Whether a directory has everything, and its node has no reason to stop.
    pub(crate) fn is_healthy(&self, uid: &str) -> bool {
        self.may_stop(uid).is_none() && self.directory(uid).damage.is_none()
    }

    /// The nodes that must serve clients, among those that run: all healthy voters of each cluster with a healthy majority.
    pub(crate) fn must_serve(&self, running: &BTreeSet<Uid>) -> BTreeSet<Uid> {
        self.supported(running).into_iter().filter(|uid| self.is_healthy(uid)).collect()
    }

    /// The nodes that must repair themselves, among those that run.
    pub(crate) fn must_heal(&self, running: &BTreeSet<Uid>) -> BTreeSet<Uid> {
        let heals = |uid: &Uid| self.directory(uid).heals && self.may_stop(uid).is_none();
        self.supported(running).into_iter().filter(heals).collect()
    }

    /// The running voters of each cluster with a healthy majority.
    pub(crate) fn supported(&self, running: &BTreeSet<Uid>) -> BTreeSet<Uid> {
        let mut supported = BTreeSet::new();
        for (id, cluster) in self.clusters.iter().filter(|(_, cluster)| cluster.given_up.is_none()) {
            let runs = |uid: &&Uid| {
                let known = self.directories.get(*uid);
                running.contains(*uid) && known.is_some_and(|known| known.cluster.as_ref() == Some(id))
            };
            let is_healthy = |uid: &Uid| runs(&uid) && self.is_healthy(uid);
            let has_leader = cluster.last_leader.as_ref().is_some_and(is_healthy);
            let has_quorum = |voters: &Quorum| {
                voters.can_elect(&is_healthy) || has_leader && voters.can_commit(&is_healthy)
            };
            if cluster.voters.iter().all(has_quorum) {
                // A node that is not in all sets may have been removed.
                let is_certain = |uid: &&Uid| cluster.voters.iter().all(|set| set.has(uid));
                supported.extend(
                    cluster.voters.iter().flat_map(Quorum::voters).filter(runs).filter(is_certain).cloned(),
                );
            }
        }
        supported
    }

    /// Number of clusters that were ever begun.
    pub(crate) fn clusters(&self) -> usize {
        self.clusters.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(uids: &[&str]) -> BTreeSet<Uid> {
        uids.iter().map(|uid| (*uid).to_owned()).collect()
    }

    fn quorums(sets: &[&[&str]]) -> BTreeSet<Quorum> {
        sets.iter().map(|voters| Quorum::majority(set(voters))).collect()
    }

    fn writes(keys: &[(&str, u64)]) -> Writes {
        keys.iter().map(|(key, revision)| ((*key).to_owned(), *revision)).collect()
    }

    /// Cluster `c` with these voters, and the write `k` at revision 5.
    fn model(voters: &[&str]) -> Model {
        let mut model = Model::default();
        model.begins("c", voters[0], None);
        model.votes("c", quorums(&[voters]), false);
        for uid in voters {
            model.belongs(uid, "c").unwrap();
        }
        model.acknowledged("c", "k", 5).unwrap();
        model
    }

    fn promise(verdict: Verdict) -> Option<Promise> {
        verdict.err().map(|violation| violation.0)
    }

    #[test]
    fn an_acknowledged_write_stays_while_a_majority_is_undamaged() {
        let mut model = model(&["a", "b", "c"]);
        model.damaged("a", "its log is gone");
        assert_eq!(promise(model.read("c", "a", &writes(&[]))), Some(Promise::Kept));
        assert_eq!(promise(model.read("c", "b", &writes(&[("k", 6)]))), Some(Promise::Kept));
        assert_eq!(model.read("c", "b", &writes(&[("k", 5), ("other", 7)])), Ok(()));
        model.damaged("b", "its log is gone");
        assert_eq!(model.read("c", "a", &writes(&[])), Ok(()), "nothing is promised any more");
    }

    #[test]
    fn a_directory_that_has_caught_up_is_undamaged() {
        let mut model = model(&["a", "b", "c"]);
        model.damaged("a", "an older copy");
        assert!(model.may_stop("a").is_some());
        model.caught_up("a");
        assert_eq!(model.may_stop("a"), None);
        model.damaged("b", "an older copy");
        assert_eq!(promise(model.read("c", "c", &writes(&[]))), Some(Promise::Kept));
    }

    #[test]
    fn a_node_that_lost_a_folder_repairs_itself_with_the_help_of_a_majority() {
        let mut model = model(&["a", "b", "c"]);
        model.damaged("a", "its log is gone");
        assert_eq!(model.must_heal(&set(&["a", "b", "c"])), set(&[]), "the disk may come back");
        model.heals("a");
        assert_eq!(model.may_stop("a"), None);
        assert_eq!(model.must_heal(&set(&["a", "b"])), set(&[]), "b alone elects no leader");
        assert_eq!(model.must_heal(&set(&["a", "b", "c"])), set(&["a"]));
        assert_eq!(model.must_serve(&set(&["a", "b", "c"])), set(&["b", "c"]));
        model.caught_up("a");
        assert_eq!(model.must_serve(&set(&["a", "b"])), set(&["a", "b"]));
    }

    #[test]
    fn an_older_copy_is_recognized_by_members_that_have_met_a_later_start() {
        for (witness, starts, is_promised) in
            [("b", 1, true), ("b", 2, false), ("c", 1, false), ("a", 1, false)]
        {
            let mut model = model(&["a", "b", "c"]);
            model.met(witness, "a", 2);
            model.older("a", 1, "an older copy");
            (3..).take(starts).for_each(|version| model.count_start("a", Some(version)));
            model.runs(&set(&["a"]));
            model.runs(&set(&["a", "b"]));
            assert_eq!(model.read("c", "b", &writes(&[])).is_err(), is_promised, "{witness}");
        }
    }

    #[test]
    fn a_change_of_the_voters_needs_both_majorities() {
        let mut model = model(&["a", "b", "c"]);
        model.votes("c", quorums(&[&["a", "b", "c"], &["a", "b", "c", "d"]]), false);
        model.belongs("d", "c").unwrap();
        assert_eq!(model.must_serve(&set(&["a", "b"])), set(&[]));
        assert_eq!(model.must_serve(&set(&["a", "b", "d"])), set(&["a", "b"]), "d may not vote yet");
    }

    #[test]
    fn a_leader_that_dies_while_it_adds_the_third_voter_may_be_needed() {
        let mut model = model(&["a", "b"]);
        model.belongs("c", "c").unwrap();
        let three = quorums(&[&["a", "b", "c"]]);
        model.votes("c", three.clone(), true);
        assert_eq!(model.must_serve(&set(&["b", "c"])), set(&[]));
        model.votes("c", three, false);
        assert_eq!(model.must_serve(&set(&["b", "c"])), set(&["b", "c"]));
    }

    #[test]
    fn only_a_healthy_majority_must_serve() {
        let mut model = model(&["a", "b", "c"]);
        assert_eq!(model.must_serve(&set(&["a", "b"])), set(&["a", "b"]));
        assert_eq!(model.must_serve(&set(&["a"])), set(&[]));
        model.leaves("b", "removed");
        assert_eq!(model.must_serve(&set(&["a", "b"])), set(&[]));
        assert_eq!(model.must_serve(&set(&["a", "b", "c"])), set(&["a", "c"]));
    }

    #[test]
    fn clusters_that_continue_one_another_share_no_revision_and_no_term() {
        let mut model = model(&["a"]);
        for id in ["x", "y"] {
            model.begins(id, id, Some(("c", writes(&[("k", 5)]))));
        }
        model.acknowledged("x", "alice", 100).unwrap();
        assert_eq!(promise(model.acknowledged("y", "bob", 100)), Some(Promise::Unique));
        model.leads("x", 7, "x").unwrap();
        assert_eq!(promise(model.leads("y", 7, "y")), Some(Promise::Unique));
        assert_eq!(promise(model.read("y", "y", &writes(&[("bob", 100)]))), Some(Promise::Kept));
        model.begins("other", "o", None);
        assert_eq!(model.acknowledged("other", "first", 5), Ok(()), "its clients are others");
    }

    #[test]
    fn a_leader_that_cannot_be_replaced_goes_on() {
        let mut model = model(&["a", "b", "c", "d"]);
        let uids = (1..).zip(set(&["a", "b", "c", "d"])).collect();
        model.votes("c", Quorum::parse("2 of (1, 2, 3, 4)", &uids).into_iter().collect(), false);
        let (leader, half) = ("a".to_owned(), set(&["a", "b"]));
        model.follow("c", &leader, &set(&["a", "b", "c"]));
        assert_eq!(model.must_serve(&half), set(&[]), "c may have begun an election");
        model.follow("c", &leader, &half);
        assert_eq!(model.must_serve(&half), half);
        assert_eq!(model.must_serve(&set(&["b", "c"])), set(&[]));
    }

    #[test]
    fn a_learner_votes_only_after_a_promotion() {
        let mut model = model(&["a"]);
        model.learns("b");
        assert_eq!(promise(model.shows_voters(&set(&["a", "b"]))), Some(Promise::Learns));
        model.may_vote("b");
        assert_eq!(model.shows_voters(&set(&["a", "b"])), Ok(()));
    }

    #[test]
    fn a_watch_reports_each_write_once() {
        let model = model(&["a"]);
        let watched = |span, revisions: &[u64]| {
            let changes: Vec<_> = revisions.iter().map(|revision| ("k".to_owned(), *revision)).collect();
            promise(model.watched("c", span, &changes))
        };
        assert_eq!([watched(3..=9, &[5]), watched(5..=9, &[]), watched(3..=4, &[])], [None; 3]);
        assert_eq!(
            [watched(3..=5, &[]), watched(3..=9, &[5, 5]), watched(5..=9, &[5])],
            [Some(Promise::Watches); 3]
        );
    }

    #[test]
    fn a_rejected_write_never_appears() {
        let mut model = model(&["a"]);
        model.rejected("c", "no");
        assert_eq!(promise(model.read("c", "a", &writes(&[("k", 5), ("no", 6)]))), Some(Promise::Rejected));
    }

    #[test]
    fn a_node_stops_only_with_a_reason() {
        let mut model = model(&["a", "b", "c"]);
        assert_eq!(model.may_stop("a"), None);
        model.replaced("b");
        assert_eq!(model.may_stop("a"), None, "one member may have moved");
        model.replaced("c");
        assert!(model.may_stop("a").is_some_and(|why| why.contains("majority")));
        assert_eq!(promise(model.belongs("a", "unheard of")), Some(Promise::Unique));
    }
}
