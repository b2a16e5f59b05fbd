//! Listening for peers, with retries: the previous process may still hold the port, or the name may not resolve yet.

use std::io;
use std::time::Duration;

use tokio::time::Instant;

use crate::address::log_bound_address;
use crate::api::builder::Builder;
use crate::api::error::StartError;
use crate::network::security::Security;
use crate::util::backoff::Backoff;
use quorate_host::Listener;

/// Pauses between the attempts.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// Listens on the builder's address. Returns the listener, and the address to advertise.
///
/// Without TLS or `insecure_peers`, the address must be a loopback one, or any machine could pose as a member. This is checked on the
/// address that the system chose, because the given one may be a name.
pub(crate) async fn listen(options: &Builder, security: &Security) -> Result<(Listener, String), StartError> {
    let addr = &options.listen_addr;
    let deadline = Instant::now() + options.bind_timeout;
    let mut backoff = BACKOFF;
    let mut attempts: u32 = 0;
    let listener = loop {
        attempts = attempts.saturating_add(1);
        let error = match options.host.listen(addr).await {
            Ok(listener) => break listener,
            Err(error) => error,
        };
        let now = Instant::now();
        if error.kind() == io::ErrorKind::PermissionDenied || now >= deadline {
            return Err(StartError::Bind { addr: addr.clone(), attempts, cause: error.to_string() });
        }
        tracing::warn!(%addr, attempts, %error, "cannot listen yet; trying again");
        tokio::time::sleep(backoff.advance().min(deadline.saturating_duration_since(now))).await;
    };
    let bound = listener.address;
    if matches!(security, Security::Plain) && !options.insecure_peers && !bound.ip().is_loopback() {
        return Err(StartError::Insecure { addr: addr.clone() });
    }
    log_bound_address("members", addr, bound);
    if let Some(advertised) = &options.advertise_addr {
        return Ok((listener, advertised.clone()));
    }
    // The system may have chosen the port. Keep the host as given, because it may be a name.
    // `Builder::check_addresses` has rejected an address such as `0.0.0.0` without `advertise_addr`.
    let host = addr.rsplit_once(':').map_or(addr.as_str(), |(host, _)| host);
    Ok((listener, format!("{host}:{}", bound.port())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::World;
    use quorate_host::Host;

    fn builder(addr: &str) -> Builder {
        Builder::new(1, "data".into(), addr.to_owned())
    }

    #[test]
    fn a_port_that_is_freed_in_time_is_bound() {
        World::new(1).block_on(async {
            let before = Host::default().listen("127.0.0.1:7001").await.unwrap();
            let options = builder("127.0.0.1:7001").bind_timeout(Duration::from_secs(60));
            let listening = tokio::spawn(async move { listen(&options, &Security::Plain).await });
            World::pass(Duration::from_secs(5)).await;
            assert!(!listening.is_finished());
            drop(before);
            assert_eq!(listening.await.unwrap().unwrap().1, "127.0.0.1:7001");
        });
    }

    #[tokio::test(start_paused = true)]
    async fn a_port_that_stays_in_use_is_an_error_after_bounded_attempts() {
        let holder = Host::default().listen("127.0.0.1:0").await.unwrap();
        let addr = holder.address.to_string();
        let options = builder(&addr).bind_timeout(Duration::from_millis(60));
        let error = listen(&options, &Security::Plain).await.unwrap_err();
        let StartError::Bind { addr: refused, attempts, .. } = &error else { panic!("{error}") };
        assert!(*refused == addr && *attempts >= 2, "{error}");
    }

    #[test]
    fn a_name_that_does_not_resolve_is_retried_and_then_an_error() {
        let error = World::new(1).block_on(async {
            let options = builder("no-such-host.invalid:7001").bind_timeout(Duration::from_millis(60));
            listen(&options, &Security::Plain).await.unwrap_err()
        });
        assert!(matches!(&error, StartError::Bind { attempts, .. } if *attempts >= 2), "{error}");
    }

    #[tokio::test]
    async fn the_port_that_the_system_chose_is_advertised() {
        let plain = &Security::Plain;
        let (listener, advertised) = listen(&builder("localhost:0"), plain).await.unwrap();
        assert_eq!(advertised, format!("localhost:{}", listener.address.port()));
        let named = builder("127.0.0.1:0").advertise_addr("node1:7001");
        let (_, advertised) = listen(&named, plain).await.unwrap();
        assert_eq!(advertised, "node1:7001");
    }

    #[tokio::test]
    async fn without_tls_other_machines_cannot_connect_unless_allowed() {
        for addr in ["0.0.0.0:0", "[::]:0"] {
            let open = builder(addr).advertise_addr("node1:7001");
            let refused = listen(&open, &Security::Plain).await.unwrap_err();
            assert_eq!(refused, StartError::Insecure { addr: addr.to_owned() });
            assert!(listen(&open.insecure_peers(), &Security::Plain).await.is_ok());
        }
    }
}
