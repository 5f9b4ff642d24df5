//! Converts a task's container to the Engine API's list entry and inspection.

use std::sync::Arc;

use skep_base::duration::human_duration;
use skep_base::time::Wall;
use skep_daemon::executor::inspect::ContainerDetails;
use skep_logic::worker::io::ProbeResult;
use skep_logic::worker::{Container, HealthReport, HealthStatus};
use skep_model::engine::image::GraphDriver;
use skep_model::engine::state::RunState;
use skep_model::engine::{Empty, Labels, container as json};
use skep_model::image::reference::strip_digest;
use skep_model::network::Network;
use skep_model::service::{Confinement, ContainerSpec, RestartCondition};
use skep_model::task::Task;

use super::{container_network, container_options, int};

/// Go's zero time.
const NEVER: &str = "0001-01-01T00:00:00Z";

const STORAGE_DRIVER: &str = "overlay2";

/// `State.Status`.
fn status(container: &Container, details: &ContainerDetails) -> RunState {
    match (container.pid, &container.exit) {
        _ if container.task.only_creates() => RunState::Created,
        (Some(_), _) if details.is_paused => RunState::Paused,
        (Some(_), _) => RunState::Running,
        (None, Some(_)) if container.is_restarting => RunState::Restarting,
        (None, Some(_)) => RunState::Exited,
        (None, None) => RunState::Created,
    }
}

/// `State.Health.Status`, or `none`.
#[must_use]
pub(crate) fn health_status(health: Option<&HealthReport>) -> &'static str {
    match health.map(|health| health.status) {
        Some(HealthStatus::Starting) => "starting",
        Some(HealthStatus::Healthy) => "healthy",
        Some(HealthStatus::Unhealthy) => "unhealthy",
        None => "none",
    }
}

/// An entry of the container list.
#[must_use]
pub(crate) fn summary(
    container: &Container,
    details: &ContainerDetails,
    networks: &[Arc<Network>],
    now: Wall,
) -> json::ContainerSummary {
    let (task, spec) = (&container.task, &details.spec);
    let settings = container_network::settings(container, &details.exposed_ports, networks);
    let quote = |arg: &String| if arg.contains(' ') { format!("'{arg}'") } else { arg.clone() };
    json::ContainerSummary {
        size_rw: 0,
        size_root_fs: 0,
        id: task.container_id().to_string(),
        names: vec![format!("/{}", task.display_name())],
        image: image_name(task, spec),
        image_id: image_id(details),
        command: spec.command.iter().chain(&spec.args).map(quote).collect::<Vec<_>>().join(" "),
        created: int(details.created.unwrap_or(task.meta.created).0 / 1_000_000),
        ports: container_network::summary_ports(settings.ports),
        labels: labels(task, spec),
        state: status(container, details),
        status: status_text(container, details, now),
        host_config: json::SummaryHostConfig { network_mode: container_network::mode(task) },
        network_settings: json::SummaryNetworks { networks: settings.networks },
        mounts: mount_points(details),
    }
}

/// `Up 5 minutes (healthy)`, `Exited (1) 2 hours ago` or `Created`.
fn status_text(container: &Container, details: &ContainerDetails, now: Wall) -> String {
    let since = |time: Wall| human_duration(now.0.saturating_sub(time.0) / 1_000_000);
    match (container.pid, &container.exit) {
        (Some(_), _) => {
            let health = match health_status(container.health.as_ref()) {
                _ if details.is_paused => " (Paused)".to_owned(),
                "none" => String::new(),
                "starting" => " (health: starting)".to_owned(),
                health => format!(" ({health})"),
            };
            format!(
                "Up {}{health}",
                since(details.started.unwrap_or(container.task.status.timestamp))
            )
        }
        (None, Some(exit)) if !container.task.only_creates() => {
            let state = if container.is_restarting { "Restarting" } else { "Exited" };
            format!("{state} ({}) {} ago", exit.code, since(exit.at))
        }
        (None, _) => "Created".to_owned(),
    }
}

/// A container's inspection.
#[must_use]
pub(crate) fn inspect(
    container: &Container,
    details: &ContainerDetails,
    networks: &[Arc<Network>],
) -> json::ContainerInspect {
    let (task, spec) = (&container.task, &details.spec);
    let mut argv = spec.command.iter().chain(&spec.args).cloned();
    let exposed = container_network::exposed_ports(task, &details.exposed_ports).into_iter();
    let exposed = exposed.chain(container_network::bindings(task).into_keys());
    json::ContainerInspect {
        id: task.container_id().to_string(),
        created: details.created.unwrap_or(task.meta.created).to_string(),
        path: argv.next().unwrap_or_default(),
        args: argv.collect(),
        state: state(container, details),
        image: image_id(details),
        log_path: details.log_path.display().to_string(),
        name: format!("/{}", task.display_name()),
        driver: STORAGE_DRIVER.to_owned(),
        platform: "linux".to_owned(),
        app_armor_profile: details.apparmor_profile.clone(),
        host_config: host_config(task, spec),
        graph_driver: GraphDriver { name: STORAGE_DRIVER.to_owned(), data: Labels::new() },
        mounts: mount_points(details),
        config: json::ContainerConfig {
            hostname: spec.hostname.clone(),
            user: spec.user.clone(),
            exposed_ports: exposed.map(|port| (port, Empty::default())).collect(),
            tty: spec.tty,
            open_stdin: spec.open_stdin,
            env: spec.env.clone(),
            cmd: spec.args.clone(),
            healthcheck: spec.health.as_ref().map(super::container::health),
            image: image_name(task, spec),
            working_dir: spec.dir.clone(),
            entrypoint: spec.command.clone(),
            labels: labels(task, spec),
            stop_signal: spec.stop_signal.clone(),
            stop_timeout: spec.stop_grace.map(|grace| grace.as_std().as_secs()),
            ..json::ContainerConfig::default()
        },
        network_settings: container_network::settings(container, &details.exposed_ports, networks),
        ..json::ContainerInspect::default()
    }
}

/// Compose shows the tag without the digest, and update checkers look that name up.
fn image_name(task: &Task, spec: &ContainerSpec) -> String {
    if task.kind().is_compose() { strip_digest(&spec.image) } else { &spec.image }.to_owned()
}

/// The image's ID, or its reference if the ID is unknown.
fn image_id(details: &ContainerDetails) -> String {
    details.image.map_or_else(|| details.spec.image.clone(), |id| id.to_string())
}

fn labels(task: &Task, spec: &ContainerSpec) -> Labels {
    let mut labels = spec.labels.clone();
    // Filters match this label, so neither the user nor an image may set it.
    skep_model::label::CONTAINER_NAME.remove(&mut labels);
    labels.extend(task.container_labels());
    labels
}

fn state(container: &Container, details: &ContainerDetails) -> json::ContainerState {
    let time = |time: Option<Wall>| time.map_or_else(|| NEVER.to_owned(), |time| time.to_string());
    let exit = container.exit.as_ref();
    json::ContainerState {
        status: status(container, details),
        running: container.pid.is_some(),
        restarting: container.is_restarting,
        paused: details.is_paused,
        oom_killed: details.oom_killed,
        pid: container.pid.map_or(0, i64::from),
        exit_code: exit.map_or(0, |exit| i64::from(exit.code)),
        started_at: time(details.started),
        finished_at: time(exit.map(|exit| exit.at)),
        health: container.health.as_ref().map(health),
        ..json::ContainerState::default()
    }
}

/// The health with the most recent probe as its log.
fn health(report: &HealthReport) -> json::Health {
    let log = report.last_probe.iter().map(|probe| {
        let (exit_code, output) = match &probe.result {
            ProbeResult::Exited { code, output } => (*code, output.clone()),
            ProbeResult::TimedOut | ProbeResult::NotRun => {
                (-1, "Health check exceeded timeout".to_owned())
            }
        };
        let (start, end) = (probe.started.to_string(), probe.ended.to_string());
        json::HealthcheckResult { start, end, exit_code, output }
    });
    json::Health {
        status: health_status(Some(report)).to_owned(),
        failing_streak: report.failures,
        log: log.collect(),
    }
}

fn host_config(task: &Task, spec: &ContainerSpec) -> json::HostConfig {
    let resources = &task.spec.resources;
    let converted = super::container::container(spec);
    let dns = converted.dns_config.unwrap_or_default();
    let log = task.spec.log.as_ref();
    json::HostConfig {
        log_config: json::LogConfig {
            r#type: log.map_or("json-file", |log| &log.name).to_owned(),
            config: log.map(|log| log.options.clone()).unwrap_or_default(),
        },
        network_mode: container_network::mode(task),
        port_bindings: container_network::bindings(task),
        restart_policy: restart_policy(task),
        cap_add: converted.capability_add,
        cap_drop: converted.capability_drop,
        dns: dns.nameservers,
        dns_options: dns.options,
        dns_search: dns.search,
        extra_hosts: spec.hosts.iter().flat_map(|line| extra_hosts(line)).collect(),
        group_add: converted.groups,
        oom_score_adj: spec.oom_score_adj,
        readonly_rootfs: spec.read_only,
        security_opt: security_opt(spec),
        runtime: "runc".to_owned(),
        memory: resources.limit_memory_bytes,
        nano_cpus: resources.limit_nano_cpus,
        devices: converted.devices,
        pids_limit: Some(resources.limit_pids).filter(|limit| *limit > 0),
        ulimits: converted.ulimits,
        sysctls: converted.sysctls,
        mounts: task.spec.container.mounts.iter().map(super::container::mount).collect(),
        init: spec.init,
        ..container_options::to_host_config(&spec.options)
    }
}

/// Only a container that outlives its task is ever restarted.
fn restart_policy(task: &Task) -> json::ContainerRestartPolicy {
    let policy = &task.spec.restart;
    let (name, attempts) = match task.container.map(|_| policy.condition) {
        None | Some(RestartCondition::None) => ("no", 0),
        Some(RestartCondition::OnFailure) => ("on-failure", policy.max_attempts),
        Some(RestartCondition::Any) => ("unless-stopped", 0),
    };
    json::ContainerRestartPolicy { name: name.to_owned(), maximum_retry_count: attempts }
}

/// Turns `IP name [alias…]` into one `name:IP` per name.
fn extra_hosts(line: &str) -> impl Iterator<Item = String> {
    let mut fields = line.split_whitespace();
    let address = fields.next().unwrap_or_default();
    fields.map(move |name| format!("{name}:{address}"))
}

fn security_opt(spec: &ContainerSpec) -> Vec<String> {
    let unconfined = spec.options.unconfined.iter().map(|confinement| match confinement {
        Confinement::Seccomp => "seccomp=unconfined",
        Confinement::AppArmor => "apparmor=unconfined",
        Confinement::SeLinux => "label=disable",
        Confinement::SystemPaths => "systempaths=unconfined",
    });
    let no_new_privileges = spec.no_new_privileges.then_some("no-new-privileges");
    let profile = &spec.options.apparmor_profile;
    let profile = (!profile.is_empty()).then(|| format!("apparmor={profile}"));
    unconfined.chain(no_new_privileges).map(str::to_owned).chain(profile).collect()
}

fn mount_points(details: &ContainerDetails) -> Vec<json::MountPoint> {
    let mounts = details.spec.mounts.iter().map(super::container::mount);
    let points = mounts.map(|mount| {
        let mut point = json::MountPoint {
            destination: mount.target,
            rw: !mount.read_only,
            ..json::MountPoint::default()
        };
        if mount.r#type == "volume" {
            let path = details.volume_paths.get(&mount.source);
            point.source = path.map(|path| path.display().to_string()).unwrap_or_default();
            (point.name, point.driver) = (mount.source, "local".to_owned());
        } else if mount.r#type == "bind" {
            let propagation = mount.bind_options.map(|it| it.propagation);
            let propagation = propagation.filter(|it| !it.is_empty());
            point.propagation = propagation.unwrap_or_else(|| "rprivate".to_owned());
            point.source = mount.source;
        }
        json::MountPoint { r#type: mount.r#type, ..point }
    });
    points.collect()
}
