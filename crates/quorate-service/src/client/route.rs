//! Selects the server for the next request.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_node::fleet::GroupId;
use tokio::time::Instant;

use super::failover::LeaderReports;
use super::request_ids::GROUPS_MAX;

/// A server that has not responded is not followed for this many times the duration of the attempt. A healthy leader may be unreachable
/// from here, while the followers forward requests. A server that restarts refuses at once, and so is followed again soon.
pub(super) const PENALTY_FACTOR: u32 = 10;

/// Interval at which a long-lived client learns the members again.
const MEMBERS_INTERVAL: Duration = Duration::from_secs(4);

/// Maximum number of servers to remember.
pub(super) const SERVERS_MAX: usize = 64;

/// Known servers, and the one to use next.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Route {
    /// Those that the user has named come first.
    servers: Vec<KnownServer>,
    current: String,
    follows: bool,
    members_due: Option<Instant>,
    /// The server to try first for each group of a fleet. Otherwise all requests would go through the leader of the catalog.
    preferred: BTreeMap<GroupId, String>,
    pub(super) reports: LeaderReports,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct KnownServer {
    address: String,
    /// Whether the user has named it. It is then never forgotten.
    is_given: bool,
    /// The end of its last penalty, unless it has responded since.
    penalty_end: Option<Instant>,
}

impl Route {
    pub(super) fn new(servers: impl IntoIterator<Item = String>) -> Self {
        let mut route = Self { follows: true, ..Self::default() };
        servers.into_iter().for_each(|server| route.add(&server));
        route.servers.iter_mut().for_each(|server| server.is_given = true);
        route
    }

    /// Creates a route that always uses one server.
    pub(super) fn pinned(server: &str) -> Self {
        Self { follows: false, ..Self::new([server.to_owned()]) }
    }

    /// As [`pinned`](Self::pinned), for a server that the user has not chosen. If that belongs to another cluster, the route becomes empty.
    pub(super) fn pinned_to_member(server: &str) -> Self {
        let mut route = Self::default();
        route.add(server);
        route
    }

    pub(super) fn is_pinned(&self) -> bool {
        !self.follows
    }

    pub(super) fn len(&self) -> usize {
        self.servers.len()
    }

    pub(super) fn contains(&self, server: &str) -> bool {
        self.servers.iter().any(|known| known.address == server)
    }

    /// Returns the server to use next; empty if none is known.
    pub(super) fn current(&self) -> String {
        self.current.clone()
    }

    /// Returns the server for the next attempt of a request that has failed at the servers in `round`.
    pub(super) fn next(&mut self, group: Option<GroupId>, round: &[String]) -> String {
        let is_open = |server: &String| self.contains(server) && !round.contains(server);
        let preferred = group.and_then(|group| self.preferred.get(&group));
        if let Some(server) = preferred.filter(|server| is_open(server) && self.may_follow(server)) {
            return server.clone();
        }
        if !is_open(&self.current) {
            self.switch(round);
        }
        self.current()
    }

    /// Selects the first server without a penalty, or else that with the oldest one. Those in `last` come after all others.
    fn switch(&mut self, last: &[String]) {
        let best =
            self.servers.iter().min_by_key(|server| (last.contains(&server.address), server.penalty_end));
        self.current = best.map(|server| server.address.clone()).unwrap_or_default();
    }

    /// Sets or removes the first server for a group.
    pub(super) fn prefer(&mut self, group: GroupId, server: Option<&str>) {
        self.preferred.remove(&group);
        if let Some(server) = server.filter(|server| self.may_follow(server)) {
            if self.preferred.len() >= GROUPS_MAX {
                self.preferred.pop_first();
            }
            self.add(server);
            self.preferred.insert(group, server.to_owned());
        }
    }

    fn may_follow(&self, server: &str) -> bool {
        let has_penalty = |known: &KnownServer| known.penalty_end.is_some_and(|end| Instant::now() < end);
        self.follows && !self.servers.iter().any(|known| known.address == server && has_penalty(known))
    }

    /// Returns all servers, starting with the one to use next.
    pub(super) fn servers(&self) -> Vec<String> {
        let mut servers = Vec::from_iter(self.servers.iter().map(|server| server.address.clone()));
        servers
            .rotate_left(self.servers.iter().position(|server| server.address == self.current).unwrap_or(0));
        servers
    }

    pub(super) fn add(&mut self, server: &str) {
        if !server.is_empty() && self.servers.len() < SERVERS_MAX && !self.contains(server) {
            self.servers.push(KnownServer { address: server.to_owned(), is_given: false, penalty_end: None });
        }
        if self.current.is_empty() {
            self.switch(&[]);
        }
    }

    /// Uses the leader from now on.
    pub(super) fn follow(&mut self, leader: &str) {
        if self.may_follow(leader) {
            self.add(leader);
            leader.clone_into(&mut self.current);
        }
    }

    /// Forgets a server that belongs to another cluster, unless the user has named it.
    pub(super) fn forget(&mut self, server: &str) {
        self.retain(|known| known != server);
        self.reports.forget(server);
    }

    /// Replaces the learned servers by the present members. Each former member would cost a request one attempt.
    pub(super) fn set_members(&mut self, members: &[&str]) {
        if self.follows {
            self.retain(|known| members.contains(&known));
            members.iter().for_each(|member| self.add(member));
        }
    }

    /// Whether the caller should learn the members again. True for only one caller in each interval.
    pub(super) fn take_members_due(&mut self) -> bool {
        let next = Instant::now() + MEMBERS_INTERVAL;
        let due = self.members_due.get_or_insert(next);
        let is_due = self.follows && *due <= Instant::now();
        if is_due {
            *due = next;
        }
        is_due
    }

    fn retain(&mut self, is_kept: impl Fn(&str) -> bool) {
        self.servers.retain(|known| known.is_given || is_kept(&known.address));
        self.next(None, &[]);
    }

    /// Records that a server has responded.
    pub(super) fn note_response(&mut self, server: &str) {
        self.set_penalty(server, None);
        self.reports.note_response(server);
    }

    /// Gives a server a penalty, and leaves it, unless another request already did.
    pub(super) fn leave(&mut self, server: &str, penalty: Duration) {
        self.set_penalty(server, Some(Instant::now() + penalty));
        self.next(None, &[server.to_owned()]);
    }

    fn set_penalty(&mut self, server: &str, end: Option<Instant>) {
        self.servers
            .iter_mut()
            .filter(|known| known.address == server)
            .for_each(|known| known.penalty_end = end);
    }

    /// The number of the user's servers that are not in `round`.
    pub(super) fn untried(&self, round: &[String]) -> usize {
        self.servers.iter().filter(|known| known.is_given && !round.contains(&known.address)).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PENALTY: Duration = Duration::from_secs(30);

    fn route(servers: &[&str]) -> Route {
        Route::new(servers.iter().map(|server| (*server).to_owned()))
    }

    #[test]
    fn the_leader_is_asked_once_it_is_known_and_left_when_it_fails() {
        let mut route = route(&["a", "b"]);
        route.follow("c");
        assert_eq!(route.servers(), ["c", "a", "b"]);
        route.leave("c", PENALTY);
        assert_eq!(route.current(), "a");
        route.leave("c", PENALTY);
        assert_eq!(route.current(), "a");
    }

    #[test]
    fn a_server_of_another_cluster_is_forgotten_unless_the_user_named_it() {
        let mut route = route(&["a", "b"]);
        route.follow("c");
        route.forget("c");
        assert_eq!(route.servers(), ["a", "b"]);
        route.follow("b");
        route.forget("b");
        assert_eq!(route.servers(), ["b", "a"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_that_cannot_be_reached_is_not_followed_for_a_while() {
        let mut route = route(&["off", "leader", "tunnel"]);
        route.leave("off", PENALTY);
        route.leave("leader", PENALTY);
        route.follow("leader");
        assert_eq!(route.current(), "tunnel");
        tokio::time::advance(PENALTY).await;
        route.follow("leader");
        assert_eq!(route.current(), "leader");
    }

    #[test]
    fn former_members_are_forgotten_unless_the_user_named_them() {
        let mut route = route(&["a"]);
        route.set_members(&["a", "b", "c"]);
        route.follow("c");
        route.set_members(&["c", "d"]);
        assert_eq!(route.servers(), ["c", "d", "a"]);
    }

    #[test]
    fn a_pinned_route_stays() {
        let mut route = Route::pinned("a");
        route.follow("b");
        route.set_members(&["b"]);
        route.leave("a", PENALTY);
        assert_eq!(route.servers(), ["a"]);
    }

    #[test]
    fn no_server_is_known_twice_and_none_beyond_the_limit() {
        let mut route = route(&["a", "a", ""]);
        assert_eq!(route.len(), 1);
        for number in 0..2 * SERVERS_MAX {
            route.add(&number.to_string());
        }
        assert_eq!(route.len(), SERVERS_MAX);
        assert_eq!(Route::new([]).current(), "");
    }
}
