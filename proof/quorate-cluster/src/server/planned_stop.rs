//! The act `planned-stop`: clients behind a load balancer lose no request while a member of a healthy cluster leaves.
//!
//! Each member has one client, which models a connection of the load balancer. A connection that is refused loses no request, because
//! the load balancer then tries another member. A request that was sent is never repeated.

use std::io;
use std::time::Duration;

use quorate_host::Duplex;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::acts::{Act, Workload};
use crate::promise::{Promise, Trouble, broken};
use crate::server::http::{GRACE, Request, Response};
use crate::server::network::{connect, exchange};
use crate::server::store::JSON;
use crate::server::world::{ANSWER_MAX, World};
use crate::simulation::events;

/// Maximum interval of the readiness checks in a removal or a replacement. The six seconds of the manual need the default request timeout.
/// The nodes here have three seconds, so the port of a leaving member closes after 1.4 s instead of seven.
const REMOVAL_CHECK_INTERVAL_MAX: Duration = Duration::from_millis(1200);

/// The timeout of the requests.
const REQUEST_MAX: Duration = Duration::from_secs(3);

/// Pause between two requests of a client. It is far below the second after which a node takes its clients for gone.
const REQUEST_PAUSE: Duration = Duration::from_millis(50);

/// Time for which the clients run before the stop, and after it.
const MARGIN: Duration = Duration::from_millis(500);

/// Sends requests to one member, while its last readiness check has passed.
struct BalancedClient {
    readiness_check: Request,
    check_interval: Duration,
    /// A write and a read, which take turns.
    requests: [Request; 2],
}

type Connection = BufReader<Box<dyn Duplex>>;

impl World {
    /// Restarts, removes or replaces the member of a machine under load.
    pub(crate) fn stop_as_planned(&mut self, act: Act) -> Result<bool, Trouble> {
        let [number, _] = act.machines();
        let is_signal = act.has("by=signal");
        if !self.backend.is_virtual() || !is_signal && self.terms.workload == Workload::ServiceFleet {
            return Ok(false);
        }
        self.heal()?;
        self.settle()?;
        self.check()?;
        if !self.can_spare(number) {
            return Ok(false);
        }

        let mut behind_balancer = self.awake();
        behind_balancer.retain(|member| !self.disk(*member).is_log_only);
        let mut successor = None;
        if act.has("by=replacement") {
            let Some(spare) = self.numbers().into_iter().find(|it| !self.machine(*it).runs()) else {
                return Ok(false);
            };
            let is_log_only = self.disk(number).is_log_only;
            self.machine(spare).wants_log_only = is_log_only;
            behind_balancer.extend((!is_log_only).then_some(spare));
            successor = Some(spare);
        }

        let mut check_interval = Duration::from_millis(act.numbers[2]);
        if !is_signal {
            check_interval = check_interval.min(REMOVAL_CHECK_INTERVAL_MAX);
        }
        let network = self.backend.network();
        let running = watch::Sender::new(());
        let mut clients = Vec::new();
        for member in behind_balancer {
            let client = self.balanced_client(member, check_interval);
            clients.push((member, network.spawn(client.run(running.subscribe()))));
        }

        self.backend.sleep(MARGIN);
        let has_left = match successor {
            Some(successor) => {
                let id = self.machine(number).id;
                let uid = self.uid(number);
                self.replace(id, Some(uid), successor)?
            }
            None if is_signal => {
                self.stop(number)?;
                self.start_as_usual(number)?;
                true
            }
            None => self.remove(number)?,
        };
        self.backend.sleep(MARGIN);
        drop(running);

        for (member, client) in clients {
            match network.block_on(client).map_err(io::Error::other)? {
                Ok(served) => self.tally.add("requests during planned stops", served),
                Err(what) => {
                    return broken(Promise::Graceful, format!("in `{act}`, machine {member} {what}"));
                }
            }
        }
        Ok(has_left)
    }

    /// Whether all members are healthy, and the others can elect a leader that serves clients.
    fn can_spare(&mut self, number: u8) -> bool {
        let uid = self.uid(number);
        let quorums = self.model.quorums(&self.newest);
        let can_elect = quorums.iter().all(|quorum| quorum.can_elect(&|other| *other != uid));
        let serving = self.serving();
        let has_other_state = self
            .awake()
            .into_iter()
            .any(|other| other != number && self.is_among(other, &serving) && !self.disk(other).is_log_only);
        self.is_calm(&uid) && can_elect && has_other_state && self.haste.is_none() && !self.is_at_once()
    }

    fn balanced_client(&mut self, number: u8, check_interval: Duration) -> BalancedClient {
        let address = self.machine(number).addresses[0];
        let token = self.token_header(number);

        // The model follows only the keys that begin with `k`.
        let (method, path, body) = self.put_value_request(&format!("planned-{number}"), "p".to_owned());
        let write = Request::new(address, (method, &path, &body), &(token.clone() + JSON), REQUEST_MAX);
        let (method, path, body, headers) = self.page_request("", "");
        let read = Request::new(address, (method, &path, body), &(token + headers), REQUEST_MAX);

        BalancedClient {
            readiness_check: Request::new(address, ("GET", "/readyz", ""), "", ANSWER_MAX),
            check_interval,
            requests: [write.keep_alive(), read.keep_alive()],
        }
    }
}

impl BalancedClient {
    /// Runs until the sender of `running` is dropped. Returns the number of requests, or describes the first one that failed.
    async fn run(self, running: watch::Receiver<()>) -> Result<u64, String> {
        let mut connection = None;
        let mut is_ready = false;
        let mut next_check = Instant::now();
        let mut served = 0;
        for request in self.requests.iter().cycle().take_while(|_| running.has_changed().is_ok()) {
            if Instant::now() >= next_check {
                next_check += self.check_interval;
                is_ready =
                    Response::of(exchange(&self.readiness_check).await).is_ok_and(|it| it.status == 200);
            }

            if !is_ready {
                connection = None;
            } else if connection.is_none() {
                connection = connect(request).await.ok().map(BufReader::new);
            }

            // The client does not look whether the node has closed the connection during the pause. A close that no response has
            // announced could as well have crossed the request.
            if let Some(open) = connection.take() {
                let line = request.text.lines().next().unwrap_or_default();
                connection = send(open, request).await.map_err(|error| format!("fails `{line}`: {error}"))?;
                served += 1;
            }
            sleep(REQUEST_PAUSE).await;
        }
        Ok(served)
    }
}

/// Sends a request that must succeed. Returns the connection, unless the response closes it.
async fn send(mut connection: Connection, request: &Request) -> io::Result<Option<Connection>> {
    connection.write_all(request.text.as_bytes()).await?;
    let response = timeout(request.within + GRACE, read_response(&mut connection)).await??;
    events::hash(&response);
    if !response.starts_with("HTTP/1.1 200") {
        return Err(io::Error::other(response));
    }
    Ok((!response.contains("\r\nconnection: close\r\n")).then_some(connection))
}

async fn read_response(connection: &mut Connection) -> io::Result<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if connection.read_line(&mut head).await? == 0 {
            return Err(io::Error::other("the connection ends without a response"));
        }
    }

    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let length = length.ok_or_else(|| io::Error::other(format!("the response has no length: {head}")))?;
    let mut body = vec![0; length];
    connection.read_exact(&mut body).await?;
    Ok(head + &String::from_utf8_lossy(&body))
}
