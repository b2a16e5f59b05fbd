//! Commands that not every member can read, and types that change while a cluster runs.

use std::fmt::Debug;
use std::io::{self, Read, Write};
use std::time::Duration;

use quorate_node::errors::{NotAccepted, OutcomeUnknown};
use quorate_node::monitoring::EntryId;
use quorate_node::{
    Builder, Format, Node, ProposeError, ReadError, Snapshot, StartError, StateMachine, StopReason,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::{Value, json};

use crate::common::{DEADLINE, Place, repeat, until, within, world};

/// The types of a program, and its behaviour.
trait Program: Send + Sync + 'static {
    type Command: Clone + Debug + PartialEq + Serialize + DeserializeOwned + Send + Sync;
    type Response: From<usize> + Serialize + DeserializeOwned + Send;
    const FORMAT: Format = Format::Postcard;
    const BY_POSITION: bool = false;
    const VERSION: u32 = 0;

    fn version(_command: &Self::Command) -> u32 {
        Self::VERSION
    }

    fn apply(_command: &Self::Command) {}
}

/// Keeps all commands, and responds with their number.
struct Kept<P: Program>(Vec<P::Command>);

impl<P: Program> StateMachine for Kept<P> {
    type Command = P::Command;
    type Response = P::Response;
    const FORMAT: Format = P::FORMAT;
    const BY_POSITION: bool = P::BY_POSITION;
    const COMMAND_VERSION: u32 = P::VERSION;

    fn command_version(command: &P::Command) -> u32 {
        P::version(command)
    }

    fn apply(&mut self, _index: u64, command: P::Command) -> P::Response {
        P::apply(&command);
        self.0.push(command);
        self.0.len().into()
    }
}

impl<P: Program> Snapshot for Kept<P> {
    type Frozen = Vec<P::Command>;

    fn freeze(&self) -> Vec<P::Command> {
        self.0.clone()
    }

    fn write_snapshot(frozen: Vec<P::Command>, out: &mut dyn Write) -> io::Result<()> {
        serde_json::to_writer(out, &frozen).map_err(io::Error::other)
    }

    fn read_snapshot(&self, input: &mut dyn Read) -> io::Result<Self> {
        serde_json::from_reader(input).map(Self).map_err(io::Error::other)
    }
}

async fn start<P: Program>(builder: Builder) -> Node<Kept<P>> {
    within(builder.start(Kept(Vec::new()))).await.unwrap()
}

/// A cluster of two voters.
async fn pair<P: Program>(place: &Place) -> [Node<Kept<P>>; 2] {
    let one = start::<P>(place.builder(1).bootstrap()).await;
    let two = start::<P>(place.builder(2).join(place.addr(1))).await;
    within(one.promote_within(2, DEADLINE)).await.unwrap();
    [one, two]
}

async fn kept<P: Program>(node: &Node<Kept<P>>) -> Vec<P::Command> {
    within(node.read(|kept| kept.0.clone())).await.unwrap()
}

/// A type with optional fields.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
enum Loose {
    Any(Value),
    Sparse {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        lease: Option<u8>,
        name: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        size: Option<u8>,
    },
}

fn sparse(lease: Option<u8>, name: &str, size: Option<u8>) -> Loose {
    Loose::Sparse { lease, name: name.to_owned(), size }
}

struct InPostcard;

impl Program for InPostcard {
    type Command = Loose;
    type Response = usize;
    const BY_POSITION: bool = true;
}

#[tokio::test(crate = "world")]
async fn a_command_that_would_not_read_back_is_refused_by_every_node_and_harms_none() {
    let place = Place::new();
    let nodes = pair::<InPostcard>(&place).await;
    let whole = sparse(Some(1), "whole", Some(2));
    let broken = [
        Loose::Any(json!({ "any": ["thing", 1] })),
        sparse(None, "decodes as nothing", Some(2)),
        // Encoded like a lease of 1 second, no name, and no size.
        sparse(None, "\0", None),
    ];
    for node in &nodes {
        for command in &broken {
            let error = within(node.propose(command.clone())).await.unwrap_err();
            assert!(matches!(error, ProposeError::NotAccepted(NotAccepted::Invalid { .. })), "{error}");
            assert!(error.to_string().contains("BY_POSITION"), "{error}");
        }
        assert!(within(node.propose(whole.clone())).await.is_ok());
    }
    for node in &nodes {
        assert_eq!(kept(node).await, [whole.clone(), whole.clone()]);
    }
}

struct InJson;

impl Program for InJson {
    type Command = Loose;
    type Response = usize;
    const FORMAT: Format = Format::Json;
    const BY_POSITION: bool = true;
}

#[tokio::test(crate = "world")]
async fn in_json_such_commands_are_applied_as_they_are() {
    let place = Place::new();
    let nodes = pair::<InJson>(&place).await;
    let commands = [
        Loose::Any(json!({ "any": ["thing", 0.1, 1.0e-300, 123_456_789.123_456_79] })),
        sparse(None, "no lease", Some(2)),
        sparse(None, "\0", None),
    ];
    for (number, command) in commands.iter().enumerate() {
        assert_eq!(within(nodes[number % 2].propose(command.clone())).await, Ok(number + 1));
    }
    for node in &nodes {
        assert_eq!(kept(node).await, commands);
    }
    within(nodes[1].abort()).await;
    assert_eq!(kept(&start::<InJson>(place.builder(2)).await).await, commands);
}

/// A number that can only be encoded as a response if it is even.
#[derive(Debug, Clone, PartialEq, Deserialize)]
struct Even(usize);

impl From<usize> for Even {
    fn from(number: usize) -> Self {
        Self(number)
    }
}

impl Serialize for Even {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.0.is_multiple_of(2) {
            serializer.serialize_newtype_struct("Even", &self.0)
        } else {
            Err(serde::ser::Error::custom("the number is odd"))
        }
    }
}

struct Answering;

impl Program for Answering {
    type Command = String;
    type Response = Even;
}

#[tokio::test(crate = "world")]
async fn a_response_that_cannot_be_encoded_is_an_error_for_its_caller_alone() {
    let place = Place::new();
    let nodes = pair::<Answering>(&place).await;
    for (number, node) in (0..).zip(&nodes) {
        let error = within(node.propose("first".to_owned())).await.unwrap_err();
        assert!(matches!(error, ProposeError::NoResponse { .. }) && !error.is_safe_to_retry(), "{error}");
        assert_eq!(within(node.propose("second".to_owned())).await, Ok(Even(2 * number + 2)));
    }
    for node in &nodes {
        assert_eq!(kept(node).await, ["first", "second", "first", "second"]);
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
enum OldCommand {
    Add(u64),
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
enum NewCommand {
    Add(u64),
    Clear,
}

struct Old;

impl Program for Old {
    type Command = OldCommand;
    type Response = usize;
}

struct New;

impl Program for New {
    type Command = NewCommand;
    type Response = usize;
    const VERSION: u32 = 1;

    fn version(command: &NewCommand) -> u32 {
        match command {
            NewCommand::Add(_) => 0,
            NewCommand::Clear => 1,
        }
    }
}

#[tokio::test(crate = "world")]
async fn a_new_variant_waits_for_the_last_member_to_be_upgraded() {
    let place = Place::new();
    let [one, two] = pair::<Old>(&place).await;
    let learner = start::<Old>(place.builder(3).join(place.addr(1))).await;
    assert_eq!(within(two.propose(OldCommand::Add(1))).await, Ok(1));

    let too_new = |member| Err(ProposeError::TooNew { version: 1, member, reads: 0 });
    within(one.shutdown()).await;
    let one = start::<New>(place.builder(1)).await;
    assert_eq!(within(one.propose(NewCommand::Add(2))).await, Ok(2), "old commands go on");
    assert!(matches!(
        within(one.propose(NewCommand::Clear)).await,
        Err(ProposeError::TooNew { reads: 0, .. })
    ));

    within(two.shutdown()).await;
    let two = start::<New>(place.builder(2)).await;
    // An upgraded member reports its version. Until then, the error may name that member itself. If the leader changes, the
    // outcome can remain unknown.
    let refused = || {
        repeat(
            async || two.with_timeout(Duration::from_secs(2)).propose(NewCommand::Clear).await,
            |result| {
                !matches!(
                    result,
                    Err(ProposeError::TooNew { member: 1 | 2, .. } | ProposeError::OutcomeUnknown(_))
                )
            },
        )
    };
    assert_eq!(refused().await, too_new(3), "a learner applies commands too");
    // A member that is down may return with the old program. It must not lead: a command that was sent to it would be in
    // doubt, and a refusal by the next leader would not settle that.
    within(two.transfer_leader(1)).await.unwrap();
    within(learner.shutdown()).await;
    assert_eq!(refused().await, too_new(3));

    let learner = start::<New>(place.builder(3)).await;
    let clear = async || learner.propose(NewCommand::Clear).await;
    let accepted = repeat(clear, |result| !matches!(result, Err(ProposeError::TooNew { member: 3, .. })));
    assert_eq!(accepted.await, Ok(3));
    let commands = [NewCommand::Add(1), NewCommand::Add(2), NewCommand::Clear];
    for node in [&one, &two, &learner] {
        assert_eq!(kept(node).await, commands);
    }
}

#[tokio::test(crate = "world")]
async fn a_node_with_an_older_program_is_refused_when_it_joins() {
    let place = Place::new();
    let _one = start::<New>(place.builder(1).bootstrap()).await;
    let refused = within(place.builder(2).join(place.addr(1)).start(Kept::<Old>(Vec::new()))).await;
    let error = refused.err().unwrap().to_string();
    assert!(error.contains("node 2 reads commands up to version 0"), "{error}");
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Job {
    name: String,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct TimedJob {
    name: String,
    #[serde(default)]
    seconds: u64,
}

struct Jobs;

impl Program for Jobs {
    type Command = Job;
    type Response = usize;
    const FORMAT: Format = Format::Json;
    const BY_POSITION: bool = true;
}

struct TimedJobs;

impl Program for TimedJobs {
    type Command = TimedJob;
    type Response = usize;
    const FORMAT: Format = Format::Json;
    const BY_POSITION: bool = true;
    const VERSION: u32 = 1;

    fn version(job: &TimedJob) -> u32 {
        u32::from(job.seconds > 0)
    }
}

#[tokio::test(crate = "world")]
async fn a_field_with_a_default_may_be_added_in_json() {
    let place = Place::new();
    let [one, two] = pair::<Jobs>(&place).await;
    assert_eq!(within(two.propose(Job { name: "old".to_owned() })).await, Ok(1));
    within(one.shutdown()).await;
    within(two.shutdown()).await;
    let start = |id| start::<TimedJobs>(place.builder(id));
    let (one, two) = tokio::join!(start(1), start(2));
    let new = TimedJob { name: "new".to_owned(), seconds: 5 };
    let propose = async || two.propose(new.clone()).await;
    let accepted = repeat(propose, |result| !matches!(result, Err(ProposeError::TooNew { .. })));
    assert_eq!(accepted.await, Ok(2));
    for node in [&one, &two] {
        assert_eq!(kept(node).await, [TimedJob { name: "old".to_owned(), seconds: 0 }, new.clone()]);
    }
}

/// A program that panics on one command.
struct Broken;

impl Program for Broken {
    type Command = String;
    type Response = usize;

    fn apply(command: &String) {
        assert_ne!(command, "poison", "cannot digest this");
    }
}

/// The same program, fixed.
struct Mended;

impl Program for Mended {
    type Command = String;
    type Response = usize;
}

/// Creates three voters that cannot continue: all have an entry that the leader could not apply. Returns the entry.
///
/// A follower that proposes it may send it again to the next leader. The log then has a second entry with that command.
async fn poisoned(place: &Place, is_forwarded: bool) -> EntryId {
    let [one, two] = pair::<Broken>(place).await;
    let three = start::<Broken>(place.builder(3).join(place.addr(1))).await;
    within(one.promote_within(3, DEADLINE)).await.unwrap();
    assert_eq!(within(one.propose("before".to_owned())).await, Ok(1));
    let error =
        within(if is_forwarded { &two } else { &one }.propose("poison".to_owned())).await.unwrap_err();
    assert!(!error.is_safe_to_retry(), "{error}");
    let reason = within(one.stopped()).await;
    let StopReason::CannotApply { entry, .. } = reason else { panic!("{reason}") };
    // The others take over and stop too. The last one keeps running, because it has no majority.
    until(|| two.stop_reason().or(three.stop_reason()).is_some()).await;
    for node in [two, three] {
        within(node.abort()).await;
    }
    entry
}

#[tokio::test(crate = "world")]
async fn a_node_stops_at_the_same_entry_until_it_skips_it() {
    let place = Place::new();
    let node = start::<Broken>(place.builder(1).bootstrap()).await;
    assert_eq!(within(node.propose("before".to_owned())).await, Ok(1));
    let error = within(node.propose("poison".to_owned())).await.unwrap_err();
    let ProposeError::OutcomeUnknown(OutcomeUnknown::Stopped(reason)) = error else { panic!("{error}") };
    assert_eq!(within(node.stopped()).await, reason);
    let error = within(node.read(|_| ())).await.unwrap_err();
    assert_eq!(error, ReadError::Stopped(reason.clone()), "a panic may leave half of a command");
    for _ in 0..2 {
        // The log may or may not already record that the entry is committed.
        let again = match within(place.builder(1).start(Kept::<Broken>(Vec::new()))).await {
            Ok(node) => within(node.stopped()).await,
            Err(StartError::Stopped(reason)) => reason,
            Err(error) => panic!("{error}"),
        };
        assert_eq!(again, reason);
    }
    let StopReason::CannotApply { entry, .. } = reason else { panic!("{reason}") };
    let node = start::<Broken>(place.builder(1).skip_entry(entry)).await;
    assert_eq!(within(node.propose("after".to_owned())).await, Ok(2));
    assert_eq!(kept(&node).await, ["before", "after"]);
}

#[tokio::test(crate = "world")]
async fn an_entry_at_which_every_member_stopped_is_skipped_by_all() {
    let place = Place::new();
    let entry = poisoned(&place, false).await;
    let wrong = EntryId { index: entry.index - 1, ..entry };
    let refused = within(place.builder(1).skip_entry(wrong).start(Kept::<Broken>(Vec::new()))).await;
    assert!(matches!(refused, Err(StartError::OtherEntry { wanted, .. }) if wanted == wrong));

    let start = |id| start::<Broken>(place.builder(id).skip_entry(entry));
    let (one, two, three) = tokio::join!(start(1), start(2), start(3));
    assert_eq!(within(three.propose("after".to_owned())).await, Ok(2));
    for node in [&one, &two, &three] {
        assert_eq!(kept(node).await, ["before", "after"]);
    }
    // The entry stays skipped, both for a member that restarts without the option and for one that has yet to
    // receive the log.
    within(one.shutdown()).await;
    let one = self::start::<Broken>(place.builder(1)).await;
    let four = self::start::<Broken>(place.builder(4).join(place.addr(2))).await;
    for node in [&one, &four] {
        assert_eq!(kept(node).await, ["before", "after"]);
    }
    within(four.shutdown()).await;
    assert_eq!(kept(&start(4).await).await, ["before", "after"], "the same options serve every node");
}

#[tokio::test(crate = "world")]
async fn members_that_skipped_an_entry_and_one_that_applied_it_never_mix() {
    let place = Place::new();
    let entry = poisoned(&place, false).await;
    let skips = |id| start::<Broken>(place.builder(id).skip_entry(entry));
    let (one, two, three) = tokio::join!(skips(1), skips(2), start::<Mended>(place.builder(3)));
    assert_eq!(within(one.propose("after".to_owned())).await, Ok(2));
    let reason = within(three.stopped()).await;
    assert!(matches!(reason, StopReason::LeftBehind { .. }), "{reason}");
    assert_eq!(kept(&two).await, ["before", "after"]);
    assert!(three.read_stale(|kept| !kept.0.contains(&"after".to_owned())), "it is sent nothing");
}

#[tokio::test(crate = "world")]
async fn a_program_that_applies_the_entry_needs_to_skip_nothing() {
    let place = Place::new();
    poisoned(&place, true).await;
    let start = |id| start::<Mended>(place.builder(id));
    let (one, two, three) = tokio::join!(start(1), start(2), start(3));
    assert_eq!(within(three.propose("after".to_owned())).await, Ok(3));
    for node in [&one, &two, &three] {
        assert_eq!(kept(node).await, ["before", "poison", "after"]);
    }
}
