//! Saves superseded replicas: those that left the catalog while their node was no member. Such a node is called *returning*.
//!
//! A recovery asks only members for their logs. A survivor that rejoins after it, or a disk that returns after it under a new id, may
//! hold acknowledged commands that the recovered group lacks, or the only copy of a group that was abandoned. A recovered catalog may also
//! lack the entry that has placed a replica. Two histories cannot be merged. So such a node writes these superseded replicas to a file
//! before it deletes them, and the operator chooses. It skips one that is empty, or whose generation of the group still has a quorum or a
//! log that is at least as new.
//!
//! For example, A and B of the voters {A, B, C} commit a command. Both fail, the operator removes them, and recovers the group from C,
//! which lacks the command. Then the disk of B returns. Its replica is not in the catalog, so the normal rule would delete the last copy of
//! an acknowledged command, without any report.
//!
//! The data directory is [marked](join_file::is_returning) while one of them is neither saved nor known to be dispensable. So after a
//! crash, the node begins again.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join;
use futures_util::{StreamExt as _, stream};
use quorate::rt::nonpoison::Mutex;
use quorate_host::fs;
use tokio::time::{Instant, sleep};

use super::rebuild::{LogEnd, StoredReplica};
use super::survivors::Recovery;
use crate::api::alarm::AlarmKind;
use crate::api::error::{GROUPS_NAMED_MAX, Groups};
use crate::fleet::client::timed::{TimedClient, WeakClient};
use crate::fleet::model::catalog::CatalogCommand;
use crate::fleet::model::entry::{Key, Label, LogId};
use crate::fleet::model::error::GroupError;
use crate::fleet::model::types::{GroupId, Placement};
use crate::fleet::operations::backup_writer::{
    BackupWriter, SavedGroup, SavedReplica, blocking, file_header, store,
};
use crate::fleet::operations::queries::SilentNodes;
use crate::fleet::runtime::driver::DriverRequest;
use crate::fleet::runtime::driver::superseded::Superseded;
use crate::storage::backup_file::{BackupError, BackupFile};
use crate::storage::backup_location::open_file;
use crate::storage::group_backup_file::{BackupHeader, BackupRecord, BackupTrailer, Decoder};
use crate::storage::join_file;
use crate::util::backoff::Backoff;
use crate::util::show::quoted;

/// The name of a file has a number between these.
const FILE_PREFIX: &str = "superseded-";
const FILE_SUFFIX: &str = ".backup";

/// Interval between the checks whether the operator has removed the files.
const INTERVAL: Duration = Duration::from_secs(5);
/// Pauses between the attempts to write a file. Each builds the states again.
const BACKOFF: Backoff = Backoff::new(INTERVAL, Duration::from_secs(300));

/// Maximum groups that are asked at once whether they run, and the wait for each in election timeouts.
const PROBES_IN_FLIGHT_MAX: usize = 64;
const PROBE_TIMEOUTS: u32 = 4;

/// A superseded replica with a state.
struct Savable {
    key: Key,
    generation: u64,
    log: LogEnd,
    /// Further replicas of the same group on this node, each with its last entry.
    older: Vec<(Key, Option<LogId>)>,
}

/// What an attempt has found out about the superseded replicas.
#[derive(Default)]
struct Triage {
    /// The newest one of each group.
    savable: BTreeMap<GroupId, Savable>,
    /// Replicas that are saved, or that have a newer copy elsewhere.
    deletable: Vec<Key>,
    /// Those that are saved up to an entry that cannot be read or applied, with their groups. A further attempt would get no more.
    truncated: BTreeMap<Key, GroupId>,
    /// Why each of the others is kept.
    causes: Vec<String>,
}

/// Saves the superseded replicas if the node is returning. Raises an alarm while one is kept, or the data directory has
/// a file of them.
pub(crate) struct SupersededTask {
    client: WeakClient,
    dir: PathBuf,
    /// The text of the alarm, while it is raised.
    alarm: Arc<Mutex<Option<String>>>,
    is_returning: bool,
    next_attempt: Instant,
    backoff: Backoff,
    /// The text for the alarm if the last attempt has left a replica.
    unsaved: Option<String>,
    /// The [truncated](Triage::truncated) replicas of all attempts.
    truncated: BTreeMap<Key, GroupId>,
    saved: Option<SavedFile>,
}

/// A file of superseded replicas, and the text for its alarm.
#[derive(Clone)]
struct SavedFile {
    file: PathBuf,
    text: String,
}

impl SupersededTask {
    pub(crate) fn spawn(client: &TimedClient, dir: PathBuf) {
        let task = Self {
            client: client.downgrade(),
            dir,
            alarm: Arc::default(),
            is_returning: client.setup.is_returning,
            next_attempt: Instant::now(),
            backoff: BACKOFF,
            unsaved: None,
            truncated: BTreeMap::new(),
            saved: None,
        };
        let alarm = task.alarm.clone();
        client.node.raise_while(AlarmKind::IllGroups, move || alarm.lock().clone());
        client.inner().local.lifecycle().spawn(task.run());
    }

    async fn run(mut self) {
        while let Some(client) = self.client.upgrade() {
            let is_due = self.is_returning && Instant::now() >= self.next_attempt;
            let pause = if is_due { self.attempt(&client).await } else { INTERVAL };
            drop(client);

            let has_read_dir = find_file(self.dir.clone(), &mut self.saved).await.is_ok();
            self.update_alarm();
            if has_read_dir && self.saved.is_none() && !self.is_returning {
                return;
            }
            sleep(pause).await;
        }
    }

    /// Tries to save all superseded replicas. Returns the pause until the next round.
    async fn attempt(&mut self, client: &TimedClient) -> Duration {
        let replicas = SupersededReplicas::new(client);
        let Some(head) = replicas.header_after_barrier().await else {
            return client.setup.options.heartbeat_interval;
        };

        let ended = replicas.end_return(&self.dir, head, &mut self.truncated).await;
        self.unsaved = ended.err().map(|cause| unsaved_text(&self.dir, &cause));
        self.is_returning = self.unsaved.is_some();
        self.next_attempt = Instant::now() + self.backoff.advance();
        INTERVAL
    }

    fn update_alarm(&self) {
        let texts = self.unsaved.iter().chain(self.saved.iter().map(|saved| &saved.text)).cloned();
        *self.alarm.lock() = texts.reduce(|one, two| format!("{one}. Also, {two}"));
    }
}

/// Decides which superseded replicas of this node are dispensable, and writes the others to a file.
pub(crate) struct SupersededReplicas {
    client: TimedClient,
    recovery: Recovery,
}

impl SupersededReplicas {
    pub(crate) fn new(client: &TimedClient) -> Self {
        Self { client: client.clone(), recovery: Recovery::new(client) }
    }

    /// Brings the catalog up to date, and returns the first record of a file.
    async fn header_after_barrier(&self) -> Option<BackupHeader> {
        self.client.read_catalog().await.ok()?;
        self.pass_barrier().await.ok()?;
        file_header(&self.client, true).await.ok()
    }

    /// Waits until this node's catalog has all recoveries that did not see its return.
    ///
    /// A read is not enough: the leader may have accepted a recovery just before it saw this node's join, and ordered it after that.
    pub(crate) async fn pass_barrier(&self) -> Result<(), GroupError> {
        self.client.change_catalog(&CatalogCommand::BARRIER).await.map(drop)
    }

    /// Saves and deletes as many superseded replicas as possible. Fails if one is left.
    async fn end_return(
        &self,
        dir: &Path,
        head: BackupHeader,
        truncated: &mut BTreeMap<Key, GroupId>,
    ) -> Result<(), String> {
        self.end_keeping().await;
        let replicas = self.client.ask(DriverRequest::Superseded).await.map_err(|error| error.to_string())?;
        let replicas = replicas.into_iter().filter(|replica| !truncated.contains_key(&replica.key));
        let mut triage = self.triage(replicas.collect()).await;
        if !triage.savable.is_empty()
            && let Err(error) = self.write_file(dir, head, &mut triage).await
        {
            // A file without any group is refused as damaged. Then each group has a cause of its own.
            let at = if matches!(error, BackupError::Damaged { .. }) { triage.causes.len() } else { 0 };
            triage.causes.insert(at, error.to_string());
        }

        // If the driver has ended, the next start deletes them.
        drop(self.client.requests.send(DriverRequest::DeleteSuperseded(triage.deletable)).await);
        truncated.append(&mut triage.truncated);
        let partly =
            |group| format!("group {group} is saved only up to an entry that cannot be read or applied");
        if let Some(cause) = triage.causes.into_iter().chain(truncated.values().map(partly)).next() {
            return Err(cause);
        }

        let dir = dir.to_owned();
        let ended = blocking(move || {
            join_file::end_return(&dir).map_err(|error| BackupError::io("write", &dir, &error))
        });
        ended.await.map_err(|error| error.to_string())
    }

    /// Tells the driver that no further replica is superseded. This node's catalog must be up to date.
    pub(crate) async fn end_keeping(&self) {
        self.client.confirm_catalog().await;
        // If the driver has ended, the caller's next request fails.
        drop(self.client.requests.send(DriverRequest::EndKeeping).await);
    }

    async fn triage(&self, replicas: Vec<Superseded>) -> Triage {
        let probe = |replica: Superseded| async move { (replica, self.runs_elsewhere(replica).await) };
        let probed: Vec<_> = stream::iter(replicas).map(probe).buffered(PROBES_IN_FLIGHT_MAX).collect().await;

        let mut triage = Triage::default();
        let backoff = &SilentNodes::default();
        for (Superseded { key, group }, runs_elsewhere) in probed {
            if runs_elsewhere {
                triage.deletable.push(key);
                continue;
            }
            let Some((group, generation)) = group else {
                triage.causes.push(format!("the replica {key} has lost the record that names its group"));
                continue;
            };
            let stored = self.stopped_replica(group, key);
            let log = match self.client.on_blocking_thread(group, move || stored.log_end()).await {
                Ok(log) => log,
                Err(error) => {
                    triage.causes.push(error.to_string());
                    continue;
                }
            };

            // A group that has moved away, and has lost its quorum since, is recovered from the newest replica in its plan.
            let is_covered = match self.client.plan_of(group, generation) {
                Some(plan) if log.stored_last.is_some() => {
                    self.recovery.is_covered(group, &plan, log.stored_last, backoff).await
                }
                _ => false,
            };
            if is_covered || log.last.is_none() && log.stored_end == 0 {
                triage.deletable.push(key);
            } else if log.last.is_some() {
                triage.add(group, Savable { key, generation, log, older: Vec::new() });
            } else {
                triage.causes.push(format!("group {group}: its snapshot or its first entry is damaged"));
            }
        }
        triage
    }

    /// Whether the same generation of the group has a leader with a quorum. That leader has every entry that the replica knows to be
    /// committed.
    async fn runs_elsewhere(&self, replica: Superseded) -> bool {
        let Some((group, generation)) = replica.group else { return false };
        let Some(plan) = self.client.plan_of(group, generation) else { return false };
        self.recovery
            .has_quorum(
                group,
                plan,
                self.client.setup.options.election_timeout_max.saturating_mul(PROBE_TIMEOUTS),
            )
            .await
    }

    /// Writes the savable replicas to a new file. One whose state cannot be built does not keep the others out of it.
    async fn write_file(
        &self,
        dir: &Path,
        head: BackupHeader,
        triage: &mut Triage,
    ) -> Result<(), BackupError> {
        let file = new_file(dir.to_owned()).await?;
        let (mut writer, bytes) = BackupWriter::new();
        let Triage { savable, deletable, truncated, causes } = triage;

        // If the file fails, so do all further writes, and `store` returns the cause.
        let write = async move {
            drop(writer.write(&BackupRecord::Head(head), Bytes::new()).await);
            let mut end = BackupTrailer::default();
            let mut keys = Vec::new();
            for (&group, replica) in savable.iter() {
                match self.write_replica(&mut writer, &mut end, group, replica).await {
                    Ok(reached) => {
                        for &(key, last) in
                            replica.older.iter().chain([&(replica.key, replica.log.stored_last)])
                        {
                            keys.push((key, group, last <= reached));
                        }
                    }
                    Err(cause) => causes.push(format!("group {group}: {cause}")),
                }
            }
            // Without its end, no file appears.
            if end.groups > 0 {
                drop(writer.write(&BackupRecord::End(end), Bytes::new()).await);
            }
            keys
        };

        let (keys, stored) = join(write, store(bytes, file, BackupFile::finish)).await;
        stored?;
        for (key, group, is_complete) in keys {
            if is_complete { deletable.push(key) } else { truncated.extend([(key, group)]) }
        }
        Ok(())
    }

    /// Returns the last entry that the saved state has.
    async fn write_replica(
        &self,
        writer: &mut BackupWriter,
        end: &mut BackupTrailer,
        group: GroupId,
        Savable { key, generation, log, .. }: &Savable,
    ) -> Result<Option<LogId>, String> {
        let stored = self.stopped_replica(group, *key);
        let rebuilt = self.client.on_blocking_thread(group, move || stored.rebuild()).await;
        let (rebuilt, snapshot) = rebuilt.map_err(|error| error.to_string())?;
        // The file must leave space for the entries of the groups that run.
        if !self.client.setup.log.has_space_for_snapshot(snapshot.len(), 0) {
            return Err("the disk has no space for it".to_owned());
        }

        let voters: BTreeSet<_> =
            log.members.voters.last().into_iter().flatten().map(|replica_id| replica_id.node).collect();
        let placement =
            Placement::voters(if voters.is_empty() { [self.client.setup.node].into() } else { voters });
        let holds_timers = self.client.catalog.plan(group).is_some_and(|plan| plan.holds_timers);
        writer
            .write_rebuilt(SavedReplica { group, generation: *generation, placement, holds_timers, snapshot })
            .await?;
        end.groups = end.groups.saturating_add(1);
        end.truncated.extend((!rebuilt.is_whole).then_some(group));
        Ok(rebuilt.last)
    }

    fn stopped_replica(&self, group: GroupId, key: Key) -> StoredReplica {
        let setup = self.client.setup.clone();
        let label = setup.log.group(key).and_then(|stored| Label::decode(&stored.label).ok());
        StoredReplica {
            setup,
            group,
            key,
            initial_members: label.map(|label| label.initial_members).unwrap_or_default(),
            running: None,
        }
    }
}

impl Triage {
    /// A node has two replicas of a group while it replaces one. A file with both could not be restored, so only the newer one is saved.
    fn add(&mut self, group: GroupId, mut replica: Savable) {
        match self.savable.get_mut(&group) {
            None => drop(self.savable.insert(group, replica)),
            Some(other) if other.generation != replica.generation => {
                self.causes.push(format!("group {group}: a further generation of it waits for the next file"))
            }
            Some(other) => {
                if other.log.last < replica.log.last {
                    std::mem::swap(other, &mut replica);
                }
                other.older.push((replica.key, replica.log.stored_last));
                other.older.append(&mut replica.older);
            }
        }
    }
}

/// The first name that no file in a data directory has. The next attempt replaces what a crash has left of that file.
async fn new_file(dir: PathBuf) -> Result<PathBuf, BackupError> {
    blocking(move || {
        let mut number = 1_u64;
        loop {
            let file = dir.join(format!("{FILE_PREFIX}{number}{FILE_SUFFIX}"));
            if !fs::try_exists(&file).map_err(|error| BackupError::io("read", &file, &error))? {
                return Ok(file);
            }
            number = number.saturating_add(1);
        }
    })
    .await
}

/// Updates the first file of superseded replicas in a data directory, and the text of its alarm.
async fn find_file(dir: PathBuf, known: &mut Option<SavedFile>) -> Result<(), BackupError> {
    let before = known.clone();
    *known = blocking(move || {
        let entries = fs::list(&dir).map_err(|error| BackupError::io("read", &dir, &error))?;
        let is_saved = |name: &str| name.starts_with(FILE_PREFIX) && name.ends_with(FILE_SUFFIX);
        let first = entries.into_iter().filter(|entry| is_saved(&entry.name())).map(|entry| entry.path).min();
        let Some(file) = first else { return Ok(None) };
        if let Some(before) = before.filter(|known| known.file == file) {
            return Ok(Some(before));
        }

        let text = match groups_in(&file) {
            Ok(groups) => saved_text(&file, &groups),
            Err(error) => format!(
                "a file of superseded replicas cannot be read ({error}). Move or delete it to end this alarm"
            ),
        };
        tracing::error!("{text}");
        Ok(Some(SavedFile { file, text }))
    })
    .await?;
    Ok(())
}

/// Blocks.
fn groups_in(file: &Path) -> Result<Vec<GroupId>, BackupError> {
    let mut decoder = Decoder::open(file, open_file(file)?)?.0;
    let mut groups = Vec::new();
    while let (BackupRecord::Group(SavedGroup { id, .. }), _) = decoder.next()? {
        groups.push(id);
    }
    Ok(groups)
}

fn saved_text(file: &Path, groups: &[GroupId]) -> String {
    let file = quoted(file);
    let groups = Groups(groups.len() as u64, groups.get(..GROUPS_NAMED_MAX).unwrap_or(groups));
    format!(
        "the cluster has recovered, removed or moved {groups} without this node. Its copies are in {file}, and may hold writes that the \
         cluster lacks. `group restore --from {file} ID` brings back one that the cluster has removed. Going back in a group that runs \
         loses its newer writes, and does not fit to later splits: see Quorate's docs/reference/groups.md#late-survivors. Move or delete the file to end this alarm"
    )
}

fn unsaved_text(dir: &Path, cause: &str) -> String {
    format!(
        "this node cannot save all its copies of groups that the cluster has given up without it ({cause}). It keeps \
         those, and tries again. To give them up, remove {} and restart it",
        quoted(join_file::returning_file(dir))
    )
}
