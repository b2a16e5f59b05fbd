//! Shrinks a failing run by delta debugging.

use crate::runner::is_interrupted;

/// Leaves out ever smaller groups of acts, the last first, and returns the fewest that fail.
///
/// `fails` plays the acts that are kept, given first, without those that are left out. If that still fails, it returns the acts that
/// the run has performed: a run may end early, or perform other acts than before. It is called at most `runs_max` times.
pub fn shrink<T: Clone>(
    mut acts: Vec<T>,
    mut runs_max: u64,
    mut fails: impl FnMut(Vec<T>, &[T]) -> Option<Vec<T>>,
) -> Vec<T> {
    let mut group = acts.len().div_ceil(2);
    while group > 0 && runs_max > 0 && !is_interrupted() {
        let (mut end, mut has_shrunk) = (acts.len(), false);
        while end > 0 && runs_max > 0 && !is_interrupted() {
            let start = end.saturating_sub(group);
            if let Some(fewer) = fails([&acts[..start], &acts[end..]].concat(), &acts[start..end]) {
                (acts, has_shrunk) = (fewer, true);
            }
            (end, runs_max) = (start.min(acts.len()), runs_max - 1);
        }
        group = if has_shrunk { group.min(acts.len()) } else { group / 2 };
    }
    acts
}
