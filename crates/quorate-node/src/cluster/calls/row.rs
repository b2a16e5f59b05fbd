//! The columns of the [table of calls](super), and the macro that turns its rows into types.

use std::time::Duration;

use bytes::Bytes;
use quorate_grpc::CallRefusal;

use crate::cluster::messages::PeerCallError;
use crate::cluster::wire::PeerResponse;

/// A row of the table.
pub(crate) trait Call {
    /// The kind of call in the transport.
    const KIND: u32;
    const ROUTE: Route;

    type Request;
    type Response;
    /// What the handler may return in place of a response.
    type Failure;

    /// `within` is the timeout for the handler. Topics do not send it.
    fn encode_request(request: Self::Request, within: Duration) -> Result<Bytes, String>;

    fn decode_response(body: Bytes) -> Result<Self::Response, PeerCallError>;
}

/// The handler of a call.
pub(crate) trait Serve<C: Call> {
    fn serve(&self, request: C::Request) -> impl Future<Output = Result<C::Response, C::Failure>> + Send;
}

/// Converts the response of a row of `requests` to and from its variant on the wire.
pub(super) trait ResponseVariant: Call {
    fn to_wire(response: Self::Response) -> PeerResponse;

    /// `None` if the peer has responded with the variant of another call.
    fn from_wire(response: PeerResponse) -> Option<Self::Response>;
}

/// How a call travels to a member. A call to a mere address always takes a new connection, and its full timeout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Route {
    /// On the lane of entries. After a failure, the link is probed.
    Bulk,
    /// On the lane of heartbeats. The call does not wait behind entries, and must be small.
    Control,
    /// On a connection of its own.
    NewConnection,
    /// As `Bulk`, to the leader or to the member that relays to it. The caller gives up early on a silent leader, which
    /// may have been replaced. Only `requests` can be relayed.
    Leader,
    /// As `Leader`, but does not give up early: if the leader is only slow, a repetition would make it slower.
    LeaderFullTimeout,
}

/// Who may call a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TopicAccess {
    /// For any other node, the kind is unknown.
    Members,
    /// Any node, because a node asks before it joins. But only the records and probes of members count, so the body of
    /// any other node is dropped.
    Public,
}

/// Who may send a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestAccess {
    Members,
    /// Only the node that the request names, whether it is a member or not.
    NamedNode,
    MembersOrNamedNode,
    Anyone,
}

/// Refuses a call with this message.
pub(crate) fn refusal(message: impl Into<String>) -> CallRefusal {
    CallRefusal::NotPermitted { message: message.into() }
}

/// Defines a type that implements [`Call`] for each row, and `access` and `dispatch` for each half of the table.
/// The bounds of `dispatch` demand a handler for every row.
macro_rules! calls {
    (
        topics {$(
            $(#[$topic_doc:meta])*
            $topic:ident = $kind:literal, $topic_route:ident, $topic_access:ident:
            $topic_request:ty as $request_codec:ty => $topic_response:ty as $response_codec:ty;
        )*}
        requests {$(
            $(#[$doc:meta])*
            $name:ident, $route:ident, $access:ident: $request:ty => $response:ty $(as $variant:ident)?;
        )*}
    ) => {
        $(
            $(#[$topic_doc])*
            pub(crate) enum $topic {}

            // A relay would drop the kind.
            const _: () = assert!(
                !matches!(Route::$topic_route, Route::Leader | Route::LeaderFullTimeout),
                "a call to the leader is a row of `requests`"
            );

            impl Call for $topic {
                const KIND: u32 = $kind;
                const ROUTE: Route = Route::$topic_route;
                type Request = $topic_request;
                type Response = $topic_response;
                type Failure = CallRefusal;

                fn encode_request(request: Self::Request, _within: Duration) -> Result<Bytes, String> {
                    <$request_codec>::encode(request)
                }

                fn decode_response(body: Bytes) -> Result<Self::Response, PeerCallError> {
                    <$response_codec>::decode(body).map_err(PeerCallError::Unanswered)
                }
            }
        )*

        /// The topic of an incoming call.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(crate) enum Topic {
            $($topic = $kind,)*
        }

        impl Topic {
            pub(crate) fn of_kind(kind: u32) -> Option<Self> {
                match kind {
                    $($kind => Some(Self::$topic),)*
                    _ => None,
                }
            }

            pub(crate) fn access(self) -> TopicAccess {
                match self {
                    $(Self::$topic => TopicAccess::$topic_access,)*
                }
            }

            pub(crate) async fn dispatch<S>(self, server: &S, body: Bytes) -> Result<Bytes, CallRefusal>
            where
                $(S: Serve<$topic>,)*
            {
                match self {$(
                    Self::$topic => {
                        let request = <$request_codec>::decode(body).map_err(refusal)?;
                        let response = Serve::<$topic>::serve(server, request).await?;
                        <$response_codec>::encode(response).map_err(refusal)
                    }
                )*}
            }
        }

        $(
            $(#[$doc])*
            pub(crate) enum $name {}

            impl Call for $name {
                const KIND: u32 = CALL_KIND;
                const ROUTE: Route = Route::$route;
                type Request = $request;
                type Response = $response;
                type Failure = Redirect;

                fn encode_request(request: Self::Request, within: Duration) -> Result<Bytes, String> {
                    encode(&PeerCall { within, request: PeerRequest::$name(request) })
                }

                fn decode_response(body: Bytes) -> Result<Self::Response, PeerCallError> {
                    Self::from_wire(PeerResponse::decode(&body)?).ok_or(PeerCallError::Unexpected)
                }
            }

            $(impl ResponseVariant for $name {
                fn to_wire(response: Self::Response) -> PeerResponse {
                    PeerResponse::$variant(response)
                }

                fn from_wire(response: PeerResponse) -> Option<Self::Response> {
                    let PeerResponse::$variant(response) = response else { return None };
                    Some(response)
                }
            })?
        )*

        impl PeerRequest {
            pub(crate) fn access(&self) -> RequestAccess {
                match self {
                    $(Self::$name(_) => RequestAccess::$access,)*
                }
            }

            pub(crate) async fn dispatch<S>(self, server: &S) -> Result<PeerResponse, Redirect>
            where
                $(S: Serve<$name>,)*
            {
                match self {
                    $(Self::$name(request) => Serve::<$name>::serve(server, request).await.map($name::to_wire),)*
                }
            }
        }
    };
}

pub(super) use calls;
