//! Reports a service that seems to be another one under a new name: it would write beside that one,
//! or leave its data behind. The other one is an orphan of the stack, or runs the same image outside it.
//!
//! If the other service is already removed, the deploy only warns. Outside the stack, it only warns
//! if the service has another name and command, as a backup job has. It also only warns of an
//! absolute bind beside separate data, such as a common download directory, and for `skep run`.

use skep_base::id::NodeId;
use skep_model::data_name::DataName;
use skep_model::host_path::may_hold_data;
use skep_model::image::reference::Reference;
use skep_model::label;
use skep_model::local_data::parse_volume_name;
use skep_model::problem::Problem;
use skep_model::protocol::delivery::clean_path;
use skep_model::service::{Mode, ServiceSpec};

use super::service::{Definition, Planned, Source};
use super::{Planner, pins};
use crate::data::locate::own_claim;

impl Planner<'_> {
    pub(super) fn check_writers(&self, service: &Planned<'_>) {
        // A skipped service does not start. It may only stand beside its one-off task.
        if service.context.is_skipped && !self.context.prune {
            return;
        }
        for orphan in &self.orphans {
            let problem =
                self.left_behind(service, orphan).or_else(|| self.second_writer(service, orphan));
            if let Some(problem) = problem {
                service.refuse(problem);
            }
        }
        self.check_removed_services(service);
        let spec = service.new.spec();
        let starts = runs(spec) && service.old.iter().all(|old| !runs(old.spec()));
        for other in self.catalog.store.services().filter(|it| starts && runs(&it.spec)) {
            let mut ours = self.services.iter().flat_map(|it| &it.old).chain(&self.orphans);
            // An upgrade with `run` often keeps the old container, stopped.
            let is_spare = service.kind().is_standalone() && other.spec.stopped;
            if !is_spare
                && has_same_image(spec, &other.spec)
                && ours.all(|it| it.service.id != other.id)
            {
                self.check_outsider(service, &Definition::of(self.catalog, other));
            }
        }
    }

    fn second_writer(&self, service: &Planned<'_>, orphan: &Definition<'_>) -> Option<Problem> {
        let new = &service.new;
        let is_unchanged = service.old.as_ref().is_some_and(|old| {
            old.spec().task.container == new.spec().task.container && old.count() == new.count()
        });
        let mut tasks = self.catalog.store.tasks_of_service(orphan.service.id);
        let is_over = !runs(orphan.spec()) && !tasks.any(|task| task.is_active());
        if self.context.prune
            || is_unchanged
            || is_over
            || [new.count(), orphan.count()].contains(&Some(0))
        {
            return None;
        }
        let taken = written(orphan);
        let shared = written(new)
            .into_iter()
            .find(|own| taken.iter().any(|it| own.name.overlaps(&it.name)))?;
        Some(
            Problem::new(format!(
                "service {} is not in the file, but still writes to {}: deploy with {} to \
                 replace it, or keep it in the file if both may write",
                orphan.name(),
                shared.name.describe(),
                prune_flag(service)
            ))
            .about(orphan.name())
            .about(&shared.name),
        )
    }

    /// Takes a new service for a renamed orphan if it has the same image repository or path. If the
    /// data has a name of its own, both must match, and the service must get new data instead.
    fn left_behind(&self, service: &Planned<'_>, orphan: &Definition<'_>) -> Option<Problem> {
        let is_same = has_same_image(service.new.spec(), orphan.spec());
        let is_replaced = |old: &Source<'_>| match service.new.source_at(&old.target) {
            new if is_named_after(orphan, old) => is_same || new.is_some(),
            // Without --prune, the old service keeps running with this data.
            new => {
                let is_claimed = own_claim(self.catalog, &old.name, &orphan.task).is_some();
                self.context.prune
                    && is_same
                    && is_claimed
                    && new.is_some_and(|new| self.starts_empty(service, &new))
            }
        };
        let Source { name, target, .. } = orphan.sources().into_iter().find(|old| {
            let is_dropped =
                !old.mount.read_only && self.services.iter().all(|it| !it.new.mounts(&old.name));
            service.old.is_none()
                && is_dropped
                && is_replaced(old)
                && self.may_have_content(&old.name)
        })?;
        let (old, kind) =
            (orphan.name(), if name.is_bind() { "" } else { " as an external volume" });
        Some(
            Problem::new(format!(
                "the service seems to replace {old}, but would not get its data in {target}"
            ))
            .about(old)
            .mention("mount", format!("{name}:{target}"))
            .mention(
                format!("{kind} and deploy with {}, or run", prune_flag(service)),
                format!("skep service rm {old}"),
            )
            .advise(" first to start empty"),
        )
    }

    /// Warns if a new service starts empty at a path at which a removed service of its stack has
    /// left an image volume or an anonymous volume.
    fn check_removed_services(&self, service: &Planned<'_>) {
        let stack = label::STACK.get(&service.new.spec().labels);
        let Some(stack) = stack.filter(|_| service.old.is_none()) else { return };
        for (name, record) in self.catalog.records(&format!("{stack}_")) {
            for old in record.claims.iter().map(|claim| claim.service.as_str()) {
                let is_user =
                    |other: &Planned<'_>| other.new.name() == old || other.new.mounts(&name);
                if let Some((path, _)) = parse_volume_name(name.as_str(), old)
                    && self.catalog.service(old).is_none()
                    && !self.services.iter().any(is_user)
                    && service
                        .new
                        .source_at(&path)
                        .is_some_and(|new| self.starts_empty(service, &new))
                    && self.may_have_content(&name)
                {
                    service.warn(
                        Problem::new(format!(
                            "{path} starts empty, while the data of the removed service {old} is \
                             kept"
                        ))
                        .about(old)
                        .mention("if this is its new name, mount", format!("{name}:{path}"))
                        .advise(" as an external volume"),
                    );
                }
            }
        }
    }

    /// The node on which `other` writes to the data, if the service could reach it there.
    fn writing_node(
        &self,
        service: &Planned<'_>,
        other: &Definition<'_>,
        name: &DataName,
    ) -> Option<NodeId> {
        let node = own_claim(self.catalog, name, &other.task).map(|it| it.node).or(pins::of(other));
        let remote = || self.nodes().find(|node| self.catalog.is_remote(*node, name));
        let is_allowed = name.is_bind() && service.context.shared_binds;
        node.filter(|node| service.admits(*node) && !is_allowed).or_else(remote)
    }

    fn check_outsider(&self, service: &Planned<'_>, other: &Definition<'_>) {
        let (old, own, mut taken) = (other.name(), written(&service.new), written(other));

        // A container keeps a directory that is renamed on the host.
        for Source { name: path, target, .. } in taken.iter().filter(|it| it.name.is_bind()) {
            if let Some(Source { name: new, .. }) =
                service.new.source_at(target).filter(|it| it.name.is_bind())
                && let Some(node) = self.writing_node(service, other, path)
                && self.status(path, node).is_some_and(|it| !it.exists && !it.is_on_other_disk)
                && self.has_content(&new, node)
            {
                service.refuse(suggest_removal(
                    Problem::new(format!(
                        "{path} seems to be {new} now, and service {old} still writes to it"
                    ))
                    .about_all([path, &new])
                    .about(old),
                    other,
                ));
            }
        }
        let files = |it: &Source<'_>| DataName::new(clean_path(&format!("/data/{}", it.subpath())));
        let is_private = |name: &DataName| !name.is_bind() || service.is_relative(name);
        let is_shared = |theirs: &mut Source<'_>| {
            own.iter().any(|it| it.name == theirs.name && files(it).overlaps(&files(theirs)))
        };
        let shared = taken.extract_if(.., is_shared);
        let shared =
            shared.filter_map(|it| Some((self.writing_node(service, other, &it.name)?, it.name)));
        let Some((node, name)) = shared.max_by_key(|(_, name)| is_private(name)) else { return };
        // A volume that is named after its service, or only stands for a host path, is no difference.
        taken.retain(|it| {
            it.name.is_bind() || !(is_named_after(other, it) || it.mount.host_path().is_some())
        });
        let cause = Problem::new(format!(
            "service {old} runs the same image and already writes to {}",
            name.describe()
        ))
        .about(old)
        .about(&name);
        let [new, running] = [service.new.spec(), other.spec()].map(|spec| {
            let (stack, container) = (label::STACK.get(&spec.labels), &spec.task.container);
            (
                spec.name.as_str().strip_prefix(stack.unwrap_or_default()),
                [&container.command, &container.args],
            )
        });
        if service.kind().is_standalone()
            || (new.0 != running.0 && new.1 != running.1)
            || !(is_private(&name) || taken.is_empty())
        {
            return service.warn(cause.suffixed(": if that is a database, stop one of them"));
        }
        let allow = match name.is_bind() {
            true => format!(
                "give the service 'x-skep: {{shared_binds: true}}' and the constraint \
                 node.hostname=={}",
                self.catalog.node_name(node)
            ),
            false => "give the volume 'x-skep: {shareable: true}'".to_owned(),
        };
        service
            .refuse(suggest_removal(cause, other).advise(format!(". If both may write, {allow}")));
    }
}

/// Adds the remedy that removes `writer`, with its stack if it has one.
fn suggest_removal(problem: Problem, writer: &Definition<'_>) -> Problem {
    match label::STACK.get(&writer.spec().labels) {
        Some(stack) => problem
            .mention(
                format!("deploy under the name {stack} to keep that stack's volumes, or run"),
                format!("skep stack rm --detach=false {stack}"),
            )
            .advise(" first to start without those that are named after it"),
        None => {
            problem.mention("run", format!("skep service rm {}", writer.name())).advise(" first")
        }
    }
}

/// Whether the service has replicas, or is a job that runs again.
const fn runs(spec: &ServiceSpec) -> bool {
    matches!(spec.mode, Mode::Replicated { replicas: 1.. })
        || (spec.schedule.is_some() && !spec.stopped)
}

fn has_same_image(a: &ServiceSpec, b: &ServiceSpec) -> bool {
    let [a, b] = [a, b]
        .map(|spec| Reference::parse(&spec.task.container.image).ok().map(|image| image.name()));
    a.is_some() && a == b
}

/// The volumes and host paths that a service writes to, unless they are shareable.
fn written<'a>(service: &'a Definition<'_>) -> Vec<Source<'a>> {
    let mut sources = service.sources();
    sources.retain(|it| {
        !it.mount.read_only
            && it.label(&label::SHAREABLE) != Some(true)
            && may_hold_data(it.name.as_str())
    });
    sources
}

fn is_named_after(service: &Definition<'_>, source: &Source<'_>) -> bool {
    !service.spec().mode.is_job()
        && parse_volume_name(source.name.as_str(), service.name())
            .is_some_and(|it| it.0 == source.target)
}

/// The flag with which the service's deploy command removes orphans.
fn prune_flag(service: &Planned<'_>) -> &'static str {
    if service.kind().is_compose() { "--remove-orphans" } else { "--prune" }
}
