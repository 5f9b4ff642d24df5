//! Orders the services of a deploy by their dependencies and published ports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use skep_compose::diagnostic::Diagnostics;
use skep_model::engine::service::{PortConfig, Service};
use skep_model::problem::Problem;
use skep_model::service::sharing::SERVICE_PREFIX;

use super::services::ServicePlan;
use crate::client::Client;
use crate::deploy::wait::is_idle;
use crate::error::CliError;
use crate::tasks;

/// Leaves out the services whose ports are free, because they are stopped or exited.
pub(crate) fn port_holders<'a>(
    client: &Client,
    planned: &[ServicePlan],
    existing: &[&'a Service],
) -> Result<Vec<&'a Service>, CliError> {
    let changed = planned.iter().filter(|it| it.needs_write());
    let mut endpoints = changed.flat_map(|it| &it.desired.spec.endpoint_spec);
    let tasks = if endpoints.any(|it| !it.ports.is_empty()) {
        tasks::fetch(client, &<_>::default())?
    } else {
        Vec::new()
    };
    Ok(existing.iter().copied().filter(|it| !is_idle(it, &tasks)).collect())
}

/// Reports published ports that are taken. If a service of the stack gives up a port that another
/// one takes, the first is written first. `existing` excludes the services that the deploy removes.
pub(crate) fn check_ports(
    services: &mut [ServicePlan],
    existing: &[&Service],
    diagnostics: &mut Diagnostics,
) {
    let in_file: BTreeSet<String> = services.iter().map(|it| it.name().to_owned()).collect();
    // For each port number, who has it now and who will have it: (service, port, is planned).
    let mut holders: BTreeMap<u32, Vec<(String, PortConfig, bool)>> = BTreeMap::new();
    for service in existing {
        for port in &service.endpoint.ports {
            let holder = (service.spec.name.clone(), port.clone(), false);
            holders.entry(port.published_port).or_default().push(holder);
        }
    }
    for service in services.iter_mut().filter(|it| !it.desired.spec.stopped) {
        let ports = service.desired.spec.endpoint_spec.iter().flat_map(|endpoint| &endpoint.ports);
        let mut reported = BTreeSet::new();
        for port in ports.filter(|port| port.published_port != 0) {
            let others = holders.entry(port.published_port).or_default();
            let name = &service.desired.spec.name;
            for (other, _, is_planned) in
                others.iter().filter(|it| it.0 != *name && ports_conflict(port, &it.1))
            {
                if !is_planned && in_file.contains(other) {
                    service.port_predecessors.insert(other.clone());
                } else if reported.insert(other.clone()) {
                    let (number, protocol) = (port.published_port, &port.protocol);
                    let message = format!(
                        "port {number}/{protocol} is also published by service {other}: change or stop one"
                    );
                    service.desired.origin.error(diagnostics, Problem::new(message).about(other));
                }
            }
            others.push((name.clone(), port.clone(), true));
        }
    }
    for at in 0..services.len() {
        let member = &services[at];
        let container = member.desired.spec.task_template.container_spec.as_ref();
        let owner = container.and_then(|it| it.network_mode.strip_prefix(SERVICE_PREFIX));
        let takes_port = |it: &&ServicePlan| {
            Some(it.name()) == owner && it.port_predecessors.contains(member.name())
        };
        services[at].port_successor =
            services.iter().find(takes_port).map(|it| it.name().to_owned());
    }
}

/// Whether the manager refuses two services with these ports of the same number.
fn ports_conflict(a: &PortConfig, b: &PortConfig) -> bool {
    let address =
        |port: &PortConfig| port.host_ip.parse::<IpAddr>().ok().filter(|ip| !ip.is_unspecified());
    let addresses_differ = address(a).zip(address(b)).is_some_and(|(a, b)| a != b);
    let interfaces_differ =
        !a.interface.is_empty() && !b.interface.is_empty() && a.interface != b.interface;
    let both_host = a.publish_mode == "host" && b.publish_mode == "host";
    a.protocol == b.protocol && !addresses_differ && !interfaces_differ && !both_host
}

/// Sorts `services` so that each follows those that it waits for.
pub(crate) fn sort(
    mut services: Vec<ServicePlan>,
    diagnostics: &mut Diagnostics,
) -> Vec<ServicePlan> {
    let mut waiting: BTreeSet<String> = services.iter().map(|it| it.name().to_owned()).collect();
    let mut sorted = Vec::new();
    while !services.is_empty() {
        let before = sorted.len();
        sorted.extend(services.extract_if(.., |service| {
            let dependencies = service.awaited().map(|it| &it.service);
            let is_unblocked =
                !dependencies.chain(&service.port_predecessors).any(|name| waiting.contains(name));
            is_unblocked && waiting.remove(service.name())
        }));
        if sorted.len() == before {
            // The loader has refused cycles of `depends_on` alone.
            let service =
                services.iter().find(|it| !it.port_predecessors.is_empty()).unwrap_or(&services[0]);
            let others: Vec<&str> = service.port_predecessors.iter().map(String::as_str).collect();
            let message = format!(
                "the service takes a port from {}, which has to wait for it in turn: remove the \
                 port in one deploy, and add it in the next",
                others.join(", ")
            );
            service.desired.origin.error(diagnostics, Problem::new(message).about_all(others));
            break;
        }
    }
    sorted
}

#[cfg(test)]
mod tests {
    use skep_model::engine::service::EndpointSpec;

    use super::*;

    /// `NAME=NUMBER[,ADDRESS]`
    fn service(text: &str) -> Service {
        let (name, port) = text.split_once('=').unwrap();
        let (number, address) = port.split_once(',').unwrap_or((port, ""));
        let port = PortConfig {
            published_port: number.parse().unwrap(),
            host_ip: address.to_owned(),
            protocol: "tcp".to_owned(),
            ..PortConfig::default()
        };
        let mut service = Service::default();
        service.spec.name = name.to_owned();
        service.endpoint.ports = vec![port.clone()];
        service.spec.endpoint_spec = Some(EndpointSpec { ports: vec![port], ..<_>::default() });
        service
    }

    #[test]
    fn a_port_is_released_before_it_is_taken() {
        for (existing, desired, expected) in [
            ("a=80 b=81", "a=80 b=81", "a b"),
            ("a=81 b=80", "a=80 b=82", "b a"),
            ("other=80,127.0.0.1", "a=80,127.0.0.2", "a"),
            ("other=80", "a=80,127.0.0.1", "port 80/tcp is also published by service other"),
            ("a=1", "a=80 b=80", "port 80/tcp is also published by service a"),
            ("a=80 b=81", "a=81 b=80", "the service takes a port from b"),
        ] {
            let existing: Vec<Service> = existing.split(' ').map(service).collect();
            let plan = |text| {
                let mut plan = ServicePlan::default();
                plan.desired.spec = service(text).spec;
                plan
            };
            let mut plans: Vec<ServicePlan> = desired.split(' ').map(plan).collect();
            let mut diagnostics = Diagnostics::default();
            check_ports(&mut plans, &existing.iter().collect::<Vec<_>>(), &mut diagnostics);
            let sorted = sort(plans, &mut diagnostics);
            match diagnostics.errors.as_slice() {
                [] => {
                    let names: Vec<&str> = sorted.iter().map(ServicePlan::name).collect();
                    assert_eq!(names.join(" "), expected);
                }
                [error] => assert!(error.message.cause.starts_with(expected), "{desired}: {error}"),
                errors => panic!("{errors:?}"),
            }
        }
    }
}
