//! The act `failover`: a healthy cluster answers writes and reads soon after its leader has crashed or frozen.

use std::time::Duration;

use crate::acts::{Act, Verb};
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
    /// the proxy between all members may be down.
    pub(crate) fn fail_over(&mut self, freezes: bool, outage_ms: u64) -> Result<bool, Trouble> {
        // Followers remember a late heartbeat for ten of the longest election timeouts.
        let memory = Duration::from_millis(if freezes { 20 * u64::from(self.election_ms()) } else { 0 });
        let Some(leader) = self.replaceable_leader(STABLE_AFTER + memory)? else { return Ok(false) };
        // A node that was never added also runs.
        let members = self.serving();
        let others = self
            .awake()
            .into_iter()
            .filter(|it| *it != leader && self.is_among(*it, &members) && !self.disk(*it).is_log_only);
        let (others, begun) = (Vec::from_iter(others), self.backend.now());
        if freezes {
            _ = self.machine(leader).halt()
        } else {
            self.kill(leader)
        }
        let probes = Vec::from_iter(others.iter().flat_map(|number| self.probe(*number)));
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
        let uid = self.disk(leader).uid.clone().unwrap_or_default();
        let can_elect =
            self.model.quorums(&self.newest).iter().all(|it| it.can_elect(&|other| *other != uid));
        Ok((can_elect && self.is_calm(&uid)).then_some(leader))
    }

    /// Sends a write and a read, and does not wait for them.
    fn probe(&mut self, number: u8) -> [Probe; 2] {
        let (address, token) = (self.machine(number).addresses[0], self.token_header(number));
        let key = format!("k{}", self.next());
        let (method, path, body) = self.put_request(&key);
        let write = Request::new(address, (method, &path, &body), &(token.clone() + JSON), REQUEST_MAX);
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
