//! The acts `cut-client` and `vanish-client`: the path between a client and a healthy node dies without a reset.

use std::time::Duration;

use crate::promise::{Trouble, fail};
use crate::server::MACHINES;
use crate::server::http::Request;
use crate::server::network::{Network, open};
use crate::server::world::{ANSWER_MAX, World};
use crate::simulation::{OPERATOR, address};

/// Number of writes of a client with a dead path.
const WRITES: usize = 8;

/// How many of them may be slow: one finds the dead path, and one may meet a handover.
const SLOW_WRITES_MAX: usize = 2;

const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);

/// Time until a node frees the watch of a vanished client: a minute after its next progress event.
const FREED_MAX: Duration = Duration::from_secs(66);

impl World {
    /// A client of the library has all addresses, and cannot reach the first one. It must not pay for that in each request.
    pub(crate) fn cut_client(&mut self, number: u8) -> Result<bool, Trouble> {
        let Network::Simulated(world) = self.backend.network() else { return Ok(false) };
        if !self.is_undisturbed(number)? {
            return Ok(false);
        }
        let serving = self.serving();
        let others = Vec::from_iter(
            self.awake().into_iter().filter(|it| *it != number && self.is_among(*it, &serving)),
        );
        if others.iter().all(|other| self.disk(*other).is_log_only) {
            return Ok(false);
        }
        let servers =
            Vec::from_iter([number].into_iter().chain(others).map(|it| self.machine(it).addresses[0]));
        let client = self.any_client(number, &servers, CLIENT_TIMEOUT)?;
        world.cut(OPERATOR, address(number));
        let times = [(); WRITES].map(|()| {
            let begun = world.elapsed();
            world.block_on(client.put("path")).then(|| world.elapsed() - begun)
        });
        world.mend(OPERATOR, address(number));
        let slow = times.iter().flatten().filter(|time| **time > self.election_max()).count();
        if slow > SLOW_WRITES_MAX || times.contains(&None) {
            fail!(Prompt, "a client cannot reach machine {number}, and its writes take {times:?}");
        }
        Ok(true)
    }

    /// A client opens a watch, and its machine loses power.
    pub(crate) fn vanish_client(&mut self, number: u8) -> Result<bool, Trouble> {
        let Network::Simulated(world) = self.backend.network() else { return Ok(false) };
        // The concurrent clients open watches too.
        if self.has_clients() || !self.is_undisturbed(number)? {
            return Ok(false);
        }
        let (server, token) = (self.machine(number).addresses[0], self.token_header(number));
        let request = Request::stream(server, "/v1/watch?prefix=k", &token, ANSWER_MAX);
        let machine = world.machine(address(MACHINES + 1));
        let stream = world.block_on(machine.start().run(async move { open(&request).await })).flatten();
        machine.fail_power();
        let deadline = self.backend.now() + FREED_MAX;
        let Some(watches) = self.watches(number).filter(|count| *count > 0 && stream.is_some()) else {
            return Ok(false);
        };
        while self.watches(number) >= Some(watches) {
            if self.backend.now() > deadline {
                fail!(Frees, "machine {number} keeps the watch of a client that vanished {FREED_MAX:?} ago");
            }
            self.backend.sleep(FREED_MAX / 8);
        }
        Ok(true)
    }

    fn watches(&mut self, number: u8) -> Option<u64> {
        let metrics = self.get(number, "/metrics").ok()?.text;
        metrics
            .lines()
            .find_map(|line| line.strip_prefix("quorate_limit_used{limit=\"watches\"} ")?.parse().ok())
    }

    /// Whether all nodes of this machine's cluster serve, and no fault is pending.
    fn is_undisturbed(&mut self, number: u8) -> Result<bool, Trouble> {
        self.check()?;
        let uid = self.uid(number);
        Ok(self.is_calm(&uid) && self.is_predictable() && !self.faults.borrow().is_slow())
    }
}
