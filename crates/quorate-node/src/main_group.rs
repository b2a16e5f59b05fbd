//! What is replicated. Each subject is one room, with its data, what callers ask of it, what the leader answers, and what runs
//! in the background. A room gets only the rooms below it that it uses; this file builds them, and starts and ends their work.

mod call_handler;
mod raft_handler;

use std::io;
use std::sync::Arc;

use futures_util::stream::BoxStream;
use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use quorate::watch;
use quorate_grpc::{Incoming, Transport};
use tokio::sync::oneshot;

use self::call_handler::{PeerCallHandler, Reporter};
use self::raft_handler::RaftRequests;
use crate::api::alarm::Checks;
use crate::api::attributes::AttributesChange;
use crate::api::builder::Builder;
use crate::api::error::StopReason;
use crate::cluster::backups::BackupTaker;
use crate::cluster::compaction::SpaceKeeper;
use crate::cluster::eligibility::Eligibility;
use crate::cluster::foreign_nodes::ForeignNodes;
use crate::cluster::history_store::Records;
use crate::cluster::joining::Joining;
use crate::cluster::leadership::Leadership;
use crate::cluster::leadership::transfer::HandOver;
use crate::cluster::local_member::LocalMember;
use crate::cluster::members::MembershipChanger;
use crate::cluster::peers::Peers;
use crate::cluster::purge_watermark::PurgeWatermarks;
use crate::cluster::roster::Reports;
use crate::cluster::time::ClusterTime;
use crate::cluster::time::drift::Clocks;
use crate::cluster::time::timers::Timers;
use crate::network::certificates::Certificates;
use crate::repair::log_refill::Repairs;
use crate::repair::quarantine::Repair;
use crate::repair::state_refill::StateRepair;
use crate::requests::proposals::Proposals;
use crate::requests::queries::Questions;
use crate::requests::reads::Reads;
use crate::state::apply::LogReader;
use crate::state::raft_types::NodeConfig;
use crate::state::snapshots::NodeSnapshots;
use crate::storage::space::Space;
use crate::storage::time_file::TimeRecord;
use quorate_host::probe::Probes;

/// What a start has opened for a group. The library does not run yet.
pub(crate) struct OpenedResources {
    pub(crate) local: LocalMember,
    pub(crate) log: LogReader,
    pub(crate) snapshots: Arc<NodeSnapshots>,
    pub(crate) space: Arc<Space>,
    pub(crate) repair: Arc<Repair>,
    pub(crate) probes: Probes,
    pub(crate) transport: Transport,
    pub(crate) reports: Arc<Reports>,
    pub(crate) certificates: Arc<Certificates>,
    pub(crate) clock: Option<TimeRecord>,
}

/// The rooms of one group.
pub(crate) struct MainGroup {
    pub(crate) local: Arc<LocalMember>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) leadership: Arc<Leadership>,
    pub(crate) foreign_nodes: Arc<ForeignNodes>,
    pub(crate) eligibility: Arc<Eligibility>,
    pub(crate) hand_over: Arc<HandOver>,
    pub(crate) reads: Arc<Reads>,
    pub(crate) time: Arc<ClusterTime>,
    pub(crate) proposals: Arc<Proposals>,
    pub(crate) timers: Timers,
    pub(crate) members: Arc<MembershipChanger>,
    pub(crate) joining: Arc<Joining>,
    pub(crate) backups: Arc<BackupTaker>,
    pub(crate) space: SpaceKeeper,
    pub(crate) copies: Arc<PurgeWatermarks>,
    pub(crate) repair: Arc<Repairs>,
    pub(crate) damage: Arc<StateRepair>,
    pub(crate) clocks: Clocks,
    pub(crate) questions: Questions,
    pub(crate) checks: Checks,
    pub(crate) records: Arc<Records>,
}

impl MainGroup {
    /// Builds the rooms, and starts the library.
    pub(crate) fn new(parts: OpenedResources, options: &Builder) -> Arc<Self> {
        let OpenedResources {
            local,
            log,
            snapshots,
            space,
            repair,
            probes,
            transport,
            reports,
            certificates,
            clock,
        } = parts;
        let (local, limits, dir) = (Arc::new(local), options.limits, &options.data_dir);
        let given =
            || options.members.iter().filter(|addr| **addr != local.member().peer_addr).cloned().collect();

        let peers = Arc::new(Peers::new(transport, local.timeouts().election_max));
        let leadership = Arc::new(Leadership::new(local.clone(), limits.learner_lag));
        let (me, leader, others) = (|| local.clone(), || leadership.clone(), || peers.clone());
        let foreign_nodes = Arc::new(ForeignNodes::new(me(), others(), reports, given()));
        let records = Arc::new(Records::new(me(), others(), space.clone()));
        let eligibility = Arc::new(Eligibility::new(
            me(),
            leader(),
            others(),
            probes,
            space.clone(),
            repair.clone(),
            certificates,
            records.clone(),
        ));
        let hand_over = Arc::new(HandOver::new(me(), leader(), others(), eligibility.clone()));
        let reads = Arc::new(Reads::new(me(), leader(), others()));
        let time = Arc::new(ClusterTime::new(me(), leader(), others(), reads.clone(), dir.clone(), clock));
        let proposals =
            Proposals::new(me(), leader(), others(), reads.clone(), time.clone(), space.clone(), limits);
        let proposals = Arc::new(proposals);
        let members = Arc::new(MembershipChanger::new(
            me(),
            leader(),
            others(),
            eligibility.clone(),
            hand_over.clone(),
            reads.clone(),
        ));
        let joining = Joining::new(
            me(),
            leader(),
            others(),
            members.clone(),
            foreign_nodes.clone(),
            dir.clone(),
            given(),
        );
        let backups =
            Arc::new(BackupTaker::new(me(), reads.clone(), time.clone(), snapshots.clone(), dir.clone()));
        let copies = Arc::new(PurgeWatermarks::new(me(), leader(), others()));
        let damage = StateRepair::new(me(), others(), reads.clone(), backups.clone(), snapshots.clone(), log);

        // The library must know before whether this node is log-only.
        eligibility.tell_standings();
        local.raft().run();
        Arc::new(Self {
            joining: Arc::new(joining),
            space: SpaceKeeper::new(me(), others(), space, snapshots),
            damage: Arc::new(damage),
            clocks: Clocks::new(me(), others()),
            questions: Questions::new(me(), leader(), others(), repair.clone()),
            repair: Arc::new(Repairs::new(me(), leader(), members.clone(), copies.clone(), repair)),
            timers: Timers::new(me(), leader(), time.clone(), proposals.clone()),
            checks: Checks::default(),
            local,
            peers,
            leadership,
            foreign_nodes,
            eligibility,
            hand_over,
            reads,
            time,
            proposals,
            members,
            backups,
            copies,
            records,
        })
    }

    /// Serves other nodes until this one stops, or the sender of `handles` is dropped. The result turns true when all is closed.
    pub(crate) fn serve(
        self: &Arc<Self>,
        incoming: BoxStream<'static, io::Result<Incoming>>,
        handles: watch::Receiver<()>,
        report: Reporter,
    ) -> watch::Receiver<bool> {
        let (stop_serving, stopped_serving) = oneshot::channel::<()>();
        let raft = Arc::new(RaftRequests::new(
            self.local.clone(),
            self.leadership.clone(),
            self.eligibility.clone(),
            self.repair.clone(),
            self.damage.clone(),
            self.space.disk().clone(),
        ));
        let (transport, snapshots) = (self.peers.transport().clone(), self.backups.snapshots().clone());
        let answers = Arc::new(PeerCallHandler::new(Arc::downgrade(self), report));
        let serving = TokioRuntime::spawn(async move {
            let stop = async move { drop(stopped_serving.await) };
            transport.serve::<NodeConfig, _, _, _>(incoming, raft, snapshots, answers, stop).await
        });
        let (group, (down, is_down)) = (self.clone(), watch::channel(false));
        TokioRuntime::spawn(async move {
            group.supervise(handles).await;
            group.take_down().await;
            drop(stop_serving);
            match serving.await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => tracing::warn!(%error, "the server for peers failed while stopping"),
                Err(error) => tracing::warn!(%error, "the server for peers failed while stopping"),
            }
            group.joining.note_replacement().await;
            group.local.close().await;
            down.send_replace(true);
        });
        is_down
    }

    /// Starts the work that begins before the node has entered its cluster.
    pub(crate) fn start_work(self: &Arc<Self>) {
        self.spawn(|group| async move { group.space.keep_space().await });
        self.spawn(|group| async move { group.eligibility.certificates().keep_current().await });
        self.spawn(|group| async move { group.clocks.compare().await });
        self.spawn(|group| async move { group.eligibility.keep_current().await });
        self.spawn(|group| async move { group.hand_over.keep_leader_fit().await });
        self.spawn(|group| async move { group.members.keep_rule().await });
        self.spawn(|group| async move { group.copies.keep_current().await });
        self.spawn(|group| async move { group.joining.greet_members().await });
        self.spawn(|group| async move { group.time.keep_stored().await });
        if self.local.state().application.wake_version().is_some() {
            self.spawn(|group| async move { group.time.keep_time().await });
            self.spawn(|group| async move { group.timers.wake_state().await });
        }
        if self.repair.is_running() {
            self.spawn(|group| async move { group.repair.finish().await });
        }
        if self.local.state().on_disk.is_some() {
            self.spawn(|group| async move { group.damage.keep_state_intact().await });
        }
    }

    /// Starts the work of a node that has entered its cluster, or waits to be added. It was started with these attributes.
    pub(crate) fn start_work_of_member(self: &Arc<Self>, attributes: AttributesChange) {
        self.spawn(|group| async move { group.joining.announce().await });
        self.spawn(|group| async move { group.joining.announce_attributes(attributes).await });
        self.spawn(|group| async move { group.repair.keep_voters().await });
    }

    fn spawn<F: Future<Output = ()> + Send + 'static>(self: &Arc<Self>, work: impl FnOnce(Arc<Self>) -> F) {
        self.local.lifecycle().spawn(work(self.clone()));
    }

    /// Publishes the leader until there is a reason to stop.
    async fn supervise(&self, mut handles: watch::Receiver<()>) {
        let lifecycle = self.local.lifecycle();
        lifecycle.stop(tokio::select! {
            biased;
            reason = lifecycle.stopping() => reason,
            // Nothing is ever sent. The channel closes when the last handle is dropped.
            _ = handles.changed() => StopReason::Shutdown,
            reason = self.local.death() => reason,
            reason = self.foreign_nodes.until_left_behind() => reason,
            never = self.leadership.follow() => match never {},
        });
    }

    /// Shuts down the library and all connections.
    async fn take_down(&self) {
        if let Some(reason) =
            self.local.lifecycle().stop_reason().filter(|reason| *reason != StopReason::Shutdown)
        {
            tracing::error!(%reason, "stopping the node");
        }
        self.backups.snapshots().close_views();
        if let Err(error) = self.local.raft().shutdown().await {
            tracing::warn!(%error, "the Raft library failed while stopping");
        }
        self.leadership.close();
        self.eligibility.probes().stop();
        self.proposals.close();
        self.peers.transport().close();
    }
}
