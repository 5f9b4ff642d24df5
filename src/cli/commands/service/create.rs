//! `service create`: builds a `ServiceSpec` from flags, sends it and waits for convergence.

use skep_compose::translate::clean;
use skep_model::engine::container_spec::{ContainerSpec, DnsConfig, Mount};
use skep_model::engine::service::{
    EndpointSpec, ReplicatedJob, ReplicatedService, ServiceMode, ServiceSpec,
};
use skep_model::engine::task::{Placement, PlacementPreference, RestartPolicy, SpreadOver};
use skep_model::engine::{Created, Empty};
use skep_model::spec_check::check_port_count;

use super::flags::{self, labels};
use super::{health, lists, payloads, progress, update};
use crate::args::create::Create;
use crate::args::service_flags::ServiceFlags;
use crate::client::data::check_feature_level;
use crate::context::Context;
use crate::credentials::registry_auth::requested_header;
use crate::error::{CliError, plain};
use crate::input::environment;
use crate::parse::value;
use crate::{images, node_warnings};

/// Creates a service and, unless detached, waits until it converges.
pub(crate) fn run(args: Create, ctx: &mut Context) -> Result<(), CliError> {
    flags::check_supported(&args.shared)?;
    let ServiceFlags { detach, quiet, no_resolve_image, with_registry_auth, .. } = args.shared;
    let mut spec = spec(&args)?;
    validate_port_count(&spec)?;
    check_feature_level(&ctx.client, &spec)?;
    let container = spec.task_template.container_spec.get_or_insert_default();
    update::warn(ctx, &environment::warnings(&container.env, &args.env))?;
    payloads::apply_changes(ctx, &mut container.secrets, &[], &args.secret)?;
    payloads::apply_changes(ctx, &mut container.configs, &[], &args.config)?;
    let auth = if with_registry_auth { requested_header(ctx, &container.image)? } else { None };
    let lookup = images::pin(ctx, &mut spec.task_template, !no_resolve_image, auth.as_deref())?;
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

/// Builds the spec from the flags.
fn spec(args: &Create) -> Result<ServiceSpec, CliError> {
    let ports = args.publish.iter().flatten().cloned().collect();
    let is_scheduled = args.shared.schedule.is_some();
    let default_mode = if is_scheduled { "replicated-job" } else { "replicated" };
    let mut spec = ServiceSpec {
        name: args.name.clone().unwrap_or_default(),
        labels: labels(&args.label),
        mode: mode(args.mode.as_deref().unwrap_or(default_mode), &args.shared)?,
        endpoint_spec: Some(EndpointSpec { mode: "vip".to_owned(), ports }),
        ..ServiceSpec::default()
    };
    let task = &mut spec.task_template;
    let reserved = task.resources.get_or_insert_default().reservations.get_or_insert_default();
    lists::generic(&mut reserved.generic_resources, &[], &args.generic_resource).map_err(plain)?;
    task.placement = Some(Placement {
        constraints: args.constraint.clone(),
        preferences: args.placement_pref.iter().map(|descriptor| spread(descriptor)).collect(),
        ..Placement::default()
    });
    task.networks = args.network.clone();
    task.container_spec = Some(container(args)?);
    if is_scheduled && args.shared.restart_max_attempts.is_none() {
        "none".clone_into(&mut task.restart_policy.get_or_insert_default().condition);
    }
    flags::apply(&mut spec, &args.shared);
    spec.task_template.restart_policy.take_if(|it| *it == RestartPolicy::default());
    Ok(spec)
}

fn mode(mode: &str, args: &ServiceFlags) -> Result<ServiceMode, CliError> {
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

fn container(args: &Create) -> Result<ContainerSpec, CliError> {
    let (add, drop) = update::capabilities(&args.shared.cap_add, &args.shared.cap_drop);
    let mounts = args.mount.iter().cloned().map(resolve_relative_source);
    let mut spec = ContainerSpec {
        image: args.image.clone(),
        labels: labels(&args.container_label),
        args: args.command.clone(),
        groups: args.group.clone(),
        mounts: mounts.chain(args.tmpfs.clone()).collect(),
        hosts: args.host.iter().filter_map(|text| host(text)).collect(),
        dns_config: Some(DnsConfig {
            nameservers: args.dns.clone(),
            search: args.dns_search.clone(),
            options: args.dns_option.clone(),
        }),
        sysctls: labels(&args.sysctl),
        capability_add: add,
        capability_drop: drop,
        ulimits: args.ulimit.clone(),
        devices: args.device.clone(),
        device_cgroup_rules: args.device_cgroup_rule.clone(),
        ..ContainerSpec::default()
    };
    args.run.apply(&mut spec);
    health::apply(&mut spec.healthcheck, &args.health)?;
    lists::security_options(&mut spec.privileges, &[], &args.security_opt).map_err(plain)?;
    spec.env = environment::merge(&args.env_file, &args.env)?;
    Ok(spec)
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
        && let Ok(directory) = std::env::current_dir()
    {
        mount.source = clean(&directory.join(&mount.source)).display().to_string();
    }
    mount
}

/// A preference for spreading over a label.
pub(crate) fn spread(descriptor: &str) -> PlacementPreference {
    PlacementPreference { spread: Some(SpreadOver { spread_descriptor: descriptor.to_owned() }) }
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
