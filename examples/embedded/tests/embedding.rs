//! The example as processes and in a browser, and the page of the manual that quotes it.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

#[expect(dead_code, reason = "the server's tests use the rest")]
#[path = "../../../crates/quorate-server/tests/processes/browser.rs"]
mod browser;
#[expect(dead_code, reason = "the server's tests use the rest")]
#[path = "../../../crates/quorate-server/tests/processes/prerequisites.rs"]
mod prerequisites;

mod cluster {
    /// Only a test that has failed waits so long.
    pub(crate) const LONG: std::time::Duration = std::time::Duration::from_secs(60);
}

use std::fs::{self, File};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep, timeout};

use crate::browser::Browser;
use crate::cluster::LONG;

struct Member {
    process: Child,
    dir: TempDir,
    /// With the prefix.
    address: String,
}

impl Member {
    async fn start(id: u64) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let ports = "--listen 127.0.0.1:0 --peer-listen 127.0.0.1:0";
        let mut serve = command(&format!("serve --id {id} --data data {ports} --request-timeout-ms 60000"));
        let process =
            serve.current_dir(&dir).stderr(File::create(dir.path().join("log")).unwrap()).spawn().unwrap();
        let mut member = Self { process, dir, address: String::new() };
        member.address = member.logged("serves clients on").await.rsplit(' ').next().unwrap().to_owned();
        member
    }

    /// Waits for a line of the log.
    async fn logged(&self, part: &str) -> String {
        let deadline = Instant::now() + LONG;
        loop {
            let log = fs::read_to_string(self.dir.path().join("log")).unwrap();
            if let Some(line) =
                log.split_inclusive('\n').find(|line| line.contains(part) && line.ends_with('\n'))
            {
                return line.trim_end().to_owned();
            }
            assert!(Instant::now() < deadline, "{log}");
            sleep(Duration::from_millis(20)).await;
        }
    }

    async fn run(&self, line: &str) -> String {
        let output = command(&format!("{line} -s {} --timeout 60", self.address)).output().await.unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    async fn terminate(mut self) {
        kill_process(Pid::from_raw(self.process.id().unwrap() as i32).unwrap(), Signal::TERM).unwrap();
        assert!(timeout(LONG, self.process.wait()).await.unwrap().unwrap().success());
    }

    fn host(&self) -> &str {
        self.address.strip_suffix("/quorate").unwrap()
    }
}

fn command(line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_embedded"));
    command.args(line.split(' ')).env("NO_COLOR", "1").kill_on_drop(true);
    command
}

async fn three_members() -> [Member; 3] {
    let members = [Member::start(1).await, Member::start(2).await, Member::start(3).await];
    members[0].run("init").await;
    for new in &members[1..] {
        members[0].run(&format!("member add {} --voter", new.address)).await;
    }
    members
}

#[tokio::test]
async fn the_program_and_the_service_share_a_port() {
    let [one, two, three] = three_members().await;
    let http = reqwest::Client::builder().no_proxy().build().unwrap();
    let visit = async || {
        http.post(format!("http://{}/visit", two.host())).send().await.unwrap().text().await.unwrap()
    };
    let metrics = async || http.get(format!("http://{}/metrics", two.address)).send().await.unwrap();
    assert_eq!(visit().await, "1");
    assert_eq!(two.run("add 4").await, "5\n");
    let event = two.logged("counted total=5").await;
    assert!(event.contains(" apply{request="), "{event}");
    let text = metrics().await.text().await.unwrap();
    assert!(text.contains("\nquorate_up 1\n") && text.ends_with("\nvisits_total 5\n"), "{text}");
    assert!(two.run("status").await.contains(&one.address));

    // The client knows only a follower, and learns the prefix of the leader with its address.
    let client = quorate_service::Client::<()>::new([three.address.clone()], LONG);
    client.status(true).await.unwrap();
    three.terminate().await;
    assert_ne!(client.status(true).await.unwrap().node.id, 3);

    two.run("token create --role admin").await;
    assert_eq!(visit().await, "6");
    two.logged("counted total=6").await;
    assert_eq!(metrics().await.status(), 401);
}

#[tokio::test]
async fn the_nested_page_takes_a_token_and_outlives_its_member() {
    let Some(mut browser) = Browser::start().await else { return };
    let [one, two, _three] = three_members().await;
    let created = one.run("token create --role admin").await;
    let token = created.split_whitespace().last().unwrap();
    browser.open(&format!("http://{}", one.address)).await;
    browser.until_shown("h1", "Access token needed").await;
    browser.until(&format!("token.token.value = '{token}', token.requestSubmit(), true")).await;
    browser.until_shown("#summary", "3 of 3 voters respond").await;
    browser.until("document.styleSheets[0].cssRules.length > 0").await;
    browser.until(&format!("document.querySelector('a[href=\"http://{}/\"]')", two.address)).await;
    // The stream of the page must not hold up the shutdown.
    one.terminate().await;
    browser.until_shown("#members .silent h2", "Node 1").await;
}

#[test]
fn the_manual_quotes_the_example() {
    let page = include_str!("../../../docs/how-to/embedding.md");
    let quotes = Vec::from_iter(page.split("```").filter_map(|block| block.strip_prefix("rust")));
    let outdated =
        Vec::from_iter(quotes.iter().filter(|quote| !include_str!("../src/main.rs").contains(**quote)));
    assert!(!quotes.is_empty() && outdated.is_empty(), "{outdated:#?}");
}
