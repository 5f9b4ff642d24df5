//! What a node persists: its identity, task records, the Raft log and cached cluster data.

pub(super) mod damage;
pub(super) mod identity;
pub(super) mod log_thread;
pub(super) mod mesh_cache;
pub(super) mod node_files;
pub(super) mod provisional;
pub(super) mod records;
pub(super) mod stale_images;
pub(super) mod writer;
