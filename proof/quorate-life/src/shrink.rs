//! Finds the shortest sequence that still breaks the same promise, by leaving acts out.

use crate::acts::{Acts, Verb};

/// Leaves out ever smaller groups of acts, the last first, as long as `fails`. The act that forms the cluster stays.
pub(crate) fn shrink(acts: &Acts, mut runs_max: u64, mut fails: impl FnMut(&Acts) -> bool) -> Acts {
    let mut best = acts.0.clone();
    let mut group = best.len().saturating_sub(1).div_ceil(2);
    while group > 0 {
        let mut end = best.len();
        let mut has_shrunk = false;
        while end > 0 {
            let left_out = end.saturating_sub(group)..end;
            end = left_out.start;
            let kept = (0..).zip(&best).filter(|(at, act)| !left_out.contains(at) || act.verb == Verb::Form);
            let shorter: Vec<_> = kept.map(|(_, act)| *act).collect();
            if shorter.len() == best.len() {
                continue;
            }
            if runs_max == 0 {
                return Acts(best);
            }
            runs_max -= 1;
            let shorter = Acts(shorter);
            if fails(&shorter) {
                (best, has_shrunk) = (shorter.0, true);
            }
        }
        group = if group > 1 { group / 2 } else { usize::from(has_shrunk) };
    }
    Acts(best)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_acts_that_matter_stay() {
        let acts: Acts = "zones, form 3, write 1, stop 2, write 3, kill 3, start 2, write 1, start 3, read 1"
            .parse()
            .unwrap();
        let mut runs = 0;
        let fails = |acts: &Acts| {
            runs += 1;
            let text = acts.to_string();
            text.find("stop 2").is_some_and(|stop| text[stop..].contains("start 3"))
        };
        assert_eq!(shrink(&acts, 100, fails).to_string(), "form 3, stop 2, start 3");
        assert!(runs < 30, "{runs}");
    }

    #[test]
    fn the_number_of_runs_is_limited() {
        let acts: Acts = "form 3, write 1, write 2, write 3".parse().unwrap();
        let mut runs = 0;
        let same = shrink(&acts, 2, |_| {
            runs += 1;
            false
        });
        assert_eq!((same, runs), (acts, 2));
    }
}
