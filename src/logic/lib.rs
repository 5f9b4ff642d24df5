//! The decision logic: pure, deterministic state machines without clocks, I/O, threads or OS
//! randomness.
//!
//! Each state machine has `step(now, input, &mut outputs)`, which never blocks or fails, and
//! `deadline()`. The daemon and the simulator run exactly this code.
//!
//! * [`node`]: connects the others, and starts and stops the manager.
//! * [`manager`]: the Raft log, store, orchestrator, allocator and scheduler.
//! * [`worker`]: a node's assignments, with one state machine per task.
//! * [`dispatcher`] and [`worker_session`]: the two ends of a node's session with the leader.
//! * [`images`]: which node fetches an image, when and from where.
//! * [`security`]: join admission, key and certificate rotation, and autolock.

#[macro_use]
extern crate skep_base;

pub mod allocator;
mod cluster_events;
pub mod codec;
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
pub mod restore;
pub mod scheduler;
pub mod security;
pub mod standby;
pub mod store;
pub mod template;
pub mod trust;
pub mod volume_moves;
pub mod volume_record;
pub mod volume_usage;
pub mod worker;
pub mod worker_session;
