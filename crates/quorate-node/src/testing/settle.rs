//! Waits until the running members of a test cluster have applied the same entries, and compares their states.

use std::collections::BTreeMap;
use std::fmt::Debug;

use super::program::StateSource;
use super::{TestCluster, TestFailure};
use crate::api::error::StopReason;
use crate::api::member::NodeId;
use crate::state::state_machine::StateMachine;

/// Maximum number of lines that a failure shows of each of two states.
const LINES_MAX: usize = 8;
/// Maximum characters of each such line.
const LINE_CHARS_MAX: usize = 200;

impl<S: StateMachine> TestCluster<S> {
    /// Lets time pass until all running members have applied the same entries, and compares their states with `==`. So the order of
    /// a `HashMap` does not count. A state must also equal what its snapshot restores.
    ///
    /// Members that are down or halted are left out. End cuts and full disks first.
    ///
    /// # Errors
    ///
    /// The first command at which responses or states differ, and the fields that do.
    /// Or that a node has stopped by itself, that there is no leader, or that a member does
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
        let caught_up = self.catch_up();
        self.check_none_stopped()?;
        let (applied, ids) = (caught_up?, self.with_state());
        let differ =
            |left, right| self.read_stale(left, |left| self.read_stale(right, |right| compare(left, right)));
        let Some((&first, others)) = ids.split_first() else { return Ok(()) };
        // A field that snapshots lack also makes members differ, so this comes first.
        self.check_snapshot(first, compare)?;
        let differing: Vec<_> =
            others.iter().filter_map(|&other| Some((other, differ(first, other)?))).collect();
        let members =
            self.machines.running().map(|(id, running)| (id, running.node.inner().local.state().loaded()));
        let began = self.machines.trace.first_difference::<S>(&members.collect(), !differing.is_empty());
        let Some((other, [left, right])) = differing.first() else {
            return began.map_or(Ok(()), |began| {
                Err(self
                    .failure(format_args!("{began}; `apply` must depend on the state and the command alone")))
            });
        };
        let began = began.map(|began| format!("\n{began}")).unwrap_or_default();
        let all: Vec<_> = differing.iter().map(|(id, _)| format!("node {id}")).collect();
        Err(self.failure(format_args!(
            "at index {applied}, the state of node {first} differs from that of {}; `apply` must depend on the state and the command alone, \
             and snapshots must hold the whole state{began}\nnode {first}:{left}\nnode {other}:{right}",
            all.join(" and ")
        )))
    }

    /// Fails if a node has stopped, and was neither shut down nor removed.
    pub(super) fn check_none_stopped(&self) -> Result<(), TestFailure> {
        for (id, member) in &self.machines.members {
            match member.running.as_ref().and_then(|running| running.node.stop_reason()) {
                None | Some(StopReason::Shutdown | StopReason::Removed { .. }) => {}
                Some(reason) => return Err(self.failure(format_args!("node {id} has stopped: {reason}"))),
            }
        }
        Ok(())
    }

    /// Returns the index that all running members have applied. It is not before any command that was acknowledged.
    fn catch_up(&mut self) -> Result<u64, TestFailure> {
        self.check_none_stopped()?;
        self.find_leader()?;
        let applied = self.poll(self.wait_timeout(), |cluster| {
            let mut all = cluster.machines.running().map(|(_, running)| running.node.applied());
            let first = all.next()??;
            all.all(|applied| applied == Some(first)).then_some(first)
        });
        let report = || self.machines.report();
        applied.ok_or_else(|| {
            self.failure(format_args!(
                "a member does not catch up within {:?}{}",
                self.wait_timeout(),
                report()
            ))
        })
    }

    fn check_snapshot(&self, id: NodeId, compare: Compare<'_, S>) -> Result<(), TestFailure> {
        let compared = self.read_stale(id, |state| {
            let mut snapshot = Vec::new();
            S::write_snapshot(state.freeze(), &mut snapshot)?;
            self.program.rebuild(StateSource::Snapshot(&snapshot), |restored| compare(state, restored))
        });
        match compared {
            Ok(None) => Ok(()),
            Ok(Some([state, restored])) => Err(self.failure(format_args!(
                "a snapshot does not restore the state of node {id}; if a field is not meant to be replicated, leave it out with \
                 `settle_by`\nnode {id}:{state}\nfrom its snapshot:{restored}"
            ))),
            Err(error) => Err(self.failure(format_args!("a snapshot of node {id} cannot be written and read: {error}"))),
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
