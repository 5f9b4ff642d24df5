//! Thin wrappers around kernel facilities: clocks, processes, sockets, mounts and cgroups.

pub mod cgroup_home;
pub mod child;
pub mod clock;
pub(crate) mod clock_steps;
pub mod code_lock;
pub mod device_events;
pub(crate) mod docker;
pub mod entropy;
pub mod failpoint;
pub(crate) mod file_events;
pub mod heap;
pub mod log;
pub(crate) mod log_repeats;
pub mod mount_table;
pub(crate) mod poll;
pub mod process;
pub(crate) mod reactor;
pub mod seqpacket;
pub(crate) mod time_zone;
pub mod tree;
pub(crate) mod wan;
