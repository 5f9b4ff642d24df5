//! Parses the arguments of script commands.

use skep_base::id::NetworkId;
use skep_base::time::Span;
use skep_model::label;
use skep_model::node::Platform;
use skep_model::service::{
    Device, FailureAction, Mode, Mount, NetworkAttachment, OnDisconnect, PublishMode,
    RestartCondition, ServiceSpec, UpdateOrder,
};
use skep_model::task::TaskState;

use crate::fixture;

pub(super) fn parse_seconds(text: &str) -> i64 {
    text.parse::<i64>().unwrap() * 1_000_000
}

pub(super) fn parse_state(text: &str) -> TaskState {
    match text {
        "ready" => TaskState::Ready,
        "starting" => TaskState::Starting,
        "running" => TaskState::Running,
        "complete" => TaskState::Complete,
        "failed" => TaskState::Failed,
        "rejected" => TaskState::Rejected,
        "shutdown" => TaskState::Shutdown,
        _ => panic!("unknown state {text}"),
    }
}

fn parse_action(text: &str) -> FailureAction {
    match text {
        "continue" => FailureAction::Continue,
        "rollback" => FailureAction::Rollback,
        _ => FailureAction::Pause,
    }
}

/// NAME or NAME:OPTION.
fn parse_volume(text: &str) -> Mount {
    let (name, option) = text.split_once(':').unwrap_or((text, ""));
    let labels: &[_] = match option {
        "unpinned" => &[(label::PINNED, false)],
        "shareable" => &[(label::SHAREABLE, true)],
        _ => &[],
    };
    let mut mount = fixture::volume(name, labels);
    mount.read_only = option == "ro";
    if option == "nfs" {
        mount.driver_options.insert("type".to_owned(), "nfs".to_owned());
    }
    mount
}

pub(super) fn apply_options(spec: &mut ServiceSpec, text: &str) {
    for arg in text.split_whitespace() {
        let (key, value) = arg.split_once('=').expect("key=value");
        let number = || value.parse::<u64>().expect("a number");
        let span = || Span::from_secs(number());
        let update = spec.update.get_or_insert_default();
        let (restart, placement) = (&mut spec.task.restart, &mut spec.task.placement);
        match key {
            "image" => value.clone_into(&mut spec.task.container.image),
            "replicas" => spec.mode = Mode::Replicated { replicas: number() },
            "mode" if value == "global" => spec.mode = Mode::Global,
            "mode" if value == "global-job" => spec.mode = Mode::GlobalJob,
            "job" => {
                let (max_concurrent, total) = value.split_once('/').expect("concurrent/total");
                let number = |text: &str| text.parse().unwrap();
                spec.mode = Mode::ReplicatedJob {
                    max_concurrent: number(max_concurrent),
                    total: number(total),
                };
            }
            "compose" => {
                spec.labels.clear();
                skep_model::fixture::mark_compose_service(spec, value, "web", false);
                spec.task.container.labels.clone_from(&spec.labels);
            }
            "schedule" => spec.schedule = fixture::schedule(value),
            "disconnect" => spec.task.on_disconnect = OnDisconnect::Stop,
            "condition" if value == "none" => restart.condition = RestartCondition::None,
            "condition" => restart.condition = RestartCondition::OnFailure,
            "delay" => restart.delay = span(),
            "attempts" => restart.max_attempts = number(),
            "window" => restart.window = span(),
            "parallelism" => update.parallelism = number(),
            "wait" => update.delay = span(),
            "monitor" => update.monitor = span(),
            "action" => update.on_failure = parse_action(value),
            "back" => spec.rollback.get_or_insert_default().on_failure = parse_action(value),
            "ratio" => update.max_failure_ppm = value.parse::<u32>().unwrap() * 10_000,
            "order" if value == "stop-first" => update.order = UpdateOrder::StopFirst,
            "order" => update.order = UpdateOrder::StartFirst,
            "constraint" if value == "none" => placement.constraints.clear(),
            "constraint" => placement.constraints = vec![value.to_owned()],
            "arch" => {
                let platform = Platform { arch: value.to_owned(), ..Platform::default() };
                placement.platforms = vec![platform];
            }
            "max" => placement.max_replicas = number(),
            "gpu" => spec.task.resources.reserve_generic = vec![("gpu".to_owned(), number())],
            "device" => {
                let (path_on_host, path_in_container) = (value.to_owned(), value.to_owned());
                let permissions = "rwm".to_owned();
                let device = Device { path_on_host, path_in_container, permissions };
                spec.task.container.devices = vec![device];
            }
            "port" => {
                let port = fixture::port(value.parse().unwrap(), PublishMode::Host);
                spec.endpoint.ports = vec![port];
            }
            "volume" => spec.task.container.mounts = value.split(',').map(parse_volume).collect(),
            "memory" => spec.task.resources.reserve_memory_bytes = number(),
            "network" => {
                let attach = |id| NetworkAttachment {
                    address: None,
                    network: NetworkId::new(id),
                    aliases: Vec::new(),
                };
                spec.task.networks = value.parse().ok().map(attach).into_iter().collect();
            }
            _ => panic!("unknown key {key}"),
        }
    }
}
