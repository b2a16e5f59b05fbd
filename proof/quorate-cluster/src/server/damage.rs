//! What happens to directories: parts are lost and come back, copies are taken and put back.

use std::path::PathBuf;

use crate::promise::{Promise, Trouble, broken};
use crate::server::clients::value_of;
use crate::server::http::Response;
use crate::server::world::{ANSWER_MAX, Disk, Kept, World};

/// Maximum size of a file in which a value is looked for.
const SEARCHED_BYTES_MAX: u64 = 20 << 20;

/// A part of a data directory that can be lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    Log,
    /// The files of the log; its folder stays.
    LogFiles,
    Snapshots,
    State,
    /// The files of a state on disk; its folder stays.
    StateFiles,
    All,
}

impl Part {
    /// The path in the data directory.
    fn path(self) -> &'static str {
        match self {
            Self::Log | Self::LogFiles => "log",
            Self::Snapshots => "snapshots",
            Self::State | Self::StateFiles => "state",
            Self::All => "",
        }
    }
}

impl World {
    /// Ends the process of a machine at once.
    pub(crate) fn kill(&mut self, number: u8) {
        self.machine(number).kill();
        self.disk(number).unproven = None;
    }

    /// Removes a part of a directory, and keeps it aside. Returns false if it is not there.
    pub(crate) fn lose(&mut self, number: u8, part: Part) -> Result<bool, Trouble> {
        let from = self.machine(number).data().join(part.path());
        if !self.backend.exists(&from) {
            return Ok(false);
        }
        self.kill(number);
        self.open_up(number)?;
        let place = self.aside(number, "lost");
        self.backend.rename(&from, &place)?;
        if matches!(part, Part::LogFiles | Part::StateFiles) {
            self.backend.create_folder(&from)?;
        }
        let state = self.disk(number).clone();
        let uid = state.uid.clone().unwrap_or_default();
        let directory = self.model.directory(&uid);
        let id = self.machine(number).id;
        self.lost.insert(number, Kept { part: part.path(), place, id, state, directory });
        if part == Part::All {
            // The machine starts the same service again, with an empty disk. It may join another cluster.
            self.model.replaced(&uid);
            let joins = self.setup.is_by_machine;
            let excuse = (!joins).then(|| "its id belongs to another directory".to_owned());
            *self.disk(number) = Disk { excuse, joins, ..Disk::default() };
        } else {
            let can_heal = part != Part::LogFiles && self.can_heal(number, part);
            let holders =
                self.other_voters(number).iter().filter(|voter| !voter.contains("log-only")).count();
            self.disk(number).has_only_state = holders == 0 && part.path() == "state";
            self.model.damaged(&uid, &format!("{} is missing on machine {number}", part.path()));
            if can_heal {
                self.model.heals(&uid);
            }
        }
        Ok(true)
    }

    /// Writes a value that no other act reads, and changes a byte of it in the state on disk of a running node.
    pub(crate) fn rot(&mut self, number: u8) -> Result<bool, Trouble> {
        let (disk, key) = (self.disk(number).clone(), format!("r{}", self.next()));
        let Some(uid) =
            disk.uid.filter(|uid| self.serving().contains(uid) && disk.is_on_disk && !disk.is_log_only)
        else {
            return Ok(false);
        };
        let (value, path) = (value_of(&key), format!("/v1/kv/{key}"));
        let is_stored = self
            .send(number, ("PUT", &path, &value), "", ANSWER_MAX)
            .is_ok_and(|answer| answer.status == 200)
            && self.get(number, &path).is_ok_and(|answer| answer.status == 200)
            && self.post(number, "/v1/admin/snapshot", "{}");
        // Large states take too long to search.
        let files = self.machine(number).state_files().into_iter();
        for (file, _) in files.filter(|(_, size)| is_stored && *size < SEARCHED_BYTES_MAX) {
            // The node may delete the file at any moment.
            let bytes = self.backend.read(&file).unwrap_or_default();
            let found = bytes.windows(value.len()).position(|part| part == value.as_bytes());
            if found
                .is_some_and(|at| self.backend.overwrite(&file, (at + value.len() / 2) as u64, b"!").is_ok())
            {
                self.model.rots(&uid, &key);
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// A client reads the damaged value of a machine, which must not be wrong, and writes it again.
    pub(crate) fn touch(&mut self, number: u8) -> Result<bool, Trouble> {
        let uid = self.uid(number);
        let Some(key) = self.model.directory(&uid).rotten else { return Ok(false) };
        self.read_rotten(number, &key)?;
        Ok(self.send(number, ("PUT", &format!("/v1/kv/{key}"), &value_of(&key)), "", ANSWER_MAX).is_ok())
    }

    /// Returns whether a machine has the right value of a key that was damaged.
    pub(crate) fn read_rotten(&mut self, number: u8, key: &str) -> Result<bool, Trouble> {
        match self.get(number, &format!("/v1/kv/{key}?stale=true")) {
            Ok(Response { status: 200, text, .. }) if text != value_of(key) => {
                broken(Promise::Kept, format!("machine {number} returns a damaged value of {key}"))
            }
            answer => Ok(answer.is_ok_and(|answer| answer.status == 200)),
        }
    }

    /// Whether a node repairs itself if a folder is removed: it knows other voters and its last vote.
    fn can_heal(&mut self, number: u8, part: Part) -> bool {
        let data = self.machine(number).data();
        let uid = self.uid(number);
        let before = self.model.directory(&uid);
        // A log-only voter has no state to give.
        let has_others =
            self.other_voters(number).iter().any(|voter| part == Part::Log || !voter.contains("log-only"));
        has_others && self.backend.exists(&data.join("vote")) && (before.damage.is_none() || before.heals)
    }

    /// The other voters that a directory lists.
    fn other_voters(&mut self, number: u8) -> Vec<String> {
        let file = self.machine(number).data().join("voters");
        String::from_utf8_lossy(&self.backend.read(&file).unwrap_or_default())
            .lines()
            .map(str::to_owned)
            .collect()
    }

    /// Puts back what was lost last.
    pub(crate) fn put_back(&mut self, number: u8) -> Result<bool, Trouble> {
        let Some(lost) = self.lost.remove(&number) else { return Ok(false) };
        self.kill(number);
        self.open_up(number)?;
        let to = self.machine(number).data().join(lost.part);
        self.backend.remove(&to)?;
        if let Some(parent) = to.parent() {
            self.backend.create_folder(parent)?;
        }
        self.backend.rename(&lost.place, &to)?;
        self.came_back(number, lost);
        Ok(true)
    }

    /// Copies the directory of a machine that is down.
    pub(crate) fn copy(&mut self, number: u8) -> Result<bool, Trouble> {
        let data = self.machine(number).data();
        if self.machine(number).runs() || !self.backend.exists(&data) {
            return Ok(false);
        }
        self.open_up(number)?;
        let place = self.aside(number, "copy");
        self.backend.copy(&data, &place)?;
        let state = self.disk(number).clone();
        let directory = self.model.directory(state.uid.as_deref().unwrap_or_default());
        let id = self.machine(number).id;
        self.copies.insert(number, Kept { part: "", place, id, state, directory });
        Ok(true)
    }

    /// Replaces the directory of a machine by the copy.
    pub(crate) fn put_back_copy(&mut self, number: u8) -> Result<bool, Trouble> {
        let Some(kept) = self.copies.get(&number).cloned() else { return Ok(false) };
        self.kill(number);
        self.open_up(number)?;
        let data = self.machine(number).data();
        self.backend.copy(&kept.place, &data)?;
        self.came_back(number, kept);
        Ok(true)
    }

    /// A directory, or a part of one, is as it was when it was put aside.
    fn came_back(&mut self, number: u8, kept: Kept) {
        let Kept { part, id, state, directory, .. } = kept;
        let version = state.version;
        self.disk(number).has_only_state = false;
        let uid = state.uid.clone().unwrap_or_default();
        let is_same = if part.is_empty() {
            self.latest.get(&uid) == Some(&state.version)
        } else {
            self.disk(number).version == state.version && self.disk(number).uid == state.uid
        };
        if part.is_empty() {
            self.machine(number).id = id;
            *self.disk(number) = state;
            if self.setup.is_by_machine {
                // It takes its place back from the node that its machine has started in between.
                self.disk(number).is_added = self.model.clusters() == 1;
                self.model.may_vote(&uid);
            }
        }
        if is_same {
            let now = self.model.directory(&uid);
            // What others have seen in the meantime is still true.
            self.model.set_directory(
                &uid,
                crate::server::model::Directory { out: now.out, is_replaced: now.is_replaced, ..directory },
            );
        } else {
            if part.is_empty() {
                self.model.set_directory(&uid, directory);
            }
            self.model.older(&uid, version, &format!("an older copy was put back on machine {number}"));
        }
    }

    /// Moves the whole directory of a machine aside, for a new node in its place. The old one may come back.
    pub(crate) fn clear(&mut self, number: u8) -> Result<(), Trouble> {
        self.kill(number);
        self.open_up(number)?;
        self.lose(number, Part::All)?;
        *self.disk(number) = Disk::default();
        Ok(())
    }

    /// A new place in the folder of a machine.
    fn aside(&mut self, number: u8, name: &str) -> PathBuf {
        let name = format!("{name}-{}", self.next());
        self.machine(number).volume().join(name)
    }
}
