//! Frees the subnets and addresses that a plan needs, and gives the services their new ones.

use std::time::{Duration, Instant};

use skep_model::engine::service::{Service, ServiceSpec};
use skep_model::engine::task::Task;
use skep_model::problem::Problem;

use super::{failed_to, stop};
use crate::client::{Client, services};
use crate::context::Context;
use crate::deploy::cluster;
use crate::deploy::plan::addresses::{AddressPlan, Reattachment};
use crate::deploy::plan::services::ServicePlan;
use crate::error::{CliError, ignore_not_found};
use crate::node_warnings::check_can_restart;

/// How long the nodes may take to clean up stopped tasks. The deploy then continues, and the manager
/// refuses a subnet in which a task still has an address.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Stops and detaches the services, and removes the networks.
pub(super) fn detach(plan: &AddressPlan, ctx: &mut Context, stack: &str) -> Result<(), CliError> {
    if !plan.services.is_empty() {
        let mut running = cluster::tasks(&ctx.client, stack)?;
        running.retain(|task| {
            task.verdict.has_process()
                && plan.services.iter().any(|it| it.current.id == task.service_id)
        });
        let remedy = Problem::default().mention("first run", "skep compose move NODE");
        check_can_restart(&ctx.client, running.iter().map(|it| it.node_id.as_str()), remedy)?;
        stop::stop(ctx, stack, plan.services.iter().map(|it| &it.current).collect(), None)?;
    }
    let detach = |it: &Reattachment| write(&ctx.client, &it.current.id, &it.detached);
    plan.services.iter().try_for_each(detach)?;
    // A stopped task keeps its addresses until its node has cleaned it up.
    let start = Instant::now();
    while start.elapsed() < RELEASE_TIMEOUT {
        let tasks: Vec<Task> = cluster::list(&ctx.client, "/tasks", stack)?;
        let mut held =
            tasks.iter().filter(|it| it.has_ended()).flat_map(|it| &it.networks_attachments);
        if !held.any(|held| plan.networks.iter().any(|it| it.id == held.network.id)) {
            break;
        }
        std::thread::sleep(POLL_INTERVAL);
        // The leader logs a released address with its next write, or else after 30 seconds.
        plan.services.iter().take(1).try_for_each(detach)?;
    }
    plan.networks.iter().try_for_each(|it| it.apply(ctx))
}

/// Attaches the stopped services, and records their new state for the rollout.
pub(super) fn attach(
    plan: &AddressPlan,
    client: &Client,
    planned: &mut [ServicePlan],
) -> Result<(), CliError> {
    for Reattachment { current: Service { id, .. }, attached, .. } in &plan.services {
        write(client, id, attached)?;
        if let Some(plan) = planned.iter_mut().find(|it| it.name() == attached.name) {
            plan.current = Some(client.get(&format!("/services/{id}"))?);
        }
    }
    Ok(())
}

fn write(client: &Client, id: &str, spec: &ServiceSpec) -> Result<(), CliError> {
    let written = services::edit(client, id, &mut |newest| {
        newest.spec.clone_from(spec);
        Ok(true)
    });
    // A one-off task may remove itself.
    ignore_not_found(written).map_err(failed_to("update", "service", &spec.name))
}
