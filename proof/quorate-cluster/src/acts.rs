//! The language of sequences, such as `form 3, stop 2, write 1`. The manual of this crate explains each act.

use std::fmt;
use std::str::FromStr;

use crate::divergence;

/// Marks an act that a workload does not have.
const NO: usize = usize::MAX;

/// Defines the verbs. Each has its name, and the number of its arguments for the key-value server or a service, and for a fleet.
macro_rules! verbs {
    ($($verb:ident $name:literal $server:tt $fleet:tt,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum Verb {
            $($verb,)*
        }

        const VERBS: &[(Verb, &str, [usize; 2])] = &[$((Verb::$verb, $name, [$server, $fleet]),)*];
    };
}

verbs! {
    // The faults of `faults.rs`, from `Hang` to `Mend`.
    Hang "hang" 1 1,
    Slow "slow" 2 2,
    NoFiles "no-files" 1 1,
    Throttle "throttle" 2 2,
    Fix "fix" 1 1,
    ClockAhead "clock-ahead" 1 1,
    ClockBack "clock-back" 1 1,
    ClockRight "clock-right" 1 1,
    Reset "reset" 2 2,
    RestartProxy "restart-proxy" 2 2,
    RestartProxies "restart-proxies" 1 1,
    Cut "cut" 2 2,
    Refuse "refuse" 2 2,
    Block "block" 2 2,
    Bridge "bridge" 2 2,
    Isolate "isolate" 1 1,
    Deafen "deafen" 1 1,
    Mute "mute" 1 1,
    Chain "chain" 0 0,
    Lag "lag" 1 1,
    Mend "mend" 0 0,

    // Other acts of all workloads.
    Form "form" 1 3,
    Start "start" 1 1,
    Stop "stop" 1 1,
    Kill "kill" 1 1,
    Halt "halt" 1 1,
    PowerFail "power-fail" 1 1,
    PowerFailAll "power-fail-all" 0 0,
    PowerFailAt "power-fail-at" 2 2,
    Fill "fill" 1 1,
    Rot "rot" 1 1,
    Heal "heal" 0 0,
    Join "join" 1 0,
    Replace "replace" 2 2,
    Backup "backup" 1 1,
    Write "write" 1 2,
    Read "read" 1 2,
    Clients "clients" 0 0,
    Rest "rest" 0 0,
    Pass "pass" 1 1,
    Check "check" 0 0,

    // The key-value server and a service. Each released build can play the acts from `StartAll` to `Upgrade`.
    StartAll "start-all" 0 NO,
    StopAll "stop-all" 0 NO,
    KillAll "kill-all" 0 NO,
    Resume "resume" 1 NO,
    Only "only" 2 NO,
    LoseLog "lose-log" 1 NO,
    EmptyLog "empty-log" 1 NO,
    LoseSnapshots "lose-snapshots" 1 NO,
    LoseDisk "lose-disk" 1 NO,
    Return "return" 1 NO,
    Copy "copy" 1 NO,
    Older "older" 1 NO,
    Clone "clone" 2 NO,
    Restore "restore" 1 NO,
    Recover "recover" 1 NO,
    RecoverCut "recover-cut" 2 NO,
    JoinCut "join-cut" 1 NO,
    Add "add" 1 NO,
    ReplaceUnknown "replace-unknown" 1 NO,
    Remove "remove" 1 NO,
    Transfer "transfer" 1 NO,
    Snapshot "snapshot" 1 NO,
    SkipWrong "skip-wrong" 1 1,
    Move "move" 1 NO,
    Init "init" 1 NO,
    TokenWrong "token-wrong" 1 NO,
    Token "token" 1 NO,
    TokenLost "token-lost" 1 NO,
    Interrupt "interrupt" 1 NO,
    AtOnce "at-once" 0 NO,
    Upgrade "upgrade" 1 NO,
    LogOnly "log-only" 1 NO,
    Prefer "prefer" 1 NO,
    ByMachine "by-machine" 0 NO,
    Zones "zones" 0 NO,
    Tls "tls" 0 NO,
    SnapshotOften "snapshot-often" 0 NO,
    Rule "rule" 1 NO,
    Learn "learn" 1 NO,
    Promote "promote" 1 NO,
    StopTwo "stop-two" 2 NO,
    Without "without" 1 NO,
    Free "free" 1 NO,
    Expire "expire" 1 NO,
    Renew "renew" 1 NO,
    TokenRevoke "token-revoke" 1 NO,
    Sleep "sleep" 1 NO,
    Busy "busy" 0 NO,
    DelayResponses "delay-responses" 2 NO,
    Failover "failover" 3 3,

    // Only the key-value server, from `OnDisk` on.
    OnDisk "on-disk" 1 NO,
    Cramp "cramp" 1 NO,
    StateApart "state-apart" 1 NO,
    Load "load" 2 NO,
    Unload "unload" 1 NO,
    EmptyState "empty-state" 1 NO,
    LoseState "lose-state" 1 NO,
    Touch "touch" 1 NO,
    Watch "watch" 1 NO,
    WriteIf "write-if" 1 NO,
    Transact "transact" 1 NO,
    DeletePrefix "delete-prefix" 1 NO,
    Lock "lock" 2 NO,
    Prolong "prolong" 1 NO,
    Unlock "unlock" 1 NO,
    AwaitExpiry "await-expiry" 0 NO,

    // A service and a fleet: the acts of `divergence.rs`.
    Diverge "diverge" 2 2,
    Deploy "deploy" 2 2,
    UseAdded "use-added" 1 1,

    // A fleet.
    Retire "retire" NO 2,
    Decommission "decommission" NO 2,
    Wipe "wipe" NO 1,
    MountLate "mount-late" NO 2,
    Roll "roll" NO 1,
    Lose "lose" NO 2,
    Survive "survive" NO 3,
    Create "create" NO 4,
    Crowd "crowd" NO 3,
    CreateFrom "create-from" NO 4,
    Place "place" NO 4,
    RemoveGroup "remove-group" NO 1,
    Abandon "abandon" NO 1,
    Wait "wait" NO 0,
    Lease "lease" NO 2,
    Burst "burst" NO 2,
    Bloat "bloat" NO 1,
    Poison "poison" NO 2,
    Fatal "fatal" NO 1,
    Skip "skip" NO 2,
    Escape "escape" NO 2,
    Overflow "overflow" NO 1,
    Damage "damage" NO 3,
    Ticket "ticket" NO 2,
    ClockRate "clock-rate" NO 2,
    Import "import" NO 1,
    Split "split" NO 3,
    SlowDrop "slow-drop" NO 1,
    Balance "balance" NO 4,
    Drain "drain" NO 1,
    Pause "pause" NO 0,
    Away "away" NO 2,
    Stall "stall" NO 0,
    AwaitMove "await-move" NO 0,
    Balanced "balanced" NO 0,
    Serve "serve" NO 1,
    Prompt "prompt" NO 0,
}

/// The acts of [`Workload::ServiceFleet`] beside the faults. Others need a model of where each group is, as the workload `fleet` has.
const OF_SERVICE_FLEET: &str = "tls zones snapshot-often form start start-all stop stop-all stop-two kill kill-all halt resume only \
    without power-fail power-fail-all power-fail-at fill free heal move transfer write read clients delay-responses rest pass check";

/// What the nodes run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Workload {
    /// The key-value server, and its commands
    Server,
    /// A small application on `quorate-service`, and its commands
    Service,
    /// The same with its keys in four groups, without changes of members
    ServiceFleet,
    /// Nodes with many groups (multi-Raft)
    Fleet,
    /// Locks that are always held, under wrong clocks
    Clocks,
}

/// A verb with its arguments. Missing ones are 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Act {
    pub(crate) verb: Verb,
    pub(crate) numbers: [u64; 4],
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Acts(pub(crate) Vec<Act>);

impl Workload {
    pub(crate) fn name(self) -> String {
        clap::ValueEnum::to_possible_value(&self).map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    /// Its verbs, each with the number of its arguments.
    pub(crate) fn verbs(self) -> impl Iterator<Item = (Verb, usize)> {
        let count = move |verb: Verb, [server, fleet]: [usize; 2]| match self {
            Self::Server if !divergence::VERBS.contains(&verb) => server,
            Self::Service if divergence::VERBS.contains(&verb) => server,
            Self::Service if verb < Verb::OnDisk && !matches!(verb, Verb::Rot | Verb::Upgrade) => server,
            Self::ServiceFleet
                if verb.is_fault() || OF_SERVICE_FLEET.split(' ').any(|it| it == verb.name()) =>
            {
                server
            }
            Self::Fleet => fleet,
            _ => NO,
        };
        VERBS
            .iter()
            .map(move |(verb, _, counts)| (*verb, count(*verb, *counts)))
            .filter(|(_, count)| *count != NO)
    }

    /// Parses a sequence of this workload.
    pub(crate) fn parse(self, text: &str) -> Result<Acts, String> {
        let acts: Vec<Act> = text.split(',').map(str::parse).collect::<Result<_, _>>()?;
        for act in &acts {
            let found = self.verbs().find(|(verb, _)| *verb == act.verb);
            let (_, count) =
                found.ok_or_else(|| format!("this workload has no act `{}`", act.verb.name()))?;
            if act.numbers.iter().skip(count).any(|number| *number > 0) {
                return Err(format!("`{act}`: it has too many numbers; the limit is {count}"));
            }
        }
        match acts.iter().find(|act| !act.verb.is_setup()) {
            Some(Act { verb: Verb::Form, numbers: [1..=9, ..] }) => Ok(Acts(acts)),
            _ => {
                Err("a sequence begins with `form N`, for N nodes; only the setup comes before it".to_owned())
            }
        }
    }
}

impl Verb {
    pub(crate) fn name(self) -> &'static str {
        VERBS.get(self as usize).map_or("", |(_, name, _)| name)
    }

    /// Whether the act is one of the [faults](crate::faults) that all workloads have.
    pub(crate) fn is_fault(self) -> bool {
        self <= Self::Mend
    }

    /// Whether it is a fault of connections that ends with its act. [`interrupt`](crate::simulation::interrupt) performs these.
    pub(crate) fn is_interruption(self) -> bool {
        (Self::Reset..=Self::RestartProxies).contains(&self)
    }

    /// Whether the act may come before `form`.
    pub(crate) fn is_setup(self) -> bool {
        use Verb::{ByMachine, LogOnly, OnDisk, Prefer, SnapshotOften, Tls, Zones};
        matches!(self, OnDisk | LogOnly | Prefer | ByMachine | Zones | Tls | SnapshotOften)
    }
}

impl Act {
    pub(crate) fn new(verb: Verb, numbers: &[u64]) -> Self {
        Self { verb, numbers: std::array::from_fn(|at| numbers.get(at).copied().unwrap_or(0)) }
    }

    /// An act whose arguments are machines, or as small.
    pub(crate) fn on(verb: Verb, machines: &[u8]) -> Self {
        Self::new(verb, &Vec::from_iter(machines.iter().copied().map(u64::from)))
    }

    /// The first two arguments of such an act.
    pub(crate) fn machines(self) -> [u8; 2] {
        let [first, second, ..] = self.numbers.map(|number| u8::try_from(number).unwrap_or(u8::MAX));
        [first, second]
    }
}

impl Acts {
    /// Whether one of these acts is in the sequence.
    pub(crate) fn has(&self, verbs: &[Verb]) -> bool {
        self.0.iter().any(|act| verbs.contains(&act.verb))
    }
}

/// The machines of a set, which has one digit for each.
pub(crate) fn digits(set: u64) -> impl Iterator<Item = u64> {
    std::iter::successors(Some(set), |rest| Some(rest / 10))
        .take_while(|rest| *rest > 0)
        .map(|rest| rest % 10)
}

impl fmt::Display for Act {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = self.numbers.iter().rposition(|number| *number > 0).map_or(0, |last| last + 1);
        f.write_str(self.verb.name())?;
        self.numbers.iter().take(count).try_for_each(|number| write!(f, " {number}"))
    }
}

impl fmt::Display for Acts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.0.iter().map(Act::to_string)).join(", "))
    }
}

impl FromStr for Act {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut words = text.split_whitespace();
        let name = words.next().ok_or("an act is missing between two commas")?;
        let (verb, ..) =
            VERBS.iter().find(|(_, known, _)| *known == name).ok_or(format!("no act `{name}`"))?;
        match words.map(|word| word.parse::<u32>().map(u64::from)).collect::<Result<Vec<_>, _>>() {
            Ok(numbers) if numbers.len() <= 4 => Ok(Self::new(*verb, &numbers)),
            _ => Err(format!("`{}`: an act takes up to four whole numbers", text.trim())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acts_are_read_as_they_are_written() {
        let text = "form 3, create 1 123 0 2, place 1 12, heal";
        assert_eq!(Workload::Fleet.parse(text).unwrap().to_string(), text);
        assert_eq!(Vec::from_iter(digits(124)), [4, 2, 1]);
    }

    #[test]
    fn a_wrong_act_is_named() {
        for (text, part) in [
            ("form 3, jump 1", "no act `jump`"),
            ("form 3, create 1", "no act `create`"),
            ("form 3, stop 1 2", "the limit is 1"),
            ("form 3, stop x", "whole numbers"),
            ("form 3,, stop 1", "missing"),
            ("stop 1", "begins with `form"),
        ] {
            let error = Workload::Server.parse(text).unwrap_err();
            assert!(error.contains(part), "{text}: {error}");
        }
    }

    #[test]
    fn the_manual_has_each_act() {
        let manual =
            [include_str!("../README.md"), include_str!("../server.md"), include_str!("../fleet.md")]
                .concat();
        for (_, name, _) in VERBS {
            assert!(manual.contains(&format!("`{name}`")) || manual.contains(&format!("`{name} ")), "{name}");
        }
    }
}
