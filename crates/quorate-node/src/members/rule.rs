//! Completes changes of the quorum rule.
//!
//! New settings enter the log first, and then the rule that follows from them. If the leader dies in between, the voters keep
//! the old rule. So each leader with a state compares the two, and changes the rule if that is allowed. If it is not, an alarm says why.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::api::error::MembershipError;
use crate::members::MembershipChanger;
use crate::util::backoff::Backoff;
use quorate_host::Host;

/// Interval at which a leader compares the rule of the voters with the settings.
const INTERVAL: Duration = Duration::from_millis(500);
/// Pause after a change of the rule. It doubles with each one until the voters have the rule, so that changes that have no
/// effect do not fill the log.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

impl MembershipChanger {
    /// On a leader: why the voters do not have the quorum rule that the settings ask for.
    pub(crate) fn rule_refusal(&self) -> Option<MembershipError> {
        self.rule_refusal.lock().clone()
    }

    /// Gives the voters the rule that the settings ask for, whenever this node leads.
    pub(crate) async fn keep_rule(&self) {
        let (mut next, mut backoff) = (Instant::now(), BACKOFF);
        loop {
            sleep(Host::default().paced(INTERVAL)).await;
            let refusal = match self.unfinished_rule() {
                None => {
                    (next, backoff) = (Instant::now(), BACKOFF);
                    None
                }
                Some(Ok(())) if Instant::now() < next => continue,
                Some(Ok(())) => {
                    let finished =
                        self.finish_settings(self.local.timeouts().election_max.saturating_mul(4)).await;
                    next = Instant::now() + backoff.advance();
                    finished.err()
                }
                // That change has an alarm of its own.
                Some(Err(MembershipError::ChangeInProgress { .. })) => continue,
                // A new leader has not heard from all voters yet.
                Some(Err(_))
                    if self.leadership.leader_age()
                        < self.local.timeouts().election_max.saturating_mul(2) =>
                {
                    continue;
                }
                Some(Err(error)) => Some(error),
            };
            self.note_refusal(refusal);
        }
    }

    /// `Some` if this node leads, and the voters' rule differs from the settings: `Ok` if it can be changed now, or else the reason.
    fn unfinished_rule(&self) -> Option<Result<(), MembershipError>> {
        let metrics = self.local.metrics();
        // A log-only member leads only until another voter has caught up, so it leaves the change to its successor.
        if !metrics.state.is_leader() || self.local.is_log_only() {
            return None;
        }
        self.view(&metrics).unfinished().map(|step| step.map(drop)).transpose()
    }

    /// Keeps the reason for the status, and logs the first one.
    fn note_refusal(&self, refusal: Option<MembershipError>) {
        let mut known = self.rule_refusal.lock();
        if let Some(error) = refusal.as_ref().filter(|_| known.is_none()) {
            tracing::warn!(%error, "the quorum rule that was set is not in force yet; trying again");
        }
        *known = refusal;
    }
}

#[cfg(test)]
mod tests {
    use crate::AlarmKind;
    use crate::api::membership_change::MembershipChange;
    use crate::membership::AttributesChange;
    use crate::observe::node_status::status;
    use crate::observe::quorum::explained;
    use crate::state::records::quorums::Rule;
    use crate::state::records::settings::{ClusterCommand, ClusterSettings};
    use crate::test_group::{LONG, TestGroup, assert_causes, builder, run};

    /// Sets a rule as a leader does that dies before the voters have it.
    async fn set(test_group: &TestGroup, rule: &str) {
        let settings = ClusterSettings { rule: rule.parse().unwrap(), ..ClusterSettings::default() };
        test_group
            .local
            .raft()
            .client_write(ClusterCommand::Settings(settings).encode().unwrap())
            .await
            .unwrap();
    }

    fn rule(test_group: &TestGroup) -> Option<Rule> {
        test_group.local.metrics().membership_config.membership().rules().last()
    }

    #[test]
    fn the_next_leader_completes_a_change_of_the_rule() {
        run(async |_| {
            let [first] = TestGroup::voters().await;
            set(&first, "copies=1").await;
            first.close().await;
            let next = TestGroup::open(builder(1)).await;
            assert_causes(next.members.keep_rule(), || rule(&next) == Rule::copies(1, [1].into()).ok()).await;
        });
    }

    #[test]
    fn a_rule_that_does_not_fit_yet_waits_without_writing_anything() {
        run(async |_| {
            let [only] = TestGroup::voters().await;
            set(&only, "zones=a").await;
            let last = only.local.state().applied();
            let alarm =
                || status(&only).alarms.into_iter().find(|alarm| alarm.kind == AlarmKind::MembershipChange);
            assert_causes(only.members.keep_rule(), || alarm().is_some()).await;
            let text = alarm().unwrap().text;
            assert!(text.contains("zones=a was set") && text.contains("voter 1 is in no zone"), "{text}");
            assert!(explained(&only).join(" ").contains("zones=a was set, but is not in force yet"));
            assert_eq!(only.local.metrics().last_log_index, last);

            let zone = AttributesChange { zone: Some("a".to_owned()), ..AttributesChange::default() };
            assert_eq!(
                only.members.change_here(MembershipChange::SetAttributes(1, zone), LONG).await,
                Ok(Ok(()))
            );
            assert_causes(only.members.keep_rule(), || alarm().is_none()).await;
            assert_eq!((rule(&only), explained(&only).len()), (Rule::zones([[1].into()]).ok(), 3));
        });
    }
}
