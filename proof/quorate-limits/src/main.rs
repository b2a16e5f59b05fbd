//! `cargo xtask limits`: fills every limit of three nodes at once, with the smallest supported budget of memory.
//!
//! Each limit has its own tests. But the shares of the budget add up to more than the budget, and only real processes show what their
//! allocator wastes. So this program runs the optimized programs in its own folder under `ulimit -d`, and measures them. It needs Linux.

mod cluster;
mod kinds;
mod request;
mod slow_clients;

use std::cell::{Cell, OnceCell};
use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use clap::{Parser, ValueEnum};
use futures_util::future::try_join_all;
use reqwest::Method;
use tokio::net::TcpStream;

use crate::cluster::{BUDGET_MIB, CAP_MIB, Cluster, Node, Usage, until};
use crate::kinds::{Fill, Kind, KindName, NoSpace, Remedy, new_lease};
use crate::request::Request;

/// Concurrent requests of a [`Fill`].
const WRITERS: usize = 128;

/// Snapshots of the full state in a row.
const SNAPSHOTS: usize = 12;

/// Fill every limit at once, under a cap of memory
#[derive(Parser)]
#[command(bin_name = "cargo xtask limits")]
struct Options {
    /// The kinds of state [default: all]
    kinds: Vec<KindName>,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<ExitCode> {
    let Options { kinds } = Options::parse();
    let mut code = ExitCode::SUCCESS;
    for name in if kinds.is_empty() { KindName::value_variants() } else { &kinds } {
        println!("{name:?}");
        let kind = name.kind();
        let cluster = Cluster::new(std::env::current_exe()?.with_file_name(kind.program), kind.options)?;
        let mut run = Run { kind, cluster, peaks: Cell::default(), step_start: Cell::new(Instant::now()) };
        if let Err(error) = run.check().await {
            run.cluster.folder.disable_cleanup(true);
            println!("FAILED: {error:#}\nthe logs are in {}", run.cluster.folder.path().display());
            code = ExitCode::FAILURE;
        }
    }
    Ok(code)
}

/// The test of one kind of state.
struct Run {
    kind: Kind,
    cluster: Cluster,
    /// Of all steps that have ended.
    peaks: Cell<Usage>,
    step_start: Cell<Instant>,
}

impl Run {
    async fn check(&self) -> Result<()> {
        let outcome = tokio::select! {
            outcome = self.steps() => outcome,
            outcome = self.cluster.monitor() => outcome,
        };
        let Usage { resident, data } = self.peaks.get().max(self.cluster.take_peaks());
        println!("  peaks: {resident} of {BUDGET_MIB} MiB resident, {data} of {CAP_MIB} MiB for `ulimit -d`");
        outcome?;
        ensure!(resident <= BUDGET_MIB, "a node has exceeded its budget");
        Ok(())
    }

    async fn steps(&self) -> Result<()> {
        let Self { kind, cluster, .. } = self;
        let [first, second, follower] = &cluster.nodes;
        cluster.form().await?;
        if let Some(line) = &kind.create_groups {
            cluster.run(first, line).await?;
        }
        let renewal = self.create_lease().await?;
        self.end_step("start");

        for fill in &kind.fills {
            self.fill(fill).await?;
        }
        follower.kill();
        for fill in &kind.missed_fills {
            self.fill(fill).await?;
        }
        for fill in &kind.last_fills {
            let _clients = self.connect_slow_clients().await?;
            self.fill(fill).await?;
        }

        let clients = self.connect_slow_clients().await?;
        self.check_service(renewal.as_ref()).await?;
        self.repeat_snapshots(first).await?;
        cluster.run(second, "snapshot").await?;
        cluster.run(first, "backup --to backup").await?;
        self.end_step("snapshots and backup");
        drop(clients);

        let clients = self.restart(follower).await?;
        until(async || self.check_installation(follower).await).await?;
        self.end_step("return of the follower");
        drop(clients);

        let clients = self.restart(first).await?;
        self.check_service(renewal.as_ref()).await?;
        self.end_step("restart");
        drop(clients);

        self.apply_remedies().await?;
        self.end_step("remedies");
        Ok(())
    }

    /// Each snapshot may run on another thread, and must not leave the memory of its copy there.
    async fn repeat_snapshots(&self, node: &Node) -> Result<()> {
        for _ in 0..SNAPSHOTS {
            // Without a new entry, the node would keep its last snapshot.
            if let Some(deletion) = &self.kind.deletion {
                node.send(deletion).await?;
            }
            self.cluster.run(node, "snapshot").await?;
        }
        Ok(())
    }

    /// Returns the request that renews the lease.
    async fn create_lease(&self) -> Result<Option<Request>> {
        if !self.kind.has_leases {
            return Ok(None);
        }
        let lease = self.cluster.nodes[0].succeed(&new_lease()).await?.json();
        let id = lease.get("id").context("a lease has no id")?;
        Ok(Some(Request::new(Method::POST, format!("/v1/leases/{id}/renew"))))
    }

    async fn fill(&self, fill: &Fill) -> Result<()> {
        let node = &self.cluster.nodes[0];
        let next = Cell::new(0);
        let refusal = OnceCell::new();
        let write = async || {
            while next.get() < fill.count && refusal.get().is_none() {
                let number = next.replace(next.get() + 1);
                let request = (fill.request)(number);
                let response = node.send(&request).await?;
                if response.error.is_some() {
                    _ = refusal.set(response);
                }
            }
            anyhow::Ok(())
        };
        try_join_all((0..WRITERS).map(|_| write())).await?;
        self.end_step(&format!("{}: {} requests", fill.name, next.get()));
        self.print_limits().await?;

        let Some(refusal) = refusal.get() else {
            ensure!(fill.refusal.is_none(), "{} are never refused", fill.name);
            return Ok(());
        };
        println!("    refused with {}", refusal.code().unwrap_or_default());
        match refusal.code() {
            Some("no_space") if fill.no_space == NoSpace::End => Ok(()),
            code if code != fill.refusal => bail!("{} get {refusal}", fill.name),
            Some("no_space") => self.await_alarm("no_memory").await,
            Some("too_many_idempotency_keys") => {
                // In a batch, only the body of the write has the time.
                let has_delay =
                    refusal.error.as_ref().is_some_and(|error| error.get("retry_after_ms").is_some());
                ensure!(refusal.has_retry_after || has_delay, "the refusal of a key names no time");
                self.await_alarm("near_limit").await
            }
            _ => Ok(()),
        }
    }

    /// Waits until any node has raised the alarm.
    async fn await_alarm(&self, kind: &str) -> Result<()> {
        until(async || {
            for node in self.running_nodes() {
                if node.has_alarm(kind).await? {
                    return Ok(());
                }
            }
            bail!("no node raises the alarm {kind}")
        })
        .await
    }

    /// Checks the requests that must go on while everything is full.
    async fn check_service(&self, renewal: Option<&Request>) -> Result<()> {
        let requests = [Some(&self.kind.large_read), self.kind.deletion.as_ref(), renewal];
        for node in self.running_nodes() {
            for request in requests.into_iter().flatten() {
                let response = node.send(request).await?;
                ensure!(response.error.is_none(), "{} gets {response}", request.path);
            }
        }
        Ok(())
    }

    /// Returns the slow clients, which are connected while the node catches up.
    async fn restart(&self, node: &Node) -> Result<Vec<Vec<TcpStream>>> {
        node.kill();
        self.cluster.start(node)?;
        node.succeed(&Request::new(Method::GET, "/v1/status")).await?;
        let clients = self.connect_slow_clients().await?;
        node.succeed(&Request::new(Method::GET, "/readyz")).await?;
        Ok(clients)
    }

    async fn check_installation(&self, node: &Node) -> Result<()> {
        let has_installed = match self.kind.create_groups {
            Some(_) => node.metric("quorate_group_snapshots_installed_total").await? > 0,
            None => node.log()?.contains("installed a snapshot"),
        };
        ensure!(has_installed, "node {} has installed no snapshot", node.id);
        Ok(())
    }

    /// Follows the advice of the alarms, and checks that writes with a new key work again.
    async fn apply_remedies(&self) -> Result<()> {
        let first = &self.cluster.nodes[0];
        self.cluster.run(first, "key-retention 1").await?;
        match &self.kind.remedy {
            Remedy::None => {}
            Remedy::Delete(deletions) => self.fill(deletions).await?,
            Remedy::Run(lines) => {
                for line in lines {
                    self.cluster.run(first, line).await?;
                }
            }
        }

        for node in &self.cluster.nodes {
            self.restart_if_advised(node).await?;
        }

        for node in &self.cluster.nodes {
            let write = self.kind.write.clone().with_header("idempotency-key", format!("last-{}", node.id));
            until(async || {
                ensure!(!node.has_alarm("no_memory").await?, "node {} keeps its alarm", node.id);
                let response = node.send(&write).await?;
                ensure!(response.error.is_none(), "after the remedies, {} gets {response}", write.path);
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    /// One restart must be enough.
    async fn restart_if_advised(&self, node: &Node) -> Result<()> {
        let status = node.succeed(&Request::new(Method::GET, "/v1/status")).await?;
        if !node.has_alarm("no_memory").await? || !status.body.contains("restart this node") {
            return Ok(());
        }

        println!("    node {} is restarted, as its alarm advises", node.id);
        if status.body.contains("take a snapshot") {
            self.cluster.run(node, "snapshot").await?;
        }
        node.kill();
        self.cluster.start(node)?;
        node.succeed(&Request::new(Method::GET, "/readyz")).await.map(drop)
    }

    async fn connect_slow_clients(&self) -> Result<Vec<Vec<TcpStream>>> {
        try_join_all(self.running_nodes().map(|node| slow_clients::connect(node, &self.kind))).await
    }

    fn running_nodes(&self) -> impl Iterator<Item = &Node> {
        self.cluster.nodes.iter().filter(|node| node.is_running())
    }

    async fn print_limits(&self) -> Result<()> {
        let node = &self.cluster.nodes[0];
        let mut shares = Vec::new();
        for limit in ["state_memory_bytes", "idempotency_bytes", "request_bytes"] {
            let used = node.metric(&format!("quorate_limit_used{{limit=\"{limit}\"}}")).await?;
            let max = node.metric(&format!("quorate_limit_max{{limit=\"{limit}\"}}")).await?;
            shares.push(format!("{limit} {} of {} MiB", used >> 20, max.div_ceil(1 << 20)));
        }
        println!("    {}", shares.join(", "));
        Ok(())
    }

    fn end_step(&self, name: &str) {
        let peaks = self.cluster.take_peaks();
        self.peaks.set(self.peaks.get().max(peaks));
        let seconds = self.step_start.replace(Instant::now()).elapsed().as_secs();
        println!("  {name:<44} {seconds:>3} s {:>4} MiB resident {:>4} MiB data", peaks.resident, peaks.data);
    }
}
