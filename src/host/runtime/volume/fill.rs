//! Populates an empty volume with the image's content at the mount target.
//!
//! The content is copied to a temporary directory. Once complete and synced, it is renamed to
//! `filled` in the volume's directory, and its entries are moved into the data directory. The
//! volume's next user resumes an interrupted move. Nothing is ever deleted from the data directory,
//! which other containers may already be writing to.
//!
//! The lock is per volume, so a fill does not block other volumes.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::fcntl::{Flock, FlockArg};
use nix::sys::statvfs::{FsFlags, statvfs};

use super::{DATA, Volumes, has_options, is_empty, remove_tree};
use crate::host::runtime::copyup::{self, Source};
use crate::host::runtime::error::{Doing, RuntimeError};
use crate::host::runtime::rootdir::RootDir;

const FILLED: &str = "filled";

impl Volumes {
    /// Fills an empty volume with what the image has at `target`.
    pub(in crate::host::runtime) fn fill(
        &self,
        name: &str,
        root: &RootDir,
        target: &str,
    ) -> Result<(), RuntimeError> {
        let folder = self.root.join(name);
        let data = folder.join(DATA);
        let filling = lock(&folder)?;
        if has_options(&folder) {
            return fill_mount(&self.mounter.point(name), root, target).map_err(|err| {
                RuntimeError::Volume(format!(
                    "cannot copy {target} from the image into volume {name}: {}; the mount option \
                     volume-nocopy skips this",
                    err.full_text()
                ))
            });
        }
        if !is_empty(&data)? {
            return Ok(());
        }
        let Some(source) = Source::open(root, Path::new(target))? else { return Ok(()) };
        if source.is_empty()? {
            return source.copy_owner(&data);
        }
        if device(&data)? != device(&folder)? {
            // The user mounted a disk there, so rename would not work.
            return copy(&source, &data);
        }
        let (aside, filled) = (self.aside(), folder.join(FILLED));
        let copied = fs::create_dir(&aside)
            .doing("create the directory", &aside)
            .and_then(|()| copy(&source, &aside))
            .and_then(|()| fs::rename(&aside, &filled).doing("fill the volume", &folder));
        if let Err(err) = copied {
            // Perhaps the disk is full.
            if let Err(err) = remove_tree(&aside) {
                log::error!("{}", err.full_text());
            }
            return Err(err);
        }
        move_in(&folder)?;
        drop(filling);
        Ok(())
    }
}

/// Copies directly, because files cannot be renamed into another mount.
fn fill_mount(point: &Path, root: &RootDir, target: &str) -> Result<(), RuntimeError> {
    let Some(source) = Source::open(root, Path::new(target))? else { return Ok(()) };
    let flags = statvfs(point).doing("stat", point)?.flags();
    if flags.contains(FsFlags::ST_RDONLY) || !is_empty(point)? {
        return Ok(());
    }
    copy(&source, point)
}

/// Resumes a fill that was interrupted after its copy was complete.
pub(super) fn finish(folder: &Path) -> Result<(), RuntimeError> {
    if !folder.join(FILLED).exists() {
        return Ok(());
    }
    let filling = lock(folder)?;
    if folder.join(FILLED).exists() {
        move_in(folder)?;
    }
    drop(filling);
    Ok(())
}

fn lock(folder: &Path) -> Result<Flock<File>, RuntimeError> {
    let file = File::open(folder).doing("open", folder)?;
    Flock::lock(file, FlockArg::LockExclusive).map_err(|(_, err)| err).doing("lock", folder)
}

fn device(path: &Path) -> Result<u64, RuntimeError> {
    Ok(fs::metadata(path).doing("stat", path)?.dev())
}

fn copy(source: &Source, to: &Path) -> Result<(), RuntimeError> {
    source.copy_owner(to)?;
    source.copy_into(to)?;
    copyup::sync(to)
}

/// Moves a complete copy into the data directory without overwriting entries. Syncs, or a power cut
/// could preserve the container's writes but lose the initial content.
fn move_in(folder: &Path) -> Result<(), RuntimeError> {
    let (filled, data) = (folder.join(FILLED), folder.join(DATA));
    copyup::copy_owner(&filled, &data)?;
    let entries: Result<Vec<_>, _> = fs::read_dir(&filled).doing("list", &filled)?.collect();
    for entry in entries.doing("list", &filled)? {
        let to = data.join(entry.file_name());
        if fs::symlink_metadata(&to).is_err() {
            fs::rename(entry.path(), &to).doing("move into the volume", &to)?;
        }
    }
    remove_tree(&filled)?;
    copyup::sync(&data)
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;
    use crate::model::service::Labels;

    /// A volume `vol`, and an image that has `/data/file`.
    fn world(name: &str) -> (PathBuf, Volumes, RootDir) {
        let base = std::env::temp_dir().join(format!("skep-fill-{name}-{}", std::process::id()));
        fs::create_dir_all(base.join("i/data")).unwrap();
        fs::write(base.join("i/data/file"), "from the image").unwrap();
        let volumes = Volumes::for_test(base.join("the-folder-of-all-volumes"));
        volumes.create("vol", &Labels::new(), &Labels::new()).unwrap();
        let image = RootDir::open(&base.join("i")).unwrap();
        (base, volumes, image)
    }

    fn names(folder: &Path) -> Vec<String> {
        let entries = fs::read_dir(folder).unwrap();
        let mut names: Vec<_> =
            entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn failed_fill_does_not_affect_later_writes() {
        let (base, volumes, image) = world("fails");
        // The source path is just within PATH_MAX, so the longer destination path fails.
        let below = 4_000 - base.join("i/data").as_os_str().len();
        let deep = base.join("i/data").join("d/".repeat(below / 2));
        fs::create_dir_all(&deep).unwrap();
        fs::create_dir(deep.join("x".repeat(4_090 - deep.as_os_str().len()))).unwrap();
        let err = volumes.fill("vol", &image, "/data").unwrap_err().full_text();
        assert!(err.contains("File name too long"), "{err}");
        let data = volumes.ensure("vol", &Labels::new(), &Labels::new()).unwrap();
        assert_eq!(names(&data), Vec::<String>::new(), "a partial copy is discarded");
        assert_eq!(names(&volumes.root), ["vol"], "the staging directory is removed");
        fs::write(data.join("mine"), "written").unwrap();
        crate::host::os::tree::remove_tree(&base.join("i/data/d")).unwrap();
        volumes.fill("vol", &image, "/data").unwrap();
        assert_eq!(
            names(&volumes.ensure("vol", &Labels::new(), &Labels::new()).unwrap()),
            ["mine"]
        );
        crate::host::os::tree::remove_tree(&base).unwrap();
    }

    #[test]
    fn interrupted_move_resumes_before_next_use() {
        let (base, volumes, image) = world("moves");
        let folder = volumes.root.join("vol");
        fs::create_dir(folder.join(FILLED)).unwrap();
        copy(&Source::open(&image, Path::new("/data")).unwrap().unwrap(), &folder.join(FILLED))
            .unwrap();
        fs::write(folder.join(FILLED).join("moved"), "as it was").unwrap();
        fs::write(folder.join(DATA).join("moved"), "changed").unwrap();
        let data = volumes.ensure("vol", &Labels::new(), &Labels::new()).unwrap();
        assert_eq!(names(&data), ["file", "moved"]);
        assert_eq!(fs::read_to_string(data.join("moved")).unwrap(), "changed");
        assert_eq!(names(&folder), [DATA, "about"]);
        crate::host::os::tree::remove_tree(&base).unwrap();
    }

    #[test]
    fn fill_does_not_block_other_volumes() {
        let (base, volumes, image) = world("other");
        let filling = lock(&volumes.root.join("vol")).unwrap();
        volumes.ensure("vol", &Labels::new(), &Labels::new()).unwrap();
        let data = volumes.ensure("other", &Labels::new(), &Labels::new()).unwrap();
        volumes.fill("other", &image, "/data").unwrap();
        assert_eq!(names(&data), ["file"]);
        drop(filling);
        crate::host::os::tree::remove_tree(&base).unwrap();
    }
}
