//! `service update`: reads the service, edits its spec by the flags, sends it back.

use skep_model::engine::container_spec::ContainerSpec;
use skep_model::engine::service::ServiceSpec;
use skep_model::engine::task::TaskSpec;

use super::create::{self, spread};
use super::flags::{self, set};
use super::{find, health, lists, networks, payloads, progress};
use crate::args::service::Rollback;
use crate::args::update::Update;
use crate::client::data::check_feature_level;
use crate::client::retry_on_conflict;
use crate::client::services::send;
use crate::context::Context;
use crate::credentials::registry_auth::requested_header;
use crate::error::{CliError, plain};
use crate::{images, node_warnings};

/// Updates a service and, without `--detach`, waits until it converges.
pub(crate) fn run(args: Update, ctx: &mut Context) -> Result<(), CliError> {
    flags::check_supported(&args.shared)?;
    if args.rollback {
        // Never retried on a version conflict: a second rollback would undo the first.
        let (detach, quiet, service) = (args.shared.detach, args.shared.quiet, args.own.service);
        return super::rollback(&Rollback { detach, quiet, service }, ctx);
    }
    let mut pinned: Option<TaskSpec> = None;
    let mut lookup = images::Lookup::Done;
    let (id, warnings) = retry_on_conflict(|| {
        let service = find(&ctx.client, &args.service)?;
        let mut spec = service.spec;
        apply(&mut spec, &args)?;
        networks::apply_changes(&ctx.client, &mut spec, &args.network_rm, &args.network_add)?;
        create::validate_port_count(&spec)?;
        check_feature_level(&ctx.client, &spec)?;
        let container_spec = spec.task_template.container_spec.get_or_insert_default();
        payloads::apply_changes(
            ctx,
            &mut container_spec.secrets,
            &args.secret_rm,
            &args.secret_add,
        )?;
        payloads::apply_changes(
            ctx,
            &mut container_spec.configs,
            &args.config_rm,
            &args.config_add,
        )?;
        let auth = if args.shared.with_registry_auth {
            requested_header(ctx, &container_spec.image)?
        } else {
            None
        };
        if args.image.is_some() {
            let template = &mut spec.task_template;
            if let Some(before) = &pinned {
                images::copy_pin(template, before);
            } else {
                lookup =
                    images::pin(ctx, template, !args.shared.no_resolve_image, auth.as_deref())?;
                pinned = Some(template.clone());
            }
        }
        let options = lookup.parameter('&');
        let client = ctx.client.with_registry_auth(auth.as_deref());
        let warnings = send(&client, &service.id, service.version.index, &spec, &options)?;
        Ok((service.id, warnings))
    })?;
    warn(ctx, &warnings)?;
    ctx.print_line(&args.service)?;
    if args.shared.detach {
        return node_warnings::report_service(ctx, &id, true);
    }
    progress::wait(ctx, &id, &args.service, args.shared.quiet)
}

/// Prints warnings on standard error.
pub(crate) fn warn(ctx: &mut Context, warnings: &[impl ToString]) -> Result<(), CliError> {
    warnings.iter().try_for_each(|warning| ctx.print_error(&warning.to_string()))
}

/// Applies the flags to a spec.
pub(crate) fn apply(spec: &mut ServiceSpec, args: &Update) -> Result<(), CliError> {
    lists::map(&mut spec.labels, &args.label_rm, &args.label_add);
    if let Some(replicas) = args.shared.replicas {
        match (&mut spec.mode.replicated, &mut spec.mode.replicated_job) {
            (Some(mode), _) => mode.replicas = Some(replicas),
            (None, Some(job)) => job.total_completions = Some(replicas),
            (None, None) => return Err(plain("replicas can only be used with replicated mode")),
        }
    }
    if let Some(limit) = args.shared.max_concurrent {
        match &mut spec.mode.replicated_job {
            Some(job) => job.max_concurrent = Some(limit),
            None => return Err(plain("max-concurrent can only be used with replicated-job mode")),
        }
    }
    apply_task_flags(&mut spec.task_template, args);
    let resources = spec.task_template.resources.get_or_insert_default();
    let reserved = &mut resources.reservations.get_or_insert_default().generic_resources;
    lists::generic(reserved, &args.generic_resource_rm, &args.generic_resource_add)
        .map_err(plain)?;
    let container_spec = spec.task_template.container_spec.get_or_insert_default();
    health::apply(&mut container_spec.healthcheck, &args.health)?;
    apply_container_flags(container_spec, args);
    apply_run_flags(container_spec, args)?;
    let endpoint = spec.endpoint_spec.get_or_insert_default();
    lists::ports(&mut endpoint.ports, &args.publish_rm, &args.publish_add).map_err(plain)?;
    flags::apply(spec, &args.shared);
    Ok(())
}

fn apply_task_flags(template: &mut TaskSpec, args: &Update) {
    let placement = template.placement.get_or_insert_default();
    lists::values(&mut placement.constraints, &args.constraint_rm, &args.constraint_add);
    let removed: Vec<_> =
        args.placement_pref_rm.iter().map(|descriptor| spread(descriptor)).collect();
    placement.preferences.retain(|old| !removed.contains(old));
    placement
        .preferences
        .extend(args.placement_pref_add.iter().map(|descriptor| spread(descriptor)));
    if args.force {
        template.force_update = template.force_update.wrapping_add(1);
    }
}

fn apply_container_flags(spec: &mut ContainerSpec, args: &Update) {
    set(&mut spec.image, &args.image);
    set(&mut spec.args, &args.args);
    lists::map(&mut spec.labels, &args.container_label_rm, &args.container_label_add);
    lists::map(&mut spec.sysctls, &args.sysctl_rm, &args.sysctl_add);
    lists::env(&mut spec.env, &args.env_rm, &args.env_add);
    lists::values(&mut spec.groups, &args.group_rm, &args.group_add);
    let mounts: Vec<_> =
        args.mount_add.iter().cloned().map(create::resolve_relative_source).collect();
    lists::keyed(&mut spec.mounts, &args.mount_rm, &mounts, |it| &it.target);
    lists::keyed(&mut spec.ulimits, &args.ulimit_rm, &args.ulimit_add, |it| &it.name);
    lists::keyed(&mut spec.devices, &args.device_rm, &args.device_add, |it| &it.path_in_container);
    lists::hosts(&mut spec.hosts, &args.host_rm, &args.host_add);
    let dns = spec.dns_config.get_or_insert_default();
    lists::values(&mut dns.nameservers, &args.dns_rm, &args.dns_add);
    lists::values(&mut dns.search, &args.dns_search_rm, &args.dns_search_add);
    lists::values(&mut dns.options, &args.dns_option_rm, &args.dns_option_add);
    if !args.shared.cap_add.is_empty() || !args.shared.cap_drop.is_empty() {
        change_capabilities(spec, &args.shared.cap_add, &args.shared.cap_drop);
    }
}

/// Applies the flags that come from `docker run`.
fn apply_run_flags(spec: &mut ContainerSpec, args: &Update) -> Result<(), CliError> {
    args.run.apply(spec);
    for (mode, flag) in [(&mut spec.pid_mode, &args.run.pid), (&mut spec.ipc_mode, &args.run.ipc)] {
        if flag.as_deref() == Some("private") {
            mode.clear();
        }
    }
    let (remove, add) = (&args.device_cgroup_rule_rm, &args.device_cgroup_rule_add);
    lists::values(&mut spec.device_cgroup_rules, remove, add);
    spec.mounts.retain(|it| it.r#type != "tmpfs" || !args.tmpfs_rm.contains(&it.target));
    lists::keyed(&mut spec.mounts, &[], &args.tmpfs_add, |it| &it.target);
    lists::security_options(&mut spec.privileges, &args.security_opt_rm, &args.security_opt_add)
        .map_err(plain)
}

/// Adding a dropped capability only cancels the drop, and vice versa. `RESET` clears the list.
fn change_capabilities(spec: &mut ContainerSpec, add: &[String], drop: &[String]) {
    let (mut add, mut drop) = (normalize_capabilities(add), normalize_capabilities(drop));
    if let Some(index) = add.iter().position(|name| name == "RESET") {
        add.remove(index);
        spec.capability_add.clear();
    }
    if let Some(index) = drop.iter().position(|name| name == "RESET") {
        drop.remove(index);
        spec.capability_drop.clear();
    }
    drop.retain(|name| !add.contains(name));
    for name in add {
        let before = spec.capability_drop.len();
        spec.capability_drop.retain(|old| *old != name);
        if before == spec.capability_drop.len() {
            spec.capability_add.push(name);
        }
    }
    for name in drop {
        let before = spec.capability_add.len();
        spec.capability_add.retain(|old| *old != name);
        if before == spec.capability_add.len() {
            spec.capability_drop.push(name);
        }
    }
    for list in [&mut spec.capability_add, &mut spec.capability_drop] {
        list.sort();
        list.dedup();
    }
}

/// Normalizes both lists to sorted `CAP_X` or `ALL`. Adding takes precedence over dropping.
pub(crate) fn capabilities(add: &[String], drop: &[String]) -> (Vec<String>, Vec<String>) {
    let all = |list: Vec<String>| {
        if list.iter().any(|name| name == "ALL") { vec!["ALL".to_owned()] } else { list }
    };
    let (add, mut drop) = (all(normalize_capabilities(add)), all(normalize_capabilities(drop)));
    drop.retain(|name| !add.contains(name) || name == "ALL");
    (add, drop)
}

fn normalize_capabilities(list: &[String]) -> Vec<String> {
    let name = |text: &String| {
        let upper = text.trim().to_uppercase();
        let is_normalized = upper == "ALL" || upper == "RESET" || upper.starts_with("CAP_");
        if is_normalized { upper } else { format!("CAP_{upper}") }
    };
    let mut names: Vec<String> = list.iter().map(name).collect();
    names.sort();
    names.dedup();
    names
}
