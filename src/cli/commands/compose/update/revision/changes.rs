//! Turns the plan of a revision into the changes of its rollout. Nothing here writes.

use std::collections::BTreeMap;

use skep_model::data_name::DataName;
use skep_model::engine::service::ServiceSpec;
use skep_model::engine::volume::ClusterVolumeList;
use skep_model::problem::{Problem, argument};

use crate::client::Client;
use crate::commands::compose::lifecycle::held_error;
use crate::commands::compose::update::change::{Change, Scope};
use crate::commands::compose::update::data;
use crate::commands::compose::update::plan::{check_volumes, needs_among};
use crate::deploy::plan::Plan;
use crate::deploy::spec::{key_of, mounts};
use crate::deploy::wait::snapshot::Snapshot;
use crate::error::{CliError, plain};

pub(super) struct Changes {
    pub services: Vec<Change>,
    /// What each service of the revision can write to.
    pub data: BTreeMap<String, Vec<DataName>>,
}

/// The changes for a plan with `prune`.
pub(super) fn of_plan(
    plan: &Plan,
    before: &Snapshot,
    client: &Client,
) -> Result<Changes, CliError> {
    check_reversible(plan)?;
    let dropped = plan.prune.iter().filter_map(|removal| before.service(&removal.name));
    let mut changes =
        Vec::from_iter(dropped.map(|it| Change::new(Scope::Dropped, Some(it), &it.spec)));
    let specs = Vec::from_iter(plan.services.iter().map(|it| &it.desired.spec));
    let written = existing_data(client, &specs)?;
    for service in &plan.services {
        let new = &service.desired.spec;
        let mut change = match &service.current {
            None => Change::new(Scope::Added, None, new),
            Some(old) if old.has_unfinished_update || service.changes_definition() => {
                Change::new(Scope::Definition, Some(old), new)
            }
            Some(_) => continue,
        };
        change.needs =
            needs_among(&new.name, &|name| specs.iter().copied().find(|it| it.name == name));
        change.data =
            change.needs.iter().filter_map(|it| written.get(it)).flatten().cloned().collect();
        change.stops_first =
            plan.services.iter().any(|it| it.port_predecessors.contains(&new.name));
        check_startable(&change, before, &plan.stack)?;
        let is_existing = change.scope == Scope::Definition;
        if is_existing && change.has_new_image() && mounts(&change.old) == mounts(new) {
            check_volumes(client, &change.old, new)?;
        }
        changes.push(change);
    }
    Ok(Changes { services: changes, data: written })
}

/// The data that each service can change, without new volumes. The previous revision reads none of those.
fn existing_data(
    client: &Client,
    specs: &[&ServiceSpec],
) -> Result<BTreeMap<String, Vec<DataName>>, CliError> {
    let ClusterVolumeList { volumes, .. } = client.get("/skep/volumes")?;
    let mut written = data::written(client, specs)?;
    for names in written.values_mut() {
        names.retain(|name| {
            name.is_bind() || volumes.iter().any(|it| it.name == *name && it.claimed)
        });
    }
    Ok(written)
}

fn check_reversible(plan: &Plan) -> Result<(), CliError> {
    let is_planned = |name: &&String| plan.services.iter().any(|it| it.name() == *name);
    let problem = if let Some(name) = plan.prune.iter().map(|it| &it.name).find(is_planned) {
        Problem::new(format!("a revision cannot turn service {name} into a job or back"))
            .about(name)
            .advise("give the service a new name")
    } else if !plan.addresses.is_empty() {
        Problem::new(
            "a revision cannot change the addresses of a network, or pass one to another service",
        )
        .advise("give the network a new name and another subnet")
    } else if let Some(owner) = plan.owners.first() {
        Problem::new(format!(
            "a revision cannot restart service {} of another project",
            owner.name()
        ))
        .about(owner.name())
        .run("join its network once with", "skep compose up -d")
    } else if let Some(copy) = plan.data.copies.first() {
        Problem::new(format!("a revision cannot copy {} to another node", copy.path))
            .about(&copy.path)
            .advise("use configs or secrets for files")
    } else {
        return Ok(());
    };
    Err(plain(problem))
}

/// A revision neither starts what the user has stopped, nor fails because of it.
fn check_startable(change: &Change, before: &Snapshot, project: &str) -> Result<(), CliError> {
    for service in change.needs.iter().filter_map(|name| before.service(name)) {
        if service.is_held() {
            return Err(held_error(service));
        }
        if service.spec.stopped && !service.has_unfinished_update {
            let (name, key) = (&service.spec.name, argument(key_of(&service.spec)));
            let command = format!("skep compose -p {} start {key}", argument(project));
            let problem =
                Problem::new(format!("the revision needs service {name}, which is stopped"));
            return Err(plain(problem.about(name).run("run", command)));
        }
    }
    Ok(())
}
