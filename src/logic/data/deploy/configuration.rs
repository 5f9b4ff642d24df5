//! Keeps the configuration of a service current while it runs away from its project folder.
//!
//! A relative bind to which no service writes data is configuration. The project folder has its
//! original, and the deploy copies the folder's [edits](skep_model::edits) to the service's node.
//! Other binds are copied only once, for a service that cannot run beside the folder.

use skep_base::id::NodeId;
use skep_model::data_name::DataName;
use skep_model::edits::{self, Edits};
use skep_model::engine::volume::DataStatus;
use skep_model::problem::{Problem, argument};
use skep_model::task::{Task, TaskState};

use super::Planner;
use super::find::Found;
use super::service::Planned;
use crate::data::writes_data_to;

/// What a deploy does about a relative bind whose service runs on another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Delivery {
    Nothing,
    /// The node has all edits from the folder, so the folder's content is the new baseline.
    RecordBaseline,
    /// Copies the edits, and restarts the service.
    Copy,
}

impl Planner<'_> {
    fn is_configuration(&self, path: &DataName) -> bool {
        let writes = |service: &Planned<'_>| {
            service
                .binds
                .iter()
                .any(|bind| bind.overlaps(path) && writes_data_to(&service.new.task.spec, bind))
        };
        let is_outside = |name: &str| self.services.iter().all(|it| it.new.name() != name);
        let mut records = self
            .catalog
            .records(path.as_str())
            .into_iter()
            .filter(|(inner, _)| inner.overlaps(path));
        !self.services.iter().any(writes)
            && !records.any(|(_, record)| {
                record.is_written && record.claims.iter().any(|claim| is_outside(&claim.service))
            })
    }

    /// Whether a bind has never been used, and only this node has it, which its service excludes.
    pub(super) fn is_initial(&self, Found { service, name, is_in_use, .. }: &Found<'_>) -> bool {
        let exists = |node: &NodeId| self.status(name, *node).is_none_or(|it| it.exists);
        let mut users =
            self.services.iter().filter(|it| it.binds.iter().any(|bind| bind.overlaps(name)));
        !is_in_use
            && service.is_relative(name)
            && !service.kind().is_standalone()
            && !users.any(|it| it.admits(self.local))
            && self
                .catalog
                .records("/")
                .iter()
                .all(|(other, it)| !name.contains(other) || it.claims.is_empty())
            && self.status(name, self.local).is_some_and(|it| it.exists)
            && !service.eligible.iter().any(exists)
    }

    /// Whether the deploy can copy a new bind to any node: it is initial, or configuration.
    pub(super) fn can_deliver(
        &self,
        found @ Found { service, name, is_in_use, .. }: &Found<'_>,
    ) -> bool {
        if self.is_initial(found) {
            return true;
        }
        let has_version =
            || (self.inspect)(name, true).get(&self.local).is_some_and(|it| it.version.is_some());
        !is_in_use
            && !service.kind().is_standalone()
            && service.is_relative(name)
            && self.has_content(name, self.local)
            && self.is_configuration(name)
            && has_version()
    }

    /// Compares the project's files with those on the service's node, and reports each edit that
    /// the deploy does not deliver.
    pub(super) fn plan_delivery(
        &self,
        found @ Found { service, name: path, .. }: &Found<'_>,
        node: NodeId,
    ) -> Delivery {
        let (statuses, unknown) = ((self.inspect)(path, true), DataStatus::default());
        let [here, there] = [self.local, node].map(|id| statuses.get(&id).unwrap_or(&unknown));
        let is_configuration = self.is_configuration(path);
        let (cause, remedy) = match here.edits(there) {
            Some(edits) if edits == Edits::default() && !is_configuration => {
                return Delivery::Nothing;
            }
            Some(edits) if edits == Edits::default() => {
                return self.plan_without_edits(service, node, here, there);
            }
            _ if !is_configuration => {
                self.report_unused(found, node, here);
                return Delivery::Nothing;
            }
            _ if !statuses.contains_key(&node) => {
                ("that node does not respond", "deploy again later")
            }
            _ if here.version.is_some() && !there.has_content => return Delivery::Copy,
            Some(edits) if !edits.conflicts.is_empty() => {
                self.refuse_conflicts(found, node, &edits, here.baseline.is_some());
                return Delivery::Nothing;
            }
            Some(edits) => {
                self.report_remote_edits(found, node, &edits);
                return match edits.ours.is_empty() {
                    true => self.plan_without_edits(service, node, here, there),
                    false => Delivery::Copy,
                };
            }
            None => ("it is too large to copy in a deploy", "edit it there"),
        };
        service.warn(
            Problem::new(format!(
                "the service uses {path} on {}, and the files on this node have no effect, \
                 because {cause}: {remedy}",
                self.catalog.node_name(node)
            ))
            .about(path),
        );
        Delivery::Nothing
    }

    /// The node has every edit from the folder. The service still has to restart if they arrived after
    /// its start: through `compose run`, a deploy of another service, or an interrupted deploy.
    fn plan_without_edits(
        &self,
        service: &Planned<'_>,
        node: NodeId,
        here: &DataStatus,
        there: &DataStatus,
    ) -> Delivery {
        let (Some(own), Some(other)) = (&here.version, &there.version) else {
            return Delivery::Nothing;
        };
        let is_outdated = |task: &Task| {
            task.status.state == TaskState::Running
                && task.node == Some(node)
                && task.status.timestamp.0 < own.changed.min(other.changed)
        };
        let mut tasks = self.catalog.store.tasks_of_service(service.new.service.id);
        if !service.context.is_skipped && tasks.any(|task| is_outdated(task)) {
            Delivery::Copy
        } else if here.baseline.as_ref().is_some_and(|baseline| baseline.digest == own.digest) {
            Delivery::Nothing
        } else {
            Delivery::RecordBaseline
        }
    }

    fn refuse_conflicts(
        &self,
        Found { service, name: path, .. }: &Found<'_>,
        node: NodeId,
        edits: &Edits,
        has_baseline: bool,
    ) {
        let [own, host] = [self.local, node].map(|id| self.catalog.node_name(id));
        let files = edits::list(path, &edits.conflicts);
        let cause = edits::describe_conflict(&files, &own, &host, has_baseline);
        service.result.borrow_mut().has_unused_files = true;
        service.refuse(edits::conflict(cause, path, &own, &host));
    }

    fn report_remote_edits(
        &self,
        Found { service, name: path, .. }: &Found<'_>,
        node: NodeId,
        edits: &Edits,
    ) {
        if edits.theirs.is_empty() {
            return;
        }
        let [own, host] = [self.local, node].map(|id| self.catalog.node_name(id));
        let target = format!("{} {}", path.argument(), argument(&host));
        service.warn(
            Problem::new(format!(
                "{} changed on {host}, and the service keeps that version",
                edits::list(path, &edits.theirs)
            ))
            .about(path)
            .separated_by(". ")
            .mention("To copy it to this folder, run", format!("skep volume sync {target}"))
            .mention(
                ". To replace it, run",
                format!("skep volume sync --from {} {target}", argument(&own)),
            ),
        );
    }
}
