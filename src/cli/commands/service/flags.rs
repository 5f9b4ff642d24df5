//! Applies the flags that `service create` and `service update` share to a spec.

use skep_model::engine::container_spec::ContainerSpec;
use skep_model::engine::service::{ServiceSpec, UpdateConfig};
use skep_model::engine::task::TaskSpec;
use skep_model::engine::{Driver, Labels};

use crate::args::service_flags::ServiceFlags;
use crate::error::{CliError, plain};

/// Rejects the Docker flags that skep does not support yet. They are never ignored.
pub(super) fn check_supported(args: &ServiceFlags) -> Result<(), CliError> {
    reject_unsupported(&[
        ("--credential-spec", args.credential_spec.is_some()),
        ("--isolation", args.isolation.as_deref().is_some_and(|kind| kind != "default")),
    ])
}

/// Fails on the first of these flags that was given.
pub(crate) fn reject_unsupported(flags: &[(&'static str, bool)]) -> Result<(), CliError> {
    match flags.iter().find(|(_, is_set)| *is_set) {
        Some((flag, _)) => Err(plain(format!("{flag} is not yet supported by skep"))),
        None => Ok(()),
    }
}

/// `K=V` pairs as a map; `K` alone has an empty value.
pub(crate) fn labels(pairs: &[String]) -> Labels {
    let pair = |text: &String| {
        let (key, value) = text.split_once('=').unwrap_or((text, ""));
        (key.to_owned(), value.to_owned())
    };
    pairs.iter().map(pair).collect()
}

/// Applies all flags except those for replicas and capabilities, whose rules differ by command.
pub(super) fn apply(spec: &mut ServiceSpec, args: &ServiceFlags) {
    apply_to_task(&mut spec.task_template, args);
    apply_to_container(spec.task_template.container_spec.get_or_insert_default(), args);
    if let Some(mode) = &args.endpoint_mode {
        spec.endpoint_spec.get_or_insert_default().mode = mode.to_lowercase();
    }
    set(&mut spec.schedule, &args.schedule);
    set(&mut spec.time_zone, &args.time_zone);
    update_config(&mut spec.update_config, args);
    rollback_config(&mut spec.rollback_config, args);
}

/// Overwrites a field if its flag was given.
pub(super) fn set<T: Clone>(field: &mut T, value: &Option<T>) {
    if let Some(value) = value {
        *field = value.clone();
    }
}

fn set_some<T: Clone>(field: &mut Option<T>, value: &Option<T>) {
    if value.is_some() {
        field.clone_from(value);
    }
}

fn apply_to_task(template: &mut TaskSpec, args: &ServiceFlags) {
    let resources = template.resources.get_or_insert_default();
    let limits = resources.limits.get_or_insert_default();
    set(&mut limits.nano_cpus, &args.limit_cpu);
    set(&mut limits.memory_bytes, &args.limit_memory);
    set(&mut limits.pids, &args.limit_pids);
    let reservations = resources.reservations.get_or_insert_default();
    set(&mut reservations.nano_cpus, &args.reserve_cpu);
    set(&mut reservations.memory_bytes, &args.reserve_memory);
    if args.restart_condition.is_some()
        || args.restart_delay.is_some()
        || args.restart_max_attempts.is_some()
        || args.restart_window.is_some()
    {
        let restart = template.restart_policy.get_or_insert_default();
        set(&mut restart.condition, &args.restart_condition);
        restart.on_interruption &= args.restart_condition.is_none();
        set_some(&mut restart.delay, &args.restart_delay);
        set_some(&mut restart.max_attempts, &args.restart_max_attempts);
        set_some(&mut restart.window, &args.restart_window);
    }
    set(&mut template.placement.get_or_insert_default().max_replicas, &args.replicas_max_per_node);
    if args.log_driver.is_some() || !args.log_opt.is_empty() {
        // Without `--log-driver`, the options apply to the current driver.
        let name = args.log_driver.clone().or(template.log_driver.take().map(|it| it.name));
        let name = name.unwrap_or_else(|| "json-file".to_owned());
        template.log_driver = Some(Driver { name, options: labels(&args.log_opt) });
    }
    set(&mut template.on_disconnect, &args.on_disconnect);
}

fn apply_to_container(spec: &mut ContainerSpec, args: &ServiceFlags) {
    set(&mut spec.command, &args.entrypoint);
    set(&mut spec.hostname, &args.hostname);
    set(&mut spec.dir, &args.workdir);
    set(&mut spec.user, &args.user);
    set_some(&mut spec.init, &args.init);
    set(&mut spec.stop_signal, &args.stop_signal);
    set(&mut spec.tty, &args.tty);
    set(&mut spec.read_only, &args.read_only);
    set_some(&mut spec.stop_grace_period, &args.stop_grace_period);
    set(&mut spec.oom_score_adj, &args.oom_score_adj);
}

fn update_config(config: &mut Option<UpdateConfig>, args: &ServiceFlags) {
    let has_flags = args.update_parallelism.is_some()
        || args.update_delay.is_some()
        || args.update_monitor.is_some()
        || args.update_failure_action.is_some()
        || args.update_max_failure_ratio.is_some()
        || args.update_order.is_some();
    if has_flags {
        let config = config.get_or_insert_with(default_update_config);
        set(&mut config.parallelism, &args.update_parallelism);
        set(&mut config.delay, &args.update_delay);
        config.monitor = args.update_monitor.or(config.monitor);
        set(&mut config.failure_action, &args.update_failure_action);
        set(&mut config.max_failure_ratio, &args.update_max_failure_ratio);
        set(&mut config.order, &args.update_order);
    }
}

fn rollback_config(config: &mut Option<UpdateConfig>, args: &ServiceFlags) {
    let has_flags = args.rollback_parallelism.is_some()
        || args.rollback_delay.is_some()
        || args.rollback_monitor.is_some()
        || args.rollback_failure_action.is_some()
        || args.rollback_max_failure_ratio.is_some()
        || args.rollback_order.is_some();
    if has_flags {
        let config = config.get_or_insert_with(default_update_config);
        set(&mut config.parallelism, &args.rollback_parallelism);
        set(&mut config.delay, &args.rollback_delay);
        config.monitor = args.rollback_monitor.or(config.monitor);
        set(&mut config.failure_action, &args.rollback_failure_action);
        set(&mut config.max_failure_ratio, &args.rollback_max_failure_ratio);
        set(&mut config.order, &args.rollback_order);
    }
}

/// Swarm's default: one task at a time.
fn default_update_config() -> UpdateConfig {
    UpdateConfig { parallelism: 1, ..UpdateConfig::default() }
}
