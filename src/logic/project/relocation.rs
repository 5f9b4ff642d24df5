//! Checks the move of a whole project before any of it begins. The leader checks each group again.

use skep_base::id::NodeId;
use skep_model::problem::Problem;
use skep_model::service::{Mode, Service};
use skep_model::standby::{Freshness, Goal};
use skep_model::task::Task;

use super::{Part, Project};
use crate::data::standby::plan::Plan;
use crate::data::{Member, sample_task};
use crate::orchestrator::check_move;
use crate::scheduler::meets_constraints;

impl<'a> Project<'a> {
    /// The single replicas without data that may run on `to`. One that joins the namespaces of another
    /// service follows that by itself.
    pub(super) fn followers(&self, to: NodeId) -> Vec<Member<'a>> {
        let follows = |service: &&&Service| {
            let mut members = self.parts.iter().flat_map(|it| it.group.services());
            service.spec.mode == Mode::Replicated { replicas: 1 }
                && service.spec.task.sharing().joined().next().is_none()
                && members.all(|it| it.id != service.id)
                && self
                    .catalog
                    .store
                    .node(to)
                    .is_some_and(|it| meets_constraints(it, &service.spec.task))
        };
        let member = |service: &&'a Service| Member { service, task: sample_task(service, 1) };
        self.services.iter().filter(follows).map(member).collect()
    }

    pub(super) fn move_problems(&self, to: NodeId) -> Vec<Problem> {
        let mut parts = Vec::from_iter(&self.parts);
        parts.retain(|it| it.node != to && self.obstacle(it, Some(to)).is_none());
        let mut problems = Vec::from_iter(parts.iter().filter_map(|it| {
            let name = &it.own[0];
            let refusal =
                || Some(self.check_part(it, to).err()?.prefixed(format!("{name}: ")).about(name));
            self.problem(it).or_else(refusal)
        }));
        if problems.is_empty() {
            let followers = self.followers(to);
            let members =
                Vec::from_iter(parts.iter().flat_map(|it| &it.group.members).chain(&followers));
            let is_replaced = |task: &Task| {
                members.iter().any(|it| (it.service.id, it.task.slot) == (task.service, task.slot))
            };
            problems.extend(self.catalog.can_host(to, &members, &is_replaced).err());
        }
        problems
    }

    fn check_part(
        &self,
        part @ Part { node, group, own }: &Part<'_>,
        to: NodeId,
    ) -> Result<(), Problem> {
        let catalog = self.catalog;
        // The command is being repeated.
        if catalog.move_of(&own[0]).is_some_and(|it| it.to == to) {
            return Ok(());
        }
        let Some(standby) = self.standbys_of(part).into_iter().find(|it| it.node == to) else {
            return check_move(catalog, group, *node, Some(to)).map(drop);
        };
        if standby.copied.freshness == Freshness::Incomplete {
            return Err(Problem::new("the first copy to its standby is not complete")
                .run("see", format!("{} standby ls", self.command())));
        }
        group.check_updates(catalog)?;
        let plan = Plan::of(catalog, standby);
        plan.source_problem(Goal::Switchover).or(plan.promotion_problem).map_or(Ok(()), Err)
    }
}
