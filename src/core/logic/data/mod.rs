//! The rules for the data that services keep on a node.

mod record;
mod sources;

pub use self::record::{RecordFields, VolumeRecord};
pub use self::sources::{LocalData, local_data};
pub(crate) use self::sources::{
    NamedMount, copy_problem, exclusive_volume, follows_group, named_mounts, newer_copy,
    shared_data,
};
