//! Waits for the services that a promotion or a restore has stopped.
//!
//! The wait lasts up to 30 s, and does not include health checks. It fails if a task has an error
//! or a service is held, and warns of other delays.

use std::time::Duration;

use skep_model::engine::restore::RestoreStatus;
use skep_model::engine::service::Service;
use skep_model::engine::standby::Standby;
use skep_model::engine::volume::ClusterVolumeList;
use skep_model::problem::Problem;

use super::POLL_INTERVAL;
use crate::client::Client;
use crate::client::query::Filters;
use crate::context::Context;
use crate::error::{CliError, plain};
use crate::poll::Poller;
use crate::tasks;

const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Fails if a service of the group is held, or if it has a task error and no container on `node`
/// after [`START_TIMEOUT`].
pub(super) fn wait_for_start(
    standby: &Standby,
    node: &str,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let poller = Poller::every(POLL_INTERVAL).with_timeout(START_TIMEOUT);
    let ClusterVolumeList { volumes, binds, .. } = ctx.client.get("/skep/volumes")?;
    let data = volumes.into_iter().chain(binds).filter(|it| it.claimed && standby.covers(&it.name));
    let mut services = Vec::from_iter(data.flat_map(|it| it.services));
    services.sort();
    services.dedup();
    for service in services {
        let current: Service = ctx.client.get(&format!("/services/{service}"))?;
        if current.is_held() {
            return Err(plain(
                Problem::new(format!(
                    "service {service} is held since the swarm was restored: deploy or update it \
                     to start it"
                ))
                .about(&service),
            ));
        }
        let last_obstacle = poller.until_some::<_, CliError>(|| {
            let obstacle = obstacle(&ctx.client, &current, node)?;
            Ok((obstacle.is_none() || poller.is_expired()).then_some(obstacle))
        })?;
        if let Some(error) = last_obstacle {
            let problem =
                Problem::new(format!("service {service} has not started")).about(&service);
            let command = format!("skep service ps {service}");
            if !error.is_empty() {
                let problem = problem.followed_by(": ", error.single_line());
                return Err(plain(problem.next_remedy(": ").run("see", command)));
            }
            ctx.warn(&problem.suffixed(" yet").run("see", command))?;
        }
    }
    // A service of the backup may not even have a task to wait for.
    if ctx
        .client
        .get::<RestoreStatus>("/skep/restore")
        .is_ok_and(|it| !it.settled && !it.missing.is_empty())
    {
        ctx.print_error(
            "WARNING: the restored manager waits up to two minutes for its nodes before it starts \
             services that you have not deployed since: see 'skep service ls'",
        )?;
    }
    Ok(())
}

/// `None` unless a task has yet to start.
fn obstacle(client: &Client, service: &Service, node: &str) -> Result<Option<Problem>, CliError> {
    let tasks = tasks::fetch(client, &Filters::default().with("service", &service.id))?;
    // A restored leader keeps the old node's task while it waits for its workers.
    let has_moved = tasks.iter().any(|it| it.should_run() && it.node_id == node);
    Ok(tasks::start_obstacle(service, &tasks, &|_| has_moved))
}
