//! Watches files by path with inotify.
//!
//! A configuration file may be written in place, replaced by a rename, or be a symlink to a file
//! that does not exist yet. The watcher therefore covers every directory entry that resolving the
//! path reads, and the file itself, which may be a bind mount. It resolves the path again after
//! each change.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::{fs, io};

use async_io::Async;
use nix::errno::Errno;
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify, InotifyEvent, WatchDescriptor};

/// Maximum path components resolved per file, which ends a symlink loop.
const COMPONENTS_MAX: usize = 64;

const ENTRY_EVENTS: AddWatchFlags =
    AddWatchFlags::IN_CREATE.union(AddWatchFlags::IN_DELETE).union(AddWatchFlags::IN_MOVE);

/// A watcher for changes of a fixed set of files.
#[derive(Debug)]
pub struct FileEvents {
    inotify: Async<Inotify>,
    paths: Vec<PathBuf>,
    /// Directories with the name of the entry that matters, and files without a name.
    watches: Vec<(WatchDescriptor, Option<OsString>)>,
}

impl FileEvents {
    /// Starts watching these absolute paths.
    pub fn open(paths: Vec<PathBuf>) -> io::Result<Self> {
        let inotify = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK)?;
        let mut events = Self { inotify: Async::new(inotify)?, paths, watches: Vec::new() };
        events.update_watches();
        Ok(events)
    }

    /// Waits until a file may have changed. Cancelling the future loses no change.
    pub async fn changed(&mut self) -> io::Result<()> {
        while !self.take_changes()? {
            self.inotify.readable().await?;
        }
        Ok(())
    }

    /// Reads all queued events. Returns whether any of them concerns a watched file.
    fn take_changes(&mut self) -> io::Result<bool> {
        let mut changed = false;
        loop {
            match self.inotify.get_ref().read_events() {
                Ok(events) => changed |= events.iter().any(|event| self.is_relevant(event)),
                Err(Errno::EINTR) => {}
                Err(Errno::EAGAIN) => break,
                Err(errno) => return Err(errno.into()),
            }
        }
        if changed {
            self.update_watches();
        }
        Ok(changed)
    }

    fn is_relevant(&self, event: &InotifyEvent) -> bool {
        let matches = |(watch, name): &(WatchDescriptor, Option<OsString>)| {
            *watch == event.wd && (event.name.is_none() || event.name == *name)
        };
        event.mask.contains(AddWatchFlags::IN_Q_OVERFLOW) || self.watches.iter().any(matches)
    }

    fn update_watches(&mut self) {
        let previous = std::mem::take(&mut self.watches);
        for path in self.paths.clone() {
            self.watch_path(path);
        }
        for (old, _) in previous {
            if self.watches.iter().all(|(watch, _)| *watch != old)
                && let Err(errno) = self.inotify.get_ref().rm_watch(old)
            {
                log::debug!("the kernel has already removed an inotify watch: {errno}");
            }
        }
    }

    /// Watches each entry before reading it, so that no change in between is missed.
    fn watch_path(&mut self, mut remaining: PathBuf) {
        let mut resolved = PathBuf::new();
        for _ in 0..COMPONENTS_MAX {
            let mut components = remaining.components();
            let Some(next) = components.next() else {
                self.add_watch(&resolved, AddWatchFlags::IN_MODIFY, None);
                return;
            };
            let (name, mut rest) = (next.as_os_str(), components.as_path().to_owned());
            if name != "/" && !self.add_watch(&resolved, ENTRY_EVENTS, Some(name.to_owned())) {
                return;
            }
            match fs::read_link(resolved.join(name)) {
                Ok(target) => rest = target.join(rest),
                Err(_) => resolved.push(name),
            }
            remaining = rest;
        }
    }

    fn add_watch(&mut self, path: &Path, events: AddWatchFlags, name: Option<OsString>) -> bool {
        let added = self.inotify.get_ref().add_watch(path, events);
        match added {
            Ok(watch) => self.watches.push((watch, name)),
            Err(Errno::ENOENT | Errno::ENOTDIR) => {}
            Err(errno) => log::warn!(
                "cannot watch {} for changes: {errno} (raise fs.inotify.max_user_watches)",
                path.display()
            ),
        }
        added.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn reports_every_way_of_changing_a_file_and_nothing_else() {
        let root = std::env::temp_dir().join(format!("skep-file-events-{}", std::process::id()));
        let path = |name: &str| root.join(name);
        let write = |name: &str| fs::write(path(name), name).unwrap();
        fs::create_dir_all(path("etc")).unwrap();
        symlink("../run/dhcp/conf", path("etc/conf")).unwrap();
        let mut events = FileEvents::open(vec![path("etc/conf")]).unwrap();
        let mut check = |step: &str, expected: bool| {
            assert_eq!(events.take_changes().unwrap(), expected, "{step}");
        };
        check("no change", false);
        fs::create_dir_all(path("run/dhcp")).unwrap();
        check("the target's directory appears", true);
        write("run/dhcp/conf");
        check("the target appears", true);
        write("run/dhcp/conf");
        check("the target is written in place", true);
        write("etc/new");
        write("run/dhcp/lease");
        check("other files change", false);
        fs::rename(path("etc/new"), path("etc/conf")).unwrap();
        check("a file replaces the symlink", true);
        write("run/dhcp/conf");
        check("the former target changes", false);
        write("etc/conf");
        check("the new file is written in place", true);
        fs::remove_file(path("etc/conf")).unwrap();
        symlink("conf", path("etc/conf")).unwrap();
        check("a symlink loop replaces the file", true);
        fs::remove_dir_all(&root).unwrap();
    }
}
