//! A browser without a window, driven over the DevTools protocol of Chromium.

use std::process::Stdio;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

use crate::cluster::LONG;
use crate::prerequisites::skip;

/// Programs that understand the protocol.
const PROGRAMS: [&str; 6] = [
    "chromium-headless-shell",
    "chrome-headless-shell",
    "chromium",
    "chromium-browser",
    "google-chrome-stable",
    "google-chrome",
];

/// A browser that shows one page.
pub(crate) struct Browser {
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    session: Option<String>,
    calls: u64,
    _child: Child,
    _profile: TempDir,
}

impl Browser {
    /// Starts a browser. Skips the test if none is installed.
    pub(crate) async fn start() -> Option<Self> {
        let folders = std::env::var_os("PATH").unwrap_or_default();
        let mut programs =
            std::env::split_paths(&folders).flat_map(|folder| PROGRAMS.map(|name| folder.join(name)));
        let Some(program) = programs.find(|path| path.is_file()) else {
            skip("Chromium");
            return None;
        };
        let profile = tempfile::tempdir().unwrap();
        // The browser reads requests from descriptor 3, and writes responses to descriptor 4.
        let mut child = Command::new("sh")
            .args(["-c", "exec \"$0\" \"$@\" 3<&0 4>&1 </dev/null >/dev/null 2>&1"])
            .arg(program)
            // A container often has neither the rights that the sandbox needs, nor much shared memory.
            .args(["--headless", "--no-sandbox", "--disable-dev-shm-usage", "--disable-gpu"])
            .args([
                "--no-first-run",
                "--disable-background-networking",
                "--disable-component-update",
                "--disable-sync",
            ])
            // The tests have their own certificate authorities.
            .args(["--hide-scrollbars", "--remote-debugging-pipe", "--ignore-certificate-errors"])
            .arg(format!("--user-data-dir={}", profile.path().display()))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let input = child.stdin.take().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let mut browser = Self { input, output, session: None, calls: 0, _child: child, _profile: profile };
        let target = browser.call("Target.createTarget", json!({"url": "about:blank"})).await;
        let attach = json!({"targetId": target["targetId"], "flatten": true});
        let attached = browser.call("Target.attachToTarget", attach).await;
        browser.session = Some(attached["sessionId"].as_str().unwrap().to_owned());
        Some(browser)
    }

    pub(crate) async fn open(&mut self, url: &str) {
        let opened = self.call("Page.navigate", json!({"url": url})).await;
        assert_eq!(opened.get("errorText"), None, "{url}");
    }

    /// Waits until a JavaScript expression is true on the page.
    pub(crate) async fn until(&mut self, expression: &str) {
        let wait = format!(
            "new Promise(done => {{ const look = () => ({expression}) ? done() : setTimeout(look, 50); look(); }})"
        );
        let ask = json!({"expression": wait, "awaitPromise": true});
        let asked = tokio::time::timeout(LONG * 3, self.call("Runtime.evaluate", ask)).await;
        let Ok(answer) = asked else { panic!("never true: {expression}") };
        assert_eq!(answer.get("exceptionDetails"), None, "{expression}");
    }

    /// Waits until an element contains a text.
    pub(crate) async fn until_shown(&mut self, selector: &str, text: &str) {
        let found = format!("document.querySelectorAll('{selector}')");
        self.until(&format!("[...{found}].some(found => found.textContent.includes('{text}'))")).await;
    }

    pub(crate) async fn resize(&mut self, width: u64, height: u64) {
        let size = json!({"width": width, "height": height, "deviceScaleFactor": 1.5, "mobile": false});
        self.call("Emulation.setDeviceMetricsOverride", size).await;
    }

    /// The page as a PNG, with this width, down to the fifth event.
    pub(crate) async fn picture(&mut self, width: u64, scheme: &str) -> Vec<u8> {
        let look = json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]});
        self.call("Emulation.setEmulatedMedia", look).await;
        self.resize(width, 100).await;
        let end =
            "Math.ceil(document.querySelector('#events li:nth-child(5)').getBoundingClientRect().bottom) + 1";
        let measured = self.call("Runtime.evaluate", json!({"expression": end})).await;
        self.resize(width, measured["result"]["value"].as_u64().unwrap()).await;
        let picture = self.call("Page.captureScreenshot", json!({"format": "png"})).await;
        STANDARD.decode(picture["data"].as_str().unwrap()).unwrap()
    }

    /// Sends a request, and returns its response. Ignores events.
    async fn call(&mut self, method: &str, params: Value) -> Value {
        self.calls += 1;
        let mut request = json!({"id": self.calls, "method": method, "params": params});
        if let Some(session) = &self.session {
            request["sessionId"] = json!(session);
        }
        self.input.write_all(format!("{request}\0").as_bytes()).await.unwrap();
        loop {
            let mut message = Vec::new();
            self.output.read_until(0, &mut message).await.unwrap();
            assert_eq!(message.pop(), Some(0), "the browser has ended");
            let mut message: Value = serde_json::from_slice(&message).unwrap();
            if message["id"] == self.calls {
                assert_eq!(message.get("error"), None, "{method}");
                break message["result"].take();
            }
        }
    }
}
