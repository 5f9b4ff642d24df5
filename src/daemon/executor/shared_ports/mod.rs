//! Publishes a port beside a program that listens on only some addresses, such as a stub resolver.
//!
//! Linux lets no TCP listener on the wildcard address coexist with one on a single address. Such a
//! port is *shared*: before a table goes to the proxy, its wildcard listener is replaced by one
//! listener for each address of the host. A port becomes shared when its wildcard address turns
//! out to be in use. Port 53 is shared from the start, so that a stub resolver can start later.
//!
//! An address that was in use is not tried again while the port is published. Otherwise the proxy
//! could take it while the other program restarts.
//!
//! A resolver that needs 127.0.0.1:53 must start before the proxy. A host-mode port from 32768 to
//! 60999 is refused on any conflict. The metrics of a shared port have one series for each address.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use skep_host::net::listeners::ListeningSocket;
use skep_logic::allocator::EPHEMERAL_PORTS;
use skep_logic::worker::io::RefusedPort;
use skep_model::problem::Problem;
use skep_model::protocol::control::{PortError, PortFault, RouteStats};
use skep_model::protocol::route::{ANY_IPV4, ListenKey, Listener, RouteTable};
use skep_model::service::PublishMode;

const DNS_PORT: u16 = 53;

/// Maximum addresses on which a shared port listens. IPv6 addresses are dropped first.
const ADDRESSES_MAX: usize = 64;

/// Name prefixes of the bridges on which libvirt, LXC, LXD and Incus run dnsmasq. They start it
/// shortly after they add the address, so the proxy must not take port 53 there.
const DNSMASQ_BRIDGES: [&str; 4] = ["virbr", "lxcbr", "lxdbr", "incusbr"];

/// Lists the sockets that listen on a key's port and protocol.
pub(super) type FindSockets<'a> = &'a dyn Fn(ListenKey) -> Vec<ListeningSocket>;

/// How the proxy listens on the ports that are published on all addresses. All keys of the maps
/// and sets are wildcard keys, except in `conflicts` and `programs`.
#[derive(Debug, Default)]
pub(super) struct SharedPorts {
    shared: BTreeSet<ListenKey>,
    /// Ports for which a proxy of an earlier release holds the wildcard socket. Closing it would
    /// interrupt the service.
    inherited: BTreeSet<ListenKey>,
    /// The addresses of shared ports that are left to another program, with the warning for each.
    conflicts: BTreeMap<ListenKey, Problem>,
    /// The program found for each refused port, with its socket. The search reads all of `/proc`.
    programs: BTreeMap<ListenKey, (ListeningSocket, Option<String>)>,
}

/// The wildcard keys with the port and protocol of `key`. A table has at most one of them.
fn wildcards(key: ListenKey) -> impl Iterator<Item = ListenKey> {
    [None, Some(ANY_IPV4)].into_iter().map(move |ip| ListenKey { ip, ..key })
}

fn published_wildcard(table: &RouteTable, key: ListenKey) -> Option<ListenKey> {
    wildcards(key).find(|wildcard| table.listener(wildcard).is_some())
}

impl SharedPorts {
    /// Whether the table for the proxy depends on the host's addresses.
    pub(super) fn is_active(&self) -> bool {
        !self.shared.is_empty()
    }

    /// Adopts the choices of an earlier daemon from the ports of the running proxy.
    pub(super) fn recover(&mut self, table: &RouteTable, ports: &[RouteStats]) {
        self.inherited.clear();
        for RouteStats { key, .. } in ports.iter().filter(|port| port.fault.is_none()) {
            if key.ip.is_none() {
                self.inherited.extend((key.port == DNS_PORT).then_some(*key));
            } else if !key.is_none() && !key.is_wildcard() {
                self.shared.extend(published_wildcard(table, *key));
            }
        }
    }

    /// Forgets the ports that `table` no longer has, and shares port 53.
    pub(super) fn update(&mut self, table: &RouteTable) {
        let is_published = |key: &ListenKey| table.listener(key).is_some();
        self.shared.retain(is_published);
        self.inherited.retain(is_published);
        self.conflicts.retain(|key, _| published_wildcard(table, *key).is_some());
        let keys = table.listeners().map(|listener| listener.key);
        let dns = keys.filter(|key| key.port == DNS_PORT && key.is_wildcard());
        self.shared.extend(dns.filter(|key| !self.inherited.contains(key)));
    }

    /// The table for the proxy. `addresses` has the host's addresses with their interface names.
    pub(super) fn expand(
        &mut self,
        table: &RouteTable,
        addresses: &[(String, IpAddr)],
    ) -> RouteTable {
        self.conflicts.retain(|key, _| addresses.iter().any(|(_, ip)| key.ip == Some(*ip)));
        let mut expanded = table.clone();
        for key in &self.shared {
            let Some(listener) = expanded.remove(key) else { continue };
            let is_reserved = |interface: &str| {
                key.port == DNS_PORT && DNSMASQ_BRIDGES.iter().any(|it| interface.starts_with(it))
            };
            let usable = addresses.iter().filter(|(interface, ip)| {
                !is_reserved(interface) && (ip.is_ipv4() || key.ip != Some(ANY_IPV4))
            });
            let keys: BTreeSet<ListenKey> =
                usable.map(|(_, ip)| ListenKey { ip: Some(*ip), ..*key }).collect();
            let free = keys.into_iter().filter(|key| !self.conflicts.contains_key(key));
            // The key without an address serves other nodes even if no address is free.
            for key in free.take(ADDRESSES_MAX).chain([ListenKey::none(key.port, key.protocol)]) {
                if let Err(err) = expanded.insert(Listener { key, ..listener.clone() }) {
                    log::error!("the proxy cannot serve all published ports: {err}");
                }
            }
        }
        expanded
    }

    /// Shares the ports whose wildcard address failed because of listeners on single addresses.
    /// Returns whether there are any, in which case the table must be applied again.
    pub(super) fn share_on_conflict(
        &mut self,
        table: &RouteTable,
        errors: &[PortError],
        find_sockets: FindSockets<'_>,
    ) -> bool {
        let count = self.shared.len();
        for PortError { key, fault } in errors {
            // The worker picks another number for a dynamic port that is refused.
            let may_be_dynamic = EPHEMERAL_PORTS.contains(&key.port)
                && table.listener(key).is_some_and(|it| it.mode == PublishMode::Host);
            if *fault == PortFault::InUse && key.is_wildcard() && !may_be_dynamic {
                let sockets = find_sockets(*key);
                if !sockets.is_empty() && sockets.iter().all(|it| !it.address.is_unspecified()) {
                    self.shared.insert(*key);
                }
            }
        }
        self.shared.len() > count
    }

    /// Converts the proxy's errors into those of the worker's table. A wildcard key means that the
    /// whole port is refused.
    pub(super) fn refused(
        &mut self,
        errors: &[PortError],
        find_sockets: FindSockets<'_>,
    ) -> Vec<RefusedPort> {
        let mut refused = BTreeMap::new();
        self.programs.retain(|key, _| {
            errors.iter().any(|it| *key == it.key || wildcards(it.key).any(|other| *key == other))
        });
        for error in errors {
            let key = error.key;
            let shared = wildcards(key).find(|wildcard| self.shared.contains(wildcard));
            match error.fault {
                // The address has just been removed, or IPv6 is still checking it for duplicates.
                PortFault::NoSuchAddress if shared.is_some() => {}
                PortFault::InUse if wildcards(key).any(|it| refused.contains_key(&it)) => {}
                PortFault::InUse => {
                    let sockets = find_sockets(key);
                    let on_all = sockets.iter().find(|it| it.address.is_unspecified());
                    let on_one = sockets
                        .iter()
                        .find(|socket| key.is_wildcard() || key.ip == Some(socket.address));
                    match (shared, on_all, on_one) {
                        (Some(_), None, Some(socket)) => {
                            let warning = self.describe(key, Some(*socket), true);
                            self.conflicts.insert(key, warning);
                        }
                        (Some(key), Some(socket), _) => {
                            refused.insert(key, self.describe(key, Some(*socket), false));
                        }
                        _ => {
                            let socket = on_all.or(on_one).copied();
                            refused.insert(key, self.describe(key, socket, false));
                        }
                    }
                }
                PortFault::NoSuchAddress | PortFault::Forbidden | PortFault::Errno(_) => {
                    refused.insert(key, error.problem());
                }
            }
        }
        // A stub resolver on loopback is normal, and no client of the port is affected.
        let is_stub =
            |key: &ListenKey| key.port == DNS_PORT && key.ip.is_some_and(|it| it.is_loopback());
        let conflicts = self.conflicts.iter().filter(|(key, _)| !is_stub(key));
        refused.extend(conflicts.map(|(key, warning)| (*key, warning.clone())));
        refused
            .into_iter()
            .map(|(key, reason)| RefusedPort { key, reason, is_temporary: false })
            .collect()
    }

    /// The cause and remedy for a key that `socket` occupies.
    fn describe(
        &mut self,
        key: ListenKey,
        socket: Option<ListeningSocket>,
        is_partial: bool,
    ) -> Problem {
        let Some(socket) = socket else {
            return PortError { key, fault: PortFault::InUse }.problem();
        };
        if self.programs.get(&key).is_none_or(|(known, _)| *known != socket) {
            self.programs.insert(key, (socket, socket.program()));
        }
        let program = self.programs.get(&key).and_then(|(_, program)| program.as_deref());
        let cause =
            format!("port {key} is already in use by {}", program.unwrap_or("another program"));
        let (detail, remedy) = if is_partial {
            (
                "",
                "the node's other addresses are not affected. Choose the addresses with interface= \
             or host_ip=, or stop that program and restart the skep daemon",
            )
        } else if socket.address.is_unspecified() {
            (
                ", which listens on all addresses",
                "stop it, make it listen on a loopback address only, or publish another port",
            )
        } else {
            (
                "",
                "stop it, choose another address with interface= or host_ip=, or publish another port",
            )
        };
        Problem::new(cause + detail).separated_by("; ").advise(remedy)
    }
}
