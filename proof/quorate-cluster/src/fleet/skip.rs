//! Skipped entries: a command stops the replicas of a group, and the operator gives it up while faults and moves go on.
//!
//! The command panics wherever it is applied. So each later restart, move, repair, replay and recovery must find its entry blank.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use quorate_node::fleet::{GroupError, GroupId};
use tokio::time::{sleep, timeout};

use crate::acts::Verb;
use crate::fleet::any_fleet::typed;
use crate::fleet::checks::{answer, settled_groups};
use crate::fleet::clients::Call;
use crate::fleet::ledger::{Command, Load};
use crate::fleet::play::Play;
use crate::fleet::program::{Machine, machine_of};
use crate::fleet::record::{self, count};
use crate::promise::{Promise, Verdict, broken, ensure};
use crate::simulation::events::note;
use crate::simulation::here;

/// Timeout of a status and of a fatal command. It is mostly too short for a retry at the next leader, which would be another entry.
const CALL_TIMEOUT: Duration = Duration::from_millis(200);
/// Time for a start and an election.
const PAUSE: Duration = Duration::from_millis(2500);
/// A power failure may lose the commit index of the skip, so that a node needs a second restart.
const RESTARTS_MAX: usize = 2;
/// Maximum times that the operator looks at a group after the faults have ended.
const ROUNDS_MAX: usize = 20;

/// What is known about fatal commands.
#[derive(Default)]
pub(crate) struct Skips {
    /// The groups that may have a fatal command that is not skipped yet.
    pub(crate) open: BTreeSet<GroupId>,
    /// When each machine has last started its node.
    pub(crate) starts: BTreeMap<Machine, Duration>,
    /// The fatal entries by group and index. Each has the time at which its last acknowledged skip began.
    entries: BTreeMap<(GroupId, u64), Option<Duration>>,
}

/// A replica that offers to skip an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct StoppedReplica {
    entry: u64,
    machine: Machine,
    generation: u64,
}

impl Play<'_> {
    pub(crate) fn propose_fatal(&mut self, group: GroupId) {
        record::with(|record| {
            // A later group with this id uses the same indexes again.
            if record.skips.open.insert(group) {
                record.skips.entries.retain(|(of, _), _| *of != group);
            }
            // The group may also have been created again while it was open.
            record.skips.entries.range_mut((group, 0)..=(group, u64::MAX)).for_each(|(_, skip)| *skip = None);
        });
        self.balance.is_disturbed = true;
        let (node, command) = (self.operator(), Command { group, id: 0, load: Load::Fatal });
        drop(self.cluster.clients.call(node, move |fleet| async move {
            typed!(fleet => fleet.with_timeout(CALL_TIMEOUT).group(group).propose(command).await)
        }));
    }

    /// Begins to skip a fatal entry, if a replica names one.
    pub(crate) async fn begin_skip(&mut self, group: GroupId, node: Machine) {
        let is_fatal = |entry| record::with(|record| record.skips.entries.contains_key(&(group, entry)));
        if let Some(stopped) = self.stopped_replicas(group).await.into_iter().find(|it| is_fatal(it.entry)) {
            count(
                "skips begun during a fault",
                (self.cluster.healthy().len() < self.cluster.ids().len()).into(),
            );
            drop(self.skip(node, group, stopped));
        }
    }

    /// Ends all faults if there are fatal commands, and follows the guide until their groups run.
    pub(crate) async fn complete_skips(&mut self) -> Verdict {
        for group in record::with(|record| std::mem::take(&mut record.skips.open)) {
            self.fault(Verb::Heal, 0, 0);
            let verdict = self.complete_skip(group).await;
            self.explained(group, verdict).await?;
        }
        Ok(())
    }

    /// The operator tries to skip entries that must stay: a future one, and one that has stopped only one of the replicas.
    pub(crate) async fn skip_wrongly(&mut self, group: GroupId) -> Verdict {
        self.calm().await?;
        let Some(placement) = settled_groups().remove(&group) else { return Ok(()) };
        let nodes = Vec::from_iter(placement.voters.into_iter().chain(placement.learners));
        let [other, .., victim] = nodes[..] else { return Ok(()) };
        self.unsettle();
        self.expect_refusal(victim, group, u64::MAX, "has stopped no replica").await?;
        self.stop_replica(victim, group).await;
        let applied = self.group_status(other, group).await.ok().and_then(|status| status.applied);
        let entry = self.stopped_replicas(group).await.first().map(|stopped| stopped.entry);
        if let Some(entry) = entry.filter(|_| applied >= entry) {
            self.expect_refusal(victim, group, entry, "is applied").await?;
            let verb = self.random.pick([Verb::Halt, Verb::Isolate, Verb::Mute]);
            self.fault(verb, other, 0);
            sleep(PAUSE).await;
            self.expect_refusal(victim, group, entry, "is applied on a silent node").await?;
            self.fault(Verb::Mend, 0, 0);
            self.fault(Verb::Start, other, 0);
            sleep(PAUSE).await;
            self.stop_replica(other, group).await;
            self.expect_refusal(victim, group, entry, "is applied by a replica that has stopped later")
                .await?;
        }
        self.check_busily().await
    }

    async fn complete_skip(&mut self, group: GroupId) -> Verdict {
        let (mut restarts, mut outcome) = (BTreeMap::<StoppedReplica, usize>::new(), Ok(()));
        for _ in 0..ROUNDS_MAX {
            let node = self.operator();
            sleep(PAUSE).await;
            if self.stopped_replicas(group).await.is_empty() {
                // Until a later command is applied, the next leader may still commit a fatal one.
                let written = self.cluster.clients.write(node, group, Load::Trim, false).await;
                sleep(PAUSE).await;
                if matches!(written, Ok(Ok(_) | Err(GroupError::NotFound { .. })))
                    && self.stopped_replicas(group).await.is_empty()
                {
                    count("entries skipped", (!restarts.is_empty()).into());
                    return Ok(());
                }
            }
            let stopped = self.stopped_replicas(group).await;
            let Some(&first) = stopped.first() else { continue };
            outcome = answer(self.skip(node, group, first)).await;
            let at_once = if outcome.is_ok() { self.random.pick([1, usize::MAX]) } else { 0 };
            for replica in stopped.into_iter().filter(|it| it.entry == first.entry).take(at_once) {
                let done = restarts.entry(replica).or_default();
                ensure(*done < RESTARTS_MAX, Promise::Skips, || format!("{replica:?} stops at each start"))?;
                let verb =
                    if *done == 0 { self.random.pick([Verb::Kill, Verb::PowerFail]) } else { Verb::Kill };
                *done += 1;
                self.fault(verb, replica.machine, 0);
            }
            self.fault(Verb::Heal, 0, 0);
        }
        // The check judges a group that does not serve for another reason.
        outcome.or_else(|why| broken(Promise::Skips, format!("its entry cannot be skipped: {why}")))
    }

    fn skip(&self, node: Machine, group: GroupId, stopped: StoppedReplica) -> Call<Result<(), GroupError>> {
        let StoppedReplica { entry, generation, .. } = stopped;
        self.cluster.clients.call(node, move |fleet| async move {
            let began = record::elapsed();
            let result = fleet.skip_entry(group, entry).await;
            note(format_args!("skip of entry {entry} of group {group}: {result:?}"));
            match &result {
                Ok(()) => record::with(|record| _ = record.skips.entries.insert((group, entry), Some(began))),
                Err(error) if error.may_have_effect() => count("skips with an unknown outcome", 1),
                Err(_) => count("skips refused", 1),
            }
            result?;
            let Ok(survey) = fleet.survey_group(group).await else { return Ok(()) };
            count("skips acknowledged during a move", survey.is_moving.into());
            for (id, status) in survey.replicas {
                if status.is_ok_and(|it| it.generation == generation && !it.skipped.contains(&entry)) {
                    judge_ignorance(machine_of(id), group, entry);
                }
            }
            Ok(())
        })
    }

    async fn expect_refusal(&self, node: Machine, group: GroupId, entry: u64, why: &str) -> Verdict {
        let skip = self.cluster.clients.call(node, move |fleet| async move {
            let result = fleet.skip_entry(group, entry).await;
            count("wrong skips refused", matches!(result, Err(GroupError::Invalid { .. })).into());
            result
        });
        let result = answer(skip).await;
        note(format_args!("skip of entry {entry} of group {group}, which {why}: {result:?}"));
        let is_stored =
            self.group_status(node, group).await.is_ok_and(|status| status.skipped.contains(&entry));
        ensure(result.is_err() && !is_stored, Promise::Skips, || {
            format!("entry {entry} is skipped, although it {why}")
        })
    }

    /// Lets one replica panic at an ordinary command.
    async fn stop_replica(&self, machine: Machine, group: GroupId) {
        record::with(|record| record.poisoned.insert((machine, group)));
        drop(answer(self.cluster.clients.write(machine, group, Load::None, false)).await);
        sleep(2 * CALL_TIMEOUT).await;
    }

    async fn stopped_replicas(&self, group: GroupId) -> BTreeSet<StoppedReplica> {
        let ask = async |machine| {
            let status = timeout(CALL_TIMEOUT, self.group_status(machine, group)).await.ok()?.ok()?;
            let text = status.illness?.to_string();
            let (entry, _) = text.split_once(&format!("group skip {group} "))?.1.split_once(')')?;
            Some(StoppedReplica { entry: entry.parse().ok()?, machine, generation: status.generation })
        };
        join_all(self.cluster.ids().into_iter().map(ask)).await.into_iter().flatten().collect()
    }
}

/// A state machine is given a fatal command.
pub(crate) fn note_fatal(group: GroupId, entry: u64) {
    record::with(|record| _ = record.skips.entries.entry((group, entry)).or_default());
    if let Some(machine) = here() {
        judge_ignorance(machine, group, entry);
    }
}

/// A node does not treat an entry as skipped. After an acknowledged skip, only a restart excuses that: its catalog may be older then.
fn judge_ignorance(machine: Machine, group: GroupId, entry: u64) {
    let must_know = record::with(|record| {
        let skipped = record.skips.entries.get(&(group, entry)).copied().flatten();
        record.skips.starts.get(&machine).copied() < skipped
    });
    record::check(|_| {
        ensure(!must_know, Promise::Skips, || {
            format!("node {machine} ignores the skip of entry {entry} of group {group}")
        })
    });
}
