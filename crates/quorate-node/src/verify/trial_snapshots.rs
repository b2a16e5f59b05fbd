//! Writes each state with serde's traits and reads it back, in the interval of the comparisons, without storing a snapshot.
//!
//! One value can make a state impossible to save. Without these trials, that would show only at the next snapshot or backup, which may be
//! weeks after the command that caused it.

use std::time::Duration;

use quorate_host::Host;
use tokio::time::{Instant, sleep};

use super::Verifier;
use super::compare::PAUSE_FACTOR;
use super::schedule::{FIRST_WAIT, GROUP_PAUSE, STATES_INTERVAL};
use crate::api::error::UNSAVABLE;
use crate::state::application::command::unpanicked;
use crate::state::application::serde_snapshot::is_scratch_error;
use crate::state::checks::audit::Audited;

impl Verifier {
    /// The text of the alarm for a state that cannot be saved.
    pub(crate) fn unsavable_state(&self) -> Option<String> {
        self.unsavable.lock().clone()
    }

    /// Background task. After a failure, the next trial comes soon, so that the alarm ends with its cause.
    pub(super) async fn keep_trying_snapshots(&self, interval: Duration) {
        let is_due = |_, state: &dyn Audited| {
            let (is_serde, record) = (state.schemes().state.is_serde(), state.audit().record());
            is_serde && record.changed != record.savable
        };
        sleep(FIRST_WAIT.min(interval)).await;
        loop {
            let (mut failure, mut cost) = (None, Duration::ZERO);
            for (group, key) in self.due(Box::new(is_due)).await {
                let Some(state) = self.replica(key).await else { continue };
                let begun = Instant::now();
                let tried = Host::default().blocking(move || try_snapshot(&*state)).await;
                cost += begun.elapsed();
                if let Ok(Err(cause)) = tried {
                    failure =
                        Some(group.map(|group| format!("in group {group}, ")).unwrap_or_default() + &cause);
                    break;
                }
                sleep(GROUP_PAUSE).await;
            }
            let pause =
                if failure.is_some() { self.scan_pause(STATES_INTERVAL).min(interval) } else { interval };
            *self.unsavable.lock() = failure;
            sleep(pause.max(cost.saturating_mul(PAUSE_FACTOR))).await;
        }
    }
}

/// Blocks.
fn try_snapshot(state: &dyn Audited) -> Result<(), String> {
    let changed = state.audit().record().changed;
    match unpanicked(|| state.application().check_savable()) {
        Ok(Ok(())) => state.audit().record().savable = changed,
        // The disk has alarms of its own.
        Ok(Err(error)) if is_scratch_error(&error) => {}
        Ok(Err(error)) => return Err(error.to_string()),
        Err(panic) => return Err(format!("{UNSAVABLE}: its type panicked: {panic}. Correct the program")),
    }
    Ok(())
}
