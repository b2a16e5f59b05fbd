//! Looks up names, and keeps their last good addresses. So a slow or dead name server delays no election.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use quorate::rt::nonpoison::Mutex;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::io::{alternate, connect_first};

/// Wait for the lookup of a name without known addresses. The lookup continues, and a later call gets its result.
const FIRST_LOOKUP_WAIT: Duration = Duration::from_secs(1);
/// Wait for the lookup of any other name. A healthy name server answers sooner, so a node that has moved is found at the first attempt.
const RENEWAL_WAIT: Duration = Duration::from_millis(25);
/// Number of names whose addresses are kept.
const NAMES_KEPT: usize = 4096;

/// A lookup that has begun. It must proceed while it is not polled.
pub type Lookup = BoxFuture<'static, Result<Vec<SocketAddr>, String>>;

/// Resolves each `host:port` again at each use, with one lookup at a time.
#[derive(Debug)]
pub struct Resolver {
    look_up: fn(String) -> Lookup,
    names: Mutex<BTreeMap<String, KnownName>>,
}

#[derive(Debug, Clone)]
struct KnownName {
    /// The last good result before `lookup`.
    addresses: Option<Vec<SocketAddr>>,
    lookup: Shared<Lookup>,
}

impl Resolver {
    /// A resolver with its own way to look up a name, such as that of a simulation.
    pub fn new(look_up: fn(String) -> Lookup) -> Self {
        Self { look_up, names: Mutex::default() }
    }

    /// The resolver of this process, which asks the operating system.
    pub fn system() -> &'static Self {
        static SYSTEM: std::sync::OnceLock<Resolver> = std::sync::OnceLock::new();
        SYSTEM.get_or_init(|| Self::new(look_up_on_thread))
    }

    /// The present addresses of `host:port`, or the last good ones if the lookup fails or is slow.
    ///
    /// # Errors
    /// If no lookup has succeeded yet: [`NotFound`](ErrorKind::NotFound), or [`WouldBlock`](ErrorKind::WouldBlock) after a second.
    pub async fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        if let Ok(address) = name.parse() {
            return Ok(vec![address]);
        }
        let KnownName { addresses, lookup } = self.renew(name);
        let wait = if addresses.is_some() { RENEWAL_WAIT } else { FIRST_LOOKUP_WAIT };
        let (kind, cause) = match (timeout(wait, lookup).await, addresses) {
            (Ok(Ok(addresses)), _) | (_, Some(addresses)) => return Ok(addresses),
            (Ok(Err(cause)), None) => (ErrorKind::NotFound, cause),
            (Err(_), None) => (ErrorKind::WouldBlock, "no answer yet; check the name servers".to_owned()),
        };
        Err(io::Error::new(kind, format!("lookup of the name: {cause}")))
    }

    /// Connects to the first address of `name` that answers.
    ///
    /// # Errors
    /// Those of [`resolve`](Self::resolve), or the last one of `connect`.
    pub async fn connect<T, F>(&self, name: &str, connect: impl Fn(SocketAddr) -> F) -> io::Result<T>
    where
        F: Future<Output = io::Result<T>>,
    {
        let addresses = self.resolve(name).await?;
        match addresses[..] {
            [only] => connect(only).await,
            _ => connect_first(alternate(addresses.into_iter()), connect).await,
        }
    }

    /// Begins a lookup, unless one is running.
    fn renew(&self, name: &str) -> KnownName {
        let mut names = self.names.lock();
        let addresses = match names.get(name).map(|known| (known, known.lookup.clone().now_or_never())) {
            Some((known, None)) => return known.clone(),
            Some((known, Some(result))) => result.ok().or_else(|| known.addresses.clone()),
            None => None,
        };
        if names.len() >= NAMES_KEPT {
            names.pop_first();
        }
        let known = KnownName { addresses, lookup: (self.look_up)(name.to_owned()).shared() };
        names.insert(name.to_owned(), known.clone());
        known
    }
}

/// A thread of Tokio's pool would keep its runtime from ending until the name server answers.
fn look_up_on_thread(name: String) -> Lookup {
    let (sender, result) = oneshot::channel();
    let look_up = move || drop(sender.send(name.to_socket_addrs().map(Vec::from_iter)));
    let spawned = std::thread::Builder::new().name("quorate-lookup".to_owned()).spawn(look_up).map(drop);
    Box::pin(async move {
        let found = result.await.unwrap_or_else(|error| Err(io::Error::other(error)));
        spawned.and(found).map_err(|error| error.to_string())
    })
}
