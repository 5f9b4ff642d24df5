//! Merges a staged copy of a configuration directory into this node's own copy, file by file.
//!
//! A file that only this node has changed since the baseline stays. Every other difference is
//! decided for the staged copy. [`Merge::set_replaced_aside`] changes only the own copy, and
//! [`Merge::add_incoming`] only fills gaps, so each step is safe to repeat after a crash.
//!
//! A container may write to the directory meanwhile, so no path below it is resolved through a
//! symbolic link.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nix::libc::{O_DIRECTORY, O_NOFOLLOW};
use skep_model::edits::Edits;
use skep_model::engine::volume::Fingerprint;

use super::publish::rename;
use crate::data::copyup;
use crate::data::error::{DataError, IoContext};
use crate::data::version::Content;

pub(super) struct Merge<'a> {
    path: &'a Path,
    staged: &'a Path,
    own: Content,
    incoming: Content,
    /// `ours` are the edits of this node, and `theirs` those of the staged copy.
    pub(super) edits: Edits,
}

impl<'a> Merge<'a> {
    /// `None` if a copy is missing, or too large to compare.
    pub(super) fn new(
        path: &'a Path,
        staged: &'a Path,
        baseline: Option<&Fingerprint>,
    ) -> Option<Self> {
        let (own, incoming) = (Content::read(path)?, Content::read(staged)?);
        let edits =
            Edits::between(&own.version.fingerprint(), &incoming.version.fingerprint(), baseline);
        Some(Self { path, staged, own, incoming, edits })
    }

    /// The relative paths at which the staged copy wins.
    fn replaced(&self) -> impl Iterator<Item = &String> {
        self.edits.theirs.iter().chain(&self.edits.conflicts)
    }

    /// Whether the staged copy replaces the bind source itself, as it does a single file. The steps
    /// below do not apply then.
    pub(super) fn replaces_root(&self) -> bool {
        self.replaced().any(String::is_empty)
    }

    /// The relative paths of the own files that differ from the staged copy and from the baseline.
    pub(super) fn own_edits(&self) -> Vec<PathBuf> {
        let edited = self.edits.ours.iter().chain(&self.edits.conflicts);
        edited.filter_map(|name| self.own.paths.get(name).cloned()).collect()
    }

    /// Moves the own files that the staged copy replaces to the new directory `aside`, which is
    /// created only if it gets a file. With `trash`, those that nobody has edited go there instead.
    pub(super) fn set_replaced_aside(
        &self,
        aside: &Path,
        trash: Option<&Path>,
    ) -> Result<(), DataError> {
        for name in self.replaced() {
            let Some(relative) = self.own.paths.get(name) else { continue };
            let target = trash.filter(|_| self.edits.theirs.contains(name)).unwrap_or(aside);
            let from = Entry::open(self.path, relative)?;
            rename(&from.path, &Entry::create_parents(target, relative, self.path)?.path)?;
        }
        Ok(())
    }

    /// Moves the staged files into the gaps, and gives equal files the staged owner and mode.
    pub(super) fn add_incoming(&self) -> Result<(), DataError> {
        for name in self.replaced() {
            let Some(relative) = self.incoming.paths.get(name) else { continue };
            let to = Entry::open(self.path, relative)?;
            if to.path.symlink_metadata().is_err() {
                rename(&self.staged.join(relative), &to.path)?;
            }
        }
        for (name, relative) in &self.incoming.paths {
            if self.own.version.entries.get(name) != self.incoming.version.entries.get(name) {
                continue;
            }
            if name.is_empty() {
                copy_access(self.staged, self.path)?;
            } else {
                copy_access(&self.staged.join(relative), &Entry::open(self.path, relative)?.path)?;
            }
        }
        copyup::sync(self.path)
    }
}

fn copy_access(from: &Path, to: &Path) -> Result<(), DataError> {
    let access = |path: &Path| {
        let status = path.symlink_metadata().context("inspect", path)?;
        Ok::<_, DataError>((status.uid(), status.gid(), status.mode()))
    };
    if access(from)? == access(to)? { Ok(()) } else { copyup::copy_access(from, to) }
}

/// A directory entry, whose path leads through the descriptor of its parent.
struct Entry {
    path: PathBuf,
    _parent: File,
}

impl Entry {
    fn in_directory(directory: &Path, name: &Path) -> Result<Self, DataError> {
        let mut options = File::options();
        let parent = options.read(true).custom_flags(O_DIRECTORY | O_NOFOLLOW).open(directory);
        let parent = parent.context("open", directory)?;
        let path = Path::new("/proc/self/fd").join(parent.as_raw_fd().to_string()).join(name);
        Ok(Self { path, _parent: parent })
    }

    /// The entry at a relative path that is not empty.
    fn open(root: &Path, relative: &Path) -> Result<Self, DataError> {
        let name = Path::new(relative.file_name().unwrap_or_default());
        match parent_of(relative) {
            Some(parent) => Self::in_directory(&Self::open(root, parent)?.path, name),
            None => Self::in_directory(root, name),
        }
    }

    /// Like [`Self::open`], but creates missing directories with the owner and mode of those in
    /// `model`.
    fn create_parents(root: &Path, relative: &Path, model: &Path) -> Result<Self, DataError> {
        let create = |directory: &Path, model: &Path| {
            if directory.symlink_metadata().is_ok() {
                return Ok(());
            }
            std::fs::create_dir(directory).context("create", directory)?;
            copyup::copy_access(model, directory)
        };
        match parent_of(relative) {
            Some(parent) => create(
                &Self::create_parents(root, parent, model)?.path,
                &Self::open(model, parent)?.path,
            )?,
            None => create(root, model)?,
        }
        Self::open(root, relative)
    }
}

fn parent_of(relative: &Path) -> Option<&Path> {
    relative.parent().filter(|parent| !parent.as_os_str().is_empty())
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::fs;
    use std::os::unix::ffi::OsStrExt;

    use super::*;

    fn directories(test: &str) -> [PathBuf; 2] {
        let root = std::env::temp_dir().join(format!("skep-merge-{test}-{}", std::process::id()));
        ["own", "staged"].map(|name| {
            fs::create_dir_all(root.join(name).join("sub")).unwrap();
            fs::write(root.join(name).join("sub/a"), "1").unwrap();
            root.join(name)
        })
    }

    #[test]
    fn both_steps_are_safe_to_repeat_and_handle_any_file_name() {
        let [own, staged] = directories("repeat");
        let latin1 = Path::new(OsStr::from_bytes(b"sub/caf\xe9"));
        for root in [&own, &staged] {
            fs::write(root.join("deleted"), "1").unwrap();
            fs::write(root.join(latin1), "1").unwrap();
        }
        let baseline = Content::read(&own).unwrap().version.fingerprint();
        fs::write(own.join("sub/a"), "own").unwrap();
        fs::remove_file(own.join("deleted")).unwrap();
        fs::write(staged.join(latin1), "incoming").unwrap();

        let merge = || Merge::new(&own, &staged, Some(&baseline)).unwrap();
        let [aside, second_aside] = ["aside", "second"].map(|name| own.with_file_name(name));
        merge().set_replaced_aside(&aside, None).unwrap();
        merge().set_replaced_aside(&second_aside, None).unwrap();
        assert!(!second_aside.exists());
        merge().add_incoming().unwrap();
        merge().add_incoming().unwrap();
        let files = [own.join("sub/a"), own.join(latin1), aside.join(latin1)];
        assert_eq!(files.map(|file| fs::read_to_string(file).unwrap()), ["own", "incoming", "1"]);
        assert!(!own.join("deleted").exists());
        fs::remove_dir_all(own.parent().unwrap()).unwrap();
    }

    #[test]
    fn a_link_that_replaces_a_directory_during_the_merge_is_not_followed() {
        let [own, staged] = directories("link");
        fs::write(staged.join("sub/a"), "2").unwrap();
        let merge = Merge::new(&own, &staged, None).unwrap();
        let outside = own.with_file_name("outside");
        fs::rename(own.join("sub"), &outside).unwrap();
        std::os::unix::fs::symlink(&outside, own.join("sub")).unwrap();
        merge.set_replaced_aside(&own.with_file_name("aside"), None).unwrap_err();
        merge.add_incoming().unwrap_err();
        assert_eq!(fs::read_to_string(outside.join("a")).unwrap(), "1");
        fs::remove_dir_all(own.parent().unwrap()).unwrap();
    }
}
