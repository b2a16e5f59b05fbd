//! Cases for finding memberships in the log and the state machine.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;

use crate::initial_state::StorageHelper;
use crate::storage::{RaftLogStorage, RaftStateMachine};
use crate::testing::log::probe::{append, apply, blanks, change, changed, same_ids};
use crate::testing::log::{StoreBuilder, Suite};
use crate::type_config::RaftTypeConfig;
use crate::type_config::alias::MembershipOf;
use crate::type_config::alias::StoredMembershipOf;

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
    /// Empty stores have no membership.
    pub async fn last_membership_in_log_initial(mut store: LS, mut sm: SM) -> Result<(), io::Error> {
        let found = StorageHelper::new(&mut store, &mut sm).last_membership_in_log(0).await?;
        same_ids("memberships in an empty log", found, [])
    }

    /// The search covers only the log, starts at an index, and returns the last two memberships.
    pub async fn last_membership_in_log(mut store: LS, mut sm: SM) -> Result<(), io::Error> {
        apply(&mut sm, blanks::<C>(&[(0, 0)])).await?;
        apply(&mut sm, [change::<C>(1, 1, &[3, 4, 5])]).await?;
        let found = StorageHelper::new(&mut store, &mut sm).last_membership_in_log(0).await?;
        same_ids("memberships in the log while only the state machine has one", found, [])?;

        append(&mut store, blanks::<C>(&[(0, 0)])).await?;
        append(&mut store, [change::<C>(1, 1, &[1, 2, 3])]).await?;
        for (since, asked) in [
            (0, vec![changed::<C>(1, 1, &[1, 2, 3])]),
            (1, vec![changed::<C>(1, 1, &[1, 2, 3])]),
            (2, vec![]),
        ] {
            let found = StorageHelper::new(&mut store, &mut sm).last_membership_in_log(since).await?;
            same_ids(&format!("memberships in the log from index {since} on"), found, asked)?;
        }

        let more = [change::<C>(1, 2, &[1, 2]), change::<C>(1, 3, &[2, 3]), change::<C>(1, 4, &[3, 4])];
        append(&mut store, more).await?;
        append(&mut store, blanks::<C>(&[(1, 5)])).await?;
        for (since, asked) in [
            (0, vec![changed::<C>(1, 3, &[2, 3]), changed::<C>(1, 4, &[3, 4])]),
            (4, vec![changed::<C>(1, 4, &[3, 4])]),
            (5, vec![]),
        ] {
            let found = StorageHelper::new(&mut store, &mut sm).last_membership_in_log(since).await?;
            same_ids(&format!("the last two of four memberships from index {since} on"), found, asked)?;
        }
        Ok(())
    }

    /// The search covers a long log.
    pub async fn last_membership_in_log_multi_step(mut store: LS, mut sm: SM) -> Result<(), io::Error> {
        append(&mut store, blanks::<C>(&[(0, 0)])).await?;
        append(&mut store, [change::<C>(1, 1, &[1, 2, 3]), change::<C>(1, 2, &[3, 4, 5])]).await?;
        append(&mut store, (3..100).flat_map(|index| blanks::<C>(&[(1, index)]))).await?;
        let found = StorageHelper::new(&mut store, &mut sm).last_membership_in_log(0).await?;
        let (first, second) = (changed::<C>(1, 1, &[1, 2, 3]), changed::<C>(1, 2, &[3, 4, 5]));
        same_ids("memberships far from the end of the log", found, [first, second.clone()])?;

        append(&mut store, [change::<C>(1, 100, &[5, 6, 7])]).await?;
        let found = StorageHelper::new(&mut store, &mut sm).last_membership_in_log(0).await?;
        same_ids("memberships 98 entries apart", found, [second, changed::<C>(1, 100, &[5, 6, 7])])
    }

    /// Empty stores have the empty membership.
    pub async fn get_membership_initial(mut store: LS, mut sm: SM) -> Result<(), io::Error> {
        let none = StoredMembershipOf::<C>::default();
        Self::expect_membership(&mut store, &mut sm, "of empty stores", none.clone(), none).await
    }

    /// With a single membership in the log, that one is effective and the empty one is committed.
    pub async fn get_membership_from_log_and_empty_sm(mut store: LS, mut sm: SM) -> Result<(), io::Error> {
        append(&mut store, blanks::<C>(&[(0, 0)])).await?;
        append(&mut store, [change::<C>(1, 1, &[1, 2, 3])]).await?;
        let none = StoredMembershipOf::<C>::default();
        let in_log = changed::<C>(1, 1, &[1, 2, 3]);
        Self::expect_membership(&mut store, &mut sm, "of the log alone", none, in_log).await
    }

    /// With an empty log, the state machine's membership is both committed and effective.
    pub async fn get_membership_from_empty_log_and_sm(mut store: LS, mut sm: SM) -> Result<(), io::Error> {
        Self::apply_membership_at_1(&mut sm).await?;
        let applied = changed::<C>(1, 1, &[3, 4, 5]);
        Self::expect_membership(&mut store, &mut sm, "of the state machine alone", applied.clone(), applied)
            .await
    }

    /// Memberships in the log up to the last applied entry are ignored.
    pub async fn get_membership_from_log_le_sm_last_applied(
        mut store: LS,
        mut sm: SM,
    ) -> Result<(), io::Error> {
        Self::apply_membership_at_1(&mut sm).await?;
        apply(&mut sm, blanks::<C>(&[(1, 2)])).await?;
        append(&mut store, blanks::<C>(&[(0, 0)])).await?;
        append(&mut store, [change::<C>(1, 1, &[1, 2, 3])]).await?;
        let applied = changed::<C>(1, 1, &[3, 4, 5]);
        Self::expect_membership(&mut store, &mut sm, "of a log that is applied", applied.clone(), applied)
            .await
    }

    /// With one membership after the last applied entry, that one is effective and the state machine's is committed.
    pub async fn get_membership_from_log_gt_sm_last_applied_1(
        mut store: LS,
        mut sm: SM,
    ) -> Result<(), io::Error> {
        Self::apply_membership_at_1(&mut sm).await?;
        append(&mut store, blanks::<C>(&[(0, 0), (1, 1)])).await?;
        append(&mut store, [change::<C>(1, 2, &[7, 8, 9])]).await?;
        let (applied, in_log) = (changed::<C>(1, 1, &[3, 4, 5]), changed::<C>(1, 2, &[7, 8, 9]));
        Self::expect_membership(&mut store, &mut sm, "with one to be applied", applied, in_log).await
    }

    /// With two memberships after the last applied entry, the first is committed and the second is effective.
    pub async fn get_membership_from_log_gt_sm_last_applied_2(
        mut store: LS,
        mut sm: SM,
    ) -> Result<(), io::Error> {
        Self::apply_membership_at_1(&mut sm).await?;
        append(&mut store, blanks::<C>(&[(0, 0), (1, 1)])).await?;
        append(&mut store, [change::<C>(1, 2, &[7, 8, 9]), change::<C>(1, 3, &[1, 2, 3])]).await?;
        let (first, second) = (changed::<C>(1, 2, &[7, 8, 9]), changed::<C>(1, 3, &[1, 2, 3]));
        Self::expect_membership(&mut store, &mut sm, "with two to be applied", first, second).await
    }

    async fn apply_membership_at_1(sm: &mut SM) -> Result<(), io::Error> {
        apply(sm, blanks::<C>(&[(0, 0)])).await?;
        apply(sm, [change::<C>(1, 1, &[3, 4, 5])]).await
    }

    async fn expect_membership(
        store: &mut LS,
        sm: &mut SM,
        when: &str,
        committed: StoredMembershipOf<C>,
        effective: StoredMembershipOf<C>,
    ) -> Result<(), io::Error> {
        let found = StorageHelper::new(store, sm).get_membership().await?;
        same_ids(&format!("the committed membership {when}"), [&**found.committed()], [&committed])?;
        same_ids(&format!("the membership in force {when}"), [&**found.effective()], [&effective])
    }
}
