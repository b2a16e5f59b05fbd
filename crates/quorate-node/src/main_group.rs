//! The main group: the node's own Raft group, which replicates the application's state, or the catalog of a fleet.
//!
//! It consists of one component for each subject of the layers from `cluster/` up to `verify/`. A component has the caller's side,
//! the leader's side and the background task of its subject, and its constructor names the components that it uses. This file builds them,
//! starts their tasks, and shuts them down. [`raft_handler`] and [`call_handler`] serve the requests of other nodes.
//!
//! A request for the leader has two functions. For example, `change` runs on any node, finds the leader and retries, and `change_here` does
//! the work if this node leads. A parameter `within` is a timeout.

mod call_handler;
mod disk_checks;
mod log_fetch;
mod raft_handler;

use std::io;
use std::sync::Arc;

use futures_util::stream::BoxStream;
use quorate::impls::TokioRuntime;
use quorate::{AsyncRuntime as _, watch};
use quorate_grpc::{Incoming, Transport};
use tokio::sync::oneshot;

use self::call_handler::{PeerCallHandler, Reporter};
use self::log_fetch::LogFetch;
use self::raft_handler::RaftRequests;
use crate::api::alarm::{Alarm, AlarmChecks, AlarmKind};
use crate::api::attributes::AttributesChange;
use crate::api::builder::Builder;
use crate::api::error::StopReason;
use crate::api::status::Program;
use crate::backups::BackupTaker;
use crate::cluster::foreign_nodes::ForeignNodes;
use crate::cluster::history_store::HistoryStore;
use crate::cluster::local_member::LocalMember;
use crate::cluster::peers::Peers;
use crate::cluster::roster::ForeignHandshakes;
use crate::cluster::type_exchange;
use crate::compaction::purge_watermark::PurgeWatermarks;
use crate::compaction::reclaim::keep_reclaiming;
use crate::joining::Joining;
use crate::leadership::Leadership;
use crate::leadership::connection::LeaderConnection;
use crate::leadership::eligibility::Eligibility;
use crate::leadership::links::Links;
use crate::leadership::reports::Reports;
use crate::leadership::requests::TransferRequests;
use crate::leadership::situation::Observer;
use crate::leadership::steering::Steering;
use crate::members::MembershipChanger;
use crate::members::version::VersionRaiser;
use crate::network::certificates::Certificates;
use crate::proposals::Proposals;
use crate::proposals::migrations::Migrator;
use crate::proposals::timers::Timers;
use crate::reads::Reads;
use crate::reads::queries::ApplicationQueries;
use crate::repair::log_refill::LogRepair;
use crate::repair::state_refill::StateRepair;
use crate::state::records::raft_types::NodeConfig;
use crate::state::replicated::apply::LogReader;
use crate::state::replicated::snapshots::NodeSnapshots;
use crate::storage::held_timers;
use crate::storage::quarantine::RepairMarker;
use crate::storage::space::Space;
use crate::storage::time_file::TimeRecord;
use crate::time::ClusterTime;
use crate::time::drift::ClockDriftMonitor;
use crate::verify::Verifier;
use quorate_host::probe::Probes;

/// The resources that [`start`](crate::node::start) has opened for the group. The library does not run yet.
pub(crate) struct OpenedResources {
    pub(crate) local: LocalMember,
    pub(crate) log: LogReader,
    pub(crate) snapshots: Arc<NodeSnapshots>,
    pub(crate) space: Arc<Space>,
    pub(crate) repair: Arc<RepairMarker>,
    pub(crate) probes: Probes,
    pub(crate) transport: Transport,
    pub(crate) reports: Arc<ForeignHandshakes>,
    pub(crate) certificates: Arc<Certificates>,
    /// The stored record of the cluster time, from the file `clock`.
    pub(crate) clock: Option<TimeRecord>,
}

/// The components of the main group.
pub(crate) struct MainGroup {
    pub(crate) local: Arc<LocalMember>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) leadership: Arc<Leadership>,
    pub(crate) foreign_nodes: Arc<ForeignNodes>,
    pub(crate) eligibility: Arc<Eligibility>,
    pub(crate) links: Arc<Links>,
    pub(crate) reports: Arc<Reports>,
    pub(crate) steering: Arc<Steering>,
    pub(crate) transfer: Arc<TransferRequests>,
    pub(crate) reads: Arc<Reads>,
    pub(crate) time: Arc<ClusterTime>,
    pub(crate) proposals: Arc<Proposals>,
    pub(crate) timers: Timers,
    pub(crate) migrator: Migrator,
    pub(crate) members: Arc<MembershipChanger>,
    pub(crate) version: VersionRaiser,
    pub(crate) joining: Arc<Joining>,
    pub(crate) backups: Arc<BackupTaker>,
    pub(crate) space: Arc<Space>,
    pub(crate) watermarks: Arc<PurgeWatermarks>,
    pub(crate) log_repair: Arc<LogRepair>,
    pub(crate) state_repair: Arc<StateRepair>,
    pub(crate) verifier: Arc<Verifier>,
    pub(crate) fetch: LogFetch,
    pub(crate) clock_drift: ClockDriftMonitor,
    pub(crate) queries: ApplicationQueries,
    pub(crate) checks: AlarmChecks,
    pub(crate) history_store: Arc<HistoryStore>,
    /// As the application has named it.
    pub(crate) program: Program,
}

impl MainGroup {
    /// Builds the components, and starts the library.
    pub(crate) fn new(parts: OpenedResources, options: &Builder) -> Arc<Self> {
        let OpenedResources {
            local,
            log,
            snapshots,
            space,
            repair,
            probes,
            transport,
            reports: handshakes,
            certificates,
            clock,
        } = parts;
        let local = Arc::new(local);
        let mut seed_addrs = options.members.clone();
        seed_addrs.retain(|addr| *addr != local.member().peer_addr);

        // The other nodes, and which of them leads.
        let election_max = local.timeouts().election_max;
        let peers = Arc::new(Peers::new(transport, election_max));
        let leadership = Arc::new(Leadership::new(local.clone(), peers.clone(), options.limits.learner_lag));
        let foreign_nodes =
            Arc::new(ForeignNodes::new(local.clone(), peers.clone(), handshakes, seed_addrs.clone()));
        let history_store = Arc::new(HistoryStore::new(local.clone(), peers.clone(), space.clone()));
        let eligibility = Arc::new(Eligibility::new(
            local.clone(),
            leadership.clone(),
            peers.clone(),
            probes,
            space.clone(),
            repair.clone(),
            certificates,
            history_store.clone(),
        ));
        let links =
            Arc::new(Links::new(local.clone(), leadership.clone(), peers.clone(), eligibility.clone()));

        // Who should lead.
        let reports = Arc::new(Reports::new(local.clone(), peers.clone(), links.clone()));
        let steering = Arc::new(Steering::new(
            local.clone(),
            leadership.clone(),
            eligibility.clone(),
            reports.clone(),
            history_store.clone(),
            Observer::new(local.clone(), leadership.clone(), eligibility.clone(), links.clone()),
        ));
        let (transfer, steer) =
            TransferRequests::new(local.clone(), leadership.clone(), eligibility.clone(), steering.clone());
        let transfer = Arc::new(transfer);

        // Reads and writes.
        let reads = Arc::new(Reads::new(local.clone(), leadership.clone(), peers.clone()));
        let time = Arc::new(ClusterTime::new(
            local.clone(),
            leadership.clone(),
            peers.clone(),
            reads.clone(),
            options.data_dir.clone(),
            clock,
        ));
        let proposals = Arc::new(Proposals::new(
            local.clone(),
            leadership.clone(),
            peers.clone(),
            reads.clone(),
            time.clone(),
            space.clone(),
            options.limits,
        ));

        // Changes of the membership.
        let members = Arc::new(MembershipChanger::new(
            local.clone(),
            leadership.clone(),
            peers.clone(),
            eligibility.clone(),
            transfer.clone(),
            reads.clone(),
        ));
        let joining = Arc::new(Joining::new(
            local.clone(),
            leadership.clone(),
            peers.clone(),
            members.clone(),
            foreign_nodes.clone(),
            options,
            seed_addrs,
        ));

        // Backups, repair and comparison of the state.
        let backups = Arc::new(BackupTaker::new(
            local.clone(),
            reads.clone(),
            time.clone(),
            snapshots.clone(),
            options.data_dir.clone(),
        ));
        let watermarks = Arc::new(PurgeWatermarks::new(local.clone(), leadership.clone(), peers.clone()));
        let state_repair = Arc::new(StateRepair::new(
            local.clone(),
            peers.clone(),
            reads.clone(),
            backups.clone(),
            snapshots,
            log.clone(),
        ));
        let verifier = Verifier::new(
            local.clone(),
            peers.clone(),
            transfer.clone(),
            backups.clone(),
            state_repair.clone(),
            options,
        );

        // The library must know whether this node is log-only before it runs.
        eligibility.update_voter_attributes();
        steering.take_charge();
        local.raft().run();
        local.lifecycle().spawn(steer);

        // No other component uses these.
        let fetch = LogFetch {
            local: local.clone(),
            peers: peers.clone(),
            eligibility: eligibility.clone(),
            steering: steering.clone(),
            space: space.clone(),
            state_repair: state_repair.clone(),
            verifier: verifier.clone(),
            log,
        };
        let clock_drift = ClockDriftMonitor::new(local.clone(), peers.clone());
        let queries =
            ApplicationQueries::new(local.clone(), leadership.clone(), peers.clone(), repair.clone());
        let log_repair = Arc::new(LogRepair::new(
            local.clone(),
            leadership.clone(),
            members.clone(),
            watermarks.clone(),
            repair,
        ));
        let version =
            VersionRaiser::new(local.clone(), peers.clone(), members.clone(), options.holds_cluster_version);
        let timers = Timers::new(local.clone(), leadership.clone(), time.clone(), proposals.clone());
        let migrator = Migrator::new(local.clone(), leadership.clone(), proposals.clone());

        Arc::new(Self {
            local,
            peers,
            leadership,
            foreign_nodes,
            eligibility,
            links,
            reports,
            steering,
            transfer,
            reads,
            time,
            proposals,
            timers,
            migrator,
            members,
            version,
            joining,
            backups,
            space,
            watermarks,
            log_repair,
            state_repair,
            verifier,
            fetch,
            clock_drift,
            queries,
            checks: AlarmChecks::default(),
            program: options.program.clone(),
            history_store,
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
            self.leader_connection(),
            self.steering.clone(),
            self.log_repair.clone(),
            self.state_repair.clone(),
            self.verifier.clone(),
            self.space.clone(),
        ));
        let transport = self.peers.transport().clone();
        let snapshots = self.backups.snapshots().clone();
        let calls = Arc::new(PeerCallHandler::new(Arc::downgrade(self), report));
        let serving = TokioRuntime::spawn(async move {
            let stop = async move { drop(stopped_serving.await) };
            transport.serve::<NodeConfig, _, _, _>(incoming, raft, snapshots, calls, stop).await
        });

        let group = self.clone();
        let (down, is_down) = watch::channel(false);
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
        self.spawn(|group| async move { group.keep_checking_disk().await });
        self.spawn(|group| async move { group.eligibility.certificates().keep_current().await });
        self.spawn(|group| async move {
            keep_reclaiming(&group.local, &group.space, group.backups.snapshots()).await
        });
        self.spawn(|group| async move { group.clock_drift.compare().await });
        self.spawn(|group| async move { group.eligibility.keep_current().await });
        self.spawn(|group| async move { group.eligibility.keep_watching_progress().await });
        self.spawn(|group| async move { group.reports.keep_exchanging().await });
        self.spawn(|group| async move { group.fetch.keep_fetching().await });
        self.spawn(|group| async move { group.leader_connection().keep_watching().await });
        self.spawn(|group| async move { group.leadership.keep_sampling_lag().await });
        self.spawn(|group| async move { group.links.keep_probing().await });
        self.spawn(|group| async move { group.links.keep_asking_for_space().await });
        self.spawn(|group| async move { group.members.keep_rule().await });
        self.spawn(|group| async move { group.version.keep_raising().await });
        self.spawn(|group| async move { group.watermarks.keep_current().await });
        self.spawn(|group| async move { group.joining.greet_members().await });
        self.spawn(|group| async move { type_exchange::keep_exchanged(&group.local, &group.peers).await });
        self.spawn(|group| async move { type_exchange::keep_stored(&group.local).await });
        self.spawn(|group| async move { group.time.keep_stored().await });
        self.spawn(|group| async move { group.local.removal_notice().keep_expiring().await });

        // Idempotency keys need the time, also if the state does not.
        if self.local.state().backing.holds_state() {
            self.spawn(|group| async move { group.time.keep_time().await });
        }
        if self.local.identity().holds_timers {
            let text = format!(
                "it was restored with its timers held, so none fires. To release them, {}",
                held_timers::RELEASE
            );
            self.checks.add(Arc::new(move || Some(Alarm::new(AlarmKind::TimersHeld, text.clone()))));
        } else if self.local.state().application.wake_version().is_some() {
            self.spawn(|group| async move { group.timers.wake_state().await });
        }
        if self.log_repair.is_running() {
            self.spawn(|group| async move { group.log_repair.finish().await });
        }
        if self.local.state().backing.is_on_disk() {
            self.spawn(|group| async move { group.state_repair.keep_state_intact().await });
            if self.local.state().application.schema_version() > Some(0) {
                self.spawn(|group| async move { group.migrator.keep_migrating().await });
            }
        }
    }

    /// Starts the work of a node that has entered its cluster, or waits to be added. It announces `attributes` to the leader.
    pub(crate) fn start_work_of_member(self: &Arc<Self>, attributes: AttributesChange) {
        if !self.checks_rows_of_groups() {
            self.start_announcing();
        }
        self.spawn(|group| async move { group.foreign_nodes.watch_for_second_restore().await });
        self.spawn(|group| async move { group.joining.announce_attributes(attributes).await });
        self.spawn(|group| async move { group.log_repair.keep_voters().await });
        self.spawn(|group| async move { group.verifier.keep_comparing().await });
    }

    /// Whether this is the catalog of a fleet on tables, which checks its program against the rows after this group has
    /// started.
    pub(crate) fn checks_rows_of_groups(&self) -> bool {
        self.local.fleet().has_groups() && self.local.state().application.schema_version().is_some()
    }

    /// Call this only once the program has passed the check of the rows. When the last member announces a new version, the new indexes begin,
    /// and the former program can no longer start.
    pub(crate) fn start_announcing(self: &Arc<Self>) {
        self.spawn(|group| async move { group.joining.announce().await });
    }

    fn leader_connection(&self) -> LeaderConnection {
        LeaderConnection::new(self.local.clone(), self.peers.clone(), self.reports.clone())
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
            reason = self.local.until_library_stops() => reason,
            // Nodes of another cluster answer at the addresses of a majority of the voters.
            reason = self.foreign_nodes.until_left_behind() => reason,
            never = self.leadership.follow() => match never {},
        });
    }

    /// Shuts down the library and all connections. Only `Node::shutdown` has tried to transfer leadership and store checkpoints first.
    async fn take_down(&self) {
        if let Some(reason) = self.local.lifecycle().stop_reason()
            && reason != StopReason::Shutdown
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
        type_exchange::announce_stop(&self.local, &self.peers).await;
        self.peers.transport().close();
    }
}
