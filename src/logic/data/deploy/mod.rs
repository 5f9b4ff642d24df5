//! Plans what a deploy does about local data. A manager runs this, and the CLI prints the result.
//!
//! The scheduler places the tasks. The plan declares each service's binds and group in its spec,
//! claims the binds whose node is known, and refuses changes that endanger data.
//!
//! [`service`] reads the mounts, and [`find`] locates each volume and bind. [`place`] and
//! [`new_groups`] choose each group's node, and [`binds`] and [`configuration`] bring the binds there.
//! [`folder`], [`changes`], [`writers`] and [`mounts`] check the result. [`pins`] handles the
//! stored pins of services. [`single_service`] plans a service outside a deploy.

mod binds;
mod changes;
mod configuration;
mod find;
mod folder;
mod mounts;
mod new_groups;
mod pins;
mod place;
mod service;
mod single_service;
#[cfg(test)]
mod tests;
mod writers;

use std::cell::RefCell;
use std::collections::BTreeMap;

use skep_base::id::NodeId;
use skep_model::data_name::DataName;
use skep_model::engine::deploy::{DeployContext, DeployPlan, MountContext};
use skep_model::engine::volume::DataStatus;
use skep_model::problem::Problem;
use skep_model::service::ServiceSpec;

use self::place::Placement;
use self::service::{Definition, Planned, Source};
use super::Catalog;
use crate::allocator::subnets;

/// What the nodes have at a host path or in a volume. A node that cannot be asked is absent.
pub type Statuses = BTreeMap<NodeId, DataStatus>;

/// Asks the nodes about a name, and with `true` also for the version of its content.
pub type Inspect<'a> = &'a dyn Fn(&DataName, bool) -> Statuses;

#[expect(missing_debug_implementations, reason = "it holds a closure")]
pub struct Planner<'a> {
    catalog: &'a Catalog<'a>,
    /// The node on which the user deploys.
    local: NodeId,
    /// The nodes that have not reconnected since a restore.
    unmerged: Vec<NodeId>,
    inspect: Inspect<'a>,
    /// The nodes are asked once about each name, and only if a decision depends on it.
    statuses: RefCell<BTreeMap<DataName, Statuses>>,
    context: DeployContext,
    services: Vec<Planned<'a>>,
    orphans: Vec<Definition<'a>>,
}

impl<'a> Planner<'a> {
    #[must_use]
    pub fn new(
        catalog: &'a Catalog<'a>,
        local: NodeId,
        unmerged: Vec<NodeId>,
        inspect: Inspect<'a>,
    ) -> Self {
        let (statuses, context, services, orphans) = Default::default();
        Self { catalog, local, unmerged, inspect, statuses, context, services, orphans }
    }

    /// Plans a deploy of these services. The result has one entry for each.
    #[must_use]
    pub fn deploy(
        mut self,
        specs: Vec<(ServiceSpec, MountContext)>,
        context: DeployContext,
    ) -> DeployPlan {
        let orphans = context.orphans.iter().filter_map(|name| self.catalog.service(name));
        self.orphans = orphans.map(|it| Definition::of(self.catalog, it)).collect();
        self.context = context;
        let numbered = (0..).zip(specs);
        self.services = numbered
            .map(|(at, (spec, mounts))| Planned::new(self.catalog, at, spec, mounts))
            .collect();
        let binds = self.claimed_binds();
        self.services.iter_mut().zip(binds).for_each(|(service, binds)| service.set_binds(binds));
        let subnet_conflict = self.subnet_conflict().unwrap_or_default();
        let mut plan = DeployPlan { subnet_conflict, ..DeployPlan::default() };
        for placement in self.place_groups() {
            self.excuse_bystanders(&placement);
            self.check_detached(&placement);
            self.check_first_use(&placement);
            self.bring_binds(&placement, &mut plan);
            self.report_placement(&placement);
        }
        for service in self.services.iter().filter(|it| !it.kind().is_one_off()) {
            self.check_renamed_folder(service);
            self.check_changes(service);
            self.check_mounts(service);
            self.check_writers(service);
            self.keep_global_pin(service);
            plan.claims.extend(self.obsolete_claims(service));
            let written = service.new.written_data(self.catalog, &|it| self.is_file(service, it));
            service.result.borrow_mut().written_data = Some(written);
        }
        // A claim replaces a stale one of the same service, which must not be dropped afterwards.
        plan.claims.sort_by_key(|claim| !claim.node_id.is_empty());
        plan.services = self.services.into_iter().map(|it| it.result.into_inner()).collect();
        plan
    }

    /// A skipped service refuses the deploy only if its group has no node, or if the deploy would
    /// create one of its volumes or binds. That may be a misspelt one, which then hides its data.
    fn excuse_bystanders(&self, placement: &Placement<'_>) {
        let written = || self.services.iter().filter(|it| !it.context.is_skipped);
        for service in placement.members.iter().filter(|it| it.context.is_skipped) {
            let is_created = |source: &Source<'_>| {
                let may_hide = service.old.iter().all(|it| it.source_at(&source.target).is_some());
                may_hide
                    && written()
                        .any(|it| it.new.mounts(&source.name) && self.starts_empty(it, source))
            };
            service.is_bystander.set(!service.new.sources().iter().any(is_created));
            if placement.members.iter().all(|it| it.context.is_skipped) {
                service.result.borrow_mut().errors.clear();
            }
        }
    }

    /// What a deploy would find about an update or a rollback of one service, as warnings.
    #[must_use]
    pub fn update(mut self, spec: &ServiceSpec) -> Vec<Problem> {
        let mut service = Planned::new(self.catalog, 0, spec.clone(), MountContext::default());
        let mut binds = spec.deployment.data.binds.clone();
        binds.retain(|path| service.new.mounts(path));
        service.set_binds(binds);
        self.services.push(service);
        self.place_groups().iter().for_each(|placement| self.check_first_use(placement));
        self.check_changes(&self.services[0]);
        self.check_writers(&self.services[0]);
        let (name, result) = (&spec.name, self.services[0].result.take());
        let warning = |found: &Problem| {
            found
                .clone()
                .prefixed(format!("service {name}: "))
                .about(name)
                .next_remedy(". ")
                .mention("", format!("skep service rollback {name}"))
                .advise(" undoes the change")
        };
        result.errors.iter().chain(&result.warnings).map(warning).collect()
    }

    /// A route in the requested subnet, or an address that its node cannot release.
    fn subnet_conflict(&self) -> Option<String> {
        let (catalog, subnet) = (self.catalog, self.context.subnet.parse().ok()?);
        subnets::route_holder(catalog.store, subnet).or_else(|| {
            let tasks = catalog.store.tasks();
            let holders = tasks
                .filter(|task| task.addresses.iter().any(|lease| subnet.contains(lease.address)));
            let node = holders.filter_map(|it| it.node).find(|it| catalog.is_down(*it))?;
            let name = catalog.node_name(node);
            Some(format!("addresses that node {name} keeps until it is back or removed"))
        })
    }

    /// `None` if the node could not be asked.
    fn status(&self, name: &DataName, node: NodeId) -> Option<DataStatus> {
        let mut all = self.statuses.borrow_mut();
        all.entry(name.clone()).or_insert_with(|| (self.inspect)(name, false)).get(&node).cloned()
    }

    /// The responses of the nodes that the service's constraints admit.
    fn statuses_for(&self, service: &Planned<'_>, name: &DataName) -> Vec<DataStatus> {
        service.eligible.iter().filter_map(|node| self.status(name, *node)).collect()
    }

    /// All nodes, the deploying one first.
    fn nodes(&self) -> impl Iterator<Item = NodeId> {
        let others = self.catalog.store.nodes().map(|it| it.id).filter(|it| *it != self.local);
        [self.local].into_iter().chain(others)
    }

    fn has_content(&self, name: &DataName, node: NodeId) -> bool {
        self.status(name, node).is_some_and(|it| it.has_content)
    }

    fn nodes_with_content(&self, path: &DataName) -> Vec<NodeId> {
        self.nodes().filter(|node| self.has_content(path, *node)).collect()
    }

    /// The nodes that have a claim on a name, or report it.
    fn holders(&self, name: &DataName) -> Vec<NodeId> {
        let reported = self.nodes().filter(|node| self.catalog.reported(*node, name).is_some());
        self.catalog.record(name).claims.iter().map(|it| it.node).chain(reported).collect()
    }

    /// Whether the data has a copy that is not known to be empty.
    fn may_have_content(&self, name: &DataName) -> bool {
        self.holders(name).iter().any(|id| self.status(name, *id).is_none_or(|it| it.has_content))
    }
}
