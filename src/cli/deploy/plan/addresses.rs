//! Lets `compose up` create a network again, and pass an address from one service to another.
//!
//! The services in the way are stopped, detached and attached again. None is removed, so each keeps
//! its data, its node and its standbys. The rollout then starts them.

use skep_compose::diagnostic::Diagnostics;
use skep_compose::stack::{Defaults, Network, Origin, Service as Wanted, Stack};
use skep_model::engine::service::{Service, ServiceSpec};
use skep_model::problem::Problem;
use skep_model::task::TaskState;

use super::networks::has_host;
use super::services::ServicePlan;
use crate::deploy::cluster::Cluster;
use crate::deploy::removal::Removal;
use crate::deploy::spec::{self, stack_of};
use crate::deploy::wait::is_idle;
use crate::tasks::ObservedTask;

/// What a deploy does to free subnets and addresses.
#[derive(Default)]
pub(crate) struct AddressPlan {
    /// The networks that are created again.
    pub networks: Vec<Removal>,
    pub services: Vec<Reattachment>,
}

/// A service that has to give up its addresses.
pub(crate) struct Reattachment {
    pub current: Service,
    /// The current spec without the affected networks.
    pub detached: ServiceSpec,
    /// The current spec with the new networks and addresses.
    pub attached: ServiceSpec,
}

/// A network or an address that must become free.
struct Needed<'a> {
    /// The network's ID, or the address.
    key: String,
    description: String,
    /// The service that takes the address.
    taker: &'a str,
    origin: &'a Origin,
}

pub(crate) struct AddressPlanner<'a> {
    pub stack: &'a Stack,
    pub cluster: &'a Cluster,
    /// The new definitions of the networks that are created again.
    pub recreated: &'a [&'a Network],
    pub may_recreate: bool,
    pub no_start: bool,
}

impl AddressPlanner<'_> {
    /// Adds to `planned` the services that the command does not select, but has to start again.
    pub(crate) fn plan(
        &self,
        planned: &mut Vec<ServicePlan>,
        retained: &[&Service],
        diagnostics: &mut Diagnostics,
    ) -> AddressPlan {
        let mut plan = AddressPlan::default();
        if self.stack.defaults != Defaults::Compose {
            return plan;
        }
        let mut needed = Vec::new();
        for Wanted { spec, origin, .. } in planned.iter().map(|it| &it.desired) {
            need_addresses(spec, &spec.name, origin, &mut needed);
        }
        for Network { origin, request, .. } in self.recreated {
            let Some(old) = self.cluster.network(&request.name) else { continue };
            let (name, id) = (old.name.clone(), old.id.clone());
            let description = format!("network {name} must be created again, but");
            needed.push(Needed { key: id.clone(), description, taker: "", origin });
            plan.networks.push(Removal::new("network", name, id));
        }
        let mut others = retained.to_vec();
        while let Some(Needed { key, description, taker, origin }) = needed.pop() {
            for service in others.extract_if(.., |it| it.spec.name != taker && self.holds(it, &key))
            {
                let name = &service.spec.name;
                match self.reattach(service, planned.iter().any(|it| it.name() == name)) {
                    Ok(change) => {
                        need_addresses(&change.attached, name, origin, &mut needed);
                        plan.services.push(change);
                    }
                    Err(remedy) => {
                        let cause = format!("{description} is in use by service {name}");
                        origin.error(diagnostics, remedy.prefixed(cause).about(name));
                    }
                }
            }
        }
        let idle = plan.services.iter().map(|it| &it.current);
        for service in idle.filter(|it| self.no_start && is_idle(it, &self.cluster.tasks)) {
            let own = planned.iter_mut().filter(|it| it.name() == service.spec.name);
            own.for_each(|it| it.desired.spec.stopped = true);
        }
        plan.add_unselected(planned, &self.cluster.tasks);
        plan
    }

    /// Whether the service is on the network with the ID `key`, or has that address.
    fn holds(&self, service: &Service, key: &str) -> bool {
        let tasks = self.cluster.tasks.iter().filter(|it| it.service_id == service.id);
        // A replaced task on a lost node never reports its end.
        let tasks = tasks.filter(|it| {
            !it.has_ended() && matches!(it.desired_state, TaskState::Ready | TaskState::Running)
        });
        let mut attachments = tasks.flat_map(|it| &it.networks_attachments);
        let is_key = |address: &String| address.split('/').next() == Some(key);
        service.spec.task_template.networks.iter().any(|it| it.target == key)
            || service.endpoint.virtual_ips.iter().any(|it| is_key(&it.addr))
            || attachments.any(|it| it.network.id == key || it.addresses.iter().any(is_key))
    }

    /// The error continues a sentence that ends with the service's name.
    fn reattach(&self, service: &Service, is_selected: bool) -> Result<Reattachment, Problem> {
        let spec = &service.spec;
        if stack_of(&spec.labels) != Some(&self.stack.name) {
            return Err(
                ", which is outside the project: remove or detach that service first".into()
            );
        } else if !self.may_recreate {
            return Err(Problem::default()
                .separated_by(": ")
                .mention("run", "skep compose up -d")
                .advise(" without --no-recreate"));
        } else if spec.kind().is_one_off() && !is_idle(service, &self.cluster.tasks) {
            return Err(", a one-off task that still runs: wait for its exit, or stop it".into());
        } else if service.is_held() && !is_selected {
            return Err(", which is held since the cluster was recovered: select it too".into());
        }
        let file = || self.stack.services.iter().map(|it| &it.spec);
        let in_file = file().find(|it| it.name == spec.name);
        let fixed = file()
            .flat_map(|it| &it.task_template.networks)
            .filter(|it| !it.ipv4_address.is_empty());
        let mut attached = ServiceSpec { stopped: true, ..spec.clone() };
        let mut reserved = file().map(|it| &it.deployment.reserved_addresses);
        if let Some(list) = reserved.find(|list| !list.is_empty()) {
            attached.deployment.reserved_addresses.clone_from(list);
        }
        let mut detached = attached.clone();
        detached.deployment.detached = true;
        for attachment in &mut attached.task_template.networks {
            let network = self.cluster.networks.iter().find(|it| it.id == attachment.target);
            let Some(name) = network.map(|it| &it.name) else { continue };
            let new = self.recreated.iter().find(|it| it.request.name == *name);
            if new.is_none() && fixed.clone().all(|it| it.target != *name) {
                continue;
            }
            detached.task_template.networks.retain(|it| it.target != attachment.target);
            attachment.target.clone_from(name);
            let address = &mut attachment.ipv4_address;
            if address.is_empty() {
                continue;
            }
            if let Some(in_file) = in_file {
                let wanted = in_file.task_template.networks.iter().find(|it| it.target == *name);
                *address = wanted.map(|it| it.ipv4_address.clone()).unwrap_or_default();
            } else if fixed.clone().any(|it| it.ipv4_address == *address)
                || new.is_some_and(|it| !has_host(&it.request, address))
            {
                return Err(", which needs another ipv4_address: activate its profile, or pass \
                            --remove-orphans if it is not in the file"
                    .into());
            }
        }
        Ok(Reattachment { current: service.clone(), detached, attached })
    }
}

fn need_addresses<'a>(
    spec: &ServiceSpec,
    taker: &'a str,
    origin: &'a Origin,
    needed: &mut Vec<Needed<'a>>,
) {
    for network in spec.task_template.networks.iter().filter(|it| !it.ipv4_address.is_empty()) {
        let key = network.ipv4_address.clone();
        needed.push(Needed { description: format!("the address {key}"), key, taker, origin });
    }
}

impl AddressPlan {
    /// Plans the start of the services that run now, and that the deploy would leave stopped.
    fn add_unselected(&self, planned: &mut Vec<ServicePlan>, tasks: &[ObservedTask]) {
        let selected = planned.len();
        for Reattachment { current, attached, .. } in &self.services {
            if !is_idle(current, tasks) && planned.iter().all(|it| it.name() != attached.name) {
                let mut plan = ServicePlan { current: Some(current.clone()), ..<_>::default() };
                plan.desired.spec = ServiceSpec { stopped: false, ..attached.clone() };
                planned.push(plan);
            }
        }
        for at in selected..planned.len() {
            let starts =
                |name: &str| planned.iter().any(|it| it.name() == name && !it.desired.spec.stopped);
            let mut dependencies = spec::dependencies(&planned[at].desired.spec);
            dependencies.retain(|it| starts(&it.service));
            planned[at].desired.depends_on = dependencies;
        }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.networks.is_empty() && self.services.is_empty()
    }
}
