//! What the commands work on: a running node, a stopped one, and a file of each kind.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::{env, fs};

use tempfile::TempDir;

use crate::{Kind, Program};

/// The user and the group of the commands if the tests run as root. It has the name `nobody` on most systems.
pub(crate) const ORDINARY: u32 = 65534;

/// Time after which a command is killed, so that a test that hangs fails.
const TIMEOUT_SECONDS: &str = "120";

/// Arguments with which a command also succeeds on a busy machine.
pub(crate) const PATIENT: [&str; 2] = ["--timeout", "60"];

const CONFIG: &str = "id = 1\ndata = 'data'\nlisten = '127.0.0.1:0'\npeer-listen = '127.0.0.1:0'\n";
const TRANSACTION: &str = r#"{"writes": [{"put": {"key": "key", "value": {"text": "value"}}}]}"#;

pub(crate) struct Setting {
    program: Program,
    pub(crate) is_root: bool,
    node: Option<RunningNode>,
    /// The admin token of the running node.
    pub(crate) token: String,
    dir: TempDir,
}

/// Stops the node when it is dropped.
struct RunningNode {
    process: Child,
    address: String,
}

impl Setting {
    pub(crate) fn prepare(program: Program) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let is_root = dir.path().metadata().unwrap().uid() == 0;
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o755)).unwrap();
        let mut setting = Self { program, is_root, node: None, token: String::new(), dir };

        // The ordinary user may be unable to reach the folder of the build.
        let executable = setting.dir().join("program");
        if !is_root || fs::hard_link(program.path, &executable).is_err() {
            tool(setting.dir(), &["cp", if is_root { "-p" } else { "-s" }, program.path, "program"]);
        }
        if is_root {
            std::os::unix::fs::chown(setting.dir(), Some(ORDINARY), Some(ORDINARY)).unwrap();
        }
        for (name, text) in [("config", CONFIG), ("transaction", TRANSACTION)] {
            fs::write(setting.dir().join(name), text).unwrap();
            fs::set_permissions(setting.dir().join(name), fs::Permissions::from_mode(0o644)).unwrap();
        }
        setting.run("tls init --dir tls");
        setting.run("tls issue 2 --dir tls");

        setting.start("stopped");
        if program.kind == Kind::Fleet {
            setting.run("group create 1 --copies 1");
        }
        setting.write();
        setting.run("backup --to backup");
        setting.write();
        setting.run("dump --to dump");

        setting.start("running");
        match program.kind {
            Kind::Fleet => setting.run("group restore --from backup"),
            Kind::Server | Kind::Tables => setting.write(),
        }
        setting.run("token create --role admin --to token");
        setting.token = fs::read_to_string(setting.dir().join("token")).unwrap();
        setting
    }

    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The program with these arguments, as the ordinary user. `limits` are commands for the shell that starts it.
    pub(crate) fn command(&self, limits: &str, arguments: &[&str]) -> Command {
        let mut command = self.command_as_root(limits, arguments);
        if self.is_root {
            command.uid(ORDINARY).gid(ORDINARY);
        }
        command
    }

    pub(crate) fn command_as_root(&self, limits: &str, arguments: &[&str]) -> Command {
        let mut command = Command::new("sh");
        // A node runs for as long as the table.
        let timeout = if arguments.contains(&"running") { "0" } else { TIMEOUT_SECONDS };
        command.args(["-c", &format!("{limits}\nexec timeout -s KILL {timeout} \"$0\" \"$@\"")]);
        command.arg(self.dir().join("program")).args(arguments).current_dir(self.dir());

        command.env_clear().envs(env::var_os("PATH").map(|path| ("PATH", path)));
        command.envs(self.program.variables.iter().copied()).env("QUORATE_TOKEN", &self.token);
        command.envs(self.node.as_ref().map(|node| ("QUORATE_SERVER", &node.address)));
        command
    }

    fn run(&self, line: &str) {
        let arguments: Vec<&str> = line.split(' ').chain(PATIENT).collect();
        let output = self.command("", &arguments).output().unwrap();
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    }

    /// Stops the node that runs, and begins a new cluster.
    fn start(&mut self, data: &str) {
        self.node = None;
        let line = "serve --id 1 --state disk --listen 127.0.0.1:0 --peer-listen 127.0.0.1:0 --exit-with-stdin --data";
        let arguments: Vec<&str> = line.split(' ').chain([data]).collect();
        let mut command = self.command("", &arguments);
        command.env("QUORATE_LOG", "error").stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut node = RunningNode { process: command.spawn().unwrap(), address: String::new() };

        let mut announced = String::new();
        BufReader::new(node.process.stdout.take().unwrap()).read_line(&mut announced).unwrap();
        let address = announced.split(' ').find(|word| word.starts_with("127.0.0.1:"));
        node.address = address.expect("the node has not started").to_owned();
        self.node = Some(node);
        self.run("init");
    }

    fn write(&self) {
        let Program { write, body, .. } = self.program;
        let address = &self.node.as_ref().unwrap().address;
        let mut connection = TcpStream::connect(address).unwrap();
        let headers = format!("host: {address}\r\nconnection: close\r\ncontent-type: application/json");
        let request =
            format!("{write} HTTP/1.1\r\n{headers}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        connection.write_all(request.as_bytes()).unwrap();

        let mut response = String::new();
        connection.read_to_string(&mut response).unwrap();
        assert!(response.starts_with("HTTP/1.1 2"), "{response}");
    }
}

impl Drop for RunningNode {
    fn drop(&mut self) {
        // This closes its standard input first.
        let _ = self.process.wait();
    }
}

/// Runs a standard program of the system.
pub(crate) fn tool(dir: &Path, line: &[&str]) {
    let (name, arguments) = line.split_first().unwrap();
    assert!(Command::new(name).args(arguments).current_dir(dir).status().unwrap().success(), "{line:?}");
}
