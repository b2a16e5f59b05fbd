//! Selects the server for the next request.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_node::fleet::GroupId;
use tokio::time::Instant;

use super::failover::LeaderReports;
use super::request_ids::GROUPS_MAX;

/// Time for which a leader is not followed after its advertised address has failed. It may be unreachable from here, for example
/// through a tunnel.
const AVOIDED_FOR: Duration = Duration::from_secs(60);

/// Interval at which a long-lived client learns the members again.
const MEMBERS_INTERVAL: Duration = Duration::from_secs(4);

/// Maximum number of servers to remember.
pub(super) const SERVERS_MAX: usize = 64;

/// Known servers, and the one to use next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Route {
    servers: Vec<String>,
    /// Number of servers that the user has named. They come first, and stay.
    given: usize,
    current: usize,
    follows: bool,
    /// The server that has responded last.
    responding: Option<String>,
    /// When each server that the user has not named failed to respond, unless it has responded since.
    failed: Vec<(String, Instant)>,
    members_due: Option<Instant>,
    /// The server to try first for each group of a fleet. Otherwise all requests would go through the leader of the catalog.
    preferred: BTreeMap<GroupId, String>,
    pub(super) reports: LeaderReports,
}

impl Route {
    pub(super) fn new(servers: impl IntoIterator<Item = String>) -> Self {
        let mut route = Self {
            servers: Vec::new(),
            given: 0,
            current: 0,
            follows: true,
            responding: None,
            failed: Vec::new(),
            members_due: None,
            preferred: BTreeMap::new(),
            reports: LeaderReports::default(),
        };
        for server in servers {
            route.add(&server);
        }
        route.given = route.servers.len();
        route
    }

    /// Creates a route that always uses one server.
    pub(super) fn pinned(server: &str) -> Self {
        Self { follows: false, ..Self::new([server.to_owned()]) }
    }

    /// As [`pinned`](Self::pinned), for a server that the user has not chosen. If that belongs to another cluster, the route becomes empty.
    pub(super) fn pinned_to_member(server: &str) -> Self {
        Self { given: 0, ..Self::pinned(server) }
    }

    pub(super) fn is_pinned(&self) -> bool {
        !self.follows
    }

    pub(super) fn len(&self) -> usize {
        self.servers.len()
    }

    pub(super) fn contains(&self, server: &str) -> bool {
        self.servers.iter().any(|known| known == server)
    }

    /// Returns the server to use next; empty if none is known.
    pub(super) fn current(&self) -> String {
        self.servers.get(self.current).cloned().unwrap_or_default()
    }

    /// Returns the server for the next attempt of a request.
    pub(super) fn next(&self, group: Option<GroupId>, tried: &[String]) -> String {
        let preferred = group.and_then(|group| self.preferred.get(&group));
        preferred
            .filter(|server| self.servers.contains(server) && !tried.contains(server))
            .cloned()
            .unwrap_or_else(|| self.current())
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
        self.follows && !self.failed.iter().any(|(failed, at)| failed == server && at.elapsed() < AVOIDED_FOR)
    }

    /// Returns all servers, starting with the one to use next.
    pub(super) fn servers(&self) -> Vec<String> {
        let mut servers = self.servers.clone();
        servers.rotate_left(self.current.min(self.servers.len()));
        servers
    }

    pub(super) fn add(&mut self, server: &str) {
        if !server.is_empty() && self.servers.len() < SERVERS_MAX && !self.contains(server) {
            self.servers.push(server.to_owned());
        }
    }

    /// Uses the leader from now on.
    pub(super) fn follow(&mut self, leader: &str) {
        if self.may_follow(leader) {
            self.add(leader);
            if let Some(at) = self.servers.iter().position(|known| known == leader) {
                self.current = at;
            }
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
        let (given, current) = (self.given, self.current());
        let mut number = 0_usize;
        self.servers.retain(|known| {
            number = number.saturating_add(1);
            number <= given || is_kept(known)
        });
        self.current = self.servers.iter().position(|known| *known == current).unwrap_or(0);
    }

    /// Records that a server has responded.
    pub(super) fn note_response(&mut self, server: &str) {
        if self.responding.as_deref() != Some(server) {
            self.responding = Some(server.to_owned());
        }
        self.failed.retain(|(failed, _)| failed != server);
        self.reports.note_response(server);
    }

    /// Leaves a server that has not responded, for one that the request has not `tried`: the one that has responded last, or else
    /// the first of the user's. Returns whether there is another one.
    pub(super) fn leave_silent(&mut self, server: &str, tried: &[String]) -> bool {
        self.preferred.retain(|_, preferred| preferred != server);
        self.failed.retain(|(failed, at)| failed != server && at.elapsed() < AVOIDED_FOR);
        if self.servers.iter().skip(self.given).any(|learned| learned == server) {
            self.failed.push((server.to_owned(), Instant::now()));
        }
        let untried = self.responding.iter().chain(&self.servers).find(|next| !tried.contains(next));
        match self.servers.iter().position(|known| Some(known) == untried) {
            Some(next) if self.current() == server => {
                self.current = next;
                true
            }
            _ => self.leave(server),
        }
    }

    /// The number of the user's servers that a request has not `tried`.
    pub(super) fn untried(&self, tried: &[String]) -> usize {
        self.servers.iter().take(self.given).filter(|given| !tried.contains(given)).count()
    }

    /// Switches to the next server, unless another request already did. Returns whether there is another one.
    pub(super) fn leave(&mut self, server: &str) -> bool {
        if self.current() == server {
            self.current = self.current.saturating_add(1).checked_rem(self.servers.len()).unwrap_or(0);
        }
        self.current() != server
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(servers: &[&str]) -> Route {
        Route::new(servers.iter().map(|server| (*server).to_owned()))
    }

    #[test]
    fn the_leader_is_asked_once_it_is_known_and_left_when_it_fails() {
        let mut route = route(&["a", "b"]);
        route.follow("c");
        assert_eq!(route.servers(), ["c", "a", "b"]);
        assert!(route.leave("c"));
        assert_eq!(route.current(), "a");
        assert!(route.leave("c"), "another request has left it already");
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
        let mut route = route(&["off", "tunnel"]);
        route.note_response("tunnel");
        route.follow("leader");
        assert!(route.leave_silent("leader", &["leader".to_owned()]));
        route.follow("leader");
        assert_eq!(route.current(), "tunnel");
        tokio::time::advance(AVOIDED_FOR).await;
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
        assert!(!route.leave("a"));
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
