//! Low-level networking that the components share: sockets, raw packets and byte forwarding.

pub(super) mod injector;
pub(super) mod liveness;
pub(super) mod packet;
pub(super) mod pump;
pub(super) mod socket;
