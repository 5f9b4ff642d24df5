//! `/containers/{name}/archive`: describes, downloads and uploads files of a container on this node.
//!
//! A download or upload cannot reach `/proc`, `/sys` or more than 256 directory levels. An upload
//! may be compressed with gzip or zstd, and does not write to a read-only root or mount.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use skep_archive::{ArchiveError, ExtractOptions, Owner, Packer, Rename};
use skep_base::base64;
use skep_base::id::TaskId;
use skep_daemon::engine::Engine;
use skep_daemon::engine::containers::ContainerFiles;
use skep_model::engine::archive::{ContainerPath, PATH_STAT_HEADER, PathStat, go_file_mode};
use skep_model::error_code::ErrorCode;
use skep_model::rollout::CLOSED;

use super::container;
use crate::errors::ApiError;
use crate::request::ApiRequest;
use crate::respond::Reply;

const TAR: &str = "application/x-tar";
const CHUNK_BYTES: usize = 64 << 10;

/// The container and the path of a request.
struct Target<'a> {
    container_name: &'a str,
    /// Whether the task's spec names a user.
    task: TaskId,
    has_user: bool,
    fs: ContainerFiles,
    path: ContainerPath,
}

/// `GET` and `HEAD /containers/{name}/archive`.
pub(super) fn get(
    engine: &dyn Engine,
    name: &str,
    request: &ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let target = Target::new(engine, name, request)?;
    let file = target.open("")?;
    let stat = serde_json::to_vec(&target.stat(&file)?).map_err(|e| target.error(e.into()))?;
    let headers = vec![(PATH_STAT_HEADER, base64::encode(&stat))];
    if request.method == "HEAD" {
        return Ok(Reply::Buffered { status: 200, content_type: "", headers, body: Vec::new() });
    }
    let mut packer = Packer::new(file, target.path.name.as_bytes())?;
    let (fs, name) = (target.fs, name.to_owned());
    Ok(Reply::Stream {
        content_type: TAR,
        headers,
        write: Box::new(move |out| {
            let _mounts = fs;
            let mut out = BufWriter::with_capacity(CHUNK_BYTES, out);
            // The status is already sent, so the client sees only a truncated body.
            io::copy(&mut packer, &mut out).inspect_err(|error| {
                if let Some(error) = error.get_ref().and_then(|e| e.downcast_ref::<ArchiveError>())
                {
                    log_chain!(warn, error, "copy from container {name:?}");
                }
            })?;
            out.flush()
        }),
    })
}

/// `PUT /containers/{name}/archive`: extracts the body into an existing directory.
pub(super) fn put(
    engine: &dyn Engine,
    name: &str,
    request: &mut ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let target = Target::new(engine, name, request)?;
    let container = engine.container(target.task)?;
    let check_open =
        || if container.is_closed() { Err(ApiError::new(409, CLOSED)) } else { Ok(()) };
    check_open()?;
    let directory = target.open("/")?;
    if let Some(refusal) = target.fs.write_refusal(&directory).map_err(|it| target.error(it))? {
        return Err(ApiError::new(403, refusal));
    }
    // As in Docker, the flag has no effect on a container without a configured user.
    let owner = match request.query.flag("copyUIDGID").then(|| target.fs.user()).transpose()? {
        Some((uid, gid)) if target.has_user || (uid, gid) != (0, 0) => Owner::Fixed(uid, gid),
        _ => Owner::Archive,
    };
    let options = ExtractOptions {
        directory: target.path.absolute.as_bytes(),
        rename: Rename::default(),
        owner,
        may_change_type: !request.query.flag("noOverwriteDirNonDir"),
    };
    let body = skep_archive::decompress(request.body()).map_err(ArchiveError::Read)?;
    skep_archive::extract(body, target.fs.tree(), options)?;
    check_open()?;
    Ok(Reply::empty(200))
}

impl<'a> Target<'a> {
    fn new(engine: &dyn Engine, name: &'a str, request: &ApiRequest<'_>) -> Result<Self, ApiError> {
        let path = request.query.text("path");
        if path.is_empty() {
            return Err(ApiError::invalid("bad parameter: path cannot be empty"));
        }
        let task = container::find(engine, name)?.task;
        // Its mounts may lead to data that the service has left behind.
        let current = container::listed(&container::list_local(engine)?);
        if request.method == "PUT"
            && current.iter().all(|it| it.task.container_id() != task.container_id())
        {
            let text = format!("container {name} was replaced: copy to {}", task.display_name());
            return Err(ApiError::new(409, text));
        }
        let fs = engine.container(task.id)?.files(&task)?.ok_or_else(|| {
            let reason =
                "only a container from 'run' or 'compose' keeps its files while it is stopped";
            ApiError::new(409, format!("container {name} is not running: {reason}"))
        })?;
        let has_user = !task.spec.container.user.is_empty();
        Ok(Self {
            container_name: name,
            task: task.id,
            has_user,
            fs,
            path: ContainerPath::new(path),
        })
    }

    fn open(&self, suffix: &str) -> Result<File, ApiError> {
        let path = format!("{}{suffix}", self.path.absolute);
        self.fs.tree().open(path.as_bytes()).map_err(|error| self.error(error))
    }

    fn stat(&self, file: &File) -> Result<PathStat, ApiError> {
        let metadata = file.metadata().map_err(|error| self.error(error))?;
        let nanos = i32::try_from(metadata.mtime_nsec()).unwrap_or_default();
        let path = Path::new(&self.path.absolute);
        let link_target = metadata.is_symlink().then(|| self.fs.resolve(path)).transpose()?;
        Ok(PathStat {
            name: if self.path.name.is_empty() { "/".to_owned() } else { self.path.name.clone() },
            size: metadata.len(),
            mode: go_file_mode(metadata.mode()),
            mtime: jiff::Timestamp::new(metadata.mtime(), nanos).unwrap_or_default().to_string(),
            link_target: link_target.unwrap_or_default().to_string_lossy().into_owned(),
        })
    }

    fn error(&self, error: io::Error) -> ApiError {
        let (path, name) = (&self.path.absolute, self.container_name);
        if error.kind() == io::ErrorKind::NotFound {
            return ApiError::not_found(format!(
                "Could not find the file {path} in container {name}"
            ))
            .with_code(ErrorCode::FileNotFound);
        }
        ApiError::new(status_of(&error), format!("cannot open {path} in container {name}: {error}"))
    }
}

impl From<ArchiveError> for ApiError {
    fn from(error: ArchiveError) -> Self {
        let status = match &error {
            ArchiveError::File { source, .. } => status_of(source),
            _ => 400,
        };
        Self::new(status, error.full_text())
    }
}

fn status_of(error: &io::Error) -> u16 {
    use io::ErrorKind as Kind;
    match error.kind() {
        Kind::ReadOnlyFilesystem => 403,
        Kind::StorageFull | Kind::QuotaExceeded => 507,
        Kind::AlreadyExists
        | Kind::InvalidFilename
        | Kind::InvalidInput
        | Kind::NotADirectory
        | Kind::NotFound
        | Kind::Unsupported => 400,
        _ if error.raw_os_error() == Some(nix::libc::ELOOP) => 400,
        _ => 500,
    }
}
