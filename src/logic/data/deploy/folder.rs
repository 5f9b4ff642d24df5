//! Reports what the user has done in a project's folder if it would have no effect: files that the
//! service does not use, and a rename that has left data behind.

use skep_base::id::NodeId;
use skep_model::compose_labels::project_and_service;
use skep_model::data_name::DataName;
use skep_model::engine::volume::DataStatus;
use skep_model::kind::ServiceKind;
use skep_model::problem::{Problem, argument};
use skep_model::project_record::Folder;

use super::Planner;
use super::find::Found;
use super::service::Planned;

impl Planner<'_> {
    /// Reports this node's files at a path whose data is on `node`. An unpacked backup refuses the
    /// deploy. What skep itself has left in place gets a warning.
    pub(super) fn report_unused(&self, found: &Found<'_>, node: NodeId, here: &DataStatus) {
        let (Found { service, name: path, .. }, catalog) = (found, self.catalog);
        let (host, arg) = (catalog.node_name(node), path.argument());
        let cause = Problem::new(format!(
            "the service uses {path} on {host}, and the files on this node have no effect"
        ))
        .about(path);
        let is_shared = |id| self.status(path, id).is_some_and(|it| it.is_network);
        let is_left = catalog.reported(self.local, path).is_some()
            || catalog.standbys().iter().any(|it| it.excludes(path))
            || [self.local, node].into_iter().any(is_shared);
        if !service.admits(self.local) {
            let created = service.old.as_ref().map(|old| old.service.meta.created.0);
            let is_edited = match (&here.version, &here.baseline) {
                (Some(version), Some(baseline)) => version.digest != baseline.digest,
                // An older release has made the first copy. The time only decides about a warning.
                (Some(version), None) => Some(version.changed) > created,
                (None, _) => true,
            };
            if is_edited {
                service.warn(cause.suffixed(", because services can write to it").mention(
                    "make all its mounts read-only if it is configuration, or else replace the \
                     data with",
                    format!("skep volume import --replace {arg}"),
                ));
            }
        } else if is_left || !found.is_in_use || !service.kind().is_compose() {
            service.warn(cause.suffixed(
                ", because services can write to it: make all its mounts read-only if it is \
                 configuration, or else use the files there",
            ));
        } else {
            service.result.borrow_mut().has_unused_files = true;
            service.refuse(
                cause
                    .separated_by(". ")
                    .mention(
                        format!("To keep the data from {host} and set these files aside, run"),
                        "skep compose move",
                    )
                    .mention(". To use these files instead, run", "skep compose down")
                    .mention(
                        ",",
                        format!("skep volume release --to {} {arg}", catalog.node_name(self.local)),
                    )
                    .mention(" and", "skep compose move"),
            );
        }
    }

    /// Says that a directory's files are elsewhere. The user may have deleted it to start afresh, or
    /// expect the output of a job in it.
    pub(super) fn report_away(
        &self,
        Found { service, name, is_in_use, .. }: &Found<'_>,
        node: NodeId,
    ) {
        let (catalog, host) = (self.catalog, self.catalog.node_name(node));
        let is_new = service.old.is_none() && service.kind() == ServiceKind::Compose;
        let claims = &catalog.record(name).claims;
        let mut users = claims.iter().filter_map(|claim| catalog.service(&claim.service));
        if is_new && *is_in_use && self.has_content(name, node) {
            let cause =
                Problem::new(format!("{name} is not in this folder, but keeps its data on {host}"))
                    .about(name);
            service.warn(if service.admits(self.local) {
                cause.mention("", "skep compose move").advise(" brings it here")
            } else {
                cause.run("to start empty, delete it there after", "skep compose down")
            });
        } else if service.kind().is_one_off() && users.all(|it| it.spec.kind().is_one_off()) {
            service.warn(
                Problem::new(format!(
                    "the job runs on {host}, so its files in {name} are there and not in this \
                     folder"
                ))
                .about(name)
                .mention("print its output instead, or first run", "skep compose move"),
            );
        }
    }

    /// Compares the service with those of the same key in folders that have vanished from this node.
    pub(super) fn check_renamed_folder(&self, service: &Planned<'_>) {
        let names = project_and_service(&service.new.spec().labels);
        let (true, Some((_, key))) = (service.kind().is_compose(), names) else { return };
        for (project, record) in self.catalog.projects() {
            let old = format!("{project}_{key}");
            let last = record.folders.iter().rfind(|it| it.node == Some(self.local));
            if let Some(folder) = last.filter(|_| self.catalog.labels_of(&old).is_some()) {
                let mut claimed = self.catalog.records("");
                claimed.retain(|name, it| it.claim_of(&old).is_some() && !service.new.mounts(name));
                if !claimed.is_empty()
                    && self
                        .status(&DataName::new(&folder.path), self.local)
                        .is_some_and(|it| !it.exists)
                {
                    claimed
                        .keys()
                        .for_each(|name| self.check_left_behind(service, project, folder, name));
                }
            }
        }
    }

    fn check_left_behind(
        &self,
        service: &Planned<'_>,
        project: &str,
        folder: &Folder,
        name: &DataName,
    ) {
        let (catalog, folder, own) = (self.catalog, &folder.path, service.new.spec());
        let rest = name.as_str().strip_prefix(if name.is_bind() { folder } else { project });
        let Some(rest) = rest.filter(|it| it.starts_with(if name.is_bind() { '/' } else { '_' }))
        else {
            return;
        };
        let stack = project_and_service(&own.labels).map_or("", |it| it.0);
        let Some(new) = service.new.sources().into_iter().find(|it| {
            let is_same = match name.is_bind() {
                true => service.is_relative(&it.name) && it.name.as_str().ends_with(rest),
                false => it.name.as_str().strip_prefix(stack) == Some(rest),
            };
            is_same && catalog.record(&it.name).claims.is_empty()
        }) else {
            return;
        };
        let is_lost = self.starts_empty(service, &new) && self.may_have_content(name);
        let mut holders = catalog.record(name).claims.iter().map(|it| it.node).collect::<Vec<_>>();
        holders.dedup();
        if is_lost && name.is_bind() {
            let [old, renamed] =
                [folder, new.name.as_str().strip_suffix(rest).unwrap_or_default()].map(argument);
            let compose = format!("skep compose -p {}", argument(project));
            service.refuse(
                Problem::new(format!(
                    "{} would start empty, because its data has stayed on {} as {name}",
                    new.name,
                    catalog.node_names(&holders)
                ))
                .about(&new.name)
                .about(name)
                .separated_by(". ")
                .mention("To fetch it, run", format!("mv {renamed} {old}"))
                .mention(",", format!("{compose} down"))
                .mention(",", format!("{compose} move"))
                .mention(" and", format!("mv {old} {renamed}"))
                .mention(". To start empty, run", format!("mkdir {}", new.name.argument())),
            );
        } else if is_lost {
            service.warn(
                Problem::new(format!(
                    "volume {} starts empty, while {name} has the data of the vanished folder \
                     {folder}",
                    new.name
                ))
                .about(&new.name)
                .about(name)
                .mention("if you have renamed that, run", "skep compose down")
                .advise(format!(", and add 'name: {project}' to the file")),
            );
        } else if name.is_bind() && !new.mount.read_only && self.has_content(&new.name, self.local)
        {
            let is_unused = |name: &DataName| self.services.iter().all(|it| !it.new.mounts(name));
            let standbys = catalog.standbys();
            let left =
                standbys.iter().find(|it| it.covers(name) && it.copied.data.iter().all(is_unused));
            // One name selects the whole standby.
            let Some(first) = left.and_then(|it| it.copied.data.first()) else { return };
            service.warn(
                Problem::new(format!("the standby of {folder} does not follow the renamed folder"))
                    .mention("run", "skep compose standby add")
                    .mention(", and then", format!("skep volume standby rm {}", first.argument())),
            );
        }
    }
}
