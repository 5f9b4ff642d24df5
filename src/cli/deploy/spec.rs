//! Reads the parts of a service's spec that a deploy works with.

use skep_model::dependency::Dependency;
use skep_model::engine::Labels;
use skep_model::engine::container_spec::{ContainerSpec, Mount};
use skep_model::engine::service::ServiceSpec;
use skep_model::label;
use skep_model::local_data::path_volume_name;

use crate::json_progress::Resource;

/// JSON events name a service with more replicas instead of its containers.
const LISTED_CONTAINERS_MAX: u64 = 100;

/// The container of a spec that is being built.
pub(crate) fn container(spec: &mut ServiceSpec) -> &mut ContainerSpec {
    spec.task_template.container_spec.get_or_insert_default()
}

pub(crate) fn mounts(spec: &ServiceSpec) -> &[Mount] {
    spec.task_template.container_spec.as_ref().map_or(&[], |container| &container.mounts)
}

pub(crate) fn network_mode(spec: &ServiceSpec) -> &str {
    spec.task_template.container_spec.as_ref().map_or("", |container| &container.network_mode)
}

pub(crate) fn image_of(spec: &ServiceSpec) -> &str {
    spec.task_template.container_spec.as_ref().map_or("", |container| &container.image)
}

/// The service's name in the file. For a one-off task, that of the service which it copies.
pub(crate) fn key_of(spec: &ServiceSpec) -> &str {
    let unprefixed = || spec.name.strip_prefix(stack_of(&spec.labels)?)?.strip_prefix('_');
    let label = label::SERVICE.get(&spec.labels);
    label.or_else(unprefixed).unwrap_or(&spec.name)
}

/// The service's name without its project, for the live view. Each one-off task has its own name.
pub(crate) fn row_name<'a>(name: &'a str, project: &str) -> &'a str {
    name.strip_prefix(project).and_then(|it| it.strip_prefix('_')).unwrap_or(name)
}

/// The containers of a service in JSON events. The service itself stands for them if its spec does
/// not give their names.
pub(crate) fn containers(spec: &ServiceSpec) -> Vec<Resource> {
    let count = spec.mode.count().filter(|count| (1..=LISTED_CONTAINERS_MAX).contains(count));
    let count = count.filter(|_| !spec.kind().is_one_off());
    let (Some(count), Some(project)) = (count, stack_of(&spec.labels)) else {
        return vec![Resource::new("service", &spec.name)];
    };
    let name = |slot| match declared_name(spec) {
        Some(name) => name.to_owned(),
        None => format!("{project}-{}-{slot}", key_of(spec)),
    };
    (1..=count).map(|slot| Resource::new("container", &name(slot))).collect()
}

/// The file's `container_name`.
pub(crate) fn declared_name(spec: &ServiceSpec) -> Option<&str> {
    let own = spec.task_template.container_spec.iter().map(|container| &container.name);
    own.chain([&spec.deployment.container_name]).map(String::as_str).find(|name| !name.is_empty())
}

/// The dependencies that `compose up` has recorded.
pub(crate) fn dependencies(spec: &ServiceSpec) -> Vec<Dependency> {
    let Some(stack) = stack_of(&spec.labels) else { return Vec::new() };
    let mut dependencies = label::DEPENDS_ON.get(&spec.labels).unwrap_or_default();
    for dependency in &mut dependencies {
        dependency.service = format!("{stack}_{}", dependency.service);
    }
    dependencies
}

pub(crate) const SLOT: &str = "{{.Task.Slot}}";

/// Whether the file gives the mount no volume name. An external volume has no label of the stack.
pub(crate) fn is_unnamed(mount: &Mount, service: &str) -> bool {
    mount.volume_options.iter().any(|it| stack_of(&it.labels).is_some())
        && mount.source.replace(SLOT, "1") == path_volume_name(service, &mount.target, 1)
}

/// The stack that an object belongs to.
pub(crate) fn stack_of(labels: &Labels) -> Option<&str> {
    label::STACK.get(labels)
}
