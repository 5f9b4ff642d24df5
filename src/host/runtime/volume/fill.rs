//! Filling an empty volume with what an image has at its target.
//!
//! The copy is made aside, under a name that the next daemon clears. Once it is whole and durable it
//! is called `filled` and lies in the volume's folder, and what is in it moves into the data; where
//! that was cut short, whoever uses the volume next goes on with it. So nothing is ever removed from
//! the data, which others may have mounted and written to by then.
//!
//! One task at a time fills a volume, and holds up no other volume.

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
            // The user has mounted a disk there; nothing can be moved to it.
            return copy(&source, &data);
        }
        let (aside, filled) = (self.aside(), folder.join(FILLED));
        let copied = fs::create_dir(&aside)
            .doing("make the folder", &aside)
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

/// Ends a fill that was cut short when its copy was whole.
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

/// Moves a whole copy into the data. What is there under the same name stays. Durable: otherwise a
/// power cut could leave what the container wrote, and not what it was given.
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
    fn a_fill_that_fails_takes_nothing_from_who_writes_after_it() {
        let (base, volumes, image) = world("fails");
        // Its path is as long as one may be, and that of its copy is longer.
        let below = 4_000 - base.join("i/data").as_os_str().len();
        let deep = base.join("i/data").join("d/".repeat(below / 2));
        fs::create_dir_all(&deep).unwrap();
        fs::create_dir(deep.join("x".repeat(4_090 - deep.as_os_str().len()))).unwrap();
        let err = volumes.fill("vol", &image, "/data").unwrap_err().full_text();
        assert!(err.contains("File name too long"), "{err}");
        let data = volumes.ensure("vol", &Labels::new(), &Labels::new()).unwrap();
        assert_eq!(names(&data), Vec::<String>::new(), "half a copy is none");
        assert_eq!(names(&volumes.root), ["vol"], "and takes no room");
        fs::write(data.join("mine"), "written").unwrap();
        crate::host::tree::remove_tree(&base.join("i/data/d")).unwrap();
        volumes.fill("vol", &image, "/data").unwrap();
        assert_eq!(
            names(&volumes.ensure("vol", &Labels::new(), &Labels::new()).unwrap()),
            ["mine"]
        );
        crate::host::tree::remove_tree(&base).unwrap();
    }

    #[test]
    fn a_move_that_was_cut_short_goes_on_before_anybody_gets_the_volume() {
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
        crate::host::tree::remove_tree(&base).unwrap();
    }

    #[test]
    fn a_volume_that_is_being_filled_holds_up_no_other() {
        let (base, volumes, image) = world("other");
        let filling = lock(&volumes.root.join("vol")).unwrap();
        volumes.ensure("vol", &Labels::new(), &Labels::new()).unwrap();
        let data = volumes.ensure("other", &Labels::new(), &Labels::new()).unwrap();
        volumes.fill("other", &image, "/data").unwrap();
        assert_eq!(names(&data), ["file"]);
        drop(filling);
        crate::host::tree::remove_tree(&base).unwrap();
    }
}
