//! Ends the wait for a leader that has fallen silent, once the cluster has replaced it.
//!
//! Silence alone proves nothing: the server may be slow, and a retry would add to its load. So a request that waits sends **probes**: it
//! asks another member for the leader. All clones of a client share the probes and their results.
//!
//! Leaders are compared by their advertised addresses. A server that the client knows by another name is never taken for a former leader.
//! A probe may go to the silent server under that name, and then costs its timeout.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::HeaderValue;
use hyper::{Request, StatusCode};
use quorate_node::Role;
use tokio::time::{Instant, sleep, sleep_until};

use super::http::{HttpResponse, NoResponse, SLOW_AFTER};
use super::{CallKind, Client, backup, decode};
use crate::api::{CLUSTER_HEADER, LEADER_HEADER, StatusReply};

/// Minimum and maximum pause between two probes. It is an eighth of the silence, or the maximum where silence is normal.
const PROBE_PAUSE_MIN: Duration = Duration::from_millis(100);
const PROBE_PAUSE_MAX: Duration = Duration::from_secs(1);

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Time after a replacement in which new requests to the former leader are abandoned too. They were queued behind earlier ones.
const QUEUED_MAX: Duration = Duration::from_secs(1);

/// What the members have said about their leader.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct LeaderReports {
    /// The address of the last leader, and its cluster.
    leader: Option<(String, Option<HeaderValue>)>,
    /// The leader before it, unless that has responded since, and when the client learned of the change.
    replaced: Option<(String, Instant)>,
    /// The end of the last probe; its deadline if it still runs, or was dropped.
    probe_end: Option<Instant>,
    /// Number of probes that have found no leader. It selects the member to ask.
    misses: usize,
}

impl LeaderReports {
    /// Records a report. Returns whether this leader has replaced the known one.
    pub(super) fn note_leader(&mut self, leader: &str, cluster: Option<&HeaderValue>) -> bool {
        if self.leader.as_ref().is_some_and(|(known, of)| known == leader && of.as_ref() == cluster) {
            return false;
        }
        // Reports have no order. A late one must not make the new leader look replaced.
        if self.is_replaced(leader, Instant::now()) {
            return false;
        }
        let former = self.leader.replace((leader.to_owned(), cluster.cloned()));
        self.replaced =
            former.filter(|(_, of)| of.as_ref() == cluster).map(|(former, _)| (former, Instant::now()));
        self.replaced.is_some()
    }

    pub(super) fn note_response(&mut self, server: &str) {
        self.replaced.take_if(|(former, _)| former == server);
    }

    fn is_replaced(&self, server: &str, silent_since: Instant) -> bool {
        self.replaced.as_ref().is_some_and(|(former, at)| former == server && silent_since < *at + QUEUED_MAX)
    }
}

impl<S> Client<S> {
    /// As [`Http::send`](super::Http::send), but gives up if `server` was the leader, is silent, and another member leads now.
    pub async fn send_unless_replaced(
        &self,
        server: &str,
        request: Request<Full<Bytes>>,
        deadline: Instant,
    ) -> Result<HttpResponse, NoResponse> {
        self.http
            .send_unless(request, deadline, false, |since| self.until_replaced(server, since, false))
            .await
    }

    /// Completes if `server` was the leader, and another member leads now. Poll it beside a stream that was last `heard` at that time.
    ///
    /// All streams of a client and its clones together cause at most one request a second. Cancellation safe.
    pub async fn replaced(&self, server: &str, heard: Instant) {
        sleep_until(heard + SLOW_AFTER).await;
        Box::pin(self.until_replaced(server, heard, true)).await;
    }

    /// `may_idle`: the server is also silent if it has no events.
    pub(super) async fn until_replaced(&self, server: &str, silent_since: Instant, may_idle: bool) {
        if self.route().is_pinned() {
            return std::future::pending().await;
        }
        while !self.route().reports.is_replaced(server, silent_since) {
            let pause = if may_idle { PROBE_PAUSE_MAX } else { silent_since.elapsed() / 8 };
            let pause = pause.clamp(PROBE_PAUSE_MIN, PROBE_PAUSE_MAX);
            match self.begin_probe(server, pause) {
                Some(member) => self.end_probe(server, self.probe(&member).await),
                // Shorter than the pause, because the probe of another request may bring the result.
                None => sleep(PROBE_PAUSE_MIN.max(pause / 4)).await,
            }
        }
    }

    /// Returns the member to ask, if a probe is due.
    fn begin_probe(&self, silent: &str, pause: Duration) -> Option<String> {
        let (now, mut route) = (Instant::now(), self.route());
        if route.reports.probe_end.is_some_and(|end| now < end + pause) {
            return None;
        }
        let mut others = route.servers();
        others.retain(|other| other != silent);
        let member = others.get(route.reports.misses.checked_rem(others.len())?).cloned();
        route.reports.probe_end = Some(now + PROBE_TIMEOUT);
        // In advance, because the probe may be dropped while it waits for a silent member.
        route.reports.misses = route.reports.misses.wrapping_add(1);
        member
    }

    /// Returns the leader with which this member has contact, and its cluster. The member responds without asking others.
    async fn probe(&self, member: &str) -> Option<(String, Option<HeaderValue>)> {
        let request = backup::get("/v1/status", CallKind::Read).request(None, member, PROBE_TIMEOUT).ok()?;
        let response = self.http.send(request, Instant::now() + PROBE_TIMEOUT, false).await.ok()?;
        if response.status == StatusCode::MISDIRECTED_REQUEST {
            self.route().forget(member);
        }
        let response = response.complete().await.ok().filter(|response| response.status.is_success())?;
        if let Some(leader) = response.header(LEADER_HEADER) {
            return Some((leader.to_owned(), response.headers.get(CLUSTER_HEADER).cloned()));
        }
        let node = decode::<StatusReply>(&response).ok()?.node;
        let cluster = HeaderValue::try_from(node.cluster_id?.to_string()).ok();
        (node.role == Role::Leader).then_some((node.client_addr, cluster))
    }

    fn end_probe(&self, silent: &str, found: Option<(String, Option<HeaderValue>)>) {
        let mut route = self.route();
        route.reports.probe_end = Some(Instant::now());
        let used = [silent.to_owned(), route.current()];
        // An address that the user has named may belong to another cluster by now.
        let found = found.filter(|(leader, cluster)| {
            route.reports.leader.as_ref().map_or(used.contains(leader), |(_, of)| of == cluster)
        });
        route.reports.misses = route.reports.misses.wrapping_sub(usize::from(found.is_some()));
        if let Some((leader, cluster)) = found
            && route.reports.note_leader(&leader, cluster.as_ref())
            && used.iter().any(|server| route.reports.is_replaced(server, Instant::now()))
        {
            self.http.assign(&leader, cluster);
            route.follow(&leader);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_silent_former_leader_of_the_same_cluster_is_replaced() {
        let (mut reports, now) = (LeaderReports::default(), Instant::now());
        assert!(!reports.note_leader("a", None) && !reports.note_leader("a", None));
        assert!(reports.note_leader("b", None));
        assert!(!reports.note_leader("a", None), "a late report");
        assert_eq!(["a", "b", "c"].map(|server| reports.is_replaced(server, now)), [true, false, false]);
        assert!(!reports.is_replaced("a", now + QUEUED_MAX));
        reports.note_response("a");
        assert!(!reports.is_replaced("a", now));
        assert!(!reports.note_leader("c", Some(&HeaderValue::from_static("another"))));
    }

    #[tokio::test(start_paused = true)]
    async fn clones_share_one_probe_and_pass_over_a_member_without_a_leader() {
        let client: Client = Client::new(["a", "b", "c"].map(str::to_owned), PROBE_TIMEOUT);
        let begin = || client.clone().begin_probe("a", PROBE_PAUSE_MIN);
        assert_eq!(begin().as_deref(), Some("b"));
        sleep(PROBE_TIMEOUT).await;
        assert_eq!(begin(), None);
        client.end_probe("a", None);
        assert_eq!(begin(), None);
        sleep(PROBE_PAUSE_MIN).await;
        assert_eq!(begin().as_deref(), Some("c"));
    }

    #[tokio::test(start_paused = true)]
    async fn an_election_in_another_cluster_does_not_move_the_client() {
        let client: Client = Client::new(["a", "b"].map(str::to_owned), PROBE_TIMEOUT);
        for leader in ["x", "y"] {
            client.end_probe("a", Some((leader.to_owned(), Some(HeaderValue::from_static("another")))));
        }
        assert_eq!(client.servers(), ["a", "b"]);
        // That of its own cluster does, also if a stream at a follower has probed.
        for leader in ["a", "c"] {
            client.end_probe("b", Some((leader.to_owned(), None)));
        }
        assert_eq!(client.route().current(), "c");
    }
}
