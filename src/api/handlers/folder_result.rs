//! Reads and replaces the result of a folder of revisions.

use skep_base::id::NodeId;
use skep_daemon::engine::Engine;
use skep_daemon::error::RequestError;
use skep_logic::command::{Command, CommandError};
use skep_logic::view::View;
use skep_model::engine::rollout::FolderReport;
use skep_model::folder_result::{
    FolderResult, FolderResults, RESOURCE_KIND, RESOURCE_NAME, Refusal,
};
use skep_model::project_record::ProjectRecord;

use super::project_files::node_with_folder;
use crate::errors::ApiError;
use crate::request::ApiRequest;
use crate::respond::Reply;

/// How often a change starts again after a concurrent one. It then fails.
const ATTEMPTS_MAX: usize = 8;

/// A longer path is refused.
const PATH_BYTES_MAX: usize = 4 << 10;

fn node_of(engine: &dyn Engine, view: &View, path: &str) -> Option<NodeId> {
    node_with_folder(engine, view, path).map(|node| node.id)
}

/// `GET /skep/folder-result?path=PATH`: the names of the projects that the folder has deployed, and
/// that still have a revision.
pub(super) fn projects(engine: &dyn Engine, request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    let (view, path) = (engine.view()?, request.query.text("path"));
    let node = node_of(engine, &view, path);
    let last = view.folder_results().get(node, path).and_then(|result| result.project.clone());
    let names = view.projects.iter().filter(|stored| {
        let record = ProjectRecord::decode(&stored.payload).unwrap_or_default();
        let has_deployed = last.as_ref() == Some(&stored.name)
            || record.folders.iter().any(|folder| folder.node == node && folder.path == path);
        has_deployed && record.history.revisions.current.is_some()
    });
    Ok(Reply::json(&Vec::from_iter(names.map(|stored| &stored.name))))
}

/// `POST /skep/folder-result`. A report without a path only ends the alarms of its project.
pub(super) fn report(engine: &dyn Engine, request: &mut ApiRequest<'_>) -> Result<Reply, ApiError> {
    let FolderReport { path, project, number, is_refused, forgets_others } = request.json()?;
    if path.len() > PATH_BYTES_MAX || project.len() > 255 {
        return Err(ApiError::invalid(
            "the path of a folder or the name of its project is too long",
        ));
    }
    let node = if path.is_empty() { None } else { node_of(engine, &*engine.view()?, &path) };
    let revision = (!project.is_empty()).then(|| (project.clone(), number));
    let result = FolderResult {
        node,
        path,
        project: (!is_refused).then(|| project.clone()),
        refusal: is_refused.then_some(Refusal { revision }),
    };
    edit(engine, &|view, all| {
        if result.path.is_empty() {
            return all.forget_refusals(|other| other.is_refusal_for(&project));
        }
        if forgets_others {
            let is_known = |name: &str| view.services.iter().any(|it| it.spec.is_part_of(name));
            all.forget_refusals(|other| {
                other.refused_project().is_none_or(|name| name == project || !is_known(name))
            });
        }
        all.set(result.clone());
    })?;
    Ok(Reply::empty(204))
}

/// Writes the results if `change` changes them.
fn edit(engine: &dyn Engine, change: &dyn Fn(&View, &mut FolderResults)) -> Result<(), ApiError> {
    for _ in 0..ATTEMPTS_MAX {
        let view = engine.view()?;
        let mut results = view.folder_results();
        change(&view, &mut results);
        if results == view.folder_results() {
            return Ok(());
        }
        let command = Command::ReplaceResource {
            kind: RESOURCE_KIND.to_owned(),
            name: RESOURCE_NAME.to_owned(),
            version: view.folder_results.as_ref().map_or(0, |stored| stored.meta.version),
            payload: results.encode().map_err(|error| ApiError::invalid(error.to_string()))?,
        };
        match engine.command(command) {
            Err(RequestError::Refused(CommandError::OutOfSequence)) => {}
            result => return Ok(result.map(drop)?),
        }
    }
    Err(ApiError::new(409, "the results of the folders keep changing: try again"))
}
