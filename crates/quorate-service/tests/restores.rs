//! What an operator does for one tenant: restores beside a group, in its place and with held timers, and a token for each tenant.

use std::path::Path;

use quorate_node::fleet::Limits;
use quorate_node::{Disk, Time};
use quorate_service::access::TokenRole;
use quorate_service::{Client, Service};
use quorate_tables::{Abort, Error, Rejection, Table, TableMachine, Tables, Transaction, View, tables};

use crate::common::{ANY_PORTS, LONG, Process, curl, within};

struct Listed;

tables! {
    for Listed;
    const ORDERS: Table<u64, ()> = Table::new("orders");
}

/// With `EXPIRES`, each order is due at once. So a backup of the other program is full of timers that are due.
struct Shop<const EXPIRES: bool>;

impl<const EXPIRES: bool> quorate_tables::HasTables for Shop<EXPIRES> {
    const TABLES: &'static [&'static dyn quorate_tables::AnyTable] = Listed::TABLES;
}

impl<const EXPIRES: bool> TableMachine for Shop<EXPIRES> {
    type Command = u64;
    /// The log index.
    type Response = Result<u64, Rejection>;
    type Event = ();
    const USES_TIME: bool = true;

    fn apply(tx: &mut Transaction<Self>, id: u64) -> Result<u64, Abort<Rejection>> {
        tx.put(ORDERS, id, ())?;
        Ok(tx.index())
    }

    fn rejected(cause: Rejection) -> Self::Response {
        Err(cause)
    }

    fn frees_space(_: &u64) -> bool {
        false
    }

    fn next_wake(view: &View) -> Result<Option<Time>, Error> {
        Ok((EXPIRES && view.first(ORDERS)?.is_some()).then(Time::default))
    }

    fn wake(tx: &mut Transaction<Self>) -> Result<(), Error> {
        for order in tx.all(ORDERS) {
            tx.delete(ORDERS, &order?.0)?;
        }
        Ok(())
    }
}

/// Starts a program with these arguments.
type Program = fn(&str) -> Process;

fn single<const EXPIRES: bool>(line: &str) -> Process {
    Process::start(Service::on_disk("shop", Tables::<Shop<EXPIRES>>::open), line)
}

fn fleet<const EXPIRES: bool>(line: &str) -> Process {
    let service = Service::in_groups_on_disk("shop", Limits::default(), Tables::<Shop<EXPIRES>>::open);
    Process::start_fleet(service, line)
}

struct Server {
    program: Program,
    process: Process,
    address: String,
}

impl Server {
    async fn start(program: Program, id: u64, data: &Path) -> Self {
        let mut process = program(&format!("serve --id {id} --data {} {ANY_PORTS}", data.display()));
        Self { program, address: process.address().await, process }
    }

    async fn run(&self, line: &str, exit: u8) -> String {
        let line = format!("{line} -s {} --timeout {}", self.address, LONG.as_secs());
        let (found, text) = (self.program)(&line).ended().await;
        assert_eq!(found, exit, "{line}: {text}");
        text
    }

    fn client(&self) -> Client<Disk<Tables<Shop<false>>>> {
        Client::new([self.address.clone()], LONG)
    }

    async fn order(&self, group: u64, id: u64) -> u64 {
        self.client().in_group(group).propose(&id).await.unwrap().unwrap()
    }

    /// The number of orders. `group` is the option of a fleet.
    async fn orders(&self, group: &str) -> usize {
        self.run(&format!("rows orders{group}"), 0).await.matches(r#""table":"orders""#).count()
    }

    async fn until_expired(&self, group: &str) {
        within(async { while self.orders(group).await > 0 {} }).await;
    }
}

/// A fleet whose group 1 had one order at the time of the file `backup`, and has two now.
async fn fleet_with_backup(dir: &Path) -> Server {
    let server = Server::start(fleet::<false>, 1, &dir.join("old")).await;
    server.run("init", 0).await;
    server.run("group create 1-2 --copies 1", 0).await;
    server.order(1, 1).await;
    server.run(&format!("backup --to {}/backup", dir.display()), 0).await;
    server.order(1, 2).await;
    server
}

#[tokio::test]
async fn a_group_is_restored_beside_itself_or_in_its_place() {
    let folder = tempfile::tempdir().unwrap();
    let server = fleet_with_backup(folder.path()).await;
    let restore = format!("group restore --from {}/backup", folder.path().display());

    for (options, exit, remedy) in [
        ("1", 1, "--replace"),
        ("1 --as 2", 1, "--replace"),
        ("1 2 --as 7", 2, "only one group"),
        ("--replace", 2, "ID"),
    ] {
        let text = server.run(&format!("{restore} {options}"), exit).await;
        assert!(text.contains(remedy), "{options}: {text}");
    }

    server.run(&format!("{restore} 1 --as 7"), 0).await;
    assert_eq!([server.orders(" --group 1").await, server.orders(" --group 7").await], [2, 1]);
    assert_eq!(server.orders(" --group 2").await, 0);

    let mut last_index = 0;
    for _ in 0..6 {
        server.run(&format!("{restore} 1 --replace"), 0).await;
        assert_eq!(server.orders(" --group 1").await, 1);
        let index = server.order(1, 3).await;
        assert!(index > last_index, "no index is used twice");
        last_index = index;
    }
    assert!(server.run(&format!("{restore} 1"), 1).await.contains("add --replace"));
    assert_eq!(server.orders(" --group 1").await, 2);
    server.process.terminate().await;
}

#[tokio::test]
async fn the_timers_of_a_restored_group_are_held_until_their_release() {
    let folder = tempfile::tempdir().unwrap();
    fleet_with_backup(folder.path()).await.process.terminate().await;
    let restore = format!("group restore --from {}/backup 1", folder.path().display());

    let mut server = Server::start(fleet::<true>, 1, &folder.path().join("new")).await;
    server.run("init", 0).await;
    server.run(&format!("{restore} --hold-timers"), 0).await;
    for other in [7, 8] {
        server.run(&format!("{restore} --as {other}"), 0).await;
        server.until_expired(&format!(" --group {other}")).await;
        assert_eq!(server.orders(" --group 1").await, 1);
        assert!(server.run("group show 1", 0).await.contains("timers are held"));

        server.process.terminate().await;
        server = Server::start(fleet::<true>, 1, &folder.path().join("new")).await;
    }

    server.run(&format!("backup --to {}/held", folder.path().display()), 0).await;
    server.run(&format!("group restore --from {}/held 1 --replace", folder.path().display()), 0).await;
    assert!(server.run("group release-timers 1-9999999999999", 0).await.contains("fire now: 1"));
    server.until_expired(" --group 1").await;
    server.process.terminate().await;
}

#[tokio::test]
async fn a_restored_node_holds_its_timers_and_stays_alone() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().display();
    let old = Server::start(single::<false>, 1, &folder.path().join("old")).await;
    old.run("init", 0).await;
    old.client().propose(&1).await.unwrap().unwrap();
    old.run(&format!("backup --to {dir}/backup"), 0).await;
    old.process.terminate().await;

    for options in ["held --hold-timers", "plain"] {
        let (exit, text) =
            single::<true>(&format!("restore --from {dir}/backup --data {dir}/{options}")).ended().await;
        assert_eq!(exit, 0, "{text}");
    }
    let held = Server::start(single::<true>, 1, &folder.path().join("held")).await;
    assert_eq!(held.orders("").await, 1);
    let plain = Server::start(single::<true>, 1, &folder.path().join("plain")).await;
    plain.until_expired("").await;
    plain.process.terminate().await;

    let second = Server::start(single::<true>, 2, &folder.path().join("second")).await;
    assert!(held.run(&format!("member add {}", second.address), 1).await.contains("holds the timers"));
    second.process.terminate().await;
    assert!(held.run("status", 0).await.contains("timers-held"));
    assert_eq!(held.orders("").await, 1);

    held.process.terminate().await;
    std::fs::remove_file(folder.path().join("held/timers-held")).unwrap();
    let released = Server::start(single::<true>, 1, &folder.path().join("held")).await;
    released.until_expired("").await;
    released.process.terminate().await;
}

#[tokio::test]
async fn a_fleet_has_more_tokens_than_one_group_and_restores_them() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().display();
    let old = fleet_with_backup(folder.path()).await;
    let secret = old.client().create_token(TokenRole::Admin, "").await.unwrap();
    std::fs::write(folder.path().join("token"), secret.reveal()).unwrap();

    let admin = old.client().with_token(&secret);
    let create =
        async |tenant| admin.create_token(TokenRole::Write, &format!("groups:{tenant}")).await.unwrap();
    let mut tokens = Vec::new();
    for first in (1..450).step_by(10) {
        tokens.extend(futures_util::future::join_all((first..first + 10).map(&create)).await);
    }
    old.run(&format!("backup --to {dir}/tokens.backup --token-file {dir}/token"), 0).await;
    old.process.terminate().await;

    let new = Server::start(fleet::<false>, 1, &folder.path().join("new")).await;
    new.run("init", 0).await;
    new.run(&format!("group restore --from {dir}/tokens.backup"), 0).await;
    assert_eq!(new.client().with_token(&secret).tokens().await.unwrap().len(), 451);
    for (token, status) in [(&tokens[0], 200), (&tokens[449], 403)] {
        let bearer = format!("Bearer {}", token.reveal());
        let (found, ..) =
            curl(&new.address, "POST /v1/groups/1/command", &[("authorization", &bearer)], "5").await;
        assert_eq!(found, status);
    }
    new.process.terminate().await;
}
