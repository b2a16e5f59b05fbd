//! Selects the server for the next request.

/// Maximum number of servers to remember.
const SERVERS_MAX: usize = 64;

/// Known servers, and the one to use next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    servers: Vec<String>,
    /// Number of servers that the user has named. They come first, and stay.
    given: usize,
    current: usize,
    follows: bool,
}

impl Route {
    pub fn new(servers: impl IntoIterator<Item = String>) -> Self {
        let mut route = Self { servers: Vec::new(), given: 0, current: 0, follows: true };
        for server in servers {
            route.add(&server);
        }
        route.given = route.servers.len();
        route
    }

    /// Creates a route that always uses one server.
    pub fn pinned(server: &str) -> Self {
        Self { servers: vec![server.to_owned()], given: 1, current: 0, follows: false }
    }

    #[expect(clippy::len_without_is_empty, reason = "only the number of servers is of use")]
    pub fn len(&self) -> usize {
        self.servers.len()
    }

    /// Returns the server to use next; empty if none is known.
    pub fn current(&self) -> String {
        self.servers.get(self.current).cloned().unwrap_or_default()
    }

    /// Returns all servers, starting with the one to use next.
    pub fn servers(&self) -> Vec<String> {
        let mut servers = self.servers.clone();
        servers.rotate_left(self.current.min(self.servers.len()));
        servers
    }

    pub fn add(&mut self, server: &str) {
        if !server.is_empty()
            && self.servers.len() < SERVERS_MAX
            && !self.servers.iter().any(|known| known == server)
        {
            self.servers.push(server.to_owned());
        }
    }

    /// Uses the leader from now on.
    pub fn follow(&mut self, leader: &str) {
        if self.follows {
            self.add(leader);
            if let Some(at) = self.servers.iter().position(|known| known == leader) {
                self.current = at;
            }
        }
    }

    /// Forgets a server that belongs to another cluster, unless the user has named it.
    pub fn forget(&mut self, server: &str) {
        let (given, current) = (self.given, self.current());
        let mut number = 0_usize;
        self.servers.retain(|known| {
            number = number.saturating_add(1);
            number <= given || known != server
        });
        self.current = self.servers.iter().position(|known| *known == current).unwrap_or(0);
    }

    /// Switches to the next server, unless another request already did. Returns whether there is another one.
    pub fn leave(&mut self, server: &str) -> bool {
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

    #[test]
    fn a_pinned_route_stays() {
        let mut route = Route::pinned("a");
        route.follow("b");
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
