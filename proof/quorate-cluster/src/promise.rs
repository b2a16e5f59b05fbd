//! What a cluster promises, and how a sequence ends early.

/// Each variant says what breaks the promise, for each workload that checks it.
///
/// `server.md` and `fleet.md` define a healthy node and a working quorum, and say when nothing is promised. T is the maximum election
/// timeout. `README.md` says which elections count for `Elects`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Promise {
    /// Servers and services: a node raises the alarm `diverged` without a cause; each sequence ends with a verification.
    ///
    /// Fleet: replicas apply different commands, a group begins again from nothing, a replica does not catch up, or a verification does not
    /// confirm all replicas of a group with one release.
    ///
    /// Fleet on disk: `verify-busy` does not confirm all replicas within 2 s.
    ///
    /// With replicas that differ: a right replica raises the alarm `diverged`, or `replay` finds a difference with the right program.
    ///
    /// Tables: replicas respond differently to a command, or raise the alarm `diverged`. Or at the end, they differ from each other
    /// or from their snapshot, or a verification does not confirm all of them.
    Agree,
    /// Fleet: automatic moves drop a copy, exceed their limit without a fault, begin during a pause or after a short absence, wait more
    /// than 65 s for one that hangs, replace a drained copy before a lost one in `away 2 drained=3`, or do not end; or at their end, one
    /// more move would relieve a drained, dead or full node of a replica or a preferred leadership, or even out zones, replicas or leaders.
    /// A machine that has had another directory need not get a sole copy.
    ///
    /// Fleet on disk: in `outgrow`, the large slot stays on its node.
    Balances,
    /// Fleet: a group that exists is not found or is created again, or has a placement that no last change gave it.
    Catalog,
    /// Fleet on disk: in `checkpoint`, a sync serves fewer than two replicas on average, or the start reads the data of a slot.
    Checkpoints,
    /// Servers and services under lasting faults: after 20 T, a write to a node of a working quorum fails or takes 3 T. A node with a
    /// cut link is exempt if it has missed a change of the tokens. Or such writes fail for 20 T during `flicker`.
    /// Or the last wave of `storm` completes less than one second of the
    /// bandwidth, or more than two seconds of it time out in all waves.
    ///
    /// Fleet: for 20 s, four writes of 5 kB in a row do not commit through each voter of a group's working quorum, or none
    /// does during `flicker`.
    Commits,
    /// Servers and services: a conditional write has an effect although its condition is not met, or none although it is.
    Conditions,
    /// Fleet: a placement keeps a node that is gone, a successor gets other replicas than its predecessor, or a running node does not
    /// repair one.
    Copies,
    /// Servers and services: a stable leader is deposed.
    ///
    /// Fleet: a failover takes more than 4 s and 40 steps for each lost leader, or three elections for each; or it deposes a surviving
    /// leader, or a short fault of connections does.
    Elects,
    /// Servers and services: a lease or a key does not end although a fit majority serves, and no client writes.
    ///
    /// Fleet: a timer does not ring.
    ///
    /// Clocks: a lock ends after the bound that `quorate_node::Time` states.
    Ends,
    /// Servers and services on a half-broken network: writes to a node fail for 20 T and no disk is full, but `/readyz` or `status --check`
    /// passes, or neither the node nor a leader has an alarm. If a link or the disk of the node is faulty, the alarm must name a faulty
    /// node or the disk. Or `status` denies the commits of a working quorum, or advises starting or replacing one of its nodes.
    ///
    /// Fleet: a group that `Commits` does not cover commits no such write for 20 s, and no healthy voter reports a health problem.
    Explains,
    /// Servers and services on a half-broken network: a node still has the watch of a vanished client after 62 s.
    ///
    /// Fleet: a node keeps a replica or a snapshot that is not placed on it, or its log stays far above its limit.
    ///
    /// Fleet on disk: after a check, the slots of a node are not exactly those of its replicas, or a whole snapshot or a damaged slot is
    /// left.
    Frees,
    /// Fleet: a call sees a group after its removal, or a new group has the state of an old one.
    Fresh,
    /// Servers and services: in `planned-stop`, a request that was sent gets an error or no response.
    Graceful,
    /// Servers and services: a member accepts a write with a revoked token, or without a token although its cluster or its backup has one.
    Guards,
    /// Servers and services on a half-broken network: writes commit in three terms beside a preferred voter that is in no working quorum,
    /// or has a slow disk.
    ///
    /// Servers and services: a handover stops writes for an election timeout, or a preferred node that is not fit gets the leadership back.
    ///
    /// Fleet: a group changes its term beside a preferred voter with a slow disk.
    HandsOver,
    /// Servers and services: a node with a missing folder or a damaged value does not repair itself, although a majority serves. Or a move
    /// to disk does not end, although all nodes are healthy.
    ///
    /// Fleet: 45 s after `absence_max`, a failed node still has a replica or votes in the catalog, a group or the catalog has fewer voters
    /// than it could, a replica lacks a command, or a member is removed.
    Heals,
    /// Tables: an index that is ready differs from the one that follows from the rows, a unique one is ready although two rows have the same
    /// key, or one that is not ready can be read.
    Indexes,
    /// Servers and services: a simulated node receives a malformed message from a member.
    ///
    /// Fleet on disk:
    ///
    /// - A replica stops or is damaged without an act that causes it, even if it is repaired.
    /// - A replica runs on without entries that it has acknowledged.
    /// - A slot is destroyed under a handle or a view.
    /// - A snapshot is read into a used slot.
    Intact,
    /// Servers and services: a new node does not become a member of a healthy cluster, although it was added, or a voter serves at an
    /// address of its `--join`.
    Joins,
    /// Servers and services: a linearizable read lacks an acknowledged write, although a majority of the voters is undamaged.
    Kept,
    /// Servers and services: a lease or a key ends early.
    ///
    /// Fleet: the time of a group goes back, or a timer rings early although most clocks are right.
    ///
    /// Clocks: a lock ends before the bound that `quorate_node::Time` states.
    Lasts,
    /// Servers and services: a learner votes without a promotion.
    Learns,
    /// Servers and services: no order explains the responses to concurrent clients, transactions, deletions by prefix, requests for leases
    /// and reads; or a stale read shows a state that the cluster never had, such as a part of a transaction.
    ///
    /// Fleet: a read by a quorum or a lease lacks a command that any replica had applied when the read began.
    Linearizable,
    /// Tables: 300 s after the last fault, and although the duplicates are removed, a replica has not filled a new index, finished a
    /// rewrite, or removed an old index. Or a replica cannot read its progress.
    Migrates,
    /// Fleet: a move does not end although its new nodes are healthy and no partial partition separates its nodes from a leader, the
    /// preferred voter does not lead after the leader's back-off, or the removal of a node is refused although spare nodes exist.
    Moves,
    /// With replicas that differ: a wrong replica has no alarm with the right index, goes on leading or serving, or loses the alarm in a restart; or
    /// `replay` misses a changed `apply`.
    Notices,
    /// Servers and services: a value of a concurrent client has two revisions.
    ///
    /// Fleet: a command is applied at two places, also in two groups of one id; or its response is not that of its place.
    ///
    /// Tables: the same as for a fleet.
    Once,
    /// Tables: a page lacks an entry after its cursor or has another one, or has a cursor although no entry follows, or the reverse.
    Pages,
    /// Servers and services on a half-broken network: a write of `cut-client` fails, or more than two take longer than T.
    ///
    /// Servers and services: a request or a watch of `failover` takes more than 150 ms after a crash, 550 ms after a freeze (the election
    /// timeout is 300 to 600 ms), or 3 s beside a proxy's restart; or more than 75 ms after all know the new leader.
    ///
    /// Fleet: in a calm cluster, two reads and a write take more than 400 ms: after a pause, or beside unhealthy groups.
    Prompt,
    /// Fleet: a node does not become ready, or is ready while a replica lacks a command from before its start.
    Ready,
    /// Fleet: a recovered group lacks a command that a survivor has stored, does not serve, or is reported as lost although it has a
    /// replica; a power failure during a recovery leaves a group unlisted; or a late survivor does not save its replicas.
    Recovers,
    /// With replicas that differ: a release starts although it would misread the log, or its refusal changes a file; or the added variant
    /// is not rejected exactly while a member is older.
    Refuses,
    /// Servers and services: a rejected or unauthorized write appears, or a rejected command has changed the members.
    ///
    /// Fleet: a command or a creation has an effect, although its error says that it has none.
    Rejected,
    /// Servers and services: a simulation crashes or does not end, or its second run has other events.
    ///
    /// Fleet: a simulation crashes or does not end, or `--twice` gives another run.
    Repeats,
    /// Fleet: a complete backup lacks a group, a command from before it began, or the data of a split; or a backup or an import fails in a
    /// calm cluster.
    ///
    /// Fleet on disk: a state from a backup gets no call of `restored`.
    ///
    /// Tables: a restore fails in a calm fleet, or gives a state from before or after its backup; or a timer fires while it is held, or not
    /// after its release.
    Restores,
    /// Servers and services: a fit cluster writes to its log although nothing is due.
    ///
    /// Fleet: idle groups are unhealthy, or send heartbeats of their own; or nodes exchange more than their coalesced heartbeats.
    Rests,
    /// Tables: a replica has other rows than the accepted commands give, a response is wrong for the rows before it, or a row lacks its new
    /// form after a rewrite.
    Rows,
    /// Servers and services: a command crashes, a node does not stop in time, or a healthy node ends or panics, also on a full disk; only a
    /// start that creates a state, begins a repair or has no cluster may ask for space, and only a state on disk may fail without file
    /// descriptors.
    ///
    /// Fleet: a node ends, does not start or panics, or a call does not end or fails without a cause. A node may refuse its first command
    /// of a variant because of a member with another release.
    ///
    /// Tables: a node or a replica stops, does not start or panics.
    Runs,
    /// Servers and services: a node ends without an error message.
    SaysWhy,
    /// Servers and services: a fit majority runs, and one of its nodes answers no reads and writes; or a leader that the others cannot
    /// replace stops serving.
    ///
    /// Fleet: a group with a fit majority accepts no command, although its leader may be cut off, hang or have panicked.
    ///
    /// Clocks: no leader is elected after a restart of all nodes.
    ///
    /// Tables: a group accepts no command after the upgrades, although the faults are repaired.
    Serves,
    /// Fleet: a wrong skip is accepted, or a right one fails without a fault; a running node ignores an acknowledged skip; or a replica
    /// still stops after two restarts.
    Skips,
    /// Fleet: full followers block a way out; or a snapshot that does not fit stops another group, or is sent again without a pause.
    ///
    /// Fleet on disk: the status of a replica lacks the size of its slot, a calm group grows to more than twice its quota, or `starve`
    /// gives no `NoSpace` with an alarm.
    Space,
    /// Under lasting faults, the leader changes in the 16 T after the time that `Commits` allows, and not to a preferred voter.
    Stays,
    /// Servers and services:
    ///
    /// - A fit node is not ready.
    /// - A disk that hangs or is full, an expired certificate or a join that is stuck has no alarm.
    /// - A leader has no alarm about a wrong wall clock, or keeps leading with an expired certificate beside a fit quorum.
    /// - A fit cluster has an alarm, or lacks the rule `copies=2` that was set.
    /// - A leader promises commits or a successor that it cannot have.
    ///
    /// Clocks: wall clocks that differ raise no alarm.
    Truth,
    /// Servers and services: two writes have one revision, two clusters one term, or a node is in a cluster that was never created.
    Unique,
    /// Fleet: the cluster version rises without a request while it is held or before its hour, or while a member is down; a raise fails or is
    /// missing in a calm, upgraded cluster; or a node loses the version.
    Version,
    /// Servers and services: a watch lacks a change, reports it twice or out of order, or reports a part of a revision as all of it.
    ///
    /// Fleet: the events of a subscription have a gap.
    ///
    /// Tables: a subscriber does not get each event of the accepted commands once and in order, or misses one within the retention.
    Watches,
    /// Servers and services: `backup`, `restore` or `recover` fails, or a repeated `recover`.
    ///
    /// With replicas that differ: a refill does not save the former state, or does not end the difference and the alarm.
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
