//! The part of a seed's run to leave out, used to shrink a failing run.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

/// A part of a run. Random numbers are drawn as in the whole run; only the acts that they select are skipped.
///
/// A simulation asks the plan before each step and each act. An act is a fault, an action of a client or operator, or the
/// next action of a node. As far as possible, the number of an act does not depend on which others were left out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// End the schedule after this many steps, then recover.
    pub steps_max: Option<u64>,
    /// Numbers of the acts to leave out.
    pub without: BTreeSet<u64>,
    done: Option<Rc<RefCell<Done>>>,
}

/// What a run did until it ended or failed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Done {
    /// Steps begun.
    pub steps: u64,
    /// Numbers of the acts that were done, in order.
    pub acts: Vec<u64>,
}

impl Plan {
    /// The same plan, ended after `steps` steps.
    pub fn ended_after(&self, steps: u64) -> Self {
        Self { steps_max: Some(steps), ..self.clone() }
    }

    /// The same plan with a record of what is done. The record survives a panic.
    pub fn recorded(&self) -> Self {
        Self { done: Some(Rc::default()), ..self.clone() }
    }

    /// Number of steps in a run that has `drawn` steps as a whole.
    pub fn steps(&self, drawn: u64) -> u64 {
        self.steps_max.map_or(drawn, |max| drawn.min(max))
    }

    /// Records that a step begins.
    pub fn begin_step(&self) {
        if let Some(done) = &self.done {
            done.borrow_mut().steps += 1;
        }
    }

    /// Whether to do the act with this number, now that the random numbers selected it.
    pub fn does(&self, act: u64) -> bool {
        let does = self.without.is_empty() || !self.without.contains(&act);
        if let Some(done) = self.done.as_ref().filter(|_| does) {
            done.borrow_mut().acts.push(act);
        }
        does
    }

    /// What was done so far; empty if this plan keeps no record.
    pub fn done(&self) -> Done {
        self.done.as_ref().map(|done| done.borrow().clone()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_leaves_out_and_keeps_a_record() {
        let mut plan = Plan::default().ended_after(7).recorded();
        plan.without.insert(2);
        assert_eq!((plan.steps(9), plan.steps(5)), (7, 5));
        plan.begin_step();
        assert_eq!([1, 2, 3].map(|act| plan.does(act)), [true, false, true]);
        assert_eq!(plan.done(), Done { steps: 1, acts: vec![1, 3] });
        assert_eq!(Plan::default().done(), Done::default());
    }
}
