//! Shrinks a failing run: first its steps, then its acts, as long as the same invariant still fails.

use quorate_check::Violation;

use crate::plan::{Done, Plan};

/// The shortest failing run that was found.
#[derive(Clone, Debug)]
pub struct Shrunk {
    /// What is left out of the seed's run.
    pub plan: Plan,
    /// The violation of the short run.
    pub violation: Violation,
    /// What the whole run did.
    pub whole: Done,
    /// What the short run did.
    pub left: Done,
}

type Play<'a> = &'a dyn Fn(&Plan) -> Option<Violation>;

/// Shrinks the run that `play` does, with about `runs_max` runs. Returns `None` if it does not fail.
pub fn shrink(runs_max: u64, play: Play<'_>) -> Option<Shrunk> {
    let plan = Plan::default().recorded();
    let (violation, whole) = (play(&plan)?, plan.done());
    let mut best = Shrunk { plan: Plan::default(), violation, left: whole.clone(), whole };
    best.shorten(play);
    quorate_check::shrink::shrink(best.left.acts.clone(), runs_max, |_, left_out| {
        let mut plan = best.plan.clone();
        plan.without.extend(left_out);
        best.fails(plan, play).then(|| best.left.acts.clone())
    });
    best.shorten(play);
    Some(best)
}

impl Shrunk {
    /// Finds the fewest steps by halving. A run that failed early needs no more steps than it had begun.
    fn shorten(&mut self, play: Play<'_>) {
        let (mut least, mut most) = (0, self.left.steps);
        self.fails(self.plan.ended_after(most), play);
        while least < most {
            let middle = least + (most - least) / 2;
            if self.fails(self.plan.ended_after(middle), play) {
                most = middle;
            } else {
                least = middle + 1;
            }
        }
    }

    /// Whether the same violation happens in this part of the run. If so, this part becomes the best.
    fn fails(&mut self, plan: Plan, play: Play<'_>) -> bool {
        let recorded = plan.recorded();
        let Some(violation) = play(&recorded).filter(|it| it.rule == self.violation.rule) else {
            return false;
        };
        (self.left, self.plan, self.violation) = (recorded.done(), plan, violation);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::violation;

    /// A run of 1000 steps with one act each. It fails as soon as acts 100, 250 and 700 are done.
    fn needs_three(plan: &Plan) -> Option<Violation> {
        let mut found = 0;
        for step in 0..plan.steps(1000) {
            plan.begin_step();
            found += u64::from(plan.does(step) && [100, 250, 700].contains(&step));
            if found == 3 {
                return Some(violation(format!("I7: at {step}")));
            }
        }
        // Another violation, which the search must not confuse with the first.
        (found == 2).then(|| violation("I9: two".to_owned()))
    }

    #[test]
    fn only_what_is_needed_is_left() {
        let shrunk = shrink(200, &needs_three).unwrap();
        assert_eq!(shrunk.left, Done { steps: 701, acts: vec![100, 250, 700] });
        assert_eq!((shrunk.whole.steps, needs_three(&shrunk.plan).unwrap().rule.as_str()), (701, "I7"));
        assert!(shrink(10, &|_| None).is_none());
    }

    #[test]
    fn another_panic_is_another_failure() {
        let rule = |what: &str| violation(what.to_owned()).rule;
        assert_eq!(rule("I7: x (a.rs:1)"), rule("I7: y (b.rs:2)"));
        assert_eq!(rule("oops 1 (a.rs:1)"), rule("oops 2 (a.rs:1)"));
        assert_ne!(rule("oops (a.rs:1)"), rule("oops (a.rs:2)"));
    }
}
