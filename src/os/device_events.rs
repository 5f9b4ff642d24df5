//! Watches `/dev` with inotify for added and removed devices (a USB stick, a camera).
//!
//! Event contents are ignored; the caller rescans the devices. Subdirectories are watched too: a
//! device without a driver appears only under its USB bus, and symlinks such as those in
//! `/dev/serial/by-id` appear after their target.

use std::fs::{self, DirEntry, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use async_io::Async;
use nix::errno::Errno;
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};

const DEV_DIR: &str = "/dev";

/// Maximum watched directories; the deepest are dropped first. A typical board has about thirty.
const WATCHES_MAX: usize = 256;

/// Paths that are not host devices: login terminals, this process's descriptors, aliases by device
/// number, and IPC file systems.
const IGNORED_PATHS: [&str; 9] = [
    "/dev/pts",
    "/dev/stdin",
    "/dev/stdout",
    "/dev/stderr",
    "/dev/char",
    "/dev/block",
    "/dev/shm",
    "/dev/mqueue",
    "/dev/hugepages",
];

/// Whether this is a host device or a directory that may contain some. World-writable directories
/// are excluded.
#[must_use]
pub fn is_host_device(entry: &DirEntry) -> bool {
    let path = entry.path();
    let is_world_writable = |it: Metadata| it.is_dir() && it.mode() & 0o002 != 0;
    !IGNORED_PATHS.iter().any(|it| path == Path::new(it))
        && !entry.metadata().is_ok_and(is_world_writable)
}

/// A watcher for device changes.
#[derive(Debug)]
pub struct DeviceEvents {
    inotify: Async<Inotify>,
    directory: PathBuf,
}

impl DeviceEvents {
    /// Starts watching.
    pub fn open() -> io::Result<Self> {
        Self::open_at(Path::new(DEV_DIR))
    }

    fn open_at(directory: &Path) -> io::Result<Self> {
        let inotify = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK)?;
        let events = Self { inotify: Async::new(inotify)?, directory: directory.to_owned() };
        events.watch()?;
        Ok(events)
    }

    /// Waits until a device is added or removed.
    pub async fn changed(&self) -> io::Result<()> {
        self.inotify.readable().await?;
        loop {
            match self.inotify.get_ref().read_events() {
                Ok(_) | Err(Errno::EINTR) => {}
                Err(Errno::EAGAIN) => return self.watch(),
                Err(errno) => return Err(errno.into()),
            }
        }
    }

    /// Adds watches for the current directories, since a watch is dropped with its directory.
    /// Existing watches are unaffected.
    fn watch(&self) -> io::Result<()> {
        let changes =
            AddWatchFlags::IN_CREATE | AddWatchFlags::IN_DELETE | AddWatchFlags::IN_MOVED_TO;
        let mut directories = vec![self.directory.clone()];
        let mut index = 0;
        while let Some(directory) = directories.get(index) {
            // Watch before listing, so that no change in between is missed.
            match self.inotify.get_ref().add_watch(directory, changes) {
                Ok(_) => {}
                Err(errno) if index == 0 => return Err(errno.into()),
                // The directory is gone, or the kernel's watch limit is reached.
                Err(errno) => log::debug!("{} is not watched: {errno}", directory.display()),
            }
            let entries = fs::read_dir(directory).into_iter().flatten().flatten();
            let is_directory = |entry: &DirEntry| entry.file_type().is_ok_and(|kind| kind.is_dir());
            let subdirectories =
                entries.filter(|it| is_directory(it) && is_host_device(it)).map(|it| it.path());
            let subdirectories: Vec<PathBuf> =
                subdirectories.take(WATCHES_MAX - directories.len()).collect();
            directories.extend(subdirectories);
            index += 1;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;

    use super::*;

    #[test]
    fn new_and_recreated_directories_are_watched() {
        let root = std::env::temp_dir().join(format!("skep-devices-{}", std::process::id()));
        let bus = root.join("bus/usb/001");
        fs::create_dir_all(&bus).unwrap();
        let events = DeviceEvents::open_at(&root).unwrap();
        for device in ["002", "003"] {
            fs::write(bus.join(device), "").unwrap();
            let received = events.inotify.get_ref().read_events().unwrap();
            let name = Some(OsStr::new(device));
            assert!(received.iter().any(|it| it.name.as_deref() == name), "{device}: {received:?}");
            fs::remove_dir_all(root.join("bus")).unwrap();
            fs::create_dir_all(&bus).unwrap();
            smol::future::block_on(events.changed()).unwrap();
        }
        fs::remove_dir_all(&root).unwrap();
    }
}
