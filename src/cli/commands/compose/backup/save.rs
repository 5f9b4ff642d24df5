//! `compose backup`.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;

use super::content::{Content, saved_service, source_of};
use super::folder::{BackupFolder, absolute};
use super::images::Images;
use super::{failed, require_local};
use crate::archive::{ArchiveError, Backup, copy_backup};
use crate::base::escape;
use crate::base::units::human_size_3;
use crate::cli::args::compose_data::Backup as Args;
use crate::cli::attach::signals;
use crate::cli::client::{Payload, data};
use crate::cli::commands::compose::lifecycle;
use crate::cli::context::Context;
use crate::cli::deploy::apply::{project_files, stop};
use crate::cli::deploy::cluster;
use crate::cli::deploy::cluster::older_disk;
use crate::cli::deploy::deployed::Deployed;
use crate::cli::deploy::load::LoadOptions;
use crate::cli::deploy::select::load_stack;
use crate::cli::deploy::spec::{key_of, mounts};
use crate::cli::error::{CliError, plain};
use crate::cli::export_stream::ExportStream;
use crate::cli::output::progress_bar::ProgressBar;
use crate::cli::output::standby::explain_left_out;
use crate::compose::project::Project;
use crate::model::engine::project_backup::{Manifest, SavedData};
use crate::model::engine::service::Service;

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
    let (file, stack) = load_stack(files)?;
    let stored = project_files::collect(&file, files, &ctx.client);
    let services = cluster::list(&ctx.client, "/services", &stack.name)?;
    let mounted =
        Vec::from_iter(stack.services.iter().flat_map(|it| mounts(&it.spec)).map(|it| &it.source));
    let project = Deployed {
        name: stack.name.clone(),
        file: Some(file),
        external_volumes: Vec::new(),
        services,
        keys: Vec::new(),
    };
    let (name, state) = (&project.name, project.client(&ctx.client).supported()?.state()?);
    let removed = cluster::removed_services(&ctx.client, name)?;
    let specs = project.services.iter().map(|it| &it.spec).filter(|it| !it.kind().is_one_off());
    let specs = specs.chain(removed.iter().filter(|it| project.selects(key_of(it))));
    let services = Vec::from_iter(specs.map(saved_service));
    if stored.files.is_empty() || (services.is_empty() && state.groups.is_empty()) {
        return Err(plain(format!(
            "project {name} has not been deployed from a folder: run 'skep compose up -d' first"
        )));
    }
    project_files::check_folder(name, &stored, &state, "", ctx)?;
    if let Some(problem) = older_disk(&ctx.client, stack.services.iter().map(|it| &it.spec)) {
        return Err(plain(format!("no backup was written, because of {problem}")));
    }
    let target = absolute(&args.folder)?;
    let mut content = Content::new(args, name, &stored, &state, &target, ctx)?;
    let images = Images::select(&services, args.with_images, ctx)?;
    content.bytes += images.bytes;
    let is_lost = |name: &String| mounted.contains(&name) && content.lacks_volume(name);
    let mut folder = BackupFolder::create(target.clone(), name, content.bytes, &is_lost)?;
    content.warnings.iter().try_for_each(|it| ctx.print_error(&format!("WARNING: {it}")))?;
    explain_left_out(&mut content.left_out.iter(), "backup", ctx)?;
    let mut manifest = Manifest {
        project: name.clone(),
        created: jiff::Timestamp::now().strftime("%FT%TZ").to_string(),
        folder: stored.directory,
        services,
        is_folder_data: content.is_folder_data,
        options: stored.options,
        left_out: content.left_out.clone(),
        ..Manifest::default()
    };
    let progress = &mut ctx.for_progress();
    let saved = signals::deferred(|is_interrupted| {
        save_files(&content, &images, &mut folder, &mut manifest, is_interrupted, progress)?;
        with_stopped(args.stop, &project, progress, &mut |ctx| {
            let file = project.file.as_ref().ok_or(CliError::Reported)?;
            save_data(&content, file, &mut folder, &mut manifest, is_interrupted, ctx)
        })
    });
    let started = saved.map_err(|it| {
        it.with_suffix("\nNo new backup was written, and a previous one is unchanged.")
    })?;
    let bytes = manifest.archives().map(|it| it.bytes).sum();
    folder.commit(manifest)?;
    ctx.print_line(&format!(
        "Saved project {name} in {} ({})",
        target.display(),
        human_size_3(bytes)
    ))?;
    started
}

/// Calls `work` while the services are stopped if `stops`. The inner result is that of their start.
fn with_stopped(
    stops: bool,
    project: &Deployed,
    ctx: &mut Context,
    work: &mut dyn FnMut(&mut Context) -> Result<(), CliError>,
) -> Result<Result<(), CliError>, CliError> {
    let tasks = cluster::tasks(&ctx.client, &project.name)?;
    let is_active = |service: &&Service| {
        let runs = tasks
            .iter()
            .any(|it| it.service_id == service.id && it.should_run() && !it.has_ended());
        stops
            && !service.spec.stopped
            && !service.spec.kind().is_one_off()
            && (runs || !service.spec.schedule.is_empty())
    };
    let active = Vec::from_iter(project.services.iter().filter(is_active));
    if active.is_empty() {
        return work(ctx).map(Ok);
    }
    signals::ignore_hangup()?;
    let result = stop::stop(ctx, &project.name, active.clone(), None).and_then(|()| work(ctx));
    let started = lifecycle::start_named(
        project,
        &active.iter().map(|it| it.spec.name.clone()).collect(),
        ctx,
    );
    if let (Err(_), Err(error)) = (&result, &started) {
        ctx.print_error(&format!("WARNING: {error}"))?;
    }
    result.map(|()| started)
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
            ExportStream::new(Interruptible(body, is_interrupted), Some(export.bytes), bar);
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
