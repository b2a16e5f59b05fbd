//! Ends the wait for a silent server, once a probe shows that it is lost.
//!
//! Silence alone proves nothing: the server may be slow, and a retry would add to its load. So a request that waits sends **probes**: it
//! asks another member for the leader. All clones of a client share the probes and their results.
//!
//! Leaders are compared by their advertised addresses. A server that the client knows by another name is never taken for a former leader.
//! A probe may go to the silent server under that name, and then costs its timeout.

use std::io::ErrorKind;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::Request;
use hyper::header::HeaderValue;
use quorate_node::NodeId;
use tokio::time::{Instant, sleep, sleep_until};

use super::http::{HttpResponse, NoResponse, SLOW_AFTER};
use super::{Call, CallKind, Client, backup, cluster_header, decode};
use crate::api::{CLUSTER_HEADER, LEADER_HEADER, LEADER_ID_HEADER, StatusReply};

/// Minimum and maximum pause between two probes. It is an eighth of the silence, or the maximum where silence is normal.
const PROBE_PAUSE_MIN: Duration = Duration::from_millis(100);
const PROBE_PAUSE_MAX: Duration = Duration::from_secs(1);

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Time after a replacement in which new requests to the former leader are abandoned too. They were queued behind earlier ones.
const QUEUED_MAX: Duration = Duration::from_secs(1);

/// The leader with which one member had contact.
#[derive(Debug, Clone, PartialEq, Eq)]
struct LeaderReport {
    address: String,
    cluster: Option<HeaderValue>,
    /// Term and node id.
    id: (u64, NodeId),
}

/// How a report compares with the earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReportOutcome {
    /// It names a former leader.
    Outdated,
    /// It names the known leader, or the first one of its cluster.
    Current,
    /// It names a successor of the known leader.
    Successor,
}

/// What the members have said about their leader.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct LeaderReports {
    /// The newest leader.
    leader: Option<LeaderReport>,
    /// The leader before it, unless that has responded since, and when the client learned of the change.
    replaced: Option<(String, Instant)>,
    /// The end of the last probe; its deadline if it still runs, or was dropped.
    probe_end: Option<Instant>,
    /// Number of probes that have found no leader, or a former one. It selects the member to ask.
    misses: usize,
}

impl LeaderReport {
    /// Reads the report of a follower.
    fn in_headers(response: &HttpResponse) -> Option<Self> {
        let address = response.header(LEADER_HEADER)?.to_owned();
        let (term, node) = response.header(LEADER_ID_HEADER)?.split_once('-')?;
        let id = (term.parse().ok()?, node.parse().ok()?);
        Some(Self { address, cluster: response.headers.get(CLUSTER_HEADER).cloned(), id })
    }

    /// Reads the report of a leader. One that has lost its quorum keeps its role, but names no leader.
    fn in_status(status: StatusReply) -> Option<Self> {
        let (cluster, node) = (cluster_header(&status), status.node);
        let id = (node.term, node.id);
        (node.leader == Some(node.id)).then_some(Self { address: node.client_addr, cluster, id })
    }
}

impl LeaderReports {
    /// Records a report, unless it is outdated.
    ///
    /// Responses overtake each other, and a deposed leader and its followers may not know of the election yet. Such a report would make
    /// the new leader look replaced: the client would abandon its requests there, and return to the deposed one.
    fn note_leader(&mut self, report: &LeaderReport) -> ReportOutcome {
        let Some(known) = self.leader.as_mut().filter(|known| known.cluster == report.cluster) else {
            (self.leader, self.replaced) = (Some(report.clone()), None);
            return ReportOutcome::Current;
        };
        if report.id < known.id {
            return ReportOutcome::Outdated;
        }
        let former = std::mem::replace(known, report.clone());
        if former.address == report.address || former.id == report.id {
            return ReportOutcome::Current;
        }
        self.replaced = Some((former.address, Instant::now()));
        ReportOutcome::Successor
    }

    /// Records the leader that a response names. Returns whether to follow it.
    pub(super) fn note_header(&mut self, response: &HttpResponse) -> bool {
        LeaderReport::in_headers(response)
            .is_some_and(|report| self.note_leader(&report) != ReportOutcome::Outdated)
    }

    /// Forgets the leader if another cluster has its address. Otherwise, probes would ignore a cluster that was restored there.
    pub(super) fn forget(&mut self, server: &str) {
        self.leader.take_if(|leader| leader.address == server);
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
        let call = backup::get("", CallKind::Read);
        self.http.send_unless(request, deadline, false, |since| self.until_lost(&call, server, since)).await
    }

    /// Completes if `server` was the leader, and another member leads now. Poll it beside a stream that was last `heard` at that time.
    ///
    /// All streams of a client and its clones together cause at most one request a second. Cancellation safe.
    pub async fn replaced(&self, server: &str, heard: Instant) {
        sleep_until(heard + SLOW_AFTER).await;
        let call = Call { is_long_poll: true, ..backup::get("", CallKind::Read) };
        Box::pin(self.until_lost(&call, server, heard)).await;
    }

    /// Probes until a silent server is lost, and returns the cause. A change may itself replace the leader, so it probes its own server.
    pub(super) async fn until_lost(&self, call: &Call<'_>, server: &str, silent_since: Instant) -> String {
        if self.route().is_pinned() {
            return std::future::pending().await;
        }
        loop {
            let pause = if call.is_long_poll { PROBE_PAUSE_MAX } else { silent_since.elapsed() / 8 };
            let pause = pause.clamp(PROBE_PAUSE_MIN, PROBE_PAUSE_MAX);
            if call.kind == CallKind::Change || call.once_until.is_some() {
                sleep(self.attempt_max.saturating_sub(SLOW_AFTER).max(PROBE_PAUSE_MIN)).await;
                // A server that stops refuses connections, but still completes its requests.
                if self.route().len() > 1
                    && let Err(failure) = self.ask(server, "/healthz", self.attempt_max).await
                    && failure.connect_error != Some(ErrorKind::ConnectionRefused)
                {
                    return format!("it did not respond, and its health check failed ({})", failure.cause);
                }
            } else if self.route().reports.is_replaced(server, silent_since) {
                return "it did not respond, and another node leads now".to_owned();
            } else if let Some(member) = self.begin_probe(server, pause) {
                self.end_probe(server, self.probe(&member).await);
            } else {
                // Shorter than the pause, because the probe of another request may bring the result.
                sleep(PROBE_PAUSE_MIN.max(pause / 4)).await;
            }
        }
    }

    async fn ask(&self, server: &str, path: &str, within: Duration) -> Result<HttpResponse, NoResponse> {
        let request =
            backup::get(path, CallKind::Read).request(None, server, within).map_err(NoResponse::unsent)?;
        self.http.send(request, Instant::now() + within, false).await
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

    /// Returns the leader with which this member has contact. The member responds without asking others.
    async fn probe(&self, member: &str) -> Option<LeaderReport> {
        let response = self.ask(member, "/v1/status", PROBE_TIMEOUT).await.ok()?;
        if response.is_from_other_cluster() {
            // Its cluster id stays even if the user has named it, so that the next request tries the other servers first.
            self.route().forget(member);
            return None;
        }
        let response = response.complete().await.ok().filter(|response| response.status.is_success())?;
        LeaderReport::in_headers(&response).or_else(|| LeaderReport::in_status(decode(&response).ok()?))
    }

    fn end_probe(&self, silent: &str, found: Option<LeaderReport>) {
        let mut route = self.route();
        route.reports.probe_end = Some(Instant::now());
        let used = [silent.to_owned(), route.current()];
        // An address that the user has named may belong to another cluster by now.
        let known = route.reports.leader.as_ref();
        let is_ours = |report: &LeaderReport| {
            known.map_or(used.contains(&report.address), |known| known.cluster == report.cluster)
        };
        let Some(report) = found.filter(is_ours) else { return };
        let outcome = route.reports.note_leader(&report);
        route.reports.misses =
            route.reports.misses.wrapping_sub(usize::from(outcome != ReportOutcome::Outdated));
        if outcome == ReportOutcome::Successor
            && used.iter().any(|server| route.reports.is_replaced(server, Instant::now()))
        {
            self.http.assign(&route, &report.address, report.cluster);
            route.follow(&report.address);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::ReportOutcome::{Current, Outdated, Successor};
    use super::*;

    fn report(address: &str, term: u64) -> LeaderReport {
        LeaderReport { address: address.to_owned(), cluster: None, id: (term, 1) }
    }

    fn foreign_report(address: &str, term: u64) -> LeaderReport {
        LeaderReport { cluster: Some(HeaderValue::from_static("another")), ..report(address, term) }
    }

    #[tokio::test(start_paused = true)]
    async fn a_probe_at_a_deposed_leader_does_not_move_the_client_back() {
        let client: Client = Client::new(["a", "b", "c"].map(str::to_owned), PROBE_TIMEOUT);
        client.end_probe("a", Some(report("a", 1)));
        client.end_probe("a", Some(report("b", 2)));
        sleep(2 * QUEUED_MAX).await;
        let asked = client.begin_probe("b", Duration::ZERO);
        client.end_probe("b", Some(report("a", 1)));
        assert_eq!(client.route().current(), "b");
        assert!(!client.route().reports.is_replaced("b", Instant::now()));
        assert_ne!(client.begin_probe("b", Duration::ZERO), asked);
    }

    #[tokio::test(start_paused = true)]
    async fn terms_order_the_reports_of_one_cluster() {
        let mut reports = LeaderReports::default();
        for (leader, term, outcome) in [
            ("a", 1, Current),
            ("b", 2, Successor),
            ("a", 3, Successor),
            ("a", 5, Current),
            ("c", 4, Outdated),
            ("new address of a", 5, Current),
        ] {
            assert_eq!(reports.note_leader(&report(leader, term)), outcome, "{leader} in term {term}");
        }
        assert_eq!(reports.note_leader(&foreign_report("b", 1)), Current);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_silent_former_leader_of_the_same_cluster_is_replaced() {
        let (mut reports, now) = (LeaderReports::default(), Instant::now());
        let outcomes = [("a", 1), ("a", 1), ("b", 2), ("a", 1)]
            .map(|(leader, term)| reports.note_leader(&report(leader, term)));
        assert_eq!(outcomes, [Current, Current, Successor, Outdated]);
        assert_eq!(["a", "b", "c"].map(|server| reports.is_replaced(server, now)), [true, false, false]);
        assert!(!reports.is_replaced("a", now + QUEUED_MAX));
        reports.note_response("a");
        assert!(!reports.is_replaced("a", now));
        assert_eq!(reports.note_leader(&foreign_report("c", 1)), Current);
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
        for (leader, term) in [("x", 1), ("y", 2)] {
            client.end_probe("a", Some(foreign_report(leader, term)));
        }
        assert_eq!(client.servers(), ["a", "b"]);
        // That of its own cluster does, also if a stream at a follower has probed.
        for (leader, term) in [("a", 1), ("c", 2)] {
            client.end_probe("b", Some(report(leader, term)));
        }
        assert_eq!(client.route().current(), "c");
    }
}
