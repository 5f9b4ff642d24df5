//! Side effects: all code that blocks, can fail on I/O or is nondeterministic.

pub mod address;
pub mod dataplane;
pub mod disk;
pub mod failpoint;
pub mod gossip;
pub mod images;
pub mod install;
pub mod log;
pub mod net;
pub mod netlink;
pub mod os;
pub mod peers;
pub mod pki;
pub mod prerequisites;
pub mod runtime;
pub mod sealed_copies;
pub mod vault;
