//! Describes the changes of a plan as Compose's JSON events, which are about containers.

use skep_model::engine::service::ServiceSpec;

use super::Plan;
use super::payloads::PayloadPlan;
use super::services::ServicePlan;
use crate::deploy::removal::Removal;
use crate::deploy::spec::containers;
use crate::json_progress::{Action, Event, Resource};
use crate::live_view::Mark;

/// What a deploy does with one container.
pub(crate) struct ContainerChange {
    resource: Resource,
    /// Empty if the container stays as it is.
    actions: &'static [Action],
    /// The container's program keeps running after the deploy.
    is_lasting: bool,
}

impl ContainerChange {
    /// The events before the write of its service.
    pub(crate) fn before_write(&self) -> Vec<Event> {
        Vec::from_iter(self.actions.first().map(|action| self.resource.begin(*action)))
    }

    /// The events after that write.
    pub(crate) fn after_write(&self) -> Vec<Event> {
        match self.actions {
            [done, next] => vec![self.resource.end(*done), self.resource.begin(*next)],
            _ => Vec::new(),
        }
    }

    /// The events once its service has reached the deploy's goal.
    pub(crate) fn on_success(&self) -> Vec<Event> {
        Vec::from_iter(match self.actions.last() {
            Some(action) => Some(self.resource.end(*action)),
            None => self.is_lasting.then(|| self.resource.state(Mark::Done, "Running")),
        })
    }

    /// The event with which `--wait` ends.
    pub(crate) fn on_healthy(&self) -> Vec<Event> {
        let runs = self.is_lasting && self.actions != [Action::Remove];
        Vec::from_iter(runs.then(|| self.resource.state(Mark::Done, "Healthy")))
    }

    pub(crate) fn on_failure(&self, cause: &str) -> Vec<Event> {
        vec![self.resource.state(Mark::Failed, cause)]
    }
}

impl ServicePlan {
    pub(crate) fn container_changes(&self) -> Vec<ContainerChange> {
        let spec = &self.desired.spec;
        let (new, old) = (containers(spec), self.current.as_ref().map(|it| containers(&it.spec)));
        let old = old.unwrap_or_default();
        let is_lasting = !spec.stopped && spec.mode.replicated_job.is_none();
        let kept_actions = self.actions_for_kept_containers();
        let change = |resource: &Resource| {
            let actions: &[Action] = match (old.contains(resource), new.contains(resource)) {
                (true, true) => kept_actions,
                (true, false) => &[Action::Remove],
                (false, _) if spec.stopped => &[Action::Create],
                (false, _) => &[Action::Create, Action::Start],
            };
            ContainerChange { resource: resource.clone(), actions, is_lasting }
        };
        let removed = old.iter().filter(|resource| !new.contains(resource));
        removed.chain(&new).map(change).collect()
    }

    fn actions_for_kept_containers(&self) -> &'static [Action] {
        let spec = &self.desired.spec;
        let Some(current) = self.current.as_ref().filter(|_| self.needs_write()) else {
            return &[];
        };
        let is_scaled = containers(&current.spec) != containers(spec)
            && ServiceSpec { mode: spec.mode.clone(), ..current.spec.clone() } == *spec;
        if is_scaled {
            &[]
        } else if self.changes_definition() && spec.stopped {
            &[Action::Recreate]
        } else if self.changes_definition() {
            &[Action::Recreate, Action::Start]
        } else if self.retry || current.spec.stopped {
            &[Action::Start]
        } else {
            &[Action::Restart]
        }
    }

    /// The events that a dry run prints in place of those of the rollout.
    pub(crate) fn events(&self) -> Vec<Event> {
        let events = |it: &ContainerChange| [it.before_write(), it.after_write(), it.on_success()];
        self.container_changes().iter().flat_map(events).flatten().collect()
    }
}

impl Plan {
    /// The events of a dry run.
    pub(crate) fn events(&self) -> Vec<Event> {
        let remove = |removal: &Removal| removal.events();
        let mut events = Vec::from_iter(self.owners.iter().flat_map(ServicePlan::events));
        events.extend(self.prune.iter().flat_map(remove));
        let stopped = self.addresses.services.iter().flat_map(|it| containers(&it.current.spec));
        events.extend(stopped.flat_map(|container| container.change(Action::Stop)));
        events.extend(self.addresses.networks.iter().flat_map(remove));
        for network in &self.networks {
            events.extend(Resource::new("network", &network.name).change(Action::Create));
        }
        for PayloadPlan { kind, create, relabel, .. } in [&self.secrets, &self.configs] {
            let created = create.iter().map(|spec| (spec, Action::Create));
            let relabelled = relabel.iter().map(|payload| (&payload.spec, Action::Recreate));
            for (spec, action) in created.chain(relabelled) {
                events.extend(Resource::new(kind, &spec.name).change(action));
            }
        }
        events.extend(self.services.iter().flat_map(ServicePlan::events));
        events.extend(self.obsolete.iter().flat_map(remove));
        events
    }
}
