//! Services, their tasks, and the commands for containers.

mod attached_update;
pub(crate) mod container_names;
mod containers;
mod copy;
mod devices;
mod events;
mod exec;
mod flags;
mod health;
mod labels;
mod lease;
pub(crate) mod lifecycle;
mod logs;
mod operator;
pub(crate) mod readback;
mod requests;
mod rollbacks;
mod schedules;
mod secrets;
pub(crate) mod standalone;
mod usage;
mod walkthrough;
mod website;
