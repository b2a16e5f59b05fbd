//! The coordinator of a comparison: finds the first responses that differ, and gets digests of the states at one index.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, timeout_at};

use super::judge::{ChecksumsAt, Evidence};
use super::queries::{
    AuditSummary, CATCH_UP_TIMEOUTS, ChecksumsQuery, DigestQuery, DigestReply, INDEXES_MAX, OrderVerdict,
    Query, SummaryQuery, VerdictNotice,
};
use super::{Verifier, from_order, from_replay};
use crate::api::builder::REQUEST_MAX;
use crate::api::member::NodeId;
use crate::api::verification::{DivergenceKind, Verdict, Verification};

/// Maximum attempts to agree on an index.
const ATTEMPTS_MAX: usize = 12;
/// Maximum time for a member's digest, as a multiple of the fastest member's.
const SLOWEST_FACTOR: u32 = 20;
/// The schedule pauses for this multiple of the time that the digests took, so they take at most 2 % of one core.
pub(super) const PAUSE_FACTOR: u32 = 50;

/// One comparison of the replicas of a group.
pub(super) struct Comparison<'a> {
    verifier: &'a Arc<Verifier>,
    pub(super) evidence: Evidence,
    /// The time that the digests took, including the wait for their index.
    pub(super) cost: Duration,
}

impl Verifier {
    /// Compares the responses and the states of a group, or with `None` those of the main group.
    pub(crate) async fn verify(self: &Arc<Self>, group: Option<u64>) -> Verification {
        let mut comparison = Comparison::of_responses(self, group).await;
        comparison.add_states().await;
        comparison.conclude().await
    }
}

impl<'a> Comparison<'a> {
    pub(super) async fn of_responses(verifier: &'a Arc<Verifier>, group: Option<u64>) -> Self {
        let evidence = Evidence { group, participants: verifier.participants(group), ..Evidence::default() };
        let mut this = Self { verifier, evidence, cost: Duration::ZERO };
        let all = this.evidence.participants.keys().copied().collect();
        this.evidence.summaries = this.ask_all(&all, SummaryQuery).await;
        let mut nodes = this.remaining();
        // The first difference must not hide a later one among the other members.
        while nodes.len() > 1
            && let Some(at) = this.first_difference(&nodes).await
        {
            nodes = &nodes - &this.evidence.suspects(&at);
            this.evidence.responses.push(at);
        }
        this
    }

    /// Finds the first entry whose response differs between two of these members.
    ///
    /// The ends of the members' ranges cut the log into spans, each covered by the same members throughout. The first span with different
    /// sums is cut again, until it is one entry.
    async fn first_difference(&mut self, nodes: &BTreeSet<NodeId>) -> Option<ChecksumsAt> {
        let ends = self.evidence.summaries.values().flat_map(|it| [it.range.start, it.range.end]);
        let (mut cuts, mut found) = (Vec::from_iter(BTreeSet::from_iter(ends)), None);
        while let Some((span, at)) = self.first_span(nodes, &cuts).await {
            if span.end - span.start == 1 {
                return Some(at);
            }
            // In the sum of a span, the bits for the fields of two programs may be equal by chance.
            let schemes =
                BTreeSet::from_iter(self.evidence.summaries.values().map(|it| it.schemes.responses));
            found = (schemes.len() == 1).then_some(at);
            let step = usize::try_from(span.end - span.start).unwrap_or(usize::MAX).div_ceil(INDEXES_MAX - 1);
            cuts = span.clone().step_by(step).chain([span.end]).collect();
        }
        found
    }

    async fn first_span(
        &mut self,
        nodes: &BTreeSet<NodeId>,
        cuts: &[u64],
    ) -> Option<(Range<u64>, ChecksumsAt)> {
        let sums = self.ask_all(nodes, ChecksumsQuery(cuts.to_vec())).await;
        cuts.iter().zip(cuts.iter().skip(1)).enumerate().find_map(|(cut, (start, end))| {
            let of_span =
                |sums: &[Option<u32>]| Some((*sums.get(cut + 1)?)?.wrapping_sub((*sums.get(cut)?)?));
            let values =
                sums.iter().filter_map(|(node, sums)| Some((*node, of_span(sums)?.into()))).collect();
            let at = ChecksumsAt { kind: DivergenceKind::Response, index: end - 1, values };
            (!self.evidence.suspects(&at).is_empty()).then_some((*start..*end, at))
        })
    }

    /// Gets the digests of the states at one index.
    ///
    /// No member waits for another, so the index must be one that none has passed when the query arrives. In an idle group, that is the
    /// last one. In a busy group it is ahead by a margin, which grows while a member overshoots it. If the writes end before it is
    /// reached, the next attempt has no margin.
    pub(super) async fn add_states(&mut self) {
        let newest = |summaries: &BTreeMap<NodeId, AuditSummary>| {
            summaries.values().map(|it| it.range.end).max().unwrap_or(0)
        };
        let (before, mut margin) = (newest(&self.evidence.summaries), None);
        for _ in 0..ATTEMPTS_MAX {
            let reached = newest(&self.ask_all(&self.remaining(), SummaryQuery).await);
            let end =
                reached.saturating_add(margin.unwrap_or(reached.saturating_sub(before).saturating_mul(4)));
            match self.digests_at(end, reached).await {
                Ok(values) => {
                    let index = end.saturating_sub(1);
                    tracing::debug!(group = self.evidence.group, index, cost = ?self.cost, "compared the states");
                    self.evidence.states = (!values.is_empty()).then_some(ChecksumsAt {
                        kind: DivergenceKind::State,
                        index,
                        values,
                    });
                    return;
                }
                Err(found) if found < end => margin = Some(0),
                Err(found) => margin = Some((found - reached).saturating_mul(4)),
            }
        }
        let cause = "the members have not met at one index; try again";
        self.evidence.failures.extend(self.remaining().into_iter().map(|node| (node, cause.to_owned())));
    }

    /// Fails with the position of a member that has missed `end`. One that has not even `reached` the others is left out instead.
    async fn digests_at(&mut self, end: u64, reached: u64) -> Result<BTreeMap<NodeId, u64>, u64> {
        let query = DigestQuery { end, with_order: true };
        self.evidence.orders.clear();
        let mut silent = self.remaining();
        let mut replies = FuturesUnordered::from_iter(self.queries(&silent, &query));
        let (begun, mut limit, mut values) = (Instant::now(), REQUEST_MAX, BTreeMap::new());
        let catch_up = self.verifier.local.timeouts().election_max.saturating_mul(2 * CATCH_UP_TIMEOUTS);
        while let Ok(Some((node, reply))) = timeout_at(begun + limit, replies.next()).await {
            silent.remove(&node);
            let content = match reply {
                Ok(DigestReply::Digest(content)) => Ok(content),
                Ok(DigestReply::Ordered { content, order }) => {
                    self.evidence.orders.insert(node, order);
                    Ok(content)
                }
                Ok(DigestReply::Missed { end }) if end >= reached => return Err(end),
                Ok(DigestReply::Missed { end }) => Err(format!("it lags by {} entries", reached - end)),
                Err(cause) => Err(cause),
            };
            match content {
                Ok(content) => {
                    self.cost = begun.elapsed();
                    limit = limit.min(self.cost.saturating_mul(SLOWEST_FACTOR).saturating_add(catch_up));
                    values.insert(node, content);
                }
                Err(cause) => drop(self.evidence.failures.insert(node, cause)),
            }
        }
        self.evidence.failures.extend(
            silent.into_iter().map(|node| (node, "its digest takes too long; check its disk".to_owned())),
        );
        Ok(values)
    }

    /// Sends the members their verdicts, and returns all of them.
    pub(super) async fn conclude(&self) -> Verification {
        let verdicts = self
            .evidence
            .participants
            .iter()
            .map(async |(node, it)| (*node, self.notify(*node, it.key).await));
        let members = join_all(verdicts).await.into_iter().collect();
        Verification { index: self.evidence.states.as_ref().map(|at| at.index), members }
    }

    async fn notify(&self, node: NodeId, key: u64) -> Verdict {
        let evidence = &self.evidence;
        let (verdict, confirms_replay) = (evidence.verdict(node), evidence.has_state_of_majority(node));
        let Some(summary) = evidence.summaries.get(&node) else { return verdict };
        let is_decided = !matches!(verdict, Verdict::NotCompared { .. });
        let states = evidence.states.as_ref().filter(|at| is_decided && at.values.contains_key(&node));
        let compared = states.map(|at| (at.index + 1, self.pause()));
        if compared.is_some()
            || matches!(&verdict, Verdict::Differs(found) if Some(found) != evidence.known(node))
        {
            let is_credible =
                |other| evidence.summaries.get(other).is_some_and(|it| it.replay_mismatch.is_none());
            let is_contradicted =
                matches!(&verdict, Verdict::Differs(found) if found.differs_from.iter().any(is_credible));
            let notice = VerdictNotice {
                epoch: summary.epoch,
                verdict: verdict.clone(),
                compared,
                confirms_replay,
                is_contradicted,
                predates_alarm: evidence.known(node).is_none(),
                order: evidence.order_verdict(node),
            };
            // A member that misses its verdict is still due, and compares itself.
            drop(self.verifier.ask(node, key, &notice).await);
        }
        match (&verdict, summary.replay_mismatch.filter(|_| !confirms_replay)) {
            (Verdict::Differs(found), _) if found.is_outvoted => verdict,
            (Verdict::Agrees, None) => match evidence.order_verdict(node) {
                OrderVerdict::Differs(difference) => {
                    Verdict::Differs(from_order(node, evidence.group, difference))
                }
                _ => verdict,
            },
            (_, None) => verdict,
            (_, Some(mismatch)) => Verdict::Differs(from_replay(node, evidence.group, mismatch)),
        }
    }

    pub(super) fn pause(&self) -> Duration {
        self.cost.saturating_mul(PAUSE_FACTOR)
    }

    /// The members that have responded to all queries.
    fn remaining(&self) -> BTreeSet<NodeId> {
        self.evidence
            .summaries
            .keys()
            .copied()
            .filter(|node| !self.evidence.failures.contains_key(node))
            .collect()
    }

    async fn ask_all<Q: Query>(
        &mut self,
        nodes: &BTreeSet<NodeId>,
        query: Q,
    ) -> BTreeMap<NodeId, Q::Response> {
        let mut responses = BTreeMap::new();
        for (node, response) in join_all(self.queries(nodes, &query)).await {
            match response {
                Ok(response) => drop(responses.insert(node, response)),
                Err(cause) => drop(self.evidence.failures.insert(node, cause)),
            }
        }
        responses
    }

    fn queries<'q, Q: Query>(
        &self,
        nodes: &BTreeSet<NodeId>,
        query: &'q Q,
    ) -> Vec<impl Future<Output = (NodeId, Result<Q::Response, String>)> + use<'q, Q>> {
        let asked = self.evidence.participants.iter().filter(|(node, _)| nodes.contains(node));
        let schemes = |node| self.evidence.summaries.get(node).map(|summary| summary.schemes);
        let asked = asked.map(|(node, it)| (self.verifier.clone(), *node, it.key, schemes(node)));
        asked
            .map(|(verifier, node, key, schemes)| async move {
                (node, verifier.ask_program(node, key, schemes, query).await)
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::verification::Divergence;
    use crate::state::checks::divergences::MAIN;
    use crate::test_group::{TestGroup, run};

    #[test]
    fn a_comparison_that_began_before_an_alarm_does_not_end_it() {
        run(async |_| {
            let [node] = TestGroup::voters().await;
            let mut slow = Comparison::of_responses(&node.verifier, None).await;
            node.add(7).await;
            let state = node.local.state();
            let wrong = from_replay(1, None, (DivergenceKind::Response, state.applied().unwrap()));
            state.divergences.insert(MAIN, Divergence { differs_from: vec![2], ..wrong });

            slow.add_states().await;
            assert!(slow.conclude().await.all_agree());
            assert!(state.divergences.get(MAIN).is_some());
            node.verifier.verify(None).await;
            assert!(state.divergences.all().is_empty());
        });
    }
}
