//! The act `ticket`: commands that set a timer, emit events, and are repeated by their clients through other nodes.
//!
//! They change only [`Tickets`], which the model does not read. The state itself notices a second copy. So a retry may be applied again
//! exactly if a removal or a recovery has lost the first one.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_node::fleet::{GroupError, GroupId};
use quorate_node::sessions::RequestId;
use quorate_node::{IdempotencyKey, Time};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::fleet::any_fleet::{AnyFleet, typed};
use crate::fleet::checks::{Catalog, answer, unless, until};
use crate::fleet::clients::Read;
use crate::fleet::import::{IMPORTED, IMPORTED_TICKET};
use crate::fleet::ledger::{Command, Load};
use crate::fleet::play::{Play, pick};
use crate::fleet::program::Machine;
use crate::fleet::record::{self, count};
use crate::promise::{Promise, Verdict, ensure};

pub(crate) const LIFETIME: Duration = Duration::from_millis(1500);
/// What a group promises of that while most clocks are right: 91 %, less 0.2 s.
const LIFETIME_MIN: Duration = Duration::from_millis(1165);

/// Retentions of idempotency keys. No run lasts as long as the second one.
const SHORT_RETENTION: Duration = Duration::from_secs(4);
const LONG_RETENTION: Duration = Duration::from_secs(86_400);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tickets {
    pub(crate) now: Time,
    /// The time of the last change.
    changed: Time,
    issued: BTreeSet<u64>,
    /// In ascending order, each with its ticket.
    pub(crate) expiries: Vec<(Time, u64)>,
    /// The number of changes. Each is an event with its number.
    changes: u64,
}

impl Tickets {
    pub(crate) fn issue(&mut self, ticket: u64) -> u64 {
        let is_new = self.issued.insert(ticket);
        record::check(|_| ensure(is_new, Promise::Once, || format!("ticket {ticket} is issued twice")));
        self.expiries.push((self.now + LIFETIME, ticket));
        self.change()
    }

    /// Ends at most one ticket, so that the others need further wake entries.
    pub(crate) fn expire(&mut self) -> u64 {
        if self.expiries.first().is_some_and(|(first, _)| *first <= self.now) {
            check_lifetime(self.expiries.remove(0).1);
            count("tickets expired on a replica", 1);
        }
        self.change()
    }

    fn change(&mut self) -> u64 {
        let (before, now) = (std::mem::replace(&mut self.changed, self.now), self.now);
        record::check(|_| {
            ensure(now >= before && now > Time::default(), Promise::Lasts, || {
                format!("the time goes from {before} to {now}")
            })
        });
        self.changes += 1;
        self.changes
    }
}

impl Play<'_> {
    /// Subscribes on a node, and asks for one ticket with a request id and one with a key.
    pub(crate) fn ask_for_tickets(&mut self, node: Machine, group: GroupId) {
        self.is_calm = false;
        // The time of the fleet may now begin before an import continues that of its backup.
        record::with(|record| record.requested.remove(&IMPORTED_TICKET));
        let clients = &self.cluster.clients;
        drop(clients.call(node, move |fleet| async move { drop(tokio::spawn(watch(fleet, group))) }));
        for _ in 0..2 {
            let ticket = record::with(|record| {
                record.tickets.push(group);
                record.tickets.len() as u64
            });
            note_request(ticket);
            drop(clients.call(node, move |fleet| ask(fleet, group, ticket)));
        }
    }

    /// The retries of the next check must still find their keys, although the group got no command after the raise.
    pub(crate) async fn outlast_short_retention(&mut self, node: Machine, group: GroupId) -> Verdict {
        let clients = self.cluster.clients.clone();
        let set = |retention| {
            answer(
                clients
                    .call(node, move |fleet| async move { fleet.node().set_key_retention(retention).await }),
            )
        };
        let is_first = self.import.is_none() && record::with(|record| record.tickets.is_empty());
        // A cluster that is being upgraded refuses the setting.
        if !self.is_calm || !is_first || set(SHORT_RETENTION).await.is_err() {
            return Ok(());
        }

        self.ask_for_tickets(node, group);
        sleep(SHORT_RETENTION / 4).await;
        let raised = set(LONG_RETENTION).await;
        ensure(raised.is_ok(), Promise::Serves, || format!("the retention is not raised: {raised:?}"))?;
        sleep(2 * SHORT_RETENTION).await;
        count("short retentions outlasted", 1);
        Ok(())
    }

    /// All timers ring without a further command. They do so again after each client has repeated its request.
    pub(crate) async fn tickets_end(&mut self, catalog: &Catalog) -> Verdict {
        self.await_expiry(catalog).await?;
        for (ticket, group) in (1..).zip(record::with(|record| record.tickets.clone())) {
            let node = pick(&mut self.random, &self.cluster.ids());
            let repeated =
                answer(self.cluster.clients.call(node, move |fleet| ask(fleet, group, ticket))).await;
            count("tickets requested again", repeated.is_ok().into());
        }
        self.await_expiry(catalog).await
    }

    async fn await_expiry(&self, catalog: &Catalog) -> Verdict {
        let groups = BTreeSet::from_iter(record::with(|record| record.tickets.clone()));
        for (group, node) in groups
            .into_iter()
            .chain(IMPORTED)
            .filter_map(|group| Some((group, *catalog.get(&group)?.voters.first()?)))
        {
            let read = move |fleet: AnyFleet| async move {
                fleet.read(group, Read::Quorum, |ledger| ledger.tickets.clone()).await
            };
            let have_expired = async || {
                let tickets = answer(self.cluster.clients.call(node, read)).await?;
                unless(tickets.expiries.is_empty(), || format!("group {group} has {tickets:?}"))
            };
            until(Promise::Ends, have_expired).await?;
        }
        Ok(())
    }
}

pub(crate) fn note_request(ticket: u64) {
    let now = record::elapsed();
    record::with(|record| record.requested.insert(ticket, now));
}

fn check_lifetime(ticket: u64) {
    let requested =
        record::with(|record| record.requested.get(&ticket).copied().filter(|_| !record.may_time_jump));
    let Some(age) = requested.map(|requested| record::elapsed() - requested) else { return };
    record::check(|_| {
        ensure(age >= LIFETIME_MIN, Promise::Lasts, || format!("ticket {ticket} ends after {age:?}"))
    });
    count(
        "tickets that lasted beside a wrong clock",
        record::with(|record| !record.wrong_clocks.is_empty()).into(),
    );
}

async fn ask(fleet: AnyFleet, group: GroupId, ticket: u64) -> Result<(), GroupError> {
    let command = Command { group, id: ticket, load: Load::Ticket };
    let id = RequestId { client: ticket, session: 0, number: 1, after: 0 };
    typed!(fleet => match IdempotencyKey::new(None, &ticket.to_string()) {
        Ok(key) if ticket.is_multiple_of(2) => fleet.group(group).propose_with_key(key, command).await.map(drop),
        _ => fleet.group(group).propose_for_client(Some(id), command).await.map(drop),
    })
}

/// Checks that the events have no gap, until the subscription fails.
async fn watch(fleet: AnyFleet, group: GroupId) -> Option<()> {
    let (mut seen, index) =
        typed!(fleet => fleet.group(group).read_at(|state| state.ledger().tickets.changes).await).ok()?;
    let mut events =
        typed!(fleet => fleet.group(group).subscribe(|state| &*state.events, index).await).ok()?;
    drop(fleet);
    loop {
        for (_, event) in events.next().await.ok()? {
            record::check(|_| {
                ensure(event == seen + 1, Promise::Watches, || {
                    format!("in group {group}, event {event} follows {seen}")
                })
            });
            seen = event;
            count("events of groups received", 1);
        }
    }
}
