//! Runs a round of a standby on request, so that a failover finds data that matches the services.

use std::time::{Duration, Instant};

use skep_model::data_name::DataName;
use skep_model::engine::standby::Standby;
use skep_model::engine::state::StandbyState;
use skep_model::problem::Problem;

use super::rollout::Observer;
use crate::client::project::ProjectClient;
use crate::client::{Client, standbys};
use crate::context::Context;
use crate::deploy::plan::Plan;
use crate::deploy::plan::services::ServicePlan;
use crate::error::{CliError, report};

/// A deploy waits this long for its round.
const ROUND_TIMEOUT: Duration = Duration::from_secs(150);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Whether the deploy gives a service a new definition, or runs a job.
pub(super) fn is_needed(plan: &Plan) -> bool {
    plan.services.iter().any(may_change_data)
}

/// A service without a mount counts too, because it can migrate a database over the network.
fn may_change_data(service: &ServicePlan) -> bool {
    let spec = &service.desired.spec;
    let is_job = spec.mode.replicated_job.is_some() || spec.mode.global_job.is_some();
    service.needs_write()
        && !spec.stopped
        && (is_job || service.current.is_none() || service.changes_definition())
}

/// Copies the project's data to its standbys. A standby that cannot take a round gets a warning,
/// because the services are deployed, and the cluster check goes on reporting it.
pub(super) fn update_standbys(
    project: &str,
    ctx: &mut Context,
    observer: Observer<'_>,
) -> Result<(), CliError> {
    let ids = ProjectClient::new(&ctx.client, project, &[]).state()?.standby.ids;
    if ids.is_empty() {
        return Ok(());
    }
    let client = ctx.client.clone();
    let mut own = standbys::fetch(&client)?;
    // The first copy of a new standby has not ended, so it cannot be promoted.
    own.retain(|it| ids.contains(&it.id) && it.state != StandbyState::Incomplete);
    for standby in &own {
        if standby.can_copy {
            ctx.print_note(&describe("Updating the standby of ", standby))?;
            let mut is_observed = true;
            let is_copied = run(&client, standby, &mut || {
                std::thread::sleep(POLL_INTERVAL);
                is_observed = observer(ctx)?;
                Ok(is_observed)
            })?;
            // The leader finishes a round for which the command has stopped waiting.
            if is_copied || !is_observed {
                continue;
            }
        }
        let warning = describe("the standby of ", standby)
            .suffixed(" lacks this deploy, so a failover would start the services on older data");
        ctx.warn(&warning.run("see", "skep volume standby ls"))?;
    }
    Ok(())
}

/// The standby's data, after a `prefix`.
fn describe(prefix: &str, standby: &Standby) -> Problem {
    let data = Problem::new(DataName::join(&standby.data, ", ")).about_all(&standby.data);
    data.single_line().prefixed(prefix)
}

/// Returns whether a round has copied all writes up to this call. `pause` waits between two polls, and
/// returns whether to continue.
fn run(
    client: &Client,
    standby: &Standby,
    pause: &mut dyn FnMut() -> Result<bool, CliError>,
) -> Result<bool, CliError> {
    let request: u64 =
        match client.post_json(&format!("/skep/standby-round?id={}", standby.id), &()) {
            // The standby is gone, or the upgrade from release 0.10.0 is not finalized.
            Err(error @ CliError::Daemon { .. }) => {
                report(Err(error));
                return Ok(false);
            }
            result => result?,
        };
    let start = Instant::now();
    while start.elapsed() < ROUND_TIMEOUT {
        let mut all = standbys::fetch(client)?.into_iter();
        let Some(current) = all.find(|it| it.id == standby.id && it.step == standby.step) else {
            break;
        };
        if current.ended_request >= request {
            return Ok(current.has_served_request);
        }
        if !pause()? {
            break;
        }
    }
    Ok(false)
}
