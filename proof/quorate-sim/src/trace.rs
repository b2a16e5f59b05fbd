//! The trace of a run: one line per event, with the data to draw a timeline.

use std::cell::RefCell;
use std::fmt;
use std::rc::Rc;

/// The lines of a run, shared so that they survive a panic.
pub type Trace = Rc<RefCell<Vec<TraceLine>>>;

/// One line of a trace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TraceLine {
    /// Simulated microseconds since the run began.
    pub at_us: u64,
    /// The node that the event happened to; `None` for the cluster as a whole.
    pub node: Option<u64>,
    /// The node's state after the event, if the layer can tell.
    pub look: Option<Look>,
    /// What happened. The text names its nodes, so that it can be read alone.
    pub text: String,
}

/// The state of a node as a timeline shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Look {
    /// Microseconds on the node's own clock.
    pub clock_us: u64,
    /// The role in one word: `leader`, `follower`, …, or `down`.
    pub role: &'static str,
    /// The term of its vote.
    pub term: u64,
    /// Number of entries that the node knows to be committed.
    pub commit: u64,
}

impl fmt::Display for TraceLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:>10.3} ms  {}", self.at_us as f64 / 1000.0, self.text)
    }
}
