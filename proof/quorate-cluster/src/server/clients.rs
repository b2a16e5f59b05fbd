//! The acts of clients: writes, reads, conditional writes and watches.

use std::time::Duration;

use serde_json::{Value, json};

use crate::acts::Workload;
use crate::promise::{Promise, Trouble, broken, fail};
use crate::server::http::{Request, Response, Silence, events};
use crate::server::model::{ClusterId, Writes};
use crate::server::network::Pending;
use crate::server::store::{JSON, Wire, micros, wire};
use crate::server::world::{ANSWER_MAX, World};

/// Size of every third value. A state on disk keeps such values in files of their own.
const LARGE_BYTES: usize = 1500;

/// Size of the values that `load` writes.
const BULK_BYTES: usize = 512 * 1024;

/// Time for a node to write one of these.
const BULK_MAX: Duration = Duration::from_secs(5);

/// Maximum number of writes of a busy client.
const BUSY_WRITES_MAX: usize = 300;

/// Pause between two of them.
const BUSY_PAUSE: Duration = Duration::from_millis(20);

/// How long a busy client goes on after the act: a leader may step down later than it answers.
const BUSY_AFTER: Duration = Duration::from_millis(400);

/// An open watch of all keys.
pub(crate) struct Watch {
    stream: Pending<Vec<u8>>,
    cluster: ClusterId,
    after: u64,
}

/// The value of a key, which tells it from all others.
pub(crate) fn value_of(key: &str) -> String {
    let is_large = key.bytes().last().is_some_and(|digit| digit % 3 == 0) || !key.starts_with('k');
    format!("{key} ").repeat(if is_large { LARGE_BYTES / key.len() } else { 1 })
}

impl World {
    /// Writes a new key through this machine. Returns whether the write was acknowledged.
    pub(crate) fn write(&mut self, number: u8) -> Result<bool, Trouble> {
        self.write_without_token(number)?;
        let key = format!("k{}", self.next());
        let Some((cluster, answer)) = self.put(number, &key, "")? else { return Ok(false) };
        if !self.judge_write(&cluster, &key, &answer)? {
            return Ok(false);
        }
        for other in self.awake() {
            self.peek(other)?;
        }
        Ok(true)
    }

    /// Sends a write. Returns the cluster that answered, if that is known.
    fn put(
        &mut self,
        number: u8,
        key: &str,
        headers: &str,
    ) -> Result<Option<(ClusterId, Result<Response, Silence>)>, Trouble> {
        let Some((uid, cluster)) = self.identity(number)? else { return Ok(None) };
        let (headers, (method, path, body)) =
            (self.request_id(&cluster) + JSON + headers, self.put_request(key));
        let answer = self.send(number, (method, &path, &body), &headers, ANSWER_MAX);
        let is_same = self.identity(number)? == Some((uid, cluster.clone()));
        Ok(is_same.then_some((cluster, answer)))
    }

    pub(crate) fn put_request(&self, key: &str) -> Wire {
        self.put_value_request(key, value_of(key))
    }

    pub(crate) fn put_value_request(&self, key: &str, value: String) -> Wire {
        match self.terms.workload != Workload::Server {
            true => ("POST", self.route("command"), json!({"key": key, "text": value}).to_string()),
            false => ("PUT", format!("/v1/kv/{key}"), value),
        }
    }

    /// Reads the keys that begin with `k`, from `start` on. `option` may allow a stale read.
    pub(crate) fn read_page(&mut self, number: u8, start: &str, option: &str) -> Result<Response, Silence> {
        let (method, path, body, headers) = self.page_request(start, option);
        self.send(number, (method, &path, body), headers, ANSWER_MAX)
    }

    /// Method, path, body and headers of that read.
    pub(crate) fn page_request(
        &self,
        start: &str,
        option: &str,
    ) -> (&'static str, String, &'static str, &'static str) {
        match self.terms.workload != Workload::Server {
            true => ("POST", self.route(&format!("query?{option}")), r#""k""#, JSON),
            false => ("GET", format!("/v1/range?prefix=k&limit=1000&start={start}&{option}"), "", ""),
        }
    }

    /// The path of a route of the [notebook](super::notebook).
    fn route(&self, name: &str) -> String {
        format!("/{}/{name}", if self.terms.workload == Workload::ServiceFleet { "notes" } else { "v1" })
    }

    /// Tells the model the outcome of the write of a new key. Returns whether it was acknowledged.
    pub(crate) fn judge_write(
        &mut self,
        cluster: &str,
        key: &str,
        answer: &Result<Response, Silence>,
    ) -> Result<bool, Trouble> {
        match answer {
            Ok(Response { status: 200, body, .. }) => {
                let revision = body.get("revision").and_then(Value::as_u64).unwrap_or(0);
                self.model.acknowledged(cluster, key, revision)?;
                self.tally.add("acknowledged writes", 1);
                return Ok(true);
            }
            Ok(Response { body, .. })
                if body.get("outcome").and_then(Value::as_str) != Some("not_accepted") => {}
            Ok(_) | Err(Silence::Refused) => self.model.rejected(cluster, key),
            Err(Silence::Unanswered) => {}
        }
        Ok(false)
    }

    /// The header with the id of a new request. Its client knows only the first index of the cluster, so a member that
    /// forgets requests rejects it.
    fn request_id(&mut self, cluster: &str) -> String {
        let client = self.next();
        let first = self.first_indexes.get(cluster);
        first.map_or(String::new(), |first| format!("quorate-request: {client:016x}-0-1-{first}\r\n"))
    }

    /// Writes the oldest key again: on two conditions that are not met, and then on one that is.
    pub(crate) fn write_if(&mut self, number: u8) -> Result<bool, Trouble> {
        let Some((_, cluster)) = self.identity(number)? else { return Ok(false) };
        let oldest = self.model.writes(&cluster).into_iter().min_by_key(|(_, revision)| *revision);
        let Some((key, revision)) = oldest else { return Ok(false) };
        for (condition, is_met) in [
            ("if-none-match: *".to_owned(), false),
            (format!("if-match: \"{}\"", revision + 1), false),
            (format!("if-match: \"{revision}\", \"1\""), true),
        ] {
            let answer = self.put(number, &key, &format!("{condition}\r\n"))?;
            let answer = answer.and_then(|(by, answer)| answer.ok().filter(|_| by == cluster));
            match answer.map(|answer| (answer.status, answer.body)) {
                Some((412, _)) if !is_met => {}
                Some((200, body)) if is_met => {
                    let revision = body.get("revision").and_then(Value::as_u64).unwrap_or(0);
                    self.model.acknowledged(&cluster, &key, revision)?;
                }
                Some((status @ (200 | 412), _)) if !self.model.is_given_up(&cluster) => {
                    fail!(
                        Conditions,
                        "{key} has revision {revision}, and `{condition}` has the status {status}"
                    );
                }
                _ => {
                    if is_met {
                        self.model.forget(&cluster, &key);
                    }
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Writes this many megabytes in values that the model does not follow. They make the state large.
    pub(crate) fn load(&mut self, number: u8, megabytes: u8) -> bool {
        let mut rng = quorate_check::rng::SeededRng(self.next());
        // Random, so that no two parts of a snapshot are alike.
        let mut letters = || {
            (0..BULK_BYTES / 8).flat_map(|_| rng.next_u64().to_ne_bytes()).map(|byte| byte & 127).collect()
        };
        let count = ((usize::from(megabytes) << 20) / BULK_BYTES).div_ceil(self.load_divisor);
        (0..count).all(|_| {
            self.bulk += 1;
            let (path, value) =
                (format!("/v1/kv/b{}", self.bulk), String::from_utf8(letters()).unwrap_or_default());
            self.send(number, ("PUT", &path, &value), "", BULK_MAX).is_ok_and(|answer| answer.status == 200)
        })
    }

    /// Deletes every other value that `load` has written. So the files of a state on disk must be written again to free space.
    pub(crate) fn unload(&mut self, number: u8) -> bool {
        let delete = |key| format!(r#"{{"delete": {{"key": "b{key}"}}}}"#);
        let writes: Vec<String> = (1..=self.bulk).step_by(2).map(delete).collect();
        let body = format!(r#"{{"writes": [{}]}}"#, writes.join(","));
        !writes.is_empty() && self.post(number, "/v1/batch", &body)
    }

    /// Sends JSON. Returns whether the node answered with success.
    pub(crate) fn post(&mut self, number: u8, path: &str, body: &str) -> bool {
        let answer = self.send(number, ("POST", path, body), JSON, BULK_MAX);
        answer.is_ok_and(|answer| answer.status == 200)
    }

    /// Does something while a client writes through this machine. Also returns the longest time without an acknowledgement.
    pub(crate) fn while_writing<T>(
        &mut self,
        number: u8,
        act: impl FnOnce(&mut Self) -> Result<T, Trouble>,
    ) -> Result<(T, Duration), Trouble> {
        let Some((_, cluster)) = self.identity(number)? else { return Ok((act(self)?, Duration::ZERO)) };
        let keys: Vec<String> = (0..BUSY_WRITES_MAX).map(|_| format!("k{}", self.next())).collect();
        let (address, token) = (self.machine(number).addresses[0], self.token_header(number));
        let within = ANSWER_MAX * self.terms.slowness;
        // Every other write is a transaction, if the sequence has any. The client cannot react to responses.
        let (mut rng, mut others) = (self.rng(&cluster), Vec::new());
        for place in 0..BUSY_WRITES_MAX {
            let (value, is_other) = (self.next(), self.store.is_used && place % 2 == 1);
            others.push(is_other.then(|| self.ledger(&cluster).client.write(&mut rng, value)));
        }
        let request = |(key, other): (&String, &Option<_>)| {
            let (method, path, body) = other.as_ref().map_or_else(|| self.put_request(key), wire);
            Request::new(address, (method, &path, &body), &(token.clone() + JSON), within)
        };
        let requests = keys.iter().zip(&others).map(request).collect();
        let (earliest, client) = (self.note_time(), self.backend.network().repeat(requests, BUSY_PAUSE));
        let latest = self.note_time();
        self.backend.sleep(BUSY_PAUSE * 3);
        let done = act(self);
        self.backend.sleep(BUSY_AFTER);
        let (mut last, mut longest, mut began) = (Duration::ZERO, Duration::ZERO, earliest);
        for ((key, other), (answer, time)) in keys.iter().zip(others).zip(client()) {
            longest = longest.max(time - last);
            let times = (std::mem::replace(&mut began, earliest + micros(time)), latest + micros(time));
            let is_acknowledged = match other {
                Some(request) => self.record(&cluster, request, times, Response::of(answer))?.is_some(),
                None => self.judge_write(&cluster, key, &Response::of(answer))?,
            };
            if is_acknowledged {
                last = time;
            }
        }
        Ok((done?, longest))
    }

    /// Reads everything through this machine, linearizably. Returns whether it answered.
    pub(crate) fn read(&mut self, number: u8) -> Result<bool, Trouble> {
        let Some((uid, cluster)) = self.identity(number)? else { return Ok(false) };
        let Some(found) = self.range(number, "")? else { return Ok(false) };
        let Some(report) = self.report(number)? else { return Ok(false) };
        if report.uid != uid || report.cluster.as_ref() != Some(&cluster) {
            return Ok(false);
        }
        self.model.read(&cluster, &uid, &found)?;
        if self.store.is_used && self.read_store(number, &cluster)?.is_none() {
            return Ok(false);
        }
        self.note_caught_up(&report);
        Ok(true)
    }

    /// Notes what a node has, committed or not known to be.
    fn peek(&mut self, number: u8) -> Result<(), Trouble> {
        if !self.disk(number).is_log_only
            && let Some((uid, _)) = self.identity(number)?
            && let Some(found) = self.range(number, "stale=true")?
        {
            self.model.holds(&uid, &found);
        }
        Ok(())
    }

    /// Reads all keys, page by page, and checks their values.
    fn range(&mut self, number: u8, option: &str) -> Result<Option<Writes>, Trouble> {
        let (mut found, mut start) = (Writes::new(), String::new());
        loop {
            let Ok(Response { status: 200, body, .. }) = self.read_page(number, &start, option) else {
                return Ok(None);
            };
            for entry in body.get("entries").and_then(Value::as_array).into_iter().flatten() {
                let (key, revision) = pair_of(entry)?;
                found.insert(key, revision);
            }
            if let Some((uid, revision)) =
                self.disk(number).uid.clone().zip(body.get("revision").and_then(Value::as_u64))
            {
                self.model.has_reached(&uid, revision);
            }
            let Some(next) = body.get("next").and_then(Value::as_str) else { return Ok(Some(found)) };
            start = next.to_owned();
        }
    }

    /// A client watches on this machine from now on. It continues where its last watch of that cluster ended.
    pub(crate) fn watch(&mut self, number: u8) -> Result<bool, Trouble> {
        if self.store.is_used {
            self.follow(number)?;
        }
        let last = self.end_watch()?;
        let Some((_, cluster)) = self.identity(number)? else { return Ok(false) };
        let last = last.filter(|(of, _)| *of == cluster).map(|(_, revision)| revision);
        let Some(after) = last.or_else(|| self.first_indexes.get(&cluster).copied()) else {
            return Ok(false);
        };
        let (address, token) = (self.machine(number).addresses[0], self.token_header(number));
        let request =
            Request::stream(address, &format!("/v1/watch?prefix=k&after={after}"), &token, ANSWER_MAX);
        self.watch = self.backend.network().open(&request).map(|stream| Watch { stream, cluster, after });
        Ok(self.watch.is_some())
    }

    /// Ends the watch, and checks what it has got. Returns its cluster, and the revision up to which it claims to be complete.
    pub(crate) fn end_watch(&mut self) -> Result<Option<(ClusterId, u64)>, Trouble> {
        let Some(Watch { stream, cluster, after }) = self.watch.take() else { return Ok(None) };
        let events = events(&stream());
        let changes = events.iter().flat_map(|event| &event.change).map(pair_of);
        let changes = changes.collect::<Result<Vec<_>, _>>()?;
        let until = events.iter().rev().find_map(|event| event.id.as_ref()?.parse().ok()).unwrap_or(after);
        self.tally.add("changes that watches reported", changes.len() as u64);
        self.model.watched(&cluster, after..=until, &changes)?;
        Ok(Some((cluster, until)))
    }
}

/// The key and the revision in an entry of a range or in a change, whose value must be that of the key.
fn pair_of(entry: &Value) -> Result<(String, u64), Trouble> {
    let text = |path| entry.pointer(path).and_then(Value::as_str);
    match (text("/key"), entry.get("revision").and_then(Value::as_u64)) {
        (Some(key), Some(revision)) if text("/value/text") == Some(&value_of(key)) => {
            Ok((key.to_owned(), revision))
        }
        _ => broken(Promise::Kept, format!("no client has written this: {:.200}", entry.to_string())),
    }
}
