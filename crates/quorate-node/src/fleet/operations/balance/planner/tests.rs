//! Properties of the planner, on random clusters.

use super::Availability::{Draining, Full, Gone, Silent, Up};
use super::*;
use crate::fleet::model::catalog::CatalogCommand;
use crate::fleet::model::reports::SpaceReport;
use crate::testing::Random;

fn apply(plans: &mut Plans, command: CatalogCommand) {
    plans.apply(plans.revision + 1, command).unwrap();
}

fn topology(nodes: NodeId, zones: u64) -> Topology {
    let zones = (1..=nodes).filter_map(|node| Some((node, node.checked_rem(zones)?.to_string()))).collect();
    Topology { nodes: (1..=nodes).map(|node| (node, Up)).collect(), zones, ..Topology::default() }
}

fn created(groups: u64, copies: usize, topology: &Topology) -> Plans {
    let mut plans = Plans::default();
    let mut planner = Planner::new(Shares::default(), topology);
    let groups = (0..groups).map(|id| (id, planner.place(id, &Placement::voters([]), copies).unwrap()));
    apply(&mut plans, CatalogCommand::CreateMany { groups: groups.collect() });
    plans
}

/// Begins the next moves, checks each, and returns their number.
fn begin(plans: &mut Plans, topology: &Topology) -> usize {
    let moves = Vec::from_iter(next_moves(plans, topology));
    for (id, new) in &moves {
        let (plan, old) = (&plans.groups[id], &plans.groups[id].placement);
        let healthy = |it: &Placement| it.nodes().filter(|node| topology.of(*id, *node).responds()).count();
        assert!(old.copies.is_some() && new.copies == old.copies && new.validation_error().is_none());
        assert!(new != old && new.voters.len() >= old.voters.len() && healthy(new) >= healthy(old));
        let (added, dropped) = (&new.voters - &old.voters, &old.voters - &new.voters);
        assert!(added.len() <= 1, "{old:?} to {new:?}");
        assert!(added.iter().all(|node| topology.of(*id, *node) == Up || plan.replica_id(*node).is_some()));
        assert!(plan.is_moving || dropped.iter().all(|node| topology.of(*id, *node) != Silent));
    }
    let count = moves.len();
    apply(plans, CatalogCommand::Balance { basis: plans.revision, moves });
    count
}

/// Ends the moves that can end, in a random order, until none begins. Returns their number.
fn until_rest(plans: &mut Plans, topology: &Topology, random: &mut Random) -> usize {
    let mut total = 0;
    loop {
        let begun = begin(plans, topology);
        total += begun;
        let can_end = |id, plan| topology.has_quorum(id, plan) && topology.failed_target(id, plan).is_none();
        let moving = plans.groups.iter().filter(|(id, plan)| plan.is_moving && can_end(**id, plan));
        let moving = Vec::from_iter(moving.map(|(id, plan)| (*id, plan.revision)));
        assert!(begun == 0 || moving.len() <= plans.balancing.moves_max);
        assert!(total <= 10 * plans.groups.len(), "no rest in {topology:?}");
        if moving.is_empty() && begun == 0 {
            return total;
        }
        for (group, revision) in moving.into_iter().filter(|_| random.below(4) > 0) {
            apply(plans, CatalogCommand::Settle { group, revision });
        }
    }
}

fn spread(counts: &BTreeMap<NodeId, usize>, topology: &Topology) -> usize {
    let counts = topology.nodes.keys().map(|node| count(counts, *node));
    counts.clone().max().unwrap() - counts.min().unwrap()
}

#[test]
fn any_changes_of_the_members_keep_the_copies_and_end_in_an_even_rest() {
    for seed in 0..200 {
        let mut random = Random::new(seed);
        let (copies, zones) = (random.pick([1, 2, 3, 3, 5]), random.pick([0, 0, 2, 3]));
        let nodes = copies + random.below(4);
        let mut plans = created(8 + random.below(20), copies as usize, &topology(copies, 0));
        apply(&mut plans, CatalogCommand::CreateMany { groups: vec![(99, Placement::voters([1]))] });
        plans.balancing.moves_max = random.pick([1, 4, 100]);
        let (healed, mut faulty) = (topology(nodes, zones), topology(nodes, zones));
        for _ in 0..3 {
            begin(&mut plans, &faulty);
            faulty.nodes.insert(1 + random.below(nodes), random.pick([Up, Full, Silent, Draining, Gone]));
            faulty.stopped.insert((random.below(8), 1 + random.below(nodes)));
        }
        until_rest(&mut plans, &faulty, &mut random);
        for (&id, plan) in plans.groups.range(..99).filter(|(id, plan)| faulty.has_quorum(**id, plan)) {
            let voters = &plan.placement.voters;
            let has_spare = (1..=nodes).any(|node| faulty.of(id, node) == Up && !voters.contains(&node));
            let must_move = plan.is_moving || voters.iter().any(|node| faulty.of(id, *node).is_leaving());
            assert!(!(has_spare && must_move), "seed {seed}: {plan:?} in {faulty:?}");
        }
        until_rest(&mut plans, &healed, &mut random);
        for (_, plan) in plans.groups.range(..99) {
            let used = BTreeSet::from_iter(plan.placement.nodes().filter_map(|node| healed.zones.get(&node)));
            assert_eq!(used.len() as u64, zones.min(copies), "seed {seed}: {plan:?}");
        }
        let Shares { replicas, leaders, .. } = Shares::of(&plans);
        let is_even = spread(&replicas, &healed) <= 1 && spread(&leaders, &healed) <= 2;
        assert!(zones > 0 || is_even, "seed {seed}: {replicas:?}, {leaders:?}");
    }
}

#[test]
fn a_fourth_node_gets_its_share_with_few_moves() {
    let (mut plans, four) = (created(1200, 3, &topology(3, 0)), topology(4, 0));
    assert_eq!(begin(&mut plans, &topology(3, 0)), 0, "new groups are even");
    let moves = until_rest(&mut plans, &four, &mut Random::new(1));
    let Shares { replicas, leaders, .. } = Shares::of(&plans);
    assert_eq!((spread(&replicas, &four), spread(&leaders, &four)), (0, 0));
    assert!(moves <= 950, "{moves} moves for 900 replicas");
}

#[test]
fn fewer_copies_keep_the_healthy_ones() {
    let mut three = topology(3, 0);
    three.nodes.extend([(1, Silent), (2, Draining)]);
    let mut planner = Planner::new(Shares::default(), &three);
    assert_eq!(planner.place(7, &Placement::voters([1, 2, 3]), 2).unwrap().voters, [2, 3].into());
    assert_eq!(planner.place(8, &Placement::voters([]), 3), None);
}

#[test]
fn a_move_that_was_taken_back_leaves_an_old_voter_that_is_gone() {
    let (mut plans, mut five) = (created(1, 3, &topology(3, 0)), topology(5, 0));
    for (changes, last) in
        [([(3, Draining), (5, Full)], 4), ([(3, Up), (4, Draining)], 3), ([(3, Gone), (5, Up)], 5)]
    {
        five.nodes.extend(changes);
        assert_eq!(begin(&mut plans, &five), 1);
        assert_eq!(plans.groups[&0].placement.voters, [1, 2, last].into());
    }
}

#[test]
fn a_lost_copy_is_replaced_before_a_drained_one() {
    let (mut plans, mut four) = (created(1, 3, &topology(3, 0)), topology(4, 0));
    four.nodes.extend([(1, Draining), (2, Gone), (3, Draining)]);
    assert_eq!(begin(&mut plans, &four), 1);
    assert_eq!(plans.groups[&0].placement.voters, [1, 3, 4].into());
}

#[test]
fn a_drained_replica_that_must_stay_gives_up_the_leadership() {
    let (mut plans, mut three) = (created(3, 3, &topology(3, 0)), topology(3, 0));
    three.nodes.insert(3, Draining);
    assert_eq!(until_rest(&mut plans, &three, &mut Random::new(1)), 1);
    let Shares { replicas, leaders, .. } = Shares::of(&plans);
    assert_eq!((count(&replicas, 3), count(&leaders, 3)), (3, 0));
}

#[test]
fn a_node_shares_groups_with_all_others() {
    let plans = created(1200, 3, &topology(30, 0));
    for node in 1..=30 {
        let own = plans.groups.values().filter(|plan| plan.placement.voters.contains(&node));
        assert_eq!(BTreeSet::from_iter(own.flat_map(|plan| plan.placement.nodes())).len(), 30);
    }
}

#[test]
fn a_small_disk_takes_only_what_fits_and_sheds_only_its_excess() {
    let (mut plans, mut four) = (created(40, 3, &topology(3, 0)), topology(4, 0));
    // Node 4 has 1,000 bytes. The groups grow to 85 % and to 100 % of that.
    for (size, expected) in [(80, 10), (85, 10), (100, 8), (100, 8)] {
        let report = |node| {
            let own = plans.groups.iter().filter(|(_, plan)| plan.placement.voters.contains(&node));
            let sizes = Vec::from_iter(own.map(|(id, _)| (size, *id)));
            SpaceReport::new(if node == 4 { 1000 - size * sizes.len() as u64 } else { u64::MAX }, sizes)
        };
        four.overfull = (1..=4).filter(|node| report(*node).is_nearly_full()).collect();
        four.space = FleetSpace::of(&(1..=4).map(|node| (node, report(node))).collect());
        for _ in 0..2 {
            begin(&mut plans, &four);
            assert_eq!(count(&Shares::of(&plans).replicas, 4), expected, "at {size} bytes");
        }
        for (group, plan) in plans.groups.clone() {
            apply(&mut plans, CatalogCommand::Settle { group, revision: plan.revision });
        }
    }
}

#[test]
fn a_fleet_that_grows_keeps_no_fixed_set_of_nodes() {
    let mut plans = created(120, 3, &topology(3, 0));
    (4..=9).for_each(|nodes| _ = until_rest(&mut plans, &topology(nodes, 0), &mut Random::new(1)));
    let together = plans.groups.values().filter(|plan| plan.placement.voters.is_superset(&[1, 2].into()));
    assert!(together.count() <= 20, "of 40 groups on each");
}
