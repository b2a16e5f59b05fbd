//! The simulated host itself: its files, processes and connections.

use std::io::{self, ErrorKind, Write as _};
use std::path::Path;
use std::time::Duration;

use futures_util::StreamExt as _;
use quorate_grpc::Duplex;
use quorate_host::Host;
use quorate_host::fs::{self, OpenOptions};
use quorate_node::testing::{Process, World};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, timeout};

const SERVER: [u8; 4] = [10, 0, 0, 1];
const DRIVER: [u8; 4] = [127, 0, 0, 1];
const MINUTE: Duration = Duration::from_secs(60);

/// The results of calls that the node makes, also of those that fail.
fn use_files(dir: &Path) -> Vec<Result<String, ErrorKind>> {
    let at = |name: &str| dir.join(name);
    let done = |result: io::Result<()>| result.map(|()| String::new());
    let read = |name| fs::read(at(name)).map(|bytes| String::from_utf8(bytes).unwrap());
    let write = |name, options: OpenOptions| options.open(at(name))?.write_all(b"xy");
    let list = |name| {
        let mut names: Vec<_> =
            fs::list(at(name))?.iter().map(|entry| (entry.name(), entry.is_dir)).collect();
        names.sort();
        Ok(format!("{names:?}"))
    };
    let results = [
        done(fs::create_dir(at("a/b"))),
        done(fs::create_dir_all(at("a/b"))),
        done(fs::create_dir(at("a/b"))),
        done(fs::write(at("a/b/f"), "12345")),
        done(fs::create_dir_all(at("a/b/f"))),
        read("a/b/f/g"),
        read("a"),
        done(write("a/b/f", OpenOptions::new().write(true))),
        done(write("a/b/f", OpenOptions::new().append(true))),
        done(write("a/b/f", OpenOptions::new().write(true).create_new(true))),
        done(fs::rename(at("a"), at("c"))),
        read("a/b/f"),
        read("c/b/../b/f"),
        done(fs::hard_link(at("c/b/f"), at("g"))),
        done(fs::write(at("c/b/f"), "6").and(fs::rename(at("c/b/f"), at("h")))),
        read("h"),
        done(fs::rename(at("g"), at("c"))),
        done(fs::create_dir(at("d")).and(fs::rename(at("d"), at("c")))),
        done(fs::rename(at("c"), at("d"))),
        done(fs::remove_dir_all(at("g"))),
        list(""),
        list("d"),
        done(fs::remove_dir_all(at("d"))),
        done(fs::remove_file(at("d"))),
        list(""),
    ];
    results.into_iter().map(|result| result.map_err(|error| error.kind())).collect()
}

#[test]
fn simulated_files_behave_as_real_ones() {
    let (dir, world) = (tempfile::tempdir().unwrap(), World::new(1));
    let machine = world.machine(SERVER);
    machine.mount(dir.path()).unwrap();
    let simulated = machine.with(|| use_files(dir.path()));
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    assert_eq!(simulated, use_files(dir.path()));
}

#[test]
fn a_power_failure_loses_what_is_not_synced_as_the_seed_says() {
    let left = |seed| {
        let world = World::new(seed);
        let machine = world.machine(SERVER);
        machine
            .with(|| {
                fs::write("/old", "a").and(fs::sync("/old")).and(fs::sync("/")).and(fs::write("/new", "b"))
            })
            .unwrap();
        machine.fail_power();
        assert_eq!(machine.with(|| fs::read("/old")).unwrap(), b"a");
        machine.with(|| fs::read("/new")).ok()
    };
    let all: Vec<_> = (0..100).map(left).collect();
    assert!([None, Some(vec![]), Some(b"b".to_vec())].iter().all(|outcome| all.contains(outcome)));
    assert_eq!(all, (0..100).map(left).collect::<Vec<_>>());
}

#[test]
fn a_mounted_disk_has_its_own_files_and_its_own_size() {
    let world = World::new(1);
    let machine = world.machine(SERVER);
    machine.mount("/log").unwrap();
    machine.disk("/log").set_capacity(Some(4096));
    let written =
        machine.with(|| [fs::write("/log/a", "123"), fs::write("/log/b", "4"), fs::write("/c", "4")]);
    assert_eq!(
        written.map(|written| written.err().map(|error| error.kind())),
        [None, Some(ErrorKind::StorageFull), None]
    );
    machine.unmount("/log");
    machine.fail_power();
    assert!(machine.with(|| fs::list("/log")).unwrap().is_empty());
    machine.mount("/log").unwrap();
    assert_eq!(machine.with(|| fs::read("/log/a")).unwrap(), b"123");
}

#[test]
fn a_killed_process_changes_nothing_in_its_destructors() {
    struct Remover;
    impl Drop for Remover {
        fn drop(&mut self) {
            assert!(!Host::default().has_threads() && fs::remove_file("/kept").is_err());
        }
    }
    let world = World::new(1);
    let (machine, process) = (world.machine(SERVER), world.machine(SERVER).start());
    machine.with(|| fs::write("/kept", "")).unwrap();
    let task = process.run(async {
        let _remover = Remover;
        World::pass(MINUTE).await;
    });
    world.block_on(World::pass(MINUTE / 2));
    process.kill();
    assert_eq!((world.block_on(task), machine.with(|| fs::exists("/kept"))), (None, true));
}

#[test]
fn a_halted_process_and_a_slow_sync_take_their_time() {
    let world = World::new(1);
    let (machine, process) = (world.machine(SERVER), world.machine(SERVER).start());
    let waited = process.run(async {
        let begun = Instant::now();
        World::pass(Duration::from_secs(2)).await;
        begun.elapsed().as_secs()
    });
    world.block_on(World::pass(Duration::from_secs(1)));
    process.halt();
    world.block_on(World::pass(Duration::from_secs(9)));
    process.resume();
    assert_eq!(world.block_on(waited), Some(10));
    machine.set_sync_time("/", Duration::from_secs(5));
    world.block_on(process.run(async { Host::default().blocking(|| fs::sync("/")).await.unwrap().unwrap() }));
    assert_eq!(world.elapsed().as_secs(), 15);
}

#[test]
fn cpu_time_delays_all_tasks_of_a_process_unless_blocking_work_takes_it() {
    let world = World::new(1);
    let process = world.machine(SERVER).start();
    let nap = || {
        process.run(async {
            let begun = Instant::now();
            World::pass(Duration::from_secs(1)).await;
            begun.elapsed().as_secs()
        })
    };
    let compute = || World::compute(Duration::from_millis(3500));
    let napped = nap();
    drop(process.run(async move { compute() }));
    assert_eq!(world.block_on(napped), Some(3));

    let (napped, worked) =
        (nap(), process.run(async move { Host::default().blocking(compute).await.unwrap() }));
    assert_eq!(world.block_on(napped), Some(1));
    world.block_on(worked).unwrap();
    assert_eq!(world.elapsed().as_secs(), 7);
}

/// Starts a server that returns what one client sends.
fn echo(world: &World) -> Process {
    let process = world.machine(SERVER).start();
    let listening = process.run(async {
        let mut listener = Host::default().listen("10.0.0.1:7").await.unwrap();
        tokio::spawn(async move {
            let accepted = listener.incoming.next().await.unwrap().unwrap().connection.await.unwrap();
            let (mut from, mut to) = tokio::io::split(accepted.stream);
            tokio::io::copy(&mut from, &mut to).await
        });
    });
    world.block_on(listening).unwrap();
    process
}

async fn connect() -> io::Result<Box<dyn Duplex>> {
    Ok(Host::default().connector().connect("10.0.0.1:7".to_owned()).await?.stream)
}

#[test]
fn bytes_arrive_in_order_after_delays_and_a_cut() {
    let world = World::new(1);
    echo(&world);
    world.set_delay(Duration::from_millis(30));
    world.block_on(async {
        let (mut from, mut to) = tokio::io::split(connect().await.unwrap());
        let (sent, mut received) = ((0..=250).collect::<Vec<u8>>().repeat(20_000), Vec::new());
        world.cut(SERVER, DRIVER);
        let mut both = Box::pin(async {
            tokio::try_join!(
                async { to.write_all(&sent).await.and(to.shutdown().await) },
                from.read_to_end(&mut received)
            )
        });
        timeout(MINUTE, &mut both).await.unwrap_err();
        world.mend(SERVER, DRIVER);
        both.await.unwrap();
        assert!(received == sent);
    });
}

#[test]
fn peers_notice_a_kill_at_once_and_a_power_failure_after_the_restart() {
    let world = World::new(1);
    let (process, mut stream) = (echo(&world), world.block_on(connect()).unwrap());
    process.kill();
    assert_eq!(world.block_on(stream.read(&mut [0])).unwrap(), 0);
    assert_eq!(world.block_on(connect()).err().unwrap().kind(), ErrorKind::ConnectionRefused);
    let (_, mut stream) = (echo(&world), world.block_on(connect()).unwrap());
    world.machine(SERVER).fail_power();
    world.block_on(async {
        stream.write_all(b"?").await.unwrap();
        timeout(MINUTE, stream.read_u8()).await.unwrap_err();
        assert!(timeout(MINUTE, connect()).await.is_err());
        world.machine(SERVER).start();
        assert_eq!(stream.read_u8().await.unwrap_err().kind(), ErrorKind::ConnectionReset);
    });
}
