//! The language of sequences, such as `form 3, stop 2, pass 100ms`. The manual of this crate explains each act.
//!
//! The table `verbs!` has the usage of each act. Parsing, printing and error messages all follow from it. An [`Act`] stores each
//! argument as a number:
//!
//! | usage | example | number |
//! |---|---|---|
//! | `<n>`, `<1..255>s` | `5s` | 5 |
//! | `<node>`, `<nodes>` | `2`, `1+2+3` | one digit for each machine, in base 100 |
//! | `<target>`, `<targets>` | the same, `leader`, `2+leader` | the same, with 0 for the leader |
//! | `crash\|freeze` | `freeze` | the position of the word, from 1 |
//! | `[tls]`, `[zones=<n>]` | | 0 if it is left out |

use std::fmt;

use self::Workload::{Fleet, Server, Service, ServiceFleet};
use crate::{fleet, server};

/// A set of machines is a number with one digit of this base for each, so it holds up to nine.
pub(crate) const SET_BASE: u64 = 100;

const ALL: &[Workload] = &[Server, Service, ServiceFleet, Fleet];
/// The programs on `quorate-service`.
const SERVICES: &[Workload] = &[Server, Service, ServiceFleet];
/// For these acts, `service-fleet` would need a model of where each group is, as the workload `fleet` has.
const ONE_GROUP: &[Workload] = &[Server, Service];

/// Defines the verbs, each with its usage and its workloads.
macro_rules! verbs {
    ($($verb:ident $usage:literal $workloads:expr,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum Verb {
            $($verb,)*
        }

        const VERBS: &[(Verb, &str, &[Workload])] = &[$((Verb::$verb, $usage, $workloads),)*];
    };
}

verbs! {
    // The faults of `faults.rs`, from `Hang` to `Mend`.
    Hang "hang <target>" ALL,
    Slow "slow <target> sync=<0..10000>ms" ALL,
    NoFiles "no-files <target>" ALL,
    Throttle "throttle <target> step=<0..10000>us" ALL,
    Fix "fix [<node>]" ALL,
    ClockAhead "clock-ahead <target>" ALL,
    ClockBack "clock-back <target>" ALL,
    ClockRight "clock-right [<node>]" ALL,
    DropLarge "drop-large <target> [to=<node>]" &[Server, Service, Fleet],
    DropLargeAll "drop-large-all" &[Server, Service, Fleet],
    NoDial "no-dial <target>" &[Server, Service, Fleet],
    NoAccept "no-accept <target>" &[Server, Service, Fleet],
    Lookups "lookups slow|failing|several|wrong" &[Server, Service, Fleet],
    Reset "reset <target> <node>" ALL,
    RestartProxy "restart-proxy <target> for=<0..10000>ms" ALL,
    RestartProxies "restart-proxies for=<0..1000000>ms" ALL,
    Cut "cut <target> <node>" ALL,
    Refuse "refuse <target> <node>" ALL,
    Block "block from=<target> to=<node>" ALL,
    Bridge "bridge <target> reaches=<node>" ALL,
    Isolate "isolate <targets>" ALL,
    Deafen "deafen <target>" ALL,
    Mute "mute <target>" ALL,
    Chain "chain" ALL,
    Lag "lag <0..1000000>ms" ALL,
    Bandwidth "bandwidth <1..1000000>kB" ALL,
    Mend "mend" ALL,

    // Other basic acts.
    Form "form <1..7>" SERVICES,
    Start "start <node>" ALL,
    Stop "stop <target>" ALL,
    Kill "kill <target>" ALL,
    Halt "halt <target>" ALL,
    PowerFail "power-fail <target>" ALL,
    PowerFailAll "power-fail-all" ALL,
    PowerFailAt "power-fail-at <node> disk-change=<1..255>" ALL,
    Fill "fill <node>" ALL,
    Rot "rot <node>" &[Server, Fleet],
    Heal "heal" ALL,
    Join "join <node>" ONE_GROUP,
    Replace "replace <node> by=<node>" ONE_GROUP,
    Backup "backup <node>" ONE_GROUP,
    Write "write <node>" SERVICES,
    Read "read <node>" SERVICES,
    Clients "clients" ALL,
    Rest "rest" ALL,
    Pass "pass <0..1000000>ms" ALL,
    Check "check" ALL,

    // The key-value server and a service. Each released build can play the acts from `StartAll` to `Upgrade`.
    StartAll "start-all" SERVICES,
    StopAll "stop-all" SERVICES,
    KillAll "kill-all" SERVICES,
    Resume "resume <node>" SERVICES,
    Only "only <node> <node>" SERVICES,
    LoseLog "lose-log <node>" ONE_GROUP,
    EmptyLog "empty-log <node>" ONE_GROUP,
    LoseSnapshots "lose-snapshots <node>" ONE_GROUP,
    LoseDisk "lose-disk <node>" ONE_GROUP,
    Return "return <node>" ONE_GROUP,
    Copy "copy <node>" ONE_GROUP,
    Older "older <node>" ONE_GROUP,
    Clone "clone from=<node> to=<node>" ONE_GROUP,
    Restore "restore <node>" ONE_GROUP,
    Recover "recover <node>" ONE_GROUP,
    RecoverCut "recover-cut <node> disk-change=<1..255>" ONE_GROUP,
    JoinCut "join-cut <node>" ONE_GROUP,
    Add "add <node>" ONE_GROUP,
    ReplaceUnknown "replace-unknown by=<node>" ONE_GROUP,
    Remove "remove <node>" ONE_GROUP,
    Transfer "transfer <node>" SERVICES,
    Snapshot "snapshot <node>" ONE_GROUP,
    SkipWrong "skip-wrong <node>" ONE_GROUP,
    Move "move <node>" SERVICES,
    Init "init <node>" ONE_GROUP,
    TokenWrong "token-wrong <node>" ONE_GROUP,
    Token "token <node>" ONE_GROUP,
    TokenLost "token-lost <node>" ONE_GROUP,
    Interrupt "interrupt after=<1..255>0ms" ONE_GROUP,
    AtOnce "at-once" ONE_GROUP,
    Upgrade "upgrade <node>" &[Server],
    LogOnly "log-only <node>" ONE_GROUP,
    Prefer "prefer <node>" ONE_GROUP,
    ByMachine "by-machine" ONE_GROUP,
    Zones "zones" SERVICES,
    Names "names [shared]" &[Server, Service, Fleet],
    Tls "tls" SERVICES,
    SnapshotOften "snapshot-often" SERVICES,
    Rule "rule majority|even|two-copies|zones" ONE_GROUP,
    Learn "learn <node>" ONE_GROUP,
    Promote "promote <node>" ONE_GROUP,
    StopTwo "stop-two <node> <node>" SERVICES,
    Without "without <node>" SERVICES,
    Free "free <node>" SERVICES,
    Expire "expire <node>" ONE_GROUP,
    Renew "renew <node>" ONE_GROUP,
    TokenRevoke "token-revoke <node>" ONE_GROUP,
    Sleep "sleep <1..255>s" ONE_GROUP,
    Busy "busy" ONE_GROUP,
    Progress "progress [via=<node>]" ONE_GROUP,
    Storm "storm" ONE_GROUP,
    CutClient "cut-client <target>" ONE_GROUP,
    DelayResponses "delay-responses <target> for=<0..10000>ms" SERVICES,
    Failover "failover crash|freeze [proxies-down=<0..1000>ms] [idempotency-keys]" ONE_GROUP,

    // Only the key-value server.
    OnDisk "on-disk <node>" &[Server],
    Cramp "cramp <node>" &[Server],
    StateApart "state-apart <node>" &[Server],
    Load "load <node> size=<1..255>MiB" &[Server],
    Unload "unload <node>" &[Server],
    EmptyState "empty-state <node>" &[Server],
    LoseState "lose-state <node>" &[Server],
    Touch "touch <node>" &[Server],
    Watch "watch <node>" &[Server],
    VanishClient "vanish-client <node>" &[Server],
    WriteIf "write-if <node>" &[Server],
    Transact "transact <node>" &[Server],
    DeletePrefix "delete-prefix <node>" &[Server],
    Lock "lock <node> lease=<1..255>s" &[Server],
    Prolong "prolong <node>" &[Server],
    Unlock "unlock <node>" &[Server],
    AwaitExpiry "await-expiry" &[Server],

    // A service and a fleet: the acts of `divergence.rs`.
    Diverge "diverge <target> wrong=state|response found-by=verify|schedule|restart" &[Service, Fleet],
    Deploy "deploy <node> release=first|added-variant|raised-version|removed-variant" &[Service, Fleet],
    UseAdded "use-added <node>" &[Service, Fleet],

    // A fleet. The first acts have the names of acts above, with other arguments.
    FleetForm "form <1..99> [by-machine] [tls] [voters=<1..99>]" &[Fleet],
    FleetJoin "join" &[Fleet],
    FleetReplace "replace <node> [dies-first]" &[Fleet],
    FleetBackup "backup [stall-at-piece=<n>]" &[Fleet],
    FleetWrite "write node=<node> group=<n>" &[Fleet],
    FleetRead "read node=<node> group=<n>" &[Fleet],
    FleetSkipWrong "skip-wrong group=<n>" &[Fleet],
    FleetFailover "failover groups=<n> dies=<node> step=<n>us" &[Fleet],
    FleetProgress "progress" &[Fleet],
    FleetOnDisk "on-disk [<node>]" &[Fleet],
    Defaults "defaults" &[Fleet],
    PowerFailIn "power-fail-in <node> apply|sync|fill|destroy disk-change=<1..255>" &[Fleet],
    EngineError "engine-error <node> apply|sync" &[Fleet],
    Checkpoint "checkpoint <node>" &[Fleet],
    Starve "starve <node> apply|sync" &[Fleet],
    Outgrow "outgrow <node>" &[Fleet],
    VerifyBusy "verify-busy node=<node> group=<n>" &[Fleet],
    Retire "retire <node> [dies-first]" &[Fleet],
    Decommission "decommission <node> [arriving-group=<n>]" &[Fleet],
    Wipe "wipe <node>" &[Fleet],
    MountLate "mount-late <node> after=<n>ms" &[Fleet],
    Roll "roll [wipe]" &[Fleet],
    Lose "lose <nodes> [replace-first]" &[Fleet],
    Survive "survive <node> [rejoins=<node>] [after-recovery]" &[Fleet],
    Create "create group=<n> voters=<nodes> [learners=<nodes>] [leader=<node>]" &[Fleet],
    Crowd "crowd groups=<n> voters=<nodes> [leader=<node>]" &[Fleet],
    CreateFrom "create-from group=<n> source=<n> voters=<nodes> [size=<n>KiB]" &[Fleet],
    Place "place group=<n> voters=<nodes> [learners=<nodes>] [leader=<node>]" &[Fleet],
    RemoveGroup "remove-group <n>" &[Fleet],
    Abandon "abandon group=<n>" &[Fleet],
    Wait "wait" &[Fleet],
    Lease "lease node=<node> group=<n>" &[Fleet],
    Burst "burst group=<n> commands=<n>" &[Fleet],
    Bloat "bloat group=<n>" &[Fleet],
    Poison "poison node=<node> group=<n>" &[Fleet],
    Fatal "fatal group=<n>" &[Fleet],
    Skip "skip group=<n> node=<node>" &[Fleet],
    Escape "escape group=<n> by=trim|move|removal" &[Fleet],
    Overflow "overflow <node>" &[Fleet],
    Damage "damage <node> file=segment|snapshot|slot|engine|older-engine|cold-slot [behind=<node>]" &[Fleet],
    Ticket "ticket node=<node> group=<n>" &[Fleet],
    ClockRate "clock-rate <node> speed=<n>%" &[Fleet],
    Import "import voters=<nodes>" &[Fleet],
    Split "split voters=<nodes> [stall-at-piece=<n>] [create-first]" &[Fleet],
    SlowDrop "slow-drop group=<n>" &[Fleet],
    Balance "balance groups=<n> copies=<n> moves-max=<n> [zones=<n>]" &[Fleet],
    Drain "drain <node>" &[Fleet],
    Pause "pause" &[Fleet],
    Away "away <node> [drained=<node>]" &[Fleet],
    Absence "absence <1..1000>s" &[Fleet],
    FailInTurn "fail-in-turn nodes=<n> [by=crash|hang|fill|no-dial]" &[Fleet],
    StandStill "stand-still group=<n> by=panic|drop-large" &[Fleet],
    Stall "stall" &[Fleet],
    AwaitMove "await-move" &[Fleet],
    Balanced "balanced" &[Fleet],
    Serve "serve [within=<n>ms]" &[Fleet],
    RaiseVersion "raise-version <node>" &[Fleet],
    Prompt "prompt" &[Fleet],
}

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

/// One word of a usage, such as `[within=<n>ms]`.
struct Parameter {
    usage: &'static str,
    is_optional: bool,
    /// `within=`, or empty.
    key: &'static str,
    kind: Kind,
}

enum Kind {
    Number {
        min: u32,
        max: u32,
        unit: &'static str,
    },
    Machines {
        is_set: bool,
        allows_leader: bool,
    },
    /// Words with `|` between them.
    Choice(&'static str),
}

impl Workload {
    pub(crate) fn name(self) -> String {
        clap::ValueEnum::to_possible_value(&self).map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    pub(crate) fn verbs(self) -> impl Iterator<Item = Verb> {
        VERBS.iter().filter(move |(.., workloads)| workloads.contains(&self)).map(|(verb, ..)| *verb)
    }

    pub(crate) fn verb(self, name: &str) -> Option<Verb> {
        self.verbs().find(|verb| verb.name() == name)
    }

    /// Parses a sequence of this workload.
    pub(crate) fn parse(self, text: &str) -> Result<Acts, String> {
        let acts: Vec<Act> =
            text.split(',').map(|act| self.parse_act(act.trim())).collect::<Result<_, _>>()?;
        match acts.iter().map(|act| act.verb).find(|verb| !verb.is_setup()) {
            Some(Verb::Form | Verb::FleetForm) => Ok(Acts(acts)),
            _ => {
                Err("a sequence begins with `form N`, for N nodes; only the setup comes before it".to_owned())
            }
        }
    }

    /// Each parameter takes the first word that fits it, so named arguments may come in any order.
    pub(crate) fn parse_act(self, text: &str) -> Result<Act, String> {
        let mut words = text.split_whitespace();
        let name = words.next().ok_or("an act is missing; write a sequence such as `form 3, stop 2`")?;
        let verb = self.verb(name).ok_or_else(|| format!("this workload has no act `{name}`"))?;
        let machines = if self == Fleet { fleet::MACHINES } else { server::MACHINES.into() };
        let error = |why: &str| {
            let leader = if self == Fleet { "" } else { ", and a target may be `leader`" };
            let usage = verb.usage();
            format!("`{text}`: {why}; write `{usage}`. The nodes are 1 to {machines}, a set is `1+2`{leader}")
        };
        let (mut words, mut act) = (Vec::from_iter(words), Act::new(verb, &[]));
        if self == Fleet && verb != Verb::Diverge && words.iter().any(|word| word.ends_with("leader")) {
            return Err(error("a fleet has many leaders, so name a node"));
        }
        if self == Fleet && words.contains(&"release=raised-version") {
            return Err(error("only `service` has this release"));
        }
        for (parameter, number) in verb.parameters().zip(&mut act.numbers) {
            match (0..).zip(&words).find_map(|(at, word)| Some((at, parameter.parse(word, machines)?))) {
                Some((at, value)) => {
                    words.remove(at);
                    *number = value;
                }
                None if parameter.is_optional => {}
                None => return Err(error(&format!("`{}` is missing or invalid", parameter.usage))),
            }
        }
        words.first().map_or(Ok(act), |word| Err(error(&format!("`{word}` is unexpected"))))
    }
}

impl Verb {
    pub(crate) fn name(self) -> &'static str {
        self.usage().split(' ').next().unwrap_or_default()
    }

    fn usage(self) -> &'static str {
        VERBS.get(self as usize).map_or("", |(_, usage, _)| usage)
    }

    fn parameters(self) -> impl Iterator<Item = Parameter> {
        self.usage().split(' ').skip(1).map(Parameter::new)
    }

    /// Whether its first argument may be `leader`.
    pub(crate) fn has_target(self) -> bool {
        self.usage().contains("<target")
    }

    /// Whether the act is one of the [faults](crate::faults) under nodes that go on running.
    pub(crate) fn is_fault(self) -> bool {
        self <= Self::Mend
    }

    /// Whether it is a fault of connections that ends with its act. [`interrupt`](crate::simulation::interrupt) performs these.
    pub(crate) fn is_interruption(self) -> bool {
        (Self::Reset..=Self::RestartProxies).contains(&self)
    }

    /// Whether the act may come before `form`.
    pub(crate) fn is_setup(self) -> bool {
        use Verb::{
            ByMachine, Defaults, FleetOnDisk, LogOnly, Names, OnDisk, Prefer, SnapshotOften, Tls, Zones,
        };
        matches!(
            self,
            OnDisk
                | LogOnly
                | Prefer
                | ByMachine
                | Zones
                | Names
                | Tls
                | SnapshotOften
                | Defaults
                | FleetOnDisk
        )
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

    /// Whether it has this argument, such as `tls` or `by=move`.
    pub(crate) fn has(self, argument: &str) -> bool {
        debug_assert!(self.verb.parameters().any(|it| it.parse(argument, 0).is_some()), "{self}: {argument}");
        self.arguments().any(|it| it == argument)
    }

    /// The highest number of a machine that it uses.
    pub(crate) fn last_machine(self) -> u64 {
        let sets = self
            .verb
            .parameters()
            .zip(self.numbers)
            .filter(|(it, _)| self.verb == Verb::Form || matches!(it.kind, Kind::Machines { .. }));
        sets.flat_map(|(_, set)| digits(set)).max().unwrap_or(0)
    }

    fn arguments(self) -> impl Iterator<Item = String> {
        let given =
            self.verb.parameters().zip(self.numbers).filter(|(it, number)| !it.is_optional || *number > 0);
        given.map(|(parameter, number)| parameter.print(number))
    }
}

impl Acts {
    /// Whether one of these acts is in the sequence.
    pub(crate) fn has(&self, verbs: &[Verb]) -> bool {
        self.0.iter().any(|act| verbs.contains(&act.verb))
    }
}

impl Parameter {
    fn new(usage: &'static str) -> Self {
        let inner = usage.trim_matches(['[', ']']);
        let (key, value) = inner.split_at(inner.find('=').map_or(0, |at| at + 1));
        let kind = match value.strip_prefix('<').and_then(|rest| rest.split_once('>')) {
            Some((name @ ("node" | "nodes" | "target" | "targets"), _)) => {
                Kind::Machines { is_set: name.ends_with('s'), allows_leader: name.starts_with("target") }
            }
            Some((range, unit)) => {
                let (min, max) = range.split_once("..").unwrap_or_default();
                Kind::Number { min: min.parse().unwrap_or(0), max: max.parse().unwrap_or(u32::MAX), unit }
            }
            None => Kind::Choice(value),
        };
        Self { usage, is_optional: inner != usage, key, kind }
    }

    fn parse(&self, word: &str, machines: u64) -> Option<u64> {
        let value = word.strip_prefix(self.key)?;
        match self.kind {
            Kind::Number { min, max, unit } => {
                value.strip_suffix(unit)?.parse().ok().filter(|it| (min..=max).contains(it)).map(u64::from)
            }
            Kind::Machines { is_set: false, .. } if value.contains('+') => None,
            Kind::Machines { allows_leader, .. } => {
                let mut names = Vec::from_iter(value.split('+'));
                // The leader comes last, because a number cannot begin with the digit 0.
                names.sort_by_key(|name| *name == "leader");
                names.into_iter().try_fold(0_u64, |set, name| {
                    let machine = match name {
                        "leader" if allows_leader => 0,
                        _ => name.parse().ok().filter(|it| (1..=machines).contains(it))?,
                    };
                    set.checked_mul(SET_BASE)?.checked_add(machine)
                })
            }
            Kind::Choice(words) => words.split('|').position(|it| it == value).map(|at| at as u64 + 1),
        }
    }

    fn print(&self, number: u64) -> String {
        let value = match self.kind {
            Kind::Number { unit, .. } => format!("{number}{unit}"),
            Kind::Machines { .. } => {
                let machines = [number % SET_BASE].into_iter().chain(digits(number / SET_BASE));
                let names = machines.map(|it| if it == 0 { "leader".to_owned() } else { it.to_string() });
                names.reduce(|later, name| format!("{name}+{later}")).unwrap_or_default()
            }
            Kind::Choice(words) => {
                words.split('|').zip(1..).filter(|it| it.1 == number).map(|it| it.0).collect()
            }
        };
        format!("{}{value}", self.key)
    }
}

/// The machines of a set, which has one digit for each.
pub(crate) fn digits(set: u64) -> impl Iterator<Item = u64> {
    std::iter::successors(Some(set), |rest| Some(rest / SET_BASE))
        .take_while(|rest| *rest > 0)
        .map(|rest| rest % SET_BASE)
}

impl fmt::Display for Act {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.verb.name())?;
        self.arguments().try_for_each(|argument| write!(f, " {argument}"))
    }
}

impl fmt::Display for Acts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.0.iter().map(Act::to_string)).join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acts_are_read_as_they_are_written() {
        for (workload, text, numbers) in [
            (Fleet, "create group=1 voters=1+2+30 leader=30", [1, 10230, 0, 30]),
            (Fleet, "form 3 tls", [3, 0, 1, 0]),
            (Server, "failover freeze proxies-down=600ms", [2, 600, 0, 0]),
            (Server, "isolate 2+leader", [200, 0, 0, 0]),
            (Server, "interrupt after=120ms", [12, 0, 0, 0]),
        ] {
            let act = workload.parse_act(text).unwrap();
            assert_eq!((act.numbers, &*act.to_string()), (numbers, text));
        }
        assert_eq!(Fleet.parse_act("write group=2 node=1"), Ok(Act::new(Verb::FleetWrite, &[1, 2])));
        assert_eq!(Server.parse_act("isolate leader+2"), Ok(Act::new(Verb::Isolate, &[200])));
        assert_eq!(Vec::from_iter(digits(10204)), [4, 2, 1]);
    }

    #[test]
    fn a_wrong_act_is_named() {
        for (workload, text, part) in [
            (Server, "form 3, jump 1", "no act `jump`"),
            (Server, "form 3, create 1", "no act `create`"),
            (Server, "form 3, stop 1 2", "`2` is unexpected; write `stop <target>`"),
            (Server, "form 3, stop x", "`<target>` is missing or invalid"),
            (Server, "form 3, stop 8", "1 to 7"),
            (Server, "form 3, stop 1+2", "`<target>`"),
            (Server, "form 3, start leader", "`<node>`"),
            (Server, "form 3, isolate 12", "a set is `1+2`, and a target may be `leader`"),
            (Server, "form 3, pass 100", ">ms`"),
            (Server, "form 3, lock 1 lease=256s", "`lease=<1..255>s`"),
            (Server, "form 3,, stop 1", "missing"),
            (Server, "stop 1", "begins with `form"),
            (Fleet, "form 3, kill leader", "many leaders"),
            (Fleet, "form 3, deploy 1 release=raised-version", "only `service`"),
        ] {
            let error = workload.parse(text).unwrap_err();
            assert!(error.contains(part), "{text}: {error}");
        }
    }
}
