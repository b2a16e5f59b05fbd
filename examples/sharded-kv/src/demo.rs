//! The command `demo`: a cluster of processes with more data than they may use memory.

use std::fs::{self, File};
use std::process::{Child, Command};
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_node::Failed;
use quorate_service::clap;
use reqwest::{Client, Method};
use serde_json::Value;
use tempfile::TempDir;
use tokio::net::TcpSocket;
use tokio::time::{Instant, sleep};

const VALUE_BYTES: u64 = 8 << 10;
const CLIENTS: usize = 32;
/// Maximum time for which a step is repeated.
const PATIENCE: Duration = Duration::from_secs(600);

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Data to load. The working directory needs ten times as much space
    #[arg(long, value_name = "MIB", default_value_t = 1024, value_parser = clap::value_parser!(u32).range(1..))]
    data_mib: u32,
    /// Fail if the resident memory of a node has ever exceeded this; measured only on Linux
    #[arg(long, value_name = "MIB", default_value_t = 512)]
    memory_mib: u64,
    /// Up to eight ports on 127.0.0.1 [default: free ones]
    #[arg(long, value_delimiter = ',')]
    ports: Vec<u16>,
}

struct Demo {
    options: Options,
    folder: TempDir,
    /// For each node, a port for clients and one for peers. These sockets only reserve them.
    ports: Vec<TcpSocket>,
    nodes: Vec<Child>,
    http: Client,
}

pub(crate) async fn run(options: Options) -> Result<(), Failed> {
    let reserve = |number| {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind(([127, 0, 0, 1], options.ports.get(number).copied().unwrap_or(0)).into()).map(|()| socket)
    };
    let mut demo = Demo {
        folder: TempDir::with_prefix_in("sharded-kv-", ".")?,
        ports: (0..8).map(reserve).collect::<Result<_, _>>()?,
        nodes: Vec::new(),
        http: Client::builder().no_proxy().timeout(Duration::from_secs(60)).build()?,
        options,
    };
    let result = tokio::select! {
        result = demo.steps() => result,
        _ = tokio::signal::ctrl_c() => return Err("interrupted".into()),
    };
    demo.folder.disable_cleanup(result.is_err());
    result.map_err(|error| format!("{error}; data and logs are in {}", demo.folder.path().display()).into())
}

impl Demo {
    async fn steps(&mut self) -> Result<(), Failed> {
        let (begun, &Options { data_mib, memory_mib, .. }) = (Instant::now(), &self.options);
        let say = |text: &str| println!("{:>4} s  {text}", begun.elapsed().as_secs());
        let numbers = || stream::iter(0..(u64::from(data_mib) << 20) / VALUE_BYTES).map(Ok);
        for id in 1..=3 {
            self.start(id).await?;
        }
        self.send(1, Method::POST, "/create", r#"{"voters": [], "copies": 3}"#).await?;
        say("three nodes run");

        let write = async |number| {
            let (path, value) = pair(number);
            self.send(1 + number % 3, Method::PUT, &path, &value).await.map(drop)
        };
        numbers().try_for_each_concurrent(CLIENTS, write).await?;
        say(&format!("wrote {data_mib} MiB"));

        self.start(4).await?;
        let (replicas, ranges) = repeat(async || self.share_of_node_4().await).await?;
        say(&format!("node 4 has joined, and holds {replicas} of {ranges} ranges"));

        let mut peaks = vec![self.nodes.first().and_then(peak_mib)];
        self.nodes.iter_mut().take(1).try_for_each(Child::kill)?;
        say("killed node 1");

        let read = async |number| {
            let (path, value) = pair(number);
            let is_right = self.send(2 + number % 3, Method::GET, &path, "").await? == value;
            if is_right { Ok(()) } else { Err(format!("{path} has a wrong value").into()) }
        };
        numbers().try_for_each_concurrent(CLIENTS, read).await?;
        say(&format!("read all {data_mib} MiB back"));

        peaks.extend(self.nodes.iter().skip(1).map(peak_mib));
        for (id, peak) in (1..).zip(&peaks) {
            let peak = peak.map_or("unknown".to_owned(), |peak| format!("{peak} MiB"));
            say(&format!("peak memory of node {id}: {peak}, with a limit of {memory_mib} MiB"));
        }
        if peaks.iter().any(|peak| *peak > Some(memory_mib)) {
            return Err(format!("a node has used more than {memory_mib} MiB of memory").into());
        }
        Ok(())
    }

    async fn start(&mut self, id: u64) -> Result<(), Failed> {
        let data = self.folder.path().join(id.to_string());
        let log = File::create(data.with_extension("log"))?;
        // Little data also gets enough ranges for four nodes.
        let range_bytes = crate::RANGE_BYTES.min((u64::from(self.options.data_mib) << 20) / 6);
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["serve", "--id", &id.to_string(), "--data"]).arg(data);
        command.args(["--listen", &self.address(id)?, "--peer-listen", &self.address(4 + id)?]);
        if id > 1 {
            command.args(["--join", &self.address(5)?]);
        }
        command.env(crate::RANGE_BYTES_VARIABLE, range_bytes.to_string());
        self.nodes.push(command.stdout(log.try_clone()?).stderr(log).spawn()?);
        if id == 1 {
            self.send(id, Method::POST, "/v1/admin/init", "{}").await?;
        }
        self.send(id, Method::GET, "/readyz", "").await.map(drop)
    }

    /// The replicas on node 4 and the number of ranges, once that node has half of them and none moves.
    async fn share_of_node_4(&self) -> Result<(u64, u64), Failed> {
        let status: Value = serde_json::from_str(&self.send(4, Method::GET, "/v1/groups", "").await?)?;
        let count = |field| status.pointer(&format!("/nodes/4/{field}"))?.as_u64();
        match ["replicas", "groups", "moving"].map(count) {
            [Some(replicas), Some(ranges @ 4..), Some(0)] if 2 * replicas >= ranges => Ok((replicas, ranges)),
            _ => Err(format!("node 4 has not got its share of the ranges: {status}").into()),
        }
    }

    /// Repeats a request while the node is unavailable. A missing key is an error at once.
    async fn send(&self, node: u64, method: Method, path: &str, body: &str) -> Result<String, Failed> {
        let url = format!("http://{}{path}", self.address(node)?);
        repeat(async || {
            let request = self.http.request(method.clone(), &url).header("content-type", "application/json");
            let response = request.body(body.to_owned()).send().await?;
            let (status, text) = (response.status(), response.text().await?);
            if status.is_success() || text.contains("group_exists") {
                return Ok(Ok(text));
            }
            let error = format!("{method} {url}: {status} {text}").into();
            if text.contains("no_key") { Ok(Err(error)) } else { Err(error) }
        })
        .await?
    }

    fn address(&self, number: u64) -> Result<String, Failed> {
        Ok(self.ports.get(number as usize - 1).ok_or("too few ports")?.local_addr()?.to_string())
    }
}

impl Drop for Demo {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            _ = node.kill().and_then(|()| node.wait());
        }
    }
}

async fn repeat<T>(attempt: impl AsyncFn() -> Result<T, Failed>) -> Result<T, Failed> {
    let end = Instant::now() + PATIENCE;
    loop {
        match attempt().await {
            Err(_) if Instant::now() < end => sleep(Duration::from_millis(200)).await,
            result => return result,
        }
    }
}

/// The path of a key, and its value. Consecutive numbers have distant keys. The engine does not compress.
fn pair(number: u64) -> (String, String) {
    let key = format!("{:016x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    (format!("/kv/{key}"), key.repeat(VALUE_BYTES as usize / key.len()))
}

fn peak_mib(node: &Child) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{}/status", node.id())).ok()?;
    Some(status.split_once("VmHWM:")?.1.split_whitespace().next()?.parse::<u64>().ok()?.div_ceil(1024))
}
