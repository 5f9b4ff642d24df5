//! The folder of a backup. A lock on it keeps two commands apart.

use std::fs::{self, DirBuilder, File};
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use skep_base::io_error::if_exists;
use skep_base::units::human_size_3;
use skep_compose::translate::clean;
use skep_model::engine::project_backup::{
    Archive, MANIFEST, MANIFEST_BYTES_MAX, Manifest, directory_name, is_directory_name,
};
use skep_model::problem::Problem;

use super::failed;
use crate::error::{CliError, error_line, plain, report};
use crate::message::own_name;
use crate::output::atomic_file::{AtomicFile, require_mounted};
use crate::output::progress_bar::ProgressBar;

const BUFFER_BYTES: usize = 256 << 10;

/// After this many bytes, the disk starts to write them, while the next ones arrive.
const WRITEBACK_BYTES: u64 = 16 << 20;

/// An archive's name has at most this many characters of what it holds.
const NAME_CHARS_MAX: usize = 80;

pub(super) struct BackupFolder {
    pub path: PathBuf,
    lock: File,
    /// The subdirectory with the archives. Dropping a new one deletes it.
    directory: String,
    is_new: bool,
    count: usize,
}

/// Counts and checksums what it writes.
struct Summed<'a>(&'a File, crc32fast::Hasher, u64);

impl Write for Summed<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.0.write(bytes)?;
        self.1.update(&bytes[..count]);
        self.2 += count as u64;
        // The advice also keeps the archive from evicting the services' cached files.
        if self.2 % WRITEBACK_BYTES < count as u64 {
            crate::platform::release_cache(self.0);
        }
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

pub(super) fn absolute(name: &str) -> Result<PathBuf, CliError> {
    Ok(clean(&std::path::absolute(name).map_err(failed(Path::new(name)))?))
}

/// The path of an entry whose name may have changed its case in a copy through another system.
fn find_entry(directory: &Path, name: &str) -> PathBuf {
    let exact = directory.join(name);
    if exact.exists() {
        return exact;
    }
    let mut entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let similar = entries.find(|entry| entry.file_name().eq_ignore_ascii_case(name));
    similar.map_or(exact, |entry| entry.path())
}

impl BackupFolder {
    fn lock(path: PathBuf) -> Result<(Self, Option<Manifest>), CliError> {
        let lock = File::open(&path).map_err(failed(&path))?;
        let file = find_entry(&path, MANIFEST);
        // Some network file systems have no locks.
        if matches!(lock.try_lock(), Err(fs::TryLockError::WouldBlock)) {
            return Err(plain(format!(
                "another backup or restore uses {}: wait for it",
                own_name(path.display())
            )));
        }
        let mut bytes = Vec::new();
        let read = File::open(&file)
            .and_then(|it| it.take(MANIFEST_BYTES_MAX + 1).read_to_end(&mut bytes));
        let manifest =
            if_exists(read).map_err(failed(&file))?.map(|_| Manifest::decode(&bytes)).transpose();
        let manifest = manifest.map_err(|cause| {
            plain(format!(
                "cannot use {}, so nothing was changed: {cause}",
                own_name(file.display())
            ))
        })?;
        let directory = manifest.as_ref().map(|it| it.directory.clone()).unwrap_or_default();
        Ok((Self { path, lock, directory, is_new: false, count: 0 }, manifest))
    }

    /// The backup in a folder, if it has a readable one. [`Self::create`] reports the errors.
    pub(super) fn peek(path: &Path) -> Option<(Self, Manifest)> {
        let (folder, manifest) = Self::lock(path.to_owned()).ok()?;
        Some((folder, manifest?))
    }

    /// Opens a backup, and verifies all its archives.
    pub(super) fn open(name: &str) -> Result<(Self, Manifest), CliError> {
        let (folder, manifest) = Self::lock(absolute(name)?)?;
        let manifest = manifest.ok_or_else(|| {
            plain(format!("{name} has no {MANIFEST}, so it holds no complete backup"))
        })?;
        let total = manifest.archives().fold(0, |sum: u64, it| sum.saturating_add(it.bytes));
        let (mut bar, mut done, mut buffer) =
            (ProgressBar::new("Verifying", Some(total)), 0, vec![0; BUFFER_BYTES]);
        for archive in manifest.archives() {
            let (path, mut hasher) = (folder.path_of(archive), crc32fast::Hasher::new());
            let refusal = |cause: &dyn std::fmt::Display| {
                plain(format!(
                    "cannot use {}, so nothing was changed: {cause}. Use another copy of the backup",
                    path.display()
                ))
            };
            let length = path.metadata().map_err(|it| refusal(&it))?.len();
            if length != archive.bytes {
                return Err(refusal(&format!(
                    "it has {length} bytes instead of {}",
                    archive.bytes
                )));
            }
            let mut file = File::open(&path).map_err(|it| refusal(&it))?.take(length);
            while let count @ 1.. = file.read(&mut buffer).map_err(|it| refusal(&it))? {
                hasher.update(&buffer[..count]);
                done += count as u64;
                bar.set(done, Some(total));
            }
            if hasher.finalize() != archive.crc32 {
                return Err(refusal(&"it is damaged: its checksum does not match"));
            }
        }
        Ok((folder, manifest))
    }

    pub(super) fn path_of(&self, archive: &Archive) -> PathBuf {
        find_entry(&find_entry(&self.path, &self.directory), &archive.file)
    }

    /// Opens the folder for a new backup of the project, and returns the previous one's manifest.
    pub(super) fn create(
        path: PathBuf,
        project: &str,
    ) -> Result<(Self, Option<Manifest>), CliError> {
        require_mounted(&path)?;
        // A missing parent may be the mount point of a disk that fstab does not list.
        match DirBuilder::new().mode(0o700).create(&path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            result => result.map_err(|error| {
                let cause = format!("cannot create {}: {error}", own_name(path.display()));
                plain(match error.kind() {
                    io::ErrorKind::NotFound => {
                        Problem::new(cause).advise("mount its disk, or create its parent folder")
                    }
                    _ => Problem::new(cause),
                })
            })?,
        }
        let (folder, previous) = Self::lock(path)?;
        let shown = own_name(folder.path.display());
        let is_other = |name: &String| {
            name != "lost+found" && !name.starts_with(".skep-") && !is_directory_name(name)
        };
        match &previous {
            Some(Manifest { project: other, .. }) if other != project => Err(plain(format!(
                "{shown} has the backup of project {other}: name another folder"
            ))),
            None if folder.entries()?.iter().any(is_other) => Err(plain(format!(
                "{shown} has other files: name a new folder, such as {shown}/{project}"
            ))),
            Some(_) | None => Ok((folder, previous)),
        }
    }

    /// Begins a backup of about `bytes`, beside the previous one.
    pub(super) fn begin(&mut self, bytes: u64) -> Result<(), CliError> {
        let shown = own_name(self.path.display());
        self.remove_other_archives()?;
        let disk = rustix::fs::fstatvfs(&self.lock).map_err(|it| failed(&self.path)(it.into()))?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        if bytes > free {
            let [bytes, free] = [bytes, free].map(human_size_3);
            return Err(plain(format!(
                "the backup needs {bytes} beside the previous one, but {shown} has only {free} of space: \
                 free some, or leave data out with --exclude"
            )));
        }
        let time = jiff::Timestamp::now().strftime("%Y%m%dT%H%M%S").to_string();
        let name = (1..)
            .map(|it| directory_name(&time, it))
            .find(|name| !name.eq_ignore_ascii_case(&self.directory));
        self.directory = name.unwrap_or_default();
        let directory = self.path.join(&self.directory);
        DirBuilder::new().mode(0o700).create(&directory).map_err(failed(&directory))?;
        self.is_new = true;
        if directory.metadata().is_ok_and(|it| it.mode() & 0o077 != 0) {
            error_line(&format!(
                "WARNING: the file system of {shown} lets other users read the backup, with its passwords"
            ))?;
        }
        Ok(())
    }

    fn entries(&self) -> Result<Vec<String>, CliError> {
        let entries = fs::read_dir(&self.path).map_err(failed(&self.path))?;
        Ok(entries.flatten().map(|it| it.file_name().to_string_lossy().into_owned()).collect())
    }

    /// Removes those of earlier and of interrupted backups.
    fn remove_other_archives(&self) -> Result<(), CliError> {
        let is_other =
            |name: &&String| is_directory_name(name) && !name.eq_ignore_ascii_case(&self.directory);
        for name in self.entries()?.iter().filter(is_other) {
            let path = self.path.join(name);
            fs::remove_dir_all(&path).map_err(failed(&path))?;
        }
        Ok(())
    }

    /// Adds the archive of `name` that `write` writes.
    pub(super) fn add(
        &mut self,
        name: &str,
        write: &mut dyn FnMut(&mut dyn Write) -> Result<(), String>,
    ) -> Result<Archive, CliError> {
        let short = name.split('@').next().and_then(|it| it.rsplit('/').next()).unwrap_or_default();
        let short = short
            .chars()
            .take(NAME_CHARS_MAX)
            .map(|it| if it.is_ascii_alphanumeric() || it == '_' { it } else { '-' });
        let file = format!("{}-{}.tar", self.count, String::from_iter(short));
        let mut archive = Archive { name: name.to_owned(), file, ..Archive::default() };
        let path = self.path_of(&archive);
        let file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)
            .map_err(failed(&path))?;
        let mut output = BufWriter::with_capacity(BUFFER_BYTES, Summed(&file, <_>::default(), 0));
        write(&mut output).map_err(|cause| {
            plain(Problem::new(format!("cannot save {name}: {cause}")).about(name))
        })?;
        let Summed(_, hasher, bytes) =
            output.into_inner().map_err(|it| failed(&path)(it.into_error()))?;
        file.sync_all().map_err(failed(&path))?;
        (archive.bytes, archive.crc32, self.count) = (bytes, hasher.finalize(), self.count + 1);
        Ok(archive)
    }

    /// Makes the new backup replace the previous one.
    pub(super) fn commit(mut self, manifest: Manifest) -> Result<(), CliError> {
        let (directory, path) = (self.path.join(&self.directory), find_entry(&self.path, MANIFEST));
        File::open(&directory)
            .and_then(|it| it.sync_all())
            .and_then(|()| self.lock.sync_all())
            .map_err(failed(&directory))?;
        let text = Manifest { directory: self.directory.clone(), ..manifest }.encode();
        Manifest::decode(text.as_bytes()).map_err(|cause| {
            plain(format!(
                "no backup was written, because no restore could use its manifest: {cause}"
            ))
        })?;
        let file = AtomicFile::create(&path.to_string_lossy())?;
        file.file().write_all(text.as_bytes()).map_err(failed(&path))?;
        // After an error, either manifest may be in place.
        self.is_new = false;
        file.commit().and_then(|()| self.remove_other_archives())
    }
}

impl Drop for BackupFolder {
    fn drop(&mut self) {
        if self.is_new {
            let directory = self.path.join(&self.directory);
            report(fs::remove_dir_all(&directory).map_err(failed(&directory)));
        }
    }
}
