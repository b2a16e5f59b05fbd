//! Runs the replicas of a node.
//!
//! One task, the [driver], owns all [replicas](replica), and works in *rounds*. A round passes each input to its
//! replica in a *step*, and then gives that replica a *turn*, in which it produces writes, messages and *jobs*. A turn
//! corresponds to the handling of a `Ready` in etcd's raft. Jobs may block, so they run on worker threads. Their
//! results are inputs of a later round. Other tasks reach the replicas through a
//! [`DriverRequest`](driver::DriverRequest).
//!
//! | files | subject |
//! |---|---|
//! | `driver.rs`, `driver/` | rounds, and all work that concerns several replicas. Begin with `round`. |
//! | `replica.rs`, `replica/` | one replica: its Raft core, its state machine, its callers and its other parts. Begin with `turn`. |
//! | `context.rs` | the resources that the driver lends to a replica, and the results of jobs |
//! | `scheduling.rs`, `window.rs` | queues, permits, worker threads, and flow control for commands |
//! | `links.rs`, `links/`, `framed.rs` | the streams to other nodes, which all groups share |
//! | `snapshot_files.rs`, `transfers.rs` | snapshots on the disk, and on their way to a peer |
//! | `timer_queue.rs` | the application's timers, for the groups that this node leads |
//! | `migrating.rs` | those of these groups whose states have a migration |
//! | `leader_changes.rs` | reports why groups change their leaders |
//! | `reclaim.rs` | returns the disk space of deleted data |
//! | `skip.rs` | blanks the entries that an operator has given up |
//! | `probe.rs` | shows the replicas to a test cluster |
//!
//! # A write to a group
//!
//! 1. [`Group::propose`](crate::fleet::Group::propose) encodes the command. `FleetClient::propose` (`fleet/client.rs`)
//!    gives it a request number. `call` (`fleet/client/routing.rs`) looks for the leader, and sends each attempt as a
//!    `DriverRequest::Call`.
//! 2. `take_call` (`driver.rs`) passes it to the replica that the client has chosen. If that is on another node,
//!    `forward` sends it there, and it arrives through `take_request` (`driver/incoming.rs`) at `receive`
//!    (`replica/messages.rs`), as Raft messages do. Unlike in etcd's raft, a follower responds with `NotLeader`, and
//!    the client tries again. A follower relays a call (`pass_on`) only for a node that cannot reach the leader.
//! 3. `propose_command` (`replica/calls.rs`) admits the command, and `propose` gives it a log id.
//! 4. In the leader's `turn`, `stage_writes` (`replica/writes.rs`) appends the entry to the shared log, and
//!    `send_append` (`replica/messages.rs`) writes it to the links. `flush` (`driver.rs`) starts the sync, and sends the
//!    frames.
//! 5. A follower takes the entry in `receive_entries` (`replica/messages.rs`), and stages it in its turn. After the
//!    sync, `note_durable` (`driver.rs`) tells its core, and `send_durable` (`replica/responses.rs`)
//!    acknowledges the entry.
//! 6. The leader's core commits the entry once `take_response` (`replica/messages.rs`) and `note_durable` have reported
//!    a quorum.
//! 7. `start_next_job` (`replica/jobs.rs`) lets a worker run `apply_up_to` (`replica/apply.rs`), which calls the
//!    application through `ReplicaState::apply` (`fleet/store/replica_state/entries.rs`). The result returns through
//!    `take_result` (`driver.rs`) to `finish_job` and `applied` (`replica/jobs.rs`).
//! 8. `complete` (`replica/proposers.rs`) finds the caller by the log index, and `CallOrigin::complete` (`context.rs`)
//!    sends the outcome. If the call was forwarded, `complete_request` (`driver/incoming.rs`) wakes the caller on its
//!    node. The response is the leader's, so a replica on the caller's node may not have applied the entry yet.
//!
//! # A move of a replica
//!
//! 1. [`Fleet::place`](crate::fleet::Fleet::place) proposes `CatalogCommand::Place` to the main group
//!    (`fleet/operations/groups.rs`); the balancer and the repair have their own commands. On each node, `Plans::apply`
//!    changes the group's plan, and `Catalog::change` wakes the driver (both in `fleet/model/catalog.rs`). The plan now
//!    lists both the old replica and the new one.
//! 2. On each node, `follow_catalog` (`driver/reconcile.rs`) gives the plan to the group's replica. On the new node,
//!    `create` first makes an empty one.
//! 3. In each turn, the leader runs `follow_plan` (`replica.rs`) and `advance` (`replica/moves.rs`). `next_members`
//!    first adds the new replica as a learner.
//! 4. The learner gets entries as in a write. If those are purged, `send_snapshot` (`replica/messages.rs`)
//!    sends a snapshot to `begin_reception` (`driver/receptions.rs`). When its data is complete, `offer`
//!    (`replica/messages.rs`) passes it to the core. `install` and `installed` (`replica/snapshot_receiving.rs`) then
//!    replace the learner's state.
//! 5. Once the learner `is_ready`, `next_members` changes the voters through a joint configuration. Then `report` (all
//!    in `replica/moves.rs`) proposes `CatalogCommand::Settle`, which removes the old replica from the plan.
//!    `Fleet::place` returns when its node has applied that command (`until_placed`), and does not wait for step 6.
//! 6. On the old node, `follow_catalog` calls `delete_unlisted`, which ends the replica and removes it from the shared
//!    log. Once that removal is durable, `note_durable` calls `delete_snapshot` (`context.rs`). In the opposite order,
//!    a crash could leave a purged log without its snapshot. For a state on disk, a later `scan`
//!    (`driver/checkpoint.rs`) destroys the slot.
//!
//! # A checkpoint
//!
//! A checkpoint lets replicas with states on disk purge their logs. `driver/checkpoint.rs` explains its order. Each
//! such state has a *slot* in the node's storage engine, and a *marker* is a snapshot file that only names the slot
//! (`fleet/store/engine/slots.rs`). The checkpoints of `verify/checkpoints.rs` are unrelated.
//!
//! 1. The core wants a snapshot, because the log has grown, or `compact` or `request_first_marker` was called. In the
//!    replica's turn, `request_checkpoint` (all in `replica/snapshot_building.rs`) queues the replica with its last
//!    applied entry.
//! 2. At the next `tick` of the driver, `tick_engine` calls `begin_checkpoint` (`driver/checkpoint.rs`). Its job,
//!    `sync_and_mark`, syncs the storage engine once for the queued replicas, and writes their missing markers.
//! 3. `finish_checkpoint` passes each replica its result. `built` (`replica/snapshot_building.rs`) tells the core of
//!    the snapshot, and `stage_writes` purges the log in the next turn.
//!
//! A state in memory reaches `built` through `freeze` and `build` instead, which write a snapshot file.

pub(crate) mod context;
pub(crate) mod driver;
pub(crate) mod framed;
pub(crate) mod leader_changes;
pub(crate) mod links;
pub(crate) mod migrating;
#[cfg(feature = "testing")]
pub(crate) mod probe;
pub(crate) mod reclaim;
pub(crate) mod replica;
pub(crate) mod scheduling;
pub(crate) mod skip;
pub(crate) mod snapshot_files;
pub(crate) mod timer_queue;
pub(crate) mod transfers;
pub(crate) mod window;
