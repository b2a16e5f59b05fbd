//! The HTTP interface, as scripts use it. `interface.txt` has what release 0.1.3 answered.
//!
//! It was written by this program, with the address of a new server of that release in `QUORATE_0_1_3`.

use crate::v0_1_2::interface::{compare, record};

const REQUESTS: &[(&str, &str, &str)] = &[
    ("POST /v1/admin/init", "", ""),
    ("POST /v1/leases", "", r#"{"ttl_ms":3600000}"#),
    ("PUT /v1/kv/a?lease=LEASE", "idempotency-key: one", "1"),
    ("PUT /v1/kv/a?lease=LEASE", "idempotency-key: one", "1"),
    ("PUT /v1/kv/a?lease=LEASE", "idempotency-key: one", "2"),
    ("GET /v1/kv/a", "", ""),
    ("GET /v1/range", "", ""),
    ("POST /v1/leases/LEASE/renew", "", ""),
    ("GET /v1/leases", "", ""),
    ("GET /v1/lease-usage", "", ""),
    ("POST /v1/admin/verify", "", "{}"),
    ("POST /v1/admin/refill", "", r#"{"id":7}"#),
    ("GET /v1/status", "", ""),
    ("GET /metrics", "", ""),
];

#[tokio::test(flavor = "multi_thread")]
async fn responses_keep_their_status_headers_and_fields() {
    match std::env::var("QUORATE_0_1_3") {
        Ok(server) => record(&server, REQUESTS, "v0_1_3").await,
        Err(_) => compare(REQUESTS, include_str!("interface.txt")).await,
    }
}
