//! Collects what `inspect` shows of a container beyond the worker's state.

use std::collections::BTreeMap;
use std::path::PathBuf;

use skep_base::id::TaskId;
use skep_base::time::Wall;
use skep_host::data::volume::Volumes;
use skep_host::runtime::{ContainerInputs, ImageView};
use skep_logic::template;
use skep_model::data_name::DataName;
use skep_model::image::digest::Digest;
use skep_model::image::record::ImageConfig;
use skep_model::service::{ContainerSpec, Labels, Mount, MountKind};
use skep_model::task::Task;

use super::health::from_image_healthcheck;
use crate::host::Host;
use crate::storage::records::TaskRecord;

/// The details of a container that only its node knows. A value that cannot be read is left out.
#[derive(Clone, Debug, Default)]
pub struct ContainerDetails {
    /// The spec with templates expanded, the image's defaults applied and all volumes named.
    pub spec: ContainerSpec,
    pub image: Option<Digest>,
    /// The image's ports, such as `80/tcp`.
    pub exposed_ports: Vec<String>,
    /// The directory of each mounted volume, by name.
    pub volume_paths: BTreeMap<String, PathBuf>,
    /// `None` if the container is as old as its task.
    pub created: Option<Wall>,
    pub started: Option<Wall>,
    pub oom_killed: bool,
    pub is_paused: bool,
    pub log_path: PathBuf,
    /// The profile in effect, or `unconfined`. Empty on a node without AppArmor.
    pub apparmor_profile: String,
}

impl ContainerDetails {
    /// The details that the task alone provides.
    #[must_use]
    pub fn from_task(task: &Task) -> Self {
        Self { spec: task.spec.container.clone(), ..Self::default() }
    }

    /// Reads the task's record and asks its shim, so this may block briefly.
    pub(crate) fn read(host: &Host, task: &Task) -> Self {
        let image = TaskRecord::read(&host.data, task.id).ok().flatten().map(|it| it.image);
        let record = image.and_then(|id| host.images.resolve(&id.to_string()).ok());
        let config = record.map(|record| record.config).unwrap_or_default();
        let description = &host.info.description;
        let context = task.node.map(|node| template::Context { task, node, description });
        let mut spec = template::expand_container(&task.spec.container, context.as_ref())
            .unwrap_or_else(|_| task.spec.container.clone());
        if spec.hostname.is_empty() {
            spec.hostname = super::task_net::default_hostname(task, &host.net);
        }
        let kept = config.volumes.iter().filter(|_| task.keeps_image_volumes);
        spec.mounts.extend(kept.filter_map(|path| task.image_mount(path)));
        let exposed_ports = config.exposed_ports.clone();
        let spec = apply_image(task.container_id(), spec, config);
        let volume_path = |mount: &Mount| {
            let MountKind::Volume { name, .. } = &mount.kind else { return None };
            Some((name.clone(), host.data_store.volumes().get(&DataName::new(name))?.mountpoint))
        };
        Self {
            volume_paths: spec.mounts.iter().filter_map(volume_path).collect(),
            spec,
            image,
            exposed_ports,
            created: task.container.and_then(|id| host.runtime.container_created(id)),
            started: host.runtime.started_at(task.id),
            oom_killed: host
                .runtime
                .exit_record(task.id)
                .is_ok_and(|record| record.is_some_and(|exit| exit.oom)),
            is_paused: host.runtime.is_paused_by_user(task.id),
            log_path: host.runtime.log_path(task.id),
            apparmor_profile: host.runtime.apparmor_profile(task.id),
        }
    }
}

/// Applies the image's defaults as the runtime does when it creates the container.
fn apply_image(task: TaskId, container: ContainerSpec, config: ImageConfig) -> ContainerSpec {
    let ImageConfig { user, env, entrypoint, cmd, working_dir: workdir, stop_signal, .. } = config;
    let image =
        ImageView { user, env, entrypoint, cmd, workdir, stop_signal, ..ImageView::default() };
    let inputs = ContainerInputs { container, image, ..ContainerInputs::default() };
    let (hostname, mut argv) = (inputs.hostname(task), inputs.argv());
    let entrypoint = match inputs.container.command.len() {
        0 => inputs.image.entrypoint.len(),
        length => length,
    };
    let mut spec = ContainerSpec {
        args: argv.split_off(entrypoint),
        command: argv,
        env: inputs.env(&hostname),
        hostname,
        user: inputs.user().to_owned(),
        dir: inputs.workdir().to_owned(),
        stop_signal: inputs.stop_signal().to_owned(),
        ..inputs.container
    };
    spec.labels = config.labels.into_iter().chain(spec.labels).collect();
    spec.health = spec.health.or(config.healthcheck.as_ref().map(from_image_healthcheck));
    for target in config.volumes {
        let is_same = |it: &Mount| it.target.trim_end_matches('/') == target.trim_end_matches('/');
        if !spec.mounts.iter().any(is_same) {
            let (name, subpath) = (String::new(), String::new());
            let kind = MountKind::Volume { name, labels: Labels::new(), no_copy: false, subpath };
            spec.mounts.push(Mount::new(target, false, kind));
        }
    }
    for mount in &mut spec.mounts {
        if let MountKind::Volume { name, .. } = &mut mount.kind
            && name.is_empty()
        {
            *name = Volumes::anonymous_name(task, &mount.target).to_string();
        }
    }
    spec
}
