//! Text of users on a terminal, in a pipe, and in commands to copy.

use quorate_node::show::quoted;
use tokio::process::Command;

use crate::cluster::{Cluster, quorate};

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
