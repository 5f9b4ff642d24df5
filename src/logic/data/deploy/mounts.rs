//! Reports mounts that will not have the data that the user expects, and missing devices.

use skep_model::data_name::DataName;
use skep_model::host_path::{is_file_name, may_hold_data};
use skep_model::problem::Problem;

use super::Planner;
use super::service::{Planned, Source};
use crate::scheduler::has_devices;

impl Planner<'_> {
    pub(super) fn check_mounts(&self, service: &Planned<'_>) {
        if service.eligible.is_empty() {
            // `platform` adds a constraint that is not in the user's file.
            let constraints = service.new.service.spec.task.placement.constraints.join(", ");
            let text = format!(
                "no node satisfies the constraints ({constraints}), so the service will wait"
            );
            return service.warn(text.into());
        }
        self.check_devices(service);
        service.new.volumes().iter().for_each(|name| self.check_volume(service, name));
        for source @ Source { name, target, mount } in &service.new.sources() {
            if name.is_bind() {
                self.check_bind(service, source);
            } else if let Some(path) =
                service.context.image_volumes.iter().find(|it| is_inside(it, target))
                && !mount.keeps_image_path()
            {
                service.warn(
                    Problem::new(format!(
                        "the image declares {path} as a volume, so that data is kept in a volume \
                         of its own and not in {name}: to have it in {name}, mount that at \
                         exactly {path}"
                    ))
                    .about(name),
                );
            }
        }
    }

    fn check_devices(&self, service: &Planned<'_>) {
        let (store, task) = (self.catalog.store, &service.new.service.spec.task);
        let mut nodes = service.eligible.iter().filter_map(|id| store.node(*id));
        if nodes.any(|node| has_devices(node, task)) {
            return;
        }
        let paths = Vec::from_iter(task.container.devices.iter().map(|it| &*it.path_on_host));
        let devices = match paths[..] {
            [path] => format!("the device {path}"),
            _ => format!("all of the devices {}", paths.join(", ")),
        };
        let is_constrained = service.eligible.len() < store.nodes().count();
        let nodes = if is_constrained { "node that satisfies the constraints" } else { "node" };
        service.warn(format!("no {nodes} has {devices}, so the service will wait").into());
    }

    /// A node creates an empty volume if it lacks one.
    fn check_volume(&self, service: &Planned<'_>, name: &DataName) {
        let (holders, may_spread) = (self.holders(name), !service.runs_on_one_node());
        let lacking =
            Vec::from_iter(service.eligible.iter().copied().filter(|it| !holders.contains(it)));
        if let Some(holder) =
            holders.first().filter(|_| self.context.external_volumes.contains(name))
        {
            let (host, nodes) =
                (self.catalog.node_name(*holder), self.catalog.node_names(&lacking));
            if lacking == service.eligible {
                let problem = Problem::new(format!(
                    "volume {name} is on {host}, but the service must run on {nodes}"
                ))
                .about(name);
                let relocation = self.catalog.relocation(name, *holder, None);
                service.refuse(relocation.mention(problem, "change the constraints, or first "));
            } else if may_spread && !lacking.is_empty() {
                service.warn(
                    Problem::new(format!("tasks on {nodes} will get an empty volume {name}"))
                        .about(name),
                );
            }
        }
        let mut others =
            self.services.iter().map(|it| &it.new).filter(|it| it.name() != service.new.name());
        if may_spread
            && service.eligible.len() > 1
            && service.new.count().is_some()
            && let Some(other) = others.find(|other| other.volumes().contains(name))
        {
            service.warn(
                Problem::new(format!(
                    "each node has its own volume {name}, so replicas on different nodes do not \
                     share it with {}: constrain both to one node, or use NFS",
                    other.name()
                ))
                .about(name)
                .about(other.name()),
            );
        }
    }

    fn check_bind(&self, service: &Planned<'_>, source: &Source<'_>) {
        let Source { name: path, mount, .. } = source;
        let is_new = service.old.iter().all(|old| !old.mounts(path));
        let is_delivered = || service.is_relative(path) && self.has_content(path, self.local);
        if is_new
            && mount.create_source
            && is_file_name(path.as_str())
            && self.starts_empty(service, source)
            && !is_delivered()
        {
            service.warn(
                Problem::new(format!(
                    "{path} does not exist and will be created as a directory: if it is a file, \
                     create it first"
                ))
                .about(path),
            );
        }
        let is_left_behind = service.eligible.len() == self.nodes().count().max(2)
            && service.new.count().is_some()
            && !service.binds.contains(path)
            && !(service.context.shared_binds || service.is_relative(path))
            && mount.driver_options.is_empty()
            && may_hold_data(path.as_str())
            && self.is_local_data(service, path);
        if is_left_behind && !mount.read_only {
            service.warn(
                Problem::new(format!(
                    "the service writes to {path} on whichever node runs it, and leaves that data \
                     behind when it moves: use a named volume, or add a constraint under \
                     deploy.placement"
                ))
                .about(path),
            );
        } else if is_left_behind && mount.create_source {
            service.warn(
                Problem::new(format!(
                    "the service reads {path} on whichever node runs it, and gets an empty \
                     directory where that is missing: use a config or a relative path, or add a \
                     constraint"
                ))
                .about(path),
            );
        }
    }
}

/// Whether a path in the container is `directory`, or is below it.
fn is_inside(path: &str, directory: &str) -> bool {
    path.strip_prefix(directory).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}
