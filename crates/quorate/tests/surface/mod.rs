//! The public behaviour of the library: texts, encodings, and the default methods of its traits.

mod declare;
#[allow(dead_code)]
mod derives;
mod display;
mod errors;
#[cfg(feature = "serde")]
mod json;
mod network;
mod runtime;
mod storage;
#[cfg(v010)]
mod v010;
mod values;
mod wait;

/// The types whose parameters differ between the packages, with the parameters of `quorate`.
#[cfg(not(v010))]
use quorate as shapes;
#[cfg(v010)]
mod shapes {
    use quorate::Membership;

    pub type EntryPayload<D, I, N> = quorate::EntryPayload<D, Membership<I, N>>;
    pub type StoredMembership<L, I, N> = quorate::StoredMembership<L, Membership<I, N>>;
    pub type MembershipState<L, I, N> = quorate::MembershipState<L, Membership<I, N>>;
    pub type SnapshotMeta<L, I, N> = quorate::SnapshotMeta<L, Membership<I, N>>;
    pub type Snapshot<L, I, N, S> = quorate::Snapshot<L, Membership<I, N>, S>;
}
