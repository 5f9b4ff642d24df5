//! Side effects: all code that blocks, can fail on I/O or is nondeterministic.

pub mod dataplane;
pub mod disk;
pub mod dns;
pub(crate) mod flag_help;
pub(crate) mod floating_ip;
pub mod gossip;
pub mod images;
pub mod install;
pub mod net;
pub mod netlink;
pub mod os;
pub mod peers;
pub mod pki;
pub mod runtime;
pub mod secrets;
pub(crate) mod transfer;
pub mod usage;
