//! What the command line and the HTTP server need from an application. The key-value server implements these traits itself,
//! because its state holds its access tokens.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use futures_util::future::BoxFuture;
use quorate_node::fleet::Fleet;
use quorate_node::sessions::RequestId;
use quorate_node::{
    BackupError, BackupInfo, Builder, ClusterId, Node, NodeId, RecoverError, Recovered, StartError, Survivor,
};

use crate::access::{AccessError, Digest, Token, TokenId, Tokens};
use crate::config::StatePlace;
use crate::http::app::App;
use crate::http::error::ApiError;

/// An application whose node does not run yet.
pub trait Application: Send + Sync + 'static {
    /// The name of the command.
    fn name(&self) -> &'static str;

    fn profile(&self) -> &'static Profile;

    /// Whether its nodes run many groups.
    fn has_groups(&self) -> bool {
        false
    }

    /// Whether each of its commands and routes takes a few milliseconds at most, and waits for no disk. They then share the
    /// thread of the protocol.
    fn is_short(&self) -> bool {
        false
    }

    /// Where a node can keep its state. The first place is the default.
    fn places(&self) -> &'static [StatePlace];

    fn start(
        &self,
        builder: Builder,
        place: StatePlace,
    ) -> BoxFuture<'static, Result<Arc<dyn Hosted>, StartError>>;

    /// As [`quorate_node::restore`]. Blocks.
    fn restore(
        &self,
        place: StatePlace,
        file: &Path,
        dir: &Path,
        id: NodeId,
    ) -> Result<(ClusterId, BackupInfo), BackupError>;

    /// As [`quorate_node::recover`]. Blocks.
    fn recover(&self, dir: &Path, others: &[Survivor], lose_entries: u64) -> Result<Recovered, RecoverError>;
}

/// An application with a running node.
pub trait Hosted: Send + Sync + 'static {
    fn node(&self) -> &Node<()>;

    /// The groups on the node, if it runs many.
    fn fleet(&self) -> Option<&Fleet<()>> {
        None
    }

    /// The routes of the application, each behind a [`guard`](crate::http::routes::guard).
    fn routes(&self, app: &App) -> Router;

    /// The source must not keep the node running, because the node holds it.
    fn tokens(&self) -> TokenSource;

    /// Maximum number of access tokens.
    fn tokens_max(&self) -> usize {
        crate::service::METADATA_TOKENS_MAX
    }

    /// Changes the access tokens, if the tokens of that moment allow it.
    fn change_tokens(
        &self,
        request: TokenRequest,
    ) -> BoxFuture<'_, Result<Result<(), AccessError>, ApiError>>;

    /// The number of keys and the revision, if the state has keys.
    fn size(&self) -> Option<(u64, u64)> {
        None
    }

    /// The number of leases and of keys that expire, if the state has them.
    fn expiring(&self) -> Option<(u64, u64)> {
        None
    }

    /// Runs the background work of the application. Returns only if that fails, with the cause.
    fn work(&self) -> BoxFuture<'_, String> {
        Box::pin(std::future::pending())
    }
}

/// Returns the access tokens as this node has applied them. After a linearizable read, they are at least as new as that.
pub type TokenSource = Arc<dyn Fn() -> Tokens + Send + Sync>;

/// How the interface of an application differs from that of others.
#[derive(Debug)]
pub struct Profile {
    /// Whether the state has keys, which the status counts.
    pub has_keys: bool,
    /// The routes of the application, in the error for an unknown path.
    pub paths: &'static str,
    /// Its routes with server-sent events.
    pub event_paths: &'static [&'static str],
    /// The end of the error for a URL that is too long.
    pub url_advice: &'static str,
    /// The end of the error for a condition in a header, on a route that knows none.
    pub condition_advice: &'static str,
    /// Name and value of a header for all admitted requests.
    pub header: Option<(&'static str, &'static str)>,
    /// The document for `/openapi.json`.
    pub description: Option<&'static str>,
}

impl Profile {
    /// The profile of an application without keys.
    pub const PLAIN: Self = Self {
        has_keys: false,
        paths: "beside the routes of the application, there are /v1/command, /v1/query, /v1/feed",
        event_paths: &[],
        url_advice: ": send long parameters in the body",
        condition_advice: "remove it",
        header: None,
        description: None,
    };

    /// The profile of an application with many groups.
    pub const GROUPS: Self = Self {
        paths: "beside the routes of the application, there are /v1/groups, /v1/groups/ID",
        ..Self::PLAIN
    };
}

/// A change of the access tokens, and who asks for it.
#[derive(Debug)]
pub struct TokenRequest {
    pub change: TokenChange,
    /// The token of the client.
    pub by: Option<TokenId>,
    pub id: Option<RequestId>,
    pub within: Duration,
}

#[derive(Debug, Clone)]
pub enum TokenChange {
    Create(Token),
    Revoke(TokenId),
    /// Creates a token with the role admin, without permission. Only for the operator who started the node.
    AddAdmin(Digest),
}

impl From<TokenChange> for TokenRequest {
    fn from(change: TokenChange) -> Self {
        Self { change, by: None, id: None, within: Duration::MAX }
    }
}
