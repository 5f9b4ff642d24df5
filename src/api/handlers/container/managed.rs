//! Starts, stops and restarts containers through the store. Needs a manager with a quorum.
//!
//! The only replica of a service is changed through `Stopped` and `ForceUpdate`, as by `compose stop`
//! and `start`. One of several is changed with a [`ReplicaCommand`].

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use skep_base::id::NodeId;
use skep_base::time::Span;
use skep_logic::command::Command;
use skep_logic::view::View;
use skep_model::container::ReplicaCommand;
use skep_model::error_code::ErrorCode;
use skep_model::name::Name;
use skep_model::node::NodeState;
use skep_model::problem::Problem;
use skep_model::service::{Mode, Service};
use skep_model::task::Task;

use super::lifecycle::{self, STOP_GRACE, is_always_replaced};
use super::{find, lookup, with_created};
use crate::Api;
use crate::errors::ApiError;
use crate::request::ApiRequest;
use crate::respond::Reply;

/// How long the new task may take to start, in addition to the old task's grace period.
pub(super) const START_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a copy waits for its container, whose image may have to be pulled.
const CREATE_TIMEOUT: Duration = Duration::from_secs(300);

/// The interval of the checks for a start or a stop.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The attempts at an update, whose version another write can outdate. Then the request fails.
const UPDATE_ATTEMPTS_MAX: u32 = 5;

/// The task's service, if a manager performs `action` instead of the task's node.
pub(super) fn service_for<'a>(view: &'a View, task: &Task, action: &str) -> Option<&'a Service> {
    let service = view.services.iter().find(|it| it.id == task.service)?;
    let spec = &service.spec;
    let is_lasting = spec.keeps_containers() && (spec.has_one_slot() || !spec.mode.is_job());
    let is_single = spec.mode == Mode::Replicated { replicas: 1 };
    // An update would confirm the stored definition of a held service.
    let is_held = service.hold().is_some();
    // An update would also resume a failed one, and so replace a working definition.
    let would_change =
        task.has_running_container() && task.is_outdated(service) && !task.awaits_restart(service);
    let restarts_itself = task.has_running_container() && is_always_replaced(task);
    let is_managed = match action {
        "stop" => is_lasting,
        "start" if task.status.is_stopped_locally() && task.is_active() => false,
        _ if is_held || would_change => false,
        "start" => is_lasting || is_single,
        "restart" => (is_lasting && task.container.is_some()) || (is_single && !restarts_itself),
        _ => false,
    };
    is_managed.then_some(service)
}

/// Performs `action` and waits for its result. `None` leaves it to the container's node.
pub(super) fn run(
    api: &Api,
    name_or_id: &str,
    action: &str,
    request: &ApiRequest<'_>,
) -> Result<Option<Reply>, ApiError> {
    let view = (!request.is_forwarded()).then(|| api.engine.view_if_quorum());
    let Some(Ok(Some(view))) = view else { return Ok(None) };
    let view = with_created(view);
    let Ok(task) = lookup(&view, name_or_id) else { return Ok(None) };
    let Some(service) = service_for(&view, task, action) else { return Ok(None) };
    let is_down =
        |owner: &&Name| view.services.iter().all(|it| it.spec.name != **owner || it.spec.stopped);
    if let Some(owner) =
        service.spec.task.sharing().joined().find(is_down).filter(|_| action != "stop")
    {
        let text =
            format!("service {owner}, whose namespaces it joins, is not running: start that first");
        return Err(ApiError::new(409, text));
    }
    let replica = Replica { api, request, service, task };
    let active = replica.tasks(&view).filter(|it| it.is_active());
    // An older task may be on a node that is down.
    let running = active.filter(|it| it.has_running_container()).max_by_key(|it| it.meta.created);
    if let Some(task) = running {
        let (name, remote) = (task.container_name(), task.node.filter(|_| task.node != view.node));
        if action != "start" {
            match stop_as_requested(api, &name, remote, request) {
                // The node stops the container when it reconnects.
                Err(error) if action == "stop" && error.status == 503 => {
                    return replica.stop().and(Err(error));
                }
                result => result?,
            }
        } else if is_running(api, &name, remote)? {
            return Ok(Some(Reply::empty(304)));
        }
    }
    let is_single = service.spec.has_one_slot();
    if action == "stop" || (running.is_some() && !is_single) {
        replica.stop()?;
    }
    if action != "stop" {
        replica.start()?;
    }
    Ok(Some(Reply::empty(if action == "stop" && running.is_none() { 304 } else { 204 })))
}

/// The service of `task`, if it is stopped and its next start would create a new container.
pub(super) fn awaits_creation<'a>(view: &'a View, task: &Task) -> Option<&'a Service> {
    let service = service_for(view, task, "start")?;
    let is_new =
        (task.container.is_some() && task.node.is_none()) || !task.has_container_of(service);
    let spec = &service.spec;
    (is_new && spec.stopped && spec.keeps_containers()).then_some(service)
}

/// Has a node create the container of such a service, and waits for that.
pub(super) fn create(api: &Api, before: &View, service: &Service) -> Result<(), ApiError> {
    let (mut spec, id, version) = (service.spec.clone(), service.id, service.meta.version);
    if !spec.has_one_slot() {
        return Err(ApiError::new(
            409,
            "the service gets new containers at its start: start it first",
        ));
    }
    // The leader gives a start this counter.
    let used = before.tasks.iter().filter(|it| it.service == id).map(|it| it.spec.force_update);
    (spec.stopped, spec.task.force_update) =
        (false, used.fold(spec.task.force_update, u64::max).wrapping_add(1));
    spec.deployment.create_only = Some(spec.task.force_update);
    let spec = spec.validate().map_err(|error| ApiError::invalid(error.to_string()))?;
    api.engine.command(Command::UpdateService { id, version, spec: Some(Box::new(spec)) })?;
    let started = Instant::now();
    while started.elapsed() < CREATE_TIMEOUT {
        let view = api.engine.view()?;
        if view.services.iter().all(|it| it.id != id || it.spec.stopped) {
            let mut new =
                view.tasks.iter().filter(|it| it.service == id && it.spec_version > before.index);
            let failed = new.find(|it| !it.status.err.is_empty());
            let text =
                failed.map(|it| it.status.err.clone().prefixed("cannot create the container: "));
            return text.map_or(Ok(()), |text| Err(ApiError::new(500, text)));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    let name = &service.spec.name;
    Err(ApiError::new(503, format!("the container is not created yet: see `service ps {name}`")))
}

/// The slot that a request concerns.
struct Replica<'a, 'r> {
    api: &'a Api,
    request: &'a ApiRequest<'r>,
    service: &'a Service,
    task: &'a Task,
}

impl Replica<'_, '_> {
    fn tasks<'v>(&self, view: &'v View) -> impl Iterator<Item = &'v Task> {
        let of_service = view.tasks.iter().filter(|it| it.service == self.service.id);
        let is_single = self.service.spec.has_one_slot();
        of_service.filter(move |it| is_single || it.shares_slot(self.task)).map(AsRef::as_ref)
    }

    fn stop(&self) -> Result<(), ApiError> {
        if self.service.spec.has_one_slot() {
            self.update(true)?;
        } else {
            self.command(false)?;
        }
        self.wait_until("stopped", &|view| {
            let is_down = |task: &Task| {
                let mut nodes = view.nodes.iter();
                nodes.any(|(it, state)| Some(it.id) == task.node && *state == NodeState::Down)
            };
            let live = self.tasks(view).filter(|it| !it.status.state.is_terminal());
            let (away, reachable): (Vec<_>, Vec<_>) = live.partition(|it| is_down(it));
            if reachable.is_empty() && away.iter().any(|it| it.id == self.task.id) {
                let text = "the container's node is down, and stops it when it reconnects";
                return Err(ApiError::new(503, text));
            }
            Ok(reachable.is_empty())
        })
    }

    fn start(&self) -> Result<(), ApiError> {
        let (before, spec) = (self.api.engine.view()?, &self.service.spec);
        if spec.has_one_slot() || spec.stopped {
            self.update(false)?;
        } else {
            self.command(true)?;
        }
        let is_new = |task: &&Task| match self.tasks(&before).find(|it| it.id == task.id) {
            _ if spec.has_one_slot() => task.spec_version > before.index,
            earlier => earlier.is_none_or(Task::is_active),
        };
        self.wait_until("started", &|view| {
            for task in self.tasks(view).filter(is_new) {
                if task.has_used_container() {
                    return Ok(true);
                }
                if task.status.state.is_terminal() && !task.status.err.is_empty() {
                    let text = task
                        .status
                        .err
                        .clone()
                        .prefixed(format!("cannot start {}: ", spec.name))
                        .about(&spec.name);
                    return Err(ApiError::new(500, text));
                }
            }
            Ok(false)
        })
    }

    fn command(&self, should_run: bool) -> Result<(), ApiError> {
        let command = Command::Replica(ReplicaCommand { task: self.task.id, should_run });
        Ok(self.api.engine.command(command).map(drop)?)
    }

    /// Stops the service, or starts or restarts it.
    fn update(&self, stopped: bool) -> Result<(), ApiError> {
        let mut result = Ok(());
        for _ in 0..UPDATE_ATTEMPTS_MAX {
            let (view, id) = (self.api.engine.view()?, self.service.id);
            let service = crate::handlers::service::lookup(&view, &id.to_string())?;
            let (mut spec, version) = (service.spec.clone(), service.meta.version);
            // A request for another replica may have started the service.
            if spec.stopped == stopped && (stopped || self.service.spec.stopped) {
                return Ok(());
            }
            spec.stopped = stopped;
            spec.task.force_update = spec.task.force_update.wrapping_add((!stopped).into());
            let spec = spec.validate().map_err(|error| ApiError::invalid(error.to_string()))?;
            let update = Command::UpdateService { id, version, spec: Some(Box::new(spec)) };
            result = self.api.engine.command(update).map(drop).map_err(ApiError::from);
            if !result.as_ref().is_err_and(|it| it.code == ErrorCode::OutOfSequence) {
                break;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        result
    }

    fn wait_until(
        &self,
        goal: &str,
        is_done: &dyn Fn(&View) -> Result<bool, ApiError>,
    ) -> Result<(), ApiError> {
        let (spec, started) = (&self.service.spec, Instant::now());
        let grace = spec.task.container.stop_grace.map_or(STOP_GRACE, Span::as_std);
        let disconnected = self.api.clients.disconnected(self.request.connection);
        while started.elapsed() < grace + START_TIMEOUT && !disconnected.load(Ordering::Acquire) {
            if is_done(&*self.api.engine.view()?)? {
                return Ok(());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Err(ApiError::new(500, format!("{0} has not {goal} yet: see `service ps {0}`", spec.name)))
    }
}

/// Asks the task's node, because the store may not have an exit that the client has just caused.
fn is_running(api: &Api, id: &str, remote: Option<NodeId>) -> Result<bool, ApiError> {
    let Some(node) = remote else { return Ok(find(api.engine.as_ref(), id)?.pid.is_some()) };
    api.engine.peers().is_container_running(node, id, START_TIMEOUT).map_err(|it| failed(node, &it))
}

/// Stops the container if the request has a signal or a timeout, which an update would not use.
fn stop_as_requested(
    api: &Api,
    id: &str,
    remote: Option<NodeId>,
    request: &ApiRequest<'_>,
) -> Result<(), ApiError> {
    let [signal, seconds] = ["signal", "t"].map(|name| request.query.text(name));
    if signal.is_empty() && seconds.is_empty() {
        return Ok(());
    }
    let Some(node) = remote else { return lifecycle::stop_process(api, id, request).map(drop) };
    let timeout = Duration::from_secs(seconds.parse::<u32>().unwrap_or(0).into()) + START_TIMEOUT;
    let stopped = api.engine.peers().stop_container(node, id, [signal, seconds], timeout);
    stopped.map_err(|it| failed(node, &it))
}

fn failed(node: NodeId, error: &std::io::Error) -> ApiError {
    ApiError::new(503, Problem::from_error(error).prefixed(format!("node {node}: ")))
}
