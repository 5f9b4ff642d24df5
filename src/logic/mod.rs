//! The decision logic: pure, deterministic state machines without clocks, I/O, threads or OS
//! randomness.
//!
//! The two top-level state machines are [`manager`] (log, store, orchestrator, allocator,
//! scheduler, dispatch) and [`worker`] (assignments and one state machine per task). Both have
//! `step(now, input, &mut outputs)`, which never blocks or fails, and `deadline()`. The daemon and
//! the simulator run exactly this code.

pub mod allocator;
pub mod codec;
pub mod failover;
#[cfg(test)]
mod fixture;
pub mod manager;
pub mod membership;
pub mod mesh;
pub mod orchestrator;
pub mod raft;
pub mod scheduler;
pub mod store;
pub mod template;
pub mod volume_usage;
pub mod volumes;
pub mod worker;
