//! The kinds of state, and the requests that fill the limits of each.

use reqwest::Method;
use serde_json::{Value, json};

use crate::request::Request;

/// Writes in a batch or a transaction of the server.
const BATCH: u64 = 128;

/// Groups of `job-fleet`. Each holds at most 10,000 jobs.
const QUEUES: u64 = 24;

/// A time to live that outlasts the test.
const DAY_MS: u64 = 86_400_000;

/// A count of requests that the node must refuse before it is reached.
const ENDLESS: u64 = 2_000_000;

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum KindName {
    /// The server with its state in memory
    Memory,
    /// The server with `--state disk`
    Disk,
    /// A fleet on tables
    Tables,
    /// A service whose state reports no size, and grows until it is refused
    Service,
    /// A fleet whose states report no size
    Fleet,
}

pub(crate) struct Kind {
    pub(crate) program: &'static str,
    /// Further options of `serve`.
    pub(crate) options: &'static [&'static str],
    /// The command that creates the groups of a fleet.
    pub(crate) create_groups: Option<String>,
    /// What all nodes receive.
    pub(crate) fills: Vec<Fill>,
    /// What a stopped follower misses, so that it needs a snapshot.
    pub(crate) missed_fills: Vec<Fill>,
    /// What is sent after that, while slow clients are connected.
    pub(crate) last_fills: Vec<Fill>,
    pub(crate) large_read: Request,
    pub(crate) watch: Option<Request>,
    /// A write that adds data.
    pub(crate) write: Request,
    /// `None` if the state names no command that frees space.
    pub(crate) deletion: Option<Request>,
    pub(crate) has_leases: bool,
    pub(crate) remedy: Remedy,
}

/// A series of requests.
pub(crate) struct Fill {
    pub(crate) name: &'static str,
    pub(crate) count: u64,
    /// Returns the request with a number.
    pub(crate) request: Box<dyn Fn(u64) -> Request>,
    /// The code of the error that must end the series.
    pub(crate) refusal: Option<&'static str>,
    pub(crate) no_space: NoSpace,
}

/// What the error `no_space` means for a [`Fill`] that is not meant to fill the state.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum NoSpace {
    Fail,
    /// The series may end early, because slow clients bring the process near its budget.
    End,
}

/// How the state is made smaller.
pub(crate) enum Remedy {
    None,
    Delete(Fill),
    /// Commands of the program.
    Run(Vec<String>),
}

impl KindName {
    pub(crate) fn kind(self) -> Kind {
        match self {
            Self::Memory => server(&["--snapshot-keep=10"], 16, 600),
            Self::Disk => server(&["--state=disk"], 280, 700),
            Self::Tables => tables(),
            Self::Service => notes(),
            Self::Fleet => job_fleet(),
        }
    }
}

impl Fill {
    fn new(name: &'static str, count: u64, request: impl Fn(u64) -> Request + 'static) -> Self {
        Self { name, count, request: Box::new(request), refusal: None, no_space: NoSpace::Fail }
    }

    fn at_most(name: &'static str, count: u64, request: impl Fn(u64) -> Request + 'static) -> Self {
        Self { no_space: NoSpace::End, ..Self::new(name, count, request) }
    }

    fn until(refusal: &'static str, name: &'static str, request: impl Fn(u64) -> Request + 'static) -> Self {
        Self { refusal: Some(refusal), ..Self::new(name, ENDLESS, request) }
    }

    /// The first eviction of a session makes the requests of further new clients expire.
    fn sessions(request: impl Fn(u64) -> Request + 'static) -> Self {
        let identified = move |number| request(number).with_header("quorate-request", request_id(number));
        Self::until("expired", "sessions", identified)
    }

    fn idempotency_keys(request: impl Fn(u64) -> Request + 'static) -> Self {
        let keyed = move |number| request(number).with_header("idempotency-key", format!("key-{number}"));
        Self::until("too_many_idempotency_keys", "idempotency keys", keyed)
    }
}

/// The follower stops after `early_transactions` with expiring keys, when its state is nearly full.
fn server(options: &'static [&'static str], large_values: u64, early_transactions: u64) -> Kind {
    let large_value = move |number| Request::put(format!("/v1/kv/large/{}", number % large_values), 1 << 20);
    let sessions = |number| {
        let ids = Vec::from_iter((0..BATCH).map(|write| request_id(number * BATCH + write)));
        Request::post("/v1/batch", json!({"writes": small_puts(), "requests": ids}))
    };
    let small_batch = |_| Request::post("/v1/batch", json!({"writes": small_puts()}));
    let delete_prefix = |_| Request::post("/v1/delete-prefix", json!({"prefix": "expiring/"}));
    Kind {
        program: "quorate",
        options,
        create_groups: None,
        fills: vec![
            Fill::until("expired", "sessions", sessions),
            Fill::idempotency_keys(small_batch),
            Fill::new("large values", large_values, large_value),
            Fill::new("leases", 10_000, |_| new_lease()),
            Fill::new("expiring keys", early_transactions, expiring_keys),
        ],
        missed_fills: vec![Fill::new("small overwrites", 10, small_batch)],
        last_fills: vec![
            Fill::at_most("large overwrites", 300, large_value),
            Fill::until("no_space", "expiring keys", move |number| {
                expiring_keys(early_transactions + number)
            }),
        ],
        large_read: Request::new(Method::GET, "/v1/kv/large/0"),
        watch: Some(Request::new(Method::GET, "/v1/watch")),
        write: Request::put("/v1/kv/new?ttl_ms=60000", 100),
        deletion: Some(Request::new(Method::DELETE, "/v1/kv/small/0")),
        has_leases: true,
        remedy: Remedy::Delete(Fill::new("deletions", 30, delete_prefix)),
    }
}

pub(crate) fn new_lease() -> Request {
    Request::post("/v1/leases", json!({"ttl_ms": DAY_MS}))
}

fn small_puts() -> Vec<Value> {
    (0..BATCH)
        .map(|write| json!({"put": {"key": format!("small/{write}"), "value": {"text": "v"}}}))
        .collect()
}

fn expiring_keys(number: u64) -> Request {
    let key = |write| format!("expiring/{number:019}/{write:03}");
    let put = |write| json!({"put": {"key": key(write), "value": {"text": "v"}, "ttl_ms": DAY_MS}});
    Request::post("/v1/transaction", json!({"expect": [], "writes": Vec::from_iter((0..BATCH).map(put))}))
}

/// The first write of a new client.
fn request_id(client: u64) -> String {
    format!("{client:016x}-0-1-1")
}

/// The routes of `sharded-kv` take no idempotency keys or request ids, and its state takes no memory.
fn tables() -> Kind {
    let put = |key: u64| Request::put(format!("/kv/{key:05}"), 16_000);
    Kind {
        program: "sharded-kv",
        options: FREQUENT_SNAPSHOTS,
        create_groups: Some("group create 0 --copies 3".to_owned()),
        fills: vec![
            Fill::new("ranges", 5, |number| {
                Request::new(Method::PUT, format!("/range/{:05}", (number + 1) * 3000))
            }),
            Fill::new("more values than memory", 18_000, put),
        ],
        missed_fills: Vec::new(),
        // A leader keeps the entries for a stopped follower until they are larger than the state of their range.
        last_fills: vec![Fill::new("overwrites", 6000, move |number| put(number % 3000))],
        large_read: Request::new(Method::GET, "/kv/00000"),
        watch: None,
        write: put(1),
        deletion: Some(Request::new(Method::DELETE, "/kv/00002")),
        has_leases: false,
        remedy: Remedy::None,
    }
}

/// So that a stopped follower needs a snapshot, although its group gets few entries.
const FREQUENT_SNAPSHOTS: &[&str] = &["--snapshot-every=2000", "--snapshot-keep=10"];

fn notes() -> Kind {
    let command = |command| Request::post("/v1/command", command);
    let put = move |id: u64, bytes| command(json!({"Put": {"id": id, "text": "n".repeat(bytes)}}));
    let delete_from = move |id: u64| command(json!({"DeleteFrom": {"id": id}}));
    Kind {
        program: "notes",
        options: &["--snapshot-keep=10"],
        create_groups: None,
        fills: vec![
            Fill::new("large note", 1, move |_| put(0, 500_000)),
            Fill::sessions(move |_| put(1, 1)),
            Fill::idempotency_keys(move |_| put(1, 1)),
        ],
        missed_fills: vec![Fill::until("no_space", "notes", move |number| put(2 + number, 1000))],
        last_fills: Vec::new(),
        large_read: Request::post("/v1/query", json!(0)),
        watch: None,
        write: put(1, 1),
        deletion: Some(delete_from(ENDLESS)),
        has_leases: false,
        remedy: Remedy::Delete(Fill::new("deletions", 1, move |_| delete_from(0))),
    }
}

fn job_fleet() -> Kind {
    let queue = |number| format!("/v1/groups/{}", 1 + number % QUEUES);
    // Consecutive requests go to one group, so that they share their flushes.
    let cancel = move |number| cancel_nothing(&queue(number / 4000));
    let add = move |number| add_job(&queue(number / 10_000));
    Kind {
        program: "job-fleet",
        options: FREQUENT_SNAPSHOTS,
        create_groups: Some(format!("group create 1-{QUEUES} --copies 3")),
        fills: vec![
            // A request id must name an index that its group has reached.
            Fill::new("first jobs", QUEUES, move |number| add_job(&queue(number))),
            Fill::new("jobs", 20_000, add),
            Fill::sessions(cancel),
            Fill::idempotency_keys(cancel),
        ],
        missed_fills: vec![Fill::until("no_space", "jobs", move |number| add(20_000 + number))],
        last_fills: Vec::new(),
        large_read: Request::post("/v1/groups/1/query", Value::Null),
        watch: None,
        write: add_job("/v1/groups/1"),
        deletion: None,
        has_leases: false,
        remedy: Remedy::Run((2..=QUEUES).map(|id| format!("group remove {id}")).collect()),
    }
}

/// A job that no worker takes during the test.
fn add_job(queue: &str) -> Request {
    Request::post(
        format!("{queue}/command"),
        json!({"Add": {"text": "j".repeat(200), "after": DAY_MS / 1000}}),
    )
}

fn cancel_nothing(queue: &str) -> Request {
    Request::post(format!("{queue}/command"), json!({"Cancel": {"id": 0}}))
}
