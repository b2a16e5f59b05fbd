//! Pins each row of the table, because members of other releases depend on it.

use super::*;
use crate::api::member::Uid;
use crate::state::application::command::decode;

fn body<C: Call>(request: C::Request) -> Bytes {
    C::encode_request(request, Duration::ZERO).unwrap()
}

/// Returns the kind.
#[track_caller]
fn pin_topic<C: Call>(kind: u32, route: Route, access: TopicAccess) -> u32 {
    assert_eq!(C::KIND, kind);
    assert_eq!(C::ROUTE, route);
    assert_eq!(Topic::of_kind(kind).unwrap().access(), access);
    kind
}

/// `bytes` begins with the number of the variant.
#[track_caller]
fn pin_request<C: Call>(request: C::Request, bytes: &[u8], route: Route, access: RequestAccess) {
    assert_eq!(C::KIND, 2);
    assert_eq!(C::ROUTE, route);

    let body = body::<C>(request);
    let zero_timeout: &[u8] = &[0, 0];
    assert_eq!(body, [zero_timeout, bytes].concat());
    assert_eq!(decode::<PeerCall>(&body).unwrap().request.access(), access);
}

#[test]
fn topics_keep_their_kind_route_and_access() {
    let pinned = [
        pin_topic::<Relay>(99, Route::Bulk, TopicAccess::Members),
        pin_topic::<Report>(100, Route::Bulk, TopicAccess::Members),
        pin_topic::<Health>(101, Route::Bulk, TopicAccess::Members),
        pin_topic::<Application>(102, Route::Bulk, TopicAccess::Members),
        pin_topic::<Reach>(103, Route::Bulk, TopicAccess::Members),
        pin_topic::<Clocks>(104, Route::Control, TopicAccess::Members),
        pin_topic::<Verify>(106, Route::Bulk, TopicAccess::Members),
        pin_topic::<History>(110, Route::Bulk, TopicAccess::Members),
        pin_topic::<Version>(111, Route::Bulk, TopicAccess::Public),
        pin_topic::<Examples>(112, Route::Bulk, TopicAccess::Public),
        pin_topic::<Link>(114, Route::NewConnection, TopicAccess::Members),
        pin_topic::<LinkedVoters>(115, Route::Control, TopicAccess::Members),
        pin_topic::<CommitObstacle>(116, Route::Bulk, TopicAccess::Members),
        pin_topic::<MetadataRevision>(117, Route::Bulk, TopicAccess::Members),
        pin_topic::<MetadataLease>(118, Route::Bulk, TopicAccess::Members),
        pin_topic::<AppliesMetadata>(119, Route::Bulk, TopicAccess::Members),
        pin_topic::<Commands>(120, Route::Bulk, TopicAccess::Public),
        pin_topic::<Stopped>(121, Route::Bulk, TopicAccess::Members),
        pin_topic::<LinkedWithSpace>(122, Route::Control, TopicAccess::Members),
        pin_topic::<PrepareRemoval>(123, Route::Control, TopicAccess::Members),
        pin_topic::<Reports>(124, Route::Control, TopicAccess::Members),
        pin_topic::<Fetch>(125, Route::Bulk, TopicAccess::Members),
    ];

    let known: Vec<u32> = (0..1000).filter(|kind| Topic::of_kind(*kind).is_some()).collect();
    assert_eq!(known, pinned, "each topic must be pinned");
    for reserved in [CALL_KIND, 105, 109, 113] {
        assert_eq!(Topic::of_kind(reserved), None);
    }
}

#[test]
fn requests_keep_their_bytes_route_and_access() {
    let change = MembershipChange::Promote { id: 7 };
    let change_bytes = encode(&(2_u8, &change)).unwrap();
    let member =
        Member { uid: Uid(9), peer_addr: "peer".into(), client_addr: "client".into(), command_version: None };
    let join_bytes = encode(&(4_u8, 7_u8, &member)).unwrap();
    let batch = CommandBatch(Vec::new());
    let state = StateRequest { to: 7, applied: 8 };

    pin_request::<ReadIndex>((), &[0], Route::Leader, RequestAccess::Members);
    pin_request::<Members>((), &[1], Route::Leader, RequestAccess::Members);
    pin_request::<Change>(change, &change_bytes, Route::Leader, RequestAccess::Members);
    pin_request::<TransferLeader>(7, &[3, 7], Route::Leader, RequestAccess::Members);
    pin_request::<Join>((7, member), &join_bytes, Route::Leader, RequestAccess::NamedNode);
    pin_request::<ProposeMany>(batch, &[5, 0], Route::LeaderFullTimeout, RequestAccess::Members);
    pin_request::<Bootstrap>(7, &[6, 7], Route::Bulk, RequestAccess::Anyone);
    pin_request::<HasSpace>((), &[7], Route::Bulk, RequestAccess::Members);
    pin_request::<Uptime>((), &[8], Route::Bulk, RequestAccess::Members);
    pin_request::<CheckLogOnly>((), &[9], Route::Bulk, RequestAccess::Members);
    pin_request::<PurgeWatermark>((), &[10], Route::Bulk, RequestAccess::Members);
    pin_request::<QuorumWatermark>((), &[11], Route::Bulk, RequestAccess::Members);
    pin_request::<HoldsState>((), &[12], Route::Bulk, RequestAccess::Members);
    pin_request::<SendState>(state, &[13, 7, 8], Route::Bulk, RequestAccess::Members);
    pin_request::<Time>(None, &[14, 0], Route::Bulk, RequestAccess::Members);
    pin_request::<GroupStamp>((), &[15], Route::Leader, RequestAccess::Members);
    pin_request::<RelayGroupStamp>((), &[16], Route::Leader, RequestAccess::Members);
    pin_request::<IsMember>(7, &[17, 7], Route::Bulk, RequestAccess::MembersOrNamedNode);
}

#[test]
fn streams_keep_their_kind() {
    assert_eq!(StreamPurpose::Groups.kind(), 1);
    assert_eq!(StreamPurpose::Query.kind(), 2);
    assert_eq!(StreamPurpose::Relay(0).kind(), 256);
    assert_eq!(StreamPurpose::Relay(255).kind(), 511);
}

#[test]
fn topics_keep_their_bodies() {
    assert_eq!(body::<Reach>(()), "");
    assert_eq!(body::<Health>(None), "");
    assert_eq!(body::<Examples>(OfferedRecord::Absent), "");
    assert_eq!(body::<Clocks>(None), "null");
    assert_eq!(body::<Stopped>(7), "7");
    assert_eq!(body::<Link>(None), format!("{:<10000}", "null"));
}

#[test]
fn the_response_to_another_request_is_unexpected() {
    let response = encode(&PeerResponse::HasSpace(true)).unwrap();
    assert_eq!(HasSpace::decode_response(response.clone()), Ok(true));
    assert_eq!(IsMember::decode_response(response), Err(PeerCallError::Unexpected));
}
