//! What a cluster promises, and how a sequence ends early.

/// The manual of each workload says when they are broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Promise {
    Agree,
    Balances,
    Catalog,
    Checkpoints,
    Commits,
    Conditions,
    Copies,
    Elects,
    Ends,
    Explains,
    Frees,
    Fresh,
    Guards,
    HandsOver,
    Heals,
    Intact,
    Joins,
    Kept,
    Lasts,
    Learns,
    Linearizable,
    Moves,
    Notices,
    Once,
    Prompt,
    Ready,
    Recovers,
    Refuses,
    Rejected,
    Repeats,
    Restores,
    Rests,
    Runs,
    SaysWhy,
    Serves,
    Skips,
    Space,
    Truth,
    Unique,
    Version,
    Watches,
    WayOut,
}

/// A broken promise, with what was expected and what was seen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Violation(pub(crate) Promise, pub(crate) String);

pub(crate) type Verdict = Result<(), Violation>;

/// Why a sequence ends early.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Trouble {
    Broken(Violation),
    /// A deadline has passed. In real time, the cause may be a busy machine.
    Late(Violation),
    /// The sequence cannot be played here.
    Cannot(String),
}

/// Returns from the function with a broken promise. The other arguments are those of `format!`.
macro_rules! fail {
    ($promise:ident, $($what:tt)+) => {
        return $crate::promise::broken($crate::promise::Promise::$promise, format!($($what)+))
    };
}
pub(crate) use fail;

/// As [`broken`], for a deadline that has passed.
pub(crate) fn overdue<T>(promise: Promise, what: String) -> Result<T, Trouble> {
    Err(Trouble::Late(Violation(promise, what)))
}

pub(crate) fn ensure(holds: bool, promise: Promise, what: impl FnOnce() -> String) -> Verdict {
    if holds { Ok(()) } else { Err(Violation(promise, what())) }
}

pub(crate) fn broken<T, E: From<Violation>>(promise: Promise, what: impl ToString) -> Result<T, E> {
    Err(Violation(promise, what.to_string()).into())
}

impl From<Violation> for Trouble {
    fn from(violation: Violation) -> Self {
        Self::Broken(violation)
    }
}

impl From<std::io::Error> for Trouble {
    fn from(error: std::io::Error) -> Self {
        Self::Cannot(error.to_string())
    }
}

impl From<Violation> for quorate_check::Violation {
    fn from(Violation(promise, what): Violation) -> Self {
        Self { rule: format!("{promise:?}"), what }
    }
}
