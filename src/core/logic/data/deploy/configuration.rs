//! Keeps the configuration of a service current while it runs away from its project folder.
//!
//! A relative bind to which no service writes data is configuration. The project folder has its
//! original, and the deploy copies a newer version to the service's node. Other binds are copied
//! only once, for a service that cannot run beside the folder.

use super::Planner;
use super::find::Found;
use super::service::Planned;
use crate::base::id::NodeId;
use crate::logic::data::writes_data_to;
use crate::model::local_data::{contains, overlaps};
use crate::model::task::{Task, TaskState};
use crate::model::volume::argument;
use crate::model::volume_copy::BIND_LEVEL;

impl Planner<'_> {
    fn is_configuration(&self, path: &str) -> bool {
        let writes = |service: &Planned<'_>| {
            service
                .binds
                .iter()
                .any(|bind| overlaps(bind, path) && writes_data_to(&service.new.task.spec, bind))
        };
        let is_outside = |name: &str| self.services.iter().all(|it| it.new.name() != name);
        let mut records =
            self.catalog.records(path).into_iter().filter(|(inner, _)| overlaps(inner, path));
        !self.services.iter().any(writes)
            && !records.any(|(_, record)| {
                record.is_written && record.claims.iter().any(|claim| is_outside(&claim.service))
            })
    }

    /// Whether a bind has never been used, and only this node has it, which its service excludes.
    pub(super) fn is_initial(&self, Found { service, name, is_in_use, .. }: &Found<'_>) -> bool {
        let exists = |node: &NodeId| self.status(name, *node).is_none_or(|it| it.exists);
        let mut users =
            self.services.iter().filter(|it| it.binds.iter().any(|bind| overlaps(bind, name)));
        !is_in_use
            && service.is_relative(name)
            && !service.kind().is_standalone()
            && !users.any(|it| it.admits(self.local))
            && self
                .catalog
                .records("/")
                .iter()
                .all(|(other, it)| !contains(name, other) || it.claims.is_empty())
            && self.catalog.has_level(BIND_LEVEL, &service.eligible)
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
            && self.catalog.has_level(BIND_LEVEL, &service.eligible)
            && has_version()
    }

    /// Compares the project's files with those on the service's node, and warns if edits have no effect.
    pub(super) fn needs_copy(
        &self,
        found @ Found { service, name: path, .. }: &Found<'_>,
        node: NodeId,
    ) -> bool {
        let (statuses, host) = ((self.inspect)(path, true), self.catalog.node_name(node));
        let [here, there] = [self.local, node].map(|id| statuses.get(&id)?.version.as_ref());
        let is_empty = statuses.get(&node).is_some_and(|it| !it.has_content);
        let touch;
        let (cause, remedy) = match (here, there) {
            (Some(here), Some(there)) if here.digest == there.digest => {
                // `compose run`, or a deploy of another service, has copied it without a restart.
                let mut tasks = self.catalog.store.tasks_of_service(service.new.service.id);
                let is_older =
                    |task: &Task| task.status.timestamp.0 < here.changed.min(there.changed);
                return self.is_configuration(path)
                    && !service.context.is_skipped
                    && tasks.any(|it| {
                        it.status.state == TaskState::Running
                            && it.node == Some(node)
                            && is_older(it)
                    });
            }
            _ if !self.is_configuration(path) => {
                self.report_unused(found, node, here);
                return false;
            }
            _ if !statuses.contains_key(&node) => {
                ("that node does not respond", "deploy again later")
            }
            _ if !self.catalog.has_level(BIND_LEVEL, &[node]) => {
                ("the cluster is not upgraded", "edit it there")
            }
            (Some(_), _) if is_empty => return true,
            (Some(here), Some(there)) => {
                let Some(part) = here.newer_part_of(there) else { return true };
                let newer = argument(format!("{path}/{part}").trim_end_matches('/'));
                touch = format!(
                    "copy {newer} from there, or to replace it, 'touch' it here and deploy again"
                );
                ("that copy was changed later", touch.as_str())
            }
            _ => ("it is too large to copy in a deploy", "edit it there"),
        };
        service.warn(&format!(
            "the service uses {path} on {host}, and the files on this node have no effect, because {cause}: {remedy}"
        ));
        false
    }
}
