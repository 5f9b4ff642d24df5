//! Volume endpoints for this node: list, inspect, create, remove, prune. On a manager, inspect and
//! remove also cover other nodes, unless the parameter `local` is set.
//!
//! A prune keeps the volumes of exited containers, and those that the current or previous spec of a
//! service names, on all nodes and for all slots. The filter `dangling=true` follows the same rule.
//! Both need a manager's response: without one, a prune removes nothing and reports the cause.

use std::collections::BTreeSet;

use skep_base::hex;
use skep_daemon::engine::Engine;
use skep_daemon::error::RequestError;
use skep_daemon::handle::SwarmState;
use skep_logic::volume_usage;
use skep_model::data_name::DataName;
use skep_model::engine::volume as json;
use skep_model::event::{Event, Kind, Scope};
use skep_model::label;
use skep_model::local_volume::Volume;
use skep_model::problem::Problem;
use skep_model::service::Labels;
use skep_model::volume::is_anonymous;

use super::container;
use super::prune::{self, PruneFilter};
use super::volume_elsewhere;
use crate::errors::ApiError;
use crate::request::ApiRequest;
use crate::respond::Reply;

const FILTERS: [&str; 4] = ["dangling", "driver", "label", "name"];
const PRUNE_FILTERS: [&str; 3] = ["all", "label", "label!"];

/// The only driver.
const DRIVER: &str = "local";

const USAGE_UNKNOWN_MESSAGE: &str = "cannot ask a manager which volumes services use";

/// `GET /volumes`.
pub(super) fn list(engine: &dyn Engine, request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    let filters = request.query.filters(&FILTERS)?;
    let mut warnings = Vec::new();
    let dangling = match filters.boolean("dangling")? {
        Some(expected) => {
            let unused = unreferenced(engine, engine.unused_volumes()?).unwrap_or_else(|cause| {
                warnings.push(format!(
                    "no volume counts as dangling: {USAGE_UNKNOWN_MESSAGE}: {cause}"
                ));
                BTreeSet::new()
            });
            Some((expected, unused))
        }
        None => None,
    };
    let matching = engine.volumes()?.into_iter().filter(|volume| {
        filters.pattern("name", &volume.name)
            && filters.exact("driver", DRIVER)
            && filters.labels("label", &volume.labels)
            && dangling
                .as_ref()
                .is_none_or(|(expected, unused)| *expected == unused.contains(volume.name.as_str()))
    });
    let volumes = matching.map(volume).collect();
    Ok(Reply::json(&json::VolumeList { volumes, warnings }))
}

/// `GET /volumes/{name}`.
pub(super) fn inspect(
    engine: &dyn Engine,
    name: &DataName,
    request: &ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    Ok(Reply::json(&match find_volume(engine, name) {
        Err(error) if error.status == 404 && volume_elsewhere::applies(engine, request) => {
            volume_elsewhere::inspect(engine, name)?.ok_or(error)?
        }
        own => volume(own?),
    }))
}

/// `GET /skep/data`.
pub(super) fn data_status(
    engine: &dyn Engine,
    request: &ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let name = data_name(request)?;
    Ok(Reply::json(&engine.volume_data()?.status(
        &name,
        request.query.flag("size"),
        request.query.flag("version"),
    )?))
}

/// `POST /skep/accept-disk`. Responds with the volumes and bind sources that tasks may now use.
pub(super) fn accept_disk(
    engine: &dyn Engine,
    request: &ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let name = data_name(request)?;
    Ok(Reply::json(&engine.volume_data()?.accept_disk(&name)?))
}

fn data_name(request: &ApiRequest<'_>) -> Result<DataName, ApiError> {
    match request.query.text("name") {
        "" => Err(ApiError::invalid("the parameter name needs a volume or an absolute path")),
        name => Ok(DataName::new(name)),
    }
}

/// Refuses the label with which a node marks the volume of an image's `VOLUME` path.
pub(super) fn check_labels(labels: &Labels) -> Result<(), String> {
    if label::IMAGE_PATH.is_set(labels) {
        return Err(format!("only skep sets the volume label {}: remove it", label::IMAGE_PATH));
    }
    Ok(())
}

/// `POST /volumes/create`. Returns the existing volume if the name is taken.
pub(super) fn create(engine: &dyn Engine, request: &mut ApiRequest<'_>) -> Result<Reply, ApiError> {
    let body: json::VolumeCreate = request.json()?;
    if !matches!(body.driver.as_str(), "" | DRIVER) {
        return Err(ApiError::not_found(format!(
            "error looking up volume plugin {}: plugin \"{}\" not found",
            body.driver, body.driver
        )));
    }
    check_labels(&body.labels).map_err(ApiError::invalid)?;
    let name = DataName::new(if body.name.is_empty() { random_name()? } else { body.name });
    let is_new = find_volume(engine, &name).is_err();
    let created = engine.volume_create(&name, &body.labels, &body.driver_opts)?;
    engine.events().publish(is_new.then(|| event("create", &name)));
    Ok(Reply::json_with(201, &volume(created)))
}

/// `DELETE /volumes/{name}`. With `force`, a missing volume is not an error, and a staging copy or a
/// frozen source that a move has left behind is removed.
pub(super) fn remove(
    engine: &dyn Engine,
    name: &DataName,
    request: &ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    if name.as_str().contains('/') {
        let problem = Problem::new(format!(
            "{name:?} is a path, and skep never deletes a bind source"
        ))
        .about(name)
        .mention("delete the files yourself.", "skep volume ls --binds")
        .advise(
            " shows where they are in use, and other nodes keep old copies as NAME.replaced-DATE-N",
        );
        return Err(ApiError::invalid(problem));
    }
    let force = request.query.flag("force");
    let own = match find_volume(engine, name) {
        Err(error) if error.status != 404 => return Err(error),
        own => own,
    };
    let is_worker = matches!(engine.swarm(), SwarmState::Active { manager: false, .. });
    if is_worker && own.is_ok() && !(request.query.flag("local") || request.is_forwarded()) {
        check_containers(engine, name)?;
    }
    let was_elsewhere = volume_elsewhere::applies(engine, request)
        && volume_elsewhere::remove(engine, name, own.is_ok())?;
    match own {
        Ok(_) => _ = destroy(engine, name, force)?,
        Err(_) if was_elsewhere => {}
        Err(_) if force => engine.volume_data()?.remove_staging_copy(name)?,
        Err(error) => return Err(error),
    }
    Ok(Reply::empty(204))
}

/// Fails if a container that can start again has the volume. A manager checks the services instead.
fn check_containers(engine: &dyn Engine, name: &DataName) -> Result<(), ApiError> {
    let mut tasks =
        container::listed(&container::list_local(engine)?).into_iter().map(|it| it.task);
    let user = tasks.find(|it| {
        it.container.is_some()
            && engine.container_details(it).volume_paths.contains_key(name.as_str())
    });
    let Some(task) = user else { return Ok(()) };
    let cause = format!("remove {name}: volume is in use by container {}", task.display_name());
    let problem = Problem::new(cause).about(name).about(&task.service_name).mention(
        "remove it first, or stop it and run",
        format!("skep volume rm --node self {name}"),
    );
    Err(ApiError::new(409, problem))
}

/// `POST /volumes/prune`: removes the volumes that no container uses and no service refers to.
/// Since API 1.42, only anonymous ones unless the filter `all` is set.
pub(super) fn prune(engine: &dyn Engine, request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    let filters = request.query.filters(&PRUNE_FILTERS)?;
    let all = filters.boolean("all")?.unwrap_or(request.version.0 < 42);
    let filter = PruneFilter::parse(&filters, jiff::Timestamp::now())?;
    let unused = engine.unused_volumes()?;
    let mut candidates = BTreeSet::new();
    for volume in engine.volumes()? {
        let is_selected = filter.selects(&volume.labels, prune::timestamp(volume.created));
        if is_selected
            && unused.contains(volume.name.as_str())
            && (all || is_anonymous(&volume.name))
        {
            candidates.insert(DataName::new(volume.name));
        }
    }
    let candidates = unreferenced(engine, candidates).map_err(|cause| {
        let remedy = "Try again later, or remove volumes by name with 'skep volume rm'";
        ApiError::new(
            503,
            format!("no volume was removed: {USAGE_UNKNOWN_MESSAGE}: {cause}\n{remedy}."),
        )
    })?;
    let mut report = json::VolumesPruneReport::default();
    for name in candidates {
        match destroy(engine, &name, true) {
            Ok(bytes) => {
                report.space_reclaimed += bytes;
                report.volumes_deleted.push(name.to_string());
            }
            Err(error) => log::debug!("cannot prune volume {name}: {error}"),
        }
    }
    prune::publish(engine, Kind::Volume, report.space_reclaimed);
    Ok(Reply::json(&report))
}

/// Removes a volume and returns the number of bytes freed.
fn destroy(engine: &dyn Engine, name: &DataName, even_if_frozen: bool) -> Result<u64, ApiError> {
    let bytes = engine.volume_remove(name, even_if_frozen)?;
    engine.events().publish([event("destroy", name)]);
    Ok(bytes)
}

pub(super) fn event(action: &str, name: &DataName) -> Event {
    Event::new(Kind::Volume, Scope::Local, action, name.as_str()).with("driver", DRIVER)
}

/// Those of this node's volumes that no service refers to.
pub(super) fn unreferenced(
    engine: &dyn Engine,
    names: BTreeSet<DataName>,
) -> Result<BTreeSet<DataName>, RequestError> {
    let referenced = match engine.swarm() {
        _ if names.is_empty() => return Ok(names),
        SwarmState::Inactive => return Ok(names),
        SwarmState::Locked => return Err(RequestError::Locked),
        SwarmState::Active { manager: false, .. } => engine.query_volumes(names.clone())?,
        SwarmState::Active { manager: true, node, .. } => {
            volume_usage::referenced(engine.view()?.as_ref(), node, names.clone())
        }
    };
    Ok(&names - &referenced)
}

/// A random name for an anonymous volume, in Docker's format.
fn random_name() -> Result<String, ApiError> {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes)
        .map_err(|error| ApiError::new(500, format!("cannot generate a volume name: {error}")))?;
    Ok(hex::encode(bytes))
}

fn find_volume(engine: &dyn Engine, name: &DataName) -> Result<Volume, ApiError> {
    let all = engine.volumes()?;
    all.into_iter()
        .find(|volume| volume.name == name.as_str())
        .ok_or_else(|| ApiError::not_found(format!("get {name}: no such volume")).about(name))
}

pub(super) fn volume(volume: Volume) -> json::Volume {
    json::Volume {
        name: volume.name,
        driver: DRIVER.to_owned(),
        mountpoint: volume.mountpoint.display().to_string(),
        labels: volume.labels,
        scope: "local".to_owned(),
        options: volume.options,
        created_at: volume.created.to_string(),
        ..json::Volume::default()
    }
}
