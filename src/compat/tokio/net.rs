//! UDP sockets and name resolution. A [`UdpSocket`] wraps a [`Datagram`] transport: a kernel
//! socket, or one injected by [`with_datagram`].

use std::cell::RefCell;
use std::fmt;
use std::future::{Future, poll_fn};
use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::pin::{Pin, pin};
use std::sync::Arc;

use async_io::Async;

/// A boxed future, for methods of trait objects.
pub type Boxed<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A transport that delivers each message whole or not at all.
pub trait Datagram: Send + Sync {
    fn send_to<'a>(&'a self, message: &'a [u8], to: SocketAddr) -> Boxed<'a, io::Result<usize>>;

    /// Receives a message. Must be cancel-safe. A non-transient error terminates the caller's
    /// receive loop.
    fn recv_from<'a>(&'a self, buffer: &'a mut [u8]) -> Boxed<'a, io::Result<(usize, SocketAddr)>>;

    /// The local address.
    fn local_addr(&self) -> io::Result<SocketAddr>;
}

impl Datagram for Async<std::net::UdpSocket> {
    fn send_to<'a>(&'a self, message: &'a [u8], to: SocketAddr) -> Boxed<'a, io::Result<usize>> {
        Box::pin(Self::send_to(self, message, to))
    }

    fn recv_from<'a>(&'a self, buffer: &'a mut [u8]) -> Boxed<'a, io::Result<(usize, SocketAddr)>> {
        Box::pin(Self::recv_from(self, buffer))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.get_ref().local_addr()
    }
}

thread_local! {
    static NEXT: RefCell<Option<Arc<dyn Datagram>>> = const { RefCell::new(None) };
}

/// Runs `future` so that its first bind returns `datagram`, regardless of the requested address.
pub async fn with_datagram<T>(datagram: Arc<dyn Datagram>, future: impl Future<Output = T>) -> T {
    let mut next = Some(datagram);
    let mut future = pin!(future);
    poll_fn(|cx| {
        // Set only while this future is polled, so that other tasks on this thread bind real
        // sockets.
        let outer = NEXT.replace(next.take());
        let polled = future.as_mut().poll(cx);
        next = NEXT.replace(outer);
        polled
    })
    .await
}

/// A UDP socket.
pub struct UdpSocket(Arc<dyn Datagram>);

impl UdpSocket {
    /// Binds a kernel socket, unless [`with_datagram`] has injected a transport.
    pub async fn bind(address: SocketAddr) -> io::Result<Self> {
        if let Some(datagram) = NEXT.take() {
            return Ok(Self(datagram));
        }
        Ok(Self(Arc::new(Async::<std::net::UdpSocket>::bind(address)?)))
    }

    /// The local address.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    /// Receives a datagram.
    pub async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        self.0.recv_from(buffer).await
    }

    /// Sends a datagram.
    pub async fn send_to(&self, message: &[u8], to: SocketAddr) -> io::Result<usize> {
        self.0.send_to(message, to).await
    }
}

impl fmt::Debug for UdpSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("UdpSocket")
    }
}

/// Resolves `host:port` on the blocking thread pool.
pub async fn lookup_host(host: &str) -> io::Result<impl Iterator<Item = SocketAddr> + use<>> {
    let host = host.to_owned();
    blocking::unblock(move || host.to_socket_addrs()).await
}
