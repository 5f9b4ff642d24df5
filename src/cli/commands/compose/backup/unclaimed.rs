//! Finds the data that the file mounts, but that no service claims: a bind after `compose run`, or a
//! restored volume of an inactive profile.
//!
//! The backup saves the project's own volumes. Any other data may be large and belong to a service
//! that has never run, so the backup names it, and saves it with `--include`.

use skep_compose::project::Project;
use skep_model::data_name::DataName;
use skep_model::engine::node::Node;
use skep_model::engine::project::{LeftOut, ProjectGroup, ProjectState};
use skep_model::engine::volume::Volume;
use skep_model::host_path::may_hold_data;
use skep_model::problem::Problem;

use super::content::{volume_names, writable_bind_sources};
use crate::args::compose_data::Backup as Args;
use crate::client::{data, encode};
use crate::commands::standby::normalize;
use crate::context::Context;
use crate::error::CliError;

/// Adds that data to the groups of `state`, or to what is left out. `file` has all profiles.
pub(super) fn add(
    args: &Args,
    file: &Project,
    state: &mut ProjectState,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let names = candidates(file, state);
    if names.is_empty() {
        return Ok(());
    }
    let folder = DataName::from_path(&file.directory);
    let own_prefix = format!("{}_", file.root.str_at("name").unwrap_or_default());
    let nodes: Vec<Node> = ctx.client.get("/nodes")?;
    let own_node = ctx.client.brief_info()?.swarm.node_id;
    for (name, statuses) in data::inspect(&ctx.client, &nodes, &names, false) {
        let status_on = |node: &Node| statuses.get(&node.id).and_then(Option::as_ref);
        let is_holder = |node: &&Node| {
            status_on(node).is_some_and(|status| {
                if name.is_bind() { status.has_content } else { status.exists }
            })
        };
        let is_wanted = name.as_str().starts_with(&own_prefix)
            || args.include.iter().any(|included| normalize(included) == name);
        let reason = match Vec::from_iter(nodes.iter().filter(is_holder))[..] {
            [] if nodes.iter().all(|node| status_on(node).is_some()) => continue,
            [] => {
                let warning = format!("a node that does not respond may have {name}");
                ctx.warn(&Problem::new(warning).about(name).single_line())?;
                continue;
            }
            // The archive of the folder has it.
            [node] if node.id == own_node && folder.contains(&name) => continue,
            [node] if is_wanted => {
                state.groups.push(group_of(name, node, ctx)?);
                continue;
            }
            [_] => "no deployed service uses it; --include saves it",
            _ => "no service claims it, and it is on several nodes or on the network",
        };
        if folder.contains(&name) {
            let warning = format!("the backup has {name} only as it is here: {reason}");
            ctx.warn(&Problem::new(warning).about(name).single_line())?;
        } else {
            state.unclaimed.push(LeftOut::new(name, reason));
        }
    }
    Ok(())
}

/// The file's volumes and writable binds that `state` does not mention.
fn candidates(file: &Project, state: &ProjectState) -> Vec<DataName> {
    let paths = writable_bind_sources(file).map(|source| file.resolve(source));
    let paths = paths.filter(|path| !file.directory.starts_with(path));
    let mut names = Vec::from_iter(paths.map(|path| DataName::from_path(&path)));
    names.retain(|path| may_hold_data(path.as_str()));
    names.extend(volume_names(file));
    let claimed = state.groups.iter().flat_map(|group| &group.data);
    let mut known = Vec::from_iter(claimed.chain(state.unclaimed.iter().map(|other| &other.name)));
    // The backup leaves out a bind around the folder, so that one says nothing of the data in it.
    known.retain(|other| {
        file.directory.parent().is_none_or(|parent| !parent.starts_with(other.as_str()))
    });
    names.retain(|name| !known.iter().any(|other| other.overlaps(name)));
    names
}

fn group_of(name: DataName, node: &Node, ctx: &Context) -> Result<ProjectGroup, CliError> {
    let volume = || {
        ctx.client.on_node(&node.id).get::<Volume>(&format!("/volumes/{}", encode(name.as_str())))
    };
    let has_options = !name.is_bind() && !volume()?.options.is_empty();
    Ok(ProjectGroup {
        node_id: node.id.clone(),
        node_name: node.description.hostname.clone(),
        with_options: Vec::from_iter(has_options.then(|| name.clone())),
        data: vec![name],
        ..ProjectGroup::default()
    })
}
