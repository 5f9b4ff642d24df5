//! The decision logic: pure, deterministic state machines without clocks, I/O, threads or OS
//! randomness.
//!
//! Each state machine has `step(now, input, &mut outputs)`, which never blocks or fails, and
//! `deadline()`. The daemon and the simulator run exactly this code.
//!
//! The modules are layers. Each uses only those in the rows below it, and `tests/tidy.rs` checks that.
//!
//! | modules | purpose |
//! |---|---|
//! | [`node`] | connects the others, and starts and stops the manager |
//! | [`standby`], [`security`], [`worker_session`] | the leader's standby coordinator; admission and key rotation; a node's end of its session |
//! | [`volume_moves`], [`dispatcher`] | the leader's move coordinator, and its end of the sessions |
//! | [`manager`] | the Raft log, the write pipeline and the commands for services |
//! | `txn` | the transactions of the other commands |
//! | [`restore`], [`project`], `rollout` | cluster restore and takeover; the state of a Compose project; its updates |
//! | [`orchestrator`], [`worker`], [`volume_usage`] | the tasks that should exist; a node's tasks; problems with volumes |
//! | [`data`], [`images`], [`trust`] | where data is and may be; which node fetches an image; the cluster's CAs |
//! | [`scheduler`], [`allocator`], [`mesh`], [`command`], … | placement, addresses, routes, and the requests to a manager |
//! | [`store`], [`view`], [`failure_detector`] | the replicated objects, and the state of nodes |
//! | [`site`], [`codec`], [`worker_protocol`], [`volume_record`], … | formats and small rules that need only the model |

#[macro_use]
extern crate skep_base;

pub mod allocator;
mod cluster_events;
pub mod codec;
pub mod command;
pub mod data;
pub mod dispatcher;
mod failover;
pub mod failure_detector;
#[cfg(test)]
mod fixture;
pub mod floating_ip;
pub mod image_gc;
pub mod images;
pub mod manager;
pub mod mesh;
pub mod node;
pub mod orchestrator;
pub mod project;
mod restart_backoff;
pub mod restore;
pub mod restore_state;
mod rollout;
pub mod scheduler;
pub mod security;
pub mod site;
pub mod standby;
pub mod store;
mod task_status;
pub mod template;
pub mod trust;
mod txn;
pub mod view;
pub mod volume_moves;
pub mod volume_record;
pub mod volume_usage;
pub mod worker;
pub mod worker_protocol;
pub mod worker_session;
