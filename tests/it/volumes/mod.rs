//! Volumes and binds: placement, moves, archives and missing disks.

pub(crate) mod all_kinds;
mod archives;
mod claims;
pub(crate) mod data_safety;
mod driver_options;
mod empty_starts;
mod lost_binds;
pub(crate) mod moves;
pub(crate) mod read_only;
mod removal;
mod stack_data;
mod transfer;
mod volatile;
