//! Parsing and formatting helpers for the worker's test scripts.

use std::net::{IpAddr, Ipv4Addr};

use skep_base::id::NetworkId;
use skep_base::time::Span;
use skep_model::lease::Lease;
use skep_model::protocol::route::{Backend, Listener};
use skep_model::service::{
    Health, NetworkAttachment, OnDisconnect, Port, PublishMode, RestartCondition,
};
use skep_model::service::{Mount, MountKind};
use skep_model::task::{Address, Task, TaskState};

use super::name;
use crate::fixture;
use crate::worker::io::Action;

/// An overlay network for task-to-task traffic.
const BACKEND_NETWORK: NetworkId = NetworkId::new(2);

pub(super) fn format_action(action: &Action) -> String {
    match action {
        Action::Prepare(prepare) => {
            let (env, networks) = (&prepare.container.env, prepare.networks.len());
            assert_eq!(networks, prepare.task.addresses.len());
            if env.is_empty() { "prepare".to_owned() } else { format!("prepare {env:?}") }
        }
        Action::Start { deadline: None, .. } => "start".to_owned(),
        Action::Start { deadline: Some(deadline), .. } => {
            format!("start by {:.1} s", deadline.0 as f64 / 1e6)
        }
        Action::SetGate(gate) => format!("set {gate:?}"),
        Action::Stop => "stop".to_owned(),
        Action::CheckConnections { .. } => "check-connections".to_owned(),
        Action::Kill => "kill".to_owned(),
        Action::Clean => "clean".to_owned(),
        Action::Remove => "remove".to_owned(),
        Action::Persist => "remember".to_owned(),
    }
}

/// Parses `INTERVAL,TIMEOUT,RETRIES[,START PERIOD]` into a health check that runs `parse_health_check`.
fn parse_health_check(text: &str) -> Health {
    let mut all = text.split(',').map(|number| number.parse::<u64>().unwrap());
    let mut next = || all.next().map(Span::from_secs);
    let test = vec!["CMD".to_owned(), "look".to_owned()];
    let (interval, timeout) = (next(), next());
    let retries = next().map(|count| u32::try_from(count.0 / 1_000_000).unwrap());
    Health { test, interval, timeout, retries, start_period: next(), start_interval: None }
}

pub(super) fn format_listener(listener: &Listener) -> String {
    let backend = |it: &Backend| {
        let remote = if it.node.is_some() { " away" } else { "" };
        format!("{}({}{remote})", name(it.task), it.addr)
    };
    let backends: Vec<String> = listener.backends.iter().map(backend).collect();
    format!("{} to [{}]", listener.key.port, backends.join(" "))
}

/// Parses `NAME=ADDRESS`, or `NAME=` for an interface without an address.
pub(super) fn parse_interface(text: &str) -> (String, Vec<IpAddr>) {
    let (name, address) = text.split_once('=').expect("name=address");
    (name.to_owned(), address.parse().into_iter().collect())
}

pub(super) fn apply_options(task: &mut Task, text: &str) {
    for arg in text.split_whitespace() {
        let (key, value) = arg.split_once('=').expect("key=value");
        let port = |mode| Port {
            published: if key == "open" { 0 } else { value.parse().unwrap() },
            ..fixture::port(0, mode)
        };
        match key {
            "desired" => task.desired = parse_state(value),
            "state" => task.status.state = parse_state(value),
            "port" => task.ports = vec![port(PublishMode::Ingress)],
            "hostport" | "open" => task.ports = vec![port(PublishMode::Host)],
            "net" => {
                let (network, aliases) = (BACKEND_NETWORK, Vec::new());
                task.spec.networks = vec![NetworkAttachment { address: None, network, aliases }];
                let address = Ipv4Addr::new(10, 0, 1, value.parse().unwrap());
                task.addresses.push(Address { network, address });
            }
            "link" => value.clone_into(&mut task.ports[0].interface),
            "grace" => {
                task.spec.container.stop_grace = Some(Span::from_secs(value.parse().unwrap()));
            }
            "env" => task.spec.container.env.push(value.to_owned()),
            "volume" => task.spec.container.mounts.push(fixture::volume(value, &[])),
            "bind" => {
                let source = value.to_owned();
                let kind =
                    MountKind::Bind { source, propagation: <_>::default(), non_recursive: false };
                task.spec.container.mounts.push(Mount::new("/data".into(), false, kind));
            }
            "claims" => {
                task.deployment.data.binds = vec![value.into()];
            }
            "slot" => task.slot = value.parse().unwrap(),
            "leased" => task.spec.on_disconnect = OnDisconnect::Stop,
            "failover" => {
                let delay = Span::from_secs(value.parse().unwrap());
                task.set_standby_lease(Some(Lease::for_failover(&task.spec, delay)));
            }
            "restart" => {
                task.spec.restart.on_interruption = value == "on-interruption";
                task.spec.restart.condition = match value {
                    "none" | "on-interruption" => RestartCondition::None,
                    "on-failure" => RestartCondition::OnFailure,
                    _ => RestartCondition::Any,
                };
            }
            "delay" => task.spec.restart.delay = Span::from_secs(value.parse().unwrap()),
            "attempts" => task.spec.restart.max_attempts = value.parse().unwrap(),
            "window" => task.spec.restart.window = Span::from_secs(value.parse().unwrap()),
            "unhealthy" => task.spec.container.options.keep_unhealthy = value == "keep",
            "health" => task.spec.container.health = Some(parse_health_check(value)),
            _ => panic!("unknown key {key}"),
        }
    }
}

fn parse_state(text: &str) -> TaskState {
    let all = [
        TaskState::Assigned,
        TaskState::Ready,
        TaskState::Running,
        TaskState::Complete,
        TaskState::Shutdown,
        TaskState::Failed,
        TaskState::Remove,
        TaskState::Orphaned,
    ];
    all.into_iter().find(|candidate| candidate.as_str() == text).expect("a state")
}
