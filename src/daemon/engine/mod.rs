//! The interface through which the API reaches the node, with one module for each subject.
//!
//! `Handle` implements it, and the tests of the API substitute a fake. It hands out no component of
//! `host`. Each call may block until its own timeout.

pub mod backup;
pub mod cluster;
pub mod containers;
pub mod diagnosis;
pub mod images;
pub mod membership;
pub mod node;
mod reads;
mod takeover;
pub mod upgrade;
pub mod volumes;

use self::cluster::Cluster;
use self::containers::LocalContainers;
use self::membership::Membership;
use self::node::LocalNode;
use self::volumes::Volumes;
use super::handle::Handle;

/// All subjects together.
pub trait Engine:
    Cluster + Membership + LocalNode + LocalContainers + Volumes + Send + Sync
{
}

impl Engine for Handle {}
