//! `/v1/range` and `/v1/range-stream`: one page of a range, or all of it as lines of JSON.
//!
//! A stream reads its pages from one view of the state. Commands do not wait for a view, but it keeps old values alive, in memory or in
//! files. The connection does not poll the stream while its client reads nothing. So a task of its own guards each view, and takes it away
//! from a client that is too slow. A range that fits into one page needs neither that task nor a place.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use quorate::rt::nonpoison::Mutex;
use quorate_node::{Node, ReadError};
use quorate_service::extension::http::UNBUFFERED;
use serde::Serialize;
use tokio::sync::oneshot;

use super::app::{KvApp, KvCaller};
use super::authorize::KvGrant;
use super::error::ApiError;
use super::kv::{KeyEnd, key_info};
use super::leases::token_of;
use super::places::{StreamPlace, StreamPlaces};
use super::query::Params;
use crate::access::{AccessError, TokenId};
use crate::api::{KeyInfo, KeyInfoPage, RANGE_BYTES_MAX, RANGE_LIMIT_MAX, RANGE_STREAM_TYPE, RangeMark};
use crate::budget::Buffer;
use crate::machine::{Page, Range, Readable};
use crate::node::{KeyValueNode, KeyValueView};
use crate::patience::Patience;

/// Default number of pairs in a page.
const RANGE_LIMIT: usize = 100;

/// Maximum number of concurrent streams of more than one page.
const STREAMS_MAX: usize = 8;

/// Maximum size of the replaced and deleted pairs that the views of all streams keep in memory, in bytes.
const RETAINED_BYTES_MAX: usize = 1024 * 1024 * 1024;

/// Minimum rate at which the client of a stream reads, in bytes a second.
const RATE_MIN: u32 = 128 * 1024;

/// Maximum time by which it may be behind that rate.
const LAG_MAX: Duration = Duration::from_secs(30);

/// Interval at which the guard of a view checks these limits.
const CHECK_PERIOD: Duration = Duration::from_millis(100);

/// The pairs that a request asks for.
#[derive(Clone)]
struct Selection {
    grant: KvGrant,
    /// Only the keys that expire, and were written by this token.
    owner: Option<TokenId>,
    range: Range,
}

/// A page, with the end of each key.
struct SelectedPage {
    page: Page,
    ends: Vec<KeyEnd>,
}

/// The part of a stream that is still to be sent.
struct Listing {
    app: KvApp,
    /// Its range begins at the next key, and its limit is the number of pairs that the client still wants.
    selection: Selection,
    keys: u64,
    has_ended: bool,
}

/// What a stream shares with the guard of its view.
struct HeldView {
    view: Result<KeyValueView, Interruption>,
    patience: Patience,
}

/// Why a stream has lost its view.
#[derive(Debug, Clone, Copy, thiserror::Error)]
enum Interruption {
    #[error(
        "the client has fallen {} s behind a rate of {} KiB/s: write the range to a file first, or read it in pages",
        LAG_MAX.as_secs(),
        RATE_MIN / 1024
    )]
    SlowClient,
    #[error(
        "the values that were replaced since the range began take too much memory: read it faster, read a shorter range, or use `quorate dump`"
    )]
    Outdated,
    #[error("this node stops: read the range again on another member")]
    Stopped,
}

pub(super) async fn page(
    KvCaller(node): KvCaller,
    grant: KvGrant,
    mut params: Params,
) -> Result<Json<KeyInfoPage>, ApiError> {
    let owner = token_of(&mut params)?;
    let (range, stale) = range_of(params)?;
    let selection = Selection { grant, owner, range };

    let found = node.query(stale, move |state| selection.first_page(state)).await??;
    let next = found.page.next.as_deref().map(str::to_owned);
    Ok(Json(KeyInfoPage { entries: found.entries(&node).collect(), next, revision: found.page.revision }))
}

pub(super) async fn whole(
    State(app): State<KvApp>,
    KvCaller(node): KvCaller,
    grant: KvGrant,
    mut params: Params,
) -> Result<Response, ApiError> {
    let owner = token_of(&mut params)?;
    let (range, stale) = parse(params, usize::MAX)?;
    let mut listing =
        Listing { app, selection: Selection { grant, owner, range }, keys: 0, has_ended: false };

    let view = node.view(stale).await?;
    let found = listing.read(&view).await?;
    let mut first = Vec::new();
    add_line(&mut first, &RangeMark::Begin { revision: found.page.revision });
    listing.add_page(&mut first, &found);

    let body = if listing.has_ended { first.into() } else { listing.stream(first.into(), view)? };
    Ok((UNBUFFERED, [(header::CONTENT_TYPE, RANGE_STREAM_TYPE)], body).into_response())
}

/// The places for the streams of a node.
pub(super) fn places(node: &KeyValueNode) -> StreamPlaces {
    let max = node.view_bytes().map_or(STREAMS_MAX, |bytes| Buffer::Views.items(STREAMS_MAX, bytes));
    StreamPlaces::new("streams of long ranges", max)
}

/// Parses the range of one page, and whether the result may be stale.
pub(super) fn range_of(params: Params) -> Result<(Range, bool), ApiError> {
    let (range, stale) = parse(params, RANGE_LIMIT)?;
    if !(1..=RANGE_LIMIT_MAX).contains(&range.limit) {
        return Err(ApiError::invalid(format!(
            "limit is {}: give 1 to {RANGE_LIMIT_MAX}, and start the next page at `next`; or use /v1/range-stream",
            range.limit
        )));
    }
    Ok((range, stale))
}

fn parse(mut params: Params, default_limit: usize) -> Result<(Range, bool), ApiError> {
    let stale = params.flag("stale")?;
    let limit = params.number("limit")?.map(|limit| usize::try_from(limit).unwrap_or(usize::MAX));
    let range = Range {
        prefix: params.take("prefix").unwrap_or_default(),
        start: params.take("start"),
        // Forms and scripts send an empty value for no bound. As a bound, it would exclude all keys.
        end: params.take("end").filter(|end| !end.is_empty()),
        limit: limit.unwrap_or(default_limit),
        bytes_max: RANGE_BYTES_MAX,
    };
    params.finish()?;
    Ok((range, stale))
}

impl Selection {
    fn first_page(mut self, state: &dyn Readable) -> Result<SelectedPage, AccessError> {
        self.range.limit = self.range.limit.min(RANGE_LIMIT_MAX);
        let view = self.grant.view(state)?;
        let page = match self.owner {
            Some(owner) => view.range_of_token(&self.range, owner)?,
            None => view.range(&self.range)?,
        };
        let ends = page.entries.iter().map(|(key, _)| view.end_of(key)).collect();
        Ok(SelectedPage { page, ends })
    }
}

impl SelectedPage {
    fn entries(&self, node: &Node<()>) -> impl Iterator<Item = KeyInfo> {
        self.page.entries.iter().zip(&self.ends).map(|((key, value), end)| key_info(node, key, value, *end))
    }
}

impl Listing {
    async fn read(&self, view: &KeyValueView) -> Result<SelectedPage, ApiError> {
        let selection = self.selection.clone();
        Ok(view.query(move |state| selection.first_page(state)).await??)
    }

    /// Adds the lines of a page, and the last line if no page follows.
    fn add_page(&mut self, text: &mut Vec<u8>, found: &SelectedPage) {
        found.entries(&self.app.node).for_each(|entry| add_line(text, &entry));
        self.keys += found.page.entries.len() as u64;

        let range = &mut self.selection.range;
        range.limit -= found.page.entries.len();
        range.start = found.page.next.as_deref().map(str::to_owned);
        self.has_ended = range.start.is_none() || range.limit == 0;
        if self.has_ended {
            add_line(text, &RangeMark::End { keys: self.keys, next: range.start.take() });
        }
    }

    /// A body that begins with `first`, and reads each further page when the connection asks for it.
    fn stream(self, first: Bytes, view: KeyValueView) -> Result<Body, ApiError> {
        let place = self.app.range_streams.admit(self.selection.grant.id())?;
        let mut patience = Patience::new(LAG_MAX, RATE_MIN);
        patience.begin_wait(first.len());
        let held = Arc::new(Mutex::new(HeldView { view: Ok(view), patience }));
        let (is_wanted, unwanted) = oneshot::channel();
        tokio::spawn(guard(held.clone(), place, unwanted, self.app.service.closed()));

        let rest = stream::unfold(Some((self, held, is_wanted)), |state| async move {
            let (mut listing, held, is_wanted) = state?;
            let text = listing.next_text(&held).await;
            Some((text, (!listing.has_ended).then_some((listing, held, is_wanted))))
        });
        Ok(Body::from_stream(stream::iter([first]).chain(rest).map(Ok::<_, Infallible>)))
    }

    async fn next_text(&mut self, held: &Mutex<HeldView>) -> Bytes {
        held.lock().patience.end_wait();
        // A fast client must not keep this thread from other requests, or from the node.
        tokio::task::yield_now().await;

        let mut text = Vec::new();
        match self.next_page(held).await {
            Ok(found) => self.add_page(&mut text, &found),
            Err(error) => {
                add_line(&mut text, &RangeMark::Error(error.body()));
                self.has_ended = true;
            }
        }
        held.lock().patience.begin_wait(text.len());
        text.into()
    }

    async fn next_page(&self, held: &Mutex<HeldView>) -> Result<SelectedPage, ApiError> {
        let view = held.lock().view.clone()?;
        let found = self.read(&view).await?;

        // The view has the tokens of its own moment.
        self.app.authorizer.check(&self.selection.grant)?;
        if !self.app.node.is_serving() {
            return Err(ReadError::Diverged.into());
        }
        Ok(found)
    }
}

/// Releases a view and its place: when the stream is dropped, when it meets a limit, or when the server closes.
async fn guard(
    held: Arc<Mutex<HeldView>>,
    place: StreamPlace,
    unwanted: oneshot::Receiver<Infallible>,
    closed: impl Future<Output = ()>,
) {
    let retained_max = Buffer::Views.bytes(RETAINED_BYTES_MAX) as u64;
    let limit_met = async {
        loop {
            tokio::time::sleep(CHECK_PERIOD).await;
            if let Some(cause) = held.lock().limit_met(retained_max) {
                return cause;
            }
        }
    };
    let cause = tokio::select! {
        biased;
        _ = unwanted => Interruption::Stopped,
        () = closed => Interruption::Stopped,
        cause = limit_met => cause,
    };

    // To free the old values may take long.
    let view = std::mem::replace(&mut held.lock().view, Err(cause));
    let _ = TokioRuntime::spawn_blocking(move || drop((view, place))).await;
}

impl HeldView {
    fn limit_met(&self, retained_max: u64) -> Option<Interruption> {
        if self.patience.is_exhausted() {
            return Some(Interruption::SlowClient);
        }
        let is_outdated = self.view.as_ref().is_ok_and(|view| view.retained_bytes() > retained_max);
        is_outdated.then_some(Interruption::Outdated)
    }
}

impl From<Interruption> for ApiError {
    fn from(cause: Interruption) -> Self {
        match cause {
            Interruption::SlowClient | Interruption::Outdated => Self::unavailable("too_slow", cause),
            Interruption::Stopped => Self::unavailable("stopped", cause),
        }
    }
}

fn add_line(text: &mut Vec<u8>, line: &impl Serialize) {
    let written = serde_json::to_writer(&mut *text, line);
    assert!(written.is_ok(), "texts and numbers have a form in JSON");
    text.push(b'\n');
}
