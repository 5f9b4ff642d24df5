//! The host name, and its changes.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use async_io::Async;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};

/// The current host name.
#[must_use]
pub fn read() -> String {
    let name = nix::unistd::gethostname();
    name.map_or_else(|_| "localhost".to_owned(), |name| name.to_string_lossy().into_owned())
}

/// A watcher for changes of the host name.
#[derive(Debug)]
pub struct HostnameEvents {
    events: Async<Events>,
    name: String,
    _file: File,
}

/// The file of the host name is always readable, so only an edge-triggered watch shows its changes.
#[derive(Debug)]
struct Events(Epoll);

impl AsFd for Events {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.0.as_fd()
    }
}

impl HostnameEvents {
    /// Starts watching.
    pub fn open() -> io::Result<Self> {
        let file = File::open("/proc/sys/kernel/hostname")?;
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        epoll.add(&file, EpollEvent::new(EpollFlags::EPOLLIN | EpollFlags::EPOLLET, 0))?;
        Ok(Self { events: Async::new(Events(epoll))?, name: read(), _file: file })
    }

    /// Waits until the host has another name. The kernel also reports the names of containers.
    pub async fn changed(&mut self) -> io::Result<()> {
        loop {
            self.events.readable().await?;
            self.events.get_ref().0.wait(&mut [EpollEvent::empty()], EpollTimeout::ZERO)?;
            if std::mem::replace(&mut self.name, read()) != self.name {
                return Ok(());
            }
        }
    }
}
