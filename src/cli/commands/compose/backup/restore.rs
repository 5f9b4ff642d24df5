//! `compose restore`.
//!
//! A group's data goes to the node that has claimed it, so that its standby stays valid. Otherwise it
//! goes to the node to which it was tied, if the cluster has one of that name, or else to this node.

use std::fs::File;
use std::path::Path;

use super::files::Staged;
use super::folder::BackupFolder;
use super::{failed, images, require_local};
use crate::base::collections::BTreeSet;
use crate::base::escape;
use crate::cli::args::compose_data::Restore;
use crate::cli::client::project::ProjectClient;
use crate::cli::client::query::resolve_node;
use crate::cli::client::{Payload, data, encode};
use crate::cli::commands::standby::ask;
use crate::cli::commands::volume_archive;
use crate::cli::context::Context;
use crate::cli::deploy::cluster::Cluster;
use crate::cli::deploy::load::LoadOptions;
use crate::cli::deploy::spec::stack_of;
use crate::cli::error::{CliError, plain};
use crate::cli::output::progress_bar::ProgressBar;
use crate::cli::output::standby::explain_left_out;
use crate::compose::project::{Project, resolve_path};
use crate::model::engine::node::Node;
use crate::model::engine::project::ProjectChange;
use crate::model::engine::project_backup::{Manifest, SavedData};
use crate::model::engine::volume::ClusterVolume;
use crate::model::local_data::{contains, overlaps};
use crate::model::node::NodeState;
use crate::model::volume::{argument, is_bind};

/// One archive, and where it goes.
struct Import<'a> {
    saved: &'a SavedData,
    name: String,
    node: &'a Node,
}

pub(in crate::cli::commands::compose) fn run(
    args: &Restore,
    files: &LoadOptions,
    ctx: &mut Context,
) -> Result<(), CliError> {
    require_local(ctx)?;
    if !files.files.is_empty() || files.project_directory.is_some() {
        return Err(plain(
            "a restore writes to the current directory: omit -f and --project-directory",
        ));
    }
    let directory = std::env::current_dir().map_err(failed(Path::new(".")))?;
    ProjectClient::new(&ctx.client, "", &[]).supported()?;
    let (backup, manifest) = BackupFolder::open(&args.folder)?;
    if directory.starts_with(&backup.path) {
        return Err(plain(
            "the current directory is in the backup: change to the project's folder, or to a new one",
        ));
    }
    let mut staged = Staged::new(&backup.path_of(&manifest.files), &directory)?;
    // The project may need variables of the shell, or a file that is not in place yet.
    let file = staged.load(&manifest.options, files.name.clone()).ok();
    staged.compare(&manifest, file.as_ref(), &backup.path)?;
    let loaded = file.as_ref().and_then(|it| it.root.str_at("name"));
    let name = &loaded.or(files.name.as_deref()).unwrap_or(&manifest.project).to_owned();
    let cluster = Cluster::fetch(&ctx.client, name)?;
    let imports = place(&manifest, name, file.as_ref(), &directory, &cluster, ctx)?;
    check_unused(name, &imports, &cluster)?;
    let questions = check_targets(&imports, &staged, &directory, ctx)?;
    if !questions.is_empty() {
        let text = format!(
            "This restores project {name} as it was at {}:\n  {}",
            manifest.created,
            questions.join("\n  ")
        );
        ask(&text, args.force, ctx)?;
    }
    let project = ProjectClient::new(&ctx.client, name, &[]);
    let restored = Vec::from_iter(
        manifest.services.iter().map(|it| images::renamed(it, &manifest.project, name)),
    );
    project.change(&ProjectChange {
        restoring: Some(backup.path.display().to_string()),
        ..<_>::default()
    })?;
    let progress = &mut ctx.for_progress();
    let result = staged.merge().and_then(|()| {
        imports.iter().try_for_each(|it| import(it, &backup, &cluster, progress))?;
        if manifest.is_folder_data {
            choose_copy(&directory.display().to_string(), "self", &cluster, progress)?;
        }
        images::load(&manifest, &restored, &backup, progress)
    });
    result.map_err(|it| {
        it.with_suffix("\nThe restore is incomplete. Fix the cause, and run it again.")
    })?;
    project.change(&ProjectChange {
        restoring: Some(String::new()),
        restored,
        ..<_>::default()
    })?;
    explain_left_out(&mut manifest.left_out.iter(), "backup", ctx)?;
    let kept = manifest.options.chunks_exact(2).filter(|it| it[0] != "-p").flatten();
    let needs_name =
        loaded.is_none() || files.name.is_some() || manifest.options.iter().any(|it| it == "-p");
    let flags = needs_name
        .then(|| format!("-p {name} "))
        .into_iter()
        .chain(kept.map(|it| argument(it) + " "));
    ctx.print_line(&format!(
        "Restored project {name}. Start it with 'skep compose {}up -d'.",
        String::from_iter(flags)
    ))
}

/// Finds the name and the node of each archive. A volume or image that is named after the project gets
/// the project's new name.
fn place<'a>(
    manifest: &'a Manifest,
    project: &str,
    file: Option<&Project>,
    directory: &Path,
    cluster: &'a Cluster,
    ctx: &Context,
) -> Result<Vec<Import<'a>>, CliError> {
    let home = std::env::var("HOME").ok();
    let name_of = |SavedData { archive, source, .. }: &SavedData| {
        let mut volumes = file.iter().flat_map(|it| it.root.entries_at("volumes"));
        match archive.name.strip_prefix(&format!("{}_", manifest.project)) {
            _ if !source.is_empty() => {
                resolve_path(directory, home.as_ref(), source).display().to_string()
            }
            Some(rest) if volumes.all(|it| it.1.str_at("name") != Some(&archive.name)) => {
                format!("{project}_{rest}")
            }
            Some(_) | None => archive.name.clone(),
        }
    };
    let own = ctx.client.brief_info()?.swarm.node_id;
    let live = || cluster.nodes.iter().filter(|it| it.status.state != NodeState::Down);
    let mut imports = Vec::new();
    for saved in &manifest.data {
        let names =
            Vec::from_iter(manifest.data.iter().filter(|it| it.group == saved.group).map(name_of));
        let claimed = live().find(|node| {
            copies(cluster)
                .any(|it| it.claimed && it.node_id == node.id && names.contains(&it.name))
        });
        let tied = || live().find(|it| it.description.hostname == saved.node);
        let node = claimed.or_else(tied).or_else(|| cluster.node(&own));
        let name = name_of(saved);
        if directory.starts_with(&name) {
            return Err(plain(format!(
                "the backup has data for {name}, which contains this directory: restore it elsewhere"
            )));
        }
        imports.push(Import {
            saved,
            name,
            node: node.ok_or_else(|| plain("this node is not in the swarm"))?,
        });
    }
    Ok(imports)
}

fn copies(cluster: &Cluster) -> impl Iterator<Item = &ClusterVolume> {
    cluster.volumes.iter().chain(&cluster.binds)
}

fn check_unused(project: &str, imports: &[Import<'_>], cluster: &Cluster) -> Result<(), CliError> {
    if cluster.services.iter().any(|it| stack_of(&it.spec.labels) == Some(project)) {
        return Err(plain(format!(
            "project {project} is deployed: run 'skep compose -p {project} down' first, or restore a copy with another -p"
        )));
    }
    for Import { name, node, .. } in imports {
        let used = copies(cluster).filter(|it| it.node_id == node.id && overlaps(&it.name, name));
        if let Some(user) = used
            .flat_map(|it| &it.services)
            .find(|it| cluster.service(it).is_some_and(|it| !it.spec.stopped))
        {
            return Err(plain(format!(
                "service {user} uses {name}, so nothing was changed: stop it first"
            )));
        }
    }
    Ok(())
}

/// Checks the space, and lists what needs the user's consent.
fn check_targets(
    imports: &[Import<'_>],
    staged: &Staged,
    directory: &Path,
    ctx: &Context,
) -> Result<Vec<String>, CliError> {
    let aside = "is renamed to NAME.replaced-DATE-N";
    let mut lines =
        Vec::from_iter(staged.replaced.iter().map(|it| format!("{} {aside}.", it.display())));
    for id in BTreeSet::from_iter(imports.iter().map(|it| &it.node.id)) {
        let own = Vec::from_iter(imports.iter().filter(|it| it.node.id == *id));
        let (needs, host) = (
            Vec::from_iter(own.iter().map(|it| (it.name.clone(), it.saved.archive.bytes))),
            &own[0].node.description.hostname,
        );
        for ((name, _), status) in
            needs.iter().zip(data::check_space(&ctx.client.on_node(id), host, &needs)?)
        {
            let is_outside = is_bind(name) && !contains(&directory.to_string_lossy(), name);
            lines.extend(match (status.has_content, is_bind(name)) {
                (true, true) => Some(format!("{name} on {host} {aside}.")),
                (true, false) => {
                    Some(format!("WARNING: the content of volume {name} on {host} is deleted."))
                }
                (false, _) => is_outside
                    .then(|| format!("{name} on {host} is written, outside this directory.")),
            });
        }
    }
    Ok(lines.iter().map(|it| escape::single_line(it).into_owned()).collect())
}

fn import(
    Import { saved, name, node }: &Import<'_>,
    backup: &BackupFolder,
    cluster: &Cluster,
    ctx: &mut Context,
) -> Result<(), CliError> {
    ctx.print_line(&format!(
        "Restoring {} on {}",
        escape::single_line(name),
        node.description.hostname
    ))?;
    let path = backup.path_of(&saved.archive);
    let mut reader = ProgressBar::new("Restoring", Some(saved.archive.bytes))
        .reader(File::open(&path).map_err(failed(&path))?);
    let payload = Payload::Tar { reader: &mut reader, source_name: &saved.archive.file };
    ctx.client.on_node(&node.id).stream(
        "PUT",
        &format!("/skep/volumes/{}/archive?replace=true", encode(name)),
        payload,
    )?;
    drop(reader);
    if !is_bind(name) && !volume_archive::wait_until_listed(&ctx.client, &node.id, name) {
        return Err(plain(format!("the leader has not learnt of volume {name}")));
    }
    choose_copy(name, &node.id, cluster, ctx)
}

/// Gives up the other nodes' copies, which may have newer generations.
fn choose_copy(name: &str, node: &str, cluster: &Cluster, ctx: &Context) -> Result<(), CliError> {
    let node = resolve_node(&ctx.client, node)?;
    let mut others = copies(cluster).filter(|it| it.name == name && it.node_id != node);
    if others.any(|it| it.claimed || (!is_bind(name) && !it.released)) {
        ctx.client.post_empty(&format!("/skep/volumes/{}/release?to={node}", encode(name)))?;
    }
    Ok(())
}
