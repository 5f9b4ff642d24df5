//! Addresses that the user chooses. The service leases such an address as its virtual IP, and each
//! of its tasks borrows it ([`Task::borrows`]).

use std::net::Ipv4Addr;
use std::sync::Arc;

use skep_model::network::Network;
use skep_model::problem::Problem;
use skep_model::service::{Service, ServiceSpec};
use skep_model::task::{Address, Task};

/// Checks that the spec's fixed addresses are in their subnets, and that no other service has one.
pub(crate) fn check<'a>(
    spec: &ServiceSpec,
    networks: &mut dyn Iterator<Item = &'a Arc<Network>>,
    services: &mut dyn Iterator<Item = &'a Arc<Service>>,
    tasks: &mut dyn Iterator<Item = &'a Arc<Task>>,
) -> Result<(), Problem> {
    let fixed: Vec<Address> = spec.task.fixed_addresses().collect();
    if fixed.is_empty() {
        return Ok(());
    }
    for network in networks {
        let mut own = fixed.iter().filter(|it| it.network == network.id);
        own.try_for_each(|it| network.subnet.check_host(it.address, network.gateway))?;
    }
    let tasks = tasks.filter(|it| it.is_active()).map(|it| (&it.service_name, &it.addresses));
    for (name, held) in services.map(|it| (&it.spec.name, &it.vips)).chain(tasks) {
        if let Some(taken) = fixed.iter().find(|it| *name != spec.name && held.contains(it)) {
            return Err(Problem::new(format!(
                "the address {} is in use by service {name}",
                taken.address
            ))
            .about(name)
            .mention("choose another, or first run", format!("skep service rm {name}"))
            .advise(", which keeps its volumes"));
        }
    }
    Ok(())
}

/// The virtual IPs of `service` once it has the spec `new`. A fixed address is leased in the same
/// write, so that no other task gets it first.
pub(crate) fn vips_after_update(service: &Service, new: &ServiceSpec) -> Vec<Address> {
    let fixed = || service.spec.task.fixed_addresses().chain(new.task.fixed_addresses());
    let kept = service.vips.iter().filter(|vip| fixed().all(|it| it.network != vip.network));
    let kept = kept.filter(|vip| new.task.attached_networks().any(|it| it == vip.network));
    kept.copied().chain(new.task.fixed_addresses()).collect()
}

pub(crate) fn reserved(spec: &ServiceSpec) -> Vec<Ipv4Addr> {
    spec.deployment.reserved_addresses.clone()
}

/// Gives a new task the addresses that it borrows from its service.
pub(crate) fn lend(service: &Service, task: &mut Task) {
    let lent = task.spec.fixed_addresses().chain(service.vips.iter().copied());
    let lent: Vec<_> = lent.filter(|it| task.borrows(it)).collect();
    task.addresses.splice(..0, lent);
}
