//! Finds the nodes that have one volume or bind source of a service, and refuses to guess.

use skep_base::id::NodeId;
use skep_model::data_name::DataName;
use skep_model::engine::volume::DataStamp;
use skep_model::problem::Problem;
use skep_model::standby::explain_detached;
use skep_model::task::TaskState;
use skep_model::volume::Claim;
use skep_model::volume_copy::Stamp;

use super::place::Placement;
use super::service::{Definition, Planned};
use super::{Planner, pins};
use crate::data::group::{all_slots, is_finished_run};
use crate::data::locate::{followed_claim, keep_newest};
use crate::data::{has_started, local_data, sample_task};

pub(super) struct Found<'a> {
    pub service: &'a Planned<'a>,
    pub name: DataName,
    /// The preferred node is first. Empty if there is no such data yet.
    pub nodes: Vec<NodeId>,
    /// A claim or a running service names the node. Otherwise the nodes have said what they have.
    pub is_in_use: bool,
}

impl Planner<'_> {
    pub(super) fn find<'a>(&self, service: &'a Planned<'a>, name: DataName) -> Found<'a> {
        let claimed = self.claimed_node(service, &name);
        let used = claimed.or_else(|| name.is_bind().then(|| self.node_of_user(service, &name))?);
        let nodes = used.map_or_else(|| self.unclaimed_copies(service, &name), |node| vec![node]);
        Found { service, name, nodes, is_in_use: used.is_some() }
    }

    /// The claim that the scheduler would follow, or else one that the constraints exclude, or that
    /// covers a parent directory.
    fn claimed_node(&self, service: &Planned<'_>, name: &DataName) -> Option<NodeId> {
        let followed = followed_claim(self.catalog, name, &service.new.task);
        if let Some(claim) = followed.filter(|claim| !self.is_void(name, claim)) {
            return Some(claim.node);
        }
        let records = self.catalog.records(if name.is_bind() { "/" } else { name.as_str() });
        records.iter().filter(|(outer, _)| outer.contains(name)).find_map(|(outer, record)| {
            let applies = |claim: &&Claim| {
                let is_related =
                    outer == name || self.services.iter().any(|it| it.binds.contains(outer));
                is_related
                    && !self.is_void(outer, claim)
                    && !self.is_foreign(service, name, claim.node)
            };
            record.claims.iter().find(applies).map(|claim| claim.node)
        })
    }

    /// Whether a claim protects nothing: its task has not created the volume, or its service has
    /// left a path that is empty. A path that was in use must be empty on all nodes. The output of a
    /// finished `compose run` may also be gone. The claim on a path that its node has lost stays.
    pub(super) fn is_void(&self, name: &DataName, claim: &Claim) -> bool {
        let catalog = self.catalog;
        if !name.is_bind() {
            let is_absent = catalog.store.node(claim.node).is_some_and(|it| it.lacks_volume(name));
            return catalog.is_remote(claim.node, name)
                || (claim.provisional.is_some() && is_absent);
        }
        let is_unused = !catalog.record(name).copies.contains_key(&claim.node);
        let has_standby = || catalog.standbys().iter().any(|it| it.covers(name));
        let is_empty = || self.nodes_with_content(name).is_empty();
        let service = catalog.service(&claim.service);
        let is_finished = service.is_some_and(|it| is_finished_run(catalog, it));
        (is_finished || service.is_none_or(|it| !Definition::of(catalog, it).lists(name)))
            && !self.has_lost_copy(name, claim.node)
            && self.status(name, claim.node).is_some_and(|it| {
                let is_left = is_finished || (it.exists && is_empty());
                !it.has_content && (is_unused || (is_left && !has_standby()))
            })
    }

    /// Whether a node lacks the stamp of a claimed bind source, as after a boot from an old disk
    /// image. A stamp stays when the user empties or deletes the path, so only an accident loses it.
    pub(super) fn has_lost_copy(&self, path: &DataName, node: NodeId) -> bool {
        let record = self.catalog.record(path);
        let Some(claimed) = record.copies.get(&node).filter(|copy| copy.stamp.id != 0) else {
            return false;
        };
        // A node responds before its first report after a boot has reached the store.
        let found = match self.status(path, node).and_then(|status| status.stamp) {
            Some(DataStamp { id, generation }) => Some(Stamp { id, generation }),
            None => self.catalog.reported(node, path).map(|copy| copy.stamp),
        };
        let removed = self.catalog.store.node(node).map(|node| &node.description.removed_copies);
        claimed.check(found, removed.map(Vec::as_slice).unwrap_or_default()).is_err()
    }

    /// The node on which a service of the stack uses a path without a claim.
    fn node_of_user(&self, service: &Planned<'_>, path: &DataName) -> Option<NodeId> {
        // `stack deploy` runs readers and replicas also on nodes that lack the files.
        let may_have_files = |node: &NodeId| {
            !service.kind().is_compose()
                || self.status(path, *node).is_none_or(|it| it.has_content)
                || self.nodes_with_content(path).is_empty()
        };
        let node_of = |user: &Definition<'_>| {
            let tasks = self.catalog.store.tasks_of_service(user.service.id);
            let tasks =
                tasks.filter(|it| has_started(it) && it.status.state != TaskState::Rejected);
            let last = tasks.max_by_key(|it| (it.is_active(), !it.slot, it.meta.version));
            let node =
                last.and_then(|it| it.node).filter(|it| self.catalog.store.node(*it).is_some());
            let is_current =
                |node: &NodeId| user.mounts(path) && !self.catalog.record(path).is_released(*node);
            pins::of(user).or(node).filter(is_current).filter(may_have_files)
        };
        let others = self.services.iter().flat_map(|it| &it.old).chain(&self.orphans);
        let others = others.filter_map(node_of).filter(|it| !self.is_foreign(service, path, *it));
        service
            .old
            .as_ref()
            .and_then(node_of)
            .or_else(|| others.min_by_key(|it| !service.admits(*it)))
    }

    /// The nodes with content at a path. A node that does not respond counts if it has reported that
    /// tasks used the path there: a restore may have lost the claim.
    fn copies_of_bind(&self, path: &DataName) -> Vec<NodeId> {
        let catalog = self.catalog;
        let is_reported =
            |id| catalog.reported(id, path).is_some() && !catalog.record(path).is_released(id);
        let has_copy =
            |id: &NodeId| self.status(path, *id).map_or(is_reported(*id), |it| it.has_content);
        self.nodes().filter(has_copy).collect()
    }

    fn unclaimed_copies(&self, service: &Planned<'_>, name: &DataName) -> Vec<NodeId> {
        let mut nodes =
            if name.is_bind() { self.copies_of_bind(name) } else { self.catalog.copies(name) };
        nodes.retain(|id| {
            !self.catalog.is_remote(*id, name) && !self.is_foreign(service, name, *id)
        });
        if nodes.iter().any(|node| !self.catalog.record(name).is_released(*node)) {
            nodes.retain(|node| !self.catalog.record(name).is_released(*node));
        }
        // The user expects the output of `compose run -v ./dump:…` on this node.
        let is_run = |it: &Planned<'_>| {
            it.kind().is_one_off() || (it.kind().is_standalone() && nodes.is_empty())
        };
        let is_output = is_run(service) && service.is_relative(name) && service.admits(self.local);
        if is_output && self.services.iter().all(|it| is_run(it) || !it.new.mounts(name)) {
            return vec![self.local];
        }
        // A service that only `compose run` starts follows its other data, not its earlier output.
        let mut users = self.services.iter().filter(|it| it.new.mounts(name));
        let is_for_runs = users.clone().any(|it| it.kind().is_one_off())
            && users
                .all(|it| it.kind().is_one_off() || (it.context.is_skipped && it.old.is_none()));
        let has_other_data = || {
            service.data().iter().any(|it| it != name && self.claimed_node(service, it).is_some())
        };
        if is_for_runs
            && has_other_data()
            && service.is_relative(name)
            && !nodes.contains(&self.local)
        {
            return Vec::new();
        }
        // An empty directory on an admitted node is the user's choice to start without the data.
        let may_have_path =
            |id: NodeId| name.is_bind() && self.status(name, id).is_none_or(|it| it.exists);
        if service.eligible.iter().any(|id| nodes.contains(id) || may_have_path(*id)) {
            nodes.retain(|node| service.admits(*node));
        }
        keep_newest(self.catalog, name, &mut nodes);
        nodes
    }

    /// Whether the data on a node that the constraints exclude is that of another service, as when
    /// each of several services has `/srv/data` on a node of its own.
    fn is_foreign(&self, service: &Planned<'_>, name: &DataName, node: NodeId) -> bool {
        let is_other = |Claim { service: other, node: claimed, .. }: &Claim| {
            let is_ours = other == service.new.name() || self.context.orphans.contains(other);
            *claimed == node && !is_ours && self.catalog.service(other).is_some()
        };
        !service.admits(node)
            && (self.catalog.record(name).claims.iter().any(is_other)
                || self.services.iter().any(|other| other.admits(node) && other.new.mounts(name)))
    }

    /// Refuses new data if only a standby copy from an earlier swarm has its content.
    pub(super) fn check_detached(&self, placement: &Placement<'_>) {
        for Found { service, name, nodes, .. } in placement.found.iter().filter(|it| !it.is_in_use)
        {
            for node in self.nodes() {
                let detached = self.status(name, node).map(|it| it.detached).unwrap_or_default();
                let host = self.catalog.node_name(node);
                let has_original =
                    nodes.iter().any(|it| *it != node && self.has_content(name, *it));
                match detached.iter().find(|it| it.overlaps(name)) {
                    Some(copy) if !has_original => service.refuse(explain_detached(copy, &host)),
                    None if nodes.is_empty() && !detached.is_empty() => service.warn(
                        Problem::new(format!(
                            "{} starts empty, and {host} has standby copies of {} from an earlier \
                             swarm: to use those, deploy with the project's earlier name and \
                             folder",
                            name.describe(),
                            DataName::join(&detached, ", ")
                        ))
                        .about(name)
                        .about_all(&detached),
                    ),
                    Some(_) | None => {}
                }
            }
        }
    }

    /// Refuses unclaimed data that has several copies, or may be on a node that is away since a restore.
    pub(super) fn check_first_use(&self, placement: &Placement<'_>) {
        for Found { service, name, nodes, .. } in placement.found.iter().filter(|it| !it.is_in_use)
        {
            // Generations do not order copies from another cluster, imported ones, or those of replicas.
            let chooses = match service.old.as_ref().filter(|old| old.mounts(name)) {
                Some(old) => {
                    !old.has_one_copy()
                        && service.kind().is_compose()
                        && !service.context.is_skipped
                }
                None => {
                    service.new.sources().iter().any(|it| it.name == *name && !it.mount.read_only)
                }
            };
            let nodes = Vec::from_iter(nodes.iter().copied().filter(|it| placement.admits(*it)));
            let has_choice = nodes.len() > 1 && !name.is_bind();
            if chooses && has_choice && self.may_have_content(name) {
                service.refuse(
                    Problem::new(format!(
                        "volume {name:?} has copies on {}, and skep does not know which is current",
                        self.catalog.node_names(&nodes)
                    ))
                    .about(name)
                    .mention(
                        "choose one with",
                        format!("skep volume release --to NODE {}", name.argument()),
                    )
                    .advise(", which lists them first"),
                );
            }
        }
        let Some(absent) = self.unmerged.iter().find(|it| placement.admits(**it)) else { return };
        for service in &placement.members {
            let new = &service.new.service;
            let slots = all_slots(self.catalog, new).into_iter();
            let of_slots = slots.flat_map(|slot| local_data(&new.spec, &sample_task(new, slot)));
            let mut names = service.data().into_iter().chain(of_slots.map(|it| it.name));
            if let Some(name) = names.find(|it| self.find(service, it.clone()).nodes.is_empty()) {
                service.refuse(
                    Problem::new(format!(
                        "{} would start empty, but may be on {}, which has not reconnected since \
                         the cluster was recovered",
                        name.describe(),
                        self.catalog.node_name(*absent)
                    ))
                    .about(&name)
                    .mention(
                        "start that node, exclude it with a constraint, or run",
                        format!("skep node rm {absent}"),
                    )
                    .advise(" if it is gone or was replaced"),
                );
            }
        }
    }
}
