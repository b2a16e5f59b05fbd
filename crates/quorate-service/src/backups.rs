//! Scheduled backups: takes them when they are due, repeats those that fail, and keeps the results for metrics and alarms.
//!
//! They go to a [`directory`] or to a [`command`]. A backup counts only if it is complete and verified, and its destination has taken it.

mod command;
mod directory;
mod name;
mod process;
mod schedule;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use quorate::rt::nonpoison::Mutex;
use quorate_node::fleet::Fleet;
use quorate_node::membership::ClusterId;
use quorate_node::recovery::{BackupError, BackupInfo};
use quorate_node::{Node, ReadError};
use tokio::time::{Instant, sleep};

pub use self::command::BackupCommandError;
use self::name::BackupName;
use self::process::ProcessError;
pub(crate) use self::schedule::{Destination, ScheduleOptions, Timing};
pub use self::schedule::{Schedule, ScheduleError};
use crate::application::Hosted;

/// Pause after a failed backup, unless the interval is shorter. It doubles with each attempt that has copied the state.
const RETRY_MIN: Duration = Duration::from_mins(1);

/// Maximum pause after a failed backup. A daily backup must not wait for another day when its destination is back.
const RETRY_MAX: Duration = Duration::from_secs(3600);

/// Pause between two checks whether the node belongs to a cluster.
const CLUSTER_PAUSE: Duration = Duration::from_secs(1);

/// Pause between two readings of the wall clock before a daily backup. Timers do not follow that clock when it is set.
const CLOCK_PAUSE: Duration = Duration::from_mins(1);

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

/// What a backup is taken of.
#[derive(Clone, Copy)]
struct BackupSource<'a> {
    node: &'a Node<()>,
    fleet: Option<&'a Fleet<()>>,
    cluster: ClusterId,
}

/// A backup that counts.
struct StoredBackup {
    /// Its path, or the name that the command got.
    file: String,
    info: BackupInfo,
}

/// Why an attempt does not count.
#[derive(Debug, thiserror::Error)]
enum AttemptError {
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error(transparent)]
    Process(#[from] ProcessError),
    #[error("the disk of {} lacks the space for the copy that backup-command reads: make space there", dir.display())]
    NoSpace { dir: PathBuf },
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

    /// What an operator should know: the last backup failed, or the next one is overdue.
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
            format!("no scheduled backup was completed for {minutes} minutes: check that the destination of backups responds")
        })
    }

    /// Takes backups of a node until the future is dropped. The schedule continues from the newest backup of the same cluster at its
    /// destination, which may be from before a restart. If there is none, the first is taken at once.
    pub async fn run(&self, node: &Node<()>, schedule: &Schedule) {
        self.run_with(node, None, schedule, newest_at).await;
    }

    /// As [`run`](Self::run), for an application that may have many groups.
    pub(crate) async fn run_for(&self, hosted: &dyn Hosted, schedule: &Schedule) {
        self.run_with(hosted.node(), hosted.fleet(), schedule, newest_at).await;
    }

    /// As [`run`](Self::run), with a function that looks for the newest backup of a cluster.
    async fn run_with(
        &self,
        node: &Node<()>,
        fleet: Option<&Fleet<()>>,
        schedule: &Schedule,
        newest_at: impl FnOnce(&Destination, ClusterId) -> Option<SystemTime> + Send + 'static,
    ) {
        let cluster = loop {
            match node.cluster_id() {
                Some(cluster) => break cluster,
                None => sleep(CLUSTER_PAUSE).await,
            }
        };
        let overdue_after = schedule.timing.overdue_after();
        *self.progress.lock() = Some(BackupProgress { since: Instant::now(), overdue_after, failure: None });

        let destination = schedule.destination.clone();
        // A directory may be on a file system that does not respond. Nothing else must wait for it.
        let found = TokioRuntime::spawn_blocking(move || newest_at(&destination, cluster)).await;
        let mut newest = found.ok().flatten();
        loop {
            if let Some(newest) = newest {
                self.count(node, newest);
                wait_until_due(schedule.timing, newest).await;
            }
            self.take_until_stored(BackupSource { node, fleet, cluster }, schedule).await;
            newest = Some(SystemTime::now());
        }
    }

    async fn take_until_stored(&self, source: BackupSource<'_>, schedule: &Schedule) {
        let period = schedule.timing.period();
        let mut retry = RETRY_MIN;
        loop {
            let stored = match &schedule.destination {
                Destination::Directory { path, keep } => {
                    directory::store(source, path, *keep).await.map_err(AttemptError::Backup)
                }
                Destination::Command(command) => command.store(source, period).await,
            };
            let pause = retry.min(period);
            match stored {
                Ok(StoredBackup { file, info }) => {
                    tracing::info!(%file, index = info.index, bytes = info.bytes, "took a backup");
                    return;
                }
                // The node has joined, and has no data yet.
                Err(AttemptError::Backup(BackupError::NotTaken(ReadError::Uninitialized))) => {}
                Err(error) => {
                    self.failures.fetch_add(1, Ordering::Relaxed);
                    if let Some(progress) = self.progress.lock().as_mut() {
                        progress.failure = Some(error.to_string());
                    }
                    tracing::error!(%error, retry_s = pause.as_secs(), "a scheduled backup failed");
                    retry = error.next_retry(retry);
                }
            }
            sleep(pause).await;
        }
    }

    /// Counts the backup that was completed at this time.
    fn count(&self, node: &Node<()>, completed: SystemTime) {
        let age = completed.elapsed().unwrap_or_default();
        node.note_backup(age);
        let seconds = completed.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        self.newest.store(seconds, Ordering::Relaxed);
        if let Some(progress) = self.progress.lock().as_mut() {
            let now = Instant::now();
            progress.since = now.checked_sub(age).unwrap_or(now);
            progress.failure = None;
        }
    }
}

impl BackupSource<'_> {
    /// The name of a backup that is taken now.
    fn name(self, index: Option<u64>) -> BackupName {
        BackupName::new(self.cluster, self.node.status().id, index, SystemTime::now())
    }
}

impl AttemptError {
    /// The pause after the next failure, if `retry` follows this one.
    fn next_retry(&self, retry: Duration) -> Duration {
        match self {
            // Such an attempt may have copied the state, which is too much work for each minute of a long outage.
            Self::Backup(BackupError::Incomplete { .. }) | Self::Process(_) | Self::NoSpace { .. } => {
                retry.saturating_mul(2).min(RETRY_MAX)
            }
            Self::Backup(_) => RETRY_MIN,
        }
    }
}

/// When the newest backup of a cluster reached a destination. Blocks.
fn newest_at(destination: &Destination, cluster: ClusterId) -> Option<SystemTime> {
    match destination {
        Destination::Directory { path, .. } => directory::newest(path, cluster),
        Destination::Command(command) => command.newest(cluster),
    }
}

async fn wait_until_due(timing: Timing, newest: SystemTime) {
    loop {
        let pause = timing.pause(newest, SystemTime::now());
        match timing {
            Timing::Every(_) => return sleep(pause).await,
            Timing::Daily(_) if pause.is_zero() => return,
            Timing::Daily(_) => sleep(pause.min(CLOCK_PAUSE)).await,
        }
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, BackupError> + Send + 'static,
) -> Result<T, BackupError> {
    let done = TokioRuntime::spawn_blocking(work).await;
    done.unwrap_or_else(|error| {
        Err(BackupError::io("write", Path::new("the backup"), &io::Error::other(error)))
    })
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn a_directory_that_never_responds_stops_nothing_else_and_raises_an_alarm() {
        let dir = tempfile::tempdir().unwrap();
        let builder = Node::builder(1, dir.path().join("data"), "127.0.0.1:0").bootstrap();
        let node = builder.start(()).await.unwrap();
        let hour = Duration::from_hours(1);
        for (timing, minutes) in [(Timing::Every(hour), 121), (Timing::Daily(hour), 30 * 60)] {
            let (release, released) = mpsc::channel::<()>();
            let (looking, looks) = tokio::sync::oneshot::channel();
            let destination = Destination::Directory { path: dir.path().join("backups"), keep: 2 };
            let schedule = Schedule { timing, destination };
            let backups = Backups::default();
            let stuck = move |_: &Destination, _| {
                looking.send(()).unwrap();
                // Returns when the test has ended.
                released.recv().ok().map(|()| SystemTime::now())
            };
            tokio::select! {
                () = backups.run_with(&node, None, &schedule, stuck) => {}
                looked = looks => looked.unwrap(),
            }
            assert!(backups.is_due() && backups.newest().is_none());

            let limit = backups.progress.lock().as_ref().unwrap().since + Duration::from_mins(minutes);
            assert_eq!(backups.alarm_at(limit), None);
            let alarm = backups.alarm_at(limit + Duration::from_secs(1)).unwrap();
            assert!(alarm.contains(&format!("for {minutes} minutes")), "{alarm}");
            drop(release);
        }
    }

    #[test]
    fn attempts_that_copy_the_state_become_rarer_but_go_on() {
        let error = AttemptError::Process(io::Error::other("no bucket").into());
        let pauses = std::iter::successors(Some(RETRY_MIN), |retry| Some(error.next_retry(*retry)));
        let minutes: Vec<u64> = pauses.take(8).map(|pause| pause.as_secs() / 60).collect();
        assert_eq!(minutes, [1, 2, 4, 8, 16, 32, 60, 60]);
    }
}
