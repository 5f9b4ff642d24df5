//! The old and new definitions of a service in a deploy, and what they mount.

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use skep_base::id::{NodeId, ServiceId};
use skep_model::data_name::DataName;
use skep_model::engine::deploy::{MountContext, ServiceDataPlan};
use skep_model::host_path::{is_configuration_file, may_hold_data};
use skep_model::kind::ServiceKind;
use skep_model::label::Label;
use skep_model::problem::Problem;
use skep_model::protocol::delivery::clean_path;
use skep_model::service::{Mode, Mount, MountKind, Service, ServiceSpec};
use skep_model::task::Task;

use crate::data::group::{Member, all_slots};
use crate::data::{Catalog, NamedMount, image_volumes, named_mounts, sample_task};
use crate::scheduler::meets_constraints;

/// Named volumes are local to a service in this mode, unless their options say otherwise.
const SINGLE: Mode = Mode::Replicated { replicas: 1 };

pub(super) struct Definition<'a> {
    pub service: Cow<'a, Service>,
    /// The next task of its first slot, with the volumes of its image.
    pub task: Task,
}

/// A volume or host path that the first replica mounts.
pub(super) struct Source<'a> {
    pub name: DataName,
    pub target: String,
    pub mount: &'a Mount,
}

impl<'a> Definition<'a> {
    pub(super) fn of(catalog: &Catalog<'_>, service: &'a Service) -> Self {
        Self::new(catalog, Cow::Borrowed(service))
    }

    fn new(catalog: &Catalog<'_>, service: Cow<'a, Service>) -> Self {
        let slot = all_slots(catalog, &service).first().copied().unwrap_or(1);
        let task = match service.spec.mode {
            Mode::Replicated { .. } => image_volumes::next_task(catalog, &service, slot),
            _ => sample_task(&service, slot),
        };
        Self { service, task }
    }

    pub(super) fn spec(&self) -> &ServiceSpec {
        &self.service.spec
    }

    pub(super) fn name(&self) -> &str {
        self.spec().name.as_str()
    }

    /// The number of tasks, unless the service is global.
    pub(super) fn count(&self) -> Option<u64> {
        match self.spec().mode {
            Mode::Replicated { replicas: total } | Mode::ReplicatedJob { total, .. } => Some(total),
            Mode::Global | Mode::GlobalJob => None,
        }
    }

    pub(super) fn is_single(&self) -> bool {
        self.count().is_some_and(|count| count <= 1)
    }

    /// Whether all tasks use one copy of each volume. Under `compose up`, replicas do.
    pub(super) fn has_one_copy(&self) -> bool {
        self.is_single() || (self.count().is_some() && self.spec().kind().is_compose())
    }

    /// A volume with `o=bind` appears under its path first, and then under its name.
    pub(super) fn sources(&self) -> Vec<Source<'_>> {
        let mounts = self.task.spec.container.mounts.iter();
        let paths = mounts.filter_map(|mount| Some((bind_path(mount)?, mount)));
        let volumes = named_mounts(&self.task.spec).filter(NamedMount::has_fixed_name);
        let all = paths.chain(volumes.map(|it| (it.name_for(&self.task), it.mount)));
        all.map(|(name, mount)| Source { name, target: clean_path(&mount.target), mount }).collect()
    }

    pub(super) fn source_at(&self, target: &str) -> Option<Source<'_>> {
        self.sources().into_iter().find(|source| source.target == target)
    }

    pub(super) fn mounts(&self, name: &DataName) -> bool {
        self.sources().iter().any(|source| source.name == *name)
    }

    /// Whether the spec claims this host path.
    pub(super) fn lists(&self, path: &DataName) -> bool {
        self.spec().deployment.data.binds.contains(path)
    }

    /// The volumes and host paths in which its tasks can change data, wherever those are stored.
    /// A directory can have the name of a configuration file, such as `wiki.js`.
    pub(super) fn written_data(
        &self,
        catalog: &Catalog<'_>,
        is_file: &dyn Fn(&DataName) -> bool,
    ) -> Vec<DataName> {
        let mut names = BTreeSet::new();
        for slot in all_slots(catalog, &self.service) {
            let task = image_volumes::next_task(catalog, &self.service, slot);
            let volumes = named_mounts(&task.spec).filter(NamedMount::is_writable);
            names.extend(volumes.map(|it| it.name_for(&task)));
        }
        let mounts = self.task.spec.container.mounts.iter();
        let binds = mounts.filter(|it| !it.read_only && it.driver_options.is_empty());
        let paths = binds.filter_map(Mount::host_path).filter(|it| may_hold_data(it.as_str()));
        names
            .into_iter()
            .chain(paths.filter(|it| !(is_configuration_file(it.as_str()) && is_file(it))))
            .collect()
    }

    /// The volumes on a node's disk that all replicas mount.
    pub(super) fn volumes(&self) -> BTreeSet<DataName> {
        self.common_volumes(&|mount| mount.pins(SINGLE))
    }

    fn common_volumes(&self, selects: &dyn Fn(&NamedMount<'_>) -> bool) -> BTreeSet<DataName> {
        let is_common = |it: &NamedMount<'_>| {
            self.is_single() || !(it.is_per_slot() || it.mount.keeps_image_path())
        };
        let mounts = named_mounts(&self.task.spec).filter(|it| is_common(it) && selects(it));
        mounts.map(|mount| mount.name_for(&self.task)).collect()
    }
}

impl Source<'_> {
    pub(super) fn subpath(&self) -> &str {
        if let MountKind::Volume { subpath, .. } = &self.mount.kind { subpath } else { "" }
    }

    pub(super) fn label(&self, label: &Label<bool>) -> Option<bool> {
        let MountKind::Volume { labels, .. } = &self.mount.kind else { return None };
        label.get(labels)
    }
}

/// The source of a bind, or the device of a volume with `o=bind`, unless it is a template.
fn bind_path(mount: &Mount) -> Option<DataName> {
    let mut options = mount.driver_options.get("o").into_iter().flat_map(|it| it.split(','));
    let is_bind =
        mount.driver_options.is_empty() || options.any(|it| matches!(it, "bind" | "rbind"));
    mount.host_path().filter(|path| is_bind && !path.as_str().contains("{{"))
}

/// A service of the file.
pub(super) struct Planned<'a> {
    pub new: Definition<'a>,
    pub old: Option<Definition<'a>>,
    pub context: MountContext,
    /// The nodes that satisfy its constraints.
    pub eligible: Vec<NodeId>,
    /// The host paths that it claims, sorted.
    pub binds: Vec<DataName>,
    pub result: RefCell<ServiceDataPlan>,
    /// The deploy changes neither the service nor its data, so no problem of it refuses the deploy.
    pub is_bystander: Cell<bool>,
}

impl<'a> Planned<'a> {
    /// A new service gets an ID from its `position` in the file.
    pub(super) fn new(
        catalog: &Catalog<'a>,
        position: u128,
        spec: ServiceSpec,
        context: MountContext,
    ) -> Self {
        let current = catalog.service(spec.name.as_str());
        let nodes = catalog.store.nodes().filter(|node| meets_constraints(node, &spec.task));
        let eligible = nodes.map(|node| node.id).collect();
        let id = current.map_or(ServiceId::new(u128::MAX - position), |it| it.id);
        let (meta, previous_spec, spec_version, update_status, job, vips) = Default::default();
        let ports = spec.endpoint.ports.clone();
        let service = Service {
            id,
            meta,
            spec,
            previous_spec,
            spec_version,
            ports,
            update_status,
            job,
            vips,
        };
        let mut new = Definition::new(catalog, Cow::Owned(service));
        for path in &context.image_volumes {
            let mount = new.task.image_mount(path);
            new.task.spec.container.mounts.extend(mount);
        }
        let old = current.map(|service| Definition::of(catalog, service));
        let (binds, result, is_bystander) = Default::default();
        Self { new, old, context, eligible, binds, result, is_bystander }
    }

    /// Also records them in the new definition, so that the rules see them.
    pub(super) fn set_binds(&mut self, binds: Vec<DataName>) {
        self.binds.clone_from(&binds);
        let group = self.shared_names();
        let data = &mut self.new.service.to_mut().spec.deployment.data;
        (data.binds, data.group) = (binds, group);
    }

    /// Other services have a copy of each volume on every node that runs one of their tasks.
    pub(super) fn runs_on_one_node(&self) -> bool {
        let new = &self.new;
        new.is_single()
            || !self.binds.is_empty()
            || (new.has_one_copy() && !new.volumes().is_empty())
    }

    /// The volumes and binds that decide its node.
    pub(super) fn data(&self) -> Vec<DataName> {
        let volumes = self.new.volumes().into_iter().filter(|_| self.runs_on_one_node());
        volumes.chain(self.binds.clone()).collect()
    }

    /// What its spec names, and other services can share only on its node.
    pub(super) fn shared_names(&self) -> Vec<DataName> {
        let volumes = self.new.common_volumes(&|it| {
            (it.pins(SINGLE) || it.is_shared_tmpfs(SINGLE)) && !it.mount.keeps_image_path()
        });
        let (spec, volumes) =
            (self.new.spec(), volumes.into_iter().filter(|_| self.runs_on_one_node()));
        volumes
            .chain(self.binds.clone())
            .chain(spec.task.sharing().group_names(&spec.name).map(DataName::new))
            .collect()
    }

    pub(super) fn member(&self) -> Member<'_> {
        Member { service: &self.new.service, task: self.new.task.clone() }
    }

    pub(super) fn admits(&self, node: NodeId) -> bool {
        self.eligible.contains(&node)
    }

    /// Whether the file names this host path relative to the project or the home directory.
    pub(super) fn is_relative(&self, path: &DataName) -> bool {
        self.context.relative_paths.iter().any(|it| clean_path(it.as_str()) == path.as_str())
    }

    pub(super) fn kind(&self) -> ServiceKind {
        self.new.spec().kind()
    }

    /// Refuses the deploy. Only the first cause is reported, because it often explains the others.
    pub(super) fn refuse(&self, problem: Problem) {
        let mut result = self.result.borrow_mut();
        if result.errors.is_empty() && !self.is_bystander.get() {
            let text = problem.single_line();
            result.errors.push(text);
        }
    }

    pub(super) fn warn(&self, problem: Problem) {
        let mut result = self.result.borrow_mut();
        if !result.errors.is_empty() {
            return;
        }
        let text = problem.single_line();
        if !result.warnings.contains(&text) {
            result.warnings.push(text);
        }
    }
}
