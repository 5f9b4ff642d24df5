//! Preserves skep's own fields of a service when a client that does not know them updates it.
//!
//! An update replaces the whole spec, and Docker's clients send back only the fields they know. So
//! an extension that is absent from the request keeps its value, and an empty one is removed.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_model::compose_labels::has_compose_labels;
use skep_model::data_name::DataName;
use skep_model::engine::container_spec::ContainerSpec;
use skep_model::engine::extensions::{PortExtensions, ServiceExtensions};
use skep_model::engine::service::{self as json, PortConfig};
use skep_model::network::Network;
use skep_model::protocol::delivery::clean_path;
use skep_model::service::ServiceSpec;

use crate::version::{API_VERSION, ApiVersion};

/// The API version that added seccomp, AppArmor and `NoNewPrivileges` to `Privileges`.
const PRIVILEGES_SINCE: ApiVersion = ApiVersion(44);

/// The API version that added `TmpfsOptions.Options`.
const TMPFS_OPTIONS_SINCE: ApiVersion = ApiVersion(46);

/// The version that added `CreateMountpoint` to bind mounts.
const CREATE_MOUNTPOINT_SINCE: ApiVersion = ApiVersion(42);

/// Ways to pair a requested port with a current one, best first. A port keeps its extensions as
/// long as one of its two numbers stays, so renumbering it does not lift an address restriction.
const PAIRINGS: [fn(&PortConfig, &PortConfig) -> bool; 4] = [
    |new, old| {
        is_same_port(new, old) && new.host_ip == old.host_ip && new.interface == old.interface
    },
    is_same_port,
    |new, old| new.published_port != 0 && new.published_port == old.published_port,
    |new, old| new.target_port == old.target_port,
];

/// Copies the extensions that the client has not `sent` from `current` into `request`.
pub(crate) fn preserve(
    request: &mut json::ServiceSpec,
    sent: &ServiceExtensions,
    current: &ServiceSpec,
    version: ApiVersion,
) {
    let current = super::service::spec(current, API_VERSION);
    if sent.deployment.is_none() {
        preserve_deployment(request, &current);
    }
    request.stopped = sent.stopped.unwrap_or(current.stopped);
    request.schedule = sent.schedule.clone().unwrap_or(current.schedule);
    if sent.time_zone.is_none() && !request.schedule.is_empty() {
        request.time_zone = current.time_zone;
    }
    let (new, old) = (&mut request.task_template, current.task_template);
    if sent.task_template.on_disconnect.is_none() {
        new.on_disconnect = old.on_disconnect;
    }
    let sent_restart = sent.task_template.restart_policy.as_ref();
    if let (Some(new), Some(old)) = (&mut new.restart_policy, old.restart_policy)
        && sent_restart.is_none_or(|it| it.on_interruption.is_none())
        && new.condition == old.condition
    {
        new.on_interruption = old.on_interruption;
    }
    if let (Some(new), Some(old)) = (&mut new.container_spec, old.container_spec) {
        preserve_newer_fields(new, &old, version);
        sent.task_template.container_spec.preserve(new, old);
        // `docker stack deploy` has taken the service over from its Compose project.
        if sent.task_template.container_spec.kind.is_none() && !has_compose_labels(&new.labels) {
            (new.kind, new.name, new.expose) = Default::default();
        }
    }
    if let Some(endpoint) = &mut request.endpoint_spec {
        let old = current.endpoint_spec.unwrap_or_default().ports;
        preserve_ports(&mut endpoint.ports, &sent.endpoint_spec.ports, old);
    }
}

/// Keeps the deployment, apart from the claims on host paths that the request no longer mounts. A
/// request with other mounts or constraints also leaves the data group, which was planned for the old ones.
fn preserve_deployment(request: &mut json::ServiceSpec, current: &json::ServiceSpec) {
    let mut deployment = current.deployment.clone();
    deployment.data.binds.retain(|path| mounts_path(request, path) || !mounts_path(current, path));
    if placement_inputs(request) != placement_inputs(current) {
        (deployment.data.group, deployment.data.constraints) = Default::default();
    }
    request.deployment = deployment;
}

/// The sources of a spec's mounts, and its constraints.
fn placement_inputs(spec: &json::ServiceSpec) -> [BTreeSet<&String>; 2] {
    let task = &spec.task_template;
    let mounts = task.container_spec.iter().flat_map(|it| &it.mounts);
    let constraints = task.placement.iter().flat_map(|it| &it.constraints);
    [mounts.map(|mount| &mount.source).collect(), constraints.collect()]
}

fn mounts_path(spec: &json::ServiceSpec, path: &DataName) -> bool {
    spec.task_template.container_spec.iter().flat_map(|it| &it.mounts).any(|mount| {
        let driver = mount.volume_options.as_ref().and_then(|it| it.driver_config.as_ref());
        let source = driver.and_then(|it| it.options.get("device")).unwrap_or(&mount.source);
        source.starts_with('/') && clean_path(source) == path.as_str()
    })
}

/// Keeps the fixed address on each network that `request` names by its ID or its name.
pub(crate) fn preserve_addresses(
    request: &mut json::ServiceSpec,
    sent: &ServiceExtensions,
    current: &ServiceSpec,
    networks: &[Arc<Network>],
) {
    let attachments = request.task_template.networks.iter_mut().chain(&mut request.networks);
    for (index, new) in attachments.enumerate().filter(|it| it.1.ipv4_address.is_empty()) {
        let is_removed =
            sent.task_template.networks.get(index).is_some_and(|it| it.ipv4_address.is_some());
        let network =
            networks.iter().find(|it| it.name == new.target || it.id.to_string() == new.target);
        let fixed = current
            .task
            .fixed_addresses()
            .find(|fixed| Some(fixed.network) == network.map(|network| network.id));
        if let Some(fixed) = fixed.filter(|_| !is_removed) {
            new.ipv4_address = fixed.address.to_string();
        }
    }
}

/// Keeps the fields that Docker added after the client's API version.
fn preserve_newer_fields(new: &mut ContainerSpec, old: &ContainerSpec, version: ApiVersion) {
    if version < PRIVILEGES_SINCE
        && let Some(old) = old.privileges.clone()
    {
        let new = new.privileges.get_or_insert_default();
        new.seccomp = new.seccomp.take().or(old.seccomp);
        new.app_armor = new.app_armor.take().or(old.app_armor);
        new.no_new_privileges |= old.no_new_privileges;
    }
    if version < CREATE_MOUNTPOINT_SINCE {
        for old in &old.mounts {
            let mut mounts = new.mounts.iter_mut();
            if old.bind_options.as_ref().is_some_and(|it| it.create_mountpoint)
                && let Some(mount) =
                    mounts.find(|it| it.target == old.target && it.source == old.source)
            {
                mount.bind_options.get_or_insert_default().create_mountpoint = true;
            }
        }
    }
    if version >= TMPFS_OPTIONS_SINCE {
        return;
    }
    for mount in new.mounts.iter_mut().filter(|mount| mount.r#type == "tmpfs") {
        let old = old.mounts.iter().find(|old| old.target == mount.target);
        let options = &mut mount.tmpfs_options.get_or_insert_default().options;
        if let Some(old) = old.and_then(|it| it.tmpfs_options.as_ref())
            && options.is_empty()
        {
            options.clone_from(&old.options);
        }
    }
}

fn preserve_ports(ports: &mut Vec<PortConfig>, sent: &[PortExtensions], mut old: Vec<PortConfig>) {
    let mut paired: Vec<Option<PortConfig>> = vec![None; ports.len()];
    for matches in PAIRINGS {
        for (new, pair) in ports.iter().zip(&mut paired).filter(|(_, pair)| pair.is_none()) {
            let at = old.iter().position(|old| protocol(new) == protocol(old) && matches(new, old));
            *pair = at.map(|at| old.remove(at));
        }
    }
    for ((new, sent), pair) in std::mem::take(ports).into_iter().zip(sent).zip(paired) {
        let Some(pair) = pair else {
            ports.push(new);
            continue;
        };
        ports.push(inherit(&new, sent, &pair));
        // Ports that differ only in their address look like duplicates to Docker, which merges them.
        if sent.host_ip.is_none() && sent.interface.is_none() {
            let merged = old.extract_if(.., |old| {
                is_same_port(old, &pair)
                    && (old.host_ip != pair.host_ip || old.interface != pair.interface)
            });
            ports.extend(merged.map(|old| inherit(&new, sent, &old)));
        }
    }
}

/// `new` with the extensions of `old` that were not sent. `HostIP` and `Interface` exclude each
/// other, as do `Source` and `ProxyProtocol`: setting one removes the other.
fn inherit(new: &PortConfig, sent: &PortExtensions, old: &PortConfig) -> PortConfig {
    let choose = |sent: &Option<String>, alternative: &str, old: &str| match sent {
        Some(value) => value.clone(),
        None if alternative.is_empty() => old.to_owned(),
        None => String::new(),
    };
    PortConfig {
        host_ip: choose(&sent.host_ip, &new.interface, &old.host_ip),
        interface: choose(&sent.interface, &new.host_ip, &old.interface),
        source: choose(&sent.source, &new.proxy_protocol, &old.source),
        proxy_protocol: choose(&sent.proxy_protocol, &new.source, &old.proxy_protocol),
        ..new.clone()
    }
}

/// Whether Docker regards two ports as the same.
fn is_same_port(a: &PortConfig, b: &PortConfig) -> bool {
    let key = |it: &PortConfig| (it.published_port, it.target_port, it.publish_mode == "host");
    protocol(a) == protocol(b) && key(a) == key(b)
}

fn protocol(port: &PortConfig) -> &str {
    if port.protocol.is_empty() { "tcp" } else { &port.protocol }
}
