//! Admin API: bootstrap, join, change members and tokens, transfer leadership, take snapshots, get the status.

use std::time::Duration;

use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use axum::routing::post;
use axum::{Json, Router};
use quorate_host::Host;
use quorate_node::address::check_address;
use quorate_node::membership::{Member, MemberKind, MembershipError};
use quorate_node::monitoring::QuorumStatus;
use quorate_node::sessions::RequestId;
use quorate_node::{Node, NodeId};

use super::app::{App, Requested, TimedNode, time_limit};
use super::authorize::{Admin, Grant};
use super::error::ApiError;
use super::json::JsonBody;
use super::query::Params;
use super::verify;
use crate::access::{Digest, Token};
use crate::api::{
    AttributesRequest, Done, JoinRequest, KeyRetention, MemberId, NewMember, NewToken, RemoveRequest,
    ReplaceRequest, RevokeRequest, RuleRequest, SnapshotReply, StatusReply, TokenInfo, TokenList,
    VotersRequest,
};
use crate::application::{TokenChange, TokenRequest};
use crate::groups::scope::GroupSet;
use crate::path_prefix::without_prefix;

type Answer<T> = Result<Json<T>, ApiError>;

const DONE: Json<Done> = Json(Done { ok: true });

pub(super) fn routes() -> Router<App> {
    Router::new()
        .route("/init", post(init))
        .route("/join", post(join))
        .route("/add-learner", post(add_learner))
        .route("/promote", post(promote))
        .route("/remove", post(remove))
        .route("/replace", post(replace))
        .route("/change-membership", post(change_membership))
        .route("/set-attributes", post(set_attributes))
        .route("/set-rule", post(set_rule))
        .route("/key-retention", post(key_retention))
        .route("/raise-version", post(raise_version))
        .route("/transfer-leader", post(transfer_leader))
        .route("/snapshot", post(snapshot))
        .route("/verify", post(verify::verify))
        .route("/verify-groups", post(verify::verify_groups))
        .route("/refill", post(verify::refill))
        .route("/create-token", post(create_token))
        .route("/revoke-token", post(revoke_token))
        .route("/list-tokens", post(list_tokens))
}

/// Returns the status of this node, or with `node=ID` that of another member, as it reports it to this one. With `leader=true`, the
/// members are those known to the leader.
pub(super) async fn status(
    State(app): State<App>,
    TimedNode(node): TimedNode,
    uri: Uri,
) -> Answer<StatusReply> {
    let mut params = Params::of(&uri)?;
    let (from_leader, other) = (params.flag("leader")?, params.number("node")?);
    params.finish()?;
    let members = if from_leader { node.fetch_members().await? } else { node.members() };
    if let Some(id) = other.filter(|id| *id != node.status().id) {
        let report = node.cluster_status().await.nodes.into_iter().find(|report| report.status.id == id);
        let Some(report) = report else { return Err(ApiError::silent(id)) };
        let (version, revision) = (report.status.version.clone(), report.status.applied.unwrap_or(0));
        return Ok(Json(StatusReply { version, node: report.status, members, keys: 0, revision }));
    }
    let (items, revision) = app.hosted.size().unwrap_or_else(|| (0, node.applied().unwrap_or(0)));
    let version = env!("CARGO_PKG_VERSION").to_owned();
    Ok(Json(StatusReply { version, node: node.status(), members, keys: items, revision }))
}

/// Returns which voters must agree, as the leader knows it. With `explain=true`, also which losses they survive.
pub(super) async fn quorum(
    State(app): State<App>,
    TimedNode(node): TimedNode,
    uri: Uri,
) -> Answer<QuorumStatus> {
    let mut params = Params::of(&uri)?;
    let is_explained = params.flag("explain")?;
    params.finish()?;
    let (_, mut quorum) = node.survey().await;
    if let Some(fleet) = app.hosted.fleet().filter(|_| is_explained) {
        quorum.explanation = fleet.explain_quorum().await;
    } else if is_explained {
        let node = node.untyped();
        let explained = Host::default().blocking(move || node.explain_quorum()).await;
        quorum.explanation = explained.map_err(ApiError::failed)?;
    }
    Ok(Json(quorum))
}

async fn init(TimedNode(node): TimedNode) -> Answer<Done> {
    node.bootstrap().await?;
    Ok(DONE)
}

async fn join(
    TimedNode(node): TimedNode,
    JsonBody(JoinRequest { member }): JsonBody<JoinRequest>,
) -> Answer<Done> {
    check_address("member", &member).map_err(ApiError::invalid)?;
    node.join_as_learner(&[member]).await?;
    Ok(DONE)
}

async fn add_learner(Admin(node): Admin, JsonBody(body): JsonBody<NewMember>) -> Answer<Done> {
    let (id, member) = described(body)?;
    node.add_learner(id, member).await?;
    Ok(DONE)
}

async fn promote(Admin(node): Admin, JsonBody(body): JsonBody<MemberId>) -> Answer<Done> {
    node.promote(body.id).await?;
    Ok(DONE)
}

async fn remove(
    Admin(node): Admin,
    JsonBody(RemoveRequest { id, force }): JsonBody<RemoveRequest>,
) -> Answer<Done> {
    if force {
        node.force_remove(id).await?
    } else {
        node.remove(id).await?
    }
    Ok(DONE)
}

async fn replace(
    Admin(node): Admin,
    JsonBody(ReplaceRequest { old, new }): JsonBody<ReplaceRequest>,
) -> Answer<Done> {
    let (id, member) = described(new)?;
    match node.replace_with(old, id, member).await {
        Ok(()) => Ok(DONE),
        Err(error) => Err(ApiError::from(error).with_note(what_remains(&node, id).await)),
    }
}

/// What a failed replacement has changed: the new node may have been added.
async fn what_remains(node: &Node<()>, id: NodeId) -> Option<String> {
    let members = node.fetch_members().await.ok()?.members;
    let is_learner = members.iter().any(|member| member.id == id && member.kind == MemberKind::Learner);
    is_learner.then(|| format!("node {id} is a learner now: repeat the command, or remove that node"))
}

async fn change_membership(
    Admin(node): Admin,
    JsonBody(VotersRequest { voters }): JsonBody<VotersRequest>,
) -> Answer<Done> {
    node.set_voters(voters).await?;
    Ok(DONE)
}

async fn set_attributes(
    Admin(node): Admin,
    JsonBody(AttributesRequest { id, attributes }): JsonBody<AttributesRequest>,
) -> Answer<Done> {
    node.set_attributes(id, attributes).await?;
    Ok(DONE)
}

async fn set_rule(Admin(node): Admin, JsonBody(body): JsonBody<RuleRequest>) -> Answer<Done> {
    node.set_quorum_rule(body.rule).await?;
    Ok(DONE)
}

async fn key_retention(Admin(node): Admin, JsonBody(body): JsonBody<KeyRetention>) -> Answer<KeyRetention> {
    let Some(seconds) = body.seconds else {
        return Ok(Json(KeyRetention { seconds: Some(node.key_retention().await?.as_secs()) }));
    };
    node.set_key_retention(Duration::from_secs(seconds)).await?;
    Ok(Json(body))
}

async fn raise_version(Admin(node): Admin) -> Answer<Done> {
    node.raise_cluster_version().await?;
    Ok(DONE)
}

async fn transfer_leader(Admin(node): Admin, JsonBody(body): JsonBody<MemberId>) -> Answer<Done> {
    let leader = || node.leader().map(|leader| leader.id);
    let before = leader();
    node.transfer_leader(body.id).await.map_err(|error| match (&error, leader()) {
        (MembershipError::NotTakenOver { .. }, Some(now)) if Some(now) != before => {
            ApiError::conflict("not_taken_over", format!("{error}; node {now} leads now"))
        }
        _ => error.into(),
    })?;
    Ok(DONE)
}

async fn snapshot(TimedNode(node): TimedNode) -> Answer<SnapshotReply> {
    let index = node.snapshot().await?;
    Ok(Json(SnapshotReply { index }))
}

async fn create_token(
    State(app): State<App>,
    headers: HeaderMap,
    grant: Grant,
    Requested(id): Requested,
    JsonBody(NewToken { digest, role, mut prefix }): JsonBody<NewToken>,
) -> Answer<Done> {
    let digest: Digest = digest.parse().map_err(ApiError::invalid)?;
    if !prefix.is_empty() && !app.hosted.checks_prefixes() {
        if app.hosted.fleet().is_none() {
            return Err(ApiError::invalid(
                "this application does not enforce prefixes: leave out the prefix",
            ));
        }
        prefix = GroupSet::of_token(&prefix).map_err(ApiError::invalid)?.token_prefix();
    }
    change_tokens(&app, &headers, &grant, id, TokenChange::Create(Token { digest, role, prefix })).await
}

async fn revoke_token(
    State(app): State<App>,
    headers: HeaderMap,
    grant: Grant,
    Requested(id): Requested,
    JsonBody(body): JsonBody<RevokeRequest>,
) -> Answer<Done> {
    let token =
        body.id.parse().map_err(|error| ApiError::invalid(format!("the id of the token: {error}")))?;
    // A revocation takes effect only while the token of its client exists. So this rule keeps the last token, also if two admins revoke
    // each other at once. Without any token, the next start with `--admin-token` would make the revoked one in that file valid again.
    if app.authorizer.is_locked() && grant.id() == Some(token) {
        let error = "a token cannot revoke itself, because this node needs tokens: use another admin token for this request";
        return Err(ApiError::conflict("own_token", error));
    }
    change_tokens(&app, &headers, &grant, id, TokenChange::Revoke(token)).await
}

/// The read that checks the admin has also brought the tokens up to date.
async fn list_tokens(State(app): State<App>, _: Admin) -> Json<TokenList> {
    Json(TokenList { tokens: app.authorizer.tokens().iter().map(TokenInfo::from).collect() })
}

async fn change_tokens(
    app: &App,
    headers: &HeaderMap,
    grant: &Grant,
    id: Option<RequestId>,
    change: TokenChange,
) -> Answer<Done> {
    let within = time_limit(headers)?.unwrap_or(Duration::MAX);
    app.hosted.change_tokens(TokenRequest { change, by: grant.id(), id, within }).await??;
    Ok(DONE)
}

fn described(new: NewMember) -> Result<(NodeId, Member), ApiError> {
    let NewMember { id, uid, peer_addr, client_addr } = new;
    // The node checks the other address. It does not know what clients connect to.
    if !client_addr.is_empty() {
        check_address("client_addr", without_prefix(&client_addr)).map_err(ApiError::invalid)?;
    }
    Ok((id, Member { client_addr, ..Member::new(uid, peer_addr) }))
}
