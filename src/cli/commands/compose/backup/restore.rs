//! `compose restore`.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;

use skep_archive::Privileged;
use skep_base::escape;
use skep_compose::project::Project;
use skep_model::data_name::DataName;
use skep_model::engine::project::ProjectChange;
use skep_model::engine::project_backup::{Manifest, SavedData};
use skep_model::engine::volume::ClusterVolume;
use skep_model::problem::{Problem, argument};

use super::files::Staged;
use super::folder::BackupFolder;
use super::overrides::Overrides;
use super::owners::{Owners, copies, original_data};
use super::restored_images::RestoredImages;
use super::targets::{Import, NodeView, Redirect, Targets, real_name};
use super::{failed, require_local, restored_inputs, warn};
use crate::args::compose_data::Restore;
use crate::client::project::ProjectClient;
use crate::client::query::resolve_node;
use crate::client::{Client, Payload, data, encode};
use crate::commands::standby::ask;
use crate::commands::volume_archive;
use crate::context::Context;
use crate::deploy::apply::bind_copy::BindCopy;
use crate::deploy::cluster::Cluster;
use crate::deploy::load::LoadOptions;
use crate::deploy::revision;
use crate::deploy::spec::stack_of;
use crate::error::{CliError, plain};
use crate::output::progress_bar::ProgressBar;
use crate::output::standby::explain_left_out;

const SET_ASIDE: &str = "is renamed to NAME.replaced-DATE-N";

/// What a restore writes, apart from the folder and the images.
struct Plan<'a> {
    imports: Vec<Import<'a>>,
    /// The other nodes' copies of the folder's configuration that differ from the backup.
    configuration: Vec<&'a ClusterVolume>,
    /// The changes that need the user's consent.
    questions: Vec<String>,
    /// The start of a command for the restored project.
    command: String,
    /// The name of the Compose file that keeps the project away from others.
    override_file: Option<String>,
}

pub(in crate::commands::compose) fn run(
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
    let client = ctx.client.clone();
    // The restore needs a manager with a quorum, and must fail before it writes any file.
    client.get_text("/swarm")?;
    let (backup, manifest) = BackupFolder::open(&args.folder)?;
    if directory.starts_with(&backup.path) {
        return Err(plain(
            "the current directory is in the backup: change to the project's folder, or to a new one",
        ));
    }
    let mut staged = Staged::new(&backup, &manifest, &directory)?;
    // The project may need variables of the shell, or a file that is not in place yet.
    let file = staged.load(&manifest.options, files.name.as_deref());
    let name = file.as_ref().and_then(name_of).or(files.name.as_deref());
    let name = name.unwrap_or(&manifest.project);
    let original = staged.load(&manifest.options, Some(&manifest.project));
    let original_data = original_data(&manifest, original.as_ref(), &directory);
    let cluster = Cluster::fetch(&client, name)?;
    let local = cluster.node(&client.brief_info()?.swarm.node_id);
    let targets = Targets {
        project: name,
        directory: &directory,
        manifest: &manifest,
        file: file.as_ref(),
        original: original.as_ref(),
        owners: &Owners::fetch(name, &manifest, &original_data, &cluster, &client)?,
        cluster: &cluster,
        local: local.ok_or_else(|| plain("this node is not in the swarm"))?,
        client: &client,
    };
    check_name(&targets, &backup)?;
    let plan = plan(&targets, &mut staged, &backup, files.name.is_some())?;
    warn_of_privileges(&manifest, &backup, ctx)?;
    for path in staged.foreign_files(&manifest.options) {
        let cause = format!("{} is not in the backup, and changes the project", path.display());
        ctx.warn(&Problem::new(cause).single_line().advise("delete it unless you need it"))?;
    }
    confirm(&targets, &plan.questions, args.force, ctx)?;
    let images = RestoredImages::new(&targets)?;
    let project = ProjectClient::new(&client, name, &[]);
    project.change(&ProjectChange {
        restoring: Some(backup.path.display().to_string()),
        ..<_>::default()
    })?;
    let progress = &mut ctx.for_progress();
    let written = write(&targets, &plan, staged, &backup, progress);
    written.and_then(|()| images.load(&backup, progress)).map_err(|error| {
        plain(
            error
                .problem()
                .suffixed("\nThe restore is incomplete. Fix the cause, and run it again."),
        )
    })?;
    file.iter().try_for_each(|file| revision::record_restore(&client, file))?;
    project.change(&ProjectChange {
        restoring: Some(String::new()),
        restored: images.services.clone(),
        shared_tags: images.shared_tags(),
        current_folder: directory.display().to_string(),
        ..<_>::default()
    })?;
    restored_inputs::record(name, files, &manifest, &directory, ctx)?;
    explain_backup(&manifest, ctx)?;
    images.check_available(&plan.command, ctx)?;
    explain_overrides(&targets, &plan, ctx)?;
    ctx.print_line(&format!("Restored project {name}. {}", start_advice(&manifest, &plan.command)))
}

/// How to start the restored project. `command` has its options.
fn start_advice(manifest: &Manifest, command: &str) -> String {
    if manifest.unsaved_variables.is_empty() {
        return format!("Start it with '{command} up -d'.");
    }
    let names = manifest.unsaved_variables.join(", ");
    format!(
        "Put the values of {} into its env file, and start it with '{command} up -d'.",
        escape::single_line(&names)
    )
}

/// Asks if there are any `questions`, and fails unless the user agrees.
fn confirm(
    targets: &Targets<'_>,
    questions: &[String],
    force: bool,
    ctx: &mut Context,
) -> Result<(), CliError> {
    if questions.is_empty() {
        return Ok(());
    }
    let lines = Vec::from_iter(questions.iter().map(|line| escape::single_line(line)));
    let text = format!(
        "This restores project {} as it was at {}:\n  {}",
        targets.project,
        escape::single_line(&targets.manifest.created),
        lines.join("\n  ")
    );
    ask(&text, force, ctx)
}

/// Says what the backup lacks, and how the restored project differs from the one that was saved.
fn explain_backup(manifest: &Manifest, ctx: &mut Context) -> Result<(), CliError> {
    explain_left_out(&mut manifest.left_out.iter(), "backup", ctx)?;
    for SavedData { source, .. } in manifest.data.iter().filter(|data| data.is_earlier_folder) {
        let line = format!("{source} has files that the project's last folder lacked.");
        ctx.print_error(&escape::single_line(&line))?;
    }
    warn(manifest.differences.clone(), ctx)?;
    if !manifest.differences.is_empty() {
        ctx.print_error(
            "Resolve these warnings before you start the project. A missing variable or mount can \
             start a service on empty data.",
        )?;
    }
    Ok(())
}

/// Says how the override file changes the project, and how to reach a copy.
fn explain_overrides(
    targets: &Targets<'_>,
    plan: &Plan<'_>,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let Some(file) = &plan.override_file else { return Ok(()) };
    if !targets.owners.has_original {
        return ctx.print_error(&format!(
            "{file} replaces the mounts of other projects' data, and .env selects that file."
        ));
    }
    ctx.print_error(&format!(
        "{file} isolates this copy from project {}, and .env selects that file. The copy cannot \
         reach other hosts, and runs no scheduled job. It gets free ports, which '{} ps' lists.",
        targets.manifest.project, plan.command
    ))
}

fn name_of(file: &Project) -> Option<&str> {
    file.root.str_at("name")
}

/// Refuses the name of a project that is deployed, or that has its folder elsewhere.
fn check_name(targets: &Targets<'_>, backup: &BackupFolder) -> Result<(), CliError> {
    let Targets { project, owners, directory, cluster, .. } = targets;
    if let Some(folder) = owners.own_folders.last().filter(|_| !owners.is_own_folder(directory)) {
        let (path, node) = (escape::single_line(&folder.path), &folder.node_name);
        let cause =
            format!("project {project} has its folder at {path} on {node}, so nothing was changed");
        let copy = format!(
            "skep compose -p {}-copy restore {}",
            argument(project),
            argument(&backup.path.to_string_lossy())
        );
        return Err(plain(
            Problem::new(cause)
                .separated_by(". ")
                .advise(
                    "To replace that project, restore in its folder, or rename the folder first.",
                )
                .mention(" To restore a copy here, run", copy),
        ));
    }
    if cluster.services.iter().any(|service| stack_of(&service.spec.labels) == Some(project)) {
        return Err(plain(
            Problem::new(format!("project {project} is deployed"))
                .mention("run", format!("skep compose -p {project} down"))
                .advise(" first, or restore a copy in another directory"),
        ));
    }
    Ok(())
}

/// Decides and checks everything. Only the unpacked folder changes.
fn plan<'a>(
    targets: &Targets<'a>,
    staged: &mut Staged,
    backup: &BackupFolder,
    is_named: bool,
) -> Result<Plan<'a>, CliError> {
    let Targets { project, manifest, file, .. } = *targets;
    staged.compare(manifest, file, &backup.path)?;
    let imports = targets.place(staged)?;
    let overrides = Overrides::find(targets, &imports, staged)?;
    let compose_files = file.map(|file| overrides.stage(file, staged)).transpose()?;
    let compose_files = compose_files.unwrap_or_default();
    let unnamed = staged.load(&manifest.options, None);
    let default_name = unnamed.as_ref().and_then(name_of);
    if project != manifest.project && default_name.is_some_and(|name| name != project) {
        staged.set_variable("COMPOSE_PROJECT_NAME", project)?;
    }
    // The folder may have new files now.
    staged.compare(manifest, file, &backup.path)?;
    check_folder(targets, staged, &targets.view(targets.local, staged))?;
    check_unused(&imports, targets)?;
    let configuration = changed_configuration(targets, staged, &imports);

    let mut questions = Vec::from_iter(
        staged.replaced.iter().map(|path| format!("{} {SET_ASIDE}.", path.display())),
    );
    questions.extend(
        configuration
            .iter()
            .map(|copy| format!("{} on {} {SET_ASIDE}.", copy.name, copy.node_name)),
    );
    questions.extend(check_targets(&imports, targets.client)?);
    questions.extend(imports.iter().filter_map(|import| {
        let Redirect { from, owner } = import.redirect.as_ref()?;
        let usage = match staged.outside_file(import.saved) {
            Some(_) => ", and the copy reads it",
            None => "",
        };
        Some(format!(
            "{from} stays with {owner}{usage}. The backup's version goes to {}.",
            import.name
        ))
    }));
    questions.extend(overrides.empty.iter().map(|name| {
        format!("{name} is not in the backup, so the copy gets an empty one of its own.")
    }));
    let is_named = is_named || file.is_none();
    let command = command(project, is_named, &manifest.options, &compose_files);
    let override_file = compose_files.last().cloned();
    Ok(Plan { imports, configuration, questions, command, override_file })
}

/// `skep compose` with the options of the restored project. Any `files` replace those of the backup.
fn command(project: &str, is_named: bool, options: &[String], files: &[String]) -> String {
    let mut words = vec!["skep", "compose"];
    if is_named || options.iter().any(|option| option == "-p") {
        words.extend(["-p", project]);
    }
    words.extend(files.iter().flat_map(|file| ["-f", file]));
    let is_kept = |flag: &str| flag != "-p" && (flag != "-f" || files.is_empty());
    let kept = options.as_chunks::<2>().0.iter().filter(|option| is_kept(&option[0]));
    words.extend(kept.flatten().map(String::as_str));
    Vec::from_iter(words.into_iter().map(argument)).join(" ")
}

/// Refuses to merge the backup's folder into another project's files.
fn check_folder(
    targets: &Targets<'_>,
    staged: &Staged,
    view: &NodeView<'_>,
) -> Result<(), CliError> {
    if targets.owners.is_own_folder(targets.directory) {
        return Ok(());
    }
    for path in staged.changed_paths() {
        if let Some(owner) = view.owner_of_entry(&DataName::from_path(&path)) {
            return Err(plain(format!(
                "{} belongs to {owner}, so nothing was changed: restore into a new directory",
                escape::single_line(&path.to_string_lossy())
            )));
        }
    }
    Ok(())
}

fn check_unused(imports: &[Import<'_>], targets: &Targets<'_>) -> Result<(), CliError> {
    let Targets { cluster, directory, .. } = targets;
    let is_active = |user: &&String| cluster.service(user).is_some_and(|it| !it.spec.stopped);
    for Import { name, real_name, node, .. } in imports {
        let used = copies(cluster).filter(|copy| {
            copy.node_id == node.id && [name, real_name].iter().any(|it| copy.name.overlaps(it))
        });
        for ClusterVolume { name: mount, services, .. } in used {
            let Some(user) = services.iter().find(is_active) else { continue };
            let other_way = if mount.bind_path().is_some_and(|path| directory.starts_with(path)) {
                format!(", or restore into a directory outside {mount}")
            } else {
                String::new()
            };
            return Err(plain(format!(
                "service {user} uses {name}, so nothing was changed: stop it first{other_way}"
            )));
        }
    }
    Ok(())
}

/// The backup has configuration only in its folder, and `up` keeps an edit on another node.
fn changed_configuration<'a>(
    targets: &Targets<'a>,
    staged: &Staged,
    imports: &[Import<'_>],
) -> Vec<&'a ClusterVolume> {
    let digest = |node: &Client, path: &DataName| {
        Some(BindCopy::fetch(node, path).ok()?.status.version?.digest)
    };
    let differs = |copy: &ClusterVolume| {
        let unpacked = staged.mounted_source(copy.name.bind_path()?)?;
        let restored = digest(targets.client, &DataName::from_path(&unpacked))?;
        Some(restored != digest(&targets.client.on_node(&copy.node_id), &copy.name)?)
    };
    let is_configuration = |copy: &ClusterVolume| {
        copy.claimed
            && !copy.written
            && copy.node_id != targets.local.id
            && targets.owners.own.iter().any(|own| own.name == copy.name)
            && !imports.iter().any(|import| import.name.overlaps(&copy.name))
    };
    let binds = targets.cluster.binds.iter();
    binds.filter(|copy| is_configuration(copy) && differs(copy) == Some(true)).collect()
}

/// Checks the space, and lists the imports that need the user's consent.
fn check_targets(imports: &[Import<'_>], client: &Client) -> Result<Vec<String>, CliError> {
    let mut lines = Vec::new();
    for id in BTreeSet::from_iter(imports.iter().map(|import| &import.node.id)) {
        let own = Vec::from_iter(imports.iter().filter(|import| import.node.id == *id));
        let host = &own[0].node.description.hostname;
        let needs = Vec::from_iter(
            own.iter().map(|import| (import.real_name.clone(), import.saved.archive.bytes)),
        );
        let statuses = data::check_space(&client.on_node(id), host, &needs)?;
        for (Import { real_name: name, is_outside, .. }, status) in own.into_iter().zip(statuses) {
            if status.is_mount_point && status.has_content {
                let cause = format!(
                    "{name} on {host} is a mount point and is not empty, so nothing was changed"
                );
                return Err(plain(
                    Problem::new(cause).about(name).advise("move its content away first"),
                ));
            }
            lines.extend(match (status.has_content, name.is_bind()) {
                (true, true) if *is_outside => {
                    Some(format!("{name} on {host} {SET_ASIDE}, outside this directory."))
                }
                (true, true) => Some(format!("{name} on {host} {SET_ASIDE}.")),
                (true, false) => {
                    Some(format!("WARNING: the content of volume {name} on {host} is deleted."))
                }
                (false, _) => is_outside
                    .then(|| format!("{name} on {host} is written, outside this directory.")),
            });
        }
    }
    Ok(lines)
}

fn warn_of_privileges(
    manifest: &Manifest,
    backup: &BackupFolder,
    ctx: &mut Context,
) -> Result<(), CliError> {
    for archive in manifest.data.iter().map(|data| &data.archive).chain([&manifest.files]) {
        let path = backup.path_of(archive);
        let found =
            Privileged::find(File::open(&path).map_err(failed(&path))?).map_err(|error| {
                let cause = error.full_text();
                plain(format!("cannot use {}, so nothing was changed: {cause}", path.display()))
            })?;
        if found.count > 0 {
            ctx.print_error(&escape::single_line(&format!(
                "WARNING: the restore of {} creates setuid or setgid root files or device nodes: \
                 {} in all, such as {}",
                archive.name, found.count, found.first
            )))?;
        }
    }
    Ok(())
}

fn write(
    targets: &Targets<'_>,
    plan: &Plan<'_>,
    staged: Staged,
    backup: &BackupFolder,
    ctx: &mut Context,
) -> Result<(), CliError> {
    staged.merge()?;
    for archive in &plan.imports {
        import(archive, backup, targets.cluster, ctx)?;
    }
    if targets.manifest.is_folder_data {
        choose_copy(&DataName::from_path(targets.directory), "self", targets.cluster, ctx)?;
    }
    plan.configuration.iter().try_for_each(|copy| send_configuration(copy, ctx))
}

fn import(
    Import { saved, name, real_name: expected, node, .. }: &Import<'_>,
    backup: &BackupFolder,
    cluster: &Cluster,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let (client, host) = (ctx.client.on_node(&node.id), &node.description.hostname);
    // An earlier archive may have brought a link. The next run sees it, and decides again.
    let actual = real_name(&client, name)?;
    if actual != *expected {
        let text = format!("{name} on {host} now leads to {actual}, so it was not written");
        return Err(plain(escape::single_line(&text).into_owned()));
    }
    ctx.print_line(&format!("Restoring {} on {host}", escape::single_line(name.as_str())))?;
    let path = backup.path_of(&saved.archive);
    let mut reader = ProgressBar::new("Restoring", Some(saved.archive.bytes))
        .reader(File::open(&path).map_err(failed(&path))?);
    let payload = Payload::Tar { reader: &mut reader, source_name: &saved.archive.file };
    client.stream(
        "PUT",
        &format!("/skep/volumes/{}/archive?replace=true", encode(name.as_str())),
        payload,
    )?;
    drop(reader);
    if !name.is_bind() && !volume_archive::wait_until_listed(&ctx.client, &node.id, name) {
        return Err(plain(format!("the leader has not learnt of volume {name}")));
    }
    choose_copy(name, &node.id, cluster, ctx)
}

/// Replaces another node's copy of configuration with the restored one.
fn send_configuration(copy: &ClusterVolume, ctx: &mut Context) -> Result<(), CliError> {
    let ClusterVolume { name, node_id, node_name, .. } = copy;
    ctx.print_line(&format!("Restoring {} on {node_name}", escape::single_line(name.as_str())))?;
    let restored = BindCopy::fetch(&ctx.client, name)?;
    restored.send(&BindCopy::fetch(&ctx.client.on_node(node_id), name)?, None)?;
    restored.record_baseline()
}

/// Gives up the other nodes' copies, which may have newer generations.
fn choose_copy(
    name: &DataName,
    node: &str,
    cluster: &Cluster,
    ctx: &Context,
) -> Result<(), CliError> {
    let node = resolve_node(&ctx.client, node)?;
    let mut others = copies(cluster).filter(|it| it.name == *name && it.node_id != node);
    if others.any(|it| it.claimed || (!name.is_bind() && !it.released)) {
        ctx.client
            .post_empty(&format!("/skep/volumes/{}/release?to={node}", encode(name.as_str())))?;
    }
    Ok(())
}
