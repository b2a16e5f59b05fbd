//! The macro `declare_raft_types!`.

/// Declares a type config: a type that names the types of an application.
///
/// List your own types after the name, in any order, with attributes if needed. A type may refer to others, as in
/// `Self::NodeId`. If a name occurs twice, the first one counts. The other types have defaults:
///
/// | name | default |
/// |---|---|
/// | `D`, `R` | `String` |
/// | `NodeId`, `Term` | `u64` |
/// | `Node` | [`impls::BasicNode`](crate::impls::BasicNode) |
/// | `LeaderId` | [`impls::leader_id_adv::LeaderId`](crate::impls::leader_id_adv::LeaderId) |
/// | `Vote` | [`impls::Vote`](crate::impls::Vote) |
/// | `Membership`, `MembershipEdit` | [`Membership`](crate::Membership), [`ChangeMembers`](crate::ChangeMembers) |
/// | `Payload` | [`impls::EntryPayload`](crate::impls::EntryPayload) |
/// | `Entry` | [`impls::Entry`](crate::impls::Entry) |
/// | `AsyncRuntime` | `impls::TokioRuntime` (feature `tokio-rt`) |
/// | `ErrorSource` | [`impls::BoxedErrorSource`](crate::impls::BoxedErrorSource) |
/// | `Responder<T>` | [`impls::ProgressResponder<Self, T>`](crate::impls::ProgressResponder) |
/// | `Batch<T>` | [`impls::InlineBatch<T>`](crate::impls::InlineBatch) |
///
/// Write the last two without a `where` clause, as in `Batch<T> = Vec<T>`. A `#[cfg]` before the name covers the whole
/// declaration.
///
#[cfg_attr(feature = "tokio-rt", doc = "```")]
#[cfg_attr(not(feature = "tokio-rt"), doc = "```text")]
/// quorate::declare_raft_types!(
///     /// Counts.
///     pub Counter:
///         D = u64,
///         R = u64,
///         NodeId = u32,
/// );
/// ```
#[macro_export]
macro_rules! declare_raft_types {
    (
        $(#[$outer:meta])* $vis:vis $config:ident
        $(: $( $(#[$inner:meta])* $name:ident $(<$parameter:ident>)? = $type:ty ),* $(,)? )?
    ) => {
        $(#[$outer])*
        #[derive(Debug, Clone, Copy, Default, Eq, PartialEq, Ord, PartialOrd)]
        #[$crate::macros::followed_by(impl $crate::RaftTypeConfig for $config {
            // The first type for a name counts, so the given types come before the defaults.
            $crate::macros::expand!(
                KEYED,
                (NAME, ATTRIBUTES, PARAMETER, BOUND, TYPE) => { ATTRIBUTES type NAME PARAMETER = TYPE BOUND; },
                $($((
                    $name,
                    $(#[$inner])*,
                    $(<$parameter>)?,
                    $(where $parameter: $crate::OptionalSend + 'static)?,
                    $type
                ),)*)?
                (D, , , , ::std::string::String),
                (R, , , , ::std::string::String),
                (NodeId, , , , u64),
                (Node, , , , $crate::impls::BasicNode),
                (Term, , , , u64),
                (LeaderId, , , , $crate::impls::leader_id_adv::LeaderId<Self::Term, Self::NodeId>),
                (Vote, , , , $crate::impls::Vote<Self::LeaderId>),
                (Membership, , , , $crate::impls::Membership<Self::NodeId, Self::Node>),
                (MembershipEdit, , , , $crate::impls::ChangeMembers<Self::NodeId, Self::Node>),
                (Payload, , , , $crate::impls::EntryPayload<Self::D, Self::Membership>),
                (Entry, , , , $crate::impls::Entry<
                    <Self::LeaderId as $crate::vote::RaftLeaderId>::Committed,
                    Self::Payload,
                >),
                (AsyncRuntime, , , , $crate::impls::TokioRuntime),
                (ErrorSource, , , , $crate::impls::BoxedErrorSource),
                (Responder, , <T>, where T: $crate::OptionalSend + 'static, $crate::impls::ProgressResponder<Self, T>),
                (Batch, , <T>, where T: $crate::OptionalSend + 'static, $crate::impls::InlineBatch<T>),
            );
        })]
        $vis struct $config {}
    };
}
