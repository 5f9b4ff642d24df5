//! Finds the nodes that have one volume or bind source of a service.

use super::Input;
use super::labels::is_listed;
use super::pins;
use super::sources::{is_relative, local_volumes, mounts_path};
use crate::cli::commands::stack::cluster::Cluster;
use crate::cli::commands::stack::services::ServicePlan;
use crate::model::compose_labels::is_compose;
use crate::model::engine::service::Service;
use crate::model::engine::task::Task;
use crate::model::engine::volume::ClusterVolume;

/// Where one volume or bind source of a service is.
pub(super) struct Location<'a> {
    pub service: &'a ServicePlan,
    pub name: String,
    /// The preferred node is first. Empty if the scheduler is free to choose.
    pub nodes: Vec<&'a str>,
    pub basis: Basis,
}

/// How a location is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Basis {
    /// The service has a claim, which stays.
    OwnClaim,
    /// A service runs there with this data, or is pinned there.
    Service,
    /// Another service has a claim, or a removed one had.
    OtherClaim,
    /// The nodes have reported what they have.
    Content,
}

/// The node of the claim that a service has on a path which it already declares.
pub(super) fn kept_claim<'a>(
    service: &ServicePlan,
    path: &str,
    cluster: &'a Cluster,
) -> Option<&'a str> {
    own_claim(service, path, cluster).filter(|_| is_listed(service, path))
}

pub(super) fn own_claim<'a>(
    service: &ServicePlan,
    name: &str,
    cluster: &'a Cluster,
) -> Option<&'a str> {
    let is_own = |copy: &&ClusterVolume| copy.claimed_by.iter().any(|it| it == service.name());
    cluster.copies(name).find(is_own).map(|copy| copy.node_id.as_str())
}

/// Locates the data of one service.
pub(super) struct Locator<'a> {
    pub service: &'a ServicePlan,
    pub all: &'a [ServicePlan],
    pub input: Input<'a>,
}

impl<'a> Locator<'a> {
    pub(super) fn volume(&self, name: &str) -> Location<'a> {
        let cluster = self.input.cluster;
        if let Some(node) = own_claim(self.service, name, cluster)
            && cluster.copies(name).all(|copy| !copy.remote)
        {
            return self.location(name, vec![node], Basis::OwnClaim);
        }
        let mut copies: Vec<_> = cluster.copies(name).collect();
        copies.retain(|it| {
            let is_unwritten = it.claimed && it.claimed_by.is_empty();
            !(it.remote || it.released || is_unwritten || self.is_foreign(name, &it.node_id))
        });
        let rank = |it: &ClusterVolume| {
            (
                it.claimed,
                self.service.admits(&it.node_id),
                if it.claimed { 0 } else { it.generation },
            )
        };
        let best = copies.iter().map(|it| rank(it)).max();
        copies.retain(|it| Some(rank(it)) == best);
        let basis =
            if copies.iter().any(|it| it.claimed) { Basis::OtherClaim } else { Basis::Content };
        self.location(name, copies.iter().map(|it| it.node_id.as_str()).collect(), basis)
    }

    pub(super) fn bind(&self, path: &str) -> Location<'a> {
        let (service, cluster) = (self.service, self.input.cluster);
        if let Some(node) = kept_claim(service, path, cluster) {
            return self.location(path, vec![node], Basis::OwnClaim);
        }
        // `stack deploy` runs readers and replicas also on nodes that lack the files.
        let may_have_files = |node: &&str| {
            !is_compose(&service.desired.spec.labels)
                || cluster.status(path, node).is_none_or(|it| it.has_content)
                || cluster.nodes_with_content(path).is_empty()
        };
        let current = service.current.as_ref().filter(|it| mounts_path(&it.spec, path));
        if let Some(node) = current.and_then(|it| node_of(it, cluster)).filter(may_have_files) {
            return self.location(path, vec![node], Basis::Service);
        }
        // A renamed service, or a new member of a group.
        let in_file = self.all.iter().filter_map(|it| it.current.as_ref());
        let users = in_file.chain(self.input.orphans);
        let users =
            users.filter(|it| mounts_path(&it.spec, path)).filter_map(|it| node_of(it, cluster));
        let is_used = |copy: &&ClusterVolume| copy.services.iter().any(|it| it != service.name());
        let claimed =
            cluster.copies(path).filter(is_used).map(|it| (&*it.node_id, Basis::OtherClaim));
        let used = claimed.chain(users.filter(may_have_files).map(|node| (node, Basis::Service)));
        let used = used.filter(|(node, _)| !self.is_foreign(path, node));
        match used.min_by_key(|(node, _)| !service.admits(node)) {
            Some((node, basis)) => self.location(path, vec![node], basis),
            None => self.unused_bind(path),
        }
    }

    /// Locates a path that no existing service uses.
    fn unused_bind(&self, path: &str) -> Location<'a> {
        let (service, cluster) = (self.service, self.input.cluster);
        let local = cluster.local_node.as_str();
        let is_here = is_relative(service, path) && service.admits(local);
        let mut content = cluster.nodes_with_content(path);
        // The service has moved, and the files of its new path were copied with it.
        let moved = files_node(service, cluster).filter(|node| is_here && content.contains(node));
        if let Some(node) = moved {
            return self.location(path, vec![node], Basis::Content);
        }
        // The claim of a removed service marks the copy that was last in use.
        let mut stale: Vec<_> = cluster.copies(path).map(|copy| copy.node_id.as_str()).collect();
        stale.retain(|node| cluster.status(path, node).is_none_or(|it| it.has_content));
        stale.sort_by_key(|node| Some(*node) != own_claim(service, path, cluster));
        if let Some(node) = stale.iter().find(|node| service.admits(node)) {
            return self.location(path, vec![node], Basis::OtherClaim);
        }
        let rejoined = cluster.copies(path).filter_map(|copy| Some(&*cluster.successor(copy)?.id));
        let mut preferred = rejoined.chain(is_here.then_some(local));
        if let Some(node) = preferred.find(|node| service.admits(node) && content.contains(node)) {
            return self.location(path, vec![node], Basis::Content);
        }
        let mut nodes: Vec<_> = content.extract_if(.., |node| service.admits(node)).collect();
        // An empty directory on an admitted node is the user's choice to start without the data.
        let lacks_path = |node: &String| cluster.status(path, node).is_some_and(|it| !it.exists);
        if service.eligible_nodes.iter().all(lacks_path) {
            nodes.extend(stale.into_iter().chain(content).find(|it| !self.is_foreign(path, it)));
        }
        nodes.extend((nodes.is_empty() && is_here).then_some(local));
        self.location(path, nodes, Basis::Content)
    }

    /// Whether the data on a node that the constraints exclude is that of another service, as when
    /// each of several services has `/srv/data` on a node of its own.
    fn is_foreign(&self, name: &str, node: &str) -> bool {
        let is_other = |other: &str| {
            other != self.service.name()
                && self.input.orphans.iter().all(|it| it.spec.name != other)
        };
        let mut copies =
            self.input.cluster.copies(name).filter(|it| it.claimed && it.node_id == node);
        let uses_it = |other: &ServicePlan| {
            let spec = &other.desired.spec;
            other.admits(node) && (mounts_path(spec, name) || local_volumes(spec).contains(name))
        };
        !self.service.admits(node)
            && (copies.any(|copy| copy.services.iter().any(|it| is_other(it)))
                || self.all.iter().any(uses_it))
    }

    fn location(&self, name: &str, nodes: Vec<&'a str>, basis: Basis) -> Location<'a> {
        Location { service: self.service, name: name.to_owned(), nodes, basis }
    }
}

/// The node on which an existing service has the files of its binds.
pub(super) fn files_node<'a>(service: &'a ServicePlan, cluster: &'a Cluster) -> Option<&'a str> {
    let mut paths = cluster.binds.iter();
    let claimed = paths.find_map(|bind| kept_claim(service, &bind.name, cluster));
    claimed.or_else(|| pins::previous(service.current.as_ref()?))
}

/// The node to which a service is pinned, or else the one on which it runs or last ran.
fn node_of<'a>(service: &'a Service, cluster: &'a Cluster) -> Option<&'a str> {
    let has_run = |task: &&Task| {
        let has_started =
            matches!(&*task.status.state, "running" | "complete" | "shutdown" | "failed");
        task.service_id == service.id && has_started && cluster.node(&task.node_id).is_some()
    };
    let rank = |task: &&'a Task| {
        let is_current = task.status.state == "running" && task.desired_state == "running";
        (is_current, std::cmp::Reverse(task.slot), task.version.index)
    };
    let last = || cluster.tasks.iter().filter(has_run).max_by_key(rank);
    pins::previous(service).or_else(|| Some(&last()?.node_id))
}
