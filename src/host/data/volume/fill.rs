//! Populates an empty volume with the image's content at the mount target.
//!
//! The content is copied to a temporary directory. Once complete and synced, it is renamed to
//! `filled` in the volume's directory, and its entries are moved into the data directory. The
//! volume's next user resumes an interrupted move. Nothing is ever deleted from the data directory,
//! which other containers may already be writing to.
//!
//! An imported archive may not describe its root directory. An attribute then marks that root, and
//! the root alone takes after the image's directory. Moves and exports keep the attribute.
//!
//! The lock is per volume, so a fill does not block other volumes.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::fcntl::{Flock, FlockArg};
use nix::sys::statvfs::{FsFlags, statvfs};
use rustix::fs::{XattrFlags, getxattr, removexattr, setxattr};
use skep_model::data_name::DataName;

use super::{DATA_DIR, Volumes, has_options};
use crate::data::copyup::{self, Source};
use crate::data::error::{DataError, IoContext};
use crate::data::files::{is_empty, remove_tree};

const FILLED: &str = "filled";

/// Marks a data directory that has content, but still needs the image's owner and mode.
const DEFAULT_ROOT_XATTR: &str = "trusted.skep.default-root";

impl Volumes {
    /// Fills an empty volume with what the image has at `target`. `root` is the image's root directory.
    pub(crate) fn fill(
        &self,
        name: &DataName,
        root: &dyn AsFd,
        target: &str,
    ) -> Result<(), DataError> {
        let volume_dir = self.volume_dir(name);
        let data = volume_dir.join(DATA_DIR);
        let fill_lock = lock(&volume_dir)?;
        if has_options(&volume_dir) {
            return fill_mount(&self.mounter.mount_point(name), root, target).map_err(|err| {
                DataError::Volume(
                    err.problem()
                        .prefixed(format!(
                            "cannot copy {target} from the image into volume {name}: "
                        ))
                        .suffixed("; the mount option volume-nocopy skips this")
                        .about(name),
                )
            });
        }
        if !is_empty(&data)? {
            return fill_default_root(&data, root, target);
        }
        let Some(source) = Source::open(root, Path::new(target))? else { return Ok(()) };
        if source.is_empty()? {
            return source.copy_metadata(&data);
        }
        if device(&data)? != device(&volume_dir)? {
            // The user mounted a disk there, so rename would not work.
            return copy(&source, &data);
        }
        let (staging, filled) = (self.trash_path(), volume_dir.join(FILLED));
        let copied = fs::create_dir(&staging)
            .context("create the directory", &staging)
            .and_then(|()| copy(&source, &staging))
            .and_then(|()| fs::rename(&staging, &filled).context("fill the volume", &volume_dir));
        if let Err(err) = copied {
            // Perhaps the disk is full.
            log_err_chain!(error, remove_tree(&staging));
            return Err(err);
        }
        move_into_data(&volume_dir)?;
        drop(fill_lock);
        Ok(())
    }
}

/// Makes the root of the volume in `volume_dir` take after the first image directory that it is
/// mounted on.
pub(in crate::data) fn mark_default_root(volume_dir: &Path) {
    let data = volume_dir.join(DATA_DIR);
    let result = setxattr(&data, DEFAULT_ROOT_XATTR, b"1", XattrFlags::empty());
    log_err!(warn, result, "the root of an imported volume cannot take the image's owner and mode");
}

/// Gives a marked root the metadata of the image's directory, unless the user has chosen its own.
fn fill_default_root(data: &Path, root: &dyn AsFd, target: &str) -> Result<(), DataError> {
    if getxattr(data, DEFAULT_ROOT_XATTR, &mut [0_u8; 1][..]).is_err() {
        return Ok(());
    }
    let Some(source) = Source::open(root, Path::new(target))? else { return Ok(()) };
    if copyup::has_default_permissions(data)? {
        source.copy_metadata(data)?;
    }
    removexattr(data, DEFAULT_ROOT_XATTR).map_err(io::Error::from).context("unmark", data)
}

/// Copies directly, because files cannot be renamed into another mount.
fn fill_mount(point: &Path, root: &dyn AsFd, target: &str) -> Result<(), DataError> {
    let Some(source) = Source::open(root, Path::new(target))? else { return Ok(()) };
    let flags = statvfs(point).context("stat", point)?.flags();
    if flags.contains(FsFlags::ST_RDONLY) || !is_empty(point)? {
        return Ok(());
    }
    copy(&source, point)
}

/// Resumes a fill that was interrupted after its copy was complete.
pub(in crate::data) fn resume(volume_dir: &Path) -> Result<(), DataError> {
    if !volume_dir.join(FILLED).exists() {
        return Ok(());
    }
    let fill_lock = lock(volume_dir)?;
    if volume_dir.join(FILLED).exists() {
        move_into_data(volume_dir)?;
    }
    drop(fill_lock);
    Ok(())
}

fn lock(volume_dir: &Path) -> Result<Flock<File>, DataError> {
    let file = File::open(volume_dir).context("open", volume_dir)?;
    Flock::lock(file, FlockArg::LockExclusive).map_err(|(_, err)| err).context("lock", volume_dir)
}

fn device(path: &Path) -> Result<u64, DataError> {
    Ok(fs::metadata(path).context("stat", path)?.dev())
}

fn copy(source: &Source, to: &Path) -> Result<(), DataError> {
    source.copy_metadata(to)?;
    source.copy_into(to)?;
    copyup::sync(to)
}

/// Moves a complete copy into the data directory without overwriting entries. Syncs, or a power cut
/// could preserve the container's writes but lose the initial content.
fn move_into_data(volume_dir: &Path) -> Result<(), DataError> {
    let (filled, data) = (volume_dir.join(FILLED), volume_dir.join(DATA_DIR));
    copyup::copy_metadata(&filled, &data)?;
    let entries: Result<Vec<_>, _> = fs::read_dir(&filled).context("list", &filled)?.collect();
    for entry in entries.context("list", &filled)? {
        let to = data.join(entry.file_name());
        if fs::symlink_metadata(&to).is_err() {
            fs::rename(entry.path(), &to).context("move into the volume", &to)?;
        }
    }
    remove_tree(&filled)?;
    copyup::sync(&data)
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use skep_model::service::Labels;

    use super::*;

    /// A volume `vol`, and an image that has `/data/file`.
    fn setup(name: &str) -> (PathBuf, Volumes, File) {
        let base = std::env::temp_dir().join(format!("skep-fill-{name}-{}", std::process::id()));
        fs::create_dir_all(base.join("i/data")).unwrap();
        fs::write(base.join("i/data/file"), "from the image").unwrap();
        let volumes = Volumes::for_test(base.join("the-folder-of-all-volumes"));
        volumes.create(&"vol".into(), &Labels::new(), &Labels::new()).unwrap();
        let image = File::open(base.join("i")).unwrap();
        (base, volumes, image)
    }

    fn names(volume_dir: &Path) -> Vec<String> {
        let entries = fs::read_dir(volume_dir).unwrap();
        let mut names: Vec<_> =
            entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn failed_fill_does_not_affect_later_writes() {
        let (base, volumes, image) = setup("fails");
        // The source path is just within PATH_MAX, so the longer destination path fails.
        let path_budget = 4_000 - base.join("i/data").as_os_str().len();
        let deep = base.join("i/data").join("d/".repeat(path_budget / 2));
        fs::create_dir_all(&deep).unwrap();
        fs::create_dir(deep.join("x".repeat(4_090 - deep.as_os_str().len()))).unwrap();
        let err = volumes.fill(&"vol".into(), &image, "/data").unwrap_err().full_text();
        assert!(err.contains("File name too long"), "{err}");
        let data = volumes.ensure(&"vol".into(), &Labels::new(), &Labels::new()).unwrap();
        assert_eq!(names(&data), Vec::<String>::new(), "a partial copy is discarded");
        assert_eq!(names(&volumes.root), ["vol"], "the staging directory is removed");
        fs::write(data.join("mine"), "written").unwrap();
        skep_os::tree::remove_tree(&base.join("i/data/d")).unwrap();
        volumes.fill(&"vol".into(), &image, "/data").unwrap();
        assert_eq!(
            names(&volumes.ensure(&"vol".into(), &Labels::new(), &Labels::new()).unwrap()),
            ["mine"]
        );
        skep_os::tree::remove_tree(&base).unwrap();
    }

    #[test]
    fn interrupted_move_resumes_before_next_use() {
        let (base, volumes, image) = setup("moves");
        let volume_dir = volumes.root.join("vol");
        fs::create_dir(volume_dir.join(FILLED)).unwrap();
        copy(&Source::open(&image, Path::new("/data")).unwrap().unwrap(), &volume_dir.join(FILLED))
            .unwrap();
        fs::write(volume_dir.join(FILLED).join("moved"), "as it was").unwrap();
        fs::write(volume_dir.join(DATA_DIR).join("moved"), "changed").unwrap();
        let data = volumes.ensure(&"vol".into(), &Labels::new(), &Labels::new()).unwrap();
        assert_eq!(names(&data), ["file", "moved"]);
        assert_eq!(fs::read_to_string(data.join("moved")).unwrap(), "changed");
        assert_eq!(names(&volume_dir), [DATA_DIR, "about", "stamp"]);
        skep_os::tree::remove_tree(&base).unwrap();
    }

    #[test]
    fn fill_does_not_block_other_volumes() {
        let (base, volumes, image) = setup("other");
        let fill_lock = lock(&volumes.root.join("vol")).unwrap();
        volumes.ensure(&"vol".into(), &Labels::new(), &Labels::new()).unwrap();
        let data = volumes.ensure(&"other".into(), &Labels::new(), &Labels::new()).unwrap();
        volumes.fill(&"other".into(), &image, "/data").unwrap();
        assert_eq!(names(&data), ["file"]);
        drop(fill_lock);
        skep_os::tree::remove_tree(&base).unwrap();
    }
}
