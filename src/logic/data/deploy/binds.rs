//! Decides which binds each service claims, and brings them to the node of their group.
//!
//! Whether a path is claimed depends on the file, and on whether it is a socket, a device, on all
//! nodes or on a network file system. A path that a service already claims is not examined again. A
//! bind that overlaps a claimed one is claimed too, even if it is read-only.

use std::collections::BTreeSet;

use skep_base::id::NodeId;
use skep_model::data_name::DataName;
use skep_model::engine::deploy::DeployPlan;
use skep_model::engine::volume::{
    BindClaim, KIND_BROKEN_LINK, KIND_DEVICE, KIND_FILE, KIND_SOCKET,
};
use skep_model::host_path::may_hold_data;
use skep_model::label;
use skep_model::problem::Problem;
use skep_model::volume_copy::Mismatch;

use super::Planner;
use super::configuration::Delivery;
use super::find::Found;
use super::place::Placement;
use super::service::{Planned, Source};

impl Planner<'_> {
    /// The host paths that each service claims, sorted.
    pub(super) fn claimed_binds(&self) -> Vec<Vec<DataName>> {
        let select = |service: &Planned<'_>, others: &[DataName]| {
            let claimed =
                service.new.sources().into_iter().filter(|it| self.claims(service, it, others));
            Vec::from_iter(BTreeSet::from_iter(claimed.map(|source| source.name)))
        };
        let direct = Vec::from_iter(self.services.iter().flat_map(|it| select(it, &[])));
        self.services.iter().map(|service| select(service, &direct)).collect()
    }

    fn claims(&self, service: &Planned<'_>, source: &Source<'_>, others: &[DataName]) -> bool {
        let (path, is_relative) = (&source.name, service.is_relative(&source.name));
        let is_listed = service.old.as_ref().is_some_and(|old| old.lists(path))
            || (service.old.is_none()
                && self.catalog.record(path).claim_of(service.new.name()).is_some());
        let is_data = match is_relative {
            true => !path.as_str().ends_with(".sock"),
            false => {
                path.is_bind()
                    && may_hold_data(path.as_str())
                    && source.label(&label::PINNED) != Some(false)
            }
        };
        let is_everywhere = || {
            let statuses = self.statuses_for(service, path);
            statuses.len() > 1 && statuses.iter().all(|it| it.has_content)
        };
        let needs_node = || match source.mount.read_only {
            true => service.kind().is_compose() && (is_listed || !is_everywhere()),
            false => service.new.has_one_copy(),
        };
        is_data
            && !service.context.shared_binds
            && service.new.count().is_some()
            && (is_relative || others.iter().any(|other| path.overlaps(other)) || needs_node())
            && (is_listed || self.is_local_data(service, path))
    }

    /// A network file system counts only if every node for the service has it, or has content there as
    /// its server does. A task on another node would start with an empty directory.
    pub(super) fn is_local_data(&self, service: &Planned<'_>, path: &DataName) -> bool {
        let statuses = self.statuses_for(service, path);
        let is_shared = statuses.iter().any(|it| it.is_network)
            && statuses.iter().all(|it| it.is_network || it.has_content);
        !is_shared && statuses.iter().all(|it| ![KIND_SOCKET, KIND_DEVICE].contains(&&*it.kind))
    }

    /// Whether a node has a regular file at the path, and none has other content there.
    pub(super) fn is_file(&self, service: &Planned<'_>, path: &DataName) -> bool {
        let statuses = self.statuses_for(service, path);
        statuses.iter().any(|it| it.kind == KIND_FILE)
            && statuses.iter().all(|it| it.kind == KIND_FILE || !it.has_content)
    }

    /// Claims the group's new binds on its node, and compares them with the other nodes' paths.
    pub(super) fn bring_binds(&self, placement: &Placement<'_>, plan: &mut DeployPlan) {
        let node =
            placement.nodes.first().copied().filter(|it| self.catalog.store.node(*it).is_some());
        // The binds of a skipped member also decide where the group's volumes are created.
        let is_written = placement.members.iter().any(|it| !it.context.is_skipped);
        for found @ Found { service, name: path, .. } in
            placement.found.iter().filter(|it| it.name.is_bind())
        {
            // The job of `compose run` stands in for its service, whose claim would outlive it.
            let is_job = |it: &Found<'_>| it.name == *path && it.service.kind().is_one_off();
            if service.context.is_skipped
                && service.old.is_none()
                && placement.found.iter().any(is_job)
            {
                continue;
            }
            if is_written {
                let mut claims = self.catalog.record(path).claims.clone();
                let void = claims.extract_if(.., |claim| self.is_void(path, claim));
                plan.claims.extend(void.map(|claim| request(path, &claim.service, None)));
                let new = node.filter(|node| claims.iter().all(|claim| claim.node != *node));
                plan.claims.extend(new.map(|_| request(path, service.new.name(), node)));
            }
            let away = node.filter(|node| *node != self.local && service.is_relative(path));
            let is_initial = away.is_some() && self.is_initial(found);
            away.filter(|_| !self.has_content(path, self.local))
                .inspect(|it| self.report_away(found, *it));
            let away = away.filter(|_| self.has_content(path, self.local));
            let delivery = match away {
                _ if is_initial => Delivery::Copy,
                Some(node) => self.plan_delivery(found, node),
                None => Delivery::Nothing,
            };
            if is_written && delivery == Delivery::Copy {
                plan.copies.push(request(path, service.new.name(), node));
                continue;
            } else if is_written && delivery == Delivery::RecordBaseline {
                plan.delivered.push(request(path, service.new.name(), node));
            }
            // The claims of a held service may be older than its data.
            let old = service.old.as_ref().filter(|old| old.service.hold().is_none());
            // A running container keeps a deleted file of the folder, but its successor would wait.
            let is_lost = service.is_relative(path)
                && !service.context.is_skipped
                && node.is_some_and(|node| self.has_vanished(path, node));
            if is_lost || !found.is_in_use || old.is_none_or(|old| !old.lists(path)) {
                match node.filter(|node| is_written && self.starts_afresh(found, *node)) {
                    Some(node) => plan.claims.push(self.renew_claim(found, node)),
                    None => self.check_new_bind(found, node, away.is_some()),
                }
            }
        }
    }

    /// Whether a task has used the path on this node, and it no longer exists there.
    fn has_vanished(&self, path: &DataName, node: NodeId) -> bool {
        let record = self.catalog.record(path);
        record.copies.contains_key(&node)
            && !record.claims.iter().all(|claim| self.is_void(path, claim))
            && self.status(path, node).is_some_and(|it| !it.exists)
    }

    /// Whether the user has removed the services of a path, and then its only copy. The empty parent
    /// of an absolute path may be the mount point of a disk that fstab does not list.
    fn starts_afresh(&self, Found { service, name: path, .. }: &Found<'_>, node: NodeId) -> bool {
        let (catalog, parent) =
            (self.catalog, path.as_str().rsplit_once('/').map_or("", |it| it.0));
        let is_copy = |other: &NodeId| !catalog.record(path).is_released(*other);
        service.old.is_none()
            && self.has_vanished(path, node)
            && !self.has_lost_copy(path, node)
            && self.status(path, node).is_some_and(|it| it.kind != KIND_BROKEN_LINK)
            && catalog.record(path).claims.iter().all(|it| catalog.service(&it.service).is_none())
            && !catalog.standbys().iter().any(|it| it.can_replace(path))
            && !self.nodes_with_content(path).iter().any(is_copy)
            && (service.is_relative(path)
                || parent.is_empty()
                || self.has_content(&parent.into(), node))
    }

    /// A new claim lets the node create the path. The first service that mounts it gets the warning.
    fn renew_claim(
        &self,
        Found { service, name: path, .. }: &Found<'_>,
        node: NodeId,
    ) -> BindClaim {
        let first = self.services.iter().find(|it| !it.context.is_skipped && it.new.mounts(path));
        let place = (node != self.local).then(|| format!(" on {}", self.catalog.node_name(node)));
        first.unwrap_or(service).warn(
            Problem::new(format!(
                "{path} no longer exists{}, so it starts empty",
                place.unwrap_or_default()
            ))
            .about(path),
        );
        request(path, service.new.name(), Some(node))
    }

    fn check_new_bind(&self, found: &Found<'_>, node: Option<NodeId>, is_compared: bool) {
        let (Found { service, name: path, .. }, catalog) = (found, self.catalog);
        let mut content = self.nodes_with_content(path);
        content.retain(|other| service.admits(*other) && !catalog.record(path).is_released(*other));
        if let Some(node) = node {
            let host = catalog.node_name(node);
            if self.has_vanished(path, node) {
                let has_standby = catalog.standbys().iter().any(|it| it.can_replace(path));
                let mut problem = if !has_standby && self.has_lost_copy(path, node) {
                    explain_lost_copy(path, &host)
                } else {
                    Mismatch::Missing.explain_with(path, &host, has_standby)
                };
                if let Some(other) = content.first().filter(|_| !has_standby) {
                    let other = catalog.node_name(*other);
                    let release = format!("skep volume release --to {other} {}", path.argument());
                    problem =
                        problem.mention(format!(". To use the files on {other}, run"), release);
                }
                service.refuse(problem);
            } else if !is_compared
                && content.iter().any(|other| *other != node)
                && !self.can_deliver(found)
            {
                service.warn(
                    Problem::new(format!(
                        "{path} has content on {}, and the service uses the path on {host}",
                        catalog.node_names(&content)
                    ))
                    .about(path)
                    .mention(
                        "to change that, scale it to zero and run",
                        format!("skep volume release --to NODE {}", path.argument()),
                    ),
                );
            }
        }
        let mut unknown = service.eligible.clone();
        unknown.retain(|other| !found.is_in_use && self.status(path, *other).is_none());
        if !unknown.is_empty() {
            service.warn(
                Problem::new(format!(
                    "cannot ask {} for data in {path}: check below that the service uses the \
                     right node",
                    catalog.node_names(&unknown)
                ))
                .about(path),
            );
        }
        if !found.is_in_use && service.is_relative(path) && !service.admits(self.local) {
            service.warn(
                Problem::new(format!(
                    "the constraints exclude this node, so the service mounts {path} of another \
                     node"
                ))
                .about(path),
            );
        } else if let Some(node) = node.filter(|_| found.nodes.is_empty())
            && [self.local, node].map(|id| self.status(path, id).is_some_and(|it| it.exists))
                == [true, false]
        {
            let host = catalog.node_name(node);
            service.warn(
                Problem::new(format!(
                    "{path} on this node stays empty, because the service has to run on {host}"
                ))
                .about(path),
            );
        }
    }

    /// Drops the service's claims on empty paths that none of its specs mounts. Otherwise each deploy
    /// from a new directory would leave a claim behind.
    pub(super) fn obsolete_claims(&self, service: &Planned<'_>) -> Vec<BindClaim> {
        let previous = service.old.as_ref().and_then(|old| old.service.previous_spec.as_ref());
        let previous = previous.map(|spec| spec.deployment.data.binds.clone()).unwrap_or_default();
        let (name, mut records) = (service.new.name(), self.catalog.records("/"));
        records.retain(|path, record| {
            let is_mounted = service.old.iter().chain([&service.new]).any(|it| it.mounts(path));
            let claim = record.claim_of(name).filter(|_| !is_mounted && !previous.contains(path));
            let status = claim
                .filter(|claim| {
                    !service.context.is_skipped && !self.has_lost_copy(path, claim.node)
                })
                .and_then(|it| self.status(path, it.node));
            status.is_some_and(|it| !it.has_content)
        });
        records.keys().map(|path| request(path, name, None)).collect()
    }
}

/// Omits the advice to create the path, because the node would refuse that directory as outdated.
fn explain_lost_copy(path: &DataName, host: &str) -> Problem {
    Problem::new(format!(
        "bind source {path:?} is no longer on {host}, which may have started from an old disk \
         image"
    ))
    .about(path)
    .mention("import a backup with", format!("skep volume import {}", path.argument()))
    .mention(", or run", format!("skep volume release {}", path.argument()))
    .advise(" to use another copy or an empty one")
}

fn request(path: &DataName, service: &str, node: Option<NodeId>) -> BindClaim {
    let node_id = node.map(|it| it.to_string()).unwrap_or_default();
    BindClaim { path: path.clone(), service: service.to_owned(), node_id }
}
