//! Chooses the node of a group that has no data yet.
//!
//! A directory that the user has prepared decides first. A group with a relative bind goes to the
//! deploying node. Under `compose up`, so does a new one that refers to its host in any way, and the
//! groups with new volumes join the rest of their project. Its new single replicas without data follow
//! last, if they fit.

use std::cmp::Reverse;

use skep_base::id::NodeId;
use skep_model::kind::ServiceKind;
use skep_model::service::HOST_GATEWAY;

use super::Planner;
use super::find::Found;
use super::place::Placement;
use super::service::Planned;

impl Placement<'_> {
    fn is_open(&self) -> bool {
        self.nodes.is_empty() && self.members.iter().all(|it| it.result.borrow().errors.is_empty())
    }

    /// Whether the group belongs on the deploying node. Without a new bind, existing services stay.
    fn refers_to_host(&self) -> bool {
        let refers = |service: &&Planned<'_>| {
            let (task, container) = (&service.new.task.spec, &service.new.task.spec.container);
            let has_path = container.mounts.iter().any(|mount| mount.host_path().is_some());
            task.uses_host_network()
                || container.hosts.iter().any(|line| line.starts_with(HOST_GATEWAY))
                || (has_path && !service.context.shared_binds)
        };
        let is_new = self.members.iter().all(|it| it.old.is_none() && it.runs_on_one_node());
        let has_bind = self.found.iter().any(|it| it.name.is_bind());
        self.found.iter().any(|it| it.service.is_relative(&it.name))
            || self.members[0].kind().is_standalone()
            || (self.members[0].kind().is_compose()
                && (has_bind || (is_new && self.members.iter().any(refers))))
    }

    fn may_follow(&self) -> bool {
        let is_new = |it: &&Planned<'_>| {
            it.old.is_none() && it.new.is_single() && it.kind() == ServiceKind::Compose
        };
        self.is_open() && self.found.is_empty() && self.members.iter().all(is_new)
    }

    /// The node that an earlier deploy has chosen. It may have an image volume that it has yet to report.
    fn earlier_choice(&self) -> Option<NodeId> {
        let choice = |it: &&Planned<'_>| it.old.as_ref()?.spec().deployment.data.preferred_node;
        self.members.iter().find_map(choice)
    }

    fn has_new_volumes(&self) -> bool {
        let is_new = |data: &Found<'_>| data.service.old.iter().all(|old| !old.mounts(&data.name));
        self.members[0].kind().is_compose()
            && !self.found.is_empty()
            && self.found.iter().all(is_new)
    }
}

impl Planner<'_> {
    pub(super) fn choose_nodes(&self, all: &mut [Placement<'_>]) {
        let mut open = Vec::from_iter((0..all.len()).filter(|at| all[*at].is_open()));
        open.sort_by_key(|at| !all[*at].refers_to_host());
        for at in open {
            let node = self.choose_node(&all[at], all);
            (all[at].nodes, all[at].is_chosen) = (Vec::from_iter(node), node.is_some());
        }
        let count = |node| all.iter().filter(|it| it.nodes == [node]).count();
        let home = self.nodes().filter(|it| count(*it) > 0).min_by_key(|it| Reverse(count(*it)));
        let Some(home) = home else { return };
        if self.nodes().count() == 1 {
            return;
        }
        for at in 0..all.len() {
            if all[at].may_follow() && self.fits(&all[at], home, all) {
                (all[at].nodes, all[at].is_chosen, all[at].follows) = (vec![home], true, true);
            }
        }
    }

    fn fits(&self, group: &Placement<'_>, node: NodeId, all: &[Placement<'_>]) -> bool {
        let beside = all.iter().filter(|other| other.nodes == [node]);
        let beside =
            beside.filter(|other| self.check_node(node, &mut [*other].into_iter()).is_ok());
        self.catalog.accepts_tasks(node)
            && self.check_node(node, &mut beside.chain([group])).is_ok()
    }

    /// The node for a group without data, unless the scheduler is free to choose.
    fn choose_node(&self, placement: &Placement<'_>, all: &[Placement<'_>]) -> Option<NodeId> {
        let fits = |group: &Placement<'_>, node| self.fits(group, node, all);
        let count_prepared = |node: NodeId| {
            let paths = placement
                .found
                .iter()
                .filter(|it| it.name.is_bind() && !it.service.is_relative(&it.name));
            paths
                .filter(|path| self.status(&path.name, node).is_some_and(|status| status.exists))
                .count()
        };
        let (is_local, is_prepared) = (
            placement.refers_to_host(),
            self.nodes().any(|it| placement.admits(it) && count_prepared(it) > 0),
        );
        let needs_choice = is_local || is_prepared || placement.has_new_volumes();
        let rank = |node: &NodeId| {
            let with_data = all.iter().filter(|other| !other.found.is_empty());
            let settled = with_data.clone().filter(|other| other.nodes.contains(node)).count();
            let possible = with_data.filter(|other| other.is_open() && fits(other, *node)).count();
            let mut standbys =
                self.catalog.standbys().iter().filter(|it| it.copied.holder == *node);
            let is_holder = standbys
                .any(|standby| placement.found.iter().any(|data| standby.covers(&data.name)));
            Reverse((
                is_holder,
                count_prepared(*node),
                is_local && *node == self.local,
                settled,
                possible,
                placement.earlier_choice() == Some(*node),
            ))
        };
        let best = if needs_choice {
            self.nodes().filter(|node| fits(placement, *node)).min_by_key(rank)
        } else {
            None
        };
        // The project's files must not stay behind when a node becomes suitable later.
        let has_files = placement.found.iter().any(|it| !it.nodes.is_empty());
        best.or_else(|| self.nodes().find(|node| has_files && placement.admits(*node)))
    }
}
