//! The act `skip`: a command stops the replicas of a group, and the operator gives it up and restarts their nodes together.
//!
//! The command panics wherever it is applied. So each later restart, move, repair, replay and recovery must find its entry blank.

use std::time::Duration;

use quorate_node::fleet::GroupId;
use tokio::time::sleep;

use crate::acts::Verb;
use crate::fleet::checks::{answer, settled_groups, until};
use crate::fleet::ledger::{Command, Load};
use crate::fleet::play::Play;
use crate::fleet::program::Machine;
use crate::fleet::record::count;
use crate::promise::{Promise, Verdict, Violation};

/// Too short for a retry at the next leader, which would be another entry.
const PROPOSAL_TIMEOUT: Duration = Duration::from_millis(200);
/// Time for a start and an election.
const PAUSE: Duration = Duration::from_secs(3);
/// A power failure may lose the commit index of the skip, so that a node needs a second restart.
const RESTARTS_MAX: usize = 2;

impl Play<'_> {
    /// The machine `victim` loses power during the first attempt to skip.
    pub(crate) async fn skip(&mut self, group: GroupId, victim: Machine) -> Verdict {
        self.check().await?;
        let Some(node) = settled_groups().get(&group).and_then(|placement| placement.voters.first().copied())
        else {
            return Ok(());
        };
        self.unsettle();
        let clients = self.cluster.clients.clone();
        drop(clients.call(node, move |fleet| async move {
            fleet
                .with_timeout(PROPOSAL_TIMEOUT)
                .group(group)
                .propose(Command { group, id: 0, load: Load::Fatal })
                .await
        }));
        sleep(PAUSE).await;
        // The command may have been refused. A replica that has stopped without naming the remedy fails the check.
        let Some(&(_, entry)) = self.stopped_replicas(group).await.first() else { return self.check().await };
        let skip = || clients.call(node, move |fleet| async move { fleet.skip_entry(group, entry).await });
        drop(skip());
        sleep(Duration::from_millis(self.random.below(40))).await;
        self.fault(Verb::PowerFail, victim, 0);
        self.fault(Verb::Heal, 0, 0);
        until(Promise::Serves, async || answer(skip()).await).await?;
        for round in 0..=RESTARTS_MAX {
            let stopped = self.stopped_replicas(group).await;
            if stopped.is_empty() {
                count("entries skipped", 1);
                return self.check().await;
            }
            if round == RESTARTS_MAX {
                break;
            }
            for (machine, _) in stopped {
                let verb =
                    if round == 0 { self.random.pick([Verb::Kill, Verb::PowerFail]) } else { Verb::Kill };
                self.fault(verb, machine, 0);
            }
            self.fault(Verb::Heal, 0, 0);
            sleep(PAUSE).await;
        }
        Err(Violation(Promise::Serves, format!("group {group} still stops at its skipped entry {entry}")))
    }

    /// The machines whose replicas offer to skip an entry, with its index.
    async fn stopped_replicas(&self, group: GroupId) -> Vec<(Machine, u64)> {
        let mut stopped = Vec::new();
        for machine in self.cluster.ids() {
            let problem = self.group_status(machine, group).await.ok().and_then(|status| status.illness);
            stopped.extend(problem.and_then(|problem| {
                let text = problem.to_string();
                let (_, entry) = text.split_once(&format!("group skip {group} "))?;
                Some((machine, entry.split_once(')')?.0.parse().ok()?))
            }));
        }
        stopped
    }
}
