//! `compose backup`.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;

use super::content::{Content, saved_service, source_of};
use super::folder::{BackupFolder, absolute};
use super::images::Images;
use super::previous::{Previous, unfinished_update};
use super::{failed, options, require_local, stop, unclaimed};
use crate::archive::{ArchiveError, Backup, copy_backup};
use crate::base::escape;
use crate::base::units::human_size_3;
use crate::cli::args::compose_data::Backup as Args;
use crate::cli::attach::signals;
use crate::cli::client::{Payload, data};
use crate::cli::context::Context;
use crate::cli::deploy::apply::project_files;
use crate::cli::deploy::cluster;
use crate::cli::deploy::cluster::older_disk;
use crate::cli::deploy::deployed::Deployed;
use crate::cli::deploy::load::LoadOptions;
use crate::cli::deploy::select::load_stack;
use crate::cli::deploy::spec::key_of;
use crate::cli::error::{CliError, plain};
use crate::cli::export_stream::ExportStream;
use crate::cli::output::progress_bar::ProgressBar;
use crate::cli::output::standby::explain_left_out;
use crate::compose::project::Project;
use crate::model::engine::project_backup::{Manifest, SavedData};
use crate::model::engine::swarm::Swarm;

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

pub(in crate::cli::commands::compose) fn run(
    args: &Args,
    files: &LoadOptions,
    ctx: &mut Context,
) -> Result<(), CliError> {
    require_local(ctx)?;
    let files = &options::as_deployed(files, ctx)?;
    let (file, stack) = load_stack(files)?;
    let stored = project_files::collect(&file, files, &ctx.client);
    let project = Deployed {
        name: stack.name.clone(),
        file: Some(file),
        external_volumes: Vec::new(),
        services: cluster::list(&ctx.client, "/services", &stack.name)?,
        keys: Vec::new(),
    };
    let (name, file) = (&project.name, project.file.as_ref().ok_or(CliError::Reported)?);
    let record = project.client(&ctx.client).supported()?;
    // A refusal must not keep the services stopped.
    stop::start_after_interruption(&project, &mut ctx.for_progress())?;
    let mut state = record.state()?;
    let removed = cluster::removed_services(&ctx.client, name)?;
    let specs = project.services.iter().map(|it| &it.spec).filter(|it| !it.kind().is_one_off());
    let specs =
        Vec::from_iter(specs.chain(removed.iter().filter(|it| project.selects(key_of(it)))));
    if stored.files.is_empty() || (specs.is_empty() && state.groups.is_empty()) {
        return Err(plain(format!(
            "project {name} has not been deployed from a folder: run 'skep compose up -d' first"
        )));
    }
    project_files::check_folder(name, &stored, &state, "", ctx)?;
    if let Some(problem) = older_disk(&ctx.client, stack.services.iter().map(|it| &it.spec)) {
        return Err(plain(format!("no backup was written, because of {problem}")));
    }
    let target = absolute(&args.folder)?;
    let all_profiles = options::load_all_profiles(files);
    let whole_file = all_profiles.as_ref().unwrap_or(file);
    unclaimed::add(args, whole_file, &mut state, ctx)?;
    let content = Content::new(args, name, &stored, &state, &target, ctx)?;
    let mut manifest = Manifest {
        project: name.clone(),
        created: jiff::Timestamp::now().strftime("%FT%TZ").to_string(),
        folder: stored.directory,
        services: specs.iter().copied().map(saved_service).collect(),
        is_folder_data: content.is_folder_data,
        options: stored.options.clone(),
        left_out: content.left_out.clone(),
        cluster_id: ctx.client.get::<Swarm>("/swarm")?.id,
        ..Manifest::default()
    };
    let (mut folder, previous) = BackupFolder::create(target.clone(), name)?;
    let previous = previous.filter(|_| !args.replace);
    let previous = previous.map(|manifest| Previous::new(manifest, &folder, file, &content));
    let update = unfinished_update(&specs);
    if let Some(previous) = &previous {
        let mut problems = previous.missing_data(&project, whole_file, &content);
        problems.extend(update.iter().map(|problem| {
            format!("{problem} ('skep compose -p {name} update' lists the choices)")
        }));
        previous.refuse(&problems, args, &target, &stored.options)?;
    }
    let images = Images::select(&manifest.services, args.with_images, ctx)?;
    folder.begin(content.bytes + images.bytes)?;
    for warning in content.warnings.iter().chain(&update) {
        ctx.print_error(&format!("WARNING: {warning}"))?;
    }
    explain_left_out(&mut content.left_out.iter(), "backup", ctx)?;
    let progress = &mut ctx.for_progress();
    let saved = signals::deferred(|is_interrupted| {
        save_files(&content, &images, &mut folder, &mut manifest, is_interrupted, progress)?;
        let mut save = |ctx: &mut Context| {
            save_data(&content, file, &mut folder, &mut manifest, is_interrupted, ctx)
        };
        if args.stop {
            stop::while_stopped(&project, progress, &mut save)
        } else {
            save(progress).map(Ok)
        }
    });
    let started = saved.map_err(|it| {
        it.with_suffix("\nNo new backup was written, and a previous one is unchanged.")
    })?;
    if let Some(previous) = &previous {
        let problems = previous.replaced_data(&manifest, &folder, &state);
        previous.refuse(&problems, args, &target, &stored.options)?;
    }
    let size = human_size_3(manifest.archives().map(|it| it.bytes).sum());
    folder.commit(manifest)?;
    ctx.print_line(&format!("Saved project {name} in {} ({size})", target.display()))?;
    started
}

fn announce(name: &str, ctx: &mut Context) -> Result<(), CliError> {
    ctx.print_line(&format!("Saving {}", escape::single_line(name)))
}

/// Saves the project's folder and the images.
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
    if !content.is_folder_data {
        let path = Path::new(&manifest.folder);
        announce(&manifest.folder, ctx)?;
        let skipped = content.skipped.iter().filter_map(|it| it.strip_prefix(path).ok());
        let skipped = skipped.map(|it| Path::new(".").join(it)).collect();
        let backup = Backup::new(File::open(path).map_err(failed(path))?, b".", skipped);
        let mut backup = Some(backup.map_err(|it| plain(it.full_text()))?);
        manifest.files = folder.add(&manifest.folder, &mut |output| {
            let Some(mut backup) = backup.take() else { return Ok(()) };
            copy(&mut backup, output)?;
            copy(&mut &backup.trailer()[..], output)
        })?;
    }
    images.export(&mut |image, archive| {
        announce(image, ctx)?;
        manifest.images.push(folder.add(image, &mut |output| copy(&mut *archive, output))?);
        Ok(())
    })
}

fn save_data(
    content: &Content,
    file: &Project,
    folder: &mut BackupFolder,
    manifest: &mut Manifest,
    is_interrupted: Interrupt<'_>,
    ctx: &mut Context,
) -> Result<(), CliError> {
    for (export, group) in content.exports.iter().zip(0..) {
        announce(&export.names.join(", "), ctx)?;
        let body =
            export.client.stream("GET", &data::export_path(&export.names), Payload::None)?.body;
        let bar = ProgressBar::new("Saving", None).quiet(!ctx.is_terminal);
        let mut stream =
            Interruptible(ExportStream::new(body, Some(export.bytes), bar), is_interrupted);
        for name in &export.names {
            let archive = folder.add(name, &mut |output| {
                copy_backup(&mut stream, output).map_err(|error| match error {
                    ArchiveError::Read(cause) => cause.to_string(),
                    error => error.full_text(),
                })
            })?;
            if *name == manifest.folder {
                manifest.files = archive;
            } else {
                manifest.data.push(SavedData {
                    archive,
                    group,
                    source: source_of(file, name),
                    node: export.node.clone(),
                });
            }
        }
    }
    Ok(())
}
