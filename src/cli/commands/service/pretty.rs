//! `service inspect --pretty`.

use std::fmt::{self, Write};

use skep_base::duration::format_duration;
use skep_base::units::{bytes_size, format_cpus};
use skep_model::engine::Labels;
use skep_model::engine::container_spec::{ContainerSpec, HealthConfig};
use skep_model::engine::service::{PortConfig, Service, UpdateConfig};
use skep_model::engine::task::{ResourceRequirements, TaskSpec};

use super::{ls, payloads};
use crate::args::run_flags;
use crate::output::age;
use crate::text::{capitalize, write_if_set};

/// Renders a service in Docker's `--pretty` layout. `now` is in Unix microseconds.
pub(crate) fn render(service: &Service, now: i64) -> String {
    let mut out = String::new();
    match write(&mut out, service, now) {
        Ok(()) => out,
        // Writing to a `String` cannot fail.
        Err(fmt::Error) => out,
    }
}

fn write(out: &mut String, service: &Service, now: i64) -> fmt::Result {
    let spec = &service.spec;
    writeln!(out, "\nID:\t\t{}\nName:\t\t{}", service.id, spec.name)?;
    write_pairs(out, "Labels:", &spec.labels)?;
    writeln!(out, "Service Mode:\t{}", capitalize(ls::mode(service)))?;
    if let Some(text) = crate::output::schedule::describe(service) {
        writeln!(out, " Schedule:\t{text}")?;
    }
    if let Some(mode) = &spec.mode.replicated {
        writeln!(out, " Replicas:\t{}", mode.replicas.unwrap_or(1))?;
    }
    if let Some(status) = &service.update_status {
        writeln!(out, "UpdateStatus:\n State:\t\t{}", status.state)?;
        if let Some(time) = status.started_at.as_ref().filter(|time| !time.is_empty()) {
            writeln!(out, " Started:\t{}", age::ago(time, now))?;
        }
        if let Some(time) = status.completed_at.as_ref().filter(|time| !time.is_empty()) {
            writeln!(out, " Completed:\t{}", age::ago(time, now))?;
        }
        writeln!(out, " Message:\t{}", status.message)?;
    }
    write_placement(out, &spec.task_template)?;
    if let Some(config) = &spec.update_config {
        write_update_config(out, "UpdateConfig", "Update order:     ", config)?;
    }
    if let Some(config) = &spec.rollback_config {
        write_update_config(out, "RollbackConfig", "Rollback order:   ", config)?;
    }
    if let Some(container) = &spec.task_template.container_spec {
        self::container(out, container)?;
    }
    if let Some(driver) = &spec.task_template.log_driver {
        writeln!(out, "Log Driver:\n Name:\t\t{}", driver.name)?;
        if !driver.options.is_empty() {
            writeln!(out, " LogOpts:")?;
        }
        for (key, value) in &driver.options {
            writeln!(out, "  {key}:       {value}")?;
        }
        writeln!(out)?;
    }
    if let Some(resources) = &spec.task_template.resources {
        self::resources(out, resources)?;
    }
    let networks = &spec.task_template.networks;
    if !networks.is_empty() {
        write!(out, "Networks:")?;
        networks.iter().try_for_each(|network| write!(out, " {}", network.target))?;
        writeln!(out)?;
    }
    write!(out, "Endpoint Mode:\t{}", service.endpoint.spec.mode)?;
    write_ports(out, &service.endpoint.ports)?;
    let container = spec.task_template.container_spec.as_ref();
    if let Some(check) = container.and_then(|container| container.healthcheck.as_ref()) {
        write_health(out, check)?;
    }
    writeln!(out, "\n")
}

fn write_ports(out: &mut String, port_configs: &[PortConfig]) -> fmt::Result {
    if !port_configs.is_empty() {
        write!(out, "\nPorts:")?;
    }
    for port in port_configs {
        write!(out, "\n PublishedPort = {}\n  Protocol = {}", port.published_port, port.protocol)?;
        write!(
            out,
            "\n  TargetPort = {}\n  PublishMode = {}",
            port.target_port, port.publish_mode
        )?;
        // skep extensions that Docker does not print.
        for (name, value) in [
            ("HostIP", &port.host_ip),
            ("Interface", &port.interface),
            ("Source", &port.source),
            ("ProxyProtocol", &port.proxy_protocol),
        ] {
            if !value.is_empty() {
                write!(out, "\n  {name} = {value}")?;
            }
        }
    }
    // Docker's template leaves a space after the last port.
    write!(out, "{}", if port_configs.is_empty() { "" } else { " " })
}

fn write_health(out: &mut String, check: &HealthConfig) -> fmt::Result {
    let time = format_duration;
    write!(out, "\n Healthcheck:\n  Interval = {}", time(check.interval))?;
    write!(out, "\n  Retries = {}", check.retries)?;
    write!(out, "\n  StartPeriod =\t{}", time(check.start_period))?;
    write!(out, "\n  Timeout =\t{}", time(check.timeout))?;
    if check.test.is_empty() {
        return Ok(());
    }
    write!(out, "\n  Tests:")?;
    check.test.iter().try_for_each(|word| write!(out, "\n\t Test = {word}"))?;
    // Docker's template leaves a space after the last test.
    write!(out, " ")
}

fn write_pairs(out: &mut String, heading: &str, entries: &Labels) -> fmt::Result {
    if entries.is_empty() {
        return Ok(());
    }
    writeln!(out, "{heading}")?;
    entries.iter().try_for_each(|(key, value)| match value.as_str() {
        "" => writeln!(out, " {key}"),
        value => writeln!(out, " {key}={value}"),
    })
}

fn write_placement(out: &mut String, template: &TaskSpec) -> fmt::Result {
    writeln!(out, "Placement:")?;
    let Some(rules) = &template.placement else { return Ok(()) };
    if !rules.constraints.is_empty() {
        writeln!(out, " Constraints:\t[{}]", rules.constraints.join(" "))?;
    }
    if !rules.preferences.is_empty() {
        let spreads = rules.preferences.iter().filter_map(|preference| preference.spread.as_ref());
        let spreads: Vec<String> =
            spreads.map(|spreads| format!("spread={}", spreads.spread_descriptor)).collect();
        writeln!(out, " Preferences:   [{}]", spreads.join(" "))?;
    }
    if rules.max_replicas > 0 {
        writeln!(out, " Max Replicas Per Node:   {}", rules.max_replicas)?;
    }
    Ok(())
}

fn write_update_config(
    out: &mut String,
    heading: &str,
    order: &str,
    config: &UpdateConfig,
) -> fmt::Result {
    writeln!(out, "{heading}:\n Parallelism:\t{}", config.parallelism)?;
    if config.delay > 0 {
        writeln!(out, " Delay:\t\t{}", format_duration(config.delay))?;
    }
    writeln!(out, " On failure:\t{}", config.failure_action)?;
    if let Some(monitor) = config.monitor.filter(|nanos| *nanos > 0) {
        writeln!(out, " Monitoring Period: {}", format_duration(monitor))?;
    }
    writeln!(out, " Max failure ratio: {}\n {order} {}", config.max_failure_ratio, config.order)
}

fn container(out: &mut String, spec: &ContainerSpec) -> fmt::Result {
    writeln!(out, "ContainerSpec:\n Image:\t\t{}", spec.image)?;
    let words = |list: &[String]| list.iter().map(|word| format!("{word} ")).collect::<String>();
    write_if_set(out, " Args:\t\t", &words(&spec.args))?;
    write_if_set(out, " Env:\t\t", &words(&spec.env))?;
    write_if_set(out, " Dir:\t\t", &spec.dir)?;
    if let Some(init) = spec.init {
        writeln!(out, " Init:\t\t{init}")?;
    }
    write_if_set(out, " User: ", &spec.user)?;
    run_flags::pretty(out, spec)?;
    if !spec.capability_add.is_empty() || !spec.capability_drop.is_empty() {
        writeln!(out, "Capabilities:")?;
        for (name, list) in [("Add", &spec.capability_add), ("Drop", &spec.capability_drop)] {
            if !list.is_empty() {
                writeln!(out, " {name}: {}", list.join(", "))?;
            }
        }
    }
    if !spec.sysctls.is_empty() {
        writeln!(out, "SysCtls:")?;
        spec.sysctls.iter().try_for_each(|(key, value)| writeln!(out, " {key}: {value}"))?;
    }
    if !spec.ulimits.is_empty() {
        writeln!(out, "Ulimits:")?;
        for limit in &spec.ulimits {
            writeln!(out, " {}: {}:{}", limit.name, limit.soft, limit.hard)?;
        }
    }
    if !spec.devices.is_empty() {
        writeln!(out, "Devices:")?;
        for device in &spec.devices {
            let container_path = &device.path_in_container;
            writeln!(
                out,
                " {}:{container_path}:{}",
                device.path_on_host, device.cgroup_permissions
            )?;
        }
    }
    if !spec.mounts.is_empty() {
        writeln!(out, "Mounts:")?;
    }
    for mount in &spec.mounts {
        writeln!(out, " Target:\t{}\n  Source:\t{}", mount.target, mount.source)?;
        writeln!(out, "  ReadOnly:\t{}\n  Type:\t\t{}", mount.read_only, mount.r#type)?;
        if let Some(tmpfs) = mount.tmpfs_options.as_ref().filter(|it| !it.options.is_empty()) {
            let options: Vec<_> = tmpfs.options.iter().map(|option| option.join("=")).collect();
            writeln!(out, "  Options:\t{}", options.join(","))?;
        }
    }
    out.write_str(&payloads::pretty(spec))
}

fn resources(out: &mut String, resources: &ResourceRequirements) -> fmt::Result {
    writeln!(out, "Resources:")?;
    if let Some(reserved) =
        resources.reservations.as_ref().filter(|r| r.nano_cpus > 0 || r.memory_bytes > 0)
    {
        writeln!(out, " Reservations:")?;
        write_cpu_and_memory(out, reserved.nano_cpus, reserved.memory_bytes)?;
    }
    if let Some(limits) =
        resources.limits.as_ref().filter(|l| l.nano_cpus > 0 || l.memory_bytes > 0 || l.pids > 0)
    {
        writeln!(out, " Limits:")?;
        write_cpu_and_memory(out, limits.nano_cpus, limits.memory_bytes)?;
        if limits.pids > 0 {
            writeln!(out, "  PIDs:\t\t{}", limits.pids)?;
        }
    }
    Ok(())
}

fn write_cpu_and_memory(out: &mut String, nano_cpus: i64, memory_bytes: i64) -> fmt::Result {
    if nano_cpus > 0 {
        writeln!(out, "  CPU:\t\t{}", format_cpus(nano_cpus))?;
    }
    if memory_bytes > 0 {
        writeln!(out, "  Memory:\t{}", bytes_size(memory_bytes.unsigned_abs()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_health_check_is_dockers_last_section() {
        let mut service = Service::default();
        let without = render(&service, 0);
        assert!(without.ends_with("Endpoint Mode:\t\n\n"), "{without:?}");
        let check = HealthConfig {
            test: vec!["CMD-SHELL".to_owned(), "true".to_owned()],
            interval: 5_000_000_000,
            retries: 2,
            ..HealthConfig::default()
        };
        let container = ContainerSpec { healthcheck: Some(check), ..ContainerSpec::default() };
        service.spec.task_template.container_spec = Some(container);
        let section = "Endpoint Mode:\t\n Healthcheck:\n  Interval = 5s\n  Retries = 2\n  \
            StartPeriod =\t0s\n  Timeout =\t0s\n  Tests:\n\t Test = CMD-SHELL\n\t Test = true \n\n";
        let with = render(&service, 0);
        assert!(with.ends_with(section), "{with:?}");
    }
}
