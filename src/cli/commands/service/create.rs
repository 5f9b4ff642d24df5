//! `service create`: builds a `ServiceSpec` from flags, sends it and waits for convergence.

use std::path::{Component, Path};

use super::{environment, health, image, lists, options, payloads, progress, update};
use crate::cli::args::create::Create;
use crate::cli::context::Context;
use crate::cli::credentials::registry_auth::requested_header;
use crate::cli::error::{CliError, plain};
use crate::cli::node_warnings;
use crate::cli::parse::value;
use crate::model::engine::container_spec::{ContainerSpec, DnsConfig, Mount};
use crate::model::engine::service::{
    EndpointSpec, ReplicatedJob, ReplicatedService, ServiceMode, ServiceSpec, UpdateConfig,
};
use crate::model::engine::task::{
    Limit, Placement, PlacementPreference, ResourceRequirements, Resources, RestartPolicy,
    SpreadOver, TaskSpec,
};
use crate::model::engine::{Created, Driver, Empty, Labels};
use crate::model::spec_check::check_port_count;

/// Creates a service and, unless detached, waits until it converges.
pub(crate) fn run(args: Create, ctx: &mut Context) -> Result<(), CliError> {
    reject_unsupported(&unsupported(&args))?;
    let (detach, quiet, resolve) = (args.detach, args.quiet, !args.no_resolve_image);
    let (secrets, configs) = (args.secret.clone(), args.config.clone());
    let with_auth = args.with_registry_auth;
    let env_flags = args.env.clone();
    let mut spec = spec(args)?;
    validate_port_count(&spec)?;
    let container = spec.task_template.container_spec.get_or_insert_default();
    update::warn(ctx, &environment::warnings(&container.env, &env_flags))?;
    payloads::apply_changes(ctx, &mut container.secrets, &[], &secrets)?;
    payloads::apply_changes(ctx, &mut container.configs, &[], &configs)?;
    let auth = if with_auth { requested_header(ctx, &container.image)? } else { None };
    let lookup = image::pin(ctx, &mut spec.task_template, resolve, auth.as_deref())?;
    let client = ctx.client.with_registry_auth(auth.as_deref());
    let created: Created =
        client.post_json(&format!("/services/create{}", lookup.parameter('?')), &spec)?;
    update::warn(ctx, &created.warnings)?;
    ctx.print_line(&created.id)?;
    if detach {
        return node_warnings::report_service(ctx, &created.id, true);
    }
    progress::wait(ctx, &created.id, &created.id, quiet)
}

/// Docker flags that skep does not support yet. They are rejected, never ignored.
fn unsupported(args: &Create) -> Vec<(&'static str, bool)> {
    vec![
        ("--credential-spec", args.credential_spec.is_some()),
        ("--isolation", args.isolation.as_deref().is_some_and(|kind| kind != "default")),
    ]
}

/// Fails on the first of these flags that was given.
pub(crate) fn reject_unsupported(flags: &[(&'static str, bool)]) -> Result<(), CliError> {
    match flags.iter().find(|(_, is_set)| *is_set) {
        Some((flag, _)) => Err(plain(format!("{flag} is not yet supported by skep"))),
        None => Ok(()),
    }
}

/// Builds the spec from the flags.
pub(crate) fn spec(args: Create) -> Result<ServiceSpec, CliError> {
    let mode = mode(&args)?;
    let labels = labels(&args.label);
    let endpoint = EndpointSpec {
        mode: endpoint_mode(args.endpoint_mode.as_deref()),
        ports: args.publish.iter().flatten().cloned().collect(),
    };
    let update_config = update_config(&args);
    let rollback_config = rollback_config(&args);
    let name = args.name.clone().unwrap_or_default();
    let task_template = TaskSpec {
        resources: Some(resources(&args)?),
        restart_policy: restart_policy(&args),
        placement: Some(placement(&args)),
        networks: args.network.clone(),
        log_driver: log_driver(args.log_driver.as_deref(), &args.log_opt),
        on_disconnect: args.on_disconnect.clone().unwrap_or_default(),
        container_spec: Some(container(args)?),
        ..TaskSpec::default()
    };
    Ok(ServiceSpec {
        name,
        labels,
        task_template,
        mode,
        update_config,
        rollback_config,
        endpoint_spec: Some(endpoint),
        ..ServiceSpec::default()
    })
}

fn mode(args: &Create) -> Result<ServiceMode, CliError> {
    let mode = args.mode.as_deref().unwrap_or("replicated");
    let reject_if_set = |flag: &str, is_set: bool, modes: &str| match is_set {
        true => Err(plain(format!("{flag} can only be used with {modes} mode"))),
        false => Ok(()),
    };
    if matches!(mode, "global" | "global-job") {
        reject_if_set("replicas", args.replicas.is_some(), "replicated or replicated-job")?;
        let has_limit = args.replicas_max_per_node.is_some_and(|has_limit| has_limit > 0);
        reject_if_set("replicas-max-per-node", has_limit, "replicated or replicated-job")?;
    }
    if mode != "replicated-job" {
        reject_if_set("max-concurrent", args.max_concurrent.is_some(), "replicated-job")?;
    }
    let mut service_mode = ServiceMode::default();
    match mode {
        "replicated" => {
            service_mode.replicated = Some(ReplicatedService { replicas: args.replicas })
        }
        "global" => service_mode.global = Some(Empty::default()),
        "replicated-job" => {
            service_mode.replicated_job = Some(ReplicatedJob {
                max_concurrent: args.max_concurrent.or(args.replicas),
                total_completions: args.replicas,
            });
        }
        "global-job" => service_mode.global_job = Some(Empty::default()),
        _ => {
            return Err(plain(format!(
                "Unknown mode: {mode}, only replicated and global supported"
            )));
        }
    }
    Ok(service_mode)
}

/// `vip` or `dnsrr`; the daemon refuses others.
pub(crate) fn endpoint_mode(mode: Option<&str>) -> String {
    mode.unwrap_or("vip").to_lowercase()
}

fn container(args: Create) -> Result<ContainerSpec, CliError> {
    let (add, drop) = update::capabilities(&args.cap_add, &args.cap_drop);
    let mut healthcheck = None;
    health::apply(&mut healthcheck, &health::Flags::from(&args))?;
    let options = options::create(&args)?;
    Ok(ContainerSpec {
        image: args.image,
        labels: labels(&args.container_label),
        command: args.entrypoint.unwrap_or_default(),
        args: args.command,
        hostname: args.hostname.unwrap_or_default(),
        env: environment::merge(&args.env_file, &args.env)?,
        dir: args.workdir.unwrap_or_default(),
        user: args.user.unwrap_or_default(),
        groups: args.group,
        init: args.init,
        stop_signal: args.stop_signal.unwrap_or_default(),
        tty: args.tty.unwrap_or_default(),
        read_only: args.read_only.unwrap_or_default(),
        mounts: args.mount.into_iter().map(resolve_relative_source).chain(args.tmpfs).collect(),
        stop_grace_period: args.stop_grace_period,
        healthcheck,
        hosts: args.host.iter().filter_map(|text| host(text)).collect(),
        dns_config: Some(DnsConfig {
            nameservers: args.dns,
            search: args.dns_search,
            options: args.dns_option,
        }),
        sysctls: labels(&args.sysctl),
        capability_add: add,
        capability_drop: drop,
        ulimits: args.ulimit,
        oom_score_adj: args.oom_score_adj.unwrap_or_default(),
        devices: args.device,
        ..options
    })
}

/// Rejects too many ports early, before a registry lookup and a request of several megabytes.
pub(crate) fn validate_port_count(spec: &ServiceSpec) -> Result<(), CliError> {
    let count = spec.endpoint_spec.as_ref().map_or(0, |endpoint| endpoint.ports.len());
    check_port_count(count).map_err(|error| plain(error.0))
}

/// Converts `--host host:ip` to the API's `ip host`.
pub(crate) fn host(text: &str) -> Option<String> {
    value::host(text).ok().map(|(name, address)| format!("{address} {name}"))
}

/// Makes a relative mount source absolute. As in Docker, only a source that starts with a dot is
/// relative; anything else may be a volume name.
pub(crate) fn resolve_relative_source(mut mount: Mount) -> Mount {
    if mount.source.starts_with('.')
        && let Ok(mut path) = std::env::current_dir()
    {
        for part in Path::new(&mount.source).components() {
            match part {
                Component::CurDir => {}
                Component::ParentDir => {
                    path.pop();
                }
                part => path.push(part),
            }
        }
        mount.source = path.display().to_string();
    }
    mount
}

/// `K=V` pairs as a map; `K` alone has an empty value.
pub(crate) fn labels(pairs: &[String]) -> Labels {
    let pair = |text: &String| {
        let (key, value) = text.split_once('=').unwrap_or((text, ""));
        (key.to_owned(), value.to_owned())
    };
    pairs.iter().map(pair).collect()
}

fn resources(args: &Create) -> Result<ResourceRequirements, CliError> {
    let mut generic_resources = Vec::new();
    lists::generic(&mut generic_resources, &[], &args.generic_resource).map_err(plain)?;
    Ok(ResourceRequirements {
        limits: Some(Limit {
            nano_cpus: args.limit_cpu.unwrap_or_default(),
            memory_bytes: args.limit_memory.unwrap_or_default(),
            pids: args.limit_pids.unwrap_or_default(),
        }),
        reservations: Some(Resources {
            nano_cpus: args.reserve_cpu.unwrap_or_default(),
            memory_bytes: args.reserve_memory.unwrap_or_default(),
            generic_resources,
        }),
    })
}

fn restart_policy(args: &Create) -> Option<RestartPolicy> {
    let policy = RestartPolicy {
        condition: args.restart_condition.clone().unwrap_or_default(),
        delay: args.restart_delay,
        max_attempts: args.restart_max_attempts,
        window: args.restart_window,
    };
    (policy != RestartPolicy::default()).then_some(policy)
}

fn placement(args: &Create) -> Placement {
    Placement {
        constraints: args.constraint.clone(),
        preferences: args.placement_pref.iter().map(|descriptor| spread(descriptor)).collect(),
        max_replicas: args.replicas_max_per_node.unwrap_or_default(),
        ..Placement::default()
    }
}

/// A preference for spreading over a label.
pub(crate) fn spread(descriptor: &str) -> PlacementPreference {
    PlacementPreference { spread: Some(SpreadOver { spread_descriptor: descriptor.to_owned() }) }
}

/// The log driver, if a driver or a log option was given.
pub(crate) fn log_driver(name: Option<&str>, options: &[String]) -> Option<Driver> {
    if name.is_none() && options.is_empty() {
        return None;
    }
    Some(Driver { name: name.unwrap_or("json-file").to_owned(), options: labels(options) })
}

fn update_config(args: &Create) -> Option<UpdateConfig> {
    let is_set = args.update_parallelism.is_some()
        || args.update_delay.is_some()
        || args.update_monitor.is_some()
        || args.update_failure_action.is_some()
        || args.update_max_failure_ratio.is_some()
        || args.update_order.is_some();
    is_set.then(|| UpdateConfig {
        parallelism: args.update_parallelism.unwrap_or(1),
        delay: args.update_delay.unwrap_or_default(),
        failure_action: args.update_failure_action.clone().unwrap_or_default(),
        monitor: args.update_monitor,
        max_failure_ratio: args.update_max_failure_ratio.unwrap_or_default(),
        order: args.update_order.clone().unwrap_or_default(),
    })
}

fn rollback_config(args: &Create) -> Option<UpdateConfig> {
    let is_set = args.rollback_parallelism.is_some()
        || args.rollback_delay.is_some()
        || args.rollback_monitor.is_some()
        || args.rollback_failure_action.is_some()
        || args.rollback_max_failure_ratio.is_some()
        || args.rollback_order.is_some();
    is_set.then(|| UpdateConfig {
        parallelism: args.rollback_parallelism.unwrap_or(1),
        delay: args.rollback_delay.unwrap_or_default(),
        failure_action: args.rollback_failure_action.clone().unwrap_or_default(),
        monitor: args.rollback_monitor,
        max_failure_ratio: args.rollback_max_failure_ratio.unwrap_or_default(),
        order: args.rollback_order.clone().unwrap_or_default(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_starting_with_a_dot_is_relative_to_the_current_directory() {
        let cwd = std::env::current_dir().unwrap();
        let parent = cwd.parent().unwrap();
        for (source, expected) in [
            (".", cwd.clone()),
            ("./conf/a/", cwd.join("conf/a")),
            (".env", cwd.join(".env")),
            ("../x/./../y", parent.join("y")),
            ("/srv/./a", "/srv/./a".into()),
            ("data", "data".into()),
        ] {
            let mount =
                resolve_relative_source(Mount { source: source.to_owned(), ..Mount::default() });
            assert_eq!(mount.source, expected.to_str().unwrap(), "{source}");
        }
    }
}
