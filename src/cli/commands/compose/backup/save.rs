//! `compose backup`.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;

use skep_archive::{ArchiveError, Backup, copy_backup};
use skep_base::escape;
use skep_base::units::human_size_3;
use skep_compose::project::Project;
use skep_compose::stack::Stack;
use skep_model::data_name::DataName;
use skep_model::engine::project::{ProjectFiles, ProjectState};
use skep_model::engine::project_backup::{Manifest, SavedData};
use skep_model::engine::service::ServiceSpec;
use skep_model::engine::swarm::Swarm;
use skep_model::problem::{Problem, argument};

use super::content::{Content, bind_sources, saved_service, source_of, targets_of};
use super::earlier::{self, EarlierFolder};
use super::folder::{BackupFolder, absolute};
use super::images::Images;
use super::previous::{Previous, lost_project, saved_read_only, unfinished_update};
use super::{differences, failed, options, require_local, stop, unclaimed, warn};
use crate::args::compose_data::Backup as Args;
use crate::attach::signals;
use crate::client::{Client, Payload, data};
use crate::context::Context;
use crate::deploy::apply::failed_deploy;
use crate::deploy::apply::project_files;
use crate::deploy::cluster;
use crate::deploy::cluster::older_disk;
use crate::deploy::deployed::Deployed;
use crate::deploy::input_files;
use crate::deploy::load::LoadOptions;
use crate::deploy::revision;
use crate::deploy::select::{load_project, load_stack};
use crate::deploy::spec::key_of;
use crate::deploy::unsaved_variables;
use crate::error::{CliError, plain};
use crate::export_stream::ExportStream;
use crate::output::progress_bar::ProgressBar;
use crate::output::standby::explain_left_out;

/// Says whether a signal has arrived.
type Interrupt<'a> = &'a dyn Fn() -> bool;

/// Fails once a signal has arrived.
struct Interruptible<'a, R>(R, Interrupt<'a>);

impl<R: Read> Read for Interruptible<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if (self.1)() {
            Err(io::Error::other("the backup was interrupted"))
        } else {
            self.0.read(buffer)
        }
    }
}

/// `-p` alone is enough for most commands, but a backup saves the project's folder.
fn check_has_folder(files: &LoadOptions, client: &Client) -> Result<(), CliError> {
    let Some(name) = files.name.as_deref().filter(|_| options::finds_no_file(files)) else {
        return Ok(());
    };
    project_files::fetch(name, client)?.iter().try_for_each(check_not_piped)?;
    let checkout = format!("skep compose checkout -o . {}", argument(name));
    let problem = Problem::new("a backup needs the project's folder, and this has no Compose file");
    Err(plain(problem.run("change to that folder, or fill an empty one with", checkout)))
}

fn check_not_piped(files: &ProjectFiles) -> Result<(), CliError> {
    if !files.has_piped_compose_file() {
        return Ok(());
    }
    Err(plain(
        "a backup needs the Compose file, which comes from a pipe: save it in the project's \
         folder, and deploy it from there",
    ))
}

/// Loads the project with the options of its last deploy, and returns those too.
fn load_as_deployed(
    given: &LoadOptions,
    ctx: &mut Context,
) -> Result<(LoadOptions, Project, Stack, ProjectFiles), CliError> {
    input_files::explain(check_has_folder(given, &ctx.client), given, &ctx.client)?;
    let options = options::as_deployed(given, ctx)?;
    let (file, stack) = input_files::explain(load_stack(&options), &options, &ctx.client)?;
    let read = project_files::collect(&file, &options);
    check_not_piped(&read)?;
    Ok((options, file, stack, read))
}

/// A project that may be saved, and what its backup contains.
struct Plan {
    project: Deployed,
    /// The project with the services of all profiles.
    whole_file: Project,
    state: ProjectState,
    /// The deployed services, and those that `down` has removed.
    specs: Vec<ServiceSpec>,
    /// The services of the file that are not deployed. The spec of a removed one has no mounts.
    undeployed: Vec<ServiceSpec>,
    content: Content,
    read_files: Vec<DataName>,
    /// How the saved files differ from what was deployed.
    differences: Vec<Problem>,
    /// The manifest without its archives.
    manifest: Manifest,
}

pub(in crate::commands::compose) fn run(
    args: &Args,
    files: &LoadOptions,
    ctx: &mut Context,
) -> Result<(), CliError> {
    require_local(ctx)?;
    let target = absolute(&args.folder)?;
    let plan = Plan::new(args, files, &target, ctx)?;
    let Plan { project, whole_file, state, content, .. } = &plan;
    let (name, options) = (&project.name, &plan.manifest.options);
    let (mut folder, previous) = BackupFolder::create(target.clone(), name)?;
    let earlier = previous.as_ref().map(|previous| {
        EarlierFolder::find(previous, &plan.manifest, &folder, whole_file, content, state)
    });
    let mut earlier = earlier.unwrap_or_default();
    let is_known = &|name: &DataName| content.accounts_for(name);
    let mut previous = previous.map(|it| Previous::new(it, &folder, whole_file, is_known));
    if earlier.iter().any(|earlier| earlier.is_last) {
        previous.iter_mut().for_each(Previous::ignore_folder);
    }
    let update = unfinished_update(state);
    let mut dropped = Vec::new();
    if let Some(previous) = &previous {
        let mut problems = previous.missing_data(project, whole_file, content);
        problems.extend(update.clone().map(|problem| with_update_choices(problem, name)));
        previous.refuse(problems, args, &target, options)?;
        dropped = previous.dropped_data(whole_file, content);
    }
    if args.replace {
        dropped.extend(earlier.drain(..).map(|earlier| earlier.dropped_warning().into()));
    }
    let images = Images::select(&plan.manifest.services, args.with_images, ctx)?;
    let earlier_bytes: u64 = earlier.iter().map(|earlier| earlier.bytes).sum();
    folder.begin(content.bytes + images.bytes + earlier_bytes)?;
    warn(content.warnings.iter().chain(&update).cloned(), ctx)?;
    warn(plan.differences.clone(), ctx)?;
    warn(earlier.iter().map(EarlierFolder::kept_warning), ctx)?;
    explain_left_out(&mut content.left_out.iter(), "backup", ctx)?;
    let mut manifest = plan.manifest.clone();
    let progress = &mut ctx.for_progress();
    let saved = signals::deferred(|is_interrupted| {
        save_files(content, &images, &mut folder, &mut manifest, is_interrupted, progress)?;
        earlier.iter().try_for_each(|earlier| earlier.keep(&mut folder, &mut manifest))?;
        let mut save =
            |ctx: &mut Context| save_data(&plan, &mut folder, &mut manifest, is_interrupted, ctx);
        if args.stop {
            stop::while_stopped(project, progress, &mut save)
        } else {
            save(progress).map(Ok)
        }
    });
    let started = saved.map_err(|it| {
        it.with_suffix("\nNo new backup was written, and a previous one is unchanged.")
    })?;
    let checked = previous.as_ref().map_or(Ok(()), |previous| {
        previous.keep_targets(&mut manifest);
        let problems = previous.replaced_data(&manifest, &folder, content, state, &plan.read_files);
        previous.refuse(problems, args, &target, options)
    });
    let size = human_size_3(manifest.archives().map(|it| it.bytes).sum());
    if let Err(error) = checked.and_then(|()| folder.commit(manifest)) {
        return stop::warn_if_failed(&started, ctx).and(Err(error));
    }
    warn(dropped, ctx)?;
    ctx.print_line(&format!("Saved project {name} in {} ({size})", target.display()))?;
    started
}

fn with_update_choices(problem: Problem, project: &str) -> Problem {
    let command = format!("skep compose -p {project} update");
    problem.separated_by(" ").mention("(", command).advise(" lists the choices)")
}

/// After `down --volumes`, the advice to run `up` would start the project empty.
fn nothing_to_save(name: &str, target: &Path, stored: &ProjectFiles) -> CliError {
    let has_files = !stored.files.is_empty();
    let lost = has_files.then(|| lost_project(name, target, &stored.options)).flatten();
    plain(lost.unwrap_or_else(|| {
        Problem::new(format!("project {name} has not been deployed from a folder"))
            .mention("run", "skep compose up -d")
            .advise(" first")
    }))
}

/// The specs of the project's deployed and removed services, without one-off tasks.
fn saved_specs(project: &Deployed, client: &Client) -> Result<Vec<ServiceSpec>, CliError> {
    let mut specs = Vec::from_iter(project.services.iter().map(|it| it.spec.clone()));
    specs.retain(|spec| !spec.kind().is_one_off());
    let removed = cluster::removed_services(client, &project.name)?;
    specs.extend(removed.into_iter().filter(|spec| project.selects(key_of(spec))));
    Ok(specs)
}

/// The specs of the file's services that the cluster lacks.
fn undeployed_specs(stack: Stack, project: &Deployed) -> Vec<ServiceSpec> {
    let is_deployed = |name: &str| project.services.iter().any(|service| service.spec.name == name);
    let specs = stack.services.into_iter().map(|service| service.spec);
    specs.filter(|spec| !is_deployed(&spec.name)).collect()
}

impl Plan {
    /// `target` is the folder of the backup.
    fn new(
        args: &Args,
        files: &LoadOptions,
        target: &Path,
        ctx: &mut Context,
    ) -> Result<Self, CliError> {
        let (ref files, file, stack, stored) = load_as_deployed(files, ctx)?;
        let whole_file =
            options::load_all_profiles(files).map_or_else(|| load_project(files), Ok)?;
        let name = &stack.name;
        let last_deploy = project_files::fetch(name, &ctx.client)?;
        let loss = input_files::find_loss(&file, files, last_deploy.as_ref(), &ctx.client)?;
        let project = Deployed {
            name: name.clone(),
            file: Some(file),
            external_volumes: Vec::new(),
            services: cluster::list(&ctx.client, "/services", name)?,
            keys: Vec::new(),
        };
        let record = project.client(&ctx.client);
        // A refusal must not keep the services stopped.
        stop::start_after_interruption(&project, &mut ctx.for_progress())?;
        let mut state = record.state()?;
        let specs = saved_specs(&project, &ctx.client)?;
        if stored.files.is_empty() || (specs.is_empty() && state.groups.is_empty()) {
            return Err(match loss {
                Some(loss) => plain(loss.refusal(&ctx.client)),
                None => nothing_to_save(name, target, &stored),
            });
        }
        revision::check_backup(name, revision::of_folder(&stack, &stored)?, &state)?;
        project_files::check_folder(name, &stored, &state, "", ctx)?;
        loss.map_or(Ok(()), |loss| Err(plain(loss.refusal(&ctx.client))))?;
        failed_deploy::check_not_older(name, &stored, last_deploy.as_ref(), &ctx.client)?;
        if let Some(problem) = older_disk(&ctx.client, stack.services.iter().map(|it| &it.spec)) {
            return Err(plain(problem.prefixed("no backup was written, because of ")));
        }
        let last_deploy = last_deploy.unwrap_or_default();
        let differences =
            differences::find(&project, files, &stored, &last_deploy, &state, &ctx.client)?;
        unclaimed::add(args, &whole_file, &mut state, ctx)?;
        let kept = saved_read_only(target, &whole_file, &state);
        let content = Content::new(args, name, &stored, &state, target, kept, ctx)?;
        let read_files = read_files(&last_deploy, &whole_file);
        let manifest = Manifest {
            project: name.clone(),
            folder_id: earlier::folder_id(&whole_file.directory, &ctx.client)?,
            created: jiff::Timestamp::now().strftime("%FT%TZ").to_string(),
            configuration: content.configuration_in(&stored.directory),
            folder: stored.directory,
            services: specs.iter().map(saved_service).collect(),
            is_folder_data: content.is_folder_data,
            options: stored.options,
            left_out: content.left_out.clone(),
            cluster_id: ctx.client.get::<Swarm>("/swarm")?.id,
            differences: differences.iter().map(Problem::to_string).collect(),
            unsaved_variables: unsaved_variables::not_in_files(
                &last_deploy,
                files,
                &project.services,
            ),
            ..Manifest::default()
        };
        let undeployed = undeployed_specs(stack, &project);
        Ok(Self {
            project,
            whole_file,
            state,
            specs,
            undeployed,
            content,
            read_files,
            differences,
            manifest,
        })
    }
}

/// The present paths of the files that the last deploy has read, and of the file's bind sources. If the
/// managers have no record of that deploy, it may have read `.env`.
fn read_files(last_deploy: &ProjectFiles, file: &Project) -> Vec<DataName> {
    let deployed = last_deploy.files.iter().filter(|it| !it.data.is_empty()).map(|it| {
        let path = Path::new(&it.path);
        file.directory.join(path.strip_prefix(&last_deploy.directory).unwrap_or(path))
    });
    let binds = bind_sources(file).map(|source| file.resolve(source));
    let variables = last_deploy.files.is_empty().then(|| file.directory.join(".env"));
    deployed.chain(binds).chain(variables).map(|path| DataName::from_path(&path)).collect()
}

/// The number of a group that has no data yet.
pub(super) fn next_group(manifest: &Manifest) -> u32 {
    manifest.data.iter().map(|data| data.group + 1).max().unwrap_or(0)
}

fn announce(name: &str, ctx: &mut Context) -> Result<(), CliError> {
    ctx.print_line(&format!("Saving {}", escape::single_line(name)))
}

/// Saves the project's folder, its linked files and the images.
fn save_files(
    content: &Content,
    images: &Images,
    folder: &mut BackupFolder,
    manifest: &mut Manifest,
    is_interrupted: Interrupt<'_>,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let copy = |source: &mut dyn Read, output: &mut dyn Write| {
        let source = ProgressBar::new("Saving", None).reader(Interruptible(source, is_interrupted));
        io::copy(&mut { source }, output).map(drop).map_err(|it| it.to_string())
    };
    let add = |name: &str, backup: Result<Backup, ArchiveError>, folder: &mut BackupFolder| {
        let mut backup = Some(backup.map_err(|it| plain(it.full_text()))?);
        folder.add(name, &mut |output| {
            let Some(mut backup) = backup.take() else { return Ok(()) };
            copy(&mut backup, output)?;
            copy(&mut &backup.trailer()[..], output)
        })
    };
    if !content.is_folder_data {
        let path = Path::new(&manifest.folder);
        announce(&manifest.folder, ctx)?;
        let skipped = content.skipped.iter().filter_map(|it| it.strip_prefix(path).ok());
        let skipped = skipped.map(|it| Path::new(".").join(it)).collect();
        let backup = Backup::new(File::open(path).map_err(failed(path))?, b".", skipped);
        manifest.files = add(&manifest.folder, backup, folder)?;
    }
    for name in content.linked_files.iter().map(DataName::as_str) {
        let path = Path::new(name);
        let file_name = path.file_name().unwrap_or_default().as_encoded_bytes();
        let backup = Backup::new(File::open(path).map_err(failed(path))?, file_name, Vec::new());
        let archive = add(name, backup, folder)?;
        let group = next_group(manifest);
        manifest.data.push(SavedData { archive, group, is_linked_file: true, ..<_>::default() });
    }
    images.export(&mut |image, archive| {
        announce(image, ctx)?;
        manifest.images.push(folder.add(image, &mut |output| copy(&mut *archive, output))?);
        Ok(())
    })
}

fn save_data(
    plan: &Plan,
    folder: &mut BackupFolder,
    manifest: &mut Manifest,
    is_interrupted: Interrupt<'_>,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let specs = Vec::from_iter(plan.specs.iter().chain(&plan.undeployed));
    for export in &plan.content.exports {
        let group = next_group(manifest);
        announce(&DataName::join(&export.names, ", "), ctx)?;
        let body =
            export.client.stream("GET", &data::export_path(&export.names), Payload::None)?.body;
        let bar = ProgressBar::new("Saving", None).quiet(!ctx.is_terminal);
        let mut stream =
            Interruptible(ExportStream::new(body, Some(export.bytes), bar), is_interrupted);
        for name in &export.names {
            let archive = folder.add(name.as_str(), &mut |output| {
                copy_backup(&mut stream, output).map_err(|error| match error {
                    ArchiveError::Read(cause) => cause.to_string(),
                    error => error.full_text(),
                })
            })?;
            if *name == *manifest.folder {
                manifest.files = archive;
            } else {
                manifest.data.push(SavedData {
                    archive,
                    group,
                    source: source_of(&plan.whole_file, name),
                    node: export.node.clone(),
                    targets: targets_of(&specs, name),
                    ..SavedData::default()
                });
            }
        }
    }
    Ok(())
}
