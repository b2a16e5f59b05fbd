//! The methods of [`Fleet`] that divide the backup of a single group among many.

use std::path::{Path, PathBuf};

use quorate_host::fs::File;

use super::Fleet;
use crate::fleet::model::types::{GroupId, Placement};
use crate::fleet::operations::backup::import::{DividedBackup, Importer, StreamedImport, UPLOAD};
use crate::fleet::operations::backup::restore::Restored;
use crate::fleet::operations::backup_writer::blocking;
use crate::state::application::disk_state_machine::Failed;
use crate::state::application::state_machine::StateMachine;
use crate::storage::backup_file::BackupError;
use crate::storage::backup_location::open_file;

impl<S: StateMachine> Fleet<S> {
    /// Takes over the data of a single [`Node`](crate::Node): reads its [backup](crate::Node::backup_to) into `empty`, and creates the
    /// groups that `divide` makes of it. Returns once all are placed. `docs/how-to/groups.md#from-one-group-to-many` has the steps.
    ///
    /// After an error or a crash, call it again with the same backup. Groups that it has created are left as they are, so `divide` must
    /// return the same each time; after changing it, import into a new cluster. It runs on a thread that may block, and
    /// all its parts are in memory at once. Their snapshots pass through a temporary file (`docs/reference/groups.md#snapshots`).
    /// After a success, a further call in this cluster changes nothing.
    ///
    /// No group repeats a log index or a time of the backup. The replicated metadata, which has the tokens of a
    /// service, comes along [unless this cluster has other metadata](Restored::kept_metadata). Old request ids are expired.
    /// Each group gets the idempotency keys of the backup, so a retry is not applied again in any of them.
    ///
    /// # Errors
    ///
    /// As for [`read_backup`](crate::recovery::read_backup). [`BackupError::NotRestored`] if a group cannot be created, or exists without being from
    /// this backup, or if the copies of the keys would exceed [their memory](crate::Builder::memory_bytes_max).
    pub async fn import<Old: StateMachine, Parts: IntoIterator<Item = (GroupId, Placement, S)>>(
        &self,
        backup: impl Into<PathBuf>,
        empty: Old,
        divide: impl FnOnce(Old) -> Parts + Send + 'static,
    ) -> Result<Restored, BackupError> {
        let file = backup.into();
        let spool = self.client.setup.spool();
        self.import_with(move || DividedBackup::read(&file, open_file(&file)?, empty, divide, spool)).await
    }

    /// As [`import`](Self::import), with no state whole in memory: `divide` reads the snapshot in the backup as a stream, and writes the
    /// snapshot of each group. Use it for [groups on disk](Self::start_on_disk), or for the backup of a state on disk.
    ///
    /// ```
    /// # use quorate_node::fleet::{Fleet, Placement};
    /// # use std::io::BufRead;
    /// # async fn import(fleet: Fleet<()>) -> anyhow::Result<()> {
    /// // These snapshots have a line for each key. Each group gets a million lines.
    /// let imported = fleet.import_streamed("single.backup", |import| {
    ///     let (mut lines, mut group) = (import.snapshot().lines().peekable(), 0);
    ///     while lines.peek().is_some() {
    ///         group += 1;
    ///         import.add_group(group, Placement::copies(3), |out| {
    ///             lines.by_ref().take(1_000_000).try_for_each(|line| Ok(writeln!(out, "{}", line?)?))
    ///         })?;
    ///     }
    ///     Ok(())
    /// });
    /// println!("{} groups", imported.await?.created);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// As for [`import`](Self::import). An error of `divide` gives [`BackupError::Damaged`], before any group is created. The type of the
    /// old state is unknown here, so `divide` or `read_snapshot` must refuse the bytes of another application.
    pub async fn import_streamed(
        &self,
        backup: impl Into<PathBuf>,
        divide: impl FnOnce(&mut StreamedImport) -> Result<(), Failed> + Send + 'static,
    ) -> Result<Restored, BackupError> {
        let file = backup.into();
        let spool = self.client.setup.spool();
        self.import_with(move || DividedBackup::stream(&file, open_file(&file)?, divide, spool)).await
    }

    /// As [`import`](Self::import), for an open file without a name. For `quorate-service`; not a stable API.
    #[doc(hidden)]
    pub async fn import_upload<Old: StateMachine, Parts: IntoIterator<Item = (GroupId, Placement, S)>>(
        &self,
        backup: File,
        empty: Old,
        divide: impl FnOnce(Old) -> Parts + Send + 'static,
    ) -> Result<Restored, BackupError> {
        let name = Path::new(UPLOAD);
        let spool = self.client.setup.spool();
        self.import_with(move || DividedBackup::read(name, backup, empty, divide, spool)?.with_groups()).await
    }

    /// The same for [`import_streamed`](Self::import_streamed). Not a stable API.
    #[doc(hidden)]
    pub async fn import_upload_streamed(
        &self,
        backup: File,
        divide: impl FnOnce(&mut StreamedImport) -> Result<(), Failed> + Send + 'static,
    ) -> Result<Restored, BackupError> {
        let name = Path::new(UPLOAD);
        let spool = self.client.setup.spool();
        self.import_with(move || DividedBackup::stream(name, backup, divide, spool)?.with_groups()).await
    }

    async fn import_with(
        &self,
        divide: impl FnOnce() -> Result<DividedBackup, BackupError> + Send + 'static,
    ) -> Result<Restored, BackupError> {
        let divided = blocking(divide).await?;
        Box::pin(Importer::new(&self.client).import_groups(divided)).await
    }
}
