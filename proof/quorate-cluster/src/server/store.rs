//! Clients with transactions, deletions by prefix and leases. Their keys begin with `t/`, and [`quorate_check::revisions`] checks their
//! history.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

use quorate_check::revisions::{
    self, Client, Expiry, Fault, Operation, Pair, Request, Response, Transaction, Verdict,
};
use quorate_check::rng::SeededRng;
use serde_json::{Value, json};

use crate::promise::{Promise, Trouble, Violation, broken};
use crate::server::changes::Follower;
use crate::server::clients::value_of;
use crate::server::http::{self, Silence};
use crate::server::leases::WallClocks;
use crate::server::model::ClusterId;
use crate::server::world::{ANSWER_MAX, World};

pub(crate) const PREFIX: &str = "t/";

/// One second of cluster time. Histories count microseconds.
pub(crate) const SECOND: u64 = 1_000_000;

/// Lifetimes of the keys that transactions let expire.
const LIFETIMES: [u64; 3] = [SECOND, 2 * SECOND, 3600 * SECOND];

/// Number of requests of the act `transact`.
const REQUESTS: usize = 8;

pub(crate) const JSON: &str = "content-type: application/json\r\n";

/// What these clients know.
#[derive(Default)]
pub(crate) struct Store {
    /// Whether the sequence has such clients.
    pub(crate) is_used: bool,
    pub(crate) ledgers: BTreeMap<ClusterId, Ledger>,
    /// The ledger of the last backup.
    pub(crate) backup: Ledger,
    pub(crate) follower: Option<Follower>,
    pub(crate) wall_clocks: WallClocks,
    /// The last time that was noted.
    last_time: u64,
}

/// What they have done in one cluster, and in those that it continues.
#[derive(Clone)]
pub(crate) struct Ledger {
    pub(crate) history: Vec<Operation>,
    pub(crate) client: Client,
    /// Number of operations that were checked.
    checked: usize,
    /// Whether it continues a cluster for which nothing was promised.
    is_void: bool,
}

impl Default for Ledger {
    fn default() -> Self {
        Self { history: Vec::new(), client: Client::new(PREFIX, &LIFETIMES), checked: 0, is_void: false }
    }
}

/// The method, the path and the body of a request.
pub(crate) type Wire = (&'static str, String, String);

/// The time of histories.
pub(crate) fn micros(time: Duration) -> u64 {
    time.as_micros() as u64
}

impl World {
    pub(crate) fn ledger(&mut self, cluster: &str) -> &mut Ledger {
        self.store.ledgers.entry(cluster.to_owned()).or_default()
    }

    /// The present time. Virtual time may stand still between two requests, which would let them overlap.
    pub(crate) fn note_time(&mut self) -> u64 {
        self.store.last_time = micros(self.backend.now()).max(self.store.last_time + 1);
        self.store.last_time
    }

    /// The ledger for a cluster that continues this one: with all changes so far, or with those up to a revision and maybe more.
    pub(crate) fn copy_ledger(&mut self, cluster: &str, up_to: Option<u64>) -> Ledger {
        let mut copy = self.ledger(cluster).clone();
        if let Some(revision) = up_to {
            copy.history = revisions::up_to(&copy.history, revision);
        }
        Ledger { checked: 0, is_void: copy.is_void || self.model.is_given_up(cluster), ..copy }
    }

    /// Random numbers for a client. The id of a cluster depends on the seed of a simulation.
    pub(crate) fn rng(&mut self, cluster: &str) -> SeededRng {
        let mut hasher = DefaultHasher::new();
        (cluster, self.next()).hash(&mut hasher);
        SeededRng(hasher.finish())
    }

    /// Sends requests through this machine, as long as they have responses, and then looks at all members. `draw` gets the client,
    /// random numbers and a new value. Returns whether the first request had a response.
    pub(crate) fn send_drawn(
        &mut self,
        number: u8,
        count: usize,
        draw: impl Fn(&Client, &mut SeededRng, u64, usize) -> Option<Request>,
    ) -> Result<bool, Trouble> {
        let Some((_, cluster)) = self.identity(number)? else { return Ok(false) };
        let (mut rng, mut any) = (self.rng(&cluster), false);
        for step in 0..count {
            let value = self.next();
            let Some(request) = draw(&self.ledger(&cluster).client, &mut rng, value, step) else { break };
            if self.request(number, &cluster, request)?.is_none() {
                break;
            }
            any = true;
        }
        for other in self.awake().into_iter().filter(|_| any) {
            self.peek_store(other)?;
        }
        Ok(any)
    }

    /// Random transactions, reads and other requests.
    pub(crate) fn transact(&mut self, number: u8) -> Result<bool, Trouble> {
        self.send_drawn(number, REQUESTS, |client, rng, value, _| Some(client.draw(rng, value)))
    }

    /// Writes all keys, some of them with a lease if there is one, and deletes a prefix.
    pub(crate) fn delete_prefix(&mut self, number: u8) -> Result<bool, Trouble> {
        self.send_drawn(number, 2, |client, rng, value, step| match (step, client.leases.last()) {
            (0, Some((lease, _))) if rng.chance(1, 2) => Some(client.fill(value, Expiry::Lease(*lease))),
            (0, _) => Some(client.fill(value, Expiry::Never)),
            _ => Some(client.delete_prefix(rng)),
        })
    }

    /// Reads all of these keys, linearizably.
    pub(crate) fn read_store(&mut self, number: u8, cluster: &str) -> Result<Option<Response>, Trouble> {
        self.request(number, cluster, Request::Range(PREFIX.to_owned()))
    }

    /// Reads what a member has. That may be outdated, but must be a state that the cluster has had.
    fn peek_store(&mut self, number: u8) -> Result<(), Trouble> {
        let has_state = !self.disk(number).is_log_only;
        let Some((uid, cluster)) = self.identity(number)?.filter(|_| has_state) else { return Ok(()) };
        let answer = self.get(number, &format!("/v1/range?prefix={PREFIX}&stale=true"));
        let times = (0, self.note_time());
        if let Some(Response::Found { revision: Some(revision), .. }) =
            self.record(&cluster, Request::Range(PREFIX.to_owned()), times, answer)?
        {
            self.model.has_reached(&uid, revision);
        }
        Ok(())
    }

    /// Sends a request, and records it. Returns the response, unless the request was refused or its outcome is unknown.
    pub(crate) fn request(
        &mut self,
        number: u8,
        cluster: &str,
        request: Request,
    ) -> Result<Option<Response>, Trouble> {
        let ((method, path, body), began) = (wire(&request), self.note_time());
        let answer = self.send(number, (method, &path, &body), JSON, ANSWER_MAX);
        let times = (began, self.note_time());
        self.record(cluster, request, times, answer)
    }

    /// The second half of that.
    pub(crate) fn record(
        &mut self,
        cluster: &str,
        request: Request,
        (began, ended): (u64, u64),
        answer: Result<http::Response, Silence>,
    ) -> Result<Option<Response>, Trouble> {
        let Some(response) = response_of(&request, answer)? else { return Ok(None) };
        let event = match (&request, &response) {
            (Request::Transaction(_), Response::Changed { .. }) => "transactions with an effect",
            (Request::Transaction(_), Response::Mismatch) => "transactions with a mismatch",
            (Request::Transaction(_), Response::Unknown) => "transactions with an unknown outcome",
            (Request::DeletePrefix(_), Response::Changed { .. }) => "deletions of a prefix",
            (_, Response::NoLease) => "requests for a lease that had ended",
            _ => "",
        };
        self.tally.add(event, (!event.is_empty()).into());
        let (ledger, known) = (self.ledger(cluster), Some(response.clone()));
        let operation = Operation { began, ended, request, response };
        ledger.client.hear(&operation).map_err(|what| Violation(Promise::Linearizable, what))?;
        ledger.history.push(operation);
        Ok(known.filter(|response| *response != Response::Unknown))
    }

    /// Checks the histories that have grown. No request may be in progress.
    pub(crate) fn check_histories(&mut self) -> Result<(), Trouble> {
        let slack = self.slack();
        for cluster in Vec::from_iter(self.store.ledgers.keys().cloned()) {
            let (is_given_up, ledger) = (self.model.is_given_up(&cluster), self.ledger(&cluster));
            let has_grown =
                std::mem::replace(&mut ledger.checked, ledger.history.len()) != ledger.history.len();
            if has_grown && !ledger.is_void && !is_given_up {
                let history = ledger.history.clone();
                self.ledger(&cluster).is_void = !self.judge_history(&history, slack)?;
            }
        }
        Ok(())
    }

    /// Checks a history of transactions. Returns false if that is too hard.
    pub(crate) fn judge_history(&mut self, history: &[Operation], slack: u64) -> Result<bool, Trouble> {
        match revisions::check(history, slack) {
            Verdict::Linearizable => Ok(true),
            Verdict::Undecided => {
                self.tally.add("histories that were too hard to check", 1);
                Ok(false)
            }
            Verdict::Violation(Fault::Early, what) => {
                broken(Promise::Lasts, format!("a lease or a key has ended early\n{what}"))
            }
            Verdict::Violation(Fault::Watch, what) => broken(Promise::Watches, what),
            Verdict::Violation(Fault::Order, what) => broken(Promise::Linearizable, what),
        }
    }
}

/// The text of a value. Every third one is large.
fn text_of(value: u64) -> String {
    value_of(&format!("k{value}"))
}

/// The value and the revision in an entry of a response.
pub(crate) fn pair_of(entry: &Value) -> Result<(String, Pair), Trouble> {
    let text = |path| entry.pointer(path).and_then(Value::as_str);
    let value = text("/value/text").and_then(|text| text.strip_prefix('k')?.split(' ').next()?.parse().ok());
    match (text("/key"), value, entry.get("revision").and_then(Value::as_u64)) {
        (Some(key), Some(value), Some(revision)) if text("/value/text") == Some(&text_of(value)) => {
            Ok((key.to_owned(), Pair { value, revision }))
        }
        _ => broken(Promise::Kept, format!("no client has written this: {:.200}", entry.to_string())),
    }
}

pub(crate) fn wire(request: &Request) -> Wire {
    let post = |path: &str, body: Value| ("POST", path.to_owned(), body.to_string());
    match request {
        Request::Transaction(Transaction { expect, value, puts, deletes }) => {
            let (value, end) = (text_of(*value), |expiry: &Expiry| match *expiry {
                Expiry::Never => None,
                Expiry::Lease(lease) => Some(("lease", lease)),
                Expiry::After(lifetime) => Some(("ttl_ms", lifetime / 1000)),
            });
            if let ([], [(key, expiry)], []) = (&expect[..], &puts[..], &deletes[..]) {
                let query = end(expiry).map(|(name, number)| format!("?{name}={number}")).unwrap_or_default();
                return ("PUT", format!("/v1/kv/{key}{query}"), value);
            }
            let compare = |(key, pair): &(String, Option<Pair>)| match pair {
                None => json!({"key": key, "expect": "absent"}),
                Some(pair) if pair.value % 2 == 0 => {
                    json!({"key": key, "expect": {"revision": pair.revision}})
                }
                Some(pair) => json!({"key": key, "expect": {"value": {"text": text_of(pair.value)}}}),
            };
            let put = |(key, expiry): &(String, Expiry)| match end(expiry) {
                Some((name, number)) => json!({"put": {"key": key, "value": {"text": value}, name: number}}),
                None => json!({"put": {"key": key, "value": {"text": value}}}),
            };
            let deletes = deletes.iter().map(|key| json!({"delete": {"key": key}}));
            let writes: Vec<Value> = puts.iter().map(put).chain(deletes).collect();
            post(
                "/v1/transaction",
                json!({"expect": expect.iter().map(compare).collect::<Value>(), "writes": writes}),
            )
        }
        Request::DeletePrefix(prefix) => post("/v1/delete-prefix", json!({"prefix": prefix})),
        Request::Renew { lease, .. } => ("POST", format!("/v1/leases/{lease}/renew"), String::new()),
        Request::Revoke(lease) => ("DELETE", format!("/v1/leases/{lease}"), String::new()),
        Request::Read(keys) => post("/v1/read", json!({"keys": keys})),
        Request::Range(prefix) => ("GET", format!("/v1/range?prefix={prefix}"), String::new()),
        Request::Watch(after) => ("GET", format!("/v1/watch?prefix={PREFIX}&after={after}"), String::new()),
    }
}

/// `None` if the request has changed nothing, and says nothing.
fn response_of(
    request: &Request,
    answer: Result<http::Response, Silence>,
) -> Result<Option<Response>, Trouble> {
    let is_read = matches!(request, Request::Read(_) | Request::Range(_));
    let (status, body) = match answer {
        Ok(http::Response { status, body, .. }) => (status, body),
        Err(silence) => return Ok((silence == Silence::Unanswered && !is_read).then_some(Response::Unknown)),
    };
    let (text, number) =
        (|name| body.get(name).and_then(Value::as_str), |name| body.get(name).and_then(Value::as_u64));
    let list = |name| body.get(name).and_then(Value::as_array).into_iter().flatten();
    Ok(match (status, text("code")) {
        // The body was cut off.
        (200, _) if body.is_null() => (!is_read).then_some(Response::Unknown),
        (200, _) if is_read => {
            let has =
                |result: &Value, status: u64| result.get("status").and_then(Value::as_u64) == Some(status);
            if !list("results").all(|result| has(result, 200) || has(result, 404)) {
                return Ok(None);
            }
            let found =
                list("results").filter(|result| has(result, 200)).filter_map(|result| result.get("body"));
            let pairs = list("entries").chain(found).map(pair_of).collect::<Result<_, _>>()?;
            Some(Response::Found { revision: number("revision"), pairs })
        }
        (200, _) => Some(
            number("revision")
                .map_or(Response::Done, |revision| Response::Changed { revision, count: number("deleted") }),
        ),
        (_, Some("mismatch")) => Some(Response::Mismatch),
        (_, Some("no_lease")) => Some(Response::NoLease),
        _ => (!is_read && text("outcome") != Some("not_accepted")).then_some(Response::Unknown),
    })
}
