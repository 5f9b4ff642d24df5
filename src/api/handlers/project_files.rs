//! Keeps the files of Compose projects in the store. They may hold secrets, so only clients with full
//! access reach them, and no worker receives them.

use skep_daemon::engine::Engine;
use skep_logic::command::Command;
use skep_logic::view::View;
use skep_model::engine::project::{DeployFolder, PROJECTS_MAX, ProjectFiles, RESOURCE_KIND};
use skep_model::node::Node;
use skep_model::problem::Problem;
use skep_model::project_record::Folder;

use crate::errors::ApiError;
use crate::request::ApiRequest;
use crate::respond::Reply;

/// `GET /skep/project-files?name=NAME`. Without a name, it lists the projects.
pub(super) fn get(engine: &dyn Engine, request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    let (view, name) = (engine.view()?, request.query.text("name"));
    let names = Vec::from_iter(view.project_files.iter().map(|it| it.name.clone()));
    match view.project_files.iter().find(|it| it.name == name) {
        Some(stored) => Ok(Reply::Buffered {
            status: 200,
            content_type: "application/json",
            headers: Vec::new(),
            body: stored.payload.clone(),
        }),
        None if name.is_empty() => Ok(Reply::json(&names)),
        None => {
            let mut cause = format!("the managers have no files of project {name:?}");
            if !names.is_empty() {
                cause += &format!(", only of {}", names.join(", "));
            }
            Err(ApiError::not_found(
                Problem::new(cause).mention("", "skep compose up").advise(" stores them"),
            ))
        }
    }
}

/// `POST /skep/project-files?name=NAME`. A body without files deletes the stored ones. The files'
/// directory becomes the project's current folder, unless the request has `keep-folder=1`.
pub(super) fn set(engine: &dyn Engine, request: &mut ApiRequest<'_>) -> Result<Reply, ApiError> {
    let project: ProjectFiles = request.json()?;
    let (view, name) = (engine.view()?, request.query.text("name").to_owned());
    if !(1..=255).contains(&name.len()) {
        return Err(ApiError::invalid("the name of a project must have 1 to 255 bytes"));
    }
    let payload = serde_json::to_vec(&project).map_err(|it| ApiError::invalid(it.to_string()))?;
    let old = view.project_files.iter().find(|it| it.name == name);
    let has_folder = !project.is_empty() && !project.has_piped_compose_file();
    if has_folder && !request.query.flag("keep-folder") {
        let old: Option<ProjectFiles> =
            old.and_then(|it| crate::request::decode_json(&it.payload).ok());
        record_folder(engine, &view, &name, &project, old.as_ref())?;
    }
    let command = match old {
        old if project.is_empty() => old.map(|it| Command::RemoveResource { id: it.id }),
        Some(old) if old.payload == payload => None,
        None if view.project_files.len() >= PROJECTS_MAX => {
            let problem = Problem::new(format!(
                "the managers keep the files of at most {PROJECTS_MAX} projects"
            ))
            .mention("delete some with", "skep compose checkout --forget PROJECT");
            return Err(ApiError::new(409, problem));
        }
        _ => Some(Command::SetResource { kind: RESOURCE_KIND.to_owned(), name, payload }),
    };
    command.map(|it| engine.command(it)).transpose()?;
    Ok(Reply::empty(204))
}

/// This node, if it has the folder. The client may be on another machine.
pub(super) fn node_with_folder<'a>(
    engine: &dyn Engine,
    view: &'a View,
    path: &str,
) -> Option<&'a Node> {
    let status = engine.volume_data().and_then(|it| it.status(&path.into(), false, false));
    let (node, _) = view.nodes.iter().find(|(node, _)| Some(node.id) == view.node)?;
    status.is_ok_and(|it| it.exists).then_some(node)
}

/// `old` has the files that were stored until now.
fn record_folder(
    engine: &dyn Engine,
    view: &View,
    name: &str,
    new: &ProjectFiles,
    old: Option<&ProjectFiles>,
) -> Result<(), ApiError> {
    let own = node_with_folder(engine, view, &new.directory);
    let folder = |files: &ProjectFiles, node| Folder {
        node,
        path: files.directory.clone(),
        checksum: files.checksum(),
    };
    super::project_record::edit(engine, name, &|record| {
        if record.folders.is_empty() {
            record.folders.extend(old.map(|it| folder(it, None)));
        }
        // The folders of a failed deploy are outdated now, unless the user has edited them since.
        if let Some(failed) = old.and_then(|it| it.failed_deploy.as_ref())
            && new.failed_deploy.is_none()
        {
            for DeployFolder { node_id, path, checksum } in &failed.folders {
                let node = node_id.parse().ok();
                record.add_folder(Folder { node, path: path.clone(), checksum: *checksum });
            }
        }
        record.add_folder(folder(new, own.map(|it| it.id)));
        // The services of a stack spread over the nodes, so a stack has no home node.
        if let Some(node) = own
            && record.home.is_empty()
            && !new.is_stack
        {
            record.home = node.display_name();
        }
    })
}
