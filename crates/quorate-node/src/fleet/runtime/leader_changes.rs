//! Tells the log and the history why groups change their leaders. Thousands do so at once, so each reason gets one line for all of them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_core::Time;

use crate::api::history::EventKind;
use crate::cluster::history_store::HistoryStore;
use crate::fleet::model::types::GroupId;

/// Time without a further change after which the earlier ones are reported.
const QUIET: Duration = Duration::from_secs(3);

/// Maximum delay of a report.
const DELAY_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LeaderChange {
    /// This node has tried to give a leadership away, for this reason.
    GaveWay(&'static str),
    /// This node was elected in a group that had lost its leader.
    TookOver,
}

pub(crate) struct LeaderChanges {
    history_store: Arc<HistoryStore>,
    unreported: BTreeMap<LeaderChange, Series>,
}

struct Series {
    first_group: GroupId,
    count: u64,
    began: Time,
    last: Time,
}

impl LeaderChanges {
    pub(crate) fn new(history_store: Arc<HistoryStore>) -> Self {
        Self { history_store, unreported: BTreeMap::new() }
    }

    pub(crate) fn note(&mut self, now: Time, group: GroupId, change: LeaderChange) {
        tracing::debug!(group, ?change, "a group changes its leader");
        let first = Series { first_group: group, count: 0, began: now, last: now };
        let series = self.unreported.entry(change).or_insert(first);
        series.count += 1;
        series.last = now;
    }

    pub(crate) fn report_due(&mut self, now: Time) {
        self.report(|series| now >= series.last + QUIET || now >= series.began + DELAY_MAX);
    }

    pub(crate) fn report_all(&mut self) {
        self.report(|_| true);
    }

    fn report(&mut self, is_due: impl Fn(&Series) -> bool) {
        for (change, series) in self.unreported.extract_if(.., |_, series| is_due(series)) {
            let Series { first_group, count, .. } = series;
            self.history_store.note(match change {
                LeaderChange::GaveWay(reason) => {
                    tracing::info!(count, first_group, reason, "this node gives leaderships of groups away");
                    EventKind::GaveGroupsAway { count, reason: reason.to_owned() }
                }
                LeaderChange::TookOver => {
                    tracing::info!(
                        count,
                        first_group,
                        "this node was elected in groups that had lost their leader"
                    );
                    EventKind::TookGroupsOver { count }
                }
            });
        }
    }
}
