//! Version 1 of [`super::Change`], which had no remote nodes or networks. Frozen, and only decoded
//! when a proxy of an older build hands over its table.

use serde::Deserialize;

use crate::base::id::TaskId;
use crate::model::protocol::route::{ListenKey, Source};
use crate::model::service::PublishMode;

mod now {
    pub(super) use crate::model::protocol::control::Change;
    pub(super) use crate::model::protocol::route::{Backend, Listener};
}

#[derive(Deserialize)]
pub(super) struct Change {
    full: bool,
    base: u64,
    version: u64,
    part: u32,
    parts: u32,
    set: Vec<Listener>,
    remove: Vec<ListenKey>,
}

#[derive(Deserialize)]
struct Listener {
    key: ListenKey,
    mode: PublishMode,
    backends: Vec<Backend>,
}

#[derive(Deserialize)]
struct Backend {
    task: TaskId,
    addr: std::net::SocketAddr,
}

impl From<Change> for now::Change {
    fn from(old: Change) -> Self {
        Self {
            full: old.full,
            base: old.base,
            version: old.version,
            part: old.part,
            parts: old.parts,
            set: old.set.into_iter().map(Into::into).collect(),
            remove: old.remove,
            overlay_set: Vec::new(),
            overlay_remove: Vec::new(),
        }
    }
}

impl From<Listener> for now::Listener {
    fn from(old: Listener) -> Self {
        let backend = |it: Backend| now::Backend { task: it.task, addr: it.addr, node: None };
        Self {
            key: old.key,
            mode: old.mode,
            source: Source::Gateway,
            backends: old.backends.into_iter().map(backend).collect(),
        }
    }
}
