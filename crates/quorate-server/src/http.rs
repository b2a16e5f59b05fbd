//! HTTP server of a node: key-value API, admin API, metrics and health checks, all usable with `curl`, and a page for
//! browsers.
//!
//! The routes for keys are here. [`quorate_service`] has the others, and what a request passes before its handler.

mod app;
mod authorize;
mod batch;
mod conditions;
mod error;
mod events;
mod kv;
mod leases;
mod query;
mod routes;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod testing;
mod transaction;
mod watch;

use std::sync::Arc;

use quorate_node::Node;
use quorate_node::tls::ServerTls;
use tokio::net::TcpListener;

pub(crate) use self::routes::PROFILE;
use crate::backups::Backups;
use crate::machine::KeyValue;
use crate::node::KeyValueNode;

/// HTTP server of a node, which runs from the start of the process.
///
/// A node reads its log before it starts, which may take minutes. Until [`open`](Self::open), the server responds that
/// the process is alive and the node is starting.
#[derive(Debug)]
pub struct Server {
    service: quorate_service::Server,
}

impl Server {
    /// Serves clients on this socket, over HTTP.
    pub fn start(listener: TcpListener) -> Self {
        Self { service: quorate_service::Server::start_with(listener, None, &PROFILE) }
    }

    /// Serves clients on this socket, over HTTPS.
    pub fn start_secure(listener: TcpListener, tls: ServerTls) -> Self {
        Self { service: quorate_service::Server::start_with(listener, Some(tls), &PROFILE) }
    }

    /// Passes requests to the node from now on. Only the first call has an effect.
    pub fn open(&self, node: Node<KeyValue>) {
        self.open_any(node.into());
    }

    /// As [`open`](Self::open), for a node whose state may be on disk.
    pub fn open_any(&self, node: KeyValueNode) {
        self.service.host(Arc::new(node));
    }

    /// Rejects clients while the cluster has no access token, until [`unlock`](Self::unlock). Only requests that form a cluster
    /// or show how it is are served without a token. To be called before [`open`](Self::open).
    pub fn lock(&self) {
        self.service.lock();
    }

    /// Lets every client do everything again while the cluster has no access token.
    pub fn unlock(&self) {
        self.service.unlock();
    }

    /// The results of scheduled backups, which the metrics show.
    pub fn backups(&self) -> Arc<Backups> {
        Arc::new(Backups { shared: self.service.backups() })
    }

    /// Stops accepting connections, ends watches, and waits for the requests in progress.
    pub async fn close(self) {
        self.service.close().await;
    }
}
