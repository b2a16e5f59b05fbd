//! Beyond loopback, a node serves clients only over HTTPS and with access tokens, unless the operator waives that.
//!
//! The options decide about HTTPS, and about the tokens of a new node. The data directory of a member does not tell whether its cluster
//! has tokens, because the member may lag, or may be repairing its state. So a member starts with a [locked](Server::lock) server, and
//! exits only once a leader has confirmed that there are none.

use std::net::SocketAddr;
use std::time::Duration;

use quorate_node::show::quoted;

use super::client_addr;
use crate::application::Hosted;
use crate::cli::exit::{Exit, Failure};
use crate::config::{Options, Settings};
use crate::http::Server;

/// Pause between two attempts to learn from a leader whether the cluster has tokens.
const PAUSE: Duration = Duration::from_millis(500);

const ADMIN_TOKEN: &str = "--admin-token admin.token";
const TOKEN_CHOICE: &str = "With the first token, all members refuse clients without one, so prepare those clients first. Until then, \
                            --without-tokens lets every client read and change all data";
const TOKEN_FILE: &str =
    "give all nodes the same file; if it does not exist, this node writes a new admin token to it";

/// Refuses the options of `serve` if they leave the clients at `local` unprotected. `name` is that of the program.
pub(super) fn check(
    name: &str,
    local: SocketAddr,
    options: &Options,
    settings: &Settings,
) -> Result<(), Failure> {
    let lacks_tokens = lacks_tokens(local, options, settings);
    if !lacks_https(local, options) {
        return if lacks_tokens { Err(no_token_file()) } else { Ok(()) };
    }

    let address = client_addr(settings, local);
    let host = address.rsplit_once(':').map_or("", |(host, _)| host).trim_matches(['[', ']']);
    // The id of a new node on a machine is random. The certificate of the machine covers it.
    let id = options.machine.unwrap_or(settings.id);
    let mut error = format!(
        "other machines can connect to {local}, and without HTTPS they could read data and access tokens in transit; set it up as \
         below, or give --without-https if a proxy provides it"
    );
    let mut flags = format!("--cert tls/node-{id}.pem --key tls/node-{id}.key");
    if lacks_tokens {
        error += &format!(". Clients also need access tokens: {TOKEN_FILE}. {TOKEN_CHOICE}");
        flags += &format!(" {ADMIN_TOKEN}");
    }

    let init = options.peer_cert.is_none().then(|| format!("{name} tls init    # once for the cluster"));
    let issue = format!("{name} tls issue {id} --host {}", quoted(host));
    let serve = format!("{name} serve ... {flags}");
    Err(exposed(error).with_details(init.into_iter().chain([issue, serve])))
}

/// As [`check`], for a program that owns the socket. Only that program knows whether it provides HTTPS.
pub(super) fn check_embedded(
    local: SocketAddr,
    options: &Options,
    settings: &Settings,
) -> Result<(), Failure> {
    if lacks_https(local, options) {
        return Err(exposed(format!(
            "other machines can connect to {local}, and an embedded service has no HTTPS of its own; let the server of this program or \
             a proxy provide it, and then give --without-https"
        )));
    }
    if lacks_tokens(local, options, settings) { Err(no_token_file()) } else { Ok(()) }
}

/// Waits until this member knows whether its cluster has tokens, and fails if it has none.
pub(super) async fn check_cluster(hosted: &dyn Hosted) -> Result<(), Failure> {
    let has_tokens = || !hosted.tokens()().is_empty();
    while !has_tokens() {
        let has_caught_up = hosted.node().read(|()| ()).await.is_ok();
        if has_caught_up && !has_tokens() {
            return Err(exposed(format!(
                "other machines can connect to this node, and its cluster has no access tokens; create the first one with `token create` \
                 on another member, or with {ADMIN_TOKEN}. {TOKEN_CHOICE}"
            )));
        }
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

/// Whether the server refuses clients while the cluster has no token.
pub(super) fn needs_tokens(server: &Server, options: &Options) -> bool {
    options.admin_token.is_some() || !(server.is_local() || options.without_tokens)
}

fn lacks_https(local: SocketAddr, options: &Options) -> bool {
    !local.ip().is_loopback() && options.cert.is_none() && !options.without_https
}

/// Whether a new node has no source of tokens. A log-only node holds none, and serves no data.
fn lacks_tokens(local: SocketAddr, options: &Options, settings: &Settings) -> bool {
    let is_waived = local.ip().is_loopback() || options.without_tokens || options.log_only;
    !is_waived && options.admin_token.is_none() && !settings.has_identity()
}

fn no_token_file() -> Failure {
    exposed(format!(
        "other machines can connect to this new node, so its clients need access tokens; add {ADMIN_TOKEN}, and {TOKEN_FILE}. \
         {TOKEN_CHOICE}"
    ))
}

fn exposed(error: String) -> Failure {
    Failure::new(Exit::Usage, "config", error)
}
