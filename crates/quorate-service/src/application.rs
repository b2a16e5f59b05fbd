//! What the command line and the HTTP server need from an application. A `Service` provides it for most programs.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use futures_util::future::BoxFuture;
use quorate_host::fs::File;
use quorate_node::divergence::{Replay, ReplayError};
use quorate_node::fleet::{Fleet, Restored};
use quorate_node::membership::ClusterId;
use quorate_node::recovery::{BackupError, BackupInfo, BackupLocation, RecoverError, Recovered, Survivor};
use quorate_node::sessions::RequestId;
use quorate_node::{Builder, Node, NodeId, StartError};

use crate::access::{AccessError, Digest, Token, TokenId, Tokens};
use crate::config::StatePlace;
use crate::http::app::App;
use crate::http::error::ApiError;

/// An application whose node does not run yet.
pub trait Application: Send + Sync + 'static {
    /// The name of the command.
    fn name(&self) -> &'static str;

    /// The texts and headers that are specific to this application.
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

    /// Starts the node. `builder` has the options of `serve`, and `place` is one of [`places`](Self::places).
    fn start(
        &self,
        builder: Builder,
        place: StatePlace,
    ) -> BoxFuture<'static, Result<Arc<dyn Hosted>, StartError>>;

    /// As [`quorate_node::recovery::restore`]. Blocks.
    fn restore(
        &self,
        place: StatePlace,
        file: BackupLocation,
        dir: &Path,
        id: NodeId,
    ) -> Result<(ClusterId, BackupInfo), BackupError>;

    /// As [`quorate_node::recovery::recover`]. Blocks.
    fn recover(&self, dir: &Path, others: &[Survivor], lose_entries: u64) -> Result<Recovered, RecoverError>;

    /// As [`quorate_node::divergence::replay`], with a result for each state. There is a backup only for a state on disk. Blocks.
    fn replay(&self, _dir: &Path, _backup: Option<BackupLocation>) -> Result<Vec<Replay>, ReplayError> {
        Err(ReplayError::Failed { cause: "this program does not implement `Application::replay`".to_owned() })
    }
}

/// An application with a running node.
pub trait Hosted: Send + Sync + 'static {
    /// The node, as [`Node::untyped`] returns it.
    fn node(&self) -> &Node<()>;

    /// The groups on the node, if it runs many.
    fn fleet(&self) -> Option<&Fleet<()>> {
        None
    }

    /// The routes of the application, each behind a [`guard`](crate::http::routes::guard).
    fn routes(&self, app: &App) -> Router;

    /// The source of the access tokens. It must not keep the node running, because the node holds it: capture a `Weak`.
    /// Never fall back to an empty [`Tokens`], which admits every client.
    /// [`MetadataTokens`](crate::extension::MetadataTokens) implements this method and [`change_tokens`](Self::change_tokens).
    fn tokens(&self) -> TokenSource;

    /// Whether only [`MetadataTokens`](crate::extension::MetadataTokens) changes the tokens. A node then admits writes even while it gets
    /// no entries, and a node of a fleet does not ask the catalog for each write.
    fn has_tokens_in_metadata(&self) -> bool {
        false
    }

    /// Whether the application enforces the [prefix](Token::prefix) of a token. The service does not, so without this it accepts none.
    fn checks_prefixes(&self) -> bool {
        false
    }

    /// Maximum number of access tokens, for the metric and the alarm. [`change_tokens`](Self::change_tokens) must enforce it. The
    /// default is that of [`MetadataTokens`](crate::extension::MetadataTokens).
    fn tokens_max(&self) -> usize {
        crate::service::tokens::tokens_max(self.node())
    }

    /// Changes the access tokens, if the tokens of that moment allow it: except for [`TokenChange::AddAdmin`], first check with
    /// [`Tokens::permit`] that the client is an admin.
    /// The inner error is their refusal. The outer one is any other failure, such as a missing leader.
    fn change_tokens(
        &self,
        request: TokenRequest,
    ) -> BoxFuture<'_, Result<Result<(), AccessError>, ApiError>>;

    /// The number of items in the state and its revision, for the status. With `None`, the status reports 0 and the last applied log
    /// index. Must not block.
    fn size(&self) -> Option<(u64, u64)> {
        None
    }

    /// The metrics of the application, for `/metrics`. Must not block.
    fn gauges(&self) -> Vec<Gauge> {
        Vec::new()
    }

    /// Whole lines in the text format of Prometheus, which are appended to `/metrics`. Must not block.
    fn metrics(&self) -> String {
        String::new()
    }

    /// Calls [`Fleet::import`] with this timeout, for `group import`.
    #[doc(hidden)]
    fn import(&self, _backup: File, _timeout: Duration) -> BoxFuture<'_, Result<Restored, BackupError>> {
        no_import()
    }

    /// Runs the background work of the application. Returns only if that fails, with the cause.
    fn work(&self) -> BoxFuture<'_, String> {
        Box::pin(std::future::pending())
    }
}

pub(crate) fn no_import() -> BoxFuture<'static, Result<Restored, BackupError>> {
    let cause = "this program cannot divide it among groups; it must call `Service::import_streamed`, or `Fleet::import` itself".to_owned();
    Box::pin(async { Err(BackupError::Damaged { file: "the upload".into(), cause }) })
}

/// A metric of the application, with its current value.
#[derive(Debug, Clone, Copy)]
pub struct Gauge {
    pub(crate) name: &'static str,
    pub(crate) help: &'static str,
    pub(crate) value: u64,
}

impl Gauge {
    /// Creates the gauge `quorate_{name}`. `name` consists of letters, digits and underscores, and `help` is one line.
    pub fn new(name: &'static str, help: &'static str, value: u64) -> Self {
        Self { name, help, value }
    }
}

/// Returns the access tokens as this node has applied them. After a linearizable read, they are at least as new as that.
pub type TokenSource = Arc<dyn Fn() -> Tokens + Send + Sync>;

/// How the interface of an application differs from that of others. Start with [`PLAIN`](Self::PLAIN), and set fields.
#[derive(Debug)]
#[non_exhaustive]
pub struct Profile {
    /// Heading of the column in which the command `status` shows the number of [items](Hosted::size). `None` omits the column.
    pub size_heading: Option<&'static str>,
    /// The routes of the application, in the error for an unknown path.
    pub paths: &'static str,
    /// Its routes with server-sent events.
    pub event_paths: &'static [&'static str],
    /// The end of the error for a URL that is too long.
    pub url_advice: &'static str,
    /// The end of the error for a condition in a header, on a route that knows none.
    pub condition_advice: &'static str,
    /// Name and value of a header for the response to each request that is authorized and admitted.
    pub header: Option<(&'static str, &'static str)>,
    /// The document for `/openapi.json`.
    pub description: Option<&'static str>,
}

impl Profile {
    /// A profile without anything specific.
    pub const PLAIN: Self = Self {
        size_heading: None,
        paths: "there are the routes of the application",
        event_paths: &[],
        url_advice: ": send long parameters in the body",
        condition_advice: "remove it",
        header: None,
        description: None,
    };

    /// The profile of a [`Service`](crate::Service).
    pub(crate) const SERVICE: Self = Self {
        paths: "beside the routes of the application, there are /v1/command, /v1/query, /v1/feed",
        ..Self::PLAIN
    };

    /// The profile of an application with many groups.
    pub(crate) const GROUPS: Self = Self {
        paths: "beside the routes of the application, there are /v1/groups, /v1/groups/ID",
        ..Self::PLAIN
    };

    /// The same with the routes of [`Service::in_groups`](crate::Service::in_groups).
    pub(crate) const SERVED_GROUPS: Self = Self {
        paths: "this cluster has many groups, so name one (`Client::in_group`); there are /v1/groups/ID/command, /v1/groups/ID/query, \
                /v1/groups/ID/feed, /v1/groups/ID, /v1/groups",
        ..Self::PLAIN
    };
}

/// A change of the access tokens, and who asks for it.
#[derive(Debug)]
#[non_exhaustive]
pub struct TokenRequest {
    /// The change.
    pub change: TokenChange,
    /// The token of the client.
    pub by: Option<TokenId>,
    /// The request id, with which a retry is applied only once.
    pub id: Option<RequestId>,
    /// The timeout of the request.
    pub within: Duration,
}

/// A change of the access tokens. An application rejects a variant that it does not know.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum TokenChange {
    /// Adds a token, as [`Tokens::create`] does.
    Create(Token),
    /// Removes a token, as [`Tokens::revoke`] does.
    Revoke(TokenId),
    /// Creates a token with the role admin, without permission. Only for the operator who started the node.
    AddAdmin(Digest),
}

impl From<TokenChange> for TokenRequest {
    fn from(change: TokenChange) -> Self {
        Self { change, by: None, id: None, within: Duration::MAX }
    }
}
