//! A private output file that gets its name only when it is complete.

use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use skep_archive::mounts::missing_mount;
use skep_archive::{create_unnamed, link_unnamed, open_handle};
use skep_model::problem::Problem;
use skep_model::problem::argument;

use crate::error::{CliError, error_line, plain};
use crate::platform;

/// A file with mode 0600. Dropping it without [`AtomicFile::commit`] discards it.
#[derive(Debug)]
pub(crate) struct AtomicFile {
    file: File,
    path: PathBuf,
    temporary: PathBuf,
    storage: Storage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Storage {
    /// `O_TMPFILE`, so that a killed process leaves nothing behind.
    Unnamed,
    /// Under the temporary name.
    Temporary,
    /// Under the final name. A device or a FIFO is written directly.
    Final,
}

impl AtomicFile {
    /// Follows a symbolic link at `path`. An existing file stays until the commit.
    pub(crate) fn create(path: &str) -> Result<Self, CliError> {
        require_mounted(Path::new(path))?;
        Self::open(Path::new(path))
            .map_err(|source| CliError::File { path: path.to_owned(), source })
    }

    fn open(path: &Path) -> io::Result<Self> {
        let mut options = File::options();
        options.write(true).mode(0o600);
        let names_directory = path.as_os_str().as_encoded_bytes().ends_with(b"/");
        if names_directory || fs::metadata(path).is_ok_and(|metadata| !metadata.is_file()) {
            let (file, path) = (options.open(path)?, path.to_owned());
            return Ok(Self { file, path, temporary: PathBuf::new(), storage: Storage::Final });
        }
        let path = fs::canonicalize(path).or_else(|_missing| std::path::absolute(path))?;
        let temporary = path.with_file_name(format!(".skep-{:016x}.partial", getrandom::u64()?));
        let unnamed = open_handle(directory(&path), true).and_then(|it| create_unnamed(&it));
        let (file, storage) = match unnamed {
            Ok(file) => (file, Storage::Unnamed),
            Err(_unsupported) => (options.create_new(true).open(&temporary)?, Storage::Temporary),
        };
        Ok(Self { file, path, temporary, storage })
    }

    pub(crate) const fn file(&self) -> &File {
        &self.file
    }

    /// Syncs the file and gives it its name.
    pub(crate) fn commit(mut self) -> Result<(), CliError> {
        self.publish().map_err(|error| plain(format!("write {}: {error}", self.path.display())))
    }

    fn publish(&mut self) -> io::Result<()> {
        if self.storage == Storage::Final {
            return Ok(());
        }
        self.file.sync_all()?;
        if self.storage == Storage::Unnamed {
            let name = self.temporary.file_name().unwrap_or_default().as_bytes();
            link_unnamed(&self.file, &open_handle(directory(&self.path), true)?, name)?;
            self.storage = Storage::Temporary;
        }
        fs::rename(&self.temporary, &self.path)?;
        self.storage = Storage::Final;
        File::open(directory(&self.path))?.sync_all()
    }
}

impl Drop for AtomicFile {
    fn drop(&mut self) {
        if self.storage == Storage::Temporary
            && let Err(error) = fs::remove_file(&self.temporary)
        {
            eprintln!("skep: cannot remove {:?}: {error}", self.temporary);
        }
    }
}

/// Refuses a path below an entry of fstab that is not mounted. The file would go to the wrong disk,
/// and the next mount would hide it. Warns of a path on an overlay in memory.
pub(crate) fn require_mounted(path: &Path) -> Result<(), CliError> {
    let missing = std::path::absolute(path).and_then(|path| missing_mount(&path));
    let missing =
        missing.map_err(|source| CliError::File { path: path.display().to_string(), source })?;
    let Some(point) = missing else { return warn_if_in_memory(path) };
    let (path, point) = (path.display(), point.to_string_lossy());
    let cause = format!("cannot write {path}, because {point} is in /etc/fstab but not mounted");
    let problem = Problem::new(cause)
        .mention("connect its disk and run", format!("mount {}", argument(&point)))
        .advise(", or name another place");
    Err(plain(problem))
}

fn warn_if_in_memory(path: &Path) -> Result<(), CliError> {
    if !std::path::absolute(path).is_ok_and(|it| platform::is_on_overlay_in_memory(&it)) {
        return Ok(());
    }
    error_line(&format!(
        "WARNING: {path:?} is in memory, and is lost in a reboot: copy it to a disk"
    ))
}

fn directory(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}
