//! The conditions, and what a command must do under each.

use std::fs::{self, File};
use std::os::unix::fs::{FileTypeExt as _, symlink};
use std::process::{Command, Stdio};

use crate::case::{Case, FileState, Run};
use crate::setting::ORDINARY;

/// A column of the table.
pub(crate) struct Condition {
    pub(crate) name: &'static str,
    /// Panics if the command does not behave.
    pub(crate) check: fn(&Case),
}

macro_rules! conditions {
    ($($check:ident),*) => { &[$(Condition { name: stringify!($check), check: $check }),*] };
}

/// The command writes a file.
pub(crate) const NEW_FILE: &[Condition] = conditions![full_disk, killed, read_only_folder];
/// The operator names that file.
pub(crate) const NAMED_OUTPUT: &[Condition] =
    conditions![new_file_is_private, missing_folder, protected_files];
pub(crate) const REPLACES: &[Condition] =
    conditions![mode_is_kept, owner_is_kept, file_of_other_user, foreign_group, shared_folder];
pub(crate) const STREAMED_OUTPUT: &[Condition] =
    conditions![to_stdout, to_named_pipe, full_stdout, closed_reader];
pub(crate) const OWN_INPUT: &[Condition] = conditions![own_input];
pub(crate) const PRINTS: &[Condition] = conditions![full_stdout, closed_reader];

pub(crate) const INPUT: &[Condition] = conditions![from_file, from_redirection, from_pipe, from_named_pipe];
/// The output of the command depends only on its input.
pub(crate) const SAME_OUTPUT: &[Condition] = conditions![same_output_from_pipe];
pub(crate) const MISSING: &[Condition] = conditions![missing_path];
/// The command needs a copy of a pipe.
pub(crate) const COPIED_INPUT: &[Condition] = conditions![copy_fails_or_is_killed, second_stdin];
pub(crate) const BACKUP_INPUT: &[Condition] = conditions![cut_backup, wrapped_backup, token_as_name];

pub(crate) const FILLS_DIRECTORY: &[Condition] =
    conditions![full_disk, prepared_directory, missing_in_folder_of_other_user];
pub(crate) const CHANGES_DIRECTORY: &[Condition] = conditions![repeated_after_full_disk, repeated_after_kill];
pub(crate) const OWNED_DIRECTORY: &[Condition] = conditions![directory_of_other_user, read_only_directory];
pub(crate) const ONLY_READS: &[Condition] = conditions![reads_as_other_user, reads_read_only_directory];

pub(crate) const REPEATED: &[Condition] = conditions![twice];
pub(crate) const CREATED_ONCE: &[Condition] = conditions![second_run_changes_nothing];

/// The name of an output that the operator chooses.
pub(crate) const OUT: &str = "out";

/// The exit code of a command whose reader is gone.
const READER_GONE: i32 = 141;

/// Fails if the action creates, changes or removes a file, also in `TMPDIR`.
fn changes_nothing<T>(case: &Case, action: impl FnOnce() -> T) {
    let before = case.files();
    action();
    assert_eq!(case.files(), before);
}

fn full_disk(case: &Case) {
    changes_nothing(case, || case.run().on_full_disk().fails("cannot"));
}

fn killed(case: &Case) {
    changes_nothing(case, || case.run().dies());
    case.run().succeeds();
}

fn read_only_folder(case: &Case) {
    case.tool(&["chmod", "-R", "a-w", "."]);
    changes_nothing(case, || case.run().fails("denied"));
}

fn new_file_is_private(case: &Case) {
    case.run().succeeds();
    let files = Vec::from_iter(case.files());
    assert!(matches!(&*files, [(_, FileState { mode: 0o600, length: 1.., .. })]), "{files:?}");
}

fn missing_folder(case: &Case) {
    changes_nothing(case, || case.run().with_path("missing/file").fails("missing/file"));
}

fn protected_files(case: &Case) {
    case.create("ca.key", &case.read("../tls/ca.key"));
    case.create("company.crt", &case.read("../tls/ca.pem"));
    case.create("own", case.setting.token.as_bytes());
    symlink("ca.key", case.at("link")).unwrap();
    changes_nothing(case, || {
        for name in ["ca.key", "link", "company.crt", "own"] {
            case.run().with_path(name).fails(name);
        }
        case.run().with_path("./own").with_arguments("--token-file own").fails("own");
    });
}

/// A named output gets any old file. Other files must be valid, because the command may read them.
fn with_old_file(case: &Case) {
    if case.path() == OUT {
        case.create(OUT, b"old");
    } else {
        case.run().succeeds();
    }
}

fn own_input(case: &Case) {
    case.run().fails("would overwrite its input");
}

fn mode_is_kept(case: &Case) {
    with_old_file(case);
    case.tool(&["chmod", "640", case.path()]);
    changes_nothing(case, || case.run().on_full_disk().fails("cannot"));
    changes_nothing(case, || case.run().dies());

    let (old, count) = (FileState::of(&case.at(case.path())), case.files().len());
    case.run().succeeds();
    let new = FileState::of(&case.at(case.path()));
    assert!(new != old && new.mode == 0o640 && case.files().len() == count, "{new:?}");
}

fn owner_is_kept(case: &Case) {
    if case.setting.is_root {
        with_old_file(case);
        case.run().by_root().succeeds();
        assert_eq!(FileState::of(&case.at(case.path())).owner, (ORDINARY, ORDINARY));
    }
}

fn file_of_other_user(case: &Case) {
    if case.setting.is_root {
        with_old_file(case);
        case.tool(&["chown", "0:0", case.path()]);
        changes_nothing(case, || case.run().fails("user 0"));
    }
}

fn foreign_group(case: &Case) {
    if case.setting.is_root {
        with_old_file(case);
        case.tool(&["chgrp", "0", case.path()]);
        case.tool(&["chmod", "640", case.path()]);
        changes_nothing(case, || case.run().fails("chgrp"));
        case.tool(&["chmod", "600", case.path()]);
        case.run().succeeds();
    }
}

fn shared_folder(case: &Case) {
    if case.setting.is_root && case.path() == OUT {
        with_old_file(case);
        case.tool(&["chown", "0:0", "."]);
        case.tool(&["chmod", "1777", "."]);
        changes_nothing(case, || case.run().by_root().fails("all users can write"));
    }
}

fn to_stdout(case: &Case) {
    changes_nothing(case, || assert!(!case.run().with_path("-").succeeds().0.stdout.is_empty()));
}

fn to_named_pipe(case: &Case) {
    case.tool(&["mkfifo", "-m", "666", "pipe"]);
    let mut reader = Command::new("cat").arg(case.at("pipe")).stdout(Stdio::piped()).spawn().unwrap();
    let ended = case.run().with_path("pipe").end();
    if !ended.0.status.success() {
        reader.kill().unwrap();
    }
    let read = reader.wait_with_output().unwrap().stdout;
    assert!(ended.0.status.success() && !read.is_empty(), "{}", ended.said());
    assert!(fs::metadata(case.at("pipe")).unwrap().file_type().is_fifo());
}

fn printing<'a>(case: &'a Case) -> Run<'a> {
    if case.path() == OUT { case.run().with_path("-") } else { case.run() }
}

fn full_stdout(case: &Case) {
    printing(case).with_full_stdout().fails("cannot write standard output");
}

fn closed_reader(case: &Case) {
    let ended = printing(case).with_closed_reader().end();
    let (status, said) = (ended.0.status, ended.said());
    assert!(status.code() == Some(READER_GONE) && !said.contains("error"), "{status}: {said}");
}

fn from_file(case: &Case) {
    case.run().succeeds();
}

fn from_redirection(case: &Case) {
    case.run().with_path("-").with_stdin(File::open(case.at(case.path())).unwrap()).succeeds();
}

fn piped<'a>(case: &'a Case) -> Run<'a> {
    case.run().with_path("-").with_pipe(case.read(case.path()))
}

fn from_pipe(case: &Case) {
    piped(case).succeeds();
    assert_eq!(fs::read_dir(case.at("tmp")).unwrap().count(), 0);
}

fn same_output_from_pipe(case: &Case) {
    let expected = case.run().succeeds().0.stdout;
    assert!(!expected.is_empty());
    assert_eq!(piped(case).succeeds().0.stdout, expected);
}

fn from_named_pipe(case: &Case) {
    case.tool(&["mkfifo", "-m", "666", "pipe"]);
    let mut writer = Command::new("cp").args([case.at(case.path()), case.at("pipe")]).spawn().unwrap();
    let ended = case.run().with_path("pipe").end();
    writer.kill().unwrap();
    writer.wait().unwrap();
    assert!(ended.0.status.success(), "{}", ended.said());
}

fn missing_path(case: &Case) {
    changes_nothing(case, || case.run().with_path("missing/path").fails("missing/path"));
    assert!(!case.at("missing").exists());
}

fn copy_fails_or_is_killed(case: &Case) {
    changes_nothing(case, || {
        piped(case).on_full_disk().fails("temporary");
        piped(case).dies();
    });
}

fn second_stdin(case: &Case) {
    let token = case.setting.token.clone().into_bytes();
    let said = case.run().with_path("-").with_arguments("--token-file -").with_pipe(token).fails("").said();
    assert!(said.contains("another argument is -") || said.contains("warning: --token-file"), "{said}");
}

fn cut_backup(case: &Case) {
    let whole = case.read(case.path());
    for length in [0, whole.len() / 2, whole.len() - 1] {
        let cut = whole.iter().copied().take(length).collect();
        case.run().with_path("-").with_pipe(cut).fails("standard input cannot be restored");
    }
    assert!(!case.at("data").exists());
}

fn wrapped_backup(case: &Case) {
    for (beginning, remedy) in [(&b"\x1f\x8b\x08"[..], "gzip -dc"), (b"age-encryption.org/v1\n", "age -d")] {
        case.create("wrapped", beginning);
        case.run().with_path("wrapped").fails(remedy);
        case.run().with_path("-").with_pipe(beginning.to_vec()).fails(remedy);
    }
}

fn token_as_name(case: &Case) {
    let token = case.setting.token.trim();
    assert!(!case.run().with_path(token).fails("looks like a secret").said().contains(token));
}

fn prepared_directory(case: &Case) {
    fs::create_dir_all(case.at("volume/lost+found")).unwrap();
    case.give_to_user("volume");
    symlink("volume", case.at("link")).unwrap();
    case.tool(&["chmod", "a-w", ".", "tmp"]);
    case.run().with_path("link").succeeds();
    assert!(case.at("volume/identity").exists() && case.at("link").is_symlink());
}

fn missing_in_folder_of_other_user(case: &Case) {
    if case.setting.is_root {
        changes_nothing(case, || case.run().by_root().fails("sudo -u"));
    }
}

fn repeated_after_full_disk(case: &Case) {
    case.run().on_full_disk().fails("");
    case.run().succeeds();
}

fn repeated_after_kill(case: &Case) {
    case.run().dies();
    case.run().succeeds();
}

fn with_directory(case: &Case) {
    fs::create_dir_all(case.at(case.path())).unwrap();
    case.give_to_user(case.path());
}

fn directory_of_other_user(case: &Case) {
    if case.setting.is_root {
        with_directory(case);
        changes_nothing(case, || case.run().by_root().fails("sudo -u"));
    }
}

fn read_only_directory(case: &Case) {
    with_directory(case);
    case.tool(&["chmod", "-R", "a-w", case.path()]);
    changes_nothing(case, || case.run().fails(case.path()));
}

fn reads_as_other_user(case: &Case) {
    if case.setting.is_root {
        changes_nothing(case, || case.run().by_root().succeeds());
    }
}

fn reads_read_only_directory(case: &Case) {
    case.tool(&["chmod", "-R", "a-w", case.path()]);
    changes_nothing(case, || case.run().succeeds());
}

fn twice(case: &Case) {
    case.run().succeeds();
    case.run().succeeds();
}

fn second_run_changes_nothing(case: &Case) {
    case.run().succeeds();
    changes_nothing(case, || case.run().end());
}
