//! Work on many groups, or in the background. Each module uses only the client, and the modules below it in this table.
//!
//! | module | components | subject |
//! |---|---|---|
//! | [`query_server`] | `QueryServer` | passes the queries of other nodes to the components |
//! | [`backup`] | `Backups`, `Restorer`, `Importer` | saves all groups, and creates groups from a file |
//! | [`recovery`] | `Recovery`, `SupersededTask` | groups without a quorum, and replicas that return too late |
//! | [`groups`] | `GroupAdmin` | creates, moves and removes groups |
//! | [`balance`] | `Placer`, `Balancer` | automatic placement |
//! | [`skip`] | `EntrySkipper` | gives up a command that stops a group |
//! | [`observe`] | `Surveys`, `Readiness`, `HealthAlarm` | status, readiness, alarms and metrics |
//! | [`verify`] | `GroupVerifier` | lets the node compare and refill replicas |
//! | [`repair`] | `Repair` | replaces damaged replicas |
//! | [`migrations`] | `MigrationTask` | fills the indexes of groups, in steps |
//! | [`timers`] | `TimerTask` | wakes the groups whose timers are due |
//! | [`relay`] | | requests of the application between members |
//! | [`replay`] | | replays the logs of a stopped node |
//! | [`backup_writer`] | `BackupWriter` | the records of a file with groups |
//! | [`queries`] | `Queries` | asks other nodes about their replicas |
//!
//! A component that serves a call is built for that call, with `new`. It holds the caller's
//! [`TimedClient`](super::client::timed::TimedClient) and the components below it, so all its steps have the timeout of
//! the caller's handle.
//!
//! A component that works in the background is started once (`fleet/handle/start.rs`), and owns what it remembers
//! between its rounds. It holds at most a [`WeakClient`](super::client::timed::WeakClient) then, so the node stops when
//! its last handle is dropped.

pub(crate) mod backup;
pub(crate) mod backup_writer;
pub(crate) mod balance;
pub(crate) mod groups;
pub(crate) mod migrations;
pub(crate) mod observe;
pub(crate) mod queries;
pub(crate) mod query_server;
pub(crate) mod recovery;
pub(crate) mod relay;
pub(crate) mod repair;
pub(crate) mod replay;
pub(crate) mod skip;
pub(crate) mod timers;
pub(crate) mod verify;
