//! Removals and restarts under load, on simulated machines. The clients never repeat a request that a node has received.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use quorate_node::StateMachine;
use quorate_node::fleet::Limits;
use quorate_node::testing::World;
use quorate_server::access::TokenRole;
use quorate_service::Service;
use quorate_service::api::TIMEOUT_HEADER;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::simulated::{Cluster, exchange, program};

const PUT: &str = "PUT /v1/kv/a";
const COMMAND: &str = "POST /v1/groups/1/command";
const JSON: &str = "content-type: application/json\r\n";
const SECOND: Duration = Duration::from_secs(1);

/// Busy clients behind a load balancer, which tries the next node after a refused connection.
#[derive(Clone, Copy)]
struct Load {
    nodes: &'static [u8],
    request: &'static str,
    checks_readiness: bool,
}

const UNCHECKED: Load = Load { nodes: &[1, 2, 3], request: PUT, checks_readiness: false };
const CHECKED: Load = Load { checks_readiness: true, ..UNCHECKED };

impl Load {
    /// Runs `work` under this load, which begins before and ends after it. No request may fail.
    fn during<T>(self, cluster: &Cluster, work: impl Future<Output = T>) -> T {
        let is_done = Cell::new(false);
        let failures = RefCell::new(Vec::new());
        let clients = self.nodes.iter().map(async |id| {
            while !is_done.get() {
                let failure = self.failure_at(*id).await;
                failures.borrow_mut().extend(failure);
                sleep(SECOND / 100).await;
            }
        });
        let work = async {
            sleep(SECOND).await;
            let result = work.await;
            sleep(SECOND).await;
            is_done.set(true);
            result
        };

        let (_, result) = cluster.world.block_on(async { tokio::join!(biased; join_all(clients), work) });
        assert_eq!(failures.into_inner(), [""; 0]);
        result
    }

    async fn failure_at(self, id: u8) -> Option<String> {
        let is_ready = async || exchange(id, "GET /readyz", "", "").await.is_some_and(|it| is_ok(&it));
        if self.checks_readiness && !is_ready().await {
            sleep(SECOND).await;
            return None;
        }
        let Some(response) = exchange(id, self.request, JSON, "1").await else {
            sleep(SECOND / 10).await;
            return None;
        };
        (!is_ok(&response)).then(|| format!("node {id}: {response}"))
    }

    /// Runs a command against a node under this load. The command must succeed. Returns the time that it took.
    fn command(self, cluster: &Cluster, id: u8, line: &str) -> Duration {
        self.during(cluster, timed(cluster, id, line))
    }
}

fn is_ok(response: &str) -> bool {
    response.starts_with("HTTP/1.0 200")
}

async fn timed(cluster: &Cluster, id: u8, line: &str) -> Duration {
    let started = Instant::now();
    let (exit, text) = cluster.command(id, line).await;
    assert_eq!(exit, 0, "{line}: {text}");
    started.elapsed()
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Sum(u64);

impl StateMachine for Sum {
    type Command = u64;
    type Response = ();

    fn apply(&mut self, _: u64, number: u64) {
        self.0 += number;
    }
}

fn sums(line: String) -> BoxFuture<'static, (u8, String)> {
    let service = Service::in_groups("sums", Limits::default(), |_| Sum::default());
    Box::pin(program(line, |arguments, console| service.main_on(arguments, console)))
}

fn fleet() -> Cluster {
    let cluster = Cluster::of_program(World::new(1), sums, &[""; 3]);
    cluster.ok(1, "group create 1-2 --copies 3", "");
    cluster
}

#[test]
fn a_removal_fails_no_request_and_may_go_through_the_node_that_leaves() {
    for (leaving, asked) in [(1, 1), (3, 2), (3, 3)] {
        let cluster = Cluster::of(&[""; 3]);
        let took = CHECKED.command(&cluster, asked, &format!("member remove {leaving}"));
        assert!((SECOND..3 * SECOND).contains(&took), "node {leaving} through node {asked}: {took:?}");
    }
}

#[test]
fn a_replacement_fails_no_request_without_readiness_checks() {
    let cluster = Cluster::of(&[""; 3]);
    cluster.serve(4, "");
    UNCHECKED.command(&cluster, 3, "member replace 3 127.0.1.4:7400");
}

#[test]
fn a_replacement_in_a_fleet_fails_no_request() {
    let cluster = fleet();
    cluster.serve(4, "");
    Load { request: COMMAND, ..CHECKED }.command(&cluster, 1, "member replace 1 127.0.1.4:7400");
}

#[test]
fn the_only_voter_is_replaced_without_a_failed_request() {
    let cluster = Cluster::of(&[""]);
    cluster.serve(2, "");
    Load { nodes: &[1], ..CHECKED }.command(&cluster, 1, "member replace 1 127.0.1.2:7400");
}

#[test]
fn a_preferred_leader_does_not_lead_again_while_its_clients_leave() {
    let cluster = Cluster::of(&[""; 3]);
    cluster.ok(1, "member set 1 --priority 5", "");
    let term = || cluster.world.block_on(cluster.client.status(true)).unwrap().node.term;
    let before = term();
    UNCHECKED.command(&cluster, 2, "member remove 1");
    assert_eq!(term(), before + 1);
}

#[test]
fn clients_that_stay_do_not_outlast_a_short_request_timeout() {
    let cluster = Cluster::of(&["--request-timeout-ms 3000"; 3]);
    assert!(UNCHECKED.command(&cluster, 1, "member remove 3") < 3 * SECOND);
}

#[test]
fn a_member_without_clients_or_without_a_response_does_not_delay_its_removal() {
    let cluster = Cluster::of(&[""; 5]);
    let remove = |id| cluster.world.block_on(timed(&cluster, 1, &format!("member remove {id}")));
    assert!(remove(5) < SECOND / 4);

    cluster.fetch(4, "/v1/kv/a", "");
    cluster.kill(&[4]);
    assert!(remove(4) < SECOND / 4);

    cluster.fetch(3, "/v1/kv/a", "");
    cluster.process(3).halt();
    assert!(remove(3) < 3 * SECOND);
}

#[test]
fn a_short_pause_of_the_leaving_member_is_no_agreement() {
    let cluster = Cluster::of(&[""; 3]);
    let pause = async {
        sleep(SECOND).await;
        cluster.process(3).halt();
        sleep(SECOND * 3 / 4).await;
        cluster.process(3).resume();
    };
    UNCHECKED.during(&cluster, async { tokio::join!(biased; pause, timed(&cluster, 1, "member remove 3")) });
}

#[test]
fn clients_that_move_to_another_leaving_member_do_not_add_a_delay() {
    let cluster = Cluster::of(&[""; 5]);
    let later_client = async {
        sleep(4 * SECOND).await;
        for _ in 0..60 {
            assert_eq!(UNCHECKED.failure_at(3).await, None);
            sleep(SECOND / 10).await;
        }
    };
    let change = exchange(1, "POST /v1/admin/change-membership", JSON, r#"{"voters":[1,4,5]}"#);
    let both = async { tokio::join!(biased; later_client, change).1.unwrap() };
    let response = Load { nodes: &[2], ..UNCHECKED }.during(&cluster, both);
    assert!(is_ok(&response), "{response}");
}

#[test]
fn a_node_serves_again_after_its_removal_is_abandoned() {
    let cluster = Cluster::of(&[""; 3]);
    UNCHECKED.during(&cluster, async {
        let (exit, text) = cluster.command(1, "member remove 3 --timeout 6").await;
        assert!(exit == 5 && text.contains("node 3 waits for its clients to leave"), "{exit}: {text}");
        assert!(exchange(3, "GET /readyz", "", "").await.unwrap().starts_with("HTTP/1.0 503"));

        sleep(2 * SECOND).await;
        assert_eq!(exchange(3, "GET /readyz", "", "").await, None, "the port is closed");
        sleep(2 * SECOND).await;
        assert!(is_ok(&exchange(3, "GET /readyz", "", "").await.unwrap()));
    });

    cluster.ok(1, "transfer-leader 3", "");
    CHECKED.command(&cluster, 1, "member remove 3");
}

#[test]
fn a_removal_that_is_refused_sends_no_client_away() {
    let cluster = Cluster::of(&[""; 3]);
    cluster.kill(&[3]);
    cluster.says(1, "status", "problem: Node 3 does not respond");
    UNCHECKED.during(&cluster, async {
        assert_eq!(cluster.command(1, "member remove 2").await.0, 1);
        assert!(is_ok(&exchange(2, "GET /readyz", "", "").await.unwrap()));
    });
}

#[test]
fn a_removal_goes_on_if_the_moves_of_replicas_leave_too_little_time_for_the_clients() {
    let cluster = fleet();
    cluster.serve(4, "--join 127.0.1.1:7500");
    cluster.serves(4, "/readyz", 200, "");
    cluster.ok(1, "group balance --pause", "");
    cluster.ok(1, "group move 1 --voters 1,2,3", "");

    // The moves wait for the node that takes the replicas.
    let stall = async {
        cluster.process(4).halt();
        sleep(5 * SECOND).await;
        cluster.process(4).resume();
    };
    let removal = async { tokio::join!(biased; stall, timed(&cluster, 1, "member remove 3")).1 };
    let took = Load { request: COMMAND, ..UNCHECKED }.during(&cluster, removal);
    assert!(took > 12 * SECOND, "{took:?}");
}

/// Starts node 3 again, on a disk that hangs for this time. Returns the response to a request that arrives at once, and its delay.
fn request_during_start(
    cluster: &Cluster,
    request: &str,
    headers: &str,
    hang: Duration,
) -> (String, Duration) {
    cluster.kill(&[3]);
    cluster.pass(5 * SECOND);
    cluster.machine(3).set_sync_time("/data", Duration::MAX);
    cluster.start(&[3]);
    cluster.pass(SECOND / 10);

    let probes = async {
        for (path, status) in [("/healthz", 200), ("/readyz", 503), ("/v1/status", 503)] {
            let response = exchange(3, &format!("GET {path}"), "", "").await.unwrap();
            assert!(response.contains(&format!(" {status} ")) && response.contains("starting"), "{response}");
        }
        sleep(hang).await;
        cluster.machine(3).set_sync_time("/data", Duration::ZERO);
    };
    let request = async {
        let started = Instant::now();
        (exchange(3, request, &format!("{JSON}{headers}"), "1").await.unwrap(), started.elapsed())
    };
    cluster.world.block_on(async { tokio::join!(biased; probes, request).1 })
}

#[test]
fn a_request_waits_for_a_short_start_and_for_the_leader() {
    for (cluster, request) in [(Cluster::of(&[""; 3]), PUT), (fleet(), COMMAND)] {
        let (response, _) = request_during_start(&cluster, request, "", 2 * SECOND);
        assert!(is_ok(&response), "{response}");
    }
}

/// The node must ask the leader about such a token, and has had no contact with the leader yet.
#[test]
fn a_request_during_a_start_may_have_a_token_that_the_node_has_missed() {
    let cluster = Cluster::of(&[""; 3]);
    cluster.kill(&[3]);
    let secret = cluster.world.block_on(cluster.client.create_token(TokenRole::Admin, "")).unwrap();
    let headers = format!("authorization: Bearer {}\r\n", secret.reveal());
    let (response, _) = request_during_start(&cluster, PUT, &headers, SECOND);
    assert!(is_ok(&response), "{response}");
}

#[test]
fn a_request_does_not_wait_for_a_long_start_or_beyond_half_of_its_time_limit() {
    let cluster = Cluster::of(&[""; 3]);
    for (headers, hang, seconds) in
        [("", 12 * SECOND, 9), (&format!("{TIMEOUT_HEADER}: 4000\r\n"), 3 * SECOND, 2)]
    {
        let (response, delay) = request_during_start(&cluster, PUT, headers, hang);
        assert!(response.contains("\"starting\"") && delay.as_secs() == seconds, "{delay:?}: {response}");
    }
}
