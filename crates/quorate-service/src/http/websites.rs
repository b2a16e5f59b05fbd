//! Rejects requests that a website makes through the browser of somebody who can reach this node.
//!
//! Such requests come from a trusted machine, but not from its user. Browsers tell where they come from. There are two kinds:
//!
//! - A page of another website sends a form to this node. The browser names that website as the origin.
//! - A website changes the address of its own name to that of this node (DNS rebinding). The browser then takes this node for the
//!   website, and lets the page read everything. Only the name in the request shows that it was not meant for this node.

use std::net::IpAddr;

use axum::http::{HeaderMap, Method, StatusCode, header};

use super::error::ApiError;

/// Tells requests of websites from others.
#[derive(Debug)]
pub(super) struct OriginGuard {
    /// The name that this node advertises, if only its own machine can connect. Nodes on a network often have names that
    /// they do not know.
    local_name: Option<String>,
}

impl OriginGuard {
    pub(super) fn new(client_addr: &str, is_local: bool) -> Self {
        Self { local_name: is_local.then(|| without_port(client_addr).to_owned()) }
    }

    /// Fails if the request comes from a page of another website.
    pub(super) fn check(&self, method: &Method, headers: &HeaderMap) -> Result<(), ApiError> {
        if changes(method) && is_of_another_origin(headers) {
            return Err(refused(
                "a page of another site must not change anything here; a proxy in between must keep the header Host",
            ));
        }
        let host = headers.get(header::HOST).and_then(|host| host.to_str().ok()).map(without_port);
        match (&self.local_name, host) {
            (Some(own), Some(name)) if name != own && !is_local_name(name) => Err(refused(format!(
                "this node serves its own machine only, and not {name:?}: use 127.0.0.1, or start the node with \
                 --advertise {}:PORT",
                quorate_node::show::quoted(name)
            ))),
            _ => Ok(()),
        }
    }
}

fn refused(error: impl ToString) -> ApiError {
    ApiError::new(StatusCode::FORBIDDEN, "foreign_site", error)
}

fn changes(method: &Method) -> bool {
    !matches!(*method, Method::GET | Method::HEAD | Method::OPTIONS)
}

/// Whether the page that sent the request came from another address. Programs other than browsers name no origin.
fn is_of_another_origin(headers: &HeaderMap) -> bool {
    let Some(origin) = headers.get(header::ORIGIN) else { return false };
    let parts = origin.to_str().ok().and_then(|origin| origin.split_once("://"));
    parts.map(|(_, host)| host.as_bytes()) != headers.get(header::HOST).map(|host| host.as_bytes())
}

fn without_port(address: &str) -> &str {
    match address.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => address,
    }
}

/// Whether no website can have this name: it is an address, or reserved for the machine itself.
fn is_local_name(name: &str) -> bool {
    let address = name.trim_start_matches('[').trim_end_matches(']');
    let last = name.rsplit('.').next().unwrap_or_default();
    address.parse::<IpAddr>().is_ok() || last.eq_ignore_ascii_case("localhost")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_of_this_machine_are_local() {
        for host in ["127.0.0.1:7400", "127.0.0.1", "[::1]:7400", "[::1]", "LOCALHOST:7400", "a.localhost"] {
            assert!(is_local_name(without_port(host)), "{host}");
        }
        for host in ["", "db.example:7400", "127.0.0.1.example", "localhost.example", "[::1].example:1"] {
            assert!(!is_local_name(without_port(host)), "{host}");
        }
    }
}
