//! Finds the data that an update may change, creates restore points of it, and restores them.

use std::collections::{BTreeMap, BTreeSet};

use skep_model::data_name::DataName;
use skep_model::engine::service::ServiceSpec;
use skep_model::engine::standby::{RestorePoint, Standby};
use skep_model::engine::state::StandbyState;
use skep_model::problem::{Problem, argument};
use skep_model::restore_point::Reason;
use skep_model::update_labels::{PLAIN_ROUND_SUFFIX, RestorePoints};

use super::monitor::{is_interrupted, pause};
use crate::args::standby::Restore;
use crate::client::project::ProjectClient;
use crate::client::{Client, encode};
use crate::commands::standby;
use crate::context::Context;
use crate::deploy::apply::round;
use crate::deploy::plan;
use crate::deploy::plan::services::ServicePlan;
use crate::deploy::wait::snapshot::Snapshot;
use crate::error::{CliError, plain, report};

/// Asks the manager for the data that each service can change, by the service's name.
pub(super) fn written(
    client: &Client,
    specs: &[&ServiceSpec],
) -> Result<BTreeMap<String, Vec<DataName>>, CliError> {
    let plan_service = |spec: &&ServiceSpec| {
        let mut plan = ServicePlan::default();
        (plan.desired.spec, plan.desired.is_skipped) = ((*spec).clone(), true);
        plan
    };
    let plans = Vec::from_iter(specs.iter().map(plan_service));
    let answers = plan::data::fetch(client, &plans, &<_>::default())?.services;
    let data =
        specs.iter().zip(answers).map(|(it, plan)| Some((it.name.clone(), plan.written_data?)));
    data.collect::<Option<_>>()
        .ok_or_else(|| plain("the manager did not report the data of the services"))
}

/// Data that one of the services can change, and that no standby copies or excludes.
pub(super) fn without_standby(
    client: &Client,
    specs: &[&ServiceSpec],
) -> Result<Option<DataName>, CliError> {
    let all = crate::client::standbys::fetch(client)?;
    let is_known = |name: &DataName| {
        all.iter().any(|it| it.covers(name) || it.excluded.iter().any(|outer| outer.contains(name)))
    };
    Ok(written(client, specs)?.into_values().flatten().find(|name| !is_known(name)))
}

/// Chooses a current standby for each of `data` that no standby excludes. It prefers those in
/// `points`, even if they have fallen behind since.
pub(super) fn standbys(
    client: &Client,
    data: &BTreeSet<DataName>,
    points: &RestorePoints,
) -> Result<Vec<Standby>, CliError> {
    let (all, mut chosen) = (crate::client::standbys::fetch(client)?, Vec::<Standby>::new());
    let mut missing = Vec::new();
    for name in data {
        let covering = all.iter().filter(|standby| standby.covers(name));
        let usable = covering.clone().filter(|standby| {
            standby.can_copy && (standby.has_current_data() || points.contains_key(&standby.id))
        });
        let mut excluded = all.iter().flat_map(|standby| &standby.excluded);
        let cause = format!("--restore-data needs a current standby of {}", name.describe());
        let problem = Problem::new(cause).about(name);
        let problem = match usable.max_by_key(|standby| points.contains_key(&standby.id)) {
            _ if chosen.iter().any(|standby| standby.covers(name)) => continue,
            Some(standby) => {
                chosen.push(standby.clone());
                continue;
            }
            None if covering.count() > 0 => problem.run("see", "skep volume standby ls"),
            None if excluded.any(|outer| outer.contains(name)) => continue,
            None => problem.run(
                "leave out that option, or run",
                format!("skep volume standby add {}", name.argument()),
            ),
        };
        missing.push(problem);
    }
    if missing.is_empty() { Ok(chosen) } else { Err(plain(Problem::join(missing, "\n"))) }
}

/// The restore points of the project's unfinished update.
pub(super) fn recorded_points(project: &Snapshot) -> RestorePoints {
    project.services.iter().flat_map(|it| it.spec.update_labels().restore_points).collect()
}

/// The standbys that have these points. `None` if one is gone, as after its promotion.
pub(super) fn with_points(
    client: &Client,
    points: &RestorePoints,
) -> Result<Option<Vec<Standby>>, CliError> {
    let mut standbys = crate::client::standbys::fetch(client)?;
    standbys.retain(|it| {
        points.contains_key(&it.id) && !it.node_removed && it.state != StandbyState::Removing
    });
    Ok((standbys.len() == points.len()).then_some(standbys))
}

/// Creates a restore point with all writes up to this call. Returns its time.
pub(super) fn create_point(standby: &Standby, ctx: &mut Context) -> Result<String, CliError> {
    ctx.print_note(&round::describe("Creating a restore point of ", standby))?;
    let client = &ctx.client;
    let last = history(client, standby)?.last().map(|point| point.number);
    let points =
        if run_round(client, standby, "")? { history(client, standby)? } else { Vec::new() };
    let point = points
        .iter()
        .rfind(|point| Some(point.number) > last && point.reason == Reason::Update.as_str());
    let point = point.ok_or_else(|| round::error("cannot create a restore point of ", standby))?;
    Ok(point.time.clone())
}

/// Fails while a matching group of the project's data is out of reach.
pub(super) fn check_reachable(
    client: &Client,
    project: &str,
    matches: &dyn Fn(&DataName) -> bool,
) -> Result<(), CliError> {
    let groups = ProjectClient::new(client, project, &[]).state()?.groups;
    let group = groups.iter().find(|it| !it.problem.is_empty() && it.data.iter().any(matches));
    group.map_or(Ok(()), |group| Err(plain(group.problem.clone())))
}

/// Runs a round of each matching standby, so that a failover does not bring back data that the services
/// cannot read. Fails if the node of that data is lost. A lost standby is no reason to stop the services.
pub(super) fn update_standbys(
    project: &str,
    matches: &dyn Fn(&Standby) -> bool,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let mut standbys = crate::client::standbys::fetch(&ctx.client)?;
    standbys.retain(matches);
    for standby in standbys.iter().filter(|it| it.can_copy && it.has_current_data()) {
        ctx.print_note(&round::describe("Updating the standby of ", standby))?;
        match run_round(&ctx.client, standby, PLAIN_ROUND_SUFFIX) {
            Ok(true) => {}
            Ok(false) => report(Err(round::error("cannot update the standby of ", standby))),
            Err(error) if is_interrupted() => return Err(error),
            Err(error) => report(Err(error)),
        }
    }
    check_reachable(&ctx.client, project, &|name| standbys.iter().any(|it| it.covers(name)))
}

/// Runs a round, and fails after a signal.
fn run_round(client: &Client, standby: &Standby, suffix: &str) -> Result<bool, CliError> {
    round::run(client, standby, suffix, &mut || pause().map(|()| true))
}

/// Whether the standby's history still has its item of `points`.
pub(super) fn has_point(
    client: &Client,
    standby: &Standby,
    points: &RestorePoints,
) -> Result<bool, CliError> {
    Ok(history(client, standby)?.iter().any(|point| points.get(&standby.id) == Some(&point.time)))
}

/// The `volume restore` that returns to the standby's item of `points`.
pub(super) fn plan_restore(
    client: &Client,
    standby: &Standby,
    points: &RestorePoints,
) -> Result<Restore, CliError> {
    let (is_kept, volume) = (has_point(client, standby, points)?, first_name(standby));
    let Some(time) = points.get(&standby.id).filter(|_| is_kept) else {
        return Err(plain(
            Problem::new(format!(
                "{} has no restore point from the start of this update",
                volume.describe()
            ))
            .about(volume)
            .mention("", format!("skep volume history {}", volume.argument()))
            .advise(" lists the others"),
        ));
    };
    let (at, node) = (Some(time.to_owned()), Some(standby.node_id.clone()));
    Ok(Restore {
        allow_damaged: false,
        at,
        force: true,
        into: None,
        node,
        volume: volume.to_string(),
    })
}

pub(super) fn restore(request: &Restore, ctx: &mut Context) -> Result<(), CliError> {
    let (time, name) = (request.at.as_deref().unwrap_or_default(), argument(&request.volume));
    ctx.print_error(&format!("Running 'skep volume restore --at {time} {name}'"))?;
    standby::history::restore(request, ctx)
}

fn first_name(standby: &Standby) -> &DataName {
    standby.data.first().unwrap_or(&standby.name)
}

fn history(client: &Client, standby: &Standby) -> Result<Vec<RestorePoint>, CliError> {
    let path = format!("/skep/restore-points?name={}", encode(first_name(standby).as_str()));
    client.on_node(&standby.node_id).get(&path)
}
