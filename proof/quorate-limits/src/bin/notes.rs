//! A service as its first version is written: a map with serde's traits that reports no size, on the system's allocator.

use std::collections::BTreeMap;
use std::process::ExitCode;

use quorate_node::StateMachine;
use quorate_service::Service;
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Notes(BTreeMap<u64, String>);

#[derive(Serialize, Deserialize)]
enum Command {
    Put { id: u64, text: String },
    DeleteFrom { id: u64 },
}

impl StateMachine for Notes {
    type Command = Command;
    type Response = ();

    fn apply(&mut self, _index: u64, command: Command) {
        match command {
            Command::Put { id, text } => drop(self.0.insert(id, text)),
            Command::DeleteFrom { id } => drop(self.0.split_off(&id)),
        }
    }

    fn frees_space(command: &Command) -> bool {
        matches!(command, Command::DeleteFrom { .. })
    }
}

fn main() -> ExitCode {
    Service::new("notes", Notes::default).query(|notes, id: u64| notes.0.get(&id).cloned()).main()
}
