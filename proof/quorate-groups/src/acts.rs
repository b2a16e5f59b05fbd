//! The acts of a sequence, and their text.

use std::fmt;
use std::str::FromStr;

/// Defines the verbs, each with its name and the number of its arguments.
macro_rules! verbs {
    ($($(#[$doc:meta])* $verb:ident $name:literal $arguments:literal,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum Verb {
            $($(#[$doc])* $verb,)*
        }

        pub(crate) const VERBS: &[(Verb, &str, usize)] = &[$((Verb::$verb, $name, $arguments),)*];
    };
}

// A node is named by its machine. A set of nodes is a number with one digit for each. 0 is no node.
verbs! {
    /// Number of nodes; whether their ids come from `id_on_machine`; whether they use TLS.
    Form "form" 3,
    Join "join" 0,
    /// Node; whether it dies before its groups have moved away.
    Retire "retire" 2,
    /// Node; a group that moves onto it at the same moment.
    Decommission "decommission" 2,
    /// Node; whether it dies first.
    Replace "replace" 2,
    Wipe "wipe" 1,
    /// Node, milliseconds without its disk.
    MountLate "mount-late" 2,
    /// Whether each node loses its disk.
    Roll "roll" 1,
    /// A minority of the nodes; whether they are replaced before the groups are recovered.
    Lose "lose" 2,
    /// The node that keeps its disk, a second one, and whether that rejoins only after the recovery of the groups.
    Survive "survive" 3,
    /// Group, voters, learners, preferred leader.
    Create "create" 4,
    /// Number of groups, voters, preferred leader.
    Crowd "crowd" 3,
    /// New group, source, voters, size of its state in KiB.
    Copy "copy" 4,
    /// Group, voters, learners, preferred leader.
    Move "move" 4,
    Remove "remove" 1,
    Abandon "abandon" 1,
    /// Waits a while for all calls.
    Wait "wait" 0,
    /// Node, group.
    Write "write" 2,
    /// Node, group.
    Read "read" 2,
    /// Node, group.
    Lease "lease" 2,
    /// Group, number of large commands.
    Burst "burst" 2,
    /// Takes a group over its quota.
    Bloat "bloat" 1,
    Busy "busy" 0,
    /// Ends `busy`, and lets the groups come to rest.
    Rest "rest" 0,
    /// Milliseconds.
    Pass "pass" 1,
    Kill "kill" 1,
    Stop "stop" 1,
    Start "start" 1,
    Halt "halt" 1,
    PowerFail "power-fail" 1,
    /// Node, number of changes of its disk before that.
    PowerFailAt "power-fail-at" 2,
    PowerFailAll "power-fail-all" 0,
    Isolate "isolate" 1,
    Deafen "deafen" 1,
    Mute "mute" 1,
    /// From one node to another, in this direction only.
    Cut "cut" 2,
    Hang "hang" 1,
    Fill "fill" 1,
    /// Node, milliseconds for each sync.
    Slow "slow" 2,
    /// Node, group whose state machine panics there.
    Poison "poison" 2,
    /// The node can open no file.
    NoFiles "no-files" 1,
    /// Node, microseconds for each step of a replica.
    Throttle "throttle" 2,
    Heal "heal" 0,
    /// Group; 0 frees space, 1 moves it, 2 removes it.
    Escape "escape" 2,
    /// The node on which a snapshot does not fit.
    Overflow "overflow" 1,
    /// The node on which an entry of an idle group is damaged.
    Rot "rot" 1,
    /// Node; whether in a snapshot; a node that falls behind, if the first one is to go on running.
    Damage "damage" 3,
    /// Pieces after which its receiver stalls.
    Backup "backup" 1,
    /// Voters; pieces after which the backup stalls; whether the new group exists before the backup.
    Split "split" 3,
    /// Number of groups, the node that dies, microseconds for each step of a replica.
    Failover "failover" 3,
    SlowDrop "slow-drop" 1,
    /// Milliseconds within which all groups serve; 0 for the usual time.
    Serve "serve" 1,
    Prompt "prompt" 0,
    Check "check" 0,
}

/// A verb with its arguments. Missing ones are 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Act(pub(crate) Verb, pub(crate) [u64; 4]);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Acts(pub(crate) Vec<Act>);

impl Verb {
    pub(crate) fn name(self) -> &'static str {
        VERBS.iter().find(|(verb, ..)| *verb == self).map_or("", |(_, name, _)| name)
    }
}

impl Act {
    pub(crate) fn new(verb: Verb, numbers: &[u64]) -> Self {
        Self(verb, std::array::from_fn(|at| numbers.get(at).copied().unwrap_or(0)))
    }
}

/// The nodes that a number names.
pub(crate) fn digits(number: u64) -> impl Iterator<Item = u64> {
    std::iter::successors(Some(number), |rest| Some(rest / 10))
        .take_while(|rest| *rest > 0)
        .map(|rest| rest % 10)
}

impl fmt::Display for Act {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = self.1.iter().rposition(|number| *number > 0).map_or(0, |last| last + 1);
        f.write_str(self.0.name())?;
        self.1.iter().take(count).try_for_each(|number| write!(f, " {number}"))
    }
}

impl fmt::Display for Acts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.iter().map(Act::to_string).collect::<Vec<_>>().join(", "))
    }
}

impl FromStr for Act {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut words = text.split_whitespace();
        let name = words.next().unwrap_or_default();
        let found = VERBS.iter().find(|(_, known, _)| *known == name);
        let (verb, _, count) = found.ok_or_else(|| format!("no act `{name}`"))?;
        match words.map(str::parse::<u32>).map(|number| number.map(u64::from)).collect::<Result<Vec<_>, _>>()
        {
            Ok(numbers) if numbers.len() <= *count => Ok(Self::new(*verb, &numbers)),
            _ => Err(format!("`{name}` takes up to {count} numbers")),
        }
    }
}

impl FromStr for Acts {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let acts: Vec<Act> = text.split(',').map(str::parse).collect::<Result<_, _>>()?;
        match acts.first() {
            Some(Act(Verb::Form, [1..=9, ..])) => Ok(Self(acts)),
            _ => Err("a sequence begins with `form` and 1 to 9 nodes".to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acts_are_read_as_they_are_written() {
        let text = "form 3, create 1 123 0 2, move 1 12, heal";
        assert_eq!(text.parse::<Acts>().unwrap().to_string(), text);
        assert_eq!(digits(124).collect::<Vec<_>>(), [4, 2, 1]);
        for (text, part) in [("form 3, jump", "no act"), ("form 3, kill 1 2", "up to 1"), ("heal", "begins")]
        {
            assert!(text.parse::<Acts>().unwrap_err().contains(part), "{text}");
        }
    }
}
