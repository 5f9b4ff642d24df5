//! Validates service specifications. This is the only way to construct a [`ValidSpec`].
//!
//! Error messages match swarmkit's (`manager/controlapi/service.go`), because clients match on
//! them.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::image::reference::Reference;
use super::protocol::delivery::{FileUse, clean_path};
use super::protocol::route::{LISTENERS_MAX, Source};
use super::protocol::tunnel;
use super::service::sharing::Share;
use super::service::{
    ContainerSpec, DeviceRule, EndpointMode, Mode, Mount, MountKind, Port, Protocol, PublishMode,
    RestartCondition, RestartPolicy, ServiceSpec, TaskSpec, check_tmpfs_option,
};
use super::volume_options::MountOptions;
use crate::label;

/// Smallest CPU limit or reservation: 0.001 of a CPU.
pub(crate) const NANO_CPUS_MIN: u64 = 1_000_000;

/// Smallest memory limit or reservation.
pub(crate) const MEMORY_BYTES_MIN: u64 = 4 << 20;

/// Prefixes of the kernel settings that belong to an IPC namespace.
const IPC_SYSCTLS: [&str; 4] = ["kernel.msg", "kernel.sem", "kernel.shm", "fs.mqueue."];

/// Maximum replicas of one service, so that a typo cannot exhaust a small board.
pub(crate) const REPLICAS_MAX: u64 = 100_000;

/// Largest encoded specification. It must fit into one entry of the Raft log.
pub(crate) const SPEC_BYTES_MAX: usize = 1536 << 10;

/// Maximum length of an interface name (`IFNAMSIZ` without the NUL).
const INTERFACE_NAME_BYTES_MAX: usize = 15;

/// A specification that passed every check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "ServiceSpec", into = "ServiceSpec")]
pub struct ValidSpec(ServiceSpec);

impl From<ValidSpec> for ServiceSpec {
    fn from(spec: ValidSpec) -> Self {
        spec.0
    }
}

impl TryFrom<ServiceSpec> for ValidSpec {
    type Error = SpecError;

    fn try_from(spec: ServiceSpec) -> Result<Self, SpecError> {
        spec.validate()
    }
}

/// Why a specification is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SpecError(pub String);

impl ValidSpec {
    #[must_use]
    pub const fn as_spec(&self) -> &ServiceSpec {
        &self.0
    }

    #[must_use]
    pub fn into_spec(self) -> ServiceSpec {
        self.0
    }
}

impl ServiceSpec {
    /// Checks everything that can be checked without the rest of the cluster.
    ///
    /// # Errors
    /// Returns swarm's message for the first violated rule.
    pub fn validate(self) -> Result<ValidSpec, SpecError> {
        check_size(&self)?;
        check_task(&self.task)?;
        check_mode(&self)?;
        check_endpoint(&self)?;
        check_host_network(&self)?;
        check_options(&self)?;
        Ok(ValidSpec(self))
    }

    /// Validates a specification from a client. Also applies the rules added after the first
    /// release, which [`validate`](Self::validate) omits so that stored specifications still decode.
    ///
    /// # Errors
    /// Reports the first violated rule.
    pub fn validate_request(self) -> Result<ValidSpec, SpecError> {
        self.task.container.mounts.iter().try_for_each(check_volume)?;
        check_schedule(&self)?;
        check_sharing(&self)?;
        self.validate()
    }
}

fn reject<T>(text: impl Into<String>) -> Result<T, SpecError> {
    Err(SpecError(text.into()))
}

fn check_size(spec: &ServiceSpec) -> Result<(), SpecError> {
    match postcard::serialized_size(spec) {
        Ok(bytes) if bytes > SPEC_BYTES_MAX => reject(format!(
            "the service spec is too large: it has {bytes} bytes, and the limit is \
             {SPEC_BYTES_MAX}; move large values from its environment, labels or arguments into files"
        )),
        Ok(_) | Err(_) => Ok(()),
    }
}

fn check_task(task: &TaskSpec) -> Result<(), SpecError> {
    let container = &task.container;
    if container.image.is_empty() {
        return reject("ContainerSpec: image reference must be provided");
    }
    if Reference::parse(&container.image).is_err() {
        let image = &container.image;
        return reject(format!("ContainerSpec: \"{image}\" is not a valid repository/tag"));
    }
    let mut targets = BTreeSet::new();
    for mount in &container.mounts {
        if !mount.target.starts_with('/') {
            return reject(format!(
                "invalid mount target, must be an absolute path: {}",
                mount.target
            ));
        }
        if mount.target.split('/').any(|part| part == "..") {
            return reject(format!(
                "invalid mount target, must not contain \"..\": {}",
                mount.target
            ));
        }
        if !targets.insert(mount.target.trim_end_matches('/')) {
            return reject(format!("ContainerSpec: duplicate mount point: {}", mount.target));
        }
        if let MountKind::Bind { source, .. } | MountKind::BindReadOnly { source, .. } = &mount.kind
            && (!source.starts_with('/') || source.split('/').any(|part| part == ".."))
        {
            return reject(format!("invalid mount source, must be an absolute path: {source}"));
        }
        if let MountKind::Volume { subpath, .. } = &mount.kind
            && (subpath.starts_with('/') || subpath.split('/').any(|part| part == ".."))
        {
            return reject(format!(
                "invalid mount config for type \"volume\": subpath must be a relative path within \
                 the volume: {subpath}"
            ));
        }
    }
    check_file_targets(container)?;
    check_resources(task)?;
    check_restart(&task.restart)
}

/// Checks the targets of secrets and configs.
fn check_file_targets(container: &ContainerSpec) -> Result<(), SpecError> {
    let mounts: BTreeSet<String> =
        container.mounts.iter().map(|it| clean_path(&it.target)).collect();
    let mut taken = BTreeMap::new();
    for file in container.files() {
        let FileUse { kind, name, target, .. } = file;
        let last = target.rsplit('/').next().unwrap_or_default();
        if matches!(last, "" | ".")
            || target.contains('\0')
            || target.split('/').any(|it| it == "..")
        {
            return reject(format!(
                "malformed file {kind} reference, invalid target file name provided: the target \
                 {target:?} of {kind} '{name}' must name a file and must not contain \"..\""
            ));
        }
        let path = file.path();
        if mounts.contains(&path) {
            return reject(format!("ContainerSpec: duplicate mount point: {path}"));
        }
        if let Some(other) = taken.insert(path, name) {
            return reject(format!(
                "{kind} references '{other}' and '{name}' have a conflicting target: '{target}'"
            ));
        }
    }
    for (path, name) in &taken {
        let mut parents = path.match_indices('/').map(|(at, _)| &path[..at]);
        if let Some((parent, other)) = parents.find_map(|parent| taken.get_key_value(parent)) {
            return reject(format!(
                "references '{other}' and '{name}' have a conflicting target: '{parent}' cannot be \
                 both a file and a directory"
            ));
        }
    }
    Ok(())
}

fn check_options(spec: &ServiceSpec) -> Result<(), SpecError> {
    let container = &spec.task.container;
    let options = &container.options;
    for rule in &options.device_rules {
        DeviceRule::parse(rule).map_err(SpecError)?;
    }
    for option in container.mounts.iter().flat_map(|mount| &mount.tmpfs_options) {
        check_tmpfs_option(option).map_err(SpecError)?;
    }
    options.check_ranges().map_err(SpecError)?;
    let is_ipc = |name: &&String| IPC_SYSCTLS.iter().any(|prefix| name.starts_with(prefix));
    if let Some(name) = container.sysctls.keys().find(is_ipc).filter(|_| options.host_ipc) {
        return reject(format!(
            "sysctl {name:?} is not allowed in the host's IPC namespace: set it on the node"
        ));
    }
    if spec.task.has_no_network() && !spec.endpoint.ports.is_empty() {
        return reject(
            "a service on network none cannot publish ports: remove the ports or the network",
        );
    }
    Ok(())
}

fn check_volume(mount: &Mount) -> Result<(), SpecError> {
    let MountKind::Volume { labels, .. } = &mount.kind else { return Ok(()) };
    if let Err(reason) = MountOptions::parse(&mount.driver_options) {
        return reject(format!("invalid mount config for type \"volume\": {reason}"));
    }
    for label in [label::PINNED.name, label::SHAREABLE.name] {
        if let Some(value) = labels.get(label).filter(|it| *it != "true" && *it != "false") {
            return reject(format!(
                "invalid mount config for type \"volume\": label {label} must be \"true\" or \
                 \"false\", not {value:?}"
            ));
        }
    }
    Ok(())
}

fn check_resources(task: &TaskSpec) -> Result<(), SpecError> {
    let resources = &task.resources;
    for cpus in [resources.limit_nano_cpus, resources.reserve_nano_cpus] {
        if cpus != 0 && cpus < NANO_CPUS_MIN {
            let cpus = format_small_cpus(cpus);
            return reject(format!("invalid cpu value {cpus}: Must be at least 0.001"));
        }
    }
    for bytes in [resources.limit_memory_bytes, resources.reserve_memory_bytes] {
        if bytes != 0 && bytes < MEMORY_BYTES_MIN {
            return reject(format!("invalid memory value {bytes}: Must be at least 4MiB"));
        }
    }
    Ok(())
}

/// Formats a value below [`NANO_CPUS_MIN`] in CPUs, as Go prints it.
fn format_small_cpus(nano: u64) -> String {
    let digits = nano.to_string();
    if nano >= 100_000 {
        return format!("0.{nano:09}").trim_end_matches('0').to_owned();
    }
    let (first, rest) = digits.split_at(1);
    let rest = rest.trim_end_matches('0');
    let point = if rest.is_empty() { "" } else { "." };
    format!("{first}{point}{rest}e-{:02}", 10 - digits.len())
}

fn check_restart(policy: &RestartPolicy) -> Result<(), SpecError> {
    let day_us = 24 * 3_600 * 1_000_000;
    if policy.delay.0 > 365 * day_us || policy.window.0 > 365 * day_us {
        return reject("TaskSpec: restart-delay and restart-window cannot be longer than a year");
    }
    if policy.on_interruption && policy.condition != RestartCondition::None {
        return reject(
            "TaskSpec: OnInterruption needs the restart condition none: remove it, because the \
             other conditions already restart an interrupted task",
        );
    }
    Ok(())
}

fn check_mode(spec: &ServiceSpec) -> Result<(), SpecError> {
    match spec.mode {
        Mode::Replicated { replicas } | Mode::ReplicatedJob { total: replicas, .. } => {
            if replicas > REPLICAS_MAX {
                return reject(format!(
                    "Number of replicas must be at most {REPLICAS_MAX}, not {replicas}"
                ));
            }
        }
        Mode::Global | Mode::GlobalJob => {
            if spec.task.placement.max_replicas > 0 {
                return reject(
                    "replicas-max-per-node can only be used with replicated or replicated-job mode",
                );
            }
        }
    }
    let job = matches!(spec.mode, Mode::ReplicatedJob { .. } | Mode::GlobalJob);
    if job && spec.update.is_some() {
        return reject("Jobs may not have an update config");
    }
    Ok(())
}

fn check_schedule(spec: &ServiceSpec) -> Result<(), SpecError> {
    let Some(schedule) = &spec.schedule else { return Ok(()) };
    if !spec.mode.is_job() {
        return reject(
            "only a job has a schedule: create the service as a replicated-job or global-job",
        );
    }
    let restart = &spec.task.restart;
    if restart.restarts_interrupted() && restart.max_attempts == 0 {
        return reject(
            "a scheduled job cannot restart without a limit, because a failing run would never end: \
             turn restarts off, or set a maximum number of attempts",
        );
    }
    schedule.check().map_err(SpecError)
}

/// Refuses more published ports of one service than a node can listen on.
///
/// # Errors
/// Reports the count and the limit.
pub fn check_port_count(count: usize) -> Result<(), SpecError> {
    if count <= LISTENERS_MAX {
        return Ok(());
    }
    reject(format!(
        "EndpointSpec: {count} published ports are more than the {LISTENERS_MAX} that a node can \
         listen on; publish a smaller range"
    ))
}

fn check_endpoint(spec: &ServiceSpec) -> Result<(), SpecError> {
    check_port_count(spec.endpoint.ports.len())?;
    let mut seen: BTreeMap<u16, Vec<&Port>> = BTreeMap::new();
    for port in &spec.endpoint.ports {
        if port.target == 0 {
            return reject("EndpointSpec: TargetPort must be between 1 and 65535");
        }
        if port.mode == PublishMode::Ingress && spec.endpoint.mode == EndpointMode::Dnsrr {
            return reject(
                "EndpointSpec: port published with ingress mode can't be used with dnsrr mode",
            );
        }
        check_port_binding(port)?;
        if port.published == 0 {
            continue;
        }
        let same = seen.entry(port.published).or_default();
        if same.iter().any(|other| other.conflicts_with(port)) {
            return reject("EndpointSpec: duplicate published ports provided");
        }
        if same.iter().any(|other| !other.is_consistent_with(port)) {
            return reject(format!(
                "EndpointSpec: port {} is published on several addresses or interfaces: they need the \
                 same target port and source",
                port.published
            ));
        }
        same.push(port);
    }
    Ok(())
}

/// Checks shared namespaces, and the replicas of a service with a fixed address.
fn check_sharing(spec: &ServiceSpec) -> Result<(), SpecError> {
    let (task, sharing) = (&spec.task, spec.task.sharing());
    let is_single = matches!(spec.mode, Mode::Replicated { replicas: ..=1 });
    let is_single_job = matches!(spec.mode, Mode::ReplicatedJob { total: ..=1, .. });
    let container = &task.container;
    let has_network_settings = !(task.networks.is_empty()
        && container.options.network.is_none()
        && spec.endpoint.ports.is_empty()
        && container.hostname.is_empty()
        && container.hosts.is_empty()
        && container.dns.iter().all(|it| *it == Default::default()));
    let rules = [
        (
            task.fixed_addresses().next().is_some() && !is_single && !is_single_job,
            "a fixed address belongs to one task: use one replica, or remove the address",
        ),
        (
            sharing.has_owner_role() && !is_single,
            "other services join the namespaces of this one, so it needs the mode replicated and one replica",
        ),
        (
            sharing.is_used() && spec.mode.is_global(),
            "a global service cannot join the namespaces of another: use the mode replicated",
        ),
        (
            sharing.joined().any(|it| *it == spec.name),
            "a service cannot join its own namespaces: name another service",
        ),
        (
            sharing.network.joined().is_some() && has_network_settings,
            "the service joins the network of another: move its ports, networks, host name, extra \
             hosts and DNS settings to that service",
        ),
        (
            sharing.network == Share::Owner && (task.uses_host_network() || task.has_no_network()),
            "the networks host and none cannot be joined: use host for all these services, or an \
             internal network",
        ),
        (
            sharing.kill_switch && sharing.network != Share::Owner,
            "a kill switch needs a shareable network: set it on the service with the tunnel",
        ),
    ];
    rules.into_iter().find(|it| it.0).map_or(Ok(()), |it| reject(it.1))
}

/// As with `docker run`, the host network excludes other networks and published ports.
fn check_host_network(spec: &ServiceSpec) -> Result<(), SpecError> {
    if !spec.task.uses_host_network() {
        return Ok(());
    }
    if spec.task.networks.len() > 1 {
        return reject("a service on the host's network cannot be connected to any other network");
    }
    if !spec.endpoint.ports.is_empty() {
        return reject(
            "conflicting options: port publishing and the host type network mode: the tasks \
             already listen on their nodes' ports",
        );
    }
    Ok(())
}

/// Checks a port's bind address, interface and source mode. These are skep extensions, so the
/// messages are not swarm's.
fn check_port_binding(port: &Port) -> Result<(), SpecError> {
    let interface = &port.interface;
    if !interface.is_empty() && port.host_ip.is_some() {
        return reject(
            "EndpointSpec: a port is published on an address or on an interface, not both",
        );
    }
    let is_invalid = |c: char| c == '/' || c == ':' || c.is_whitespace() || c.is_control();
    if interface.len() > INTERFACE_NAME_BYTES_MAX
        || interface.contains(is_invalid)
        || matches!(interface.as_str(), "." | "..")
    {
        return reject(format!("EndpointSpec: \"{interface}\" is not the name of an interface"));
    }
    if matches!(
        (port.published, port.protocol),
        (tunnel::PORT, Protocol::Tcp) | (tunnel::MESH_PORT, _)
    ) {
        return reject(format!(
            "EndpointSpec: port '{}' is already in use by the routing mesh; publish another one",
            port.published
        ));
    }
    let has_header = matches!(port.source, Source::ProxyV1 | Source::ProxyV2);
    if has_header && port.protocol != Protocol::Tcp {
        return reject("EndpointSpec: proxy-protocol requires a TCP port");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec_with_label(label: &str, value: &str) -> ServiceSpec {
        let mut spec = crate::fixture::service().spec;
        spec.endpoint.ports.clear();
        spec.task.resources = Default::default();
        spec.mode = Mode::Replicated { replicas: 1 };
        let kind = MountKind::Volume {
            name: "data".to_owned(),
            labels: [(label.to_owned(), value.to_owned())].into(),
            no_copy: false,
            subpath: String::new(),
        };
        spec.task.container.mounts = vec![Mount::new("/data".to_owned(), false, kind)];
        spec
    }

    #[test]
    fn a_bad_volume_label_is_refused_in_a_request_but_still_decodes() {
        for label in [label::PINNED.name, label::SHAREABLE.name] {
            for value in ["true", "false"] {
                spec_with_label(label, value).validate_request().unwrap();
            }
            let bad = spec_with_label(label, "no");
            let error = bad.clone().validate_request().unwrap_err().to_string();
            assert!(error.contains(&format!("{label} must be \"true\" or")), "{error}");
            postcard::from_bytes::<ValidSpec>(&postcard::to_vec(&bad).unwrap()).unwrap();
        }
    }

    #[test]
    fn cpus_print_as_in_go() {
        for (nano, text) in [
            (10_000, "1e-05"),
            (1, "1e-09"),
            (12_500, "1.25e-05"),
            (100_000, "0.0001"),
            (999_000, "0.000999"),
        ] {
            assert_eq!(format_small_cpus(nano), text);
        }
    }
}
