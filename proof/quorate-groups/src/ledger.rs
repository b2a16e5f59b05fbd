//! The state machine of each group. It reports each command to the model, and its state names everything that it has applied.

use quorate_node::StateMachine;
use quorate_node::fleet::GroupId;
use serde::{Deserialize, Serialize};

use crate::model::View;
use crate::record;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Ledger {
    pub(crate) view: View,
    /// Makes snapshots large.
    ballast: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Command {
    pub(crate) group: GroupId,
    /// Unique in a run.
    pub(crate) id: u64,
    pub(crate) load: Load,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Load {
    None,
    /// Takes space in the log.
    Passing(String),
    /// Takes space in the state too.
    Kept(String),
    /// Frees the space in the state.
    Trim,
}

impl Ledger {
    pub(crate) fn new(group: GroupId) -> Self {
        Self::at(View { group, life: 0, length: 0 })
    }

    pub(crate) fn at(view: View) -> Self {
        Self { view, ballast: String::new() }
    }
}

impl StateMachine for Ledger {
    type Command = Command;
    type Response = View;

    fn apply(&mut self, index: u64, command: Command) -> View {
        let before = self.view;
        if record::is_poisoned(before.group) {
            // Unlike `panic!`, this does not call the hook, which reports all other panics.
            std::panic::resume_unwind(Box::new("the state machine is poisoned"));
        }
        self.view = before.after(command.id);
        record::check(|model| model.applied(before, index, command.group, command.id));
        match command.load {
            Load::None | Load::Passing(_) => {}
            Load::Kept(text) => self.ballast.push_str(&text),
            Load::Trim => self.ballast.clear(),
        }
        self.view
    }

    fn frees_space(command: &Command) -> bool {
        command.load == Load::Trim
    }
}
