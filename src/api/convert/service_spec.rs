//! Parses and validates the service spec that a client sends.
//!
//! An unsupported feature is rejected if a task would run with less than the user requested. A
//! harmless one is left out here; [`super::service_request`] records it and warns.

use std::sync::Arc;

use skep_base::time::Span;
use skep_daemon::engine::node::zone_rule;
use skep_model::deployment::Deployment;
use skep_model::engine::Driver;
use skep_model::engine::service as json;
use skep_model::engine::task as task_json;
use skep_model::name::Name;
use skep_model::network::{GWBRIDGE, HOST, Network, PREDEFINED};
use skep_model::node::Platform;
use skep_model::protocol::route::Source;
use skep_model::service::{
    EndpointMode, EndpointSpec, FailureAction, LogDriver, Mode, NetworkAttachment, OnDisconnect,
    Placement, Port, Protocol, PublishMode, Resources, RestartCondition, RestartPolicy, Schedule,
    ServiceSpec, TaskSpec, UpdateConfig, UpdateOrder, cron_dialects,
};
use skep_model::spec_check::ValidSpec;

use super::container_spec;
use super::network::is_host;
use super::node::LOG_DRIVERS;
use super::validate::{invalid, parse_non_negative, parse_span};
use crate::errors::ApiError;
use crate::lookup::{Candidate, find};

/// Parses a specification; networks are looked up among `networks`.
///
/// # Errors
/// With Docker's message for the first invalid field.
pub(crate) fn parse(
    spec: json::ServiceSpec,
    networks: &[Arc<Network>],
) -> Result<ValidSpec, ApiError> {
    let name = Name::new(&spec.name).map_err(|bad| invalid(bad.to_string()))?;
    let mut template = spec.task_template;
    if template.networks.is_empty() {
        template.networks = spec.networks;
    }
    // Only a lease keeps a run on a lost node from overlapping the next one.
    if !spec.schedule.is_empty() && template.on_disconnect.is_empty() {
        "stop".clone_into(&mut template.on_disconnect);
    }
    let parsed = ServiceSpec {
        name,
        labels: spec.labels,
        task: task(template, networks)?,
        mode: mode(&spec.mode)?,
        update: spec.update_config.map(|config| update(&config, "update")).transpose()?,
        rollback: spec.rollback_config.map(|config| update(&config, "rollback")).transpose()?,
        endpoint: endpoint(spec.endpoint_spec.unwrap_or_default())?,
        as_written: Default::default(),
        stopped: spec.stopped,
        schedule: schedule(spec.schedule, spec.time_zone)?,
        data_guards: Default::default(),
        deployment: Deployment::try_from(spec.deployment)
            .map_err(|bad| invalid(bad.to_string()))?,
    };
    parsed.validate_request().map_err(|bad| invalid(bad.to_string()))
}

fn schedule(expression: String, zone: String) -> Result<Option<Box<Schedule>>, ApiError> {
    match (expression.is_empty(), zone.is_empty()) {
        (true, true) => Ok(None),
        (true, false) => {
            Err(invalid("a time zone needs a schedule: for the container, set the variable TZ"))
        }
        (false, _) => {
            let (expression, zone) =
                cron_dialects::normalise(&expression, &zone).map_err(invalid)?;
            let zone_rule = zone_rule(&zone).map_err(invalid)?;
            Ok(Some(Box::new(Schedule { expression, zone, zone_rule })))
        }
    }
}

fn task(mut spec: task_json::TaskSpec, networks: &[Arc<Network>]) -> Result<TaskSpec, ApiError> {
    if !matches!(spec.runtime.as_str(), "" | "container") {
        return Err(ApiError::unimplemented(&format!("services of runtime {}", spec.runtime)));
    }
    let Some(container) = spec.container_spec else {
        return Err(invalid("TaskSpec: missing runtime"));
    };
    let mut fixed = spec.networks.iter().filter(|it| !it.ipv4_address.is_empty());
    if fixed.any(|it| is_host(&it.target) || PREDEFINED.contains(&it.target.as_str())) {
        return Err(invalid(
            "a built-in network has no fixed addresses: create a network with a subnet",
        ));
    }
    let mut container = container_spec::parse(container)?;
    container.options.network = super::container_options::take_local_network(&mut spec.networks)?;
    let resources = resources(spec.resources.unwrap_or_default())?;
    let on_disconnect = match spec.on_disconnect.as_str() {
        "" => OnDisconnect::default_for(&container, &resources),
        "keep" => OnDisconnect::Keep,
        "stop" => OnDisconnect::Stop,
        other => return Err(invalid(format!("invalid on-disconnect \"{other}\": keep or stop"))),
    };
    Ok(TaskSpec {
        container,
        resources,
        restart: spec
            .restart_policy
            .map_or_else(|| Ok(RestartPolicy::default()), |p| restart(&p))?,
        placement: placement(spec.placement.unwrap_or_default())?,
        log: spec.log_driver.and_then(log_driver),
        networks: spec
            .networks
            .into_iter()
            .map(|config| attachment(config, networks))
            .collect::<Result<_, _>>()?,
        force_update: spec.force_update,
        on_disconnect,
    })
}

/// `None` selects the default driver.
fn log_driver(driver: Driver) -> Option<LogDriver> {
    let Driver { name, options } = driver;
    LOG_DRIVERS.contains(&name.as_str()).then_some(LogDriver { name, options })
}

fn attachment(
    config: task_json::NetworkAttachmentConfig,
    networks: &[Arc<Network>],
) -> Result<NetworkAttachment, ApiError> {
    if is_host(&config.target) {
        return Ok(NetworkAttachment { network: HOST, aliases: Vec::new(), address: None });
    }
    let candidates = networks.iter().map(|it| Candidate::new(&it.id, &it.name, it.as_ref()));
    let network = find("network", &config.target, candidates)?;
    if network.name == GWBRIDGE {
        return Err(ApiError::new(
            403,
            format!(
                "The network {GWBRIDGE} cannot be used with services. Only networks scoped to the \
                 swarm can be used, such as those created with the overlay driver."
            ),
        ));
    }
    if network.ingress {
        return Err(invalid(
            "Service cannot be explicitly attached to the ingress network \"ingress\"",
        ));
    }
    let address = Some(config.ipv4_address).filter(|it| !it.is_empty());
    let address =
        address.map(|it| it.parse().or(Err(invalid(format!("{it:?} is not an IPv4 address")))));
    Ok(NetworkAttachment {
        network: network.id,
        aliases: config.aliases,
        address: address.transpose()?,
    })
}

fn mode(mode: &json::ServiceMode) -> Result<Mode, ApiError> {
    let json::ServiceMode { replicated, global, replicated_job, global_job } = mode;
    match (replicated, global, replicated_job, global_job) {
        (None, None, None, None) => Ok(Mode::Replicated { replicas: 1 }),
        (Some(it), None, None, None) => Ok(Mode::Replicated { replicas: it.replicas.unwrap_or(1) }),
        (None, Some(_), None, None) => Ok(Mode::Global),
        (None, None, Some(job), None) => {
            let max_concurrent = job.max_concurrent.unwrap_or(1);
            let total = job.total_completions.unwrap_or(max_concurrent);
            Ok(Mode::ReplicatedJob { max_concurrent, total })
        }
        (None, None, None, Some(_)) => Ok(Mode::GlobalJob),
        _ => Err(ApiError::invalid("must specify only one service mode")),
    }
}

fn update(config: &json::UpdateConfig, kind: &str) -> Result<UpdateConfig, ApiError> {
    let default = UpdateConfig::default();
    let (ratio, action) = (config.max_failure_ratio, &config.failure_action);
    if !(0.0..=1.0).contains(&ratio) {
        return Err(invalid(format!(
            "TaskSpec: {kind}-maxfailureratio cannot be less than 0 or bigger than 1"
        )));
    }
    #[allow(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "the ratio is between 0 and 1"
    )]
    let max_failure_ppm = (ratio * 1e6).round() as u32;
    let monitor = parse_span(config.monitor.unwrap_or(0), &format!("TaskSpec: {kind}-monitor"))?;
    Ok(UpdateConfig {
        parallelism: config.parallelism,
        delay: parse_span(config.delay, &format!("TaskSpec: {kind}-delay"))?,
        on_failure: FailureAction::from_field(action)
            .filter(|it| *it != FailureAction::Rollback || kind == "update")
            .ok_or_else(|| invalid(format!("unrecognized {kind} failure action {action}")))?,
        monitor: if monitor == Span::ZERO { default.monitor } else { monitor },
        max_failure_ppm,
        order: UpdateOrder::from_field(&config.order)
            .ok_or_else(|| invalid(format!("unrecognized {kind} order {}", config.order)))?,
    })
}

fn endpoint(spec: json::EndpointSpec) -> Result<EndpointSpec, ApiError> {
    Ok(EndpointSpec {
        mode: EndpointMode::from_field(&spec.mode)
            .ok_or_else(|| invalid(format!("invalid EndpointSpec mode: \"{}\"", spec.mode)))?,
        ports: spec.ports.into_iter().map(port).collect::<Result<_, _>>()?,
    })
}

fn port(port: json::PortConfig) -> Result<Port, ApiError> {
    let number = |value: u32| {
        u16::try_from(value).map_err(|_large| {
            invalid(format!("EndpointSpec: invalid port {value}: must be at most 65535"))
        })
    };
    let mode = PublishMode::from_field(&port.publish_mode)
        .ok_or_else(|| invalid(format!("invalid publish mode value {}", port.publish_mode)))?;
    Ok(Port {
        name: port.name,
        protocol: match port.protocol.as_str() {
            "" | "tcp" => Protocol::Tcp,
            "udp" => Protocol::Udp,
            "sctp" => return Err(ApiError::unimplemented("publishing SCTP ports")),
            other => return Err(invalid(format!("invalid protocol: \"{other}\""))),
        },
        target: number(port.target_port)?,
        published: number(port.published_port)?,
        mode,
        host_ip: match port.host_ip.as_str() {
            "" => None,
            text => Some(
                text.parse().map_err(|_no_ip| invalid(format!("invalid IP address: {text}")))?,
            ),
        },
        interface: port.interface,
        source: source(&port.source, &port.proxy_protocol)?,
    })
}

/// Parses which source address tasks see. This function decides the default for all clients: tasks
/// see the client's address, because the gateway's address would make every visitor look local.
fn source(source: &str, proxy_protocol: &str) -> Result<Source, ApiError> {
    Ok(match (source, proxy_protocol) {
        ("" | "client", "") => Source::Client,
        ("gateway", "") => Source::Gateway,
        ("" | "gateway", "v1") => Source::ProxyV1,
        ("" | "gateway", "v2") => Source::ProxyV2,
        ("client", _) => {
            return Err(invalid("a port has source=client or a proxy-protocol, not both"));
        }
        ("" | "gateway", other) => {
            return Err(invalid(format!("invalid proxy-protocol value {other}")));
        }
        (other, _) => return Err(invalid(format!("invalid source value {other}"))),
    })
}

fn resources(input: task_json::ResourceRequirements) -> Result<Resources, ApiError> {
    let limits = input.limits.unwrap_or_default();
    let reservations = input.reservations.unwrap_or_default();
    let mut reserve_generic = Vec::new();
    for resource in reservations.generic_resources {
        let Some(discrete) = resource.discrete_resource_spec else {
            if resource.named_resource_spec.is_some() {
                continue;
            }
            return Err(invalid("a generic resource needs a DiscreteResourceSpec"));
        };
        let number = parse_non_negative(discrete.value, "generic resource value")?;
        reserve_generic.push((discrete.kind, number));
    }
    Ok(Resources {
        limit_nano_cpus: parse_non_negative(limits.nano_cpus, "cpu value")?,
        limit_memory_bytes: parse_non_negative(limits.memory_bytes, "memory value")?,
        limit_pids: parse_non_negative(limits.pids, "pids limit")?,
        reserve_nano_cpus: parse_non_negative(reservations.nano_cpus, "cpu value")?,
        reserve_memory_bytes: parse_non_negative(reservations.memory_bytes, "memory value")?,
        reserve_generic,
    })
}

fn restart(policy: &task_json::RestartPolicy) -> Result<RestartPolicy, ApiError> {
    let default = RestartPolicy::default();
    let time = |input: Option<i64>, default: Span, field: &str| {
        input.map_or(Ok(default), |nanos| parse_span(nanos, field))
    };
    Ok(RestartPolicy {
        condition: RestartCondition::from_field(&policy.condition).ok_or_else(|| {
            invalid(format!("invalid RestartCondition: \"{}\"", policy.condition))
        })?,
        delay: time(policy.delay, default.delay, "TaskSpec: restart-delay")?,
        max_attempts: policy.max_attempts.unwrap_or(default.max_attempts),
        window: time(policy.window, default.window, "TaskSpec: restart-window")?,
        on_interruption: policy.on_interruption,
    })
}

pub(crate) fn placement(input: task_json::Placement) -> Result<Placement, ApiError> {
    let mut spread = Vec::new();
    for preference in input.preferences {
        let Some(over) = preference.spread else {
            return Err(invalid("placement preference must specify a spread descriptor"));
        };
        spread.push(over.spread_descriptor);
    }
    let platforms = input.platforms.into_iter().map(|platform| Platform {
        os: platform.os,
        arch: architecture(platform.architecture),
        variant: String::new(),
    });
    Ok(Placement {
        constraints: input.constraints,
        spread,
        max_replicas: input.max_replicas,
        platforms: platforms.collect(),
    })
}

/// Normalizes kernel architecture names, which a few clients send, to Go's names.
fn architecture(name: String) -> String {
    match name.as_str() {
        "x86_64" => "amd64".to_owned(),
        "aarch64" => "arm64".to_owned(),
        "armv7l" | "armv6l" => "arm".to_owned(),
        _ => name,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::convert::container;

    #[test]
    fn task_with_device_and_generic_resource_stops_on_disconnect_by_default() {
        let device = r#""Devices": [{"PathOnHost": "/dev/x", "PathInContainer": "/dev/x"}]"#;
        let reservation = r#""Reservations": {"GenericResources": [{"DiscreteResourceSpec": {"Kind": "gpu", "Value": 1}}]}"#;
        for (device, reservation, requested, expected) in [
            (device, reservation, "", OnDisconnect::Stop),
            (device, reservation, "keep", OnDisconnect::Keep),
            (device, "", "", OnDisconnect::Keep),
            ("", reservation, "", OnDisconnect::Keep),
            ("", "", "stop", OnDisconnect::Stop),
        ] {
            let comma = if device.is_empty() { "" } else { "," };
            let text = format!(
                r#"{{"ContainerSpec": {{"Image": "a"{comma}{device}}}, "Resources": {{{reservation}}},
                    "OnDisconnect": "{requested}"}}"#
            );
            let parsed = task(serde_json::from_str(&text).unwrap(), &[]).unwrap();
            assert_eq!(parsed.on_disconnect, expected, "{text}");
            // Sending an inspected spec back must not change it.
            assert_eq!(task(container::task_spec(&parsed), &[]).unwrap(), parsed, "{text}");
        }
        let invalid_spec = task_json::TaskSpec {
            container_spec: Some(Default::default()),
            on_disconnect: "never".to_owned(),
            ..Default::default()
        };
        assert!(task(invalid_spec, &[]).is_err());
    }

    #[test]
    fn unsupported_log_driver_becomes_the_default_one() {
        let parse_driver = |name: &str| {
            let spec = task_json::TaskSpec {
                container_spec: Some(Default::default()),
                log_driver: Some(Driver { name: name.to_owned(), ..Driver::default() }),
                ..Default::default()
            };
            task(spec, &[])
        };
        for name in LOG_DRIVERS {
            assert_eq!(parse_driver(name).unwrap().log.unwrap().name, *name);
        }
        assert!(parse_driver("").unwrap().log.is_none());
        assert!(parse_driver("journald").unwrap().log.is_none());
    }

    #[test]
    fn lowercase_mode_keys_from_docker_py_are_accepted() {
        for (text, expected) in [
            (r#"{"replicated": {"Replicas": 5}}"#, Mode::Replicated { replicas: 5 }),
            (r#"{"global": {}}"#, Mode::Global),
            ("{}", Mode::Replicated { replicas: 1 }),
        ] {
            assert_eq!(mode(&serde_json::from_str(text).unwrap()).unwrap(), expected, "{text}");
        }
    }
}
