//! The queries of a comparison, both client and server. They are JSON, and each concerns one replica.
//!
//! A position is an *end* here: the index of the next entry to apply.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorate_host::Host;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::Verifier;
use crate::api::builder::REQUEST_MAX;
use crate::api::member::NodeId;
use crate::api::verification::{Divergence, DivergenceKind, RefillError, Verdict};
use crate::cluster::calls;
use crate::cluster::messages::PeerCallError;
use crate::state::application::digest::{Schemes, StateDigest};
use crate::state::checks::audit::{Audited, OrderDifference};

/// Maximum indexes in a query for checksums.
pub(super) const INDEXES_MAX: usize = 2048;
/// Maximum wait for a replica that lags, but makes progress, in election timeouts.
pub(super) const CATCH_UP_TIMEOUTS: u32 = 30;

/// A query, with the type of its response.
pub(super) trait Query: Sync {
    type Response: Serialize + DeserializeOwned + Send;

    fn to_wire(&self) -> AuditQuery;
}

/// Asks what a replica can compare.
pub(super) struct SummaryQuery;

impl Query for SummaryQuery {
    type Response = AuditSummary;

    fn to_wire(&self) -> AuditQuery {
        AuditQuery::Summary
    }
}

/// Asks for the running checksum before each of these indexes, where the replica has it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct ChecksumsQuery(pub(super) Vec<u64>);

impl Query for ChecksumsQuery {
    type Response = Vec<Option<u32>>;

    fn to_wire(&self) -> AuditQuery {
        AuditQuery::Checksums(self.clone())
    }
}

/// Asks for the digest of the state with the entries below `end`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct DigestQuery {
    pub(super) end: u64,
    /// Whether the coordinator reads [`DigestReply::Ordered`]. That of 0.1.5 does not.
    #[serde(default)]
    pub(super) with_order: bool,
}

impl Query for DigestQuery {
    type Response = DigestReply;

    fn to_wire(&self) -> AuditQuery {
        AuditQuery::Digest(self.clone())
    }
}

/// Lets a replica take the state of a donor. The response names the file with the former state.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct RefillQuery {
    pub(super) group: Option<u64>,
    pub(super) donors: Vec<NodeId>,
}

impl Query for RefillQuery {
    type Response = Result<PathBuf, RefillError>;

    fn to_wire(&self) -> AuditQuery {
        AuditQuery::Refill(self.clone())
    }
}

impl Query for VerdictNotice {
    type Response = ();

    fn to_wire(&self) -> AuditQuery {
        AuditQuery::Verdict(self.clone())
    }
}

/// A [`Query`] on the wire.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum AuditQuery {
    Summary,
    Checksums(ChecksumsQuery),
    Digest(DigestQuery),
    Verdict(VerdictNotice),
    Refill(RefillQuery),
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct AuditSummary {
    /// Identifies the present state: the node's incarnation, and the number of states that the replica has loaded in it.
    pub(super) epoch: (u64, u64),
    pub(super) schemes: Schemes,
    /// The entries with checksums. It ends after the last applied one.
    pub(super) range: Range<u64>,
    /// The last verdict, if the replica differs.
    pub(super) divergence: Option<Divergence>,
    pub(super) replay_mismatch: Option<(DivergenceKind, u64)>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum DigestReply {
    Digest(u64),
    Ordered {
        content: u64,
        order: u64,
    },
    /// The replica has passed the index, or does not reach it.
    Missed {
        end: u64,
    },
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct VerdictNotice {
    pub(super) epoch: (u64, u64),
    pub(super) verdict: Verdict,
    /// Set if the state was compared: the end at which, and the pause before the schedule continues.
    pub(super) compared: Option<(u64, Duration)>,
    /// Whether a majority has the same state without having changed its own results.
    pub(super) confirms_replay: bool,
    /// See [`AuditRecord::is_contradicted`](crate::state::checks::audit::AuditRecord::is_contradicted).
    pub(super) is_contradicted: bool,
    /// Whether the member had no alarm when the comparison began.
    #[serde(default)]
    pub(super) predates_alarm: bool,
    /// The result for the order of the state. It is apart from `verdict`, which decides whether the replica serves.
    #[serde(default)]
    pub(super) order: OrderVerdict,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum OrderVerdict {
    #[default]
    NotCompared,
    Agrees,
    Differs(OrderDifference),
}

impl Verifier {
    /// Sends a query to the replica with this key on a member, which may be this node.
    pub(super) async fn ask<Q: Query>(
        self: &Arc<Self>,
        node: NodeId,
        key: u64,
        query: &Q,
    ) -> Result<Q::Response, String> {
        self.ask_program(node, key, None, query).await
    }

    /// The same, but fails unless the member still has these schemes.
    ///
    /// A member may restart with another version between two queries of a comparison. Its new digest would then be compared as one of the
    /// version in its summary, and raise a false alarm.
    pub(super) async fn ask_program<Q: Query>(
        self: &Arc<Self>,
        node: NodeId,
        key: u64,
        schemes: Option<Schemes>,
        query: &Q,
    ) -> Result<Q::Response, String> {
        let query = &query.to_wire();
        let within = match query {
            AuditQuery::Digest(_) | AuditQuery::Refill(_) => REQUEST_MAX,
            _ => self.local.timeouts().election_max.saturating_mul(2),
        };
        let body = serde_json::to_vec(&(key, schemes, query)).map_err(|error| error.to_string())?;

        if node == self.local.id() {
            let response = timeout(within, self.respond(&body)).await.map_err(|_| "it does not respond")?;
            return response
                .and_then(|json| serde_json::from_slice(&json))
                .map_err(|error| error.to_string())?;
        }

        let members = self.local.state().members();
        let member = members.membership.get_node(&node).ok_or("it is no member")?;
        let ask = || self.peers.ask::<calls::Verify>((node, member), body.clone().into(), within);
        let mut response = ask().await;
        // The first query may meet a connection that a restart has broken.
        if matches!((query, &response), (AuditQuery::Summary, Err(PeerCallError::Undelivered(_)))) {
            tokio::time::sleep(self.local.timeouts().election_min).await;
            response = ask().await;
        }

        let json = response.map_err(|error| format!("it does not respond ({error})"))?;
        serde_json::from_slice(&json).map_err(|error| format!("it does not respond ({error})"))?
    }

    /// Serves a query. The response is a `Result` whose error is a text.
    pub(crate) async fn respond(self: &Arc<Self>, body: &[u8]) -> serde_json::Result<Vec<u8>> {
        /// Takes the query, so that only its own type of response compiles.
        fn json<Q: Query>(_: &Q, response: Result<Q::Response, String>) -> serde_json::Result<Vec<u8>> {
            serde_json::to_vec(&response)
        }
        fn failure(cause: &str) -> serde_json::Result<Vec<u8>> {
            serde_json::to_vec(&Err::<(), _>(cause))
        }

        let (key, schemes, query): (_, Option<Schemes>, _) = serde_json::from_slice(body)?;
        let Some(replica) = self.replica(key).await else {
            return failure("its replica does not run");
        };
        if schemes.is_some_and(|schemes| schemes != replica.schemes()) {
            return failure("it has restarted with another version; try again");
        }

        match query {
            AuditQuery::Summary => json(&SummaryQuery, Ok(self.summary(key, &*replica))),
            AuditQuery::Checksums(query) => {
                let record = replica.audit().record();
                let checksums = query.0.iter().take(INDEXES_MAX).map(|index| record.responses.before(*index));
                json(&query, Ok(checksums.collect()))
            }
            AuditQuery::Digest(query) => json(&query, self.digest(replica, &query).await),
            AuditQuery::Verdict(notice) => {
                self.accept(key, &*replica, notice.clone());
                self.store_divergences().await;
                self.replace_wrong_checkpoint(&*replica).await;
                json(&notice, Ok(()))
            }
            AuditQuery::Refill(query) => {
                drop(replica);
                json(&query, Ok(self.refill_here(query.group, key, query.donors.clone()).await))
            }
        }
    }

    pub(super) fn summary(&self, key: u64, replica: &dyn Audited) -> AuditSummary {
        let divergence = self.local.state().divergences.get(key);
        let (schemes, range) = (replica.schemes(), replica.audit().range());
        let record = replica.audit().record();
        let epoch = (self.local.identity().incarnation(), record.loads);
        AuditSummary { epoch, schemes, range, divergence, replay_mismatch: record.replay_mismatch }
    }

    async fn digest(
        &self,
        replica: Arc<dyn Audited>,
        &DigestQuery { end, with_order }: &DigestQuery,
    ) -> Result<DigestReply, String> {
        let (host, election) = (Host::default(), self.local.timeouts().election_max);
        let permit =
            timeout(election.saturating_mul(CATCH_UP_TIMEOUTS), self.digests.clone().acquire_owned()).await;
        let permit = permit.map_err(|_| "other verifications are in progress; try again")?;
        let frozen = replica.clone();
        // The permit goes with the work, which continues if this future is dropped.
        let requested = host.blocking(move || (frozen.view_at(end), permit)).await;
        let (mut view, permit) = requested.map_err(|error| error.to_string())?;
        let (applied, mut waits) = (|| replica.audit().range().end, 0..CATCH_UP_TIMEOUTS);
        let view = loop {
            let before = applied();
            match timeout(election, &mut view).await {
                Ok(Ok(view)) => break view?,
                Err(_) if applied() > before && waits.next().is_some() => {}
                _ => return Ok(DigestReply::Missed { end: applied() }),
            }
        };
        let (caller, _waiting) = oneshot::channel::<()>();
        let digest = host.blocking(move || (replica.digest_of(view, &|| !caller.is_closed()), permit).0);
        tokio::select! {
            biased;
            digest = digest => {
                let digest = digest.map_err(|error| error.to_string())?;
                let StateDigest { content, order } = digest.map_err(|cause| format!("its state cannot be read: {cause}"))?;
                Ok(match order {
                    Some(order) if with_order => DigestReply::Ordered { content, order },
                    _ => DigestReply::Digest(content),
                })
            }
            reason = self.local.lifecycle().stopping() => Err(reason.to_string()),
        }
    }

    fn accept(&self, key: u64, replica: &dyn Audited, notice: VerdictNotice) {
        let mut record = replica.audit().record();
        // A slow verification may end after the refill that another one has caused.
        if notice.epoch != (self.local.identity().incarnation(), record.loads) {
            return;
        }
        if let Some((end, pause)) = notice.compared {
            (record.state_compared, record.verified_at) =
                (end, self.peers.listening_since().elapsed().checked_add(pause));
            record.undecided = 0;
        }
        let was_contradicted = record.is_contradicted.replace(notice.is_contradicted).unwrap_or(false);
        record.is_checkpoint_due |= notice.is_contradicted != was_contradicted;
        record.is_checkpoint_wrong |= notice.is_contradicted && !was_contradicted;
        if notice.confirms_replay {
            record.forget_replay_mismatch();
        }
        match notice.order {
            OrderVerdict::Differs(difference) => record.order_difference = Some(difference),
            // All members may have left their own past together.
            OrderVerdict::Agrees if record.has_disputed_order() => record.order_difference = None,
            _ => {}
        }
        // `record` stays locked, so that two verdicts on this replica do not interleave.
        if notice.verdict == Verdict::Agrees {
            self.disputed_installs.lock().remove(&key);
        }
        let divergences = &self.local.state().divergences;
        match (notice.verdict, divergences.get(key)) {
            (Verdict::Differs(divergence), known) if known.as_ref() != Some(&divergence) => {
                tracing::error!("{divergence}");
                divergences.insert(key, divergence);
            }
            // A slow verification may have compared the responses before a wrong one, which another has found since.
            (Verdict::Agrees, _) if notice.predates_alarm => {}
            // An equal state at an earlier index says nothing about a later difference.
            (Verdict::Agrees, Some(known)) if notice.compared.is_some_and(|(end, _)| end > known.index) => {
                tracing::info!(group = known.group, "the state agrees with the majority again");
                divergences.remove(key);
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_queries_have_their_released_json() {
        let refill = RefillQuery { group: None, donors: vec![2] };
        for (query, json) in [
            (SummaryQuery.to_wire(), r#""summary""#),
            (ChecksumsQuery(vec![5]).to_wire(), r#"{"checksums":[5]}"#),
            (DigestQuery { end: 5, with_order: true }.to_wire(), r#"{"digest":{"end":5,"with_order":true}}"#),
            (refill.to_wire(), r#"{"refill":{"group":null,"donors":[2]}}"#),
        ] {
            assert_eq!(serde_json::to_string(&query).unwrap(), json);
        }
        let released = serde_json::from_str(r#"{"digest":{"end":5}}"#).unwrap();
        assert!(matches!(released, AuditQuery::Digest(DigestQuery { end: 5, with_order: false })));
    }
}
