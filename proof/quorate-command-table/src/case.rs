//! One cell of the table: a folder of its own, and ways to run the command in it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use tempfile::TempDir;

use crate::setting::{ORDINARY, PATIENT, Setting, tool};
use crate::table::Row;

pub(crate) struct Case<'a> {
    pub(crate) setting: &'a Setting,
    row: &'a Row,
    dir: TempDir,
}

/// One run of the command.
pub(crate) struct Run<'a> {
    case: &'a Case<'a>,
    line: String,
    path: &'a str,
    limits: &'static str,
    is_by_root: bool,
    stdin: Stdio,
    /// What a pipe brings to standard input.
    piped: Option<Vec<u8>>,
    stdout: Stdio,
}

/// How a run has ended.
pub(crate) struct Ended(pub(crate) Output);

/// What a command could change of a file.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct FileState {
    pub(crate) owner: (u32, u32),
    pub(crate) mode: u32,
    pub(crate) length: u64,
    inode: u64,
    modified: (i64, i64),
}

impl<'a> Case<'a> {
    pub(crate) fn new(setting: &'a Setting, row: &'a Row) -> Self {
        let case = Self { setting, row, dir: tempfile::tempdir_in(setting.dir()).unwrap() };
        fs::create_dir(case.at("tmp")).unwrap();
        for folder in ["stopped", "tls"] {
            if row.path == folder || row.line.split(' ').skip(1).any(|word| word == folder) {
                case.tool(&["cp", "-a", &format!("../{folder}"), "."]);
            }
        }
        case.give_to_user(".");
        case
    }

    /// The file or the directory of the row.
    pub(crate) fn path(&self) -> &'a str {
        self.row.path
    }

    pub(crate) fn at(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn read(&self, name: &str) -> Vec<u8> {
        fs::read(self.at(name)).unwrap()
    }

    /// Creates a file of the ordinary user.
    pub(crate) fn create(&self, name: &str, content: &[u8]) {
        fs::write(self.at(name), content).unwrap();
        self.give_to_user(name);
    }

    pub(crate) fn give_to_user(&self, name: &str) {
        if self.setting.is_root {
            self.tool(&["chown", "-R", &format!("{ORDINARY}:{ORDINARY}"), name]);
        }
    }

    pub(crate) fn tool(&self, line: &[&str]) {
        tool(self.dir.path(), line);
    }

    /// All files below the folder of this cell, which include those in its `TMPDIR`.
    pub(crate) fn files(&self) -> BTreeMap<PathBuf, FileState> {
        let (mut files, mut folders) = (BTreeMap::new(), vec![self.at("")]);
        while let Some(folder) = folders.pop() {
            for path in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
                if path.is_dir() {
                    folders.push(path);
                } else {
                    files.insert(path.clone(), FileState::of(&path));
                }
            }
        }
        files
    }

    pub(crate) fn run(&'a self) -> Run<'a> {
        Run {
            case: self,
            line: self.row.line.to_owned(),
            path: self.row.path,
            limits: "",
            is_by_root: false,
            stdin: Stdio::null(),
            piped: None,
            stdout: Stdio::piped(),
        }
    }
}

impl Drop for Case<'_> {
    fn drop(&mut self) {
        // Otherwise only root could remove a read-only folder.
        if !self.setting.is_root {
            let _ = Command::new("chmod").args(["-R", "u+w"]).arg(self.dir.path()).status();
        }
    }
}

impl FileState {
    pub(crate) fn of(path: &Path) -> Self {
        let found = fs::symlink_metadata(path).unwrap();
        Self {
            owner: (found.uid(), found.gid()),
            mode: found.mode() & 0o777,
            length: found.len(),
            inode: found.ino(),
            modified: (found.mtime(), found.mtime_nsec()),
        }
    }
}

impl<'a> Run<'a> {
    pub(crate) fn with_path(self, path: &'a str) -> Self {
        Self { path, ..self }
    }

    pub(crate) fn with_arguments(self, more: &str) -> Self {
        Self { line: format!("{} {more}", self.line), ..self }
    }

    pub(crate) fn by_root(self) -> Self {
        Self { is_by_root: true, ..self }
    }

    pub(crate) fn with_stdin(self, file: File) -> Self {
        Self { stdin: file.into(), ..self }
    }

    pub(crate) fn with_pipe(self, bytes: Vec<u8>) -> Self {
        Self { stdin: Stdio::piped(), piped: Some(bytes), ..self }
    }

    /// Each write to a file fails.
    pub(crate) fn on_full_disk(self) -> Self {
        Self { limits: "trap '' XFSZ; ulimit -f 0", ..self }
    }

    /// The system kills the process at its first write to a file. Like `kill -9`, this runs no destructor, but it needs no timing.
    pub(crate) fn killed_at_first_write(self) -> Self {
        Self { limits: "ulimit -c 0; ulimit -f 0", ..self }
    }

    /// Only writes to standard output fail: they go to the end of an empty file that is longer than the limit.
    pub(crate) fn with_full_stdout(self) -> Self {
        let file = File::options().create(true).append(true).open(self.case.at("stdout")).unwrap();
        file.set_len(1 << 31).unwrap();
        Self { limits: "trap '' XFSZ; ulimit -f 1000000", stdout: file.into(), ..self }
    }

    pub(crate) fn with_closed_reader(self) -> Self {
        // A pipe that the test closes itself could live on for a moment, in a process that another thread is starting.
        let mut reader = Command::new("true").stdin(Stdio::piped()).spawn().unwrap();
        let mut pipe = reader.stdin.take().unwrap();
        reader.wait().unwrap();
        while pipe.write(b" ").is_ok() {}
        Self { stdout: pipe.into(), ..self }
    }

    pub(crate) fn end(self) -> Ended {
        let words = self.line.split(' ').map(|word| if word == "{}" { self.path } else { word });
        let arguments: Vec<&str> = words.chain(PATIENT).collect();
        let mut command = match self.is_by_root {
            true => self.case.setting.command_as_root(self.limits, &arguments),
            false => self.case.setting.command(self.limits, &arguments),
        };
        command.current_dir(self.case.at("")).env("TMPDIR", self.case.at("tmp"));
        let mut process =
            command.stdin(self.stdin).stdout(self.stdout).stderr(Stdio::piped()).spawn().unwrap();

        let pipe = process.stdin.take().zip(self.piped);
        // The command may close its input early.
        let feeder =
            std::thread::spawn(move || pipe.map(|(mut pipe, bytes)| io::copy(&mut &*bytes, &mut pipe)));
        let ended = Ended(process.wait_with_output().unwrap());
        drop(feeder.join().unwrap());
        assert!(!ended.said().contains("panicked"), "{}", ended.said());
        ended
    }

    pub(crate) fn succeeds(self) -> Ended {
        let ended = self.end();
        assert!(ended.0.status.success(), "{}: {}", ended.0.status, ended.said());
        ended
    }

    /// The command must report an error that has this text.
    pub(crate) fn fails(self, text: &str) -> Ended {
        let ended = self.end();
        let (status, said) = (ended.0.status, ended.said());
        let is_reported =
            matches!(status.code(), Some(1 | 2)) && said.contains("error") && said.contains(text);
        assert!(is_reported, "expected an error with {text:?}, but got {status}: {said}");
        ended
    }

    pub(crate) fn dies(self) {
        let ended = self.killed_at_first_write().end();
        let status = ended.0.status;
        // `timeout` repeats the signal, or reports it as a shell does.
        assert!(status.signal().is_some() || status.code() > Some(128), "{status}: {}", ended.said());
    }
}

impl Ended {
    pub(crate) fn said(&self) -> String {
        String::from_utf8_lossy(&self.0.stderr).into_owned()
    }
}
