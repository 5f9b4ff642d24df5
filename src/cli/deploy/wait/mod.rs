//! Follows the tasks of a stack.

pub(crate) mod new_tasks;
pub(crate) mod paused;
pub(crate) mod progress;
pub(crate) mod replicas;
pub(crate) mod snapshot;

use std::time::Duration;

use skep_model::engine::node::Node;
use skep_model::engine::service::Service;
use skep_model::engine::task::Task;
use skep_model::node::NodeState;
use skep_model::task::TaskState;

use super::cluster;
use crate::context::Context;
use crate::error::CliError;
use crate::message::own_name;
use crate::poll::Poller;
use crate::tasks::ObservedTask;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Waits for the tasks of the removed or stopped services whose IDs `is_removed` accepts. It warns of
/// those on nodes that are down, which cannot report, and of services that have started meanwhile.
pub(crate) fn wait_until_stopped(
    ctx: &mut Context,
    stack: &str,
    is_removed: impl Fn(&str) -> bool,
) -> Result<(), CliError> {
    ctx.flush()?;
    Poller::every(POLL_INTERVAL).until_some(|| {
        let tasks: Vec<Task> = cluster::list(&ctx.client, "/tasks", stack)?;
        let nodes: Vec<Node> = ctx.client.get("/nodes")?;
        let mut started: Vec<Service> = cluster::list(&ctx.client, "/services", stack)?;
        started.retain(|service| is_removed(&service.id) && !service.spec.stopped);
        let stays = |task: &Task| {
            task.desired_state != TaskState::Shutdown
                && started.iter().any(|service| service.id == task.service_id)
        };
        let live = tasks
            .iter()
            .filter(|task| is_removed(&task.service_id) && !task.has_ended() && !stays(task));
        let busy = nodes.iter().filter(|node| live.clone().any(|it| it.node_id == node.id));
        if busy.clone().any(|node| node.status.state != NodeState::Down) {
            return Ok(None);
        }
        for Service { spec, .. } in &started {
            ctx.print_error(&format!(
                "WARNING: another command has started service {} meanwhile, so it keeps running",
                own_name(&spec.name)
            ))?;
        }
        for node in busy {
            let name = &node.description.hostname;
            ctx.print_error(&format!(
                "WARNING: node {name} is down, and stops its tasks when it reconnects"
            ))?;
        }
        Ok(Some(()))
    })
}

/// Whether the service is stopped, or has containers from Compose and all of them have exited.
pub(crate) fn is_idle(Service { id, spec, .. }: &Service, tasks: &[ObservedTask]) -> bool {
    let mut tasks = tasks.iter().filter(|it| it.service_id == *id).peekable();
    let has_exited = tasks.peek().is_some() && tasks.all(|it| it.has_ended());
    spec.stopped || (has_exited && spec.kind().is_compose() && spec.schedule.is_empty())
}
