//! Follows every order of steps, from every start, in every world up to a bound.
//!
//! The promise: if a connected quorum can vote and store entries, and one of its voters has a sound state, then every path comes to rest
//! under a leader that accepts writes. In no world may the leadership go round in a circle.

use std::collections::BTreeMap;

use quorate_core::Time;

use crate::cluster::{Clock, Cluster, Step, TIMEOUT};
use crate::world::{Disk, Id, Link, State, VOTERS_MAX, Voter, World};

/// Where the paths from one state end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    AllAcceptWrites,
    OneStalls,
    OneCircles,
}

#[derive(Debug, Default)]
struct Counts {
    worlds: u64,
    starts: u64,
    promised: u64,
}

#[test]
fn three_voters_with_all_faults() {
    let kinds = all_kinds();
    let mut counts = Counts::default();
    for (first, one) in kinds.iter().enumerate() {
        for (second, two) in kinds.iter().enumerate().skip(first) {
            for three in &kinds[second..] {
                check_networks(
                    &[*one, *two, *three],
                    &[Link::Works, Link::SmallOnly, Link::Cut],
                    3,
                    &mut counts,
                );
            }
        }
    }
    println!("{counts:?}");
    assert!(counts.promised > 100_000, "{counts:?}");
}

#[test]
fn four_voters_with_two_faulty_ones_in_all_networks() {
    check_two_faulty(4, &[&[Link::Works, Link::SmallOnly, Link::Cut]], 6);
}

#[test]
fn five_voters_with_two_faulty_ones_and_four_bad_links() {
    check_two_faulty(5, &[&[Link::Works, Link::Cut], &[Link::Works, Link::SmallOnly]], 4);
}

fn check_two_faulty(size: usize, networks: &[&[Link]], bad_links_max: usize) {
    let fault_count = |voter: &Voter| {
        usize::from(voter.disk != Disk::Works)
            + usize::from(voter.state != State::Sound)
            + usize::from(voter.is_preferred)
    };
    let kinds = Vec::from_iter(all_kinds().into_iter().filter(|voter| fault_count(voter) <= 1));

    let mut counts = Counts::default();
    for (first, one) in kinds.iter().enumerate() {
        for two in &kinds[first..] {
            let mut voters = vec![*one, *two];
            voters.resize(size, Voter::default());
            for links in networks {
                check_networks(&voters, links, bad_links_max, &mut counts);
            }
        }
    }
    println!("{counts:?}");
    assert!(counts.promised > 10_000, "{counts:?}");
}

fn all_kinds() -> Vec<Voter> {
    let mut kinds = Vec::new();
    for disk in [Disk::Works, Disk::Slow, Disk::Full, Disk::Hangs, Disk::Repairing] {
        for state in [State::Sound, State::Damaged, State::Stuck, State::LogOnly] {
            let voter = Voter { disk, state, is_preferred: false };
            kinds.push(voter);
            // The priority of any other voter has no effect.
            kinds.extend(voter.serves().then_some(Voter { is_preferred: true, ..voter }));
        }
    }
    kinds
}

/// Checks these voters in each network of these kinds of links.
fn check_networks(voters: &[Voter], kinds: &[Link], bad_links_max: usize, counts: &mut Counts) {
    let count = |has: fn(&&Voter) -> bool| voters.iter().filter(has).count();
    if count(|voter| voter.state == State::LogOnly) > 1 || count(|voter| voter.is_preferred) > 1 {
        return;
    }

    let pairs = Vec::from_iter((0..voters.len()).flat_map(|one| (0..one).map(move |other| (one, other))));
    for mut network in 0..kinds.len().pow(pairs.len() as u32) {
        let mut world = World::new(voters.to_vec());
        let mut bad_links = 0;
        for (one, other) in &pairs {
            let link = kinds[network % kinds.len()];
            network /= kinds.len();
            world.set_link(*one, *other, link);
            bad_links += usize::from(link != Link::Works);
        }
        if bad_links <= bad_links_max {
            check_world(&world, counts);
        }
    }
}

fn check_world(world: &World, counts: &mut Counts) {
    let mut known = BTreeMap::new();
    counts.worlds += 1;
    for start in starts(world) {
        let is_promised = is_promised(world, &start);
        counts.starts += 1;
        counts.promised += u64::from(is_promised);

        let worst = if is_promised { End::AllAcceptWrites } else { End::OneStalls };
        let end = end_of(world, start, &mut known);
        assert!(end <= worst, "{end:?} from {start:?} in {world:?}");
    }
}

/// With three voters, any of them may lack the last entry.
fn starts(world: &World) -> Vec<Cluster> {
    let has_state = |id: &Id| world.voters[*id].state != State::LogOnly;
    let lagging_sets = if world.voters.len() == 3 { 1 << 3 } else { 1 };

    let mut starts = Vec::new();
    for far_behind in world.ids().filter(has_state).map(Some).chain([None]) {
        for lagging in 0..lagging_sets {
            let log = |id: Id| if far_behind == Some(id) { 0 } else { 2 - (lagging >> id & 1) };
            let logs: [u8; VOTERS_MAX] = std::array::from_fn(log);
            let start = Cluster { leader: None, logs, far_behind }.ranked(world);
            starts.push(start);

            let is_greatest = |id: Id| world.ids().all(|other| logs[other] <= logs[id]);
            let leaders =
                world.ids().filter(|id| is_greatest(*id) && world.voters[*id].disk != Disk::Repairing);
            starts.extend(leaders.map(|leader| start.led_by(world, leader)));
        }
    }
    starts.sort();
    starts.dedup();
    starts
}

/// A voter that is far behind counts if one of the quorum can bring it up to date.
fn is_promised(world: &World, start: &Cluster) -> bool {
    (0..1_u32 << world.voters.len()).any(|set| {
        let members = || world.ids().filter(move |id| set >> id & 1 == 1);
        let is_helped = |id: Id| {
            world.voters[id].installs_snapshots()
                && members().any(|other| other != id && world.voters[other].helps_far_behind())
        };
        let works = |id: Id| {
            world.voters[id].votes()
                && world.voters[id].has_space()
                && (start.far_behind != Some(id) || is_helped(id))
                && members().all(|other| world.are_linked(id, other))
        };
        world.is_quorum(|id| set >> id & 1 == 1)
            && members().all(works)
            && members().any(|id| world.voters[id].state == State::Sound)
    })
}

fn end_of(world: &World, cluster: Cluster, known: &mut BTreeMap<Cluster, End>) -> End {
    if let Some(end) = known.get(&cluster) {
        return *end;
    }
    // The result for a path that comes back here.
    known.insert(cluster, End::OneCircles);

    let next = steps(world, &cluster).into_iter().map(|step| cluster.after(world, step));
    let ends = Vec::from_iter(next.map(|next| end_of(world, next, known)));
    let at_rest = if cluster.accepts_writes(world) { End::AllAcceptWrites } else { End::OneStalls };
    let end = ends.into_iter().max().unwrap_or(at_rest);
    known.insert(cluster, end);
    end
}

/// Each step takes less than the patience of a voter. So the later times count only if nothing else can happen.
fn steps(world: &World, cluster: &Cluster) -> Vec<Step> {
    let at = |timeouts: u32| {
        let clock = Clock { now: Time(TIMEOUT * timeouts), changed: Time::ZERO, holds: Default::default() };
        cluster.steps(world, &clock)
    };
    [4, 20].into_iter().map(at).find(|steps| !steps.is_empty()).unwrap_or_default()
}
