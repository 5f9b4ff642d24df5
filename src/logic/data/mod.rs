//! The rules for the data that services keep on a node: named volumes, the volumes of images, and
//! bind sources. The scheduler, deploys, moves, drains, standbys and restores all ask this module.
//!
//! 1. A service's data is what its next task would mount ([`sources`], [`image_volumes`]).
//! 2. Services that share data or namespaces, directly or through others, form a [`Group`]. It runs
//!    on one node, and it moves and is copied as a whole.
//! 3. A claim names the current copy. Only without a claim do the nodes' copies decide ([`locate`]).
//! 4. No task starts on a copy that is missing, or may be older than another ([`copies`]).
//! 5. A node can take a group if the scheduler's filters pass for all members together.
//! 6. Only a move, a promotion, a release or the user's removal of the data changes a claim, and
//!    only through the transitions of [`VolumeRecord`](crate::volume_record::VolumeRecord).
//! 7. A deploy is refused if it would separate a service from its data ([`deploy`]).

mod catalog;
mod copies;
pub mod deploy;
mod group;
pub(crate) mod image_volumes;
pub(crate) mod locate;
pub(crate) mod moves;
pub mod replacement;
pub(crate) mod replica_volumes;
pub(crate) mod shared_storage;
mod sources;
pub mod standby;

pub use self::catalog::Catalog;
pub(crate) use self::copies::{copy_problem, suggests_promotion};
pub(crate) use self::group::{Group, Member, all_slots, is_finished_run, slots_for, uses_copy};
pub(crate) use self::sources::{LocalData, local_data};
pub(crate) use self::sources::{
    NamedMount, exclusive_volume, follows_group, has_started, mounted_names, named_mounts,
    writes_data_to,
};
pub use self::sources::{sample_task, written_data};
