//! The application of the workload `service`: texts under keys, with nothing but what `quorate-service` gives to any state machine.

use std::collections::BTreeMap;

use quorate_node::StateMachine;
use quorate_service::Service;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// With this variable, the checker's own program is the application.
pub(crate) const VARIABLE: &str = "QUORATE_CLUSTER_NOTEBOOK";

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Notebook {
    /// The text of each key, and the index that wrote it.
    notes: BTreeMap<String, (String, u64)>,
    applied: u64,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Edit {
    pub(crate) key: String,
    /// `None` deletes the key.
    pub(crate) text: Option<String>,
    /// The revision that the key must have; 0 if it must not exist.
    pub(crate) expect: Option<u64>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Edited {
    /// `None` if the condition was not met.
    pub(crate) revision: Option<u64>,
}

pub(crate) fn service() -> Service<Notebook> {
    Service::new("notebook", Notebook::default).query(Notebook::range)
}

impl Notebook {
    /// The keys with a prefix, in the form of a range of the key-value server.
    fn range(&self, prefix: String) -> Value {
        let notes = self.notes.iter().filter(|(key, _)| key.starts_with(&prefix));
        let entries = notes.map(
            |(key, (text, revision))| json!({"key": key, "revision": revision, "value": {"text": text}}),
        );
        json!({"entries": Value::from_iter(entries), "revision": self.applied})
    }
}

impl StateMachine for Notebook {
    type Command = Edit;
    type Response = Edited;

    fn apply(&mut self, index: u64, Edit { key, text, expect }: Edit) -> Edited {
        if expect.is_some_and(|revision| revision != self.notes.get(&key).map_or(0, |note| note.1)) {
            return Edited { revision: None };
        }
        match text {
            Some(text) => self.notes.insert(key, (text, index)),
            None => self.notes.remove(&key),
        };
        self.applied = index;
        Edited { revision: Some(index) }
    }
}
