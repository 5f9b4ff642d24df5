//! Defines the service of a single container.

use serde_json::{Value, json};
use skep_compose::load::STANDARD_INPUT;
use skep_compose::stack::{Service, Stack};
use skep_model::engine::service::{ReplicatedJob, ServiceMode, ServiceSpec};
use skep_model::engine::task::Task;
use skep_model::host_path::may_hold_data;
use skep_model::label;

use crate::attach::exec::terminal_size;
use crate::client::Client;
use crate::deploy::load::LoadOptions;
use crate::deploy::select::load_stack;
use crate::deploy::spec::{SLOT, container, is_unnamed};
use crate::error::CliError;

/// The service's name in a document that was made from flags.
pub(crate) const KEY: &str = "container";

/// Translates a Compose document with one service, so that flags and keys have the same syntax. As
/// in Docker, a named volume belongs to no project.
pub(crate) fn translate(project: &str, service: Value, mut root: Value) -> Result<Stack, CliError> {
    let volumes = service["volumes"].as_array().into_iter().flatten();
    for (source, _) in volumes.filter_map(|it| it.as_str()?.split_once(':')) {
        if !source.contains('/') && !source.starts_with(['.', '~']) {
            root["volumes"][source] = json!({ "name": source });
        }
    }
    root["services"][KEY] = service;
    let files = LoadOptions {
        files: vec![STANDARD_INPUT.to_owned()],
        name: Some(project.to_owned()),
        document: Some(root.to_string().replace('$', "$$")),
        ..LoadOptions::default()
    };
    let mut stack = load_stack(&files)?.1;
    let spec = &mut stack.services[0].spec;
    let name = spec.name.clone();
    for mount in container(spec).mounts.iter_mut().filter(|it| !is_unnamed(it, &name)) {
        mount.volume_options.iter_mut().for_each(|it| label::STACK.remove(&mut it.labels));
    }
    Ok(stack)
}

/// Lets the paths of all binds mean the user's machine. Over ssh, an absolute path is that of a node.
pub(crate) fn mark_binds_local(client: &Client, service: &mut Service) {
    for mount in container(&mut service.spec).mounts.iter().filter(|_| !client.is_remote()) {
        if mount.r#type == "bind" && may_hold_data(&mount.source) {
            service.local_paths.push(mount.source.clone().into());
        }
    }
}

/// Turns a service into a job with one task. With `auto_remove`, the leader removes it afterwards.
pub(crate) fn make_one_off(spec: &mut ServiceSpec, auto_remove: bool) {
    spec.mark_one_off();
    spec.deployment.auto_remove = auto_remove;
    label::DEPENDS_ON.remove(&mut spec.labels);
    spec.deployment.post_start.clear();
    spec.deployment.pre_stop.clear();
    let once = ReplicatedJob { max_concurrent: Some(1), total_completions: Some(1) };
    spec.mode = ServiceMode { replicated_job: Some(once), ..ServiceMode::default() };
    (spec.update_config, spec.rollback_config) = (None, None);
}

/// Gives the job the volumes of the service's first replica. As in Compose, unnamed ones are new.
pub(crate) fn share_volumes(job: &mut Service, replica: Option<&Task>) {
    let (name, mode) = (job.spec.name.clone(), &job.spec.mode);
    let shares_one = replica.is_some_and(|task| task.spec.kind().is_compose());
    let has_copies = mode.replicated_job.is_none()
        && mode.replicated.iter().all(|it| it.replicas > Some(1) && !shares_one);
    let mut node = None;
    for mount in container(&mut job.spec).mounts.iter_mut().filter(|it| it.r#type != "tmpfs") {
        if is_unnamed(mount, &name) {
            mount.source.clear();
        } else if mount.source.contains(SLOT) {
            mount.source = mount.source.replace(SLOT, "1");
        } else if has_copies && replica.is_some() {
            // Each node has its own copy, and the job must not claim one.
            node = replica.map(|task| &task.node_id);
            match &mut mount.volume_options {
                Some(options) => label::PINNED.set(&mut options.labels, false),
                None => job.shared_binds |= job.local_paths.is_empty(),
            }
        }
    }
    let placement = job.spec.task_template.placement.get_or_insert_default();
    placement.constraints.extend(node.map(|id| format!("node.id=={id}")));
}

/// Makes the first start keep its output for this command, and gives it this terminal's size.
pub(crate) fn await_client(spec: &mut ServiceSpec) {
    spec.deployment.await_client = Some(0);
    if container(spec).tty {
        container(spec).console_size = terminal_size();
    }
}
