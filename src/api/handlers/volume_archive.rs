//! `/skep/volumes/{name}/archive`: exports and imports a volume or bind source of this node.
//!
//! The response to an export is a multiplexed stream, because an error can follow the status. The
//! archive is on standard output, in whole blocks, and notices for the user are on standard error.
//! After an error frame, the archive lacks its end marker. An empty frame of standard input separates
//! two archives.

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use skep_archive::{ArchiveError, Backup, descriptor_path, find_directories};
use skep_daemon::engine::Engine;
use skep_daemon::engine::volumes::{Export, ImportMode};
use skep_model::data_name::DataName;
use skep_model::engine::project_backup::{MANIFEST, is_directory_name};
use skep_model::engine::stream::{MULTIPLEXED_STREAM, StdStream};
use skep_model::engine::volume::{EXPORT_FRAME_BYTES_MAX, EXPORT_SIZE_HEADER, EXPORT_SIZES_HEADER};
use skep_model::volume_move::GROUP_MAX;

use super::{container, volume};
use crate::Api;
use crate::errors::ApiError;
use crate::request::ApiRequest;
use crate::respond::{Reply, StreamWriter};

/// How often a running export renews its pause.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);

/// `GET`: exports a temporary copy if the volume has writers. With `noCopy`, or if that fails, it
/// pauses them until the end. With `noPause`, it does neither. Each `with` adds an archive of the same
/// instant. With `onlySizes`, the response has only its headers. With `withoutBackups`, it leaves
/// out the backups of projects that are inside a bind source.
pub(super) fn export(
    api: &Arc<Api>,
    name: &DataName,
    request: &ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let names = [name.clone()].into_iter().chain(request.query.all("with").map(DataName::new));
    let names = Vec::from_iter(names);
    if names.len() > GROUP_MAX {
        return Err(ApiError::invalid(format!(
            "at most {GROUP_MAX} volumes can be exported together"
        )));
    }
    let (mut sizes, export) = api.engine.volume_data()?.open(&names)?;
    let mut backups = vec![Vec::new(); names.len()];
    for (at, name) in names.iter().enumerate() {
        if name.is_bind() && request.query.flag("withoutBackups") {
            let root = export.root(at).map_err(io_error)?;
            let path = descriptor_path(&root);
            backups[at] = find_directories(&path, &[], is_directory_name);
            let bytes = backups[at].iter().map(|inner| Backup::estimate(&path.join(inner), &[]));
            sizes[at] = sizes[at].saturating_sub(bytes.sum());
        }
    }
    let sizes = Vec::from_iter(sizes.iter().map(u64::to_string));
    let headers =
        vec![(EXPORT_SIZE_HEADER, sizes[0].clone()), (EXPORT_SIZES_HEADER, sizes.join(","))];
    if request.query.flag("onlySizes") {
        return Ok(Reply::Stream {
            content_type: MULTIPLEXED_STREAM,
            headers,
            write: Box::new(|_| Ok(())),
        });
    }
    let (api, name, pauses) = (Arc::clone(api), name.clone(), !request.query.flag("noPause"));
    let copies = pauses && !request.query.flag("noCopy");
    let write = Box::new(move |out: &mut StreamWriter| {
        let engine = api.engine.as_ref();
        let Err(error) = write_export(engine, &names, &backups, export, pauses, copies, out) else {
            return Ok(());
        };
        log::warn!("the export of volume {name} failed: {error}");
        let reason = error.to_string().into_bytes();
        write_frame(out, StdStream::SystemError, &reason[..reason.len().min(4_096)])
    });
    Ok(Reply::Stream { content_type: MULTIPLEXED_STREAM, headers, write })
}

/// `backups` has, for each name, the directories of backups that its archive leaves out.
fn write_export<'a>(
    engine: &'a dyn Engine,
    names: &[DataName],
    backups: &[Vec<PathBuf>],
    mut export: Export<'a>,
    mut pauses: bool,
    copies: bool,
    out: &mut StreamWriter,
) -> Result<(), ApiError> {
    let (data, containers) = (engine.volume_data()?, container::list_local(engine));
    let mut written = Vec::new();
    for name in names.iter().filter(|_| copies) {
        written.extend(data.has_writers(name)?.then(|| name.clone()));
    }
    if !written.is_empty() {
        let mut notify = |text: &str| {
            write_frame(out, StdStream::Stderr, &text.as_bytes()[..text.floor_char_boundary(4_096)])
                .map_err(io_error)
        };
        notify("Making a temporary copy, so that the tasks pause only briefly")?;
        match data.take_snapshot(&written, &mut export) {
            Ok(()) => pauses = false,
            Err(reason) => notify(&format!("Cannot make that copy: {reason}"))?,
        }
    }
    let paused = pauses.then(|| data.pause_writers(names, &mut export));
    let paused = paused.transpose().map_err(|cause| {
        ApiError::new(
            500,
            cause.problem.suffixed("; --no-pause exports without pausing the writers"),
        )
    })?;
    export.check_unchanged()?;
    for id in paused.iter().flatten() {
        let known = containers.iter().flatten().find(|it| it.task.id == *id);
        let task = known.map_or(id.to_string(), |it| it.task.container_name());
        let notice = format!("Paused task {task} until the export ends");
        write_frame(out, StdStream::Stderr, notice.as_bytes()).map_err(io_error)?;
    }
    let mut trailer = Vec::new();
    for (at, name) in names.iter().enumerate() {
        if at > 0 {
            write_frame(out, StdStream::Stdout, &trailer).map_err(io_error)?;
            write_frame(out, StdStream::Stdin, &[]).map_err(io_error)?;
        }
        trailer = write_archive(&export, at, name, &backups[at], out)?;
    }
    drop(export);
    write_frame(out, StdStream::Stdout, &trailer).map_err(io_error)
}

/// Writes the entries of the export's volume at this position, and returns the rest of its archive.
fn write_archive(
    export: &Export<'_>,
    at: usize,
    name: &DataName,
    backups: &[PathBuf],
    out: &mut StreamWriter,
) -> Result<Vec<u8>, ApiError> {
    let mut skipped = Vec::new();
    for directory in backups {
        let path = Path::new(name.as_str()).join(directory);
        let notice = format!("The backup leaves out {path:?}: it is another backup.");
        write_frame(out, StdStream::Stderr, notice.as_bytes()).map_err(io_error)?;
        let entry = Path::new(".").join(directory);
        skipped.extend([entry.with_file_name(MANIFEST), entry]);
    }
    let root = export.root(at).map_err(io_error)?;
    let is_file = root.metadata().map_err(io_error)?.is_file();
    let entry = name.as_str().rsplit('/').next().filter(|_| is_file).unwrap_or(".");
    let mut backup = Backup::new(root, entry.as_bytes(), skipped)?;
    let (mut chunk, mut renewed) = (Vec::new(), Instant::now());
    loop {
        chunk.clear();
        let read = (&mut backup).take(EXPORT_FRAME_BYTES_MAX.into()).read_to_end(&mut chunk);
        if read.map_err(ArchiveError::from_stream)? == 0 {
            break;
        }
        write_frame(out, StdStream::Stdout, &chunk).map_err(io_error)?;
        if renewed.elapsed() >= RENEW_INTERVAL {
            renewed = Instant::now();
            export.check_unchanged()?;
        }
    }
    export.check_unchanged()?;
    Ok(backup.trailer())
}

fn io_error(error: io::Error) -> ApiError {
    ApiError::new(500, error.to_string())
}

fn write_frame(out: &mut StreamWriter, stream: StdStream, payload: &[u8]) -> io::Result<()> {
    let length = u32::try_from(payload.len()).map_err(io::Error::other)?;
    out.write_parts(&[&stream.header(length), payload])
}

/// `PUT`: replaces the content of a volume that is not empty only if `replace` is set. Responds
/// with 201 if it created the volume. `update` selects [`ImportMode::Update`].
pub(super) fn import(
    engine: &dyn Engine,
    name: &DataName,
    request: &mut ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let mode = match ["update", "replace"].map(|it| request.query.flag(it)) {
        [true, _] => ImportMode::Update,
        [_, true] => ImportMode::Replace,
        _ => ImportMode::Create,
    };
    let is_new = engine.volume_data()?.import(name, request.body(), mode)?.map_err(|error| {
        let ApiError { status, problem, .. } = error.into();
        ApiError::new(
            status,
            problem.prefixed(format!("nothing was imported into volume {name}: ")),
        )
        .about(name)
    })?;
    engine.events().publish(is_new.then(|| volume::event("create", name)));
    Ok(Reply::empty(if is_new { 201 } else { 204 }))
}
