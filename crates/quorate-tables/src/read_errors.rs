//! Keeps the errors of reads, which the application may ignore.
//!
//! Otherwise, `get(…).ok()` would take a failed read for a missing row, and `flatten` would take a damaged range for a short one. A command
//! would then have another effect on this member, and a query would give a wrong answer.

use std::sync::{Arc, OnceLock};

use quorate_rt::nonpoison::Mutex;

use crate::Error;

/// The first error of a view. It replaces the result of a command or a timer.
#[derive(Clone)]
pub(crate) struct FirstError {
    first: Arc<OnceLock<Error>>,
    failures: ReadFailures,
}

/// The reads of all views of one state that have failed on this member alone.
#[derive(Clone, Default)]
pub(crate) struct ReadFailures(Arc<Mutex<FailureCount>>);

#[derive(Default)]
struct FailureCount {
    count: u64,
    last_cause: String,
}

impl FirstError {
    pub(crate) fn new(failures: ReadFailures) -> Self {
        Self { first: Arc::default(), failures }
    }

    pub(crate) fn note<T>(&self, result: Result<T, Error>) -> Result<T, Error> {
        if let Err(error) = &result {
            self.first.get_or_init(|| error.clone());
            if error.is_local() {
                let mut failures = self.failures.0.lock();
                failures.count += 1;
                failures.last_cause = error.to_string();
            }
        }
        result
    }

    /// Replaces what the application has returned by the first error, if there was one.
    pub(crate) fn or<T>(&self, returned: Result<T, Error>) -> Result<T, Error> {
        self.first.get().cloned().map_or(returned, Err)
    }

    /// Begins the next command.
    pub(crate) fn clear(&mut self) {
        self.first = Arc::default();
    }
}

impl ReadFailures {
    /// Runs a query, and fails if any read of the state has failed during that time.
    ///
    /// The query takes its own views, so its reads cannot be told from those of a concurrent one. That one is then repeated on another
    /// member too.
    pub(crate) fn guard<T>(&self, query: impl FnOnce() -> T) -> Result<T, String> {
        let before = self.0.lock().count;
        let answer = query();
        let failures = self.0.lock();
        if failures.count == before { Ok(answer) } else { Err(failures.last_cause.clone()) }
    }
}
