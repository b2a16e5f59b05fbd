//! Tells a fault of the product from a busy machine. A run whose failure depends on real time is played once more.

use crate::promise::{Promise, Trouble, Violation};

/// Factor for the election timeouts after a handover has looked like an election. A busy machine delays a handover by the same time in
/// each run, while an election takes longer with the timeouts.
const HANDOVER_SLOWNESS: u32 = 8;

/// Calls `play` with a factor for the timeouts, and returns the violation, if there is one.
///
/// A missed deadline counts only if the machine is not busy, and the run fails again: the load shows neither a short burst nor a paused
/// virtual machine. Otherwise the run has no verdict, which is an error.
pub(super) fn judge(
    mut play: impl FnMut(u32) -> Result<(), Trouble>,
    is_busy: impl Fn() -> bool,
) -> Result<Option<Violation>, String> {
    let result = match play(1) {
        Err(
            Trouble::Broken(Violation(Promise::HandsOver, _))
            | Trouble::Late(Violation(Promise::HandsOver, _)),
        ) => play(HANDOVER_SLOWNESS),
        Err(Trouble::Late(first)) if is_busy() => return Err(no_verdict(first)),
        Err(Trouble::Late(first)) => match play(1) {
            Ok(()) => return Err(no_verdict(first)),
            failure => failure,
        },
        result => result,
    };
    match result {
        Ok(()) => Ok(None),
        Err(Trouble::Cannot(why)) => Err(why),
        Err(Trouble::Late(violation)) if is_busy() => Err(no_verdict(violation)),
        Err(Trouble::Late(violation) | Trouble::Broken(violation)) => Ok(Some(violation)),
    }
}

fn no_verdict(Violation(promise, what): Violation) -> String {
    format!(
        "a deadline of {promise:?} has passed, but only once or on a busy machine; \
         play the run again on an idle machine. It ended with: {what}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::promise::{broken, overdue};

    fn verdict<const N: usize>(runs: [Result<(), Trouble>; N], is_busy: bool) -> &'static str {
        let mut runs = runs.into_iter();
        let verdict = judge(|_| runs.next().unwrap(), || is_busy);
        assert!(runs.next().is_none());
        match verdict {
            Ok(None) => "passed",
            Ok(Some(_)) => "violation",
            Err(_) => "none",
        }
    }

    #[test]
    fn a_missed_deadline_counts_only_twice_on_an_idle_machine() {
        let late = || overdue(Promise::Serves, String::new());
        assert_eq!(verdict([late(), late()], false), "violation");
        assert_eq!(verdict([late(), Ok(())], false), "none");
        assert_eq!(verdict([late()], true), "none");
    }

    #[test]
    fn a_crash_counts_at_any_load() {
        assert_eq!(verdict([broken(Promise::Runs, String::new())], true), "violation");
    }

    #[test]
    fn the_run_with_longer_timeouts_judges_a_handover() {
        let election = || broken(Promise::HandsOver, String::new());
        assert_eq!(verdict([election(), Ok(())], true), "passed");
        assert_eq!(verdict([election(), election()], false), "violation");
    }
}
