//! Allocates task addresses, virtual IPs and published ports.
//!
//! Leases are derived from the store: an address is taken while a task or a service's virtual IP
//! holds it, and a port while a service that may run does. The allocator has no state of its own, so
//! nothing can leak or be released wrongly.
//!
//! A task gets an address on `ingress` if it publishes a port there, and otherwise on
//! `docker_gwbridge` for outbound traffic, as in Docker. It also gets one on each attached network.
//! A task attached only to internal networks gets no address on `docker_gwbridge`, and does not use
//! the one on `ingress` ([`Task::is_internal_only`]). A host-network task gets an address but does
//! not use it, because holding no address means that a task is gone from its node. An exited task
//! keeps its addresses until its worker reports that it has been cleaned up.

pub(crate) mod fixed;
pub mod subnets;

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_base::id::{NetworkId, ServiceId};
use skep_model::network::{GWBRIDGE, Network};
use skep_model::problem::Problem;
use skep_model::service::{EndpointMode, Port, PublishMode, Service, ServiceSpec};
use skep_model::task::{Address, Task, TaskState};

use super::store::Store;

/// The range for dynamically assigned host-mode ports (the kernel's ephemeral range).
pub const EPHEMERAL_PORTS: std::ops::RangeInclusive<u16> = 32_768..=60_999;

/// First and last port that are picked when the user names none (Docker's range).
pub const DYNAMIC_PORTS: std::ops::RangeInclusive<u16> = 30_000..=32_767;

/// Name of the network of published ports.
pub(crate) const INGRESS: &str = "ingress";

/// Addresses at the start of a subnet that are never allocated: the network address.
const RESERVED_AT_START: u32 = 1;

/// Why a port cannot be allocated. `Display` matches swarm's text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PortError {
    /// Another service holds it.
    #[error("port '{port}' is already in use by service '{name}' ({id}) as {kind}")]
    Taken {
        port: u16,
        name: String,
        id: ServiceId,
        /// The publish mode, as text.
        kind: &'static str,
    },
    /// All of [`DYNAMIC_PORTS`] are taken.
    #[error("no port is free between 30000 and 32767; publish a port by its number")]
    Exhausted,
}

/// Allocates a service's ports. Preserves those in `old` and picks the dynamic ones. The caller must
/// stop the services of [`displaced`].
///
/// # Errors
/// When a port is taken by another service, or none is left to pick.
pub(crate) fn ports(
    store: &Store,
    spec: &ServiceSpec,
    id: ServiceId,
    old: &[Port],
) -> Result<Vec<Port>, PortError> {
    let others = || store.services().filter(|service| service.id != id);
    let mut leased: Vec<Port> = Vec::with_capacity(spec.endpoint.ports.len());
    let needs_ports = !spec.stopped;
    for port in &spec.endpoint.ports {
        let is_taken = |it: &Arc<Service>| conflict(port, it).filter(|_| !is_idle(store, it));
        if port.published != 0
            && needs_ports
            && let Some(error) = others().find_map(is_taken)
        {
            return Err(error);
        }
        // A service keeps a port it already has, even if a node picked that number later.
        if !old.iter().any(|previous| previous.conflicts_with(port))
            && let Some(error) = host_port_conflict(store, port, id)
        {
            return Err(error);
        }
        leased.push(port.clone());
    }
    // Another service's host-mode port also counts as taken, because its tasks may run on any node.
    let taken = |leased: &[Port], candidate: &Port| {
        let mut existing = others().flat_map(|service| &service.ports).chain(leased);
        existing.any(|existing| existing.conflicts_with(candidate))
    };
    // Assign previous ports first, so that no new port takes their numbers.
    for reuse_previous in [true, false] {
        for index in 0..leased.len() {
            let mut port = leased[index].clone();
            if port.published != 0 || port.mode == PublishMode::Host {
                continue;
            }
            let previous = old.iter().filter(|previous| {
                previous.target == port.target
                    && previous.protocol == port.protocol
                    && previous.mode == port.mode
                    && DYNAMIC_PORTS.contains(&previous.published)
            });
            let previous = previous.map(|previous| previous.published).filter(|_| reuse_previous);
            let picked = previous.chain(DYNAMIC_PORTS.filter(|_| !reuse_previous)).find(|number| {
                let candidate = Port { published: *number, ..port.clone() };
                !taken(&leased, &candidate)
            });
            match picked {
                Some(number) => port.published = number,
                None if reuse_previous => {}
                None => return Err(PortError::Exhausted),
            }
            leased[index] = port;
        }
    }
    Ok(leased)
}

/// Whether others may take the service's ports: it is stopped, or its containers stay exited.
fn is_idle(store: &Store, service: &Service) -> bool {
    let (spec, tasks) = (&service.spec, || store.tasks_of_service(service.id));
    let has_exited = || {
        spec.kind().is_compose()
            && spec.schedule.is_none()
            && tasks().any(|it| !it.is_outdated(service))
            && tasks().all(|it| it.status.state.is_terminal() && it.desired > TaskState::Running)
    };
    spec.stopped || has_exited()
}

/// The other services that publish one of `ports`, and are not stopped.
pub(crate) fn displaced<'a>(
    store: &'a Store,
    id: ServiceId,
    ports: &'a [Port],
) -> impl Iterator<Item = &'a Arc<Service>> {
    let others = store.services().filter(move |it| it.id != id && !it.spec.stopped);
    others.filter(|other| {
        ports.iter().any(|port| port.published != 0 && conflict(port, other).is_some())
    })
}

/// Two services cannot share a port if either publishes it on every node (swarmkit
/// `controlapi.checkPortConflicts`). The scheduler handles conflicts between host-mode ports.
fn conflict(port: &Port, service: &Service) -> Option<PortError> {
    let existing =
        service.ports.iter().filter(|existing| existing.conflicts_with(port)).find(|existing| {
            existing.mode == PublishMode::Ingress || port.mode == PublishMode::Ingress
        })?;
    let kind = match existing.mode {
        PublishMode::Ingress => "an ingress port",
        PublishMode::Host => "a host-published port",
    };
    let (name, id) = (service.spec.name.to_string(), service.id);
    Some(PortError::Taken { port: port.published, name, id, kind })
}

/// Detects a conflict with a host port that a node picked for another service's task.
fn host_port_conflict(store: &Store, port: &Port, id: ServiceId) -> Option<PortError> {
    if port.mode == PublishMode::Host || !EPHEMERAL_PORTS.contains(&port.published) {
        return None;
    }
    let holds = |task: &&Arc<Task>| {
        let mut existing = task.status.ports.iter();
        task.service != id
            && task.is_active()
            && existing.any(|existing| existing.conflicts_with(port))
    };
    let holder = store.service(store.tasks().find(holds)?.service)?;
    let (name, id) = (holder.spec.name.to_string(), holder.id);
    Some(PortError::Taken { port: port.published, name, id, kind: "a host-published port" })
}

/// Why an address cannot be allocated. `Display` is used in the task's status.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AddressError {
    /// The network has no free address.
    #[error("no address is free in network {0}")]
    Exhausted(String),
    /// The network was removed.
    #[error("network {0} not found")]
    NoNetwork(NetworkId),
    /// Ports are published, but the ingress network was removed.
    #[error("service needs ingress network, but no ingress network is present")]
    NoIngress,
}

impl AddressError {
    pub(crate) fn problem(&self) -> Problem {
        let problem = Problem::new(self.to_string());
        match self {
            Self::Exhausted(network) => problem.about(network),
            Self::NoNetwork(_) | Self::NoIngress => problem,
        }
    }
}

/// Checks that a service's networks exist. One may have been removed since the client looked it up,
/// or a rollback may refer to a removed one.
pub(crate) fn check_networks(store: &Store, spec: &ServiceSpec) -> Result<(), AddressError> {
    if let Some(missing) = spec.task.attached_networks().find(|id| store.network(*id).is_none()) {
        return Err(AddressError::NoNetwork(missing));
    }
    let mut ports = spec.endpoint.ports.iter();
    let publishes = ports.any(|port| port.mode == PublishMode::Ingress);
    if publishes && !store.networks().any(|network| network.ingress) {
        return Err(AddressError::NoIngress);
    }
    Ok(())
}

/// The network on which a task with these ports gets its first address.
///
/// # Errors
/// When a port is published and there is no ingress network.
pub(crate) fn network_for<'a>(
    store: &'a Store,
    ports: &[Port],
) -> Result<Option<&'a Network>, AddressError> {
    let networks = || store.networks().map(AsRef::as_ref);
    if ports.iter().any(|port| port.mode == PublishMode::Ingress) {
        let ingress = networks().find(|network| network.ingress);
        return ingress.map(Some).ok_or(AddressError::NoIngress);
    }
    Ok(networks().find(|network| network.name == GWBRIDGE).or_else(|| networks().next()))
}

/// Allocates the task's missing addresses, with the primary one first. Allocates all or none.
///
/// # Errors
/// If a network is missing or exhausted. The task is then unchanged.
pub(crate) fn addresses(
    store: &Store,
    picker: &mut AddressPicker,
    task: &mut Task,
) -> Result<(), AddressError> {
    let attached = task.spec.attached_networks();
    let is_internal = |id: NetworkId| store.network(id).is_some_and(|network| network.internal);
    let published = task.ports.iter().any(|port| port.mode == PublishMode::Ingress);
    // A task attached only to internal networks gets no outbound address.
    let internal_only = !published && task.spec.has_only_internal_networks(is_internal);
    let first =
        network_for(store, &task.ports)?.filter(|_| !internal_only).map(|network| network.id);
    let network_ids: Vec<NetworkId> = first.into_iter().chain(attached).collect();
    let mut scratch_picker = picker.clone();
    task.addresses =
        allocate_per_network(store, &mut scratch_picker, &network_ids, &task.addresses)?;
    // Commit only on success, so that a failed task does not consume addresses.
    *picker = scratch_picker;
    Ok(())
}

/// Allocates the service's virtual IPs: one per attached network, or none in DNS round-robin mode.
/// Preserves existing ones. The ingress network needs none, because nodes listen on published ports
/// directly.
///
/// # Errors
/// When a network is missing or has no free address.
pub(crate) fn vips(
    store: &Store,
    picker: &mut AddressPicker,
    service: &Service,
) -> Result<Vec<Address>, AddressError> {
    let task = &service.spec.task;
    let has_vips =
        service.spec.endpoint.mode == EndpointMode::Vip || task.takes_service_addresses();
    let network_ids: Vec<NetworkId> = task.attached_networks().filter(|_| has_vips).collect();
    let existing: Vec<_> = task.fixed_addresses().chain(service.vips.iter().copied()).collect();
    allocate_per_network(store, picker, &network_ids, &existing)
}

/// Allocates one address per network, reusing the one in `had` if there is one.
fn allocate_per_network(
    store: &Store,
    picker: &mut AddressPicker,
    network_ids: &[NetworkId],
    existing: &[Address],
) -> Result<Vec<Address>, AddressError> {
    let mut addresses: Vec<Address> = Vec::with_capacity(network_ids.len());
    for id in network_ids {
        if addresses.iter().any(|address| address.network == *id) {
            continue;
        }
        let old = existing.iter().find(|address| address.network == *id).copied();
        addresses.push(match old {
            Some(address) => address,
            None => {
                let network = store.network(*id).ok_or(AddressError::NoNetwork(*id))?;
                let address = picker.pick(store, network);
                address.ok_or_else(|| AddressError::Exhausted(network.name.clone()))?
            }
        });
    }
    Ok(addresses)
}

/// Picks addresses for one batch of changes, remembering its own picks.
#[derive(Clone, Debug, Default)]
pub(crate) struct AddressPicker {
    /// Where each network's search resumes, so that a batch neither picks an address twice nor
    /// rescans.
    next: BTreeMap<NetworkId, u32>,
    /// Addresses that are free, but meant for other services.
    pub(crate) reserved: Vec<std::net::Ipv4Addr>,
}

impl AddressPicker {
    /// The lowest free address of the network; `None` when there is none.
    pub(crate) fn pick(&mut self, store: &Store, network: &Network) -> Option<Address> {
        let range = network.range.unwrap_or(network.subnet);
        let range_start = u32::from(range.base).checked_sub(u32::from(network.subnet.base))?;
        let first = self.next.get(&network.id).copied();
        let first = first.unwrap_or_else(|| range_start.max(RESERVED_AT_START));
        let last = network.subnet.len().checked_sub(2)?.min(range_start + range.len() - 1);
        let mut leased = store.leases_from(network.id, network.subnet.nth(first)?).peekable();
        for n in first..=last {
            let address = network.subnet.nth(n)?;
            let holders = std::iter::from_fn(|| leased.next_if(|it| it.0 == address)).count();
            if holders == 0 && address != network.gateway && !self.reserved.contains(&address) {
                self.next.insert(network.id, n + 1);
                return Some(Address { network: network.id, address });
            }
        }
        self.next.insert(network.id, last.saturating_add(1));
        None
    }
}

#[cfg(test)]
mod tests;
