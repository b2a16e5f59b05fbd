//! Keys, tokens and passwords in the wrong form or the wrong place. No output repeats them.

use std::fs;
use std::path::Path;

use quorate_node::tls::Authority;
use quorate_server::access::TokenRole;
use quorate_server::secret::Secret;

use crate::cluster::{Server, found, output};

const PASSWORD: &str = "hunter2hunter2";

/// Length of the pieces of a secret that must not be shown.
const PIECE_BYTES: usize = 12;

/// Checks that a text has no piece of a secret, also not as a list of bytes.
fn assert_hidden(secret: &str, text: &str, case: &str) {
    let lines = secret.lines().filter(|line| !line.starts_with("-----"));
    for piece in lines.flat_map(|line| line.as_bytes().windows(PIECE_BYTES)) {
        let numbers = format!("{piece:?}");
        let forms = [std::str::from_utf8(piece).unwrap(), numbers.trim_matches(['[', ']'])];
        assert!(!forms.iter().any(|form| text.contains(form)), "{case} shows a secret: {text}");
    }
}

/// Runs a command that must fail, with `value` in place of `X`. Returns all that it prints.
async fn refused(dir: &Path, server: &Server, line: &str, value: &str) -> String {
    let mut command = server.command(&[]);
    command.args(line.split(' ').map(|arg| arg.replace('X', value)));
    if line.starts_with("serve") {
        command.args(["--data", "data", "--listen", "127.0.0.1:0", "--peer-listen", "127.0.0.1:0"]);
    }
    let output = output(command.current_dir(dir)).await;
    assert!(!output.status.success(), "{line} accepts {value}");
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

/// Writes `ca.pem`, `node.pem` and `node.key`, and returns the key.
fn issue(dir: &Path) -> String {
    let authority = Authority::create().unwrap();
    let issued = authority.issue(1, "main", &[], 1).unwrap();
    fs::write(dir.join("ca.pem"), authority.certificate().unwrap()).unwrap();
    fs::write(dir.join("node.pem"), issued.certificate).unwrap();
    fs::write(dir.join("node.key"), &issued.key).unwrap();
    issued.key
}

/// A key as variables and forms spoil it.
fn spoiled(key: &str) -> [String; 4] {
    let cut = key.split("-----END").next().unwrap();
    [
        cut.replace('\n', "\\n"),
        cut.replace('\n', " "),
        key.replacen("-----\n", "\n", 1),
        key.replace("\n-----END", "!\n-----END"),
    ]
}

/// A node that listens, so that commands get as far as their files.
async fn running(dir: &Path) -> Server {
    let mut server = Server::new(1, dir.join("running"));
    server.start();
    server.status().await;
    server
}

#[tokio::test]
async fn no_error_shows_the_content_of_a_file() {
    let place = tempfile::tempdir().unwrap();
    let (dir, token) = (place.path(), Secret::random());
    let (server, key, token) = (running(dir).await, issue(dir), token.reveal());
    fs::create_dir(dir.join("tls")).unwrap();
    server.ok(&["tls", "init", "--dir", dir.join("authority").to_str().unwrap()]).await;
    let keys = spoiled(&key).map(|text| (key.as_str(), text));
    let tokens = ["X X", "\"X\" x", "id = \"X\"", "state = \"X\"", "admin-token = X", "X = 1", "{\"X\": 1}"];
    let tokens = tokens.map(|text| (token, text.replace('X', token)));
    let url = (PASSWORD, format!("id = 1\njoin = \"http://ann:{PASSWORD},x@127.0.0.1:1\""));
    for (secret, text) in keys.into_iter().chain(tokens).chain([url]) {
        fs::write(dir.join("tls/ca.key"), &text).unwrap();
        for line in [
            "serve --config X",
            "serve --id 1 --cert node.pem --key X",
            "serve --id 1 --cert X --key node.key",
            "serve --id 1 --peer-cert node.pem --peer-key X --peer-ca ca.pem",
            "serve --id 1 --peer-cert node.pem --peer-key node.key --peer-ca X",
            "serve --id 1 --peer-cert node.pem --peer-key node.key --peer-ca ca.pem --peer-crl X",
            "status --ca X",
            "tls issue 1",
            "tls revoke X --dir authority",
            "load X",
            "dump --from X",
        ] {
            assert_hidden(secret, &refused(dir, &server, line, "tls/ca.key").await, line);
        }
    }
}

#[tokio::test]
async fn no_error_shows_a_secret_argument() {
    let place = tempfile::tempdir().unwrap();
    let (dir, token) = (place.path(), Secret::random());
    let (server, key, token) = (running(dir).await, issue(dir), token.reveal());
    let url = format!("https://ann:{PASSWORD},x@127.0.0.1:1");
    for (secret, value) in [(key.as_str(), key.as_str()), (token, token), (PASSWORD, &url)] {
        for line in [
            "X",
            "status X",
            "status --token X",
            "status --token-file X",
            "status --token-file=X",
            "status --ca=X",
            "token revoke X",
            "restore --from=X --data restored",
            "dump --from=X",
            "member add X",
            "serve --config=X",
            "serve --id 1 --cert node.pem --key X",
            "serve --id 1 --cert node.pem --key=X",
            "serve --id 1 --admin-token=X",
            "serve --id 1 --join=X",
            "serve --id 1 --advertise=X",
            "serve --id 1 --trace-to=X",
        ] {
            assert_hidden(secret, &refused(dir, &server, line, value).await, line);
        }
    }
    let said = refused(dir, &server, "status --token-file no/such.file", "").await;
    assert!(said.contains("no/such.file"), "{said}");
}

#[tokio::test]
async fn a_running_node_shows_no_secret_and_no_details_without_a_valid_token() {
    let place = tempfile::tempdir().unwrap();
    let (key, token) = (issue(place.path()), Secret::random());
    let file = |name: &str| place.path().join(name).to_str().unwrap().to_owned();
    let mut server = Server::new(1, place.path().join("data"));
    let files = [("--peer-cert", "node.pem"), ("--peer-key", "node.key"), ("--peer-ca", "ca.pem")];
    server.flags = files.into_iter().flat_map(|(flag, name)| [flag.to_owned(), file(name)]).collect();
    server.log = "trace";
    let mut lines = server.start_listening();
    let log = tokio::spawn(async move {
        let mut log = String::new();
        while let Some(line) = lines.next_line().await.unwrap() {
            log += &line;
        }
        log
    });
    server.ok(&["init"]).await;
    let http = reqwest::Client::builder().no_proxy().build().unwrap();
    let alarms = async |token: Option<&Secret>| loop {
        let request = http.get(format!("http://{}/readyz", server.client_addr));
        let request = token.iter().fold(request, |request, token| request.bearer_auth(token.reveal()));
        let text = request.send().await.unwrap().text().await.unwrap();
        if text.contains("certificate") {
            break text;
        }
    };
    fs::write(file("node.key"), &spoiled(&key)[0]).unwrap();
    server.signal("HUP").await;
    // The node may have read the file while it was still empty.
    let open = found("the cause", async || {
        Some(alarms(None).await).filter(|open| open.contains("node.key: it is cut off"))
    })
    .await;
    assert_hidden(&key, &open, "/readyz");

    server.client().add_token(&token, TokenRole::Admin, "").await.unwrap();
    assert!(alarms(Some(&token)).await.contains("node.key"));
    for invalid in [None, Some(&Secret::random())] {
        let closed = alarms(invalid).await;
        assert!(!closed.contains("node.key") && closed.contains("access token"), "{closed}");
    }
    assert_eq!(server.terminate().await, Some(0));
    let log = log.await.unwrap();
    assert!(log.contains("keeping the certificates"));
    for secret in [&key, token.reveal()] {
        assert_hidden(secret, &log, "the log");
    }
}
