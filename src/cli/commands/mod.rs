//! The commands, one module for each Docker command group. `service` and `stack` are one level up.

pub(crate) mod dial_stdio;
pub(crate) mod disk_usage;
pub(crate) mod events;
pub mod exec;
pub mod host;
pub mod image;
mod image_history;
mod image_save;
pub(super) mod inspect;
pub(crate) mod login;
pub(crate) mod managers;
pub mod manual;
pub mod network;
pub mod node;
pub mod payload;
pub(crate) mod prune;
pub mod swarm;
pub mod system;
pub mod tasks;
pub mod unlock;
pub mod volume;
mod volume_archive;
mod volume_move;
mod volume_release;
