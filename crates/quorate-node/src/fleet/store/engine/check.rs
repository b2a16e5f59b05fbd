//! A test helper for applications: checks that a storage engine keeps its slots apart.
//!
//! The commands first run in an engine with a single slot, which gives the [`Reference`]. Then they run in many slots of one engine. After
//! each change of one slot, all slots and all earlier views are compared with what they should hold.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::Duration;
use std::{fs, thread};

use super::{Slot, StorageEngine};
use crate::api::time::Time;
use crate::state::application::command::LogCommand;
use crate::state::application::disk_state_machine::{
    ApplyCommand, Batch, Disk, DiskStateMachine, Failed, RaftMetadataChanges,
};
use crate::state::application::erased::ApplyPoint;
use crate::state::checks::determinism::{digest, time_of};
use crate::storage::disk_state_check::{Temporary, check_disk_state_machine, copy_all};

const SLOT_MAX: Slot = i64::MAX as Slot;
/// Neighbours, also across a carry. Numbers that begin like 1 in decimal, in hexadecimal, or as bytes without padding. Numbers that are
/// equal as `u32` or as `f64`.
const SLOTS: [Slot; 10] = [0, 1, 2, 16, 255, 256, 257, (1 << 32) + 1, SLOT_MAX - 1, SLOT_MAX];
/// The difference in bytes that an approximate size may ignore.
const SIZE_TOLERANCE: u64 = 1024;
/// How long an open transaction waits for that of another slot. In an engine with a single writer, the other one cannot begin.
const OVERLAP_WAIT_MAX: Duration = Duration::from_secs(1);

/// Checks that a storage engine can hold the groups of a fleet. For the tests of an application.
///
/// Runs [`check_disk_state_machine`] on `open(folder)?.state(0, 0)`. Then it runs `commands` in ten slots of one engine, each as group 0,
/// and finds:
///
/// - slots whose data or Raft metadata overlap, and rows of metadata that are not overwritten or deleted;
/// - a [`destroy`](StorageEngine::destroy) that deletes too much or too little, and wrong results of [`slots`](StorageEngine::slots);
/// - views that change, also by a write to another slot or by its destruction;
/// - [`bytes`](StorageEngine::bytes) that do not follow the data;
/// - transactions of different slots that disturb each other;
/// - a [`sync`](StorageEngine::sync) after which a copy of the engine's files lacks a transaction.
///
/// Pass a few dozen commands that fill every part of the state with some KiB, and then delete most of it. Sizes are compared only if they
/// differ by more than 1 KiB.
///
/// **The check cannot find a missing `fsync`.** A copy of files includes what is only in the cache of the operating system, so it shows
/// what survives a killed process, not a power failure. Look up which call of your engine is durable.
///
/// ```
/// # use quorate_node::{DiskStateMachine, Failed, fleet::StorageEngine};
/// # fn test<E: StorageEngine<State: DiskStateMachine<Command = (u32, Option<String>)>>>(open: fn(&std::path::Path) -> Result<E, Failed>) {
/// let puts = (0..8).map(|key| (key, Some("x".repeat(1000))));
/// let deletes = (1..8).map(|key| (key, None));
/// quorate_node::fleet::check_storage_engine(open, puts.chain(deletes)).unwrap();
/// # }
/// ```
///
/// # Errors
///
/// The problem, and the step after which it was found.
pub fn check_storage_engine<E: StorageEngine>(
    open: impl Fn(&Path) -> Result<E, Failed> + Send + Sync + 'static,
    commands: impl IntoIterator<Item = <E::State as DiskStateMachine>::Command>,
) -> Result<(), String> {
    check(Arc::new(open), commands.into_iter().collect()).map_err(|error| error.to_string())
}

type Open<E> = dyn Fn(&Path) -> Result<E, Failed> + Send + Sync;

fn check<E: StorageEngine>(
    open: Arc<Open<E>>,
    commands: Vec<<E::State as DiskStateMachine>::Command>,
) -> Result<(), Failed> {
    let root = Temporary::new().map_err(|error| format!("cannot create a temporary folder: {error}"))?;
    let create = |name: &str| -> Result<_, Failed> {
        let folder = root.path().join(name);
        fs::create_dir(&folder)?;
        Ok((open(&folder).map_err(|error| format!("cannot open a new engine: {error}"))?, folder))
    };
    let reference = Reference::record(&create("alone")?.0, &commands)?;
    let checked = |name: &str| {
        create(name).map(|(engine, folder)| CheckedEngine {
            engine,
            folder,
            reference: &reference,
            used: BTreeMap::new(),
        })
    };

    // The check of a single state relies on the metadata. The steps after it rely on deterministic commands.
    let mut first = checked("first")?;
    first.write_each(0)?;
    first.write_each(0)?;
    first.check_sync(&*open)?;
    let open_single = open.clone();
    check_disk_state_machine(move |folder| Ok(open_single(folder)?.state(0, 0)), commands)?;
    reference.check_sizes()?;
    first.write_each(reference.largest)?;
    first.check_sync(&*open)?;
    first.write_each(reference.steps.len())?;
    first.destroy_each(SLOTS.into_iter())?;
    drop(first);

    let mut second = checked("second")?;
    let [a, b, c, d, e, f, rest @ ..] = SLOTS;
    second.fill(a)?;
    second.fill(b)?;
    second.overlap(c, d, true)?;
    second.overlap(e, f, false)?;
    second.race(&rest, b)?;
    second.check_sync(&*open)?;
    second.destroy_each(SLOTS.into_iter().rev())
}

/// What the commands do in an engine with a single slot, one in each transaction.
struct Reference {
    steps: Vec<Step>,
    /// The state before the first step, and after each.
    states: Vec<SlotData>,
    /// The number of steps after which the state is largest.
    largest: usize,
}

/// A command or a wake.
struct Step {
    at: ApplyPoint,
    command: LogCommand,
    /// The digest of the response. A wake has none.
    response: Option<u64>,
}

struct SlotData {
    snapshot: Vec<u8>,
    next_wake: Option<Time>,
    bytes: u64,
}

impl SlotData {
    fn read<E: StorageEngine>(engine: &E, slot: Slot, state: &E::State) -> Result<Self, Failed> {
        let snapshot = snapshot::<E::State>(&state.view()?)?;
        Ok(Self { snapshot, next_wake: state.next_wake()?, bytes: engine.bytes(slot)? })
    }
}

impl Reference {
    fn record<E: StorageEngine>(
        engine: &E,
        commands: &[<E::State as DiskStateMachine>::Command],
    ) -> Result<Self, Failed> {
        let (state, uses_time) = (shown(engine, 0), E::State::USES_TIME);
        let (mut steps, mut states) = (Vec::new(), vec![SlotData::read(engine, 0, &state)?]);
        for (number, command) in (1..).zip(commands) {
            let failed = |cause: Failed| format!("command {number}: {cause}");
            let command = LogCommand::for_cluster::<Disk<E::State>>(command, uses_time, usize::MAX, 0);
            let (command, time) =
                (command.map_err(|cause| failed(cause.into()))?, uses_time.then(|| time_of(number)));
            let wake =
                state.next_wake()?.filter(|due| Some(*due) <= time).map(|_| (LogCommand::wake(0), false));
            for (command, is_awaited) in wake.into_iter().chain([(command, true)]) {
                let (at, mut response) = (ApplyPoint { index: states.len() as u64, time }, None);
                let run = |apply: ApplyCommand<'_>| {
                    response = respond::<E::State>(apply, at, &command, is_awaited)?;
                    Ok(Vec::new())
                };
                state.apply(Batch::new(Box::new(run))).map_err(failed)?;
                steps.push(Step { at, command, response });
                states.push(SlotData::read(engine, 0, &state).map_err(failed)?);
            }
        }
        let empty = states.first().map(|it| &it.snapshot);
        let changed = states.iter().enumerate().filter(|(_, it)| Some(&it.snapshot) != empty);
        let largest = changed.max_by_key(|(_, it)| it.snapshot.len());
        let (largest, _) =
            largest.ok_or("no command changes the state of group 0; pass commands that store data")?;
        Ok(Self { steps, states, largest })
    }

    fn after(&self, steps: usize) -> Result<&SlotData, Failed> {
        Ok(self.states.get(steps).ok_or("the reference has too few steps")?)
    }

    /// An engine may compress its data, so only the direction of a large change is certain.
    fn check_sizes(&self) -> Result<(), Failed> {
        let largest = self.after(self.largest)?;
        for (steps, other) in self.states.iter().enumerate() {
            let (long, short) = (largest.snapshot.len() as u64, other.snapshot.len() as u64);
            if is_far_above(long, short) && other.bytes >= largest.bytes {
                let change = if steps < self.largest { "grow" } else { "fall" };
                let (first, second) = (other.bytes, largest.bytes);
                return Err(format!(
                    "`bytes` does not {change} with the data: it is {first} for a snapshot of {short} bytes, and {second} for one of {long}"
                ).into());
            }
        }
        Ok(())
    }
}

/// What a slot should hold.
#[derive(Clone, Copy, Default)]
struct Progress {
    /// Steps of the reference.
    steps: usize,
    /// Transactions, each with other [`metadata`].
    batches: usize,
}

/// The change of the metadata in a transaction, counted from 1. It names all keys, so its values are also the rows that result.
fn metadata(slot: Slot, batch: usize) -> RaftMetadataChanges {
    let (any, odd) = (batch > 0, batch % 2 == 1);
    let keys = [(vec![0], any), (vec![0, 0], odd), (vec![b'6'], any && !odd), (vec![0xff; 9], any)];
    keys.map(|(key, is_set)| (key, is_set.then(|| format!("{slot} {batch}").into_bytes()))).into()
}

struct CheckedEngine<'a, E> {
    engine: E,
    folder: PathBuf,
    reference: &'a Reference,
    used: BTreeMap<Slot, Progress>,
}

impl<E: StorageEngine> CheckedEngine<'_, E> {
    /// Brings each slot up to a number of steps, in one transaction.
    fn write_each(&mut self, steps: usize) -> Result<(), Failed> {
        SLOTS.into_iter().try_for_each(|slot| {
            self.change(&format!("a transaction in slot {slot}"), &[slot], None, |this| {
                let progress = this.write(slot, this.progress(slot), steps, || Ok(()))?;
                Ok(vec![(slot, progress)])
            })
        })
    }

    fn destroy_each(&mut self, mut slots: impl Iterator<Item = Slot>) -> Result<(), Failed> {
        slots.try_for_each(|slot| {
            self.change(&format!("`destroy({slot})`"), &[slot], Some(slot), |this| {
                this.engine.destroy(slot).map(|()| Vec::new())
            })
        })
    }

    /// Leaves a slot as a crash during a transfer does: with data, and without metadata.
    fn fill(&mut self, slot: Slot) -> Result<(), Failed> {
        self.change(
            &format!("`read_snapshot` into slot {slot}, without Raft metadata"),
            &[slot],
            None,
            |this| {
                let steps = this.reference.largest;
                this.engine
                    .state(slot, 0)
                    .read_snapshot(&mut this.reference.after(steps)?.snapshot.as_slice())?;
                Ok(vec![(slot, Progress { steps, batches: 0 })])
            },
        )
    }

    /// Runs a whole transaction in `inner`, and a sync, while a transaction in `outer` is open.
    fn overlap(&mut self, outer: Slot, inner: Slot, commits: bool) -> Result<(), Failed> {
        let end = if commits { "commits" } else { "fails" };
        let what = format!("a transaction in slot {inner} during one in slot {outer} that {end}");
        self.change(&what, &[outer, inner], None, |this| {
            thread::scope(|scope| {
                let (steps, (done, is_done), mut other) =
                    (this.reference.largest, mpsc::channel::<()>(), None);
                let written = this.write(outer, Progress::default(), steps, || {
                    other = Some(scope.spawn(move || {
                        let _done = done;
                        let progress = this.write(inner, Progress::default(), steps, || Ok(()))?;
                        this.engine.sync().map(|()| (inner, progress))
                    }));
                    let _ = is_done.recv_timeout(OVERLAP_WAIT_MAX);
                    if commits { Ok(()) } else { Err("this batch fails on purpose".into()) }
                });
                let own = commits.then(|| Ok((outer, written?)));
                other.map(join).into_iter().chain(own).collect()
            })
        })
    }

    /// Runs all steps in several slots at once, each in its own transaction, beside a sync and the destruction of another slot.
    fn race(&mut self, slots: &[Slot], destroyed: Slot) -> Result<(), Failed> {
        let what = format!("concurrent transactions in the slots {slots:?}, beside `destroy({destroyed})`");
        self.change(&what, &[slots, &[destroyed]].concat(), Some(destroyed), |this| {
            let run = |slot| {
                let write = |progress, steps| this.write(slot, progress, steps, || Ok(()));
                Ok((slot, (1..=this.reference.steps.len()).try_fold(Progress::default(), write)?))
            };
            thread::scope(|scope| {
                let threads: Vec<_> = slots.iter().map(|slot| scope.spawn(move || run(*slot))).collect();
                this.engine.destroy(destroyed)?;
                this.engine.sync()?;
                threads.into_iter().map(join).collect()
            })
        })
    }

    fn check_sync(&self, open: &Open<E>) -> Result<(), Failed> {
        let check = || -> Result<(), Failed> {
            self.engine.sync()?;
            let copy = Temporary::new()?;
            copy_all(&self.folder, copy.path())?;
            let engine = open(copy.path())?;
            // A destruction need not be durable, so unused slots may hold anything.
            self.used.keys().try_for_each(|slot| self.compare(&engine, *slot))?;
            self.used.keys().try_for_each(|slot| self.compare_size(&engine, *slot))?;
            self.listed(&engine).map(drop)
        };
        check().map_err(|error| format!("in a copy of the files after `sync`: {error}").into())
    }

    /// Runs `change`, which may touch only the slots `touched`, and returns their progress. Then compares all slots and their older views.
    fn change(
        &mut self,
        what: &str,
        touched: &[Slot],
        destroyed: Option<Slot>,
        change: impl FnOnce(&Self) -> Result<Vec<(Slot, Progress)>, Failed>,
    ) -> Result<(), Failed> {
        self.used.retain(|slot, _| Some(*slot) != destroyed);
        let check = || -> Result<(), Failed> {
            let mut views = Vec::new();
            for (&slot, progress) in self.used.iter().filter(|(_, progress)| progress.batches > 0) {
                let state = shown(&self.engine, slot);
                views.push((slot, self.reference.after(progress.steps)?, state.view()?, state));
            }
            let changed = change(self)?;
            self.used.extend(changed);
            for slot in SLOTS.into_iter().filter(|slot| !touched.contains(slot)) {
                self.compare(&self.engine, slot).map_err(|error| {
                    format!("the slots overlap: {error}. Give each slot a key range of its own, such as a prefix of eight bytes")
                })?;
            }
            touched.iter().try_for_each(|slot| self.compare(&self.engine, *slot))?;
            for (slot, expected, view, _) in &views {
                if snapshot::<E::State>(view)? != expected.snapshot {
                    return Err(format!("an earlier view of slot {slot} has changed").into());
                }
            }
            if let Some(slot) = self.listed(&self.engine)?.iter().find(|slot| !self.used.contains_key(slot)) {
                return Err(format!("`slots` lists slot {slot}, which should be empty").into());
            }
            self.used.keys().try_for_each(|slot| self.compare_size(&self.engine, *slot))
        };
        check().map_err(|error| format!("after {what}: {error}").into())
    }

    fn progress(&self, slot: Slot) -> Progress {
        self.used.get(&slot).copied().unwrap_or_default()
    }

    /// One transaction. `before_commit` runs within it.
    fn write(
        &self,
        slot: Slot,
        from: Progress,
        steps: usize,
        before_commit: impl FnOnce() -> Result<(), Failed>,
    ) -> Result<Progress, Failed> {
        let batches = from.batches + 1;
        let run = |apply: ApplyCommand<'_>| {
            for Step { at, command, response } in self.reference.steps.iter().take(steps).skip(from.steps) {
                if respond::<E::State>(apply, *at, command, response.is_some())? != *response {
                    return Err(format!(
                        "the response at index {} differs: a command must see the earlier ones of its batch, and no other slot",
                        at.index
                    ).into());
                }
            }
            before_commit().map(|()| metadata(slot, batches))
        };
        shown(&self.engine, slot).apply(Batch::new(Box::new(run)))?;
        Ok(Progress { steps, batches })
    }

    fn compare(&self, engine: &E, slot: Slot) -> Result<(), Failed> {
        let (state, progress) = (shown(engine, slot), self.progress(slot));
        let unreadable = |error| format!("slot {slot} cannot be read: {error}");
        let (data, expected) = (
            SlotData::read(engine, slot, &state).map_err(unreadable)?,
            self.reference.after(progress.steps)?,
        );
        let rows = state.notes().map_err(unreadable)?;
        let stored = metadata(slot, progress.batches).into_iter();
        let stored: BTreeMap<_, _> = stored.filter_map(|(key, value)| Some((key, value?))).collect();
        let problem = if (&data.snapshot, data.next_wake) != (&expected.snapshot, expected.next_wake) {
            if progress.steps == 0 {
                "has data, and should have none"
            } else {
                "has other data than its commands have stored"
            }
        } else if rows.iter().any(|(key, _)| !stored.contains_key(key)) {
            "has a row of Raft metadata that was deleted, or never stored in it"
        } else if rows.len() > stored.len() || rows.iter().any(|(key, value)| stored.get(key) != Some(value))
        {
            "has a row of Raft metadata with another value than the last one that was stored"
        } else if rows.len() < stored.len() {
            "lacks a row of its Raft metadata"
        } else {
            return Ok(());
        };
        Err(format!("slot {slot} {problem}").into())
    }

    fn compare_size(&self, engine: &E, slot: Slot) -> Result<(), Failed> {
        let (bytes, alone) = (engine.bytes(slot)?, self.reference.after(self.progress(slot).steps)?.bytes);
        if is_far_above(bytes.max(alone), bytes.min(alone)) {
            return Err(format!(
                "`bytes({slot})` is {bytes}, but {alone} for the same data in an engine with one slot"
            )
            .into());
        }
        Ok(())
    }

    /// The result of `slots`, which must include all that are used.
    fn listed(&self, engine: &E) -> Result<BTreeSet<Slot>, Failed> {
        let listed = BTreeSet::from_iter(engine.slots()?);
        match self.used.keys().find(|slot| !listed.contains(slot)) {
            Some(slot) => Err(format!("`slots` misses slot {slot}").into()),
            None => Ok(listed),
        }
    }
}

fn shown<E: StorageEngine>(engine: &E, slot: Slot) -> E::State {
    let state = engine.state(slot, 0);
    state.shown();
    state
}

fn snapshot<S: DiskStateMachine>(view: &S::View) -> Result<Vec<u8>, Failed> {
    let mut bytes = Vec::new();
    S::write_snapshot(view, &mut bytes).map(|()| bytes)
}

/// Applies a command, and returns the digest of an awaited response.
fn respond<S: DiskStateMachine>(
    apply: ApplyCommand<'_>,
    at: ApplyPoint,
    command: &LogCommand,
    is_awaited: bool,
) -> Result<Option<u64>, Failed> {
    let reply = apply(at, command, is_awaited)?.reply;
    Ok(is_awaited.then(|| digest::<Disk<S>>(reply)).transpose()?)
}

fn is_far_above(bytes: u64, other: u64) -> bool {
    bytes > other.saturating_mul(2).saturating_add(SIZE_TOLERANCE)
}

fn join<T>(thread: thread::ScopedJoinHandle<'_, Result<T, Failed>>) -> Result<T, Failed> {
    thread.join().map_err(|_| "the engine has panicked")?
}
