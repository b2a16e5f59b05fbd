//! The act `failover`: a healthy cluster answers writes and reads, and continues its watches, soon after its leader has crashed or frozen.

use std::time::Duration;

use tokio::time::Instant;

use crate::acts::{Act, Verb, Workload};
use crate::promise::{Promise, Trouble, Violation};
use crate::server::elections::STABLE_AFTER;
use crate::server::http::{Request, Response};
use crate::server::network::{Answer, Pending};
use crate::server::store::JSON;
use crate::server::world::World;

/// Maximum time from the moment at which the loss can be noticed to the responses. It allows about 25 round trips, also to connect.
const FAILOVER_MAX: Duration = Duration::from_millis(150);

/// The part of it after all nodes know the new leader.
const FORWARD_MAX: Duration = Duration::from_millis(75);

/// The timeout of the requests.
const REQUEST_MAX: Duration = Duration::from_secs(3);

/// Pause between two looks at a node that knows no new leader.
const LOOK_PAUSE: Duration = Duration::from_millis(15);

/// A request in flight: its machine, the key if it writes, and its response with the time that it took.
type Probe = (u8, Option<String>, Pending<Vec<(Answer, Duration)>>);

impl World {
    /// Kills or halts the leader, sends a write and a read to each other member, and lets the former leader run again. From the same moment,
    /// the proxy between all members may be down. With `is_keyed`, the writes have idempotency keys, and so need a timestamp.
    pub(crate) fn fail_over(
        &mut self,
        freezes: bool,
        outage_ms: u64,
        is_keyed: bool,
    ) -> Result<bool, Trouble> {
        // Followers remember a late heartbeat for ten of the longest election timeouts.
        let memory = Duration::from_millis(if freezes { 20 * u64::from(self.election_ms()) } else { 0 });
        let Some(leader) = self.replaceable_leader(STABLE_AFTER + memory)? else { return Ok(false) };
        // A node that was never added also runs.
        let members = self.serving();
        let others = self
            .awake()
            .into_iter()
            .filter(|it| *it != leader && self.is_among(*it, &members) && !self.disk(*it).is_log_only);
        let others = Vec::from_iter(others);
        let is_keyed = is_keyed && self.use_first_key(leader)?;
        let keys = Vec::from_iter(others.iter().map(|number| (*number, format!("k{}", self.next()))));
        let watches = Vec::from_iter(
            keys.iter().filter_map(|(number, key)| Some((*number, self.watch_key(*number, key)?))),
        );
        let (begun, failed_at) =
            (self.backend.now(), self.backend.network().block_on(async { Instant::now() }));
        if freezes {
            _ = self.machine(leader).halt()
        } else {
            self.kill(leader)
        }
        let probes =
            Vec::from_iter(keys.into_iter().flat_map(|(number, key)| self.probe(number, key, is_keyed)));
        let timeout = Duration::from_millis(self.election_ms().into());
        let mut limit = FAILOVER_MAX + if freezes { timeout * 4 / 3 } else { Duration::ZERO };
        if outage_ms > 0 {
            self.inflict(Act::new(Verb::RestartProxies, &[outage_ms]))?;
            // The pre-votes are lost, so random timeouts decide.
            limit = REQUEST_MAX;
        }
        self.await_successor(&others, begun + REQUEST_MAX)?;
        let (limit, mut longest) = (limit.min(self.backend.now() - begun + FORWARD_MAX), Duration::ZERO);
        for (number, key, pending) in probes {
            let Some((answer, time)) = pending().pop() else { continue };
            let answer = Response::of(answer);
            if let Some(key) = &key {
                self.judge_write(&self.newest.clone(), key, &answer)?;
            }
            let (status, request) = (answer.map(|it| it.status), key.map_or("read", |_| "write"));
            if status != Ok(200) || time > limit {
                let what = format!(
                    "in a failover, machine {number} answers a {request} with {status:?} after {time:?}; the limit is {limit:?}"
                );
                self.elections.violation.get_or_insert(Violation(Promise::Prompt, what));
            }
            longest = longest.max(time);
        }
        for (number, pending) in watches {
            let time = pending().map(|arrival| arrival - failed_at);
            self.tally.add("watches during a failover", 1);
            if time.is_none_or(|time| time > limit) {
                let what = format!(
                    "in a failover, a watch on machine {number} takes {time:?}; the limit is {limit:?}"
                );
                self.elections.violation.get_or_insert(Violation(Promise::Prompt, what));
            }
        }
        if outage_ms == 0 {
            let name = if freezes { "failovers after a freeze" } else { "failovers after a crash" };
            self.tally.add(name, 1);
            self.tally.add(&format!("{name}: milliseconds in all"), longest.as_millis() as u64);
        }
        self.machine(leader).resume();
        self.start_as_usual(leader).map(|()| true)
    }

    /// Waits until earlier faults have no effect. Returns the leader, if all nodes are healthy and the others can elect another one.
    fn replaceable_leader(&mut self, wait: Duration) -> Result<Option<u8>, Trouble> {
        if !self.backend.is_virtual()
            || self.faults.borrow().is_slow()
            || self.machines.iter().any(|it| it.loses_power)
        {
            return Ok(None);
        }
        self.check()?;
        self.backend.sleep(wait);
        self.count_elections()?;
        let Some(leader) = self.lasting_leader() else { return Ok(None) };
        let uid = self.uid(leader);
        let can_elect =
            self.model.quorums(&self.newest).iter().all(|it| it.can_elect(&|other| *other != uid));
        Ok((can_elect && self.is_calm(&uid)).then_some(leader))
    }

    /// The first idempotency key starts the cluster's time, so it comes before the fault. Returns whether it was accepted.
    fn use_first_key(&mut self, number: u8) -> Result<bool, Trouble> {
        let key = format!("k{}", self.next());
        let request = self.probing_write(number, &key, true);
        let answer = self.backend.network().exchange(&request);
        self.judge_write(&self.newest.clone(), &key, &answer)?;
        Ok(answer.is_ok_and(|it| it.status == 200))
    }

    /// Only the key-value server has watches.
    fn watch_key(&mut self, number: u8, key: &str) -> Option<Pending<Option<Instant>>> {
        let (address, token) = (self.machine(number).addresses[0], self.token_header(number));
        let request = Request::stream(address, &format!("/v1/watch?prefix={key}"), &token, REQUEST_MAX);
        // A leader that purges its log after every second entry may send a snapshot instead. The watch must then end in time with `dropped`.
        let texts = [key].into_iter().chain(self.setup.snapshots_often.then_some("dropped"));
        let texts = texts.map(|text| format!("\"{text}\"")).collect();
        (self.terms.workload == Workload::Server).then(|| self.backend.network().await_text(&request, texts))
    }

    fn probing_write(&mut self, number: u8, key: &str, is_keyed: bool) -> Request {
        let keyed = if is_keyed { format!("idempotency-key: {key}\r\n") } else { String::new() };
        let (headers, (method, path, body)) =
            (self.token_header(number) + JSON + &keyed, self.put_request(key));
        Request::new(self.machine(number).addresses[0], (method, &path, &body), &headers, REQUEST_MAX)
    }

    /// Sends a write and a read, and does not wait for them.
    fn probe(&mut self, number: u8, key: String, is_keyed: bool) -> [Probe; 2] {
        let (address, token) = (self.machine(number).addresses[0], self.token_header(number));
        let write = self.probing_write(number, &key, is_keyed);
        let (method, path, body, headers) = self.page_request("", "");
        let read = Request::new(address, (method, &path, body), &(token + headers), REQUEST_MAX);
        [(Some(key), write), (None, read)]
            .map(|(key, request)| (number, key, self.backend.network().repeat(vec![request], Duration::ZERO)))
    }

    /// Waits until each of these machines knows that one of them leads.
    fn await_successor(&mut self, others: &[u8], deadline: Duration) -> Result<(), Trouble> {
        let ids = Vec::from_iter(others.iter().map(|number| Some(self.machine(*number).id)));
        for number in others {
            while self.report(*number)?.is_none_or(|it| !ids.contains(&it.number("/node/leader")))
                && self.backend.now() < deadline
            {
                self.backend.sleep(LOOK_PAUSE);
            }
        }
        Ok(())
    }
}
