//! The state on disk of one node. Its power fails at each write, and what is left must be what the node had promised.

use std::io;
use std::sync::Arc;

use futures_util::stream;
use quorate::sessions::Sessions;
use quorate::storage::{RaftSnapshotBuilder as _, RaftStateMachine as _};
use quorate::{EntryPayload, LogId};
use quorate_grpc::{SnapshotFiles as _, SnapshotSink as _, SnapshotSource as _};
use quorate_log::sim_disk::{Left, PowerCut, SimDisk};
use quorate_node::testing::{LogCommand, encode};
use quorate_sim::library::engine::{Engine, SimFolders};
use quorate_sim::library::types::{Adv, Machine, Shared, Snapshots};
use quorate_sim::library::world::{self, World};
use quorate_sim::storage::node::finish;

/// The key that each entry sets to its own index.
const KEY: &str = "last";

/// What a node does, one after the other.
#[derive(Clone, Copy, Debug)]
enum Step {
    /// Applies the entries up to this one, in one batch.
    Apply(u64),
    Snapshot,
    /// The process dies, and another one opens the state.
    Restart,
    /// Receives the state of another node up to this entry.
    Receive(u64),
}

const STEPS: [Step; 13] = [
    Step::Apply(2),
    Step::Snapshot,
    Step::Apply(3),
    Step::Apply(5),
    Step::Restart,
    Step::Apply(6),
    Step::Receive(20),
    Step::Apply(21),
    Step::Snapshot,
    Step::Apply(25),
    Step::Restart,
    Step::Receive(40),
    Step::Apply(41),
];

struct Node {
    machine: Machine<Adv>,
    snapshots: Arc<Snapshots<Adv>>,
    shared: Arc<Shared<Adv>>,
    read: Box<dyn Fn() -> Option<u64>>,
}

/// What a node has promised.
#[derive(Clone, Copy, Debug, Default)]
struct Promised {
    /// The log may be purged up to this entry.
    durable: u64,
    /// The last entry that was applied, and is lost only by a power failure.
    applied: u64,
    /// The last entry that may be applied.
    begun: u64,
}

impl Node {
    fn open(disk: &SimDisk) -> io::Result<Self> {
        let (engine, folders) = (disk.clone(), Arc::new(SimFolders(disk.clone())));
        let open = move |folder: &std::path::Path| Engine::open(&engine, folder);
        let (shared, state) = Shared::<Adv>::open_on_disk(open, folders, Sessions::default())?;
        let files = SimDisk::new(1);
        let snapshots = Arc::new(Snapshots::open(files)?.of(&shared, |_| false));
        let read = move || Some(String::from_utf8(state.read().get(KEY)?.to_vec()).ok()?.parse().unwrap());
        let machine = Machine::new(shared.clone(), snapshots.clone());
        Ok(Self { machine, snapshots, shared, read: Box::new(read) })
    }

    fn applied(&self) -> u64 {
        self.shared.applied().unwrap_or(0)
    }

    fn apply(&mut self, last: u64) -> io::Result<()> {
        let entry = |index: u64| {
            let put = quorate_server::machine::Command::Put {
                key: KEY.to_owned(),
                value: index.to_string().into(),
            };
            let leader_id = quorate::vote::leader_id_adv::LeaderId { term: 1, node_id: 1 };
            let payload = EntryPayload::Normal(LogCommand::new(encode(&put).unwrap()));
            Ok((quorate::entry::RaftEntry::new(LogId::new(leader_id, index), payload), None))
        };
        finish(self.machine.apply(stream::iter((self.applied() + 1..=last).map(entry))))
    }

    fn snapshot(&mut self) -> io::Result<u64> {
        let position = self.applied();
        let built = finish(async { self.machine.get_snapshot_builder().await.build_snapshot().await })?;
        assert_eq!(built.meta.last_log_id.map(|last| last.index), Some(position));
        Ok(position)
    }

    fn receive(&mut self, last: u64) -> io::Result<()> {
        let mut other = Self::open(&SimDisk::new(last)).unwrap();
        other.apply(last).unwrap();
        let sent = finish(other.machine.get_current_snapshot()).unwrap().unwrap();
        // Commands that come later are not in the view.
        other.apply(last + 1).unwrap();
        let mut source = other.snapshots.open(&sent.snapshot).unwrap();
        let mut bytes = vec![0; source.length() as usize];
        source.read_at(0, &mut bytes).unwrap();
        let mut sink = self.snapshots.create("the other node", source.length())?;
        sink.write(&bytes)?;
        let received = sink.finish()?;
        finish(self.machine.install_snapshot(&sent.meta, received))
    }
}

/// Runs the steps until one fails.
fn run(disk: &SimDisk, promised: &mut Promised) -> io::Result<()> {
    let mut node = Node::open(disk)?;
    for step in STEPS {
        match step {
            Step::Apply(last) => {
                promised.begun = last;
                node.apply(last)?;
                promised.applied = last;
            }
            Step::Snapshot => promised.durable = node.snapshot()?,
            Step::Restart => {
                drop(node);
                disk.restart(PowerCut::KeepAll);
                node = Node::open(disk)?;
                assert_eq!(node.applied(), promised.applied);
                // The library may purge the log up to there.
                promised.durable = promised.applied;
            }
            Step::Receive(last) => {
                promised.begun = last;
                node.receive(last)?;
                (promised.durable, promised.applied) = (last, last);
            }
        }
        assert_eq!((node.read)(), Some(promised.applied), "{step:?}");
    }
    Ok(())
}

#[test]
fn after_a_power_failure_at_any_write_the_state_is_whole_and_holds_what_was_purged() {
    world::install(World::new(1, false));
    let whole = SimDisk::new(0);
    run(&whole, &mut Promised::default()).unwrap();
    assert!(whole.changes() > 50, "{}", whole.changes());
    let torn = |left| PowerCut::Tear { sector: 512, left };
    for (seed, cut) in (0..).zip([PowerCut::KeepAll, PowerCut::LoseAll, torn(Left::Old), torn(Left::Zeroes)])
    {
        for at in 0..whole.changes() {
            let (disk, mut promised) = (SimDisk::new(at << 2 | seed), Promised::default());
            disk.cut_power_at(Some(at));
            // The last writes only remove old files, and may fail unnoticed.
            drop(run(&disk, &mut promised));
            disk.cut_power_at(None);
            disk.restart(cut);
            let mut node = Node::open(&disk).unwrap_or_else(|error| panic!("{cut:?} at {at}: {error}"));
            let found = node.applied();
            let least = if cut == PowerCut::KeepAll { promised.applied } else { promised.durable };
            assert!((least..=promised.begun).contains(&found), "{cut:?} at {at}: {found}, {promised:?}");
            assert_eq!((node.read)().unwrap_or(0), found, "{cut:?} at {at}");
            // A start makes durable what it has found.
            disk.restart(PowerCut::LoseAll);
            node = Node::open(&disk).unwrap();
            assert_eq!(node.applied(), found, "{cut:?} at {at}");
            node.apply(50).unwrap();
            assert_eq!((node.read)(), Some(50));
        }
    }
    world::end();
}
