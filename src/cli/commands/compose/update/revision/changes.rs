//! Turns the plan of a revision into the updater's changes, and the marked services into those of its
//! rollback. Nothing here writes.

use std::collections::{BTreeMap, BTreeSet};

use skep_model::data_name::DataName;
use skep_model::engine::service::{Service, ServiceSpec};
use skep_model::engine::standby::Standby;
use skep_model::engine::state::StandbyState;
use skep_model::engine::volume::ClusterVolumeList;
use skep_model::problem::{Problem, argument};
use skep_model::update_labels::RevisionStep;

use super::action::Journal;
use super::is_marked;
use crate::args::compose::Update;
use crate::client::Client;
use crate::commands::compose::lifecycle::held_error;
use crate::commands::compose::update::change::{Change, Scope, Stage};
use crate::commands::compose::update::plan::{check_volumes, needs_among};
use crate::commands::compose::update::{data, monitor};
use crate::deploy::plan::Plan;
use crate::deploy::spec::{key_of, mounts};
use crate::deploy::wait::snapshot::Snapshot;
use crate::error::{CliError, plain};

pub(super) fn step_of(service: &Service) -> RevisionStep {
    service.spec.update_labels().revision_step.unwrap_or_default()
}

/// The service's definition in the current revision. That of an added service is its own.
fn settled_spec(service: &Service) -> &ServiceSpec {
    let is_changed = is_marked(service) && !step_of(service).is_added;
    service.previous_spec.as_ref().filter(|_| is_changed).unwrap_or(&service.spec)
}

fn change_of(service: &Service, scope: Scope, new: &ServiceSpec) -> Change {
    let RevisionStep { is_added, has_migrated, .. } = step_of(service);
    let scope = if is_added && scope == Scope::Definition { Scope::Added } else { scope };
    let change = Change::between(scope, settled_spec(service).clone(), new.clone());
    Change { id: service.id.clone(), has_migrated, ..change }
}

/// The changes for a plan with `prune`. Each follows those of its dependencies. The plan keeps the
/// removals that need no rollback.
pub(super) fn of_plan(
    plan: &mut Plan,
    before: &Snapshot,
    client: &Client,
) -> Result<Vec<Change>, CliError> {
    check_reversible(plan)?;
    let mut changes = Vec::new();
    plan.prune.retain(|removal| {
        let running = before.service(&removal.name).filter(|it| !it.spec.stopped || is_marked(it));
        changes.extend(running.map(|it| change_of(it, Scope::Dropped, &it.spec)));
        running.is_none()
    });
    let specs = Vec::from_iter(plan.services.iter().map(|it| &it.desired.spec));
    let written = existing_data(client, &specs)?;
    for service in &plan.services {
        let new = &service.desired.spec;
        let mut change = match &service.current {
            None => Change::between(Scope::Added, new.clone(), new.clone()),
            Some(old) if is_marked(old) || service.changes_definition() => {
                change_of(old, Scope::Definition, new)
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
    Ok(changes)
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
        if service.spec.stopped && !is_marked(service) {
            let (name, key) = (&service.spec.name, argument(key_of(&service.spec)));
            let command = format!("skep compose -p {} start {key}", argument(project));
            let problem =
                Problem::new(format!("the revision needs service {name}, which is stopped"));
            return Err(plain(problem.about(name).run("run", command)));
        }
    }
    Ok(())
}

/// The changes of the marked services, ordered by the dependencies of their previous definitions.
pub(super) fn of_marked(before: &Snapshot) -> Vec<Change> {
    let change = |service: &Service| {
        let change = change_of(service, Scope::Definition, &service.spec);
        let needs = needs_among(change.name(), &|name| before.service(name).map(settled_spec));
        let stops_first = change.old.endpoint_spec != change.new.endpoint_spec;
        Change { needs, stops_first, stage: Stage::Stopped, ..change }
    };
    let mut changes = BTreeMap::new();
    for change in before.services.iter().filter(|it| is_marked(it)).map(change) {
        changes.insert((change.needs.len(), change.id.clone()), change);
    }
    changes.into_values().collect()
}

/// The standbys with the data from before the revision. `None` unless they have all that it has changed.
pub(super) fn restore_points(
    before: &Snapshot,
    client: &Client,
) -> Result<Option<Vec<Standby>>, CliError> {
    // With `--restore-data`, a service has no point only if the standbys exclude its data.
    let lacks_point = |service: &Service| {
        let RevisionStep { has_migrated, restores_data, .. } = step_of(service);
        has_migrated && !restores_data && service.spec.update_labels().restore_points.is_empty()
    };
    if before.services.iter().any(lacks_point) {
        return Ok(None);
    }
    data::with_points(client, &data::recorded_points(before))
}

pub(super) fn journal(
    args: &Update,
    before: &Snapshot,
    client: &Client,
) -> Result<Journal, CliError> {
    let steps = Vec::from_iter(before.services.iter().filter(|it| is_marked(it)).map(step_of));
    if steps.is_empty() {
        return Ok(Journal::Empty);
    }
    if steps.iter().all(|step| !step.has_migrated) || (args.rollback && !args.restore_data) {
        return Ok(Journal::Reversible);
    }
    // A point from a run without `--restore-data` may lack the last writes before the revision.
    let is_exact = steps.iter().all(|step| !step.has_migrated || step.restores_data);
    if !args.restore_data || monitor::is_interrupted() || !(is_exact || args.rollback) {
        return Ok(Journal::Irreversible);
    }
    let Some(standbys) = restore_points(before, client)? else { return Ok(Journal::Irreversible) };
    for standby in &standbys {
        let is_idle = matches!(standby.state, StandbyState::Current | StandbyState::Behind);
        if !(standby.can_copy && is_idle) {
            return Ok(Journal::Blocked);
        }
        match data::has_point(client, standby, &data::recorded_points(before)) {
            Ok(true) => {}
            Ok(false) => return Ok(Journal::Irreversible),
            Err(_) => return Ok(Journal::Blocked),
        }
    }
    Ok(Journal::Reversible)
}

/// The networks, secrets and configs that a plan creates, as in the record's attempt.
pub(super) fn new_objects(plan: &Plan) -> BTreeSet<String> {
    let networks = plan.networks.iter().map(|it| format!("network {}", it.name));
    let payloads = [&plan.secrets, &plan.configs].into_iter().flat_map(|payloads| {
        payloads.create.iter().map(|it| format!("{} {}", payloads.kind, it.name))
    });
    networks.chain(payloads).collect()
}
