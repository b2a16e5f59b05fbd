//! Calls of the fleet. Each runs in the process of its node, and tells the model when it begins and ends.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate::rt::nonpoison::Mutex;
use quorate_node::Snapshot as _;
use quorate_node::fleet::{GroupError, GroupId, GroupSnapshot, Placement};
use quorate_node::membership::MembershipError;
use tokio::sync::{mpsc, oneshot};

use crate::divergence::application::Mark;
use crate::fleet::any_fleet::{AnyFleet, typed};
use crate::fleet::ledger::{Command, Ledger, Load};
use crate::fleet::model::{Before, Change, View};
use crate::fleet::program::{Machine, REQUEST_TIMEOUT, id_of, machine_of, renamed};
use crate::fleet::record::{self, count};
use crate::promise::{Promise, Violation};
use crate::simulation::events::note;

/// Time limit of a change. It is longer than that of other calls, because a move takes several steps.
pub(crate) const CHANGE_TIMEOUT: Duration = Duration::from_secs(4);

pub(crate) type Job = Box<dyn FnOnce(AnyFleet) -> BoxFuture<'static, ()> + Send>;

/// A call that has begun. It goes on if this is dropped, and fails if its node is down or dies.
pub(crate) type Call<T> = oneshot::Receiver<T>;

/// The way into the process of each node.
#[derive(Clone, Default)]
pub(crate) struct Clients {
    nodes: Arc<Mutex<BTreeMap<Machine, mpsc::UnboundedSender<Job>>>>,
    /// Each call holds a clone.
    #[expect(clippy::redundant_allocation, reason = "clones of `Clients` must not count as calls")]
    calls: Arc<Arc<()>>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Read {
    Quorum,
    Lease,
    Stale,
}

impl Clients {
    /// Sends the calls for a node to a new process.
    pub(crate) fn connect(&self, node: Machine) -> mpsc::UnboundedReceiver<Job> {
        let (sender, receiver) = mpsc::unbounded_channel();
        self.nodes.lock().insert(node, sender);
        receiver
    }

    /// All nodes that ever ran.
    pub(crate) fn ids(&self) -> Vec<Machine> {
        self.nodes.lock().keys().copied().collect()
    }

    pub(crate) fn in_flight(&self) -> usize {
        Arc::strong_count(&*self.calls) - 1
    }

    pub(crate) fn call<F>(
        &self,
        node: Machine,
        call: impl FnOnce(AnyFleet) -> F + Send + 'static,
    ) -> Call<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let ((sender, receiver), counted) = (oneshot::channel(), Arc::clone(&*self.calls));
        let job: Job = Box::new(move |fleet| {
            Box::pin(async move {
                let _ = sender.send(call(fleet).await);
                drop(counted);
            })
        });
        let _ = self.nodes.lock().get(&node).map(|jobs| jobs.send(job));
        receiver
    }

    /// Proposes a command. With `echoes`, all other nodes read by their leases as soon as it is acknowledged: a former leader that
    /// still trusts its lease shows then.
    pub(crate) fn write(
        &self,
        node: Machine,
        group: GroupId,
        load: Load,
        echoes: bool,
    ) -> Call<Result<View, GroupError>> {
        let clients = self.clone();
        self.call(node, move |fleet| async move {
            let before = record::model(|model| model.begin(group));
            let has_replica =
                fleet.placement(group).is_some_and(|placed| placed.nodes().any(|at| machine_of(at) == node));
            let is_added = load == Load::Marked(Mark::Added);
            let command = Command { group, id: before.id, load };
            // On slow disks, a commit takes longer than the usual timeout.
            let within = REQUEST_TIMEOUT.max(record::faults(|faults| faults.longest_sync()) * 4);
            let result = typed!(fleet => fleet.with_timeout(within).group(group).propose(command).await)
                .map(|(view, _)| view);
            note(format_args!("command {} of group {group}: {result:?}", before.id));
            match &result {
                Ok(view) => {
                    record::check(|model| model.acknowledged(&before, *view));
                    count("commands acknowledged", 1);
                    count("commands acknowledged without a replica", (!has_replica).into());
                    let others = clients.ids().into_iter().filter(|at| echoes && *at != node);
                    others.for_each(|other| drop(clients.read(other, group, Read::Lease)));
                }
                Err(error) if error.may_have_effect() => count("commands with an unknown outcome", 1),
                Err(error) => {
                    record::check(|model| model.refused(&before, &error.to_string()));
                    count("commands refused", 1);
                    if !is_added {
                        failed(&before, error);
                    }
                }
            }
            result
        })
    }

    pub(crate) fn read(&self, node: Machine, group: GroupId, how: Read) -> Call<Result<View, GroupError>> {
        self.call(node, move |fleet| async move {
            let before = record::model(|model| model.begin(group));
            let result = fleet.read(group, how, |ledger| ledger.view).await;
            let event = match how {
                Read::Quorum => "reads by a quorum",
                Read::Lease => "reads by a lease",
                Read::Stale => "stale reads",
            };
            note(format_args!("read {} of group {group}, {how:?}: {result:?}", before.id));
            match (&result, how) {
                (Ok(seen), Read::Stale) => record::check(|model| model.read_stale(&before, *seen)),
                (Ok(seen), _) => record::check(|model| model.read(&before, *seen)),
                (Err(_), Read::Stale) => {}
                (Err(error), _) => failed(&before, error),
            }
            count(event, result.is_ok().into());
            result
        })
    }

    pub(crate) fn change(
        &self,
        node: Machine,
        group: GroupId,
        change: Change,
    ) -> Call<Result<(), GroupError>> {
        if matches!(change, Change::Remove | Change::Abandon) {
            record::model(|model| model.group(group).queued_removals += 1);
        }
        self.call(node, move |fleet| async move { change_on(&fleet, group, change, 0).await })
    }

    pub(crate) fn remove_node(&self, node: Machine, removed: Machine) -> Call<Result<(), MembershipError>> {
        let id = id_of(removed);
        self.call(node, move |fleet| async move { fleet.node().remove(id).await })
    }

    /// Creates a group with a state of `kib`, at the index of a snapshot of another one if that can be read.
    pub(crate) fn copy(
        &self,
        node: Machine,
        group: GroupId,
        source: GroupId,
        placement: Placement,
        kib: u64,
    ) {
        drop(self.call(node, move |fleet| async move {
            let before = record::model(|model| model.begin(source));
            let snapshot = fleet.group(source).snapshot().await.ok();
            if let Some(snapshot) = &snapshot {
                record::check(|model| match Ledger::new(source).read_snapshot(&mut &*snapshot.state) {
                    Ok(ledger) => model.read(&before, ledger.view),
                    Err(error) => {
                        Err(Violation(Promise::Agree, format!("a snapshot of group {source}: {error}")))
                    }
                });
            }
            let index = snapshot.map_or(0, |snapshot| snapshot.index);
            change_on(&fleet, group, Change::Copy(placement, kib), index).await
        }));
    }
}

/// `index` is that of the snapshot for a copy.
async fn change_on(fleet: &AnyFleet, group: GroupId, change: Change, index: u64) -> Result<(), GroupError> {
    let fleet = fleet.with_timeout(CHANGE_TIMEOUT);
    let before = record::model(|model| model.begin(group));
    record::model(|model| model.changing(&before, &change));
    note(format_args!("change {} of group {group}: {change:?}", before.id));
    let (result, event) = match change.clone() {
        Change::Create(placement) => {
            (fleet.create(group, renamed(&placement, id_of)).await.map(drop), "groups created")
        }
        Change::Copy(placement, kib) => {
            let first = GroupSnapshot::at(
                &Ledger::at(View { group, life: before.id, length: 0 }, kib as usize),
                index,
            );
            let first = first.map_err(|error| GroupError::Invalid { cause: error.to_string() })?;
            let created = fleet.create_from(group, renamed(&placement, id_of), first).await;
            (created.map(drop), "groups created from a snapshot")
        }
        Change::Place(placement) => {
            (fleet.place(group, renamed(&placement, id_of)).await, "moves acknowledged")
        }
        Change::Remove => (fleet.remove(group).await, "groups removed"),
        Change::Abandon => (fleet.abandon(group).await, "groups abandoned"),
    };
    note(format_args!("change {} of group {group}: {result:?}", before.id));
    match &result {
        Err(error) if error.may_have_effect() => count("changes with an unknown outcome", 1),
        _ => record::check(|model| model.changed(&before, &change, result.is_ok())),
    }
    result.iter().for_each(|()| count(event, 1));
    result.inspect_err(|error| failed(&before, error))
}

fn failed(before: &Before, error: &GroupError) {
    match error {
        GroupError::NotFound { .. } => record::check(|model| model.not_found(before)),
        GroupError::OverQuota { .. } => count("commands over a quota", 1),
        GroupError::NoResponse { .. } | GroupError::TooLarge { .. } | GroupError::TooNew { .. } => {
            record::check(|_| {
                Err(Violation(Promise::Runs, format!("a call fails without a reason: {error}")))
            });
        }
        _ => {}
    }
}
