//! Client side of a backup.

use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use tokio::time::timeout;

use super::http::{HttpResponse, NO_RESPONSE};
use super::{Call, CallKind, Client, ClientError, cluster_header, decode, protocol};
use crate::api::StatusReply;

/// Maximum pause while a server sends a backup that it has prepared.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// The bytes of a backup. Write them to a [`BackupFile`](quorate_node::recovery::BackupFile), which verifies them.
#[derive(Debug)]
pub struct BackupStream {
    server: String,
    response: HttpResponse,
    timeout: Duration,
}

impl<S> Client<S> {
    /// Takes a backup on the first server that can, with every write that was acknowledged before this call.
    ///
    /// # Errors
    ///
    /// As [`status`](Self::status). A large state takes minutes before the first byte, so give the client a long timeout.
    pub async fn backup(&self) -> Result<BackupStream, ClientError> {
        self.backup_at("/v1/backup").await
    }

    pub(crate) async fn backup_at(&self, route: &str) -> Result<BackupStream, ClientError> {
        // A server that is silent for long may be dead, or prepare a backup. So look for one that responds to a short request.
        let responder = |server: &str, response| {
            decode(&response).map(|status: StatusReply| (server.to_owned(), cluster_header(&status)))
        };
        let (first, cluster) = self.send(&get("/v1/status", CallKind::Read), responder).await?;
        let mut servers = self.servers();
        servers.retain(|server| *server != first);
        servers.insert(0, first);
        let mut failure = None;
        for server in servers {
            let mut only = self.at_member(&server);
            only.http.only_cluster = cluster.clone().or(only.http.only_cluster);
            let stream = |server: &str, response: HttpResponse| match response.header("content-type") {
                Some("application/octet-stream") => {
                    Ok(BackupStream { server: server.to_owned(), response, timeout: self.timeout })
                }
                _ => Err("it is no backup".to_owned()),
            };
            match only.send(&get(route, CallKind::Stream), stream).await {
                Ok(stream) => return Ok(stream),
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        Err(failure.unwrap_or_else(|| protocol("", "no server is known".to_owned())))
    }
}

pub(super) fn get(path: &str, kind: CallKind) -> Call<'_> {
    Call::new(Method::GET, path, kind)
}

impl BackupStream {
    /// The size of the whole backup in bytes. `None` for a fleet, or if a proxy has removed it.
    pub(crate) fn size(&self) -> Option<u64> {
        self.response.headers.get(hyper::header::CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
    }

    /// Waits for the next bytes; `None` at the end.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`] if the connection breaks, or the server sends nothing for a minute. A fleet fetches each
    /// group before it sends it, so it may pause for the timeout of the client if that is longer.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ClientError> {
        let (waited, remedy) = match self.size() {
            Some(_) => (SILENCE_MAX, ""),
            None => (SILENCE_MAX.max(self.timeout), " (a large group on a slow link needs a longer timeout)"),
        };
        let chunk = timeout(waited, self.response.chunk()).await;
        chunk.unwrap_or_else(|_| Err(format!("{NO_RESPONSE}{remedy}"))).map_err(|cause| {
            let cause = format!("the backup was interrupted: {cause}");
            ClientError::Unavailable { server: self.server.clone(), waited, cause }
        })
    }
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::body::Body;
    use futures_util::stream;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test]
    async fn a_backup_of_unknown_size_may_pause_for_the_timeout() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (server, timeout) = (listener.local_addr().unwrap().to_string(), 5 * SILENCE_MAX);
        let silent = async || {
            (
                [("content-type", "application/octet-stream")],
                Body::from_stream(stream::pending::<std::io::Result<Bytes>>()),
            )
        };
        tokio::spawn(async move { axum::serve(listener, Router::new().fallback(silent)).await });
        let client: Client = Client::new([server.clone()], timeout);
        let response = client.send(&get("/", CallKind::Stream), |_, response| Ok(response)).await.unwrap();
        tokio::time::pause();
        let begun = Instant::now();
        let error = BackupStream { server, response, timeout }.next().await.unwrap_err();
        assert!(begun.elapsed() >= timeout && error.to_string().contains("longer timeout"), "{error}");
    }
}
