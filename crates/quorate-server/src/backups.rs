//! Scheduled backups: `quorate serve --backup-every 1h --backup-keep 24 --backup-to DIR`.

use std::sync::Arc;

use quorate_node::Node;
pub use quorate_service::config::Schedule;

use crate::machine::KeyValue;

/// Results of the scheduled backups of a node, for its metrics and alarms.
#[derive(Debug, Default)]
pub struct Backups {
    pub(crate) shared: Arc<quorate_service::extension::Backups>,
}

impl Backups {
    /// Unix time in seconds of the newest backup; `None` if there is none.
    pub fn newest(&self) -> Option<u64> {
        self.shared.newest()
    }

    /// Number of failed attempts since the start of the process.
    pub fn failures(&self) -> u64 {
        self.shared.failures()
    }

    /// Whether backups are due, because they are scheduled and the node belongs to a cluster.
    pub fn is_due(&self) -> bool {
        self.shared.is_due()
    }

    /// What an operator should know: the last backup failed, or none was completed for two intervals.
    pub fn alarm(&self) -> Option<String> {
        self.shared.alarm()
    }

    /// Takes backups of a node until the future is dropped. The first is due one interval after the newest backup of the same
    /// cluster in the directory, which may be from before a restart.
    pub async fn run(&self, node: &Node<KeyValue>, schedule: &Schedule) {
        self.shared.run(&node.untyped(), schedule).await;
    }
}
