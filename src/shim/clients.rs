//! The shim's socket and the daemons connected to it.
//!
//! Nothing blocks: a client that does not read its messages is disconnected.

use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;

use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, Backlog, MsgFlags, SockFlag, SockType, UnixAddr, accept4, bind, listen, recv,
    send, socket,
};
use skep_base::shim_wire::{PACKET_BYTES_MAX, Reply, Request, State};

/// Maximum concurrent connections; further ones are closed. A daemon needs two.
const CLIENTS_MAX: usize = 6;

/// Requests read from one client per loop iteration.
const REQUESTS_MAX: usize = 8;

#[derive(Debug)]
struct Client {
    fd: OwnedFd,
    /// The client has sent `Hello` and receives every state change.
    subscribed: bool,
}

/// The listening socket and its connections.
#[derive(Debug)]
pub(super) struct Clients {
    listener: OwnedFd,
    clients: Vec<(u32, Client)>,
    next_id: u32,
    /// Whether any client has ever connected.
    pub(super) ever_connected: bool,
}

impl Clients {
    /// Listens at `dir/shim.sock`. The path appears only once it accepts connections.
    pub(super) fn listen(dir: &Path) -> nix::Result<Self> {
        let dir = nix::fcntl::open(
            dir,
            nix::fcntl::OFlag::O_PATH | nix::fcntl::OFlag::O_CLOEXEC,
            nix::sys::stat::Mode::empty(),
        )?;
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let listener = socket(AddressFamily::Unix, SockType::SeqPacket, flags, None)?;
        let (temporary, path) =
            (super::short_path(&dir, "shim.sock.new"), super::short_path(&dir, "shim.sock"));
        super::unlink_if_exists(temporary.as_str())?;
        bind(listener.as_raw_fd(), &UnixAddr::new(temporary.as_str())?)?;
        listen(&listener, Backlog::new(16)?)?;
        nix::fcntl::renameat(
            nix::fcntl::AT_FDCWD,
            temporary.as_str(),
            nix::fcntl::AT_FDCWD,
            path.as_str(),
        )?;
        Ok(Self {
            listener,
            clients: Vec::with_capacity(CLIENTS_MAX),
            next_id: 0,
            ever_connected: false,
        })
    }

    /// What to poll for reading: the listener first.
    pub(super) fn fds(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        let clients = self.clients.iter().map(|(_, client)| client.fd.as_fd());
        std::iter::once(self.listener.as_fd()).chain(clients)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.clients.is_empty()
    }

    /// Accepts pending connections.
    pub(super) fn accept(&mut self) {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        while let Ok(fd) = accept4(&self.listener, flags) {
            self.ever_connected = true;
            if self.clients.len() < CLIENTS_MAX {
                self.clients.push((self.next_id, Client { fd, subscribed: false }));
                self.next_id = self.next_id.wrapping_add(1);
            }
        }
    }

    /// Collects pending requests with their client ids. Drops clients that closed or sent a
    /// malformed message.
    pub(super) fn read_requests(&mut self, out: &mut Vec<(u32, Request)>) {
        self.clients.retain_mut(|(id, client)| {
            for _ in 0..REQUESTS_MAX {
                let mut buf = [0; PACKET_BYTES_MAX];
                match recv(client.fd.as_raw_fd(), &mut buf, MsgFlags::empty()) {
                    Ok(0) => return false,
                    Ok(n) => match Request::decode(&buf[..n]) {
                        Ok(request) => {
                            client.subscribed |= matches!(request, Request::Hello { .. });
                            out.push((*id, request));
                        }
                        Err(_) => return false,
                    },
                    Err(Errno::EAGAIN) => return true,
                    Err(Errno::EINTR) => {}
                    Err(_) => return false,
                }
            }
            true
        });
    }

    /// Sends a response to one client.
    pub(super) fn reply(&mut self, client_id: u32, reply: &Reply) {
        let packet = reply.encode();
        self.clients.retain(|(id, client)| *id != client_id || deliver(client, packet.as_bytes()));
    }

    /// Sends the state to all subscribers.
    pub(super) fn publish(&mut self, state: &State) {
        let packet = Reply::State(*state).encode();
        self.clients.retain(|(_, client)| !client.subscribed || deliver(client, packet.as_bytes()));
    }
}

/// Returns false if the client must be disconnected.
fn deliver(client: &Client, packet: &[u8]) -> bool {
    send(client.fd.as_raw_fd(), packet, MsgFlags::MSG_NOSIGNAL | MsgFlags::MSG_DONTWAIT).is_ok()
}
