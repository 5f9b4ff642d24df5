//! Runs a round of a standby on request, so that a failover finds data that matches the services.

use std::time::{Duration, Instant};

use skep_model::data_name::DataName;
use skep_model::engine::standby::Standby;
use skep_model::engine::state::StandbyState;
use skep_model::engine::volume::ClusterVolumeList;
use skep_model::problem::Problem;
use skep_model::update_labels::{PLAIN_ROUND_SUFFIX, UpdateLabels};

use super::failed_to;
use super::rollout::Observer;
use crate::client::project::ProjectClient;
use crate::client::{Client, services, standbys};
use crate::context::Context;
use crate::deploy::plan::Plan;
use crate::deploy::plan::services::ServicePlan;
use crate::error::{CliError, plain};
use crate::output::age::now_micros;

/// Longer than the leader tries to create a restore point.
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
            let is_copied = run(&client, standby, PLAIN_ROUND_SUFFIX, &mut || {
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
pub(crate) fn describe(prefix: &str, standby: &Standby) -> Problem {
    let data = Problem::new(DataName::join(&standby.data, ", ")).about_all(&standby.data);
    data.single_line().prefixed(prefix)
}

pub(crate) fn error(prefix: &str, standby: &Standby) -> CliError {
    plain(describe(prefix, standby).run("see", "skep volume standby ls"))
}

/// Returns whether a round has copied all writes up to this call. `suffix` ends the request's value.
/// `pause` waits between two polls, and returns whether to continue.
pub(crate) fn run(
    client: &Client,
    standby: &Standby,
    suffix: &str,
    pause: &mut dyn FnMut() -> Result<bool, CliError>,
) -> Result<bool, CliError> {
    let ClusterVolumeList { volumes, binds, .. } = client.get("/skep/volumes")?;
    let copies =
        volumes.iter().chain(&binds).filter(|copy| copy.claimed && standby.covers(&copy.name));
    let (request, start) = (format!("{}{suffix}", now_micros()), Instant::now());
    for service in copies.flat_map(|copy| &copy.services) {
        if set_request(client, service, Some(&request))? {
            let is_copied = wait(client, &standby.id, &request, start, pause);
            set_request(client, service, None)?;
            return is_copied;
        }
    }
    Ok(false)
}

/// Returns false if the service is gone, or if it is held, which any write would end.
fn set_request(client: &Client, name: &str, request: Option<&str>) -> Result<bool, CliError> {
    let mut is_set = false;
    let written = services::edit(client, name, &mut |service| {
        is_set = !service.is_held();
        let labels = &mut service.spec.labels;
        UpdateLabels::edit(labels, |it| it.point_request = request.map(str::to_owned));
        Ok(is_set)
    });
    match written {
        Ok(()) => Ok(is_set),
        Err(error) if error.is_not_found() => Ok(false),
        Err(error) => Err(failed_to("update", "service", name)(error)),
    }
}

fn wait(
    client: &Client,
    id: &str,
    request: &str,
    start: Instant,
    pause: &mut dyn FnMut() -> Result<bool, CliError>,
) -> Result<bool, CliError> {
    while start.elapsed() < ROUND_TIMEOUT {
        let Some(standby) = standbys::fetch(client)?.into_iter().find(|it| it.id == id) else {
            break;
        };
        // The leader also ends a request by giving up.
        if standby.point_requests.contains(request) {
            let elapsed = start.elapsed().as_nanos();
            return Ok(standby.age.is_some_and(|age| u128::from(age) <= elapsed));
        }
        if !pause()? {
            break;
        }
    }
    Ok(false)
}
