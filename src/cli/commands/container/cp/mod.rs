//! `skep cp`: copies files between the local file system and a container, as a tar stream.
//!
//! An archive from a container is not trusted. Each of its paths must start with the requested
//! name, and extraction follows no symbolic link.
//!
//! Modes, times, hard links, ACLs and `user.*` attributes are kept. Without `-a`, a copy from a
//! container loses set-ID bits, capabilities and devices.

mod paths;

use std::fs::{self, File};
use std::io::{self, IsTerminal, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use skep_archive::{ArchiveError, ExtractOptions, Owner, Packer, Rename, Symlinks, Tree};
use skep_base::base64;
use skep_base::units::human_size;
use skep_model::engine::archive::{ContainerPath, PATH_STAT_HEADER, PathStat};
use skep_model::error_code::ErrorCode;
use skep_model::problem::Problem;

pub(crate) use self::paths::split_container;
use self::paths::{Existing, Source, requires_directory, resolve_destination};
use crate::args::cp::Cp;
use crate::client::{Client, Payload, Response, encode};
use crate::context::Context;
use crate::error::{CliError, error_line, plain};
use crate::json;
use crate::output::progress_bar::ProgressBar;

/// Symbolic links followed at a local destination before it counts as a loop.
const LINKS_MAX: usize = 40;

/// The archive endpoint of one container.
struct Remote<'a> {
    client: &'a Client,
    container: &'a str,
}

pub(crate) fn run(args: &Cp, ctx: &mut Context) -> Result<(), CliError> {
    let client = ctx.client.clone();
    let shows_progress = !args.quiet && ctx.is_terminal && args.destination != "-";
    let bytes = match (split_container(&args.source), split_container(&args.destination)) {
        (Some((_, "")), _) | (_, Some((_, ""))) => {
            Err(plain("the path in the container is empty: use CONTAINER:PATH"))
        }
        _ if args.source.is_empty() || args.destination.is_empty() => {
            Err(plain("the local path is empty: use . for the current directory"))
        }
        (Some((container, path)), None) => {
            download(args, &Remote { client: &client, container }, path, ctx, shows_progress)
        }
        (None, Some((container, path))) => {
            upload(args, &Remote { client: &client, container }, path, shows_progress)
        }
        (Some(_), Some(_)) => Err(plain(
            Problem::new("copying between containers is not supported")
                .mention("use", "skep cp A:PATH - | skep cp - B:DIR"),
        )),
        (None, None) => Err(plain("must specify at least one container source, as CONTAINER:PATH")),
    }?;
    if shows_progress {
        error_line(&format!("Successfully copied {} to {}", human_size(bytes), args.destination))?;
    }
    Ok(())
}

/// Copies from a container. Returns the size of the archive.
fn download(
    args: &Cp,
    remote: &Remote<'_>,
    path: &str,
    ctx: &mut Context,
    shows_progress: bool,
) -> Result<u64, CliError> {
    let link = if args.follow_link { remote.stat(path)? } else { None };
    let requested = link.filter(PathStat::is_symlink).map_or(path.to_owned(), |it| it.link_target);
    let response = remote.send("GET", &requested, "", Payload::None)?;
    if args.destination == "-" {
        return write_to_stdout(response.body, ctx);
    }
    let (name, archive_name) = (ContainerPath::new(path).name, ContainerPath::new(&requested).name);
    let source = Source { name: &name, is_directory: path_stat(&response)?.is_directory() };
    let (destination, existing) = local_destination(Path::new(&args.destination))?;
    let (directory, new_name) = resolve_destination(source, &destination, existing)?;
    let tree = Tree::new(open_local(&directory.join("."), true)?, Symlinks::Refuse);
    let options = ExtractOptions {
        directory: b".",
        rename: Rename {
            from: component(archive_name.as_bytes()),
            to: component(new_name.as_bytes()),
        },
        owner: if args.archive { Owner::Archive } else { Owner::Caller },
        may_change_type: false,
    };
    let mut body = ProgressBar::new("Receiving", None).quiet(!shows_progress).reader(response.body);
    let skipped = skep_archive::extract(&mut body, &tree, options).map_err(download_error)?;
    if skipped > 0 {
        error_line(&format!("WARNING: skipped {skipped} device files; copy them as root with -a"))?;
    }
    Ok(body.transferred())
}

fn write_to_stdout(mut body: impl Read, ctx: &mut Context) -> Result<u64, CliError> {
    if ctx.is_terminal {
        return Err(plain("refusing to write an archive to a terminal: redirect the output"));
    }
    let (mut buffer, mut bytes) = (vec![0; 64 << 10], 0);
    loop {
        match body.read(&mut buffer).map_err(|error| download_error(ArchiveError::Read(error)))? {
            0 => return Ok(bytes),
            count => {
                ctx.write_bytes(&buffer[..count])?;
                bytes += count as u64;
            }
        }
    }
}

fn download_error(error: ArchiveError) -> CliError {
    match error {
        ArchiveError::Read(_) => plain(format!(
            "the copy is incomplete: {}; see the daemon's log on the container's node",
            error.full_text()
        )),
        _ => plain(error.full_text()),
    }
}

/// Copies to a container. Returns the size of the archive.
fn upload(
    args: &Cp,
    remote: &Remote<'_>,
    path: &str,
    shows_progress: bool,
) -> Result<u64, CliError> {
    let (archive, directory): (Box<dyn Read>, String) = if args.source != "-" {
        let follows = args.follow_link || requires_directory(&args.source);
        let file = open_local(Path::new(&args.source), follows)?;
        let metadata =
            file.metadata().map_err(|error| local_error(Path::new(&args.source), error))?;
        let name = args.source.trim_end_matches('/').rsplit('/').next().filter(|it| *it != "..");
        let source = Source { name: name.unwrap_or("."), is_directory: metadata.is_dir() };
        let (destination, existing) = remote.destination(path)?;
        let (directory, name) = resolve_destination(source, Path::new(&destination), existing)?;
        let packer = Packer::new(file, name.as_bytes()).map_err(|e| plain(e.full_text()))?;
        (Box::new(packer), directory.to_string_lossy().into_owned())
    } else if io::stdin().is_terminal() {
        return Err(plain("the source - needs a tar archive on standard input"));
    } else {
        (Box::new(io::stdin().lock()), path.to_owned())
    };
    let mut reader = ProgressBar::new("Sending", None).quiet(!shows_progress).reader(archive);
    let options = format!("&noOverwriteDirNonDir=true&copyUIDGID={}", args.archive);
    let payload = Payload::Tar { reader: &mut reader, source_name: &args.source };
    match remote.send("PUT", &directory, &options, payload) {
        Err(CliError::Source { source, .. }) => {
            Err(plain(ArchiveError::from_stream(source).full_text()))
        }
        sent => sent.map(|_| reader.transferred()),
    }
}

/// `.` names the content of a directory, so it is not a path component.
fn component(name: &[u8]) -> &[u8] {
    if name == b"." { b"" } else { name }
}

/// Follows symbolic links at a local destination, even if their target does not exist yet.
fn local_destination(destination: &Path) -> Result<(PathBuf, Existing), CliError> {
    let mut path = destination.to_owned();
    for _ in 0..LINKS_MAX {
        let kind = match fs::symlink_metadata(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok((path, Existing::Nothing));
            }
            found => found.map_err(|error| local_error(&path, error))?.file_type(),
        };
        if kind.is_dir() || kind.is_file() {
            return Ok((path, if kind.is_dir() { Existing::Directory } else { Existing::File }));
        } else if !kind.is_symlink()
            || fs::metadata(&path).is_ok_and(|it| !it.is_dir() && !it.is_file())
        {
            return Err(plain(format!(
                "the destination {} must be a directory or a regular file; use - for standard output",
                destination.display()
            )));
        }
        let target = fs::read_link(&path).map_err(|error| local_error(&path, error))?;
        path.pop();
        path.push(target);
    }
    Err(local_error(destination, nix::errno::Errno::ELOOP.into()))
}

fn open_local(path: &Path, follows_link: bool) -> Result<File, CliError> {
    skep_archive::open_handle(path, follows_link)
        .map_err(|error| local_error(path.components().as_path(), error))
}

fn local_error(path: &Path, source: io::Error) -> CliError {
    CliError::File { path: path.display().to_string(), source }
}

impl Remote<'_> {
    fn send(
        &self,
        method: &str,
        path: &str,
        options: &str,
        payload: Payload<'_>,
    ) -> Result<Response, CliError> {
        let (container, path) = (encode(self.container), encode(path));
        let target = format!("/containers/{container}/archive?path={path}{options}");
        self.client.stream(method, &target, payload)
    }

    /// `None` if the file does not exist.
    fn stat(&self, path: &str) -> Result<Option<PathStat>, CliError> {
        // The response to `HEAD` has no body, so only `GET` reports the cause of an error.
        let response = match self.send("HEAD", path, "", Payload::None) {
            Err(CliError::Daemon { .. }) => self.send("GET", path, "", Payload::None),
            response => response,
        };
        match response {
            Err(error) if error.code() == ErrorCode::FileNotFound => Ok(None),
            response => path_stat(&response?).map(Some),
        }
    }

    /// Follows a symbolic link at the destination.
    fn destination(&self, path: &str) -> Result<(String, Existing), CliError> {
        let mut path = ContainerPath::new(path).absolute;
        let mut stat = self.stat(&path)?;
        if let Some(link) = stat.take_if(|stat| stat.is_symlink()) {
            path = link.link_target;
            stat = self.stat(&path)?;
        }
        let kind =
            |stat: PathStat| if stat.is_directory() { Existing::Directory } else { Existing::File };
        Ok((path, stat.map_or(Existing::Nothing, kind)))
    }
}

fn path_stat(response: &Response) -> Result<PathStat, CliError> {
    let header = response.headers.get(PATH_STAT_HEADER).and_then(|value| value.to_str().ok());
    let json = header.and_then(base64::decode);
    let json = json.ok_or_else(|| plain(format!("the daemon sent no valid {PATH_STAT_HEADER}")))?;
    json::decode(&json)
}
