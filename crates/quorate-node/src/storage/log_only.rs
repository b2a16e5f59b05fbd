//! Whether a data directory is that of a log-only member (a witness), which holds no state.
//!
//! This is decided when the directory is formatted. If a node with a state became log-only, it would drop its state. If a log-only
//! node were started with a state, that would lack everything before its log.

use std::io;
use std::path::Path;

use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;

use crate::api::builder::Builder;
use crate::api::error::StartError;
use crate::atomic_files::{create_private_dir, remove_all, replace_file};
use crate::state::application::disk_state_machine::io_error;
use crate::state::replicated::backing::StoreFactory;
use quorate_host::fs;

/// The file that marks such a directory.
const FILE: &str = "log-only";
/// The folder of the empty state that callers see, if the application has its state on disk.
const EMPTY_STATE: &str = "empty-state";

/// Whether the node is log-only. Marks a fresh directory if the builder asks for it. Once marked, it needs the option no longer.
pub(crate) async fn settle(options: &Builder, is_fresh: bool) -> Result<bool, StartError> {
    let (dir, wanted) = (options.data_dir.clone(), options.attributes.log_only == Some(true));
    let settled = TokioRuntime::spawn_blocking(move || settle_in(&dir, wanted, is_fresh)).await;
    settled.unwrap_or_else(|error| Err(StartError::Storage { cause: error.to_string() }))
}

fn settle_in(dir: &Path, wanted: bool, is_fresh: bool) -> Result<bool, StartError> {
    match is_log_only(dir).map_err(|error| StartError::io("read", dir, &error))? {
        true => Ok(true),
        false if wanted && is_fresh => {
            let text = b"This node only stores the log, and holds no state.\n";
            replace_file(dir, FILE, text)
                .map_err(|error| StartError::io("write", &dir.join(FILE), &error))?;
            Ok(true)
        }
        false if wanted => {
            let cause = format!(
                "{} is that of a node with a state, which cannot become log-only: start it without that option, or replace it by \
                 a new node",
                dir.display()
            );
            Err(StartError::Storage { cause })
        }
        false => Ok(false),
    }
}

/// Opens an empty store, because the handle of a node needs a state even if the node is log-only. It is created at each start, so its
/// damage does no harm.
pub(crate) async fn show_empty_state(options: &Builder, machines: &StoreFactory) -> Result<(), StartError> {
    let StoreFactory::Disk(opener) = machines.clone() else { return Ok(()) };
    let dir = options.data_dir.join(EMPTY_STATE);
    let shown = TokioRuntime::spawn_blocking(move || {
        remove_all(&dir).map_err(|error| StartError::io("remove", &dir, &error))?;
        create_private_dir(&dir)?;
        let store = opener.open(&dir);
        // `show` makes this the state that callers read. The opener keeps it open.
        store.map(|store| drop(store.show())).map_err(|error| StartError::io("open", &dir, &io_error(error)))
    });
    shown.await.unwrap_or_else(|error| Err(StartError::Storage { cause: error.to_string() }))
}

/// Checks that a stopped node holds a state.
pub(crate) fn refuse(dir: &Path) -> Result<(), StartError> {
    if !is_log_only(dir).map_err(|error| StartError::io("read", dir, &error))? {
        return Ok(());
    }
    let cause =
        format!("{} is that of a log-only node, which holds no state: use another member", dir.display());
    Err(StartError::Storage { cause })
}

/// Whether a directory is that of a log-only node.
pub(crate) fn is_log_only(dir: &Path) -> io::Result<bool> {
    fs::try_exists(dir.join(FILE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fresh_directory_alone_becomes_log_only_and_stays_so() {
        let (new, used) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let refused = settle_in(used.path(), true, false).unwrap_err().to_string();
        assert!(refused.contains("cannot become log-only"), "{refused}");
        assert!(!settle_in(used.path(), false, false).unwrap() && refuse(used.path()).is_ok());
        assert!(settle_in(new.path(), true, true).unwrap());
        assert!(settle_in(new.path(), false, false).unwrap(), "the option need not be repeated");
        assert!(refuse(new.path()).unwrap_err().to_string().contains("use another member"));
    }
}
