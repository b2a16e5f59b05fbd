//! Runs the check of a changed program against the stored rows, and reports its progress. Only `quorate-tables` has such a check.
//!
//! It may take minutes. So it runs while the node votes and stores entries, and only the states wait for it. The start of the node returns
//! after the check, so the application cannot use a program that is refused.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use quorate::rt::nonpoison::Mutex;
use tokio::time::Instant;

use crate::api::alarm::{Alarm, AlarmChecks, AlarmKind};
use crate::api::error::StartError;
use crate::lifecycle::Lifecycle;
use crate::state::application::migration::CheckProgress;

/// Interval between two log lines.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Calls `step` until the check is complete, or the node stops.
pub(crate) async fn check_rows<F: Future<Output = io::Result<Option<CheckProgress>>>>(
    checks: &AlarmChecks,
    lifecycle: &Lifecycle,
    step: impl Fn() -> F,
) -> Result<(), StartError> {
    let alarm = Arc::new(Mutex::new(None));
    let shown = Arc::downgrade(&alarm);
    checks.add(Arc::new(move || shown.upgrade()?.lock().clone()));

    let mut report_at = Instant::now();
    loop {
        let stepped = step().await;
        lifecycle.stop_reason().map_or(Ok(()), Err)?;
        let Some(progress) = stepped.map_err(refusal)? else { return Ok(()) };

        let percent = progress.percent();
        let text = format!(
            "its program is new, and is checked against the stored rows: {percent} % done. Until the end, the node votes and stores \
             entries, but applies no commands"
        );
        *alarm.lock() = Some(Alarm::new(AlarmKind::Migration, text));
        if Instant::now() >= report_at {
            tracing::info!(percent, "checking that this program reads the stored rows");
            report_at = Instant::now() + REPORT_INTERVAL;
        }
    }
}

pub(crate) fn refusal(error: io::Error) -> StartError {
    StartError::Storage { cause: error.to_string() }
}
