//! The command in a shell: text of users on a terminal and in a pipe, progress, variables and completions.

use quorate_node::show::quoted;
use tokio::process::Command;

use crate::cluster::{Cluster, output, program, quorate, stderr};
use crate::prerequisites::{has_program, has_terminal};

/// Sets the title of a terminal, clears it, and begins a row of its own.
const FORGED: &str = "\u{1b}]0;title\u{7}\u{9b}2J\nforged";

/// What a command writes to a terminal, which `script` of util-linux provides.
async fn screen(args: &[&str]) -> String {
    let words = [env!("CARGO_BIN_EXE_quorate")].iter().chain(args).map(quoted).collect::<Vec<_>>();
    let mut script = Command::new("script");
    script.args(["-qc", &words.join(" "), "/dev/null"]).env("SHELL", "bash").env("NO_COLOR", "1");
    // Open until the end: `script` would pass the end of its input on to the terminal.
    let (input, _open) = std::io::pipe().unwrap();
    let output = script.stdin(input).output().await.unwrap();
    String::from_utf8(output.stdout).unwrap().replace("\r\n", "\n")
}

#[tokio::test]
async fn a_terminal_gets_text_escaped_and_a_pipe_gets_it_unchanged() {
    let cluster = Cluster::of(1).await;
    let server = &cluster.servers[0];
    cluster.put(FORGED, FORGED).await;
    assert_eq!(server.ok(&["get", FORGED]).await, FORGED);
    assert_eq!(server.ok(&["range"]).await, format!("{FORGED}\t{FORGED}\n"));

    if !has_terminal() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join(FORGED).to_str().unwrap().to_owned();
    let on_screen = async |args: &[&str]| screen(&[&["-s", &server.client_addr], args].concat()).await;
    for args in [
        &["range"][..],
        &["range", "--json"],
        &["dump"],
        &["dump", "--to", "/dev/tty"],
        &["backup", "--to", &file],
        &["inspect", &file],
        &["range", "--limit", FORGED],
    ] {
        let shown = on_screen(args).await;
        assert!(shown.contains(r"\u001b]0;title\u0007\u009b2J\nforged"), "{args:?}: {shown:?}");
        assert!(!shown.contains(['\u{1b}', '\u{9b}']) && !shown.contains("\nforged"), "{args:?}: {shown:?}");
    }
    assert_eq!(on_screen(&["get", FORGED]).await, "\\u001b]0;title\\u0007\\u009b2J\nforged\n");
    assert!(on_screen(&["backup", "--to", "-"]).await.starts_with("error: a backup is not text"));
}

#[tokio::test]
async fn a_command_to_copy_is_quoted() {
    let cluster = Cluster::of(1).await;
    let dir = tempfile::tempdir().unwrap();
    let [backup, data] = ["backup", "my data"].map(|name| dir.path().join(name).to_str().unwrap().to_owned());
    cluster.servers[0].ok(&["backup", "--to", &backup]).await;
    for args in [&["restore", "--from", &backup, "--data", &data][..], &["recover", "--data", &data]] {
        let printed = String::from_utf8(quorate(args).await.stdout).unwrap();
        assert!(printed.ends_with(&format!("\n  quorate serve --id 1 --data '{data}'\n")), "{printed}");
    }
}

#[tokio::test]
async fn progress_is_only_for_terminals_and_leaves_nothing_behind() {
    if !has_terminal() {
        return;
    }
    let cluster = Cluster::of(1).await;
    let (server, dir) = (&cluster.servers[0], tempfile::tempdir().unwrap());
    let [dump, backup] = ["dump", "backup"].map(|name| dir.path().join(name).to_str().unwrap().to_owned());
    std::fs::write(&dump, r#"{"key": "a", "value": {"text": "1"}}"#).unwrap();
    for (args, progress, result) in [
        (&["load", &dump][..], "0 %, 0 of 1 keys", "set 1 keys"),
        (&["backup", "--to", &backup], " %, ", &backup),
    ] {
        let args = [&["-s", &server.client_addr, "--timeout", "60"], args].concat();
        let shown = screen(&args).await;
        let [last, erased, ..] = shown.rsplit('\r').collect::<Vec<_>>()[..] else { panic!("{shown:?}") };
        assert!(
            shown.contains(progress) && erased.trim().is_empty() && last.starts_with(result),
            "{shown:?}"
        );
        assert!(!screen(&[&args[..], &["--json"]].concat()).await.contains('\r'));
        assert!(!stderr(&quorate(&args).await).contains('\r'));
    }
}

#[tokio::test]
async fn variables_stand_in_for_options_and_disturb_no_other_command() {
    let cluster = Cluster::of(1).await;
    let (server, dir) = (&cluster.servers[0], tempfile::tempdir().unwrap());
    let with = async |name: &str, value: &str, args: &[&str]| output(program(args).env(name, value)).await;
    let list = ["member", "list", "--timeout", "60"];
    let listed = with("QUORATE_SERVER", &format!("{0},{0}", server.client_addr), &list).await;
    let row = String::from_utf8(listed.stdout).unwrap();
    assert!(row.contains("1  voter") && row.contains(&server.peer_addr), "{row}");

    let direct = [&list[..], &["-s", &server.client_addr]].concat();
    assert!(with("QUORATE_SERVER", "no port", &direct).await.status.success());
    assert!(with("QUORATE_CA", "", &direct).await.status.success());
    let token = server.ok(&["token", "create", "--role", "admin"]).await;
    let token = token.split_whitespace().last().unwrap();
    for (name, value) in [("QUORATE_SERVER", token), ("QUORATE_CA", token), ("QUORATE_TOKEN", "none")] {
        let refused = with(name, value, &list).await;
        let error = stderr(&refused);
        assert!(
            refused.status.code() == Some(2) && error.contains(name) && !error.contains(token),
            "{error}"
        );
        let made =
            with(name, value, &["tls", "init", "--dir", dir.path().join(name).to_str().unwrap()]).await;
        assert!(made.status.success() && !stderr(&made).contains("warning"), "{made:?}");
    }
}

#[tokio::test]
async fn bash_completes_commands_and_options() {
    if !has_program("bash") {
        return;
    }
    let script = r#"source <("$0" completions bash)
        try() { COMP_WORDS=(quorate "$@"); COMP_CWORD=$#; _quorate quorate "${@: -1}" "${COMP_WORDS[$# - 1]}"; echo "${COMPREPLY[*]}"; }
        try mem; try member li; try serve --peer-li; try serve --state m; try serve --in"#;
    let mut bash = Command::new("bash");
    let completed = output(bash.args(["-c", script, env!("CARGO_BIN_EXE_quorate")])).await;
    assert_eq!(completed.stdout, b"member\nlist\n--peer-listen\nmemory\n--insecure-peers\n", "{completed:?}");
}
