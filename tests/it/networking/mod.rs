//! Networks, names and published ports, as containers and clients see them.

mod client_addresses;
mod cloud;
mod container_networks;
pub(crate) mod discovery;
mod egress;
mod floating_ip;
mod host_settings;
mod hostnames;
mod interfaces;
mod load_balancing;
mod mesh;
mod nat;
mod networks;
mod published_ports;
mod shared_ports;
pub(crate) mod traffic;
