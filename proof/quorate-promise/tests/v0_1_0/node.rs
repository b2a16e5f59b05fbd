//! A replicated ballot: a state machine of its own on `quorate-node`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_node::{
    Alarm, Backup, BackupInfo, Builder, Leader, LeadershipWatch, Member, Members, Node, NodeId, NotAccepted,
    ProposeError, ReadError, Role, StateMachine, Status, StopReason, check_state_machine,
};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Ballot {
    votes: BTreeMap<String, u64>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
enum Command {
    Vote(String),
    /// Since version 1.
    Clear,
}

impl StateMachine for Ballot {
    type Command = Command;
    type Response = u64;

    const COMMAND_VERSION: u32 = 1;

    fn apply(&mut self, _index: u64, command: Command) -> u64 {
        match command {
            Command::Vote(choice) => {
                let votes = self.votes.entry(choice).or_default();
                *votes += 1;
                *votes
            }
            Command::Clear => {
                self.votes.clear();
                0
            }
        }
    }

    fn command_version(command: &Command) -> u32 {
        match command {
            Command::Vote(_) => 0,
            Command::Clear => 1,
        }
    }
}

fn builder(dir: &tempfile::TempDir, id: NodeId) -> Builder {
    Node::builder(id, dir.path().join(id.to_string()), "127.0.0.1:0")
        .heartbeat(Duration::from_millis(100))
        .election_timeout(Duration::from_millis(500), Duration::from_millis(1000))
        .request_timeout(Duration::from_secs(20))
        .snapshot_every(1000)
        .snapshot_keep(100)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_application_on_two_nodes_works() -> anyhow::Result<()> {
    let vote = |choice: &str| Command::Vote(choice.to_owned());
    check_state_machine(Ballot::default, [vote("tea"), vote("tea"), Command::Clear]).unwrap();

    let dir = tempfile::tempdir()?;
    let one: Node<Ballot> = builder(&dir, 1).bootstrap().start(Ballot::default()).await?;
    let member: &Member = one.member();
    let two = builder(&dir, 2).join(&member.peer_addr).client_addr("two:80").start(Ballot::default()).await?;

    let votes: u64 = one.propose(vote("tea")).await?;
    assert_eq!(votes, 1);
    let results: Vec<Result<u64, ProposeError>> = two.propose_many(vec![vote("tea"), vote("coffee")]).await;
    assert_eq!(results, [Ok(2), Ok(1)]);
    let read: Result<Option<u64>, ReadError> = two.read(|ballot| ballot.votes.get("tea").copied()).await;
    assert_eq!(read, Ok(Some(2)));

    let mut leadership: LeadershipWatch = two.leadership();
    let leader: Leader = match leadership.current() {
        Some(leader) => leader,
        None => leadership.changed().await?.unwrap(),
    };
    assert_eq!((leader.id, leader.here, leader.token()), (1, false, (leader.term, 1)));
    let former = Leader { term: leader.term - 1, ..leader.clone() };
    match one.propose_as(&former, Command::Clear).await {
        Err(error @ ProposeError::NotAccepted(NotAccepted::NotLeader { .. })) => {
            assert!(error.is_safe_to_retry());
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(one.propose_as(&leader, Command::Clear).await?, 0);

    let status: Status = one.status();
    let alarms: &[Alarm] = &status.alarms;
    assert!((status.id, status.role) == (1, Role::Leader) && status.stopped.is_none(), "{alarms:?}");
    let members: Members = two.fetch_members().await?;
    let addresses: BTreeSet<&str> =
        members.members.iter().map(|each| each.member.client_addr.as_str()).collect();
    assert_eq!(addresses, BTreeSet::from(["", "two:80"]));

    two.propose(vote("milk")).await?;
    let backup: Backup = one.backup().await?;
    let file = dir.path().join("backup");
    let info: BackupInfo = backup.write_to(&file)?;
    let reason = async { one.stopped().await };
    let (stopped, ()) = tokio::join!(reason, one.shutdown());
    assert_eq!(stopped, StopReason::Shutdown);
    two.shutdown().await;

    let (ballot, read): (Ballot, BackupInfo) = quorate_node::read_backup(&file, Ballot::default())?;
    assert_eq!((ballot.votes.get("milk"), read), (Some(&1), info));
    quorate_node::restore(&file, dir.path().join("3"), 3, Ballot::default())?;
    let three = builder(&dir, 3).start(Ballot::default()).await?;
    assert_eq!(three.propose(vote("milk")).await?, 2);
    three.shutdown().await;
    Ok(())
}
