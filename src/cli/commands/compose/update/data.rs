//! Finds the data that an update may change, its standbys and its restore points.

use std::collections::{BTreeMap, BTreeSet};

use skep_model::data_name::DataName;
use skep_model::engine::rollout::RolloutPoint;
use skep_model::engine::service::ServiceSpec;
use skep_model::engine::standby::{RestorePoint, Standby};
use skep_model::problem::Problem;

use crate::client::project::ProjectClient;
use crate::client::{Client, encode};
use crate::deploy::plan;
use crate::deploy::plan::services::ServicePlan;
use crate::error::{CliError, plain};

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

/// Chooses a current standby for each of `data` that no standby excludes.
pub(super) fn standbys(
    client: &Client,
    data: &BTreeSet<DataName>,
) -> Result<Vec<Standby>, CliError> {
    let (all, mut chosen) = (crate::client::standbys::fetch(client)?, Vec::<Standby>::new());
    let mut missing = Vec::new();
    for name in data {
        let mut covering = all.iter().filter(|standby| standby.covers(name));
        let usable =
            covering.clone().find(|standby| standby.can_copy && standby.has_current_data());
        let mut excluded = all.iter().flat_map(|standby| &standby.excluded);
        let cause = format!("--restore-data needs a current standby of {}", name.describe());
        let problem = Problem::new(cause).about(name);
        let problem = match usable {
            _ if chosen.iter().any(|standby| standby.covers(name)) => continue,
            Some(standby) => {
                chosen.push(standby.clone());
                continue;
            }
            None if covering.next().is_some() => problem.run("see", "skep volume standby ls"),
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

/// Fails while a group of the project's data is out of reach.
pub(super) fn check_reachable(client: &Client, project: &str) -> Result<(), CliError> {
    let groups = ProjectClient::new(client, project, &[]).state()?.groups;
    let group = groups.into_iter().find(|group| !group.problem.is_empty());
    group.map_or(Ok(()), |group| Err(plain(group.problem)))
}

/// The number of each restore point, by the ID of its standby. Fails if a history has lost its point.
pub(super) fn point_numbers(
    client: &Client,
    points: &[RolloutPoint],
) -> Result<BTreeMap<String, u64>, CliError> {
    let standbys = crate::client::standbys::fetch(client)?;
    let number = |point: &RolloutPoint| {
        let standby = standbys.iter().find(|standby| standby.id == point.standby);
        let standby = standby.ok_or_else(no_points)?;
        let name = standby.data.first().unwrap_or(&standby.name);
        let path = format!("/skep/restore-points?name={}", encode(name.as_str()));
        let history: Vec<RestorePoint> = client.on_node(&standby.node_id).get(&path)?;
        let found = history.iter().find(|it| it.time == point.time).ok_or_else(|| {
            let cause =
                format!("{} has no restore point from the start of this update", name.describe());
            let problem = Problem::new(cause).about(name);
            let problem = problem.mention("", format!("skep volume history {}", name.argument()));
            plain(problem.advise(" lists the others"))
        })?;
        Ok((point.standby.clone(), found.number))
    };
    if points.is_empty() { Err(no_points()) } else { points.iter().map(number).collect() }
}

fn no_points() -> CliError {
    let problem = Problem::new("the update has no restore point, or its standby was promoted");
    plain(problem.advise("leave out --restore-data"))
}
