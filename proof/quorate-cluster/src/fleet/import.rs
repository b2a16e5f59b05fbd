//! The act `import`: the backup of a single node is divided among groups, in attempts that faults may interrupt.
//!
//! Clients write to these groups from the first attempt on. So the model notices if a later one overwrites a group.

use std::error::Error;
use std::ops::Range;
use std::time::Duration;

use quorate_host::fs;
use quorate_node::fleet::{GroupId, Placement, Restored, StreamedImport};
use quorate_node::{Node, Snapshot as _};
use tokio::sync::oneshot::error::TryRecvError;
use tokio::time::sleep;

use crate::fleet::any_fleet::TypedFleet;
use crate::fleet::backups::ARCHIVE;
use crate::fleet::checks::{answer, until};
use crate::fleet::clients::{CHANGE_TIMEOUT, Call};
use crate::fleet::ledger::{Command, Ledger, Load};
use crate::fleet::model::{Before, Change, View};
use crate::fleet::play::Play;
use crate::fleet::program::{DATA, id_of, listen_addr, renamed};
use crate::fleet::record::{self, count};
use crate::fleet::tickets::{LIFETIME, note_request};
use crate::promise::{Promise, Verdict, Violation, ensure};

pub(crate) const IMPORTED: Range<GroupId> = 40..43;
/// The ticket that each imported group has from the backup.
pub(crate) const IMPORTED_TICKET: u64 = u64::MAX;
const FILE: &str = "/single.backup";
/// How far the time of the single node is behind the date: further than wrong clocks can set that of the fleet.
const BEHIND: Duration = Duration::from_secs(11 * 365 * 86_400);

/// An import that the next check completes.
pub(crate) struct Import {
    backup: Vec<u8>,
    placement: Placement,
    groups: Vec<Before>,
    attempt: Option<Call<Result<Restored, String>>>,
}

impl Play<'_> {
    /// Begins the only import of a run, or repeats it if its last attempt has ended.
    pub(crate) async fn import(&mut self, placement: Placement) -> Verdict {
        let is_first = record::model(|model| model.groups.range(IMPORTED).next().is_none());
        if is_first && !placement.voters.is_empty() {
            let backup = self.back_up_single_node().await?;
            let groups = Vec::from_iter(IMPORTED.map(|group| record::model(|model| model.begin(group))));
            for before in &groups {
                record::model(|model| model.changing(before, &Change::Copy(placement.clone(), 0)));
            }
            self.import = Some(Import { backup, placement, groups, attempt: None });
        }
        let Some(mut import) = self.import.take() else { return Ok(()) };
        if import.attempt.as_mut().is_none_or(|attempt| attempt.try_recv() != Err(TryRecvError::Empty)) {
            import.attempt = Some(self.attempt_import(&import));
        }
        self.import = Some(import);
        Ok(())
    }

    /// Repeats the import until it succeeds. No attempt is in flight, and the faults have ended.
    pub(crate) async fn complete_import(&mut self) -> Verdict {
        let Some(import) = self.import.take() else { return Ok(()) };
        let done = until(Promise::Restores, async || answer(self.attempt_import(&import)).await).await?;
        count("groups that a repeated import created", done.created);
        count("groups that a repeated import kept", done.existing);
        ensure(done.created + done.existing == import.groups.len() as u64, Promise::Restores, || {
            format!("the import of the groups {IMPORTED:?} gives {done:?}")
        })?;
        let change = Change::Copy(import.placement, 0);
        import
            .groups
            .iter()
            .try_for_each(|before| record::model(|model| model.changed(before, &change, true)))
    }

    fn attempt_import(&mut self, import: &Import) -> Call<Result<Restored, String>> {
        let (node, backup, placement) =
            (self.operator(), import.backup.clone(), renamed(&import.placement, id_of));
        let views =
            Vec::from_iter(import.groups.iter().map(|it| View { group: it.group, life: it.id, length: 0 }));
        let divide = move |old: Ledger| {
            views.into_iter().map(move |view| {
                let mut part = Ledger::at(view, 0);
                part.tickets = old.tickets.clone();
                (view.group, placement.clone(), part)
            })
        };
        self.cluster.clients.call(node, move |fleet| async move {
            fs::write(FILE, backup).map_err(|error| error.to_string())?;
            let imported = if let TypedFleet::InMemory(fleet) = &fleet.typed {
                fleet.with_timeout(CHANGE_TIMEOUT).import(FILE, Ledger::new(0), divide).await
            } else {
                let stream = |import: &mut StreamedImport| {
                    for (group, placement, part) in
                        divide(Ledger::new(0).read_snapshot(&mut import.snapshot())?)
                    {
                        import.add_group(group, placement, |out| {
                            Ok(Ledger::write_snapshot(part.freeze(), out)?)
                        })?;
                    }
                    Ok(())
                };
                fleet.with_timeout(CHANGE_TIMEOUT).import_streamed(FILE, stream).await
            };
            imported.map_err(|error| error.to_string())
        })
    }

    /// The time of the node begins at a wrong date. Then that is corrected, and it issues a ticket just before the backup.
    async fn back_up_single_node(&self) -> Result<Vec<u8>, Violation> {
        let machine = self.cluster.machine(ARCHIVE);
        machine.set_wall_clock_offset(-(BEHIND.as_millis() as i64));
        let process = machine.start();
        let taken = process.run(async move {
            let (group, builder) = (IMPORTED.start, Node::builder(1, DATA, listen_addr(ARCHIVE)));
            let node = builder.insecure_peers().bootstrap().start(Ledger::new(group)).await?;
            node.propose(Command { group, id: 0, load: Load::Ticket }).await?;
            machine.set_wall_clock_offset(0);
            sleep(LIFETIME).await;
            // Only a fleet whose time has not begun continues that of a backup.
            if record::with(|record| record.tickets.is_empty()) {
                note_request(IMPORTED_TICKET);
            }
            node.propose(Command { group, id: IMPORTED_TICKET, load: Load::Ticket }).await?;
            node.backup_to(FILE).await?;
            node.abort().await;
            Ok::<_, Box<dyn Error + Send + Sync>>(fs::read(FILE)?)
        });
        let taken = taken.await.unwrap_or_else(|| Err("it has died".into()));
        process.kill();
        self.cluster.erase(ARCHIVE)?;
        taken.map_err(|error| Violation(Promise::Runs, format!("the single node: {error}")))
    }
}
