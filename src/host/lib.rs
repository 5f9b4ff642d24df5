//! The components that act on one machine: containers, stored data, images, task networks, the
//! connections to other nodes, and the installation.
//!
//! They make no cluster decisions. `skep_daemon` calls them with the outputs of `skep_logic`.
//!
//! | modules | purpose |
//! |---|---|
//! | `runtime` | runc, shims, mounts and the AppArmor profile |
//! | `data` | volumes, bind sources, and the files of moves and standbys |
//! | `images` | the image store; pulls from other nodes, mirrors and registries |
//! | `net`, `netlink` | task namespaces, veth pairs, nftables rules and the direct path |
//! | `dataplane`, `floating_ip` | starts the proxy and sends it routes; the ARP socket and the address |
//! | `peers`, `pki`, `gossip`, `dns` | the RPC transport, certificates, chitchat, and the names of nodes |
//! | `site` | the encrypted datagrams with which the machines of a site find each other |
//! | `secrets`, `usage`, `install` | encryption at rest; resource usage; prerequisites, units and upgrades |

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate performs I/O and may use clocks, threads and randomness"
)]
#![allow(unsafe_code, reason = "system calls that nix does not wrap")]

#[macro_use]
extern crate skep_base;

pub mod cgroup_home;
pub mod data;
pub mod dataplane;
pub mod dns;
pub mod flag_help;
pub mod floating_ip;
mod fs;
pub mod gossip;
pub mod images;
pub mod install;
pub mod net;
pub mod netlink;
pub mod peers;
pub mod pki;
pub mod runtime;
pub mod secrets;
pub mod site;
pub mod usage;
