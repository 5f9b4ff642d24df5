//! Serves the project commands. `logic::project` decides.

use std::cell::Cell;
use std::collections::BTreeMap;

use skep_base::id::NodeId;
use skep_daemon::engine::Engine;
use skep_logic::data::Catalog;
use skep_logic::project::Project;
use skep_logic::view::View;
use skep_model::compose_labels;
use skep_model::data_name::DataName;
use skep_model::deployment::RestoredTag;
use skep_model::engine::project::ProjectChange;
use skep_model::engine::project_backup::SavedService;
use skep_model::engine::standby::StandbyRequest;
use skep_model::engine::task::Placement;
use skep_model::kind::ServiceKind;
use skep_model::label;
use skep_model::problem::Problem;
use skep_model::project_record::RemovedService;
use skep_model::revision::RevisionsSwap;
use skep_model::service::Labels;

use super::deploy_plan::status;
use super::project_files::node_with_folder;
use super::project_record::edit;
use super::{node, standby};
use crate::convert;
use crate::errors::ApiError;
use crate::request::ApiRequest;
use crate::respond::Reply;

fn with_project<T>(
    view: &View,
    request: &ApiRequest<'_>,
    query: impl FnOnce(&Project<'_>) -> T,
) -> T {
    let (name, listed) = (request.query.text("name"), Vec::from_iter(request.query.all("service")));
    Catalog::with_view(view, |catalog| query(&Project::new(catalog, name, &listed)))
}

fn find_node(view: &View, name: &str) -> Result<Option<NodeId>, ApiError> {
    (!name.is_empty()).then(|| node::lookup(view, name).map(|it| it.id)).transpose()
}

/// `GET /skep/project`.
pub(super) fn state(engine: &dyn Engine, request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    let view = node::view_after_reconnects(engine, !request.query.text("to").is_empty())?;
    let to = find_node(&view, request.query.text("to"))?;
    Ok(Reply::json(&with_project(&view, request, |it| it.state(view.node, to))))
}

/// `POST /skep/project`.
pub(super) fn update(engine: &dyn Engine, request: &mut ApiRequest<'_>) -> Result<Reply, ApiError> {
    let mut change: ProjectChange = request.json()?;
    let (view, name) = (engine.view()?, request.query.text("name"));
    if let Some(pending) = &mut change.pending_standbys {
        pending.retain(|name| !view.standbys.iter().any(|it| it.covers(name)));
    }
    let restored = change
        .restored
        .iter()
        .map(|saved| restored_service(name, saved, change.shared_tags.contains(&saved.key)));
    let restored = restored.collect::<Result<Vec<_>, _>>()?;
    let stopped = change.stopped_by_backup.as_ref().map(|names| {
        let services = view.services.iter();
        let named = services.filter(|service| names.contains(&service.spec.name.to_string()));
        BTreeMap::from_iter(named.map(|service| (service.id, service.spec.task.force_update)))
    });
    let folder = Some(&change.current_folder).filter(|path| !path.is_empty());
    let folder_node = folder.and_then(|path| node_with_folder(engine, &view, path)).map(|it| it.id);
    let is_outdated = Cell::new(false);
    edit(engine, name, &|record| {
        if let Some(RevisionsSwap { old, new }) = &change.revisions {
            is_outdated.set(record.history.revisions != *old);
            if is_outdated.get() {
                return;
            }
            record.history.revisions.clone_from(new);
        }
        if let Some(stopped) = &stopped {
            record.history.stopped_by_backup.clone_from(stopped);
        }
        record.history.is_restored |= !restored.is_empty();
        if !change.current_folder.is_empty() {
            record.mark_folder_current(folder_node, &change.current_folder);
        }
        let ProjectChange { home, forget_standby, pending_standbys, restoring, .. } =
            change.clone();
        record.home = home.unwrap_or_else(|| record.home.clone());
        record.restoring = restoring.unwrap_or_else(|| record.restoring.clone());
        record.pending_standbys =
            pending_standbys.unwrap_or_else(|| record.pending_standbys.clone());
        record.standby.take_if(|_| forget_standby);
        for mut service in restored.iter().cloned() {
            // A restore often follows a failed update, which must not run again.
            let old = record.removed.iter().find(|it| it.name == service.name);
            service.failed_image = old.and_then(|old| old.failed_image.clone());
            record.add_removed(service);
        }
    })?;
    if is_outdated.get() {
        return Err(ApiError::new(409, format!("the revisions of project {name:?} have changed")));
    }
    if !restored.is_empty() {
        // The backup's data and images replace those of a halted update.
        super::rollout::dismiss_halted(engine, name)?;
    }
    Ok(Reply::empty(204))
}

fn restored_service(
    project: &str,
    saved: &SavedService,
    is_tag_shared: bool,
) -> Result<RemovedService, ApiError> {
    let SavedService { key, image, file_image, constraints, platforms } = saved.clone();
    let mut labels = Labels::new();
    compose_labels::mark(&mut labels, project, &key, false);
    label::STACK.set(&mut labels, project);
    label::FILE_IMAGE.set(&mut labels, &file_image);

    Ok(RemovedService {
        name: format!("{project}_{key}"),
        image,
        placement: convert::service_spec::placement(Placement {
            constraints,
            platforms,
            ..<_>::default()
        })?,
        labels,
        has_outside_data: false,
        kind: ServiceKind::Compose,
        restored: Some(if is_tag_shared { RestoredTag::Shared } else { RestoredTag::Own }),
        failed_image: None,
    })
}

/// `POST /skep/project-standby?name=NAME`, with the flags of `compose standby add`. With `onlyGaps`, it
/// gives the new data the standby that the project's record asks for.
pub(super) fn add_standby(
    engine: &dyn Engine,
    request: &mut ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let flags: StandbyRequest = request.json()?;
    let (view, name) = (engine.view()?, request.query.text("name"));
    let node = find_node(&view, &flags.node)?;
    let measure =
        |id, name: &DataName| smol::block_on(status(engine, &view, id, name, [true, false])).ok();
    let (wish, requests) = with_project(&view, request, |project| {
        let wish = project.wish(&flags, node, &measure)?;
        let requests =
            project.standby_requests(&wish, (!request.query.flag("onlyGaps")).then_some(&flags));
        Ok((wish, requests))
    })
    .map_err(|reason: Problem| {
        ApiError::new(409, reason.prefixed(format!("cannot add a standby for project {name}: ")))
    })?;
    let mut results = Vec::from_iter(requests.iter().map(|it| standby::send_request(engine, it)));
    // A request that has changed nothing leaves nothing for the cluster check to report.
    if results.is_empty() || results.iter().any(Result::is_ok) {
        results.push(edit(engine, name, &|record| record.standby = Some(wish.clone())));
    }
    results.into_iter().collect::<Result<(), _>>().map(|()| Reply::empty(204))
}
