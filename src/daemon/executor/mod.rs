//! Performs the worker's actions on this host: containers, health checks, exec and logs.

pub(super) mod actions;
pub mod execs;
pub(super) mod health;
pub(super) mod lanes;
pub mod logs;
pub(super) mod mount_waits;
pub(super) mod pool;
pub(super) mod stale_images;
pub(super) mod task_net;
