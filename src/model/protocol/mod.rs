//! Messages between nodes, between proxies, and between the daemon and its proxy.

pub mod arp;
pub mod control;
pub mod delivery;
pub mod peer;
pub mod relay;
pub mod route;
pub mod tunnel;
