//! The application of the workloads `service` and `service-fleet`: texts under keys, with nothing but what `quorate-service` gives to any state machine.
//!
//! Its types use the parts of serde that postcard or JSON cannot hold. A later release adds a field to the state and to the command.

use std::collections::HashMap;

use quorate_node::StateMachine;
use quorate_node::fleet::{Fleet, GroupError, GroupId, Limits, Placement};
use quorate_service::axum::extract::{RawQuery, State};
use quorate_service::axum::routing::post;
use quorate_service::axum::{Json, Router};
use quorate_service::{ApiError, FleetService, Service};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::divergence::application::{Mark, Spot};

/// With a workload in this variable, the checker's own program is the application.
pub(crate) const VARIABLE: &str = "QUORATE_CLUSTER_NOTEBOOK";

/// Number of groups of a fleet.
const GROUPS: u64 = 4;

/// One more group, for the concurrent clients. One member has no replica of it, and relays their reads.
pub(crate) const REGISTERS: GroupId = GROUPS;

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Notebook<const VERSION: u32 = 0> {
    group: GroupId,
    notes: HashMap<Title, Note>,
    applied: u64,
    spot: Spot,
}

#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Title {
    pub(crate) key: String,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(tag = "kind")]
enum Note {
    Text { value: Value, revision: u64, seal: (f64, Option<Option<u8>>) },
}

/// JSON would write both parts as null. A note with another seal counts as lost.
const SEAL: (f64, Option<Option<u8>>) = (f64::INFINITY, Some(None));

#[derive(Serialize, Deserialize)]
pub(crate) struct Edit {
    #[serde(flatten)]
    pub(crate) title: Title,
    /// `None` deletes the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) text: Option<String>,
    /// The revision that the key must have; 0 if it must not exist.
    pub(crate) expect: Option<u64>,
    #[serde(default)]
    pub(crate) mark: Mark,
    #[serde(default)]
    pub(crate) spot: Spot,
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "kind")]
pub(crate) struct Edited {
    /// `None` if the condition was not met.
    pub(crate) revision: Option<u64>,
    is_wrong: bool,
}

pub(crate) fn service<const VERSION: u32>() -> Service<Notebook<VERSION>> {
    Service::new("notebook", Notebook::default).query(Notebook::range)
}

/// The same with the keys spread over groups. The routes `/notes/command` and `/notes/query` stand for those under `/v1`.
pub(crate) fn fleet() -> FleetService<Notebook> {
    let routes = |fleet| {
        let routes = [
            ("/notes/groups", post(create_groups)),
            ("/notes/command", post(edit)),
            ("/notes/query", post(query)),
        ];
        routes
            .into_iter()
            .fold(Router::new(), |router, (path, route)| router.route(path, route))
            .with_state(fleet)
    };
    Service::in_groups("notebook", Limits::default(), |group| Notebook { group, ..Notebook::default() })
        .query(Notebook::range)
        .routes(routes)
}

/// Places the groups of the keys on all members, so that they need the same majority as the cluster.
async fn create_groups(State(fleet): State<Fleet<Notebook>>) -> Result<(), ApiError> {
    let members = fleet.node().members().members;
    for group in 0..=REGISTERS {
        let voters = members.iter().skip(usize::from(group == REGISTERS && members.len() > 1));
        match fleet.create(group, Placement::voters(voters.map(|member| member.id))).await {
            Ok(_) | Err(GroupError::Exists { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

async fn edit(
    State(fleet): State<Fleet<Notebook>>,
    Json(edit): Json<Edit>,
) -> Result<Json<Edited>, ApiError> {
    let group = edit.title.key.bytes().map(u64::from).sum::<u64>() % GROUPS;
    Ok(Json(fleet.group(group).propose(edit).await?))
}

async fn query(
    State(fleet): State<Fleet<Notebook>>,
    RawQuery(option): RawQuery,
    Json(prefix): Json<String>,
) -> Result<Json<Value>, ApiError> {
    let mut all = <Notebook>::default();
    for group in (0..GROUPS).map(|group| fleet.group(group)) {
        let notes = |notebook: &Notebook| notebook.notes.clone();
        let is_stale = option.as_ref().is_some_and(|option| option.contains("stale"));
        all.notes.extend(if is_stale { group.read_stale(notes).await } else { group.read(notes).await }?);
    }
    Ok(Json(all.range(prefix)))
}

impl<const VERSION: u32> Notebook<VERSION> {
    /// The keys with a prefix, in the form of a range of the key-value server.
    fn range(&self, prefix: String) -> Value {
        let mut notes = Vec::from_iter(self.notes.iter().filter(|(title, _)| title.key.starts_with(&prefix)));
        notes.sort_by_key(|(title, _)| &title.key);
        notes.retain(|(_, Note::Text { seal, .. })| *seal == SEAL);
        let entries = notes.into_iter().map(|(Title { key }, Note::Text { value, revision, .. })| json!({"key": key, "revision": revision, "value": value}));
        json!({"entries": Value::from_iter(entries), "revision": self.applied, "spot": self.spot.0})
    }
}

impl<const VERSION: u32> StateMachine for Notebook<VERSION> {
    type Command = Edit;
    type Response = Edited;

    const COMMAND_VERSION: u32 = VERSION;

    fn command_version(edit: &Edit) -> u32 {
        if edit.mark == Mark::Added { VERSION } else { 0 }
    }

    fn apply(&mut self, index: u64, Edit { title, text, expect, mark, .. }: Edit) -> Edited {
        let is_wrong = self.spot.apply(self.group, index, mark);
        let present = self.notes.get(&title).map_or(0, |Note::Text { revision, .. }| *revision);
        if expect.is_some_and(|revision| revision != present) {
            return Edited { revision: None, is_wrong };
        }
        // No two groups have the same revision.
        self.applied = index * GROUPS + self.group;
        match text {
            Some(text) => self.notes.insert(
                title,
                Note::Text { value: json!({"text": text}), revision: self.applied, seal: SEAL },
            ),
            None => self.notes.remove(&title),
        };
        Edited { revision: Some(self.applied), is_wrong }
    }
}
