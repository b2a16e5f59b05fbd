//! Cases for the state in which a node starts.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::{io, iter};

use crate::initial_state::StorageHelper;
use crate::storage::{RaftLogStorage, RaftSnapshotBuilder, RaftStateMachine};
use crate::testing::log::probe::{
    append, apply, blanks, change, changed, expect_log, id, ids, same, same_ids, vote,
};
use crate::testing::log::{StoreBuilder, Suite};
use crate::type_config::RaftTypeConfig;
use crate::type_config::alias::MembershipOf;
use crate::types::raft_state::RaftState;

impl<C, LS, SM, B, G> Suite<C, LS, SM, B, G>
where
    C: RaftTypeConfig,
    C::D: Debug,
    C::R: Debug,
    C::Term: From<u64>,
    C::NodeId: From<u64>,
    C::Node: Default,
    MembershipOf<C>: From<BTreeMap<C::NodeId, C::Node>>,
    LS: RaftLogStorage<C>,
    SM: RaftStateMachine<C>,
    B: StoreBuilder<C, LS, SM, G>,
    G: Send + Sync,
{
    /// Empty stores have the state of a new node.
    pub async fn get_initial_state_without_init(mut store: LS, mut sm: SM) -> Result<(), io::Error> {
        let found = Self::initial_state(&mut store, &mut sm).await?;
        let mut fresh = RaftState::<C>::fresh(vote::<C>(0, 0, false));
        fresh.vote_last_modified = found.vote_last_modified();
        same("the state of empty stores", found, fresh)
    }

    /// With an empty log, the state machine's membership is effective.
    pub async fn get_initial_state_membership_from_empty_log_and_sm(
        mut store: LS,
        mut sm: SM,
    ) -> Result<(), io::Error> {
        Self::apply_membership(&mut sm, 1, 1).await?;
        let state = Self::initial_state(&mut store, &mut sm).await?;
        let effective = &**state.membership_state.effective();
        same_ids(
            "the membership in force, of the state machine alone",
            [effective],
            [&changed::<C>(1, 1, &[3, 4, 5])],
        )
    }

    /// A membership in the log is ignored if the state machine has a newer one.
    pub async fn get_initial_state_membership_from_sm_inlog_is_smaller(
        mut store: LS,
        mut sm: SM,
    ) -> Result<(), io::Error> {
        append(&mut store, blanks::<C>(&[(0, 0)])).await?;
        append(&mut store, [change::<C>(1, 1, &[1, 2, 3])]).await?;
        Self::apply_membership(&mut sm, 2, 2).await?;
        let state = Self::initial_state(&mut store, &mut sm).await?;
        let effective = &**state.membership_state.effective();
        same_ids(
            "the membership in force, where the log's is older",
            [effective],
            [&changed::<C>(2, 2, &[3, 4, 5])],
        )
    }

    /// A membership in the log is effective if it is newer than the state machine's.
    pub async fn get_initial_state_membership_from_log_insm_is_smaller(
        mut store: LS,
        mut sm: SM,
    ) -> Result<(), io::Error> {
        Self::apply_membership(&mut sm, 1, 1).await?;
        append(&mut store, blanks::<C>(&[(0, 0), (1, 1)])).await?;
        append(&mut store, [change::<C>(2, 2, &[1, 2, 3])]).await?;
        let state = Self::initial_state(&mut store, &mut sm).await?;
        let effective = &**state.membership_state.effective();
        same_ids(
            "the membership in force, where the log's is newer",
            [effective],
            [&changed::<C>(2, 2, &[1, 2, 3])],
        )
    }

    /// The vote, the last log id and the last applied entry come from the stores.
    pub async fn get_initial_state_with_state(mut store: LS, mut sm: SM) -> Result<(), io::Error> {
        Self::default_vote(&mut store).await?;
        append(&mut store, blanks::<C>(&[(0, 0), (3, 1), (3, 2)])).await?;
        apply(&mut sm, blanks::<C>(&[(0, 0), (3, 1)])).await?;
        let state = Self::initial_state(&mut store, &mut sm).await?;
        same_ids("the last log id", state.log_ids.last().cloned(), [id::<C>(3, 2)])?;
        same_ids("the last applied entry", state.applied.clone(), [id::<C>(3, 1)])?;
        same_ids("what is known to be committed", state.local_committed().cloned(), [id::<C>(3, 1)])?;
        same_ids("what a leader said is committed", state.cluster_committed().cloned(), [])?;
        same_ids("the vote", [state.vote_ref().clone()], [vote::<C>(1, 0, false)])
    }

    /// A log that continues after the last applied entry is not changed.
    pub async fn get_initial_state_last_log_gt_sm(mut store: LS, mut sm: SM) -> Result<(), io::Error> {
        append(&mut store, blanks::<C>(&[(0, 0), (1, 1), (2, 2)])).await?;
        apply(&mut sm, blanks::<C>(&[(0, 0), (1, 1)])).await?;
        let state = Self::initial_state(&mut store, &mut sm).await?;
        same_ids(
            "the last log id, greater than what is applied",
            state.log_ids.last().cloned(),
            [id::<C>(2, 2)],
        )
    }

    /// A log that ends before the last applied entry is purged up to that entry.
    pub async fn get_initial_state_last_log_lt_sm(mut store: LS, mut sm: SM) -> Result<(), io::Error> {
        append(&mut store, blanks::<C>(&[(0, 0), (1, 1), (1, 2)])).await?;
        apply(&mut sm, blanks::<C>(&[(0, 0), (1, 1), (1, 2), (3, 3)])).await?;
        let state = Self::initial_state(&mut store, &mut sm).await?;
        let applied = Some(id::<C>(3, 3));
        same_ids("the last log id, where more is applied", state.log_ids.last().cloned(), applied.clone())?;
        same_ids("the last purged, where more is applied", state.log_ids.purged().cloned(), applied.clone())?;
        expect_log(&mut store, "after a purge beyond the end", applied.clone(), applied).await
    }

    /// If the start purges the log beyond the current snapshot, it builds a new snapshot.
    pub async fn get_initial_state_last_log_lt_sm_past_snapshot(
        mut store: LS,
        mut sm: SM,
    ) -> Result<(), io::Error> {
        append(&mut store, blanks::<C>(&[(0, 0), (1, 1), (1, 2)])).await?;
        apply(&mut sm, blanks::<C>(&[(0, 0), (1, 1)])).await?;
        let builder = sm.try_create_snapshot_builder(true).await;
        builder.ok_or_else(|| io::Error::other("a forced snapshot was refused"))?.build_snapshot().await?;
        apply(&mut sm, blanks::<C>(&[(1, 2), (3, 3)])).await?;
        let state = Self::initial_state(&mut store, &mut sm).await?;
        same_ids("the last purged log id", state.log_ids.purged().cloned(), [id::<C>(3, 3)])?;
        same_ids("the end of the new snapshot", state.snapshot_meta.last_log_id, [id::<C>(3, 3)])
    }

    /// It is an error if the state machine lacks purged entries, even if no committed log id is saved.
    pub async fn get_initial_state_sm_lt_purged(mut store: LS, mut sm: SM) -> Result<(), io::Error> {
        append(&mut store, blanks::<C>(&[(0, 0), (1, 1), (1, 2), (1, 3)])).await?;
        apply(&mut sm, blanks::<C>(&[(0, 0), (1, 1)])).await?;
        store.purge(id::<C>(1, 2)).await?;
        Self::expect_refusal(store, sm, "Cannot re-apply logs").await
    }

    /// It is an error if the log continues after the applied index with entries of an older leader.
    pub async fn get_initial_state_inverted_log_order(store: LS, sm: SM) -> Result<(), io::Error> {
        Self::expect_inverted(store, sm, &[(0, 0), (1, 1), (1, 2)], &[(0, 0), (3, 1)]).await
    }

    /// It is an error if the log and the state machine have different entries at the same index.
    pub async fn get_initial_state_conflict_at_same_index(store: LS, sm: SM) -> Result<(), io::Error> {
        Self::expect_inverted(store, sm, &[(0, 0), (1, 1), (1, 2)], &[(0, 0), (1, 1), (3, 2)]).await
    }

    /// The last log id of each leader is known, no matter how far the log is purged.
    pub async fn get_initial_state_log_ids(mut store: LS, mut sm: SM) -> Result<(), io::Error> {
        let log = [(0, 0), (1, 1), (1, 2), (2, 3), (2, 4), (2, 5), (5, 6), (5, 7)];
        let lasts = [(0, 0), (1, 2), (2, 5), (5, 7)];
        append(&mut store, blanks::<C>(&log)).await?;
        apply(&mut sm, blanks::<C>(&log)).await?;
        for purged in iter::once(None).chain(log.map(Some)) {
            let purged_id = purged.map(|(term, index)| id::<C>(term, index));
            if let Some(purged_id) = purged_id.clone() {
                store.purge(purged_id).await?;
            }
            let state = Self::initial_state(&mut store, &mut sm).await?;
            let upto = purged.map_or(0, |(_, index)| index + 1);
            let when = format!("of a log that begins at index {upto}");
            same_ids(&format!("the last purged log id {when}"), state.log_ids.purged().cloned(), purged_id)?;
            let left = lasts.into_iter().filter(|(_, index)| *index >= upto);
            same_ids(
                &format!("the last log id of each leader {when}"),
                state.log_ids.key_log_ids().cloned(),
                ids::<C>(left),
            )?;
        }
        Ok(())
    }

    /// Committed entries are applied again. A store that does not save the committed log id passes.
    pub async fn get_initial_state_re_apply_committed(mut store: LS, mut sm: SM) -> Result<(), io::Error> {
        let log = [(0, 0), (1, 1), (1, 2), (1, 3), (1, 4), (1, 5)];
        append(&mut store, blanks::<C>(&log)).await?;
        apply(&mut sm, blanks::<C>(&log[..3])).await?;
        store.save_committed(Some(id::<C>(1, 4))).await?;
        let Some(kept) = store.read_committed().await? else { return Ok(()) };
        same_ids("what was saved as committed", [kept], [id::<C>(1, 4)])?;
        let state = Self::initial_state(&mut store, &mut sm).await?;
        same_ids("the last applied entry of the state", state.applied.clone(), [id::<C>(1, 4)])?;
        let (applied, _) = sm.applied_state().await?;
        same_ids("the last applied entry of the state machine", applied, [id::<C>(1, 4)])
    }

    async fn initial_state(store: &mut LS, sm: &mut SM) -> Result<RaftState<C>, io::Error> {
        Ok(StorageHelper::new(store, sm).with_id(0.into()).get_initial_state().await?)
    }

    async fn apply_membership(sm: &mut SM, term: u64, index: u64) -> Result<(), io::Error> {
        apply(sm, (0..index).flat_map(|index| blanks::<C>(&[(0, index)]))).await?;
        apply(sm, [change::<C>(term, index, &[3, 4, 5])]).await
    }

    async fn expect_inverted(
        mut store: LS,
        mut sm: SM,
        log: &[(u64, u64)],
        applied: &[(u64, u64)],
    ) -> Result<(), io::Error> {
        append(&mut store, blanks::<C>(log)).await?;
        apply(&mut sm, blanks::<C>(applied)).await?;
        Self::expect_refusal(store, sm, "inverted log order").await
    }

    async fn expect_refusal(mut store: LS, mut sm: SM, reason: &str) -> Result<(), io::Error> {
        let text = match Self::initial_state(&mut store, &mut sm).await {
            Ok(state) => format!("{state:?}"),
            Err(error) if error.to_string().contains(reason) => return Ok(()),
            Err(error) => error.to_string(),
        };
        Err(io::Error::other(format!(
            "a log that contradicts the state machine is an error, {reason:?}; there was: {text}"
        )))
    }
}
