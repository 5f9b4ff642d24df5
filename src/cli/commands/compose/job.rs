//! Derives the job of `compose run` from a service of the file and the flags.

use serde_json::json;
use skep_compose::project::Project;
use skep_compose::stack::{Origin, Service, Stack};
use skep_compose::translate::{capability, escape_templates};
use skep_model::data_name::DataName;
use skep_model::engine::container_spec::{ContainerSpec, HealthConfig};
use skep_model::engine::service::ServiceSpec;
use skep_model::engine::task::{RestartPolicy, Task};
use skep_model::label;
use skep_model::service::sharing::SHAREABLE;

use super::container::uses_tty;
use crate::args::compose::Run;
use crate::client::Client;
use crate::deploy::one_off::definition::{
    make_one_off, mark_binds_local, share_volumes, translate,
};
use crate::deploy::spec::{container, is_unnamed, mounts};
use crate::error::{CliError, plain};
use crate::input::environment;
use crate::parse::{port, words};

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
    make_one_off(spec, args.rm);
    (spec.schedule, spec.time_zone) = Default::default();
    leave_to_service(spec);
    let container_name = std::mem::take(&mut container(spec).name);
    let key = label::SERVICE.get(&spec.labels);
    let is_kept = |alias: &String| {
        args.use_aliases && (*alias != container_name || Some(alias.as_str()) == key)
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
        ports.extend(parsed);
    }
    apply_flags(container(spec), project, args)?;
    Ok(job)
}

fn apply_flags(
    container: &mut ContainerSpec,
    project: &Project,
    args: &Run,
) -> Result<(), CliError> {
    container.tty = if args.detach { container.tty } else { uses_tty(&args.process) };
    container.open_stdin = args.process.interactive != Some(false);
    container.healthcheck = Some(HealthConfig { test: vec!["NONE".to_owned()], ..<_>::default() });
    args.process.user.iter().for_each(|user| container.user.clone_from(user));
    args.process.workdir.iter().for_each(|path| container.dir.clone_from(path));
    for label in &args.label {
        let (key, value) = label.split_once('=').unwrap_or((label, ""));
        container.labels.insert(key.to_owned(), value.to_owned());
    }
    if let Some(name) = &args.name {
        container.name.clone_from(name);
    }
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

/// Applies `--volume`. The name of a volume in the file means the project's volume.
pub(super) fn add_mounts(
    job: &mut Service,
    texts: &[String],
    (project, stack): (&Project, &mut Stack),
    client: &Client,
) -> Result<(), CliError> {
    let service = json!({ "image": "none", "network_mode": "none", "volumes": texts });
    let mut flags = translate(&stack.name, service, json!({}))?.services.remove(0);
    mark_binds_local(client, &mut flags);
    job.shared_binds &= flags.local_paths.is_empty();
    job.local_paths.append(&mut flags.local_paths);
    for mut mount in mounts(&flags.spec).to_vec() {
        let volumes = || project.root.entries_at("volumes");
        let by_name = || volumes().find(|it| it.1.str_at("name") == Some(&mount.source));
        let in_file = volumes().find(|it| it.0 == mount.source).or_else(by_name);
        if is_unnamed(&mount, &flags.spec.name) {
            mount.source.clear();
        } else if let Some((key, definition)) = in_file {
            let name = definition.str_at("name").unwrap_or(key);
            let mut others = stack.services.iter().flat_map(|it| mounts(&it.spec));
            let options =
                others.find(|it| it.source == name).and_then(|it| it.volume_options.clone());
            (mount.source, mount.volume_options) = (name.to_owned(), options);
            mount.volume_options.iter_mut().for_each(|it| it.subpath.clear());
            let is_checked = stack.external_volumes.iter().any(|it| it.0 == name);
            if definition.get("external").is_some() && !is_checked {
                let (location, key) = (definition.location.clone(), format!("volumes.{key}"));
                stack.external_volumes.push((DataName::new(name), Origin { location, key }));
            }
        }
        let mounts = &mut container(&mut job.spec).mounts;
        mounts.retain(|it| it.target != mount.target);
        mounts.push(mount);
    }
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
