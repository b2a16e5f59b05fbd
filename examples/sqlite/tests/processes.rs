//! Three processes, each of which is killed and started again.
#![allow(clippy::unwrap_used, clippy::indexing_slicing)]

use std::io::{BufRead as _, BufReader, Lines, Write as _};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use tokio::net::TcpSocket;

struct Process {
    child: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
}

impl Process {
    /// Starts a node, and waits until it is ready.
    fn start(folder: &Path, id: usize, addresses: &[String]) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_replicated-sqlite"));
        command.current_dir(folder).arg(id.to_string()).arg(&addresses[id - 1]);
        if id > 1 {
            command.arg(&addresses[0]);
        }
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (input, output) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
        let mut process = Self { child, input, output: BufReader::new(output).lines() };
        assert_eq!(process.line(), format!("node {id} is ready"));
        process
    }

    /// Executes a statement that returns one line.
    fn run(&mut self, sql: &str) -> String {
        writeln!(self.input, "{sql}").unwrap();
        self.line()
    }

    fn line(&mut self) -> String {
        self.output.next().unwrap().unwrap()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // SIGKILL, as if the machine had run out of memory.
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

#[test]
fn each_process_can_be_killed_and_nothing_is_lost() {
    let folder = tempfile::tempdir().unwrap();
    let ports = [(); 3].map(|()| TcpSocket::new_v4().unwrap());
    let addresses = ports.each_ref().map(|port| {
        // While it is bound, no connection gets this port. A node can listen on it, because it sets this option too.
        port.bind(([127, 0, 0, 1], 0).into()).and_then(|()| port.set_reuseaddr(true)).unwrap();
        port.local_addr().unwrap().to_string()
    });
    let _held = cfg!(target_os = "linux").then_some(ports);
    let start = |id| Process::start(folder.path(), id, &addresses);
    let mut nodes: Vec<Process> = (1..=3).map(start).collect();
    assert_eq!(
        nodes[0].run("CREATE TABLE word(text PRIMARY KEY, length INT) WITHOUT ROWID"),
        "0 rows changed"
    );
    assert_eq!(nodes[1].run("INSERT INTO word VALUES('one', 3), ('two', 3)"), "2 rows changed");
    let refused = nodes[2].run("INSERT INTO word VALUES('one', 3)");
    assert!(refused.contains("UNIQUE constraint failed"), "{refused}");
    assert!(nodes[2].run("INSERT INTO word VALUES('dice', random())").contains("differs between nodes"));

    for killed in 0..3 {
        drop(nodes.remove(killed));
        let insert = format!("INSERT INTO word VALUES('without {}', 9)", killed + 1);
        assert_eq!(nodes[1].run(&insert), "1 rows changed");
        nodes.insert(killed, start(killed + 1));
        for node in &mut nodes {
            assert_eq!(
                node.run("SELECT count(*), sum(length) FROM word"),
                format!("{}|{}", killed + 3, 15 + killed * 9)
            );
        }
    }
}
