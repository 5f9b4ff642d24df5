//! `compose up` and `compose down`. The production planner decides, and the user sends its commands
//! one by one, as the CLI does.

use skep_base::id::NodeId;
use skep_logic::command::Command;
use skep_logic::data::Catalog;
use skep_logic::data::deploy::{Planner, Statuses};
use skep_logic::restore;
use skep_model::data_name::DataName;
use skep_model::engine::deploy::{DeployContext, DeployPlan, MountContext};
use skep_model::engine::volume::{DataStamp, DataStatus};
use skep_model::label;
use skep_model::service::{Mount, ServiceSpec};
use skep_model::volume::ClaimCommand;

use super::World;
use super::volumes::{declared_path, mark_compose};
use super::workload::update;
use crate::random::Stream;
use crate::trace::trace;

/// The binds below this directory are relative in their Compose file.
const PROJECT_FOLDER: &str = "/project/";

/// The planner has refused a deploy.
pub(super) struct Refused;

/// Makes a service part of the Compose project `stack`.
pub(super) fn mark_stack(spec: &mut ServiceSpec) {
    mark_compose(spec);
    spec.labels.clone_from(&spec.task.container.labels);
    label::STACK.set(&mut spec.labels, "stack");
}

impl World {
    /// Returns the first command of a deploy, or `None` without a leader. The others follow it
    /// until one is refused.
    pub(super) fn up(&mut self, mut specs: Vec<ServiceSpec>) -> Result<Option<Command>, Refused> {
        specs.iter_mut().for_each(mark_stack);
        let Some(plan) = self.plan_deploy(&specs) else { return Ok(None) };
        trace!(self.now, "the user deploys {plan:?}");
        if plan.services.iter().any(|service| !service.errors.is_empty()) {
            self.count("refused deploys");
            return Err(Refused);
        }
        assert!(plan.copies.is_empty(), "invariant_a_deploy_overwrites_no_data: {plan:?}");
        let warnings = || plan.services.iter().flat_map(|service| &service.warnings);
        for claim in plan.claims {
            let (path, service, node) = (claim.path, claim.service, claim.node_id.parse().ok());
            let announcement = format!("{path} no longer exists");
            if let Some(node) =
                node.filter(|_| warnings().any(|it| it.to_string().starts_with(&announcement)))
            {
                self.start_afresh(&path, node);
            }
            self.script.push_back(Command::ClaimData(ClaimCommand::Bind { path, service, node }));
        }
        for (mut spec, planned) in specs.into_iter().zip(plan.services) {
            spec.deployment.data = planned.data.try_into().unwrap();
            let store = &self.reference.store;
            if let Some(old) = store.services().find(|it| it.spec.name == spec.name) {
                self.script.push_back(update(old, |old| *old = spec));
                continue;
            }
            if store.volumes().any(|(_, record)| record.claim_of(spec.name.as_str()).is_some()) {
                self.count("ups after a down");
            }
            self.script
                .push_back(Command::CreateService { spec: Box::new(spec.validate().unwrap()) });
        }
        Ok(self.script.pop_front())
    }

    /// Removes the services that use this data.
    pub(super) fn down(&mut self, name: &DataName) -> Option<Command> {
        let services = self.services_on(name);
        self.script.extend(services.iter().map(|it| Command::RemoveService { id: it.id }));
        self.script.pop_front()
    }

    /// Plans on any manager, with the state that a linearizable read returns.
    fn plan_deploy(&mut self, specs: &[ServiceSpec]) -> Option<DeployPlan> {
        let managers = (0..self.machines.len()).filter(|at| {
            self.machines[*at].manager().is_some() && self.machines[*at].has_session()
        });
        let local = self.random.pick(Stream::DeployWorkload, &Vec::from_iter(managers))?;
        let store = &self.reference.store;
        let leaders = self.machines.iter().filter(|host| host.serves_sessions());
        let view = leaders
            .filter_map(|host| host.manager())
            .find(|it| it.store().index() == store.index())?
            .view();
        let missing = restore::status(store).into_iter().flat_map(|status| status.missing);
        let unmerged = missing.map(|node| node.id.parse().unwrap()).collect();
        let with_context = |spec: &ServiceSpec| {
            let paths = spec.task.container.mounts.iter().filter_map(Mount::host_path);
            let context = MountContext {
                relative_paths: paths
                    .filter(|path| path.as_str().starts_with(PROJECT_FOLDER))
                    .collect(),
                image_volumes: declared_path(&spec.task).into_iter().cloned().collect(),
                ..<_>::default()
            };
            (spec.clone(), context)
        };
        let (node, inspect) = (store.node(self.machines[local].id)?.id, |name: &DataName, _| {
            self.inspect(local, name)
        });
        Some(Catalog::with_view(&view, |catalog| {
            Planner::new(catalog, node, unmerged, &inspect)
                .deploy(specs.iter().map(with_context).collect(), DeployContext::default())
        }))
    }

    /// The responses of the nodes that a manager can reach.
    fn inspect(&self, manager: usize, name: &DataName) -> Statuses {
        let status = |node: NodeId| {
            let host = self.reach_node(manager, node).ok()?;
            let (reported, _) = self.machines[host].runtime.volumes.report();
            let stamp = name.is_bind().then(|| DataStamp::find(&reported, name));
            let copy = self.copy_on(node, name);
            let has_content = copy.is_some_and(|it| !it.content.is_empty());
            Some((
                node,
                DataStatus { exists: copy.is_some(), has_content, stamp, ..<_>::default() },
            ))
        };
        self.reference.store.nodes().filter_map(|node| status(node.id)).collect()
    }
}
