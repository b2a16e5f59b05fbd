//! Validates addresses and limits their length, because members' addresses enter the log, and each later change of the members repeats
//! them.

use std::net::{Ipv6Addr, SocketAddr};

use crate::api::error::ConfigError;
use crate::util::secret::shown;
use crate::util::show::{is_active, message};

/// Maximum length of `host:port` in bytes: the longest name in DNS, and a port.
pub const ADDRESS_BYTES_MAX: usize = 260;

/// Maximum length of the address for clients of an application, in bytes.
pub(crate) const CLIENT_ADDRESS_BYTES_MAX: usize = 1024;

/// Checks that the option `name` is `host:port`.
///
/// # Errors
///
/// [`ConfigError::Address`].
pub fn check_address(name: &'static str, addr: &str) -> Result<(), ConfigError> {
    let is_valid = addr.len() <= ADDRESS_BYTES_MAX
        && addr.rsplit_once(':').is_some_and(|(host, port)| is_host(host) && port.parse::<u16>().is_ok());
    if is_valid { Ok(()) } else { Err(ConfigError::Address { name, addr: message(shown(addr)) }) }
}

/// Logs the address that a host name was bound to. `listens_for` is "members" or "clients".
///
/// Debian maps the name of a machine to 127.0.1.1. A node that listens on that name runs, but no other machine reaches it.
pub fn log_bound_address(listens_for: &str, name: &str, bound: SocketAddr) {
    if name.parse::<SocketAddr>().is_ok() {
        return;
    }
    if bound.ip().is_loopback() && !name.to_ascii_lowercase().starts_with("localhost:") {
        tracing::warn!(
            %name, %bound,
            "the name resolves to a loopback address, so only {listens_for} on this machine can connect; for other machines, listen \
             on an IP address, or correct the name in /etc/hosts"
        );
    } else {
        tracing::info!(%name, %bound, "listening for {listens_for}");
    }
}

/// Checks the address for clients. Only the application knows its form, which may be a URL.
///
/// It must have no control characters, line breaks or bidirectional overrides, because terminals show it.
pub(crate) fn check_client_address(addr: &str) -> Result<(), ConfigError> {
    let is_valid = addr.len() <= CLIENT_ADDRESS_BYTES_MAX && !addr.contains(is_active);
    if is_valid { Ok(()) } else { Err(ConfigError::ClientAddress { addr: message(shown(addr)) }) }
}

/// An IPv6 address needs brackets. Without them, its last group would be taken for the port.
fn is_host(host: &str) -> bool {
    match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(ip) => match ip.split_once('%') {
            Some((ip, interface)) => ip.parse::<Ipv6Addr>().is_ok() && is_name(interface),
            None => ip.parse::<Ipv6Addr>().is_ok(),
        },
        None => is_name(host),
    }
}

fn is_name(name: &str) -> bool {
    !name.is_empty() && name.chars().all(|character| character.is_alphanumeric() || "-._".contains(character))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_a_host_and_a_port_and_nothing_else() {
        let longest = format!("{}.:65535", "a".repeat(253));
        for addr in ["a:1", "db_1.example.com:7400", "10.0.0.1:0", "[::1]:1", "[fe80::1%2]:1", &longest] {
            assert_eq!(check_address("addr", addr), Ok(()));
        }
        let long = format!("{}:1", "a".repeat(1_000_000));
        for addr in ["a\u{1b}:1", "a;b:1", "$(a):1", "a:1/b", "[::1%\n]:1", &format!("a{longest}"), &long] {
            let error = check_address("addr", addr).unwrap_err().to_string();
            assert!(error.contains("at most 260 bytes") && error.len() < 500, "{error}");
        }
    }

    #[test]
    fn an_application_chooses_the_form_of_its_address() {
        for addr in ["", "https://example.com/api", "unix:/run/my app.sock"] {
            assert_eq!(check_client_address(addr), Ok(()));
        }
        for addr in ["a:1\nb:2", &"a".repeat(CLIENT_ADDRESS_BYTES_MAX + 1)] {
            assert!(check_client_address(addr).unwrap_err().to_string().contains("at most 1024 bytes"));
        }
    }
}
