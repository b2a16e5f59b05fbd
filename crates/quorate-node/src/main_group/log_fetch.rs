//! Fetches a greater log, or a snapshot, from a node that need not lead, and serves such requests. The
//! [policy](crate::leadership::policy) names the donors, and `fetch.rs` of `quorate-core` has the rules that make this safe.

use std::sync::Arc;

use bytes::Bytes;
use quorate::storage::RaftLogReader as _;
use quorate::type_config::alias::LeaderIdOf;
use quorate_core::Supply;
use quorate_core::message::{DonorLog, EntryIds, FetchRequest};
use quorate_log::Codec as _;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::api::builder::REQUEST_MAX;
use crate::api::member::{Member, NodeId};
use crate::cluster::calls;
use crate::cluster::local_member::LocalMember;
use crate::cluster::peers::Peers;
use crate::cluster::type_exchange;
use crate::leadership::eligibility::{Eligibility, STALL_TIMEOUTS};
use crate::leadership::steering::Steering;
use crate::repair::state_refill::StateRepair;
use crate::state::application::command::{decode, encode};
use crate::state::records::old_formats::EntryCodec;
use crate::state::records::raft_types::{LogId, NodeConfig, SnapshotOf, Vote};
use crate::state::replicated::apply::LogReader;
use crate::state::replicated::snapshots::SnapshotFile;
use crate::storage::space::Space;
use crate::verify::Verifier;

/// A [`FetchRequest`], in postcard.
#[derive(Serialize, Deserialize)]
struct Request {
    committed: Option<LogId>,
    uncommitted: Vec<LogId>,
}

/// What a donor sends, in postcard.
#[derive(Serialize, Deserialize)]
enum Response {
    /// A [`DonorLog`], and entries as the log stores them.
    Entries {
        vote: Vote,
        last: LogId,
        prev: Option<LogId>,
        entries: Vec<Bytes>,
    },
    /// The fetcher needs a snapshot that covers this index.
    Snapshot {
        vote: Vote,
        purged: u64,
    },
    UpToDate,
    NotYet,
}

/// Both ends of a fetch.
pub(crate) struct LogFetch {
    pub(super) local: Arc<LocalMember>,
    pub(super) peers: Arc<Peers>,
    pub(super) eligibility: Arc<Eligibility>,
    pub(super) steering: Arc<Steering>,
    pub(super) space: Arc<Space>,
    pub(super) state_repair: Arc<StateRepair>,
    pub(super) verifier: Arc<Verifier>,
    pub(super) log: LogReader,
}

impl LogFetch {
    /// Background task: fetches while the policy names donors.
    pub(super) async fn keep_fetching(&self) {
        let mut named = self.steering.donors();
        loop {
            // `self` owns the sender, so the channel stays open.
            let Ok(donors) = named.wait_for(|donors| !donors.is_empty()).await.map(|donors| donors.clone())
            else {
                return;
            };
            for (id, member) in &donors {
                // A change of the order alone ends no fetch. Two donors could otherwise undo each other's entries.
                let is_dropped = async {
                    drop(named.wait_for(|donors| donors.iter().all(|(other, _)| other != id)).await)
                };
                let fetched = tokio::select! {
                    biased;
                    () = is_dropped => break,
                    fetched = self.fetch_from(*id, member) => fetched,
                };
                match fetched {
                    Ok(()) => break,
                    Err(cause) => tracing::debug!(donor = id, cause, "cannot fetch entries"),
                }
            }
            sleep(self.local.timeouts().heartbeat / 10).await;
        }
    }

    /// Returns when this log is as great as the donor's.
    async fn fetch_from(&self, id: NodeId, member: &Member) -> Result<(), String> {
        type_exchange::compared(&self.local).await.map_err(|_| "this node has stopped")?;
        let mut snapshot = None;
        loop {
            let FetchRequest { committed, uncommitted } =
                self.local.raft().read_replica(|replica, _| replica.fetch_request());
            let request = encode(&Request { committed, uncommitted })?;
            // A slow link may take any time. The policy drops a donor whose link fails.
            let response = self.peers.ask::<calls::Fetch>((id, member), request, REQUEST_MAX).await;
            let response = match response {
                Ok(response) => decode(&response)?,
                Err(failure) => return self.pause_after(failure.to_string()).await,
            };

            let taken = match response {
                Response::UpToDate => return Ok(()),
                Response::NotYet => Err("the donor still writes its entries".to_owned()),
                Response::Entries { vote, last, prev, entries } => {
                    self.append(&DonorLog { vote, last, prev }, &entries).await
                }
                // The donor's vote must not be older than its snapshot, so only the next response has the one to use.
                Response::Snapshot { vote, purged } => match snapshot.take() {
                    Some(snapshot) => self.install(id, vote, snapshot).await,
                    None => {
                        tracing::info!(donor = id, "fetching a snapshot, in order to stand for election");
                        let received = self.state_repair.request_snapshot(id, member, purged).await;
                        received.map(|received| snapshot = Some(received))
                    }
                },
            };
            if let Err(cause) = taken {
                return self.pause_after(cause).await;
            }
            self.steering.wake();
        }
    }

    async fn pause_after(&self, cause: String) -> Result<(), String> {
        sleep(self.local.timeouts().heartbeat).await;
        Err(cause)
    }

    async fn append(
        &self,
        donor: &DonorLog<LeaderIdOf<NodeConfig>>,
        entries: &[Bytes],
    ) -> Result<(), String> {
        let entries: Result<Vec<_>, _> = entries.iter().map(EntryCodec::decode_shared).collect();
        let entries = entries.map_err(|error| format!("cannot decode an entry: {error}"))?;
        let _arriving = self.space.arrive(&entries).await;
        self.local.raft().append_fetched(donor, entries).await.map_err(|refusal| refusal.reason().to_owned())
    }

    async fn install(
        &self,
        donor: NodeId,
        vote: Vote,
        snapshot: SnapshotOf<SnapshotFile>,
    ) -> Result<(), String> {
        if !self.verifier.prepare_main_install(donor, &snapshot.meta).await {
            return Err("the state of this node must be saved first".to_owned());
        }
        self.local.raft().install_fetched(vote, snapshot).await.map_err(|error| error.to_string())
    }

    /// Serves the request of a fetcher.
    pub(super) async fn respond(&self, request: &[u8]) -> Result<Bytes, String> {
        let Request { committed, uncommitted } = decode(request)?;
        let request = FetchRequest { committed, uncommitted };
        let raft = self.local.raft();
        let (supply, vote, purged) = raft.read_replica(|replica, _| {
            (replica.supply(&request), *replica.vote(), replica.purged().copied())
        });

        let response = match supply {
            Supply::Entries { first, end } => self.entries(first, end).await?,
            // The fetcher would wait for this node, instead of asking the next donor.
            Supply::Snapshot if !self.eligibility.own().sends_snapshots() => {
                return Err("it has purged the entries, and cannot send a snapshot".to_owned());
            }
            Supply::Snapshot => Response::Snapshot { vote, purged: purged.map_or(0, |purged| purged.index) },
            Supply::UpToDate => Response::UpToDate,
            Supply::NotYet => Response::NotYet,
            Supply::Unable => return Err("its log does not continue that of the fetcher".to_owned()),
        };
        encode(&response)
    }

    /// Reads entries from the index `first` on, as many as fit into one batch.
    async fn entries(&self, first: u64, end: u64) -> Result<Response, String> {
        let within = self.local.timeouts().election_max.saturating_mul(STALL_TIMEOUTS);
        let read = timeout(within, self.log.clone().limited_get_log_entries(first, end)).await;
        let read = read
            .map_err(|_| "its disk hangs")?
            .map_err(|error| format!("it cannot read its log: {error}"))?;

        let mut ids = EntryIds::empty(first);
        let mut entries = Vec::new();
        for entry in &read {
            if ids.push(entry.log_id).is_err() {
                return Ok(Response::NotYet);
            }
            let mut bytes = Vec::new();
            EntryCodec::encode_entry(entry, &mut bytes).map_err(|error| error.to_string())?;
            entries.push(bytes.into());
        }

        // A leader may have replaced the entries during the read.
        Ok(match self.local.raft().read_replica(|replica, _| replica.donor_log(&ids)) {
            Some(DonorLog { vote, last, prev }) if !entries.is_empty() => {
                Response::Entries { vote, last, prev, entries }
            }
            _ => Response::NotYet,
        })
    }
}
