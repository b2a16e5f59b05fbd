//! Scheduled backups: `serve --backup-every 1h --backup-keep 24 --backup-to DIR`.
//!
//! If groups of a fleet cannot be read, the backup counts as failed, but the others are kept in a partial file. Partial files never
//! displace complete ones, and go when the next complete one is written.

use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fmt, fs, io};

use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use quorate::rt::nonpoison::Mutex;
use quorate_node::fleet::Fleet;
use quorate_node::membership::ClusterId;
use quorate_node::recovery::{Backup, BackupError, BackupFile, BackupInfo, PartialBackup};
use quorate_node::{Node, ReadError};
use tokio::time::{Instant, sleep};

use crate::application::Hosted;
use crate::config::Schedule;

/// Maximum pause after a failed backup, before the next attempt. It doubles with each partial one, up to the interval.
const RETRY_MAX: Duration = Duration::from_secs(60);

/// Pause between two checks whether the node belongs to a cluster.
const CLUSTER_PAUSE: Duration = Duration::from_secs(1);

/// Number of digits of the id of a cluster in the name of a backup.
const CLUSTER_DIGITS: usize = 8;

/// What the name of a backup ends with until it is complete, see [`BackupFile`].
const UNFINISHED: &str = ".unfinished";

/// Results of the scheduled backups of a node, for its metrics and alarms.
#[derive(Debug, Default)]
pub struct Backups {
    /// Unix time in seconds of the newest backup; zero if there is none.
    newest: AtomicU64,
    failures: AtomicU64,
    /// `None` while no backups are scheduled, or the node belongs to no cluster.
    progress: Mutex<Option<BackupProgress>>,
}

#[derive(Debug)]
struct BackupProgress {
    /// When the newest backup was taken, or else when the first one was due.
    since: Instant,
    /// Time without a new backup after which an operator should know.
    overdue_after: Duration,
    /// Why the last attempt failed.
    failure: Option<String>,
}

impl Backups {
    /// Unix time in seconds of the newest backup; `None` if there is none.
    pub fn newest(&self) -> Option<u64> {
        Some(self.newest.load(Ordering::Relaxed)).filter(|newest| *newest > 0)
    }

    /// Number of failed attempts since the start of the process.
    pub fn failures(&self) -> u64 {
        self.failures.load(Ordering::Relaxed)
    }

    /// Whether backups are due, because they are scheduled and the node belongs to a cluster.
    pub fn is_due(&self) -> bool {
        self.progress.lock().is_some()
    }

    /// What an operator should know: the last backup failed, or none was completed for two intervals.
    pub fn alarm(&self) -> Option<String> {
        self.alarm_at(Instant::now())
    }

    fn alarm_at(&self, now: Instant) -> Option<String> {
        let progress = self.progress.lock();
        let BackupProgress { since, overdue_after, failure } = progress.as_ref()?;
        if let Some(cause) = failure {
            return Some(format!("the last scheduled backup failed: {cause}"));
        }
        let waited = now.saturating_duration_since(*since);
        (waited > *overdue_after).then(|| {
            let minutes = waited.as_secs() / 60;
            format!("no scheduled backup was completed for {minutes} minutes: check that the directory for backups responds")
        })
    }

    /// Takes backups of a node until the future is dropped. The first is due one interval after the newest backup of the same
    /// cluster in the directory, which may be from before a restart.
    pub async fn run(&self, node: &Node<()>, schedule: &Schedule) {
        self.run_with(node, None, schedule, newest_in).await;
    }

    /// As [`run`](Self::run), for an application that may have many groups.
    pub(crate) async fn run_for(&self, hosted: &dyn Hosted, schedule: &Schedule) {
        self.run_with(hosted.node(), hosted.fleet(), schedule, newest_in).await;
    }

    /// As [`run`](Self::run), with a function that looks for the newest backup of a cluster in a directory.
    async fn run_with(
        &self,
        node: &Node<()>,
        fleet: Option<&Fleet<()>>,
        schedule: &Schedule,
        newest_in: impl FnOnce(&Path, ClusterId) -> Option<SystemTime> + Send + 'static,
    ) {
        let cluster = loop {
            match node.cluster_id() {
                Some(cluster) => break cluster,
                None => sleep(CLUSTER_PAUSE).await,
            }
        };
        let overdue_after = schedule.every.saturating_mul(2).saturating_add(RETRY_MAX);
        *self.progress.lock() = Some(BackupProgress { since: Instant::now(), overdue_after, failure: None });
        let dir = schedule.to.clone();
        // The directory may be on a file system that does not respond. Nothing else must wait for it.
        let newest = TokioRuntime::spawn_blocking(move || newest_in(&dir, cluster)).await.ok().flatten();
        let age = newest.map(|newest| newest.elapsed().unwrap_or_default());
        if let Some((newest, age)) = newest.zip(age) {
            self.succeeded(newest, age);
            node.note_backup(age);
        }
        let mut due = age.map_or(Duration::ZERO, |age| schedule.every.saturating_sub(age));
        let mut retry = RETRY_MAX;
        loop {
            sleep(due).await;
            due = schedule.every;
            let taken = match fleet {
                Some(fleet) => take_of_groups(fleet, cluster, schedule).await,
                None => take(node, schedule).await,
            };
            match taken {
                Ok((file, info)) => {
                    retry = RETRY_MAX;
                    self.succeeded(SystemTime::now(), Duration::ZERO);
                    node.note_backup(Duration::ZERO);
                    tracing::info!(file = %file.display(), index = info.index, bytes = info.bytes, "took a backup");
                }
                // The node has joined, and has no data yet.
                Err(BackupError::NotTaken(ReadError::Uninitialized)) => due = due.min(RETRY_MAX),
                Err(error) => {
                    due = due.min(retry);
                    // Such an attempt has copied all other groups, which is too much work for each minute of a long outage.
                    let is_incomplete = matches!(error, BackupError::Incomplete { .. });
                    retry = if is_incomplete { retry.saturating_mul(2) } else { RETRY_MAX };
                    self.failures.fetch_add(1, Ordering::Relaxed);
                    if let Some(progress) = self.progress.lock().as_mut() {
                        progress.failure = Some(error.to_string());
                    }
                    tracing::error!(%error, retry_s = due.as_secs(), "a scheduled backup failed");
                }
            }
        }
    }

    fn succeeded(&self, at: SystemTime, age: Duration) {
        self.newest
            .store(at.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs()), Ordering::Relaxed);
        if let Some(progress) = self.progress.lock().as_mut() {
            let now = Instant::now();
            (progress.since, progress.failure) = (now.checked_sub(age).unwrap_or(now), None);
        }
    }
}

async fn take(node: &Node<()>, schedule: &Schedule) -> Result<(PathBuf, BackupInfo), BackupError> {
    let (backup, schedule) = (node.backup().await?, schedule.clone());
    TokioRuntime::spawn_blocking(move || store(backup, &schedule)).await.unwrap_or_else(|error| {
        Err(BackupError::io("write", Path::new("the backup"), &io::Error::other(error)))
    })
}

/// Groups have no common log index, so the time in milliseconds takes its place in the name.
async fn take_of_groups(
    fleet: &Fleet<()>,
    cluster: ClusterId,
    schedule: &Schedule,
) -> Result<(PathBuf, BackupInfo), BackupError> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let name = Name {
        cluster: short(cluster),
        index: u64::try_from(now.as_millis()).unwrap_or(u64::MAX),
        is_partial: false,
    };
    let (dir, file) = (schedule.to.clone(), schedule.to.join(name.to_string()));
    let created =
        TokioRuntime::spawn_blocking(move || fs::create_dir_all(dir)).await.map_err(io::Error::other);
    created.and_then(|created| created).map_err(|error| BackupError::io("create", &schedule.to, &error))?;
    let PartialBackup { file, info, cause, .. } = fleet.partial_backup_to(file).await?;
    let (name, schedule) = (Name { is_partial: cause.is_some(), ..name }, schedule.clone());
    drop(TokioRuntime::spawn_blocking(move || tidy(&name, &schedule)).await);
    let Some(cause) = cause else { return Ok((file, info)) };
    Err(BackupError::Incomplete { cause: format!("{cause}; {} holds the other groups", file.display()) })
}

/// Writes a backup to the directory, and then removes the oldest ones of the same cluster beyond the number to keep.
fn store(backup: Backup, schedule: &Schedule) -> Result<(PathBuf, BackupInfo), BackupError> {
    let dir = &schedule.to;
    fs::create_dir_all(dir).map_err(|error| BackupError::io("create", dir, &error))?;
    let BackupInfo { cluster_id, index, .. } = backup.info();
    let name = Name { cluster: cluster_id.map(short).unwrap_or_default(), index: *index, is_partial: false };
    let file = dir.join(name.to_string());
    let info = backup.write_to(&file)?;
    tidy(&name, schedule);
    Ok((file, info))
}

/// The newest backup is verified, so older ones may go.
fn tidy(newest: &Name, schedule: &Schedule) {
    if let Err(error) = remove_old(newest, schedule) {
        tracing::warn!(dir = %schedule.to.display(), %error, "cannot remove old backups");
    }
}

/// Removes backups that hold less than the newest one, and are more than the number to keep.
///
/// A backup of another cluster may be all that is left of it. A backup with a greater index holds writes that the newest one
/// lacks: an older copy of the data was put back. Both stay until an operator removes them.
fn remove_old(newest: &Name, schedule: &Schedule) -> io::Result<()> {
    let mut older = backups_in(&schedule.to)?;
    older.retain(|(name, _)| name.cluster == newest.cluster && name.index < newest.index);
    older.sort_by_key(|(name, _)| name.index);
    let (same_kind, other_kind): (Vec<_>, Vec<_>) =
        older.into_iter().partition(|(name, _)| name.is_partial == newest.is_partial);
    let surplus = same_kind.len().saturating_sub(schedule.keep.saturating_sub(1));
    let superseded = other_kind.iter().filter(|(name, _)| name.is_partial);
    for (_, path) in same_kind.iter().take(surplus).chain(superseded) {
        fs::remove_file(path)?;
    }
    for entry in fs::read_dir(&schedule.to)? {
        let entry = entry?;
        let name = entry.file_name();
        let finished = name.to_str().and_then(|name| name.strip_suffix(UNFINISHED));
        if let Some(finished) = finished.filter(|finished| finished.parse::<Name>().is_ok()) {
            // A process was killed while it wrote this file, unless the file is still locked.
            drop(BackupFile::create(schedule.to.join(finished)));
        }
    }
    Ok(())
}

/// The backups in a directory that have the name of a scheduled one.
fn backups_in(dir: &Path) -> io::Result<Vec<(Name, PathBuf)>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if let Some(name) = entry.file_name().to_str().and_then(|name| name.parse().ok()) {
            found.push((name, entry.path()));
        }
    }
    Ok(found)
}

/// When the newest complete backup of a cluster was written.
fn newest_in(dir: &Path, cluster: ClusterId) -> Option<SystemTime> {
    let backups = backups_in(dir)
        .ok()?
        .into_iter()
        .filter(|(name, _)| name.cluster == short(cluster) && !name.is_partial);
    backups.filter_map(|(_, path)| fs::metadata(path).ok()?.modified().ok()).max()
}

/// The first digits of the id of a cluster.
fn short(cluster: ClusterId) -> String {
    cluster.to_string().chars().take(CLUSTER_DIGITS).collect()
}

/// The name of a scheduled backup: `backup-CLUSTER-INDEX.snap`.
#[derive(Debug, PartialEq, Eq)]
struct Name {
    /// The first digits of the id of the cluster.
    cluster: String,
    /// The log index up to which the backup holds all commands. Within a cluster, a greater one holds more.
    index: u64,
    /// Whether it lacks groups, which a suffix shows.
    is_partial: bool,
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let suffix = if self.is_partial { PartialBackup::SUFFIX } else { "" };
        write!(f, "backup-{}-{:020}.snap{suffix}", self.cluster, self.index)
    }
}

impl FromStr for Name {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let plain = text.strip_suffix(PartialBackup::SUFFIX);
        let parts = plain
            .unwrap_or(text)
            .strip_prefix("backup-")
            .and_then(|rest| rest.strip_suffix(".snap")?.split_once('-'));
        let (cluster, index) = parts.ok_or(())?;
        let name = Self {
            cluster: cluster.to_owned(),
            index: index.parse().map_err(|_| ())?,
            is_partial: plain.is_some(),
        };
        if cluster.len() == CLUSTER_DIGITS && name.to_string() == text { Ok(name) } else { Err(()) }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::mpsc;

    use super::*;

    const OURS: &str = "0a1b2c3d";

    /// The names in a directory after a backup up to `index` was written, if two backups are kept.
    fn kept(present: &[&str], index: u64, is_partial: bool) -> BTreeSet<String> {
        let dir = tempfile::tempdir().unwrap();
        // The files have the same age, or the wrong one.
        present.iter().for_each(|name| fs::write(dir.path().join(name), "").unwrap());
        let schedule = Schedule { every: Duration::from_secs(1), keep: 2, to: dir.path().to_owned() };
        let newest = Name { cluster: OURS.to_owned(), index, is_partial };
        fs::write(dir.path().join(newest.to_string()), "").unwrap();
        remove_old(&newest, &schedule).unwrap();
        let entries = fs::read_dir(dir.path()).unwrap();
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
    }

    fn name(cluster: &str, index: u64) -> String {
        Name { cluster: cluster.to_owned(), index, is_partial: false }.to_string()
    }

    #[test]
    fn only_backups_of_the_same_cluster_that_hold_less_are_removed() {
        let own = [name(OURS, 9), name(OURS, 10), name(OURS, 11), name(OURS, 5000)];
        let others = [name("ffffffff", 3), "backup-before-the-move.snap".to_owned(), "notes".to_owned()];
        let unfinished = format!("{}{UNFINISHED}", name(OURS, 7));
        let present: Vec<&str> = own.iter().chain(&others).chain([&unfinished]).map(String::as_str).collect();
        let expected = others.iter().cloned().chain([name(OURS, 11), name(OURS, 12), name(OURS, 5000)]);
        assert_eq!(kept(&present, 12, false), expected.collect());
    }

    #[test]
    fn partial_backups_displace_only_each_other_and_go_with_a_complete_one() {
        let (complete, partial) =
            (|index| name(OURS, index), |index| format!("{}.partial", name(OURS, index)));
        let present = [complete(1), complete(2), partial(3), partial(4)];
        let present = present.each_ref().map(String::as_str);
        assert_eq!(kept(&present, 5, true), [complete(1), complete(2), partial(4), partial(5)].into());
        assert_eq!(kept(&present, 5, false), [complete(2), complete(5)].into());
    }

    #[tokio::test]
    async fn a_directory_that_never_responds_stops_nothing_else_and_raises_an_alarm() {
        let dir = tempfile::tempdir().unwrap();
        let builder = Node::builder(1, dir.path().join("data"), "127.0.0.1:0").bootstrap();
        let node = builder.start(()).await.unwrap();
        let (release, released) = mpsc::channel::<()>();
        let (looking, looks) = tokio::sync::oneshot::channel();
        let schedule = Schedule { every: Duration::from_secs(3600), keep: 2, to: dir.path().join("backups") };
        let backups = Backups::default();
        let stuck = move |_: &Path, _| {
            looking.send(()).unwrap();
            // Returns when the test has ended.
            released.recv().ok().map(|()| SystemTime::now())
        };
        tokio::select! {
            () = backups.run_with(&node, None, &schedule, stuck) => {}
            looked = looks => looked.unwrap(),
        }
        assert!(backups.is_due() && backups.newest().is_none());
        assert_eq!(backups.alarm(), None);
        let later = Instant::now() + schedule.every * 2 + RETRY_MAX + Duration::from_secs(1);
        let alarm = backups.alarm_at(later).unwrap();
        assert!(alarm.contains("for 121 minutes"), "{alarm}");
        drop(release);
    }
}
