//! Stores the latest incarnation of each other member, to detect one that runs on an older copy of its data directory.
//!
//! The incarnation counts the starts of a member (`identity.rs`). Suppose the disk of B is copied after start 4. In start 5, B votes and
//! acknowledges entries. Then an operator restores the copy. B has its old uid, but could vote again in the same term, or elect a leader
//! that lacks those entries. It presents incarnation 5 a second time, with another random process id, so the handshake refuses it, as it
//! does any lower number. If the others knew the numbers only in memory, they would accept such a copy after they were restarted too.
//!
//! Followers exchange no messages of the protocol, and yet one of them may have to recognize the copy of another. So each node
//! connects to all members when it starts. A copy is accepted only if no running member has seen a later start: they were all
//! down, or cut off, while it ran. If a majority has gone on with such a copy, members that come later accept it too, and log
//! an error. A copy that was made since the latest start presents itself as the next one, and cannot be recognized at all.
//!
//! A service manager may restart the copy without contact to any member, until it presents incarnation 7. So a node also lists its own
//! starts, until a majority of the voters has accepted one, and presents that list. The others then see that its start 5 is not the one
//! that they have met. Only such a contradiction counts. A start may be missing from the list after a crash, on a full disk, or because
//! 0.1.3 has made it, and that never causes a refusal.
//!
//! Both files have a line for each start: the uid of its data directory, the number of the start, and the random id of the
//! process. A checksum of these lines follows. Later versions may add fields at the end of a line.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use quorate::rt::nonpoison::RwLock;
use quorate_grpc::NodeStart;
use quorate_host::Host;

use crate::api::member::Uid;
use crate::atomic_files::{
    read_text, remove_file, replace_file, replace_file_in_place, with_checksum, without_checksum,
};

const FILE: &str = "starts";
const FILE_NEW: &str = "starts.new";
const OWN_FILE: &str = "own-starts";
/// Maximum length of the list of own starts. A full list keeps its first starts, because the original of a copy has used those numbers.
const OWN_STARTS_MAX: usize = 256;
const HEAD: &str = "quorate starts 1\n";

/// The latest start of each other member that this node has seen.
#[derive(Debug)]
pub(crate) struct Incarnations {
    dir: PathBuf,
    latest: RwLock<BTreeMap<Uid, NodeStart>>,
    /// The term in which this node started.
    first_term: OnceLock<u64>,
}

impl Incarnations {
    /// Reads the file of a data directory. Blocks.
    ///
    /// If it is damaged, the node starts all the same, because the file only protects from the mistakes of others.
    pub(crate) fn open(dir: &Path) -> Self {
        let latest = [FILE, FILE_NEW].into_iter().find_map(|name| match read_text(&dir.join(name)) {
            Ok(text) => decode(&text).or_else(|| {
                let file = dir.join(name).display().to_string();
                tracing::warn!(
                    file,
                    "the starts of other members cannot be read; using the copy, if it is intact"
                );
                None
            }),
            Err(_) => None,
        });
        let latest = RwLock::new(latest.unwrap_or_default());
        Self { dir: dir.to_owned(), latest, first_term: OnceLock::new() }
    }

    /// Records the term in which this node starts.
    pub(crate) fn begin(&self, term: u64) {
        // Only the first call counts.
        let _ = self.first_term.set(term);
    }

    pub(crate) fn first_term(&self) -> Option<u64> {
        self.first_term.get().copied()
    }

    /// The latest start with this data directory.
    pub(crate) fn latest(&self, uid: Uid) -> Option<NodeStart> {
        self.latest.read().get(&uid).copied()
    }

    /// Whether a start takes the place of the one that is stored. It always does if it `is_established`: the cluster has continued with it.
    pub(crate) fn is_newer(&self, uid: Uid, start: NodeStart, is_established: bool) -> bool {
        self.latest(uid).is_none_or(|latest| {
            latest != start && (is_established || latest.incarnation < start.incarnation)
        })
    }

    /// Stores a start if it [is newer](Self::is_newer), and forgets all data directories that are not of `members`. Blocks.
    /// The caller makes sure that one call runs at a time.
    pub(crate) fn note(
        &self,
        uid: Uid,
        start: NodeStart,
        is_established: bool,
        members: &BTreeSet<Uid>,
    ) -> io::Result<()> {
        if !self.is_newer(uid, start, is_established) {
            return Ok(());
        }
        let mut latest = self.latest.read().clone();
        latest.retain(|uid, _| members.contains(uid));
        latest.insert(uid, start);
        let text = encode(latest.clone());
        replace_file_in_place(&self.dir, FILE, text.as_bytes())?;
        *self.latest.write() = latest;
        Ok(())
    }
}

/// Adds a start to the list of own starts, and returns the list. Blocks.
///
/// The identity must have stored the number before. Otherwise the list could name a start that the identity does not know after a crash.
pub(crate) fn add_own_start(dir: &Path, uid: Uid, incarnation: u64) -> Vec<NodeStart> {
    let mut starts: Vec<_> =
        read_text(&dir.join(OWN_FILE)).ok().and_then(|text| decode(&text)).unwrap_or_default();
    starts.retain(|(owner, start)| *owner == uid && start.incarnation < incarnation);
    starts.push((uid, NodeStart { incarnation, boot: Host::default().random_id() }));
    starts.truncate(OWN_STARTS_MAX);
    if let Err(error) = replace_file(dir, OWN_FILE, encode(starts.clone()).as_bytes()) {
        tracing::debug!(%error, "cannot add this start to the list of own starts");
    }
    starts.into_iter().map(|(_, start)| start).collect()
}

/// Empties the list of own starts. Blocks.
pub(crate) fn forget_own_starts(dir: &Path) -> io::Result<()> {
    remove_file(&dir.join(OWN_FILE))
}

fn encode(starts: impl IntoIterator<Item = (Uid, NodeStart)>) -> String {
    let mut text = HEAD.to_owned();
    for (uid, NodeStart { incarnation, boot }) in starts {
        // Writing to a string cannot fail.
        let _ = writeln!(text, "{uid} {incarnation} {boot:032x}");
    }
    with_checksum(&text)
}

/// Returns `None` if the text is damaged, or of a later format.
fn decode<T: FromIterator<(Uid, NodeStart)>>(text: &str) -> Option<T> {
    let member = |line: &str| {
        let mut fields = line.split(' ');
        let (uid, incarnation, boot) = (fields.next()?, fields.next()?, fields.next()?);
        let boot = u128::from_str_radix(boot, 16).ok()?;
        Some((uid.parse().ok()?, NodeStart { incarnation: incarnation.parse().ok()?, boot }))
    };
    without_checksum(text)?.strip_prefix(HEAD)?.lines().map(member).collect()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn start(incarnation: u64) -> NodeStart {
        NodeStart { incarnation, boot: 0xb0 + u128::from(incarnation) }
    }

    #[test]
    fn the_latest_start_of_each_member_stays() {
        let dir = tempfile::tempdir().unwrap();
        let members = BTreeSet::from([Uid(1), Uid(2)]);
        let starts = Incarnations::open(dir.path());
        for (uid, incarnation) in [(1, 3), (2, 7), (1, 4), (2, 6)] {
            starts.note(Uid(uid), start(incarnation), false, &members).unwrap();
        }
        let known = |starts: &Incarnations| [1, 2].map(|uid| starts.latest(Uid(uid)));
        assert_eq!(known(&Incarnations::open(dir.path())), [Some(start(4)), Some(start(7))]);
        // Another process with the same number runs on a copy, and does not replace the first.
        starts.note(Uid(1), NodeStart { boot: 1, ..start(4) }, false, &members).unwrap();
        assert_eq!(known(&starts), [Some(start(4)), Some(start(7))]);
        // The others have gone on with a copy.
        starts.note(Uid(1), start(2), true, &members).unwrap();
        assert_eq!(known(&starts), [Some(start(2)), Some(start(7))]);
        // Node 1 was removed.
        starts.note(Uid(2), start(8), false, &[Uid(2)].into()).unwrap();
        assert_eq!(known(&Incarnations::open(dir.path())), [None, Some(start(8))]);
    }

    #[test]
    fn a_damaged_file_is_replaced_by_its_copy_and_never_believed() {
        let dir = tempfile::tempdir().unwrap();
        Incarnations::open(dir.path()).note(Uid(1), start(3), false, &[Uid(1)].into()).unwrap();
        let text = fs::read_to_string(dir.path().join(FILE)).unwrap();
        let decode = decode::<Vec<_>>;
        assert_eq!(decode(&text), Some([(Uid(1), start(3))].into()));
        for at in 0..text.len() {
            let mut flipped = text.clone().into_bytes();
            flipped[at] ^= 1;
            assert_eq!(String::from_utf8(flipped).ok().and_then(|text| decode(&text)), None, "flip at {at}");
            assert_eq!(decode(&text[..at]), None, "cut at {at}");
        }
        fs::write(dir.path().join(FILE), "").unwrap();
        assert_eq!(Incarnations::open(dir.path()).latest(Uid(1)), Some(start(3)));
    }
}
