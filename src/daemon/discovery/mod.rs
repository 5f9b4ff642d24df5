//! Finds other nodes by gossip and by host name.

pub(super) mod gossip;
pub(super) mod hostnames;
pub(super) mod memory;
