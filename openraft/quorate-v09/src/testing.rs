//! A test suite for stores, and helpers that create log ids and entries.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::io;
use std::marker::PhantomData;

use quorate::AsyncRuntime as _;
use quorate::testing::log as engine;
use ref_cast::RefCast as _;

use crate::bridge::errors::{io_error, storage_error};
use crate::bridge::storage::{Log, Machine};
use crate::bridge::types::Types;
use crate::entry::RaftEntry as _;
use crate::storage::{Adaptor, RaftLogStorage, RaftStateMachine, Stored};
use crate::{
    CommittedLeaderId, Entry, ErrorSubject, ErrorVerb, LogId, Membership, NodeId, RaftStorage,
    RaftTypeConfig, StorageError, Vote, add_async_trait,
};

/// The id of the entry that `node_id` proposed in `term`.
pub fn log_id<NID: NodeId>(term: u64, node_id: NID, index: u64) -> LogId<NID> {
    LogId::new(CommittedLeaderId::new(term, node_id), index)
}

/// An entry without a payload.
pub fn blank_ent<C: RaftTypeConfig>(term: u64, node_id: C::NodeId, index: u64) -> Entry<C> {
    Entry::new_blank(log_id(term, node_id, index))
}

/// An entry with a membership of the voters in `config`.
pub fn membership_ent<C: RaftTypeConfig>(
    term: u64,
    node_id: C::NodeId,
    index: u64,
    config: Vec<BTreeSet<C::NodeId>>,
) -> Entry<C> {
    Entry::new_membership(log_id(term, node_id, index), Membership::new(config, ()))
}

/// Creates empty stores for each case of the [`Suite`].
#[add_async_trait]
pub trait StoreBuilder<C: RaftTypeConfig, LS: RaftLogStorage<C>, SM: RaftStateMachine<C>, G = ()>:
    Send + Sync
{
    /// Returns a guard, such as a temporary directory, and the stores. The guard is dropped after the case.
    async fn build(&self) -> Stored<C, (G, LS, SM)>;
}

impl<C, S, F, Fu> StoreBuilder<C, Adaptor<C, S>, Adaptor<C, S>> for F
where
    C: RaftTypeConfig,
    S: RaftStorage<C>,
    F: Fn() -> Fu + Send + Sync,
    Fu: Future<Output = S> + crate::OptionalSend,
{
    async fn build(&self) -> Stored<C, ((), Adaptor<C, S>, Adaptor<C, S>)> {
        let (log, machine) = Adaptor::new(self().await);
        Ok(((), log, machine))
    }
}

/// A builder for the engine's suite.
#[derive(ref_cast::RefCast)]
#[repr(transparent)]
struct Builder<B>(B);

impl<C, LS, SM, B, G> engine::StoreBuilder<Types<C>, Log<LS>, Machine<SM>, G> for Builder<B>
where
    C: RaftTypeConfig,
    LS: RaftLogStorage<C>,
    SM: RaftStateMachine<C>,
    B: StoreBuilder<C, LS, SM, G>,
{
    async fn build(&self) -> Result<(G, Log<LS>, Machine<SM>), quorate::StorageError<Types<C>>> {
        let failed = |error| {
            quorate::StorageError::from_io_error(
                quorate::ErrorSubject::Store,
                quorate::ErrorVerb::Write,
                io_error(error),
            )
        };
        let (guard, log, machine) = self.0.build().await.map_err(failed)?;
        Ok((guard, Log(log), Machine(machine)))
    }
}

type Cases<C, LS, SM, B, G> = engine::Suite<Types<C>, Log<LS>, Machine<SM>, Builder<B>, G>;

/// Checks that a log store and a state machine keep their contract. The cases are those of [`quorate::testing::log`].
pub struct Suite<C, LS, SM, B, G>(PhantomData<(C, LS, SM, B, G)>)
where
    C: RaftTypeConfig,
    C::D: Debug,
    C::R: Debug,
    LS: RaftLogStorage<C>,
    SM: RaftStateMachine<C>,
    B: StoreBuilder<C, LS, SM, G>,
    G: Send + Sync;

/// Defines `test_store`, and each case as the engine's case of the same name or of the one after `=`.
macro_rules! cases {
    ($($case:ident $(= $engine:ident)?,)*) => {
        /// Runs all cases that need one pair of stores, each on a new tokio runtime, until one fails.
        pub fn test_store(builder: &B) -> Stored<C, ()> {
            Self::run(builder, Self::save_vote)?;
            $(Self::run(builder, Self::$case)?;)*
            Ok(())
        }

        $(cases!(@case $case $($engine)? $case);)*
    };
    (@case $case:ident $engine:ident $($unused:ident)?) => {
        #[doc = concat!("The case [`", stringify!($engine), "`](quorate::testing::log::Suite::", stringify!($engine), ").")]
        pub async fn $case(store: LS, sm: SM) -> Stored<C, ()> {
            named(stringify!($case), Cases::<C, LS, SM, B, G>::$engine(Log(store), Machine(sm)).await)
        }
    };
}

impl<C, LS, SM, B, G> Suite<C, LS, SM, B, G>
where
    C: RaftTypeConfig,
    C::D: Debug,
    C::R: Debug,
    C::NodeId: From<u64>,
    LS: RaftLogStorage<C>,
    SM: RaftStateMachine<C>,
    B: StoreBuilder<C, LS, SM, G>,
    G: Send + Sync,
{
    /// Runs all cases, each on a new tokio runtime, until one fails.
    pub fn test_all(builder: B) -> Stored<C, ()> {
        Self::test_store(&builder)?;
        quorate_rt_tokio::TokioRuntime::run(Self::transfer_snapshot(&builder))
    }

    cases! {
        last_membership_in_log_initial,
        last_membership_in_log,
        last_membership_in_log_multi_step,
        get_membership_initial,
        get_membership_from_log_and_empty_sm,
        get_membership_from_empty_log_and_sm,
        get_membership_from_log_le_sm_last_applied,
        get_membership_from_log_gt_sm_last_applied_1,
        get_membership_from_log_gt_sm_last_applied_2,
        get_initial_state_without_init,
        get_initial_state_with_state,
        get_initial_state_membership_from_log_and_sm = get_initial_state_membership_from_log_insm_is_smaller,
        get_initial_state_last_log_gt_sm,
        get_initial_state_last_log_lt_sm,
        get_initial_state_log_ids,
        get_initial_state_re_apply_committed,
        get_log_entries,
        limited_get_log_entries,
        try_get_log_entry,
        initial_logs,
        get_log_state,
        get_log_id,
        last_id_in_log,
        last_applied_state,
        purge_logs_upto_0,
        purge_logs_upto_5,
        purge_logs_upto_20,
        delete_logs_since_11 = delete_logs_after_11,
        delete_logs_since_0 = delete_logs_after_none,
        append_to_log,
        snapshot_meta,
        apply_single,
        apply_multiple,
    }

    /// The store returns the vote that it saved.
    pub async fn save_vote(mut store: LS, _sm: SM) -> Stored<C, ()> {
        let saved = Vote::new_committed(3, 5.into());
        store.save_vote(&saved).await?;
        let found = store.read_vote().await?;
        let wrong = io::Error::other(format!("the vote {saved} was saved, and the store gave {found:?}"));
        named("save_vote", if found == Some(saved) { Ok(()) } else { Err(wrong) })
    }

    /// A snapshot of one state machine is installed on another one.
    pub async fn transfer_snapshot(builder: &B) -> Stored<C, ()> {
        named(
            "transfer_snapshot",
            Cases::<C, LS, SM, B, G>::transfer_snapshot(Builder::ref_cast(builder)).await,
        )
    }

    /// Appends the entries 0 to 10, and saves a vote.
    pub async fn feed_10_logs_vote_self(sto: &mut LS) -> Stored<C, ()> {
        Cases::<C, LS, SM, B, G>::feed_10_logs_vote_self(Log::ref_cast_mut(sto)).await.map_err(storage_error)
    }

    /// Saves a vote for node 0 in term 1.
    pub async fn default_vote(sto: &mut LS) -> Stored<C, ()> {
        sto.save_vote(&Vote::new(1, 0.into())).await
    }

    fn run(builder: &B, case: impl AsyncFnOnce(LS, SM) -> Stored<C, ()>) -> Stored<C, ()> {
        quorate_rt_tokio::TokioRuntime::run(async {
            let (_guard, log, machine) = builder.build().await?;
            case(log, machine).await
        })
    }
}

fn named<NID: NodeId>(case: &str, outcome: io::Result<()>) -> Result<(), StorageError<NID>> {
    outcome.map_err(|error| {
        let error = io::Error::other(format!("the store fails the case {case}: {error}"));
        StorageError::from_io_error(ErrorSubject::Store, ErrorVerb::Read, error)
    })
}
