//! How a node creates, joins and leaves a cluster, and how it starts and shuts down.

pub(super) mod enter;
pub(super) mod init;
pub(super) mod join;
pub(super) mod node;
pub(super) mod shutdown;
pub(super) mod signals;
pub(super) mod start;
