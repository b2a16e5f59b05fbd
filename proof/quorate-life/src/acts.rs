//! The acts of operators and machines, and sequences of them as text.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Number of machines. Some are spare at first.
pub(crate) const MACHINES: u8 = 6;

/// A lease of up to so many seconds is short.
const SECONDS_FEW: u8 = 5;

/// What happens. The numbers that follow the name are machines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Verb {
    /// Forms a cluster of the first machines, this many. Once in each sequence; only the setup comes before it.
    Form,
    Start,
    StartAll,
    Stop,
    StopAll,
    Kill,
    KillAll,
    /// The process hangs: it keeps its connections, and answers nothing.
    Halt,
    Resume,
    /// These two machines run, and no other one.
    Only,
    Write,
    Read,
    /// The folder of the log is missing, like a mount that failed.
    LoseLog,
    /// The folder of the log is there, without the files, like the mount point of a failed mount.
    EmptyLog,
    LoseSnapshots,
    /// The whole disk is new.
    LoseDisk,
    /// What was lost last comes back.
    Return,
    /// Copies the directory of a machine that is down.
    Copy,
    /// Puts the copy back.
    Older,
    /// The second machine gets a copy of the first one's directory, and starts with the identity of that node.
    Clone,
    Backup,
    /// Begins a new cluster on this machine, with the last backup.
    Restore,
    /// Begins a new cluster with the directory of this machine.
    Recover,
    /// The same, killed at a change of the directory. The second number says at which.
    RecoverCut,
    /// A new node with the addresses of all others.
    Join,
    /// The same; the other members are killed while the leader adds it, and then the leader.
    JoinCut,
    /// A new node, which an operator adds.
    Add,
    /// The second machine gets a new node, which takes the place of the first one's.
    Replace,
    /// The same for a member that does not exist.
    ReplaceUnknown,
    Remove,
    Transfer,
    Snapshot,
    /// Starts with `--skip-entry`, and an entry that does not exist.
    SkipWrong,
    /// Starts with other ports.
    Move,
    /// Bootstraps a cluster on a machine, maybe a second time.
    Init,
    /// Creates the first access token, in a file that cannot be written.
    TokenWrong,
    /// Creates an access token, which clients and operators use from now on.
    Token,
    /// The token is lost. This machine starts with `--admin-token`, for another one.
    TokenLost,
    /// The next command is killed after this many hundredths of a second.
    Interrupt,
    /// The next command runs together with the one after it.
    AtOnce,
    /// Starts with the other build of the program.
    Upgrade,
    /// The nodes of this machine keep their state on disk from now on.
    OnDisk,
    /// New nodes of this machine are log-only.
    LogOnly,
    /// This machine gets the highest priority.
    Prefer,
    /// All nodes start with `--machine` instead of `--id`. Only before `form`, like the next three.
    ByMachine,
    /// All nodes have a zone.
    Zones,
    /// Members connect with certificates.
    Tls,
    /// Nodes take a snapshot after every other entry.
    SnapshotOften,
    /// Sets the quorum rule with this number; `setup.rs` lists them.
    Rule,
    /// A new node, which an operator adds as a learner.
    Learn,
    Promote,
    /// Both are asked to stop at the same moment.
    StopTwo,
    /// Kills this machine, starts all others, and checks.
    Without,
    /// Each sync waits, until the process ends or `unhang`.
    Hang,
    Unhang,
    /// Another program takes all free space of the disk.
    Fill,
    /// The same, except for what the guide asks to keep free.
    Cramp,
    Free,
    /// A state on disk moves to a disk of its own, which is the one that is filled from now on.
    StateApart,
    /// Writes large values. The second number is their size in megabytes.
    Load,
    /// Deletes half of those.
    Unload,
    /// A value in a state on disk gets a wrong byte, while its node runs.
    Rot,
    /// Removes everything in the folder of a state on disk.
    EmptyState,
    /// Removes that folder.
    LoseState,
    /// A client reads the damaged value of this machine, and writes it again.
    Touch,
    /// The machine ends, and loses what it has not synced.
    PowerFail,
    PowerFailAll,
    /// The same at a later write, sync or renaming of any file; the second number says at which. The machine starts again at once.
    PowerFailAt,
    /// These two machines do not reach each other.
    Cut,
    /// The first machine reaches only the second one.
    Bridge,
    /// All machines reach each other again.
    Mend,
    /// The certificate of this machine expires.
    Expire,
    Renew,
    /// The client that watches moves to this machine.
    Watch,
    /// Conditional writes.
    WriteIf,
    /// Random transactions, reads of several keys, and requests for leases.
    Transact,
    /// Writes some keys, and deletes a prefix of them.
    DeletePrefix,
    /// A client takes a lock, and writes keys with its lease. The second number is the time to live in seconds.
    Lock,
    /// Renews the newest lease.
    Prolong,
    /// Revokes it.
    Unlock,
    /// Waits until the keys that expire soon are gone.
    AwaitExpiry,
    /// This many seconds pass.
    Sleep,
    /// The calendar of this machine is far ahead.
    ClockAhead,
    ClockBack,
    ClockRight,
    /// A client writes all the time during the next act.
    Busy,
    /// Checks what must hold now.
    Check,
}

/// The name of each act, and the number of machines that follow it.
pub(crate) const VERBS: &[(Verb, &str, usize)] = &[
    (Verb::Form, "form", 1),
    (Verb::Start, "start", 1),
    (Verb::StartAll, "start-all", 0),
    (Verb::Stop, "stop", 1),
    (Verb::StopAll, "stop-all", 0),
    (Verb::Kill, "kill", 1),
    (Verb::KillAll, "kill-all", 0),
    (Verb::Halt, "halt", 1),
    (Verb::Resume, "resume", 1),
    (Verb::Only, "only", 2),
    (Verb::Write, "write", 1),
    (Verb::Read, "read", 1),
    (Verb::LoseLog, "lose-log", 1),
    (Verb::EmptyLog, "empty-log", 1),
    (Verb::LoseSnapshots, "lose-snapshots", 1),
    (Verb::LoseDisk, "lose-disk", 1),
    (Verb::Return, "return", 1),
    (Verb::Copy, "copy", 1),
    (Verb::Older, "older", 1),
    (Verb::Clone, "clone", 2),
    (Verb::Backup, "backup", 1),
    (Verb::Restore, "restore", 1),
    (Verb::Recover, "recover", 1),
    (Verb::RecoverCut, "recover-cut", 2),
    (Verb::Join, "join", 1),
    (Verb::JoinCut, "join-cut", 1),
    (Verb::Add, "add", 1),
    (Verb::Replace, "replace", 2),
    (Verb::ReplaceUnknown, "replace-unknown", 1),
    (Verb::Remove, "remove", 1),
    (Verb::Transfer, "transfer", 1),
    (Verb::Snapshot, "snapshot", 1),
    (Verb::SkipWrong, "skip-wrong", 1),
    (Verb::Move, "move", 1),
    (Verb::Init, "init", 1),
    (Verb::TokenWrong, "token-wrong", 1),
    (Verb::Token, "token", 1),
    (Verb::TokenLost, "token-lost", 1),
    (Verb::Interrupt, "interrupt", 1),
    (Verb::AtOnce, "at-once", 0),
    (Verb::Upgrade, "upgrade", 1),
    (Verb::OnDisk, "on-disk", 1),
    (Verb::LogOnly, "log-only", 1),
    (Verb::Prefer, "prefer", 1),
    (Verb::ByMachine, "by-machine", 0),
    (Verb::Zones, "zones", 0),
    (Verb::Tls, "tls", 0),
    (Verb::SnapshotOften, "snapshot-often", 0),
    (Verb::Rule, "rule", 1),
    (Verb::Learn, "learn", 1),
    (Verb::Promote, "promote", 1),
    (Verb::StopTwo, "stop-two", 2),
    (Verb::Without, "without", 1),
    (Verb::Hang, "hang", 1),
    (Verb::Unhang, "unhang", 1),
    (Verb::Fill, "fill", 1),
    (Verb::Cramp, "cramp", 1),
    (Verb::Free, "free", 1),
    (Verb::StateApart, "state-apart", 1),
    (Verb::Load, "load", 2),
    (Verb::Unload, "unload", 1),
    (Verb::Rot, "rot", 1),
    (Verb::EmptyState, "empty-state", 1),
    (Verb::LoseState, "lose-state", 1),
    (Verb::Touch, "touch", 1),
    (Verb::PowerFail, "power-fail", 1),
    (Verb::PowerFailAll, "power-fail-all", 0),
    (Verb::PowerFailAt, "power-fail-at", 2),
    (Verb::Cut, "cut", 2),
    (Verb::Bridge, "bridge", 2),
    (Verb::Mend, "mend", 0),
    (Verb::Expire, "expire", 1),
    (Verb::Renew, "renew", 1),
    (Verb::Watch, "watch", 1),
    (Verb::WriteIf, "write-if", 1),
    (Verb::Transact, "transact", 1),
    (Verb::DeletePrefix, "delete-prefix", 1),
    (Verb::Lock, "lock", 2),
    (Verb::Prolong, "prolong", 1),
    (Verb::Unlock, "unlock", 1),
    (Verb::AwaitExpiry, "await-expiry", 0),
    (Verb::Sleep, "sleep", 1),
    (Verb::ClockAhead, "clock-ahead", 1),
    (Verb::ClockBack, "clock-back", 1),
    (Verb::ClockRight, "clock-right", 1),
    (Verb::Busy, "busy", 0),
    (Verb::Check, "check", 0),
];

/// The features that should meet each other, with the acts that use them.
pub(crate) const FEATURES: &[(&str, &[Verb])] = &[
    ("states on disk", &[Verb::OnDisk]),
    ("log-only members", &[Verb::LogOnly]),
    ("--machine", &[Verb::ByMachine]),
    ("zones", &[Verb::Zones]),
    ("quorum rules", &[Verb::Rule]),
    ("priorities", &[Verb::Prefer]),
    ("certificates", &[Verb::Tls]),
    ("learners", &[Verb::Learn]),
    ("full disks", &[Verb::Fill, Verb::Cramp]),
    ("hanging disks", &[Verb::Hang]),
    ("damaged states", &[Verb::Rot, Verb::EmptyState, Verb::LoseState]),
    ("power failures", &[Verb::PowerFail, Verb::PowerFailAll, Verb::PowerFailAt]),
    ("cut links", &[Verb::Cut, Verb::Bridge]),
    ("watches", &[Verb::Watch]),
    ("conditional writes", &[Verb::WriteIf]),
    ("transactions", &[Verb::Transact]),
    ("deletions by prefix", &[Verb::DeletePrefix]),
    ("leases", &[Verb::Lock]),
    ("wrong calendars", &[Verb::ClockAhead, Verb::ClockBack]),
    ("lost folders", &[Verb::LoseLog, Verb::EmptyLog, Verb::LoseSnapshots, Verb::LoseDisk, Verb::Older]),
    ("new members", &[Verb::Join, Verb::JoinCut, Verb::Add, Verb::Replace]),
    ("new clusters", &[Verb::Restore, Verb::Recover, Verb::RecoverCut]),
];

/// One act.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Act {
    pub(crate) verb: Verb,
    /// The machines; those that the act does not have are 0.
    pub(crate) on: [u8; 2],
}

/// A sequence of acts, as text: `form 3, stop 2, write 1`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Acts(pub(crate) Vec<Act>);

impl Act {
    pub(crate) fn new(verb: Verb, on: &[u8]) -> Self {
        let at = |place| on.get(place).copied().unwrap_or(0);
        Self { verb, on: [at(0), at(1)] }
    }
}

impl Acts {
    /// Whether this sequence has the acts of another one in their order, among others. Machines but the first may have other numbers.
    pub(crate) fn is_like(&self, other: &Self) -> bool {
        // Each sequence writes and checks at its end.
        let wanted = other.0.iter().filter(|act| !matches!(act.verb, Verb::Write | Verb::Check));
        contains(&self.0, &wanted.copied().collect::<Vec<Act>>(), [0, 1, 0, 0, 0, 0, 0])
    }

    /// Whether the sequence does much less with processes, whose calendars are right and which do not sleep for long.
    pub(crate) fn needs_virtual_time(&self) -> bool {
        self.has(&[Verb::ClockAhead, Verb::ClockBack, Verb::Sleep])
    }

    /// Whether one of these acts is in the sequence.
    pub(crate) fn has(&self, verbs: &[Verb]) -> bool {
        self.0.iter().any(|act| verbs.contains(&act.verb))
    }
}

/// Whether `acts` have all of `wanted` in this order, maybe on other machines. `machines` maps wanted machines to actual ones.
fn contains(acts: &[Act], wanted: &[Act], machines: [u8; MACHINES as usize + 1]) -> bool {
    let Some((first, rest)) = wanted.split_first() else { return true };
    (1..).zip(acts).filter(|(_, act)| act.verb == first.verb).any(|(end, act)| {
        let mut machines = machines;
        let fits = (0..).zip(first.on.into_iter().zip(act.on)).all(|(place, (wanted, found))| {
            // Only the order of magnitude of a time matters.
            if matches!((act.verb, place), (Verb::Sleep, 0) | (Verb::Lock, 1)) {
                return (wanted > SECONDS_FEW) == (found > SECONDS_FEW);
            }
            let is_number = matches!(
                (act.verb, place),
                (Verb::Form | Verb::Rule, _) | (Verb::Load | Verb::PowerFailAt, 1)
            );
            let is_free = !machines.contains(&found);
            match machines.get_mut(usize::from(wanted)).filter(|_| !is_number && wanted > 0) {
                Some(machine) if *machine == 0 && is_free => std::mem::replace(machine, found) == 0,
                Some(machine) => *machine == found,
                None => wanted == found,
            }
        });
        fits && contains(acts.get(end..).unwrap_or_default(), rest, machines)
    })
}

impl Verb {
    /// Whether the act may come before `form`.
    pub(crate) fn is_setup(self) -> bool {
        use Verb::{ByMachine, LogOnly, OnDisk, Prefer, SnapshotOften, Tls, Zones};
        matches!(self, OnDisk | LogOnly | Prefer | ByMachine | Zones | Tls | SnapshotOften)
    }

    fn row(self) -> (&'static str, usize) {
        let row = VERBS.iter().find(|(verb, ..)| *verb == self);
        row.map_or(("?", 0), |(_, name, machines)| (name, *machines))
    }
}

impl fmt::Display for Act {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, machines) = self.verb.row();
        f.write_str(name)?;
        self.on.iter().take(machines).try_for_each(|machine| write!(f, " {machine}"))
    }
}

impl FromStr for Verb {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let found = VERBS.iter().find(|(_, known, _)| *known == name);
        found.map(|(verb, ..)| *verb).ok_or_else(|| {
            let names: Vec<&str> = VERBS.iter().map(|(_, name, _)| *name).collect();
            format!("no act `{name}`; there are {}", names.join(", "))
        })
    }
}

impl FromStr for Act {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut words = text.split_whitespace();
        let name = words.next().ok_or("an act is missing between two commas")?;
        let verb: Verb = name.parse()?;
        let (_, machines) = verb.row();
        let on: Vec<u8> = words.filter_map(|word| word.parse().ok()).collect();
        // Not all numbers are machines.
        let limits = match verb {
            Verb::RecoverCut | Verb::Load | Verb::PowerFailAt | Verb::Lock => [MACHINES, u8::MAX],
            Verb::Interrupt | Verb::Sleep => [u8::MAX, 0],
            _ => [MACHINES, MACHINES],
        };
        let in_range = on.iter().zip(limits).all(|(machine, limit)| (1..=limit).contains(machine));
        if on.len() != machines || !in_range {
            return Err(format!(
                "`{text}`: `{name}` takes {machines} numbers, machines from 1 to {MACHINES}"
            ));
        }
        Ok(Self::new(verb, &on))
    }
}

impl fmt::Display for Acts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let acts: Vec<String> = self.0.iter().map(ToString::to_string).collect();
        f.write_str(&acts.join(", "))
    }
}

impl FromStr for Acts {
    type Err = String;

    /// Lines that begin with `#` are comments.
    fn from_str(text: &str) -> Result<Self, String> {
        let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
        let acts = lines.flat_map(|line| line.trim_end_matches(',').split(',')).map(str::parse);
        let acts = acts.collect::<Result<Vec<Act>, String>>()?;
        match acts.iter().find(|act| !act.verb.is_setup()) {
            Some(Act { verb: Verb::Form, .. }) => Ok(Self(acts)),
            _ => Err("a sequence begins with `form N`, which forms a cluster of N nodes; only the setup comes before it".to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sequence_reads_as_it_prints() {
        let all: Vec<Act> =
            VERBS.iter().map(|(verb, _, machines)| Act::new(*verb, &[2, 3][..*machines])).collect();
        let acts = Acts(all);
        assert_eq!(acts.to_string().parse(), Ok(acts));
    }

    #[test]
    fn a_sequence_may_have_lines_and_comments() {
        let acts: Acts = "# why\nform 3, stop 2,\n  write 1\n".parse().unwrap();
        assert_eq!(acts.to_string(), "form 3, stop 2, write 1");
    }

    #[test]
    fn a_sequence_is_like_a_shorter_one_on_other_machines() {
        let acts: Acts = "zones, form 3, stop 2, learn 5, write 1, stop 5".parse().unwrap();
        let is_like = |text: &str| acts.is_like(&text.parse().unwrap());
        assert!(is_like("form 3, learn 4, stop 4, check") && is_like("form 3, stop 3, stop 2"));
        for other in ["form 5", "form 3, stop 1", "form 3, stop 4, learn 4", "form 3, learn 4, stop 2"] {
            assert!(!is_like(other), "{other}");
        }
    }

    #[test]
    fn a_wrong_act_is_named() {
        for (text, part) in [
            ("form 3, jump 1", "no act `jump`"),
            ("form 3, stop", "takes 1 numbers"),
            ("form 3, stop 1 2", "takes 1 numbers"),
            ("form 3,, stop 1", "missing"),
            ("stop 1", "begins with `form"),
            ("", "begins with `form"),
        ] {
            let error = text.parse::<Acts>().unwrap_err();
            assert!(error.contains(part), "{text}: {error}");
        }
    }
}
