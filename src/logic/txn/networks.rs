//! Creates and removes networks, and checks that a service's networks exist.

use std::sync::Arc;

use skep_base::id::NetworkId;
use skep_base::rng::Rng;
use skep_model::name::Name;
use skep_model::network::{GWBRIDGE, Network, NetworkSpec, PREDEFINED, Subnet};
use skep_model::object::{Object, ObjectId};
use skep_model::problem::Problem;
use skep_model::service::{PublishMode, ServiceSpec};
use skep_model::task::Task;

use super::{Txn, TxnResult, not_found};
use crate::allocator::{self, AddressError, subnets};
use crate::command::CommandError;
use crate::store::Store;

/// Maximum number of networks, each of which costs a node a few kernel rules.
const NETWORKS_MAX: usize = 1_024;

pub(crate) fn create(store: &Store, rng: &mut Rng, spec: NetworkSpec) -> TxnResult {
    check_new_network(store, &spec)?;
    let subnet = match spec.subnet {
        Some(subnet) => subnet,
        None => subnets::next_subnet(store).ok_or_else(|| {
            CommandError::Precondition(
                "the address pools of this swarm are exhausted; specify a subnet with --subnet"
                    .into(),
            )
        })?,
    };
    check_addresses(&spec, subnet)?;
    if let Some(holder) = subnets::holder(store, subnet) {
        return Err(CommandError::Invalid(
            format!(
                "invalid pool request: Pool overlaps with other one on this address space: \
                 {subnet} with {holder}"
            )
            .into(),
        ));
    }
    let id = NetworkId::new(rng.next_u128());
    let defaults = Network::new(id, spec.name, subnet);
    let network = Network {
        labels: spec.labels,
        range: spec.range,
        gateway: spec.gateway.unwrap_or(defaults.gateway),
        ingress: spec.ingress,
        internal: spec.internal,
        attachable: spec.attachable,
        options: spec.options,
        as_written: spec.as_written,
        ..defaults
    };
    Ok(Txn::create(Object::Network(Box::new(network))))
}

fn check_new_network(store: &Store, spec: &NetworkSpec) -> Result<(), CommandError> {
    let name = &spec.name;
    Name::new(name).map_err(|bad| CommandError::Invalid(bad.to_string().into()))?;
    if PREDEFINED.contains(&name.as_str()) || store.network_named(name).is_some() {
        return Err(CommandError::Conflict(
            Problem::new(format!("network with name {name} already exists")).about(name),
        ));
    }
    if store.networks().count() >= NETWORKS_MAX {
        return Err(CommandError::Busy(
            format!("a swarm has at most {NETWORKS_MAX} networks; remove one first").into(),
        ));
    }
    if !spec.ingress {
        return Ok(());
    }
    if spec.attachable {
        return Err(CommandError::Invalid("ingress network cannot be attachable".into()));
    }
    match store.networks().find(|network| network.ingress) {
        Some(old) => Err(CommandError::Conflict(
            format!("ingress network ({}) is already present", old.id).into(),
        )),
        None => Ok(()),
    }
}

/// Removes an unused network. Stopping tasks keep their addresses until they exit, but do not
/// block the removal.
pub(crate) fn remove(store: &Store, id: NetworkId) -> TxnResult {
    let network = store.network(id).ok_or_else(|| not_found("network", &id))?;
    if network.name == GWBRIDGE {
        return Err(CommandError::Precondition(
            format!("{GWBRIDGE} is a pre-defined network and cannot be removed").into(),
        ));
    }
    let publishes = |spec: &ServiceSpec| {
        spec.endpoint.ports.iter().any(|port| port.mode == PublishMode::Ingress)
    };
    if network.ingress
        && let Some(service) = store.services().find(|service| publishes(&service.spec))
    {
        return Err(CommandError::Precondition(
            format!(
                "ingress network cannot be removed because service {} depends on it",
                service.id
            )
            .into(),
        ));
    }
    if let Some(service) = store.services_using(ObjectId::Network(id)).next() {
        return Err(CommandError::Precondition(
            format!("network {id} is in use by service {}", service.id).into(),
        ));
    }
    let is_attached = |task: &&Arc<Task>| {
        task.is_active() && task.addresses.iter().any(|address| address.network == id)
    };
    if let Some(task) = store.tasks().find(is_attached) {
        return Err(CommandError::Precondition(
            format!("network {id} is in use by task {}", task.id).into(),
        ));
    }
    let version = network.meta.version;
    Ok(Txn::remove(ObjectId::Network(id), version))
}

/// Checks that a service's networks exist, and that its fixed addresses are free.
pub(crate) fn check_networks(store: &Store, spec: &ServiceSpec) -> Result<(), CommandError> {
    allocator::fixed::check(spec, &mut store.networks(), &mut store.services(), &mut store.tasks())
        .map_err(CommandError::Invalid)?;
    allocator::check_networks(store, spec).map_err(|error| match error {
        AddressError::NoNetwork(_) => CommandError::NotFound(error.problem()),
        AddressError::NoIngress | AddressError::Exhausted(_) => {
            CommandError::Precondition(error.problem())
        }
    })
}

/// Checks that the gateway and range are inside the subnet.
fn check_addresses(spec: &NetworkSpec, subnet: Subnet) -> Result<(), CommandError> {
    let refuse = |what: String| {
        Err(CommandError::Invalid(
            format!("invalid network config: {what}: it is not in {subnet}").into(),
        ))
    };
    if let Some(gateway) = spec.gateway.filter(|gateway| !subnet.contains(*gateway)) {
        return refuse(format!("invalid gateway {gateway}"));
    }
    match spec.range {
        Some(range) if !subnet.contains(range.base) || range.prefix < subnet.prefix => {
            refuse(format!("invalid ip-range {range}"))
        }
        Some(_) | None => Ok(()),
    }
}
