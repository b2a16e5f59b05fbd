//! Client addresses of embedded services: `host:port/prefix`.
//!
//! A member advertises its prefix as a part of its address. So clients and pages reach the leader under the leader's own prefix.

use quorate_node::secret::may_be_secret;

use crate::config::{AddressError, server_address};

/// As [`server_address`], with an optional prefix.
pub(crate) fn client_address(value: &str) -> Result<String, AddressError> {
    let value = value.trim().trim_end_matches('/');
    let (server, prefix) = split(value.strip_prefix("http://").unwrap_or(value));
    Ok(server_address(server)? + prefix)
}

/// Returns `host:port`. An invalid prefix stays, so that a check of the result fails.
pub(crate) fn without_prefix(address: &str) -> &str {
    split(address).0
}

/// Whether a path means the same to a router, a browser and a shell, and may be printed.
pub(crate) fn is_prefix(path: &str) -> bool {
    let is_segment = |segment: &str| {
        !["", ".", ".."].contains(&segment)
            && segment.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
            && !may_be_secret(segment)
    };
    path.strip_prefix('/').is_some_and(|path| path.split('/').all(is_segment))
}

fn split(address: &str) -> (&str, &str) {
    address
        .find('/')
        .map(|at| address.split_at(at))
        .filter(|(_, path)| is_prefix(path))
        .unwrap_or((address, ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_may_end_in_a_plain_path() {
        assert_eq!(client_address("http://[::1]:80/ops/raft-1/").as_deref(), Ok("[::1]:80/ops/raft-1"));
        let secret = format!("a:1/{}", crate::secret::Secret::random().reveal());
        for given in
            ["a/b", "/b", "a:1//b", "a:1/..", "a:1/b?c", "a:1/{b}", "a:1/b@c:2", "https://a:1/b", &secret]
        {
            assert_eq!(client_address(given), Err(AddressError), "{given}");
        }
    }
}
