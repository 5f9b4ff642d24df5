//! Reports changes that separate a service from data which it has claimed.

use skep_model::data_name::DataName;
use skep_model::label;
use skep_model::local_data::{parse_volume_name, path_volume_name};
use skep_model::problem::Problem;
use skep_model::volume::is_node_local;

use super::service::{Definition, Planned, Source};
use super::{Planner, pins};
use crate::data::locate::own_claim;
use crate::data::named_mounts;

impl Planner<'_> {
    pub(super) fn check_changes(&self, service: &Planned<'_>) {
        if service.new.spec().mode.is_job()
            && service.new.count().is_some()
            && service.kind().is_compose()
        {
            self.check_job(service);
        }
        let Some(old) = &service.old else { return self.check_former_data(service) };
        for source in old.sources() {
            self.check_directory(service, old, &source);
            let is_first = old.source_at(&source.target).is_some_and(|it| it.name == source.name);
            let Some(claim) = own_claim(self.catalog, &source.name, &old.task) else { continue };
            if is_first && !source.mount.read_only {
                self.check_kept(service, &source);
            }
            let (name, host) = (&source.name, self.catalog.node_name(claim.node));
            let can_spread =
                service.binds.is_empty() && service.eligible.len() > 1 && !service.new.is_single();
            let is_shared = service.new.volumes().contains(name)
                && !service.new.has_one_copy()
                && !service.new.spec().data_guards.stays_with_volumes;
            if old.has_one_copy()
                && can_spread
                && (is_shared || (old.is_single() && source.mount.keeps_image_path()))
            {
                service.warn(
                    Problem::new(format!(
                        "several replicas do not stay with volume {name} on {host}, and start \
                         empty on other nodes: constrain the service to {host}, or use NFS"
                    ))
                    .about(name),
                );
            }
        }
    }

    /// Whether a node would create this source, empty.
    pub(super) fn starts_empty(&self, service: &Planned<'_>, source: &Source<'_>) -> bool {
        if !source.name.is_bind() {
            return self.holders(&source.name).is_empty();
        }
        let statuses = self.statuses_for(service, &source.name);
        !statuses.is_empty() && statuses.iter().all(|it| !it.exists)
    }

    /// Checks that the service still has claimed data at the same path. Data that makes way for
    /// another mount and stays mounted, as in a migration, passes.
    fn check_kept(&self, service: &Planned<'_>, old: &Source<'_>) {
        let (Source { name, target, mount }, data) = (old, old.name.describe());
        let (new, declared) = (service.new.source_at(target), &service.context.image_volumes);
        let is_kept = new.as_ref().is_some_and(|new| match new.name == *name {
            true => new.subpath() == old.subpath(),
            false => !new.mount.keeps_image_path() && service.new.mounts(name),
        });
        let is_new = |path: &&String| service.old.iter().all(|it| it.source_at(path).is_none());
        if let Some(path) = declared.iter().find(is_new)
            && is_kept
            && mount.keeps_image_path()
            && !declared.contains(target)
            && self.may_have_content(name)
        {
            service.refuse(
                Problem::new(format!(
                    "the image now declares {path} instead of {target}, and would start empty there"
                ))
                .mention("to go on using the data, mount", format!("{name}:{path}"))
                .mention(
                    " as an external volume, or run",
                    format!("skep service rm {}", service.new.name()),
                )
                .advise(" first to start empty"),
            );
        }
        if is_kept || !self.may_have_content(name) {
            return;
        }
        let empty = new.filter(|new| {
            let is_data = is_node_local(&new.mount.driver_options)
                && new.label(&label::PINNED) != Some(false);
            new.mount.keeps_image_path() || (is_data && self.starts_empty(service, new))
        });
        let problem = match &empty {
            _ if mount.keeps_image_path() => hidden(name, target),
            None => Problem::new(format!(
                "the service no longer has {data} at {target}; that data is kept"
            )),
            Some(new) if new.mount.keeps_image_path() => Problem::new(format!(
                "the image keeps its data in {target}, which would no longer be {data}"
            ))
            .advise(format!("mount that at {target} again")),
            Some(new) => Problem::new(format!(
                "{target} would start empty, because the new {} replaces {data}",
                new.name.describe()
            ))
            .about(&new.name)
            .advise("correct the name, move the data"),
        };
        let problem = problem.about(name);
        match empty {
            Some(_) => service.refuse(
                problem
                    .mention(", or run", format!("skep service rm {}", service.new.name()))
                    .advise(" first to start empty"),
            ),
            None => service.warn(problem),
        }
    }

    /// Refuses a relative path that replaces a bind whose files are on another node, as when a stack is
    /// deployed from another copy of its files.
    fn check_directory(&self, service: &Planned<'_>, current: &Definition<'_>, old: &Source<'_>) {
        let is_replacement = |new: &Source<'_>| {
            old.name.is_bind() && service.is_relative(&new.name) && !current.mounts(&new.name)
        };
        let Some(Source { name: path, .. }) =
            service.new.source_at(&old.target).filter(is_replacement)
        else {
            return;
        };
        let claimed = own_claim(self.catalog, &old.name, &current.task).map(|claim| claim.node);
        let node = claimed.or(pins::of(current)).unwrap_or(self.local);
        let exists = |path: &DataName, node| self.status(path, node).is_some_and(|it| it.exists);
        if exists(&path, node) || self.can_deliver(&self.find(service, path.clone())) {
            return;
        }
        if node != self.local && (exists(&path, self.local) || !exists(&old.name, node)) {
            let (name, host) = (current.name(), self.catalog.node_name(node));
            service.refuse(
                Problem::new(format!(
                    "the service has its files on {host}, but {path} is on this node"
                ))
                .about(&path)
                .mention(
                    "deploy from the same directory, or copy the files here and run",
                    format!("skep service rm {name}"),
                )
                .advise(" first"),
            );
        }
    }

    /// Warns of the data that a new service does not mount, although a removed one of its name claimed it.
    fn check_former_data(&self, service: &Planned<'_>) {
        let new = &service.new;
        let has_slots = named_mounts(&new.task.spec).any(|mount| mount.is_per_slot());
        for (name, record) in self.catalog.records("") {
            let Some(claim) = record.claim_of(new.name()).filter(|_| !new.mounts(&name)) else {
                continue;
            };
            let problem = match new.source_at(&record.image_path) {
                Some(other) if own_claim(self.catalog, &other.name, &new.task).is_none() => {
                    hidden(&name, &other.target)
                }
                _ if name.is_bind() && record.generation > 0 && !record.is_written => continue,
                _ if !record.image_path.is_empty() || (has_slots && !name.is_bind()) => continue,
                _ => Problem::new(format!(
                    "the service does not get the data that it had in {name} on {} before it was \
                     removed",
                    self.catalog.node_name(claim.node)
                ))
                .about(&name),
            };
            if self.may_have_content(&name) {
                service.warn(problem);
            }
        }
    }

    /// A job of `compose up` does not get the image volumes that it had as a service, nor the unnamed
    /// ones of `stack deploy`, which have a node's ID as their slot.
    fn check_job(&self, service: &Planned<'_>) {
        let (job, sources) = (service.new.name(), service.new.sources());
        for (node, copy) in
            self.nodes().flat_map(|id| self.catalog.reports(id).map(move |it| (id, it)))
        {
            let name = &copy.name;
            let mut unnamed = sources
                .iter()
                .filter(|it| it.name.as_str() == path_volume_name(job, &it.target, 1));
            let of_node =
                unnamed.find(|it| name.as_str() == path_volume_name(job, &it.target, node));
            let of_image = parse_volume_name(name.as_str(), job).map(|(path, _)| path);
            let of_image =
                of_image.filter(|it| *it == copy.image_path && service.new.source_at(it).is_none());
            if let Some(path) = of_node.map(|it| it.target.clone()).or(of_image)
                && self.catalog.copies(name).contains(&node)
                && self.may_have_content(name)
            {
                service.refuse(
                    Problem::new(format!("the job would start with an empty {path}"))
                        .mention("mount", format!("{name}:{path}"))
                        .mention(
                            " as an external volume, or remove the service and run",
                            format!(
                                "skep volume rm --node {} {name}",
                                self.catalog.node_name(node)
                            ),
                        ),
                );
            }
        }
    }
}

fn hidden(volume: &DataName, path: &str) -> Problem {
    Problem::new(format!(
        "the new mount at {path} hides the data in volume {volume}, which is kept"
    ))
    .about(volume)
    .mention("to go on using it, mount", format!("{volume}:{path}"))
    .advise(" as an external volume")
}
