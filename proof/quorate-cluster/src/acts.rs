//! The language of sequences, such as `form 3, stop 2, pass 100ms`.
//!
//! The table `verbs!` says what each act does, and has its usage. Parsing, printing and error messages all follow from the usage. An
//! [`Act`] stores each argument as a number:
//!
//! | usage | example | number |
//! |---|---|---|
//! | `<n>`, `<1..255>s` | `5s` | 5 |
//! | `<node>`, `<nodes>` | `2`, `1+2+3` | one digit for each machine, in base 100 |
//! | `<target>`, `<targets>` | the same, `leader`, `2+leader` | the same, with 0 for the leader |
//! | `crash\|freeze` | `freeze` | the position of the word, from 1 |
//! | `[tls]`, `[zones=<n>]` | | 0 if it is left out |
//!
//! A *setup* act may come before `form` (see `server.md`). An *operation* runs to its end before the next act (see `fleet.md`).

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
    // --- The faults of `faults.rs`, from `Hang` to `Mend`.

    // Each sync of the machine waits.
    Hang "hang <target>" ALL,
    // Each sync of its state and its snapshots waits. The log goes on, and so do the commands of a fleet's groups.
    HangState "hang-state <target>" &[Server, Service, Fleet],
    // Each sync takes this long. Some sequences have a failover while syncs take up to two election timeouts on all machines.
    Slow "slow <target> sync=<0..10000>ms" ALL,
    // A node can open no file.
    NoFiles "no-files <target>" ALL,
    // Each step of a fleet's replica takes this much CPU time.
    Throttle "throttle <target> step=<0..10000>us" ALL,
    // Ends the five faults above on one machine, or on all.
    Fix "fix [<node>]" ALL,
    // The wall clock is ahead by ten years, or with certificates by half an hour.
    ClockAhead "clock-ahead <target>" ALL,
    // The wall clock is behind by as much.
    ClockBack "clock-back <target>" ALL,
    // The wall clock of one machine, or of all, is right again.
    ClockRight "clock-right [<node>]" ALL,
    // A write of more than 1,400 bytes holds up its connection: between the machine and all members, or in one direction of a link.
    DropLarge "drop-large <target> [to=<node>]" &[Server, Service, Fleet],
    // As `drop-large`, between all members.
    DropLargeAll "drop-large-all" &[Server, Service, Fleet],
    // The machine can open no connection to a member.
    NoDial "no-dial <target>" &[Server, Service, Fleet],
    // No member can open a connection to the machine.
    NoAccept "no-accept <target>" &[Server, Service, Fleet],
    // With `names`: each lookup takes 3 s, fails, yields a dead address first, or yields only that address.
    Lookups "lookups slow|failing|several|wrong" &[Server, Service, Fleet],
    // One connection between two machines is reset, and loses the data in flight.
    Reset "reset <target> <node>" ALL,
    // As `refuse`, for a time, for the connections that other members open to the machine.
    RestartProxy "restart-proxy <target> for=<0..10000>ms" ALL,
    // As `restart-proxy`, for all connections between members.
    RestartProxies "restart-proxies for=<0..1000000>ms" ALL,
    // The link between two machines is cut.
    Cut "cut <target> <node>" ALL,
    // All connections between the two machines are reset, and new ones are refused.
    Refuse "refuse <target> <node>" ALL,
    // One direction of a link is cut.
    Block "block from=<target> to=<node>" ALL,
    // The machine reaches only one other machine.
    Bridge "bridge <target> reaches=<node>" ALL,
    // A set of machines is cut off from the rest.
    Isolate "isolate <targets>" ALL,
    // The machine receives nothing.
    Deafen "deafen <target>" ALL,
    // The machine sends nothing.
    Mute "mute <target>" ALL,
    // Each machine reaches only its neighbours.
    Chain "chain" ALL,
    // All packets take up to this much longer.
    Lag "lag <0..1000000>ms" ALL,
    // Each connection between machines carries this much a second in each direction. Only in simulations.
    Bandwidth "bandwidth <1..1000000>kB" ALL,
    // The faults of links end.
    Mend "mend" ALL,

    // --- Other basic acts.

    // The first machines form a cluster.
    Form "form <1..7>" SERVICES,
    // The process starts.
    Start "start <node>" ALL,
    // The process shuts down.
    Stop "stop <target>" ALL,
    // The process crashes.
    Kill "kill <target>" ALL,
    // The process stands still.
    Halt "halt <target>" ALL,
    // The machine loses or tears what is not synced.
    PowerFail "power-fail <target>" ALL,
    // The power of all machines fails.
    PowerFailAll "power-fail-all" ALL,
    // The power fails at this change of the disk, counted from now. With servers and services, the node then starts again, or the operator
    // repeats `restore` or `recover`.
    PowerFailAt "power-fail-at <node> disk-change=<1..255>" ALL,
    // Another program takes all free space.
    Fill "fill <node>" ALL,
    // In a server, a value on disk gets a wrong byte. In a fleet, an entry of a stopped replica is damaged under a running node, and then
    // the shared log is turned over.
    Rot "rot <node>" &[Server, Fleet],
    // All faults end, and all nodes start.
    Heal "heal" ALL,
    // A new node joins.
    Join "join <node>" ONE_GROUP,
    // A member is replaced by a new node.
    Replace "replace <node> by=<node>" ONE_GROUP,
    // The operator takes a backup.
    Backup "backup <node>" ONE_GROUP,
    // A client writes through this machine.
    Write "write <node>" SERVICES,
    // A client reads through this machine.
    Read "read <node>" SERVICES,
    // Concurrent clients send requests during the following acts. Those of a fleet write, and read in all three ways, on any node. Those of
    // a server use the client library: they put, get, delete and compare-and-set three keys, alone and in batches, send transactions, use
    // leases and watch. They retry, and one stays with each node. They start again after a new token, and run only while all running nodes
    // are of one cluster.
    Clients "clients" ALL,
    // The clients stop. In a fleet, 700 to 900 ms then pass, so that groups can become quiesced.
    Rest "rest" ALL,
    // Time passes.
    Pass "pass <0..1000000>ms" ALL,
    // Checks everything; this also happens at the end.
    Check "check" ALL,

    // --- The key-value server and a service. Each released build can play the acts from `StartAll` to `Upgrade`.

    // All nodes start at once.
    StartAll "start-all" SERVICES,
    // All nodes shut down at once.
    StopAll "stop-all" SERVICES,
    // All nodes crash at once.
    KillAll "kill-all" SERVICES,
    // A halted process continues.
    Resume "resume <node>" SERVICES,
    // Leaves only these two nodes running.
    Only "only <node> <node>" SERVICES,
    // The folder of the log is missing.
    LoseLog "lose-log <node>" ONE_GROUP,
    // The files in the folder of the log are missing.
    EmptyLog "empty-log <node>" ONE_GROUP,
    // The folder of the snapshots is missing.
    LoseSnapshots "lose-snapshots <node>" ONE_GROUP,
    // The whole disk is missing.
    LoseDisk "lose-disk <node>" ONE_GROUP,
    // The missing data comes back.
    Return "return <node>" ONE_GROUP,
    // The data directory is copied.
    Copy "copy <node>" ONE_GROUP,
    // The copy of the data directory is put back.
    Older "older <node>" ONE_GROUP,
    // A copy of the data directory starts on a second machine.
    Clone "clone from=<node> to=<node>" ONE_GROUP,
    // A new cluster begins with a backup.
    Restore "restore <node>" ONE_GROUP,
    // A new cluster begins with a survivor.
    Recover "recover <node>" ONE_GROUP,
    // Kills `recover` at this change of the directory, if it is not done before, and repeats it.
    RecoverCut "recover-cut <node> disk-change=<1..255>" ONE_GROUP,
    // The followers are killed while the leader adds a node, and then the leader.
    JoinCut "join-cut <node>" ONE_GROUP,
    // The operator adds a member.
    Add "add <node>" ONE_GROUP,
    // The operator tries to replace a node that is no member.
    ReplaceUnknown "replace-unknown by=<node>" ONE_GROUP,
    // The operator removes a member.
    Remove "remove <node>" ONE_GROUP,
    // The operator transfers the leadership.
    Transfer "transfer <node>" SERVICES,
    // A node takes a snapshot.
    Snapshot "snapshot <node>" ONE_GROUP,
    // A typing error in `--skip-entry`.
    SkipWrong "skip-wrong <node>" ONE_GROUP,
    // The node changes its ports.
    Move "move <node>" SERVICES,
    // The operator runs `init`.
    Init "init <node>" ONE_GROUP,
    // The operator creates an access token in a file that cannot be written.
    TokenWrong "token-wrong <node>" ONE_GROUP,
    // The operator creates an access token.
    Token "token <node>" ONE_GROUP,
    // The operator replaces a lost access token.
    TokenLost "token-lost <node>" ONE_GROUP,
    // The next command is killed after a multiple of 10 ms.
    Interrupt "interrupt after=<1..255>0ms" ONE_GROUP,
    // The next command runs together with the one after it.
    AtOnce "at-once" ONE_GROUP,
    // A node changes to the build of `--older` and back; only in sequences whose acts each released build can play.
    Upgrade "upgrade <node>" &[Server],
    // Setup: new nodes of the machine are log-only.
    LogOnly "log-only <node>" ONE_GROUP,
    // Setup: the machine gets the highest priority.
    Prefer "prefer <node>" ONE_GROUP,
    // Setup: all nodes have `--machine`.
    ByMachine "by-machine" ONE_GROUP,
    // Setup: all nodes have a zone.
    Zones "zones" SERVICES,
    // Setup: members advertise names. With `shared`, `--join` has one name for all first members.
    Names "names [shared]" &[Server, Service, Fleet],
    // Setup: all nodes have certificates.
    Tls "tls" SERVICES,
    // Setup: all nodes take a snapshot after every other entry.
    SnapshotOften "snapshot-often" SERVICES,
    // Sets the quorum rule. The zones are a, b and c.
    Rule "rule majority|even|two-copies|zones" ONE_GROUP,
    // A learner is added.
    Learn "learn <node>" ONE_GROUP,
    // A learner is promoted.
    Promote "promote <node>" ONE_GROUP,
    // Two nodes stop at the same moment.
    StopTwo "stop-two <node> <node>" SERVICES,
    // Leaves all nodes but this one running, and checks.
    Without "without <node>" SERVICES,
    // The other program gives the space back.
    Free "free <node>" SERVICES,
    // The certificate of a running node expires.
    Expire "expire <node>" ONE_GROUP,
    // The node gets a valid certificate.
    Renew "renew <node>" ONE_GROUP,
    // The token before the present one is revoked.
    TokenRevoke "token-revoke <node>" ONE_GROUP,
    // Some seconds pass.
    Sleep "sleep <1..255>s" ONE_GROUP,
    // A client writes all the time during the next act. In sequences with transactions and deletions by prefix, it also sends those.
    Busy "busy" ONE_GROUP,
    // Each voter gets writes of 5 kB under the present faults, until four in a row commit or the voter explains the stall. With `via=2`,
    // only this voter.
    Progress "progress [via=<node>]" ONE_GROUP,
    // While the present faults last, the machine is isolated and reconnected in turn, each for this time. The voters of a working quorum
    // without it get writes.
    Flicker "flicker <target> period=<500..10000>ms" ONE_GROUP,
    // After `bandwidth 1000kB`: clients without request ids send three waves of writes, each ten seconds of that bandwidth.
    Storm "storm" ONE_GROUP,
    // A client of the library has all addresses, cannot reach this machine, and writes eight times.
    CutClient "cut-client <target>" ONE_GROUP,
    // The responses of the machine to the concurrent clients are held up.
    DelayResponses "delay-responses <target> for=<0..10000>ms" SERVICES,
    // The leader of a healthy cluster crashes or freezes, each other node gets a write and a read, a server also a watch for that write,
    // and the former leader runs again. Options: `proxies-down=600ms`, `idempotency-keys`.
    Failover "failover crash|freeze [proxies-down=<0..1000>ms] [idempotency-keys]" ONE_GROUP,
    // After `heal` and a check, a member of a healthy cluster is stopped and started again, removed, or replaced. Its clients are behind a
    // load balancer that checks `/readyz` at this interval. `service-fleet` has only `by=signal`.
    PlannedStop "planned-stop <target> by=signal|removal|replacement check=<50..6000>ms" SERVICES,

    // --- Only the key-value server.

    // The machine has `--state disk`. Later in a sequence, its node takes a snapshot and restarts with it; then it has a purged log, and
    // sends snapshots.
    OnDisk "on-disk <node>" &[Server],
    // Another program takes all free space but what the guide asks for.
    Cramp "cramp <node>" &[Server],
    // The state moves to a disk of its own.
    StateApart "state-apart <node>" &[Server],
    // Writes large values.
    Load "load <node> size=<1..255>MiB" &[Server],
    // Deletes half of the large values.
    Unload "unload <node>" &[Server],
    // The files of the state on disk are missing.
    EmptyState "empty-state <node>" &[Server],
    // The folder of the state on disk is missing.
    LoseState "lose-state <node>" &[Server],
    // A client uses the value that `rot` has damaged.
    Touch "touch <node>" &[Server],
    // A watch stays open during the next acts. It continues from its last event, which may be in the middle of a revision.
    Watch "watch <node>" &[Server],
    // A client opens a watch on this server, and loses power.
    VanishClient "vanish-client <node>" &[Server],
    // A client sends a conditional write.
    WriteIf "write-if <node>" &[Server],
    // A client sends eight random transactions, reads of several keys and requests for leases.
    Transact "transact <node>" &[Server],
    // A client writes keys, and deletes a prefix of them.
    DeletePrefix "delete-prefix <node>" &[Server],
    // Takes a lock, and writes keys that expire. The holder dies, unless `prolong` or `unlock` follows.
    Lock "lock <node> lease=<1..255>s" &[Server],
    // Renews the lease of the lock.
    Prolong "prolong <node>" &[Server],
    // Revokes the lease of the lock.
    Unlock "unlock <node>" &[Server],
    // Clients only read until short leases have ended, once just before the earliest end.
    AwaitExpiry "await-expiry" &[Server],

    // --- A service and a fleet: the acts of `divergence.rs`.

    // A command gives the machine a wrong state or response, which the operator's `verify` or the scheduled verification must find. With
    // `found-by=restart`, the node restarts with an `apply` that makes another state of an old command; with `wrong=response`, also another
    // response.
    Diverge "diverge <target> wrong=state|response found-by=verify|schedule|restart" &[Service, Fleet],
    // The node stops, is replayed, and starts with this release. All begin with `first`. `added-variant` also changes the type of the
    // state, `raised-version` then raises the command version (only `service`), and `removed-variant` must be refused.
    Deploy "deploy <node> release=first|added-variant|raised-version|removed-variant" &[Service, Fleet],
    // A client sends the added variant to this machine.
    UseAdded "use-added <node>" &[Service, Fleet],

    // --- A fleet. The first acts have the names of acts above, with other arguments.

    // Nodes form a cluster. With `by-machine`, their ids come from `id_on_machine`. With `voters=3`, later machines are learners of the
    // catalog.
    FleetForm "form <1..99> [by-machine] [tls] [voters=<1..99>]" &[Fleet],
    // A node joins.
    FleetJoin "join" &[Fleet],
    // Operation. `Node::replace` by a node on a new machine. Option: `dies-first`.
    FleetReplace "replace <node> [dies-first]" &[Fleet],
    // A backup begins, and its receiver stalls; the next check restores it into a cluster of its own.
    FleetBackup "backup [stall-at-piece=<n>]" &[Fleet],
    // One command.
    FleetWrite "write node=<node> group=<n>" &[Fleet],
    // One read by a quorum.
    FleetRead "read node=<node> group=<n>" &[Fleet],
    // Operation. `skip-wrong group=1`: the operator tries to skip a future entry of group 1, and one that a replica has applied: while that
    // runs, is silent, or has stopped later.
    FleetSkipWrong "skip-wrong group=<n>" &[Fleet],
    // Operation. A node dies with a third of the leaders, while each step of a replica takes CPU time.
    FleetFailover "failover groups=<n> dies=<node> step=<n>us" &[Fleet],
    // Checks `Commits` and `Explains` for each group, if none has changed since the last check.
    FleetProgress "progress" &[Fleet],
    // As `flicker` above, for each group, if none has changed since the last check.
    FleetFlicker "flicker <node> period=<500..10000>ms" &[Fleet],
    // All nodes, or this one, run on disk from now on. After `form`, they restart with their directories.
    FleetOnDisk "on-disk [<node>]" &[Fleet],
    // Before `form`: nodes have the default limits and large disks, instead of small ones from the seed.
    Defaults "defaults" &[Fleet],
    // The power fails at the third change of the disk after the engine's next `sync` begins. Also `apply`, `fill` and `destroy`.
    PowerFailIn "power-fail-in <node> apply|sync|fill|destroy disk-change=<1..255>" &[Fleet],
    // The next transaction fails. With `sync`, the next sync fails and loses its data.
    EngineError "engine-error <node> apply|sync" &[Fleet],
    // `checkpoint 1`: 24 groups turn the log of node 1 over, and then its power fails.
    Checkpoint "checkpoint <node>" &[Fleet],
    // Each `sync`, or each `apply`, returns `NoSpaceYet` until the node raises an alarm. Then its power may fail.
    Starve "starve <node> apply|sync" &[Fleet],
    // `outgrow 1`: after `balance`: a slot of node 1 reports 1 TiB, and the other nodes get disks on which that fits.
    Outgrow "outgrow <node>" &[Fleet],
    // `verify-busy node=1 group=2`: group 2 is verified while each transaction has many commands.
    VerifyBusy "verify-busy node=<node> group=<n>" &[Fleet],
    // Operation. The groups are moved by hand, and the node is removed. Option: `dies-first`.
    Retire "retire <node> [dies-first]" &[Fleet],
    // Operation. `Node::remove` of a node with replicas; with `arriving-group=1`, that group moves onto it at the same moment.
    Decommission "decommission <node> [arriving-group=<n>]" &[Fleet],
    // Operation. With `by-machine`: the machine loses its disk.
    Wipe "wipe <node>" &[Fleet],
    // Operation. With `by-machine`: the machine runs without its disk for this time.
    MountLate "mount-late <node> after=<n>ms" &[Fleet],
    // Operation. Each node restarts, or with `wipe` loses its disk, as soon as the one before is ready.
    Roll "roll [wipe]" &[Fleet],
    // Operation. A minority dies: `force_remove`, `Fleet::recover`, then `replace`. Option: `replace-first`.
    Lose "lose <nodes> [replace-first]" &[Fleet],
    // Operation. `survive 1`: all other machines lose their disks: `fleet::recover`, they join again, then `Fleet::recover`. With
    // `rejoins=2`, node 2 rejoins with its replicas, optionally `after-recovery`.
    Survive "survive <node> [rejoins=<node>] [after-recovery]" &[Fleet],
    // Creates a group. `leader` is its preferred leader.
    Create "create group=<n> voters=<nodes> [learners=<nodes>] [leader=<node>]" &[Fleet],
    // Many groups are created.
    Crowd "crowd groups=<n> voters=<nodes> [leader=<node>]" &[Fleet],
    // A group begins with a state, at the index of a snapshot of the source.
    CreateFrom "create-from group=<n> source=<n> voters=<nodes> [size=<n>KiB]" &[Fleet],
    // Moves a group, also during its last change.
    Place "place group=<n> voters=<nodes> [learners=<nodes>] [leader=<node>]" &[Fleet],
    // Removes a group, also during its last change.
    RemoveGroup "remove-group <n>" &[Fleet],
    // Abandons a group, also during its last change.
    Abandon "abandon group=<n>" &[Fleet],
    // Up to a second passes, until all calls have ended.
    Wait "wait" &[Fleet],
    // One read by a lease.
    Lease "lease node=<node> group=<n>" &[Fleet],
    // Commands of 4 KiB fill the log.
    Burst "burst group=<n> commands=<n>" &[Fleet],
    // The state grows beyond its quota.
    Bloat "bloat group=<n>" &[Fleet],
    // `poison node=1 group=2`: the state machine of group 2 panics on node 1, until that restarts.
    Poison "poison node=<node> group=<n>" &[Fleet],
    // `fatal group=1`: a command stops each replica of group 1 that applies it. The next check skips it, and restarts their nodes, together
    // or one by one.
    Fatal "fatal group=<n>" &[Fleet],
    // `skip group=1 node=2`: node 2 begins that skip now, while faults and moves go on.
    Skip "skip group=<n> node=<node>" &[Fleet],
    // Operation. On full disks and behind ordinary commands, a group frees space. Also `by=move`, `by=removal`.
    Escape "escape group=<n> by=trim|move|removal" &[Fleet],
    // Operation. A group moves to a node on which its snapshot does not fit, and the move is taken back. A group on disk then leaves a full
    // node.
    Overflow "overflow <node>" &[Fleet],
    // Operation. `damage 1 file=segment`: a bit flips in a `segment` or a `snapshot` of a stopped node. With `behind=3`, the node runs, and
    // node 3 has to catch up.
    // On disk: with `slot`, a slot reports damage. With `engine`, the engine's folder is lost; with `older-engine`, an earlier copy
    // replaces it. With `cold-slot`, all calls succeed, and only `damage()` reports it.
    Damage "damage <node> file=segment|snapshot|slot|engine|older-engine|cold-slot [behind=<node>]" &[Fleet],
    // `ticket node=1 group=2`: node 1 subscribes to group 2, and sends it two commands with a timer: one with a request id, one with a key.
    // Each check repeats them.
    Ticket "ticket node=<node> group=<n>" &[Fleet],
    // As `ticket` under a short retention of keys, which is then raised and outlasted. Only without faults, and before all other tickets.
    Retention "retention node=<node> group=<n>" &[Fleet],
    // The clocks of a node run faster or slower.
    ClockRate "clock-rate <node> speed=<n>%" &[Fleet],
    // The backup of a single node, with a timer and a time far behind the date, is divided among three groups with these voters. A further
    // `import` repeats that, and so does the next check.
    Import "import voters=<nodes>" &[Fleet],
    // Operation. During a backup, a group hands data to a newer one; with `create-first`, that exists before the backup.
    Split "split voters=<nodes> [stall-at-piece=<n>] [create-first]" &[Fleet],
    // Operation. A group is removed whose state takes 2.5 s of CPU time to drop.
    SlowDrop "slow-drop group=<n>" &[Fleet],
    // Groups with automatic placement are created at once; then the nodes get their zones.
    Balance "balance groups=<n> copies=<n> moves-max=<n> [zones=<n>]" &[Fleet],
    // After `balance`: the node is drained until the next check.
    Drain "drain <node>" &[Fleet],
    // After `balance`: the balancing pauses until the next check.
    Pause "pause" &[Fleet],
    // `away 2`: after `balance`: node 2 dies, and stays away until it has lost its replicas.
    // `away 2 drained=3`: after `balance`: during a pause, nodes 2 and 3 are drained and node 2 dies. The pause ends 21 s later, so the
    // balancer finds lost and drained copies at once.
    Away "away <node> [drained=<node>]" &[Fleet],
    // After `balance`: sets `absence_max`, which is 6 s at first.
    Absence "absence <1..1000>s" &[Fleet],
    // Operation. After `balance`: all groups become automatic. Then nodes fail permanently, each as soon as `Heals` holds again. At least
    // every second one votes in the catalog. The faults `by=crash`, `by=hang` and `by=fill` take turns, unless one of them or `by=no-dial`
    // is given.
    FailInTurn "fail-in-turn nodes=<n> [by=crash|hang|fill|no-dial]" &[Fleet],
    // Operation. After `balance`: a follower of this group stops on a healthy node. With `by=drop-large`, it gets heartbeats and no
    // entries.
    StandStill "stand-still group=<n> by=panic|drop-large" &[Fleet],
    // Operation. After `balance`: the moves of a drain hang at a cut link, and another node is drained.
    Stall "stall" &[Fleet],
    // Waits for an automatic move.
    AwaitMove "await-move" &[Fleet],
    // Checks `Balances`. One dead or full node stays so; other faults end.
    Balanced "balanced" &[Fleet],
    // Checks `Serves` and `Moves` while the faults last.
    Serve "serve [within=<n>ms]" &[Fleet],
    // `raise-version 2`: node 2 asks for the newest cluster version, while faults go on.
    RaiseVersion "raise-version <node>" &[Fleet],
    // Ends all faults, restarts the nodes without their hold of the cluster version, and waits an hour for its raise.
    AwaitRaise "await-raise" &[Fleet],
    // Checks `Prompt`.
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
    /// An application on `quorate-tables`, through upgrades that change its indexes
    Tables,
    /// The same with two groups
    TablesFleet,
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

    /// Whether it draws its acts while it runs. Such a workload has no verbs, and runs only on simulated machines.
    pub(crate) fn draws_while_running(self) -> bool {
        matches!(self, Self::Clocks | Self::Tables | Self::TablesFleet)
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
