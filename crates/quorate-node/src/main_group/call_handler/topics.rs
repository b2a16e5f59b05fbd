//! The handlers of the topics, in the order of the [table](calls).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_grpc::{CallRefusal, Caller};

use super::{Reporter, STOPPED, requests};
use crate::api::history::History;
use crate::api::member::{Member, NodeId};
use crate::cluster::calls::{self, Call as _, Serve, Topic, TopicAccess, refusal};
use crate::cluster::health::HealthConditions;
use crate::cluster::messages::{ClockReport, EncodedExamples, OfferedRecord, ProbeReply, SurveyReply};
use crate::cluster::type_exchange;
use crate::main_group::MainGroup;
use crate::state::application::cluster_version::ClusterVersion;
use crate::state::checks::command_types::ProbeAnswer;
use crate::state::checks::command_types::record::TypeRecord;
use crate::storage::time_file::TimeRecord;

/// Checks that the caller may call a topic. Returns the body for the handler.
pub(super) fn admit(caller: &Caller, topic: Topic, body: Bytes) -> Result<Bytes, CallRefusal> {
    match topic.access() {
        _ if caller.is_member => Ok(body),
        TopicAccess::Public => Ok(Bytes::new()),
        TopicAccess::Members => Err(CallRefusal::UnknownKind { kind: topic as u32 }),
    }
}

/// Serves one call of a topic.
pub(super) struct TopicServer {
    pub(super) group: Arc<MainGroup>,
    pub(super) caller: Caller,
    pub(super) report: Reporter,
}

impl TopicServer {
    /// An answer about command types after `announce_stop` would make this node count as running again.
    fn check_running(&self) -> Result<(), CallRefusal> {
        if self.group.local.metrics().running_state.is_err() {
            return Err(STOPPED);
        }
        Ok(())
    }
}

impl Serve<calls::Relay> for TopicServer {
    async fn serve(&self, body: Bytes) -> Result<Bytes, CallRefusal> {
        let call = requests::admit(&self.caller, calls::Relay::KIND, &body)?;
        match self.group.leadership.known() {
            Some((id, leader)) if id != self.group.local.id() => {
                Box::pin(self.group.peers.pass_on((id, &leader), body, call.within)).await
            }
            // This node leads, or redirects the caller.
            _ => Box::pin(requests::respond(self.group.clone(), call)).await,
        }
    }
}

impl Serve<calls::Report> for TopicServer {
    async fn serve(&self, (): ()) -> Result<SurveyReply, CallRefusal> {
        Ok((self.report)(&self.group))
    }
}

impl Serve<calls::Health> for TopicServer {
    async fn serve(&self, news: Option<History>) -> Result<HealthConditions, CallRefusal> {
        if let Some(news) = news {
            self.group.history_store.learn(news);
        }

        let has_broken_link = self.group.links.is_broken_to_leader();
        Ok(self.group.eligibility.reported(has_broken_link))
    }
}

impl Serve<calls::Application> for TopicServer {
    async fn serve(&self, query: Bytes) -> Result<Bytes, CallRefusal> {
        self.group.queries.answer(&query).ok_or(CallRefusal::UnknownKind { kind: calls::Application::KIND })
    }
}

impl Serve<calls::Reach> for TopicServer {
    async fn serve(&self, (): ()) -> Result<BTreeSet<NodeId>, CallRefusal> {
        Ok(self.group.eligibility.voters_in_reach().await)
    }
}

impl Serve<calls::Clocks> for TopicServer {
    async fn serve(&self, record: Option<TimeRecord>) -> Result<ClockReport, CallRefusal> {
        Ok(self.group.time.receive(record).await)
    }
}

impl Serve<calls::Verify> for TopicServer {
    async fn serve(&self, query: Bytes) -> Result<Bytes, CallRefusal> {
        let response = self.group.verifier.respond(&query).await;
        response.map(Bytes::from).map_err(|error| refusal(error.to_string()))
    }
}

impl Serve<calls::History> for TopicServer {
    async fn serve(&self, span_ms: u64) -> Result<History, CallRefusal> {
        Ok(self.group.history_store.tell(Duration::from_millis(span_ms)))
    }
}

impl Serve<calls::Version> for TopicServer {
    async fn serve(&self, (): ()) -> Result<ClusterVersion, CallRefusal> {
        Ok(ClusterVersion::NEWEST)
    }
}

impl Serve<calls::Examples> for TopicServer {
    async fn serve(&self, offered: OfferedRecord) -> Result<Option<TypeRecord>, CallRefusal> {
        self.check_running()?;
        Ok(type_exchange::answer(&self.group.local, offered))
    }
}

impl Serve<calls::Link> for TopicServer {
    async fn serve(&self, back: Option<(NodeId, Member)>) -> Result<Result<ProbeReply, String>, CallRefusal> {
        Ok(self.group.links.answer_probe(back).await)
    }
}

impl Serve<calls::LinkedVoters> for TopicServer {
    async fn serve(&self, (): ()) -> Result<BTreeSet<NodeId>, CallRefusal> {
        Ok(self.group.links.linked_voters().await)
    }
}

impl Serve<calls::LinkedWithSpace> for TopicServer {
    async fn serve(&self, members: BTreeSet<NodeId>) -> Result<BTreeSet<NodeId>, CallRefusal> {
        Ok(self.group.links.linked_with_space(members).await)
    }
}

impl Serve<calls::CommitObstacle> for TopicServer {
    async fn serve(&self, (): ()) -> Result<Option<String>, CallRefusal> {
        Ok(self.group.eligibility.commit_obstacle())
    }
}

impl Serve<calls::MetadataRevision> for TopicServer {
    async fn serve(&self, (): ()) -> Result<Option<u64>, CallRefusal> {
        Ok(self.group.reads.metadata_revision().await)
    }
}

impl Serve<calls::MetadataLease> for TopicServer {
    async fn serve(&self, (): ()) -> Result<Option<(u64, Duration)>, CallRefusal> {
        Ok(self.group.reads.share_metadata_lease().await)
    }
}

impl Serve<calls::AppliesMetadata> for TopicServer {
    async fn serve(&self, revision: u64) -> Result<bool, CallRefusal> {
        Ok(self.group.reads.applies_metadata(revision).await)
    }
}

impl Serve<calls::Commands> for TopicServer {
    async fn serve(&self, examples: EncodedExamples) -> Result<Option<Vec<ProbeAnswer>>, CallRefusal> {
        self.check_running()?;
        let types = self.group.local.state().command_types();
        Ok(types.and_then(|types| types.answer_probes(examples.as_bytes())))
    }
}

impl Serve<calls::Stopped> for TopicServer {
    async fn serve(&self, id: NodeId) -> Result<(), CallRefusal> {
        type_exchange::hear_stop(&self.group.local, id);
        Ok(())
    }
}

impl Serve<calls::PrepareRemoval> for TopicServer {
    async fn serve(&self, others_leave: bool) -> Result<bool, CallRefusal> {
        Ok(self.group.members.prepare_own_removal(others_leave))
    }
}

impl Serve<calls::Reports> for TopicServer {
    async fn serve(&self, request: Bytes) -> Result<Bytes, CallRefusal> {
        self.group.reports.respond(&request).map_err(refusal)
    }
}

impl Serve<calls::Fetch> for TopicServer {
    async fn serve(&self, request: Bytes) -> Result<Bytes, CallRefusal> {
        self.group.fetch.respond(&request).await.map_err(refusal)
    }
}
