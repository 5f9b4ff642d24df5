//! Derives the job of `compose run` from a service of the file and the flags.

use super::volumes::{SLOT, is_unnamed};
use crate::cli::args::compose::Run;
use crate::cli::commands::service::environment;
use crate::cli::commands::stack::services::{container, mounts};
use crate::cli::error::{CliError, plain};
use crate::cli::parse::{port, words};
use crate::compose::project::Project;
use crate::compose::stack::{Service, Stack};
use crate::compose::translate::{capability, clean, escape_templates};
use crate::model::compose_labels::{
    AUTO_REMOVE, CONTAINER_NAME, DEPENDS_ON, ONE_OFF, POST_START, PRE_STOP, SERVICE, is_compose,
};
use crate::model::engine::container_spec::{BindOptions, ContainerSpec, HealthConfig, Mount};
use crate::model::engine::service::{PortConfig, ReplicatedJob, ServiceMode, ServiceSpec};
use crate::model::engine::task::{RestartPolicy, Task};
use crate::model::service::sharing::SHAREABLE;
use crate::model::volume::LABEL_PINNED;

/// The job `name` with the settings of `service`. `replica` is a task of that service, if it has one.
pub(super) fn derive(
    service: &Service,
    name: &str,
    replica: Option<&Task>,
    project: &Project,
    args: &Run,
) -> Result<Service, CliError> {
    let mut job = service.clone();
    share_volumes(&mut job, replica);
    let spec = &mut job.spec;
    name.clone_into(&mut spec.name);
    make_one_off(spec, args.rm && args.detach);
    (spec.schedule, spec.time_zone) = Default::default();
    leave_to_service(spec);
    let container_name = container(spec).labels.remove(CONTAINER_NAME);
    let key = spec.labels.get(SERVICE);
    let is_kept = |alias: &String| {
        args.use_aliases && (Some(alias) != container_name.as_ref() || Some(alias) == key)
    };
    let template = &mut spec.task_template;
    template.restart_policy =
        Some(RestartPolicy { condition: "none".to_owned(), ..<_>::default() });
    template.networks.iter_mut().for_each(|it| it.aliases.retain(is_kept));
    let ports = &mut spec.endpoint_spec.get_or_insert_default().ports;
    ports.retain(|_| args.service_ports);
    for text in &args.publish {
        let parsed = port::parse(text)
            .map_err(|error| plain(format!("invalid --publish {text:?}: {error}")))?;
        ports.extend(parsed.into_iter().map(|it| PortConfig { source: "client".to_owned(), ..it }));
    }
    apply_flags(container(spec), project, args)?;
    Ok(job)
}

/// Turns a service into a job with one task. With `auto_remove`, the leader removes it afterwards.
pub(super) fn make_one_off(spec: &mut ServiceSpec, auto_remove: bool) {
    container(spec).labels.insert(ONE_OFF.to_owned(), "True".to_owned());
    spec.labels.insert(ONE_OFF.to_owned(), "True".to_owned());
    spec.labels.retain(|key, _| ![DEPENDS_ON, POST_START, PRE_STOP].contains(&key.as_str()));
    spec.labels.extend(auto_remove.then(|| (AUTO_REMOVE.to_owned(), "true".to_owned())));
    let once = ReplicatedJob { max_concurrent: Some(1), total_completions: Some(1) };
    spec.mode = ServiceMode { replicated_job: Some(once), ..ServiceMode::default() };
    (spec.update_config, spec.rollback_config) = (None, None);
}

/// Gives the job the volumes of the service's first replica. As in Compose, unnamed ones are new.
pub(super) fn share_volumes(job: &mut Service, replica: Option<&Task>) {
    let (name, mode) = (job.spec.name.clone(), &job.spec.mode);
    let shares_one =
        replica.iter().flat_map(|it| &it.spec.container_spec).any(|it| is_compose(&it.labels));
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
                Some(options) => {
                    drop(options.labels.insert(LABEL_PINNED.to_owned(), "false".to_owned()))
                }
                None => job.shared_binds |= job.local_paths.is_empty(),
            }
        }
    }
    let placement = job.spec.task_template.placement.get_or_insert_default();
    placement.constraints.extend(node.map(|id| format!("node.id=={id}")));
}

fn apply_flags(
    container: &mut ContainerSpec,
    project: &Project,
    args: &Run,
) -> Result<(), CliError> {
    container.await_attach = true;
    (container.tty, container.open_stdin) =
        (container.tty && args.detach, args.detach && args.process.interactive != Some(false));
    container.healthcheck = Some(HealthConfig { test: vec!["NONE".to_owned()], ..<_>::default() });
    args.process.user.iter().for_each(|user| container.user.clone_from(user));
    args.process.workdir.iter().for_each(|path| container.dir.clone_from(path));
    for label in &args.label {
        let (key, value) = label.split_once('=').unwrap_or((label, ""));
        container.labels.insert(key.to_owned(), value.to_owned());
    }
    container.labels.extend(args.name.clone().map(|name| (CONTAINER_NAME.to_owned(), name)));
    let [added, dropped] = [&args.cap_add, &args.cap_drop]
        .map(|names| Vec::from_iter(names.iter().map(|it| capability(it))));
    container.capability_add.retain(|it| !dropped.contains(it));
    container.capability_drop.retain(|it| !added.contains(it));
    container.capability_add.extend(added);
    container.capability_drop.extend(dropped);
    for variable in environment::merge(&args.env_from_file, &args.process.env)? {
        let inherited = || Some((variable.as_str(), project.environment.get(&variable)?.as_str()));
        let Some((name, value)) = variable.split_once('=').or_else(inherited) else { continue };
        container.env.retain(|it| it.split('=').next() != Some(name));
        container.env.push(format!("{name}={}", escape_templates(value)));
    }
    Ok(())
}

/// Applies `--entrypoint` and the command.
pub(super) fn set_command(
    job: &mut Service,
    project: &Project,
    args: &Run,
) -> Result<(), CliError> {
    let (container, command) = (container(&mut job.spec), args.words[1..].to_vec());
    let in_file =
        project.root.get("services").and_then(|it| it.get(&args.words[0])?.get("entrypoint"));
    let mut is_cleared = in_file
        .is_some_and(|entrypoint| entrypoint.items().iter().all(|word| word.as_str() == Some("")));
    if let Some(text) = &args.entrypoint {
        container.command =
            words::parse(text).map_err(|error| plain(format!("invalid --entrypoint: {error}")))?;
        is_cleared = container.command.is_empty();
    } else if command.is_empty() {
        return Ok(());
    }
    match (is_cleared, command.is_empty()) {
        (true, true) => return Err(plain("an empty --entrypoint needs a command")),
        // A spec cannot clear the image's entrypoint, but the command can replace it.
        (true, false) => (container.command, container.args) = (command, Vec::new()),
        (false, _) => container.args = command,
    }
    Ok(())
}

/// Applies `--volume [SOURCE:]TARGET[:ro]`. Over ssh, an absolute path is that of a node.
pub(super) fn add_mount(
    job: &mut Service,
    text: &str,
    (project, stack): (&Project, &Stack),
    is_remote: bool,
) -> Result<(), CliError> {
    let (source, target, read_only) = match *text.split(':').collect::<Vec<_>>() {
        [target] => ("", target, false),
        [source, target] | [source, target, "rw"] => (source, target, false),
        [source, target, "ro"] => (source, target, true),
        _ => return Err(plain(format!("invalid --volume {text:?}: write SOURCE:TARGET[:ro]"))),
    };
    let mut mount = Mount { target: target.to_owned(), read_only, ..Mount::default() };
    if source.starts_with(['/', '.']) {
        let path = clean(&std::env::current_dir().map_err(CliError::Input)?.join(source));
        (mount.r#type, mount.source) = ("bind".to_owned(), path.display().to_string());
        let create_mountpoint = !source.ends_with(".sock");
        mount.bind_options = Some(BindOptions { create_mountpoint, ..<_>::default() });
        if !is_remote || source.starts_with('.') {
            job.local_paths.push(path);
            job.shared_binds = false;
        }
    } else {
        let name = project.root.get("volumes").and_then(|it| it.get(source)?.str_at("name"));
        (mount.r#type, mount.source) = ("volume".to_owned(), name.unwrap_or(source).to_owned());
        let mut others = stack.services.iter().flat_map(|it| mounts(&it.spec));
        mount.volume_options =
            others.find(|it| it.source == mount.source).and_then(|it| it.volume_options.clone());
        mount.volume_options.iter_mut().for_each(|it| it.subpath.clear());
    }
    let mounts = &mut container(&mut job.spec).mounts;
    mounts.retain(|it| it.target != mount.target);
    mounts.push(mount);
    Ok(())
}

/// Removes what only the service's own task can have: its addresses, and the namespaces that it owns.
fn leave_to_service(spec: &mut ServiceSpec) {
    spec.task_template.networks.iter_mut().for_each(|it| it.ipv4_address.clear());
    let container = container(spec);
    container.kill_switch = false;
    let modes = [&mut container.network_mode, &mut container.pid_mode, &mut container.ipc_mode];
    modes.into_iter().filter(|it| *it == SHAREABLE).for_each(String::clear);
}
