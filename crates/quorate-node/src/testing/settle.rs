//! Waits until the running members of a test cluster have applied the same entries, and compares their states.

use std::collections::BTreeMap;
use std::fmt::Debug;

use super::program::StateSource;
use super::{ClusterKind, TestCluster, TestFailure};
use crate::api::error::StopReason;
use crate::api::member::NodeId;
use crate::fleet::GroupId;
use crate::state::application::serde_snapshot::in_memory;
use crate::state::application::state_machine::StateMachine;

/// Maximum number of lines that a failure shows of each of two states.
const LINES_MAX: usize = 8;
/// Maximum characters of each such line.
const LINE_CHARS_MAX: usize = 200;

impl<S: StateMachine, K: ClusterKind> TestCluster<S, K> {
    /// Lets time pass until all running members have applied the same entries, and compares their states with `==`. So the order of
    /// a `HashMap` does not count. A state must also equal what its snapshot restores.
    ///
    /// Members that are down or halted are left out. End cuts and full disks first. In a fleet, this settles one group after the
    /// other, and waits for its move.
    ///
    /// # Errors
    ///
    /// The first command at which responses or states differ, and the fields that do.
    /// Or that a node or a replica has stopped by itself, that there is no leader, or that a member does
    /// not catch up within 30 election timeouts.
    pub fn settle(&mut self) -> Result<(), TestFailure>
    where
        S: PartialEq + Debug,
    {
        self.settle_with(&difference)
    }

    /// As [`settle`](Self::settle), but compares what `view` returns. For states on disk, and those with parts that are not replicated.
    ///
    /// # Errors
    ///
    /// As [`settle`](Self::settle).
    pub fn settle_by<V: PartialEq + Debug>(&mut self, view: impl Fn(&S) -> V) -> Result<(), TestFailure> {
        self.settle_with(&|left, right| difference(&view(left), &view(right)))
    }

    pub(super) fn settle_with(&mut self, compare: Compare<'_, S>) -> Result<(), TestFailure> {
        if K::HAS_GROUPS {
            self.await_moves();
            self.catch_up(None)?;
            self.check_removed_groups()?;
        }
        for group in self.application_groups() {
            match self.catch_up(group) {
                Err(_) if self.machines.lacks(group) => self.check_none_stopped()?,
                applied => self.compare_replicas(group, applied?, compare)?,
            }
        }
        Ok(())
    }

    /// A group that is gone has no states to compare, but its responses were recorded.
    fn check_removed_groups(&self) -> Result<(), TestFailure> {
        let members = self.ids().into_iter().map(|id| (id, 0)).collect();
        for trace in self.machines.trace.all() {
            if trace.key != self.machines.trace_of(trace.group()).key
                && let Some(began) = trace.first_difference::<S>(&members, false)
            {
                return Err(self.failure_in(trace.group(), format_args!("before its removal, {began}")));
            }
        }
        Ok(())
    }

    fn compare_replicas(
        &self,
        group: Option<GroupId>,
        applied: u64,
        compare: Compare<'_, S>,
    ) -> Result<(), TestFailure> {
        let (ids, replicas) = (self.with_state(group), self.machines.replicas(group));
        let differ = |left, right| {
            self.read_stale_in(group, left, |left| {
                self.read_stale_in(group, right, |right| compare(left, right))
            })
        };
        let Some((&first, others)) = ids.split_first() else { return Ok(()) };
        if let Some(Err(cause)) =
            group.and(replicas.get(&first)).map(|replica| replica.state.application().next_wake())
        {
            return Err(self.failure_in(group, format_args!("in `next_wake`, {cause}")));
        }
        // A field that snapshots lack also makes members differ, so this comes first.
        self.check_snapshot(group, first, compare)?;
        let differing: Vec<_> =
            others.iter().filter_map(|&other| Some((other, differ(first, other)?))).collect();
        // The responses of a member that the group has left count too. Otherwise a move would hide a difference.
        let members = self
            .machines
            .running()
            .map(|(id, _)| (id, replicas.get(&id).map_or(0, |replica| replica.loaded)));
        let began =
            self.machines.trace_of(group).first_difference::<S>(&members.collect(), !differing.is_empty());
        let Some((other, [left, right])) = differing.first() else {
            return began.map_or(Ok(()), |began| {
                Err(self.failure_in(
                    group,
                    format_args!("{began}; `apply` must depend on the state and the command alone"),
                ))
            });
        };
        let began = began.map(|began| format!("\n{began}")).unwrap_or_default();
        let all: Vec<_> = differing.iter().map(|(id, _)| format!("node {id}")).collect();
        Err(self.failure_in(group, format_args!(
            "at index {applied}, the state of node {first} differs from that of {}; `apply` must depend on the state and the command alone, \
             and snapshots must hold the whole state{began}\nnode {first}:{left}\nnode {other}:{right}",
            all.join(" and ")
        )))
    }

    /// Fails if a replica has stopped, or a node that was neither shut down nor removed.
    #[doc(hidden)]
    pub fn check_none_stopped(&self) -> Result<(), TestFailure> {
        for (id, member) in &self.machines.members {
            self.check_replicas_run(*id)?;
            match member.running.as_ref().and_then(|running| running.node.stop_reason()) {
                None | Some(StopReason::Shutdown | StopReason::Removed { .. }) => {}
                Some(reason) => return Err(self.failure(format_args!("node {id} has stopped: {reason}"))),
            }
        }
        Ok(())
    }

    pub(super) fn check_replicas_run(&self, id: NodeId) -> Result<(), TestFailure> {
        let failure =
            self.machines.members.get(&id).and_then(|member| member.running.as_ref()?.probe.failure.get());
        let Some((group, cause)) = failure else { return Ok(()) };
        Err(self.failure_in(Some(*group), format_args!("the replica on node {id} has stopped: {cause}")))
    }

    /// Returns the index that all running replicas of a group have applied. It is not before any command that was acknowledged.
    pub(super) fn catch_up(&mut self, group: Option<GroupId>) -> Result<u64, TestFailure> {
        self.check_none_stopped()?;
        let within = self.timeouts().heartbeat;
        let acknowledged = self.poll_group(group, |Self { machines, .. }| {
            let leader = machines.confirmed_leader(group, within)?;
            machines.replicas(group).get(&leader)?.applied
        });
        let applied = acknowledged.ok_or("no leader after").and_then(|acknowledged| {
            let applied = self.poll_group(group, |Self { machines, .. }| {
                let mut all = machines.replicas(group).into_values().map(|replica| replica.applied);
                // A move may have removed the leader's replica since.
                let first = all.next()?.filter(|first| *first >= acknowledged)?;
                (all.all(|applied| applied == Some(first)) && machines.is_in_place(group)).then_some(first)
            });
            applied.ok_or("a member does not catch up within")
        });
        self.check_none_stopped()?;
        applied.map_err(|cause| {
            let report = self.machines.report_on(group);
            self.failure_in(group, format_args!("{cause} {:?}{report}", self.wait_timeout()))
        })
    }

    fn check_snapshot(
        &self,
        group: Option<GroupId>,
        id: NodeId,
        compare: Compare<'_, S>,
    ) -> Result<(), TestFailure> {
        let mut snapshot = Vec::new();
        let written = self.read_stale_in(group, id, |state| {
            S::write_snapshot_streamed(state.freeze(), &mut snapshot, &in_memory)
        });

        let source = StateSource::Snapshot(&snapshot);
        let compared = match written {
            Err(error) => Err(error.into()),
            // The copy is in a real folder, which this engine would look for on the simulated machine.
            Ok(()) if self.program.uses_host_files => self.program.rebuild(group, source, |restored| {
                self.read_stale_in(group, id, |state| compare(state, restored))
            }),
            Ok(()) => self.read_stale_in(group, id, |state| {
                self.program.rebuild(group, source, |restored| compare(state, restored))
            }),
        };
        match compared {
            Ok(None) => Ok(()),
            Ok(Some([state, restored])) => Err(self.failure_in(group, format_args!(
                "a snapshot does not restore the state of node {id}; if a field is not meant to be replicated, leave it out with \
                 `settle_by`\nnode {id}:{state}\nfrom its snapshot:{restored}"
            ))),
            Err(error) => Err(self.failure_in(group, format_args!("a snapshot of node {id} cannot be written and read: {error}"))),
        }
    }
}

/// Returns the [`difference`] between two states.
pub(super) type Compare<'a, S> = &'a dyn Fn(&S, &S) -> Option<[String; 2]>;

/// What only the left value has, and what only the right one has. `None` if they are equal.
pub(super) fn difference<V: PartialEq + Debug>(left: &V, right: &V) -> Option<[String; 2]> {
    (left != right).then(|| {
        let (left, right) = (leaves(&format!("{left:#?}")), leaves(&format!("{right:#?}")));
        let own = [without(&left, &right), without(&right, &left)];
        if own.iter().any(|lines| !lines.is_empty()) {
            return own.map(|lines| shown(&lines));
        }
        // Only the order differs, or something that `Debug` does not show.
        let (left, right): (Vec<_>, Vec<_>) =
            left.iter().zip(&right).filter(|(left, right)| left != right).unzip();
        [shown(&left), shown(&right)]
    })
}

/// The innermost lines of a value in the form `{:#?}`, each behind the lines that enclose it: `Queue { jobs: { 7: Job { tries: 2`.
fn leaves(text: &str) -> Vec<String> {
    let (mut path, mut leaves) = (Vec::new(), Vec::new());
    for line in text.lines().map(|line| line.trim().trim_end_matches(',')) {
        let is_end = line.starts_with(['}', ']', ')']);
        if is_end {
            path.pop();
        }
        if line.ends_with(['{', '[', '(']) {
            path.push(line);
        } else if !is_end || line.len() > 1 {
            leaves.push(path.iter().chain([&line]).copied().collect::<Vec<_>>().join(" "));
        }
    }
    leaves
}

/// The lines that are left when each of `others` has cancelled one.
fn without<'a>(lines: &'a [String], others: &[String]) -> Vec<&'a String> {
    let mut counts = BTreeMap::<_, usize>::new();
    others.iter().for_each(|line| *counts.entry(line).or_default() += 1);
    let mut is_cancelled =
        |line: &String| counts.get_mut(line).filter(|count| **count > 0).map(|count| *count -= 1).is_some();
    lines.iter().filter(|line| !is_cancelled(line)).collect()
}

fn shown(lines: &[&String]) -> String {
    let short = |line: &&String| format!("\n  {}", line.chars().take(LINE_CHARS_MAX).collect::<String>());
    let more = match lines.len() {
        0 => "\n  nothing more that `Debug` shows".to_owned(),
        count if count > LINES_MAX => format!("\n  and {} more lines", count - LINES_MAX),
        _ => String::new(),
    };
    lines.iter().take(LINES_MAX).map(short).chain([more]).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    #[test]
    fn a_difference_shows_only_the_fields_that_differ_with_their_place() {
        let map = |odd| (0..100).map(|key| (key, (key, key == odd))).collect::<HashMap<_, _>>();
        assert_eq!(difference(&map(7), &map(7)), None);
        assert_eq!(difference(&map(7), &map(100)).unwrap(), ["\n  { 7: ( true", "\n  { 7: ( false"]);
        assert_eq!(difference(&[1, 2, 3], &[1, 3, 2]).unwrap(), ["\n  [ 2\n  [ 3", "\n  [ 3\n  [ 2"]);
        let [long, short] = difference(&vec![5; 21], &vec![5]).unwrap();
        assert!(
            long.ends_with("[ 5\n  and 12 more lines") && short.contains("nothing more"),
            "{long}{short}"
        );
    }
}
