//! Lets a thread wait for its own sockets and timers.
//!
//! async-io polls on a thread of its own, which wakes for every packet, and for every timer that is
//! set or expires, and then wakes the thread that does the work. For heartbeats that more than
//! doubles the wake-ups of an idle node. A thread that runs [`block_on`] sleeps in its own epoll
//! instance instead, and waits there for reads of a [`Socket`] and for [`sleep_until`].
//!
//! Everything else still waits in async-io: connecting, accepting, blocked writes, and both of
//! these on any other thread.
//!
//! The remaining CPU time of an idle leader has no hot spot: 45% is in the kernel, mostly sending
//! heartbeats.
//!
//! **Invariant:** a future inside [`block_on`] does not block on a [`Socket`] or [`sleep_until`]
//! with another `block_on`, because nothing would poll them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::{pending, poll_fn};
use std::io::{self, IoSlice, Read};
use std::os::fd::AsFd;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};
use std::time::{Duration, Instant};

use async_io::{Async, Timer};
use nix::errno::Errno;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use nix::sys::eventfd::{EfdFlags, EventFd};
use skep_base::sync::Mutex;
use smol::io::{AsyncRead, AsyncWrite};

/// Maximum events per system call. The next call returns the rest.
const EVENTS_MAX: usize = 64;

/// How often a thread whose future keeps yielding polls its sockets and timers.
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The key of [`Reactor::interrupt`]. Sockets and timers have higher ones.
const INTERRUPT_KEY: u64 = 0;

/// Edge-triggered, so that a socket is registered once and the eventfd is never read.
const READABLE: EpollFlags = EpollFlags::EPOLLIN.union(EpollFlags::EPOLLET);

thread_local! {
    static CURRENT: RefCell<Option<Arc<Reactor>>> = const { RefCell::new(None) };
}

/// Runs `future` on this thread. The thread polls its sockets and timers only when `future` returns
/// `Pending`, so an executor inside it should yield after each task.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    let reactor = match Reactor::new() {
        Ok(reactor) => Arc::new(reactor),
        Err(err) => {
            log::warn!("cannot create an epoll instance, so this thread wakes more often: {err}");
            return smol::future::block_on(future);
        }
    };
    let _entered = Entered(CURRENT.replace(Some(Arc::clone(&reactor))));
    let waker = Waker::from(Arc::clone(&reactor));
    let mut polled_at = Instant::now();
    loop {
        reactor.is_woken.store(false, Ordering::SeqCst);
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return output;
        }
        while !reactor.is_woken.load(Ordering::SeqCst) || polled_at.elapsed() >= BUSY_POLL_INTERVAL
        {
            reactor.poll();
            polled_at = Instant::now();
        }
    }
}

/// Completes at the deadline, or up to a millisecond later. Inside [`block_on`], setting and
/// cancelling it takes no system call.
pub async fn sleep_until(deadline: Instant) {
    let mut registration: Option<TimerRegistration> = None;
    let mut fallback = Timer::at(deadline);
    poll_fn(|cx| {
        if Instant::now() >= deadline {
            return Poll::Ready(());
        }
        let Some(reactor) = current() else { return Pin::new(&mut fallback).poll(cx).map(drop) };
        registration.take_if(|it| !Arc::ptr_eq(&it.reactor, &reactor));
        let TimerRegistration { reactor, key } = registration.get_or_insert_with(|| {
            TimerRegistration { key: (deadline, reactor.new_key()), reactor }
        });
        reactor.timers.lock().insert(*key, cx.waker().clone());
        Poll::Pending
    })
    .await;
}

/// Completes after `span`, or never if the deadline overflows.
pub async fn sleep(span: Duration) {
    match Instant::now().checked_add(span) {
        Some(deadline) => sleep_until(deadline).await,
        None => pending().await,
    }
}

fn current() -> Option<Arc<Reactor>> {
    CURRENT.with_borrow(Option::clone)
}

/// Restores the thread's previous reactor on drop.
struct Entered(Option<Arc<Reactor>>);

impl Drop for Entered {
    fn drop(&mut self) {
        CURRENT.set(self.0.take());
    }
}

/// The state of one call of [`block_on`], and the waker of its future.
#[derive(Debug)]
struct Reactor {
    epoll: Epoll,
    /// Ends the wait in `epoll` from another thread.
    interrupt: EventFd,
    is_woken: AtomicBool,
    is_waiting: AtomicBool,
    last_key: AtomicU64,
    readers: Mutex<BTreeMap<u64, Waker>>,
    timers: Mutex<BTreeMap<(Instant, u64), Waker>>,
}

impl Reactor {
    fn new() -> nix::Result<Self> {
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        let interrupt = EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?;
        epoll.add(&interrupt, EpollEvent::new(READABLE, INTERRUPT_KEY))?;
        Ok(Self {
            epoll,
            interrupt,
            is_woken: AtomicBool::new(false),
            is_waiting: AtomicBool::new(false),
            last_key: AtomicU64::new(INTERRUPT_KEY),
            readers: Mutex::default(),
            timers: Mutex::default(),
        })
    }

    fn new_key(&self) -> u64 {
        self.last_key.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Waits for a socket, a timer or a wake-up, and wakes the tasks that are ready.
    fn poll(&self) {
        // `wake_by_ref` uses the two flags in the opposite order, so no wake-up is lost.
        self.is_waiting.store(true, Ordering::SeqCst);
        let is_woken = self.is_woken.load(Ordering::SeqCst);
        let timeout = if is_woken { EpollTimeout::ZERO } else { self.until_next_timer() };
        let mut events = [EpollEvent::empty(); EVENTS_MAX];
        let result = self.epoll.wait(&mut events, timeout);
        self.is_waiting.store(false, Ordering::SeqCst);
        debug_assert!(matches!(result, Ok(_) | Err(Errno::EINTR)), "{result:?}");
        for event in events.iter().take(result.unwrap_or(0)) {
            let reader = self.readers.lock().remove(&event.data());
            reader.into_iter().for_each(Waker::wake);
        }
        let now = Instant::now();
        while let Some(waker) = self.take_expired_timer(now) {
            waker.wake();
        }
    }

    /// Rounded up to milliseconds.
    fn until_next_timer(&self) -> EpollTimeout {
        self.timers.lock().keys().next().map_or(EpollTimeout::NONE, |(deadline, _)| {
            let nanos = deadline.saturating_duration_since(Instant::now()).as_nanos();
            EpollTimeout::try_from(nanos.div_ceil(1_000_000)).unwrap_or(EpollTimeout::MAX)
        })
    }

    fn take_expired_timer(&self, now: Instant) -> Option<Waker> {
        let mut timers = self.timers.lock();
        let key = *timers.keys().next().filter(|(deadline, _)| *deadline <= now)?;
        timers.remove(&key)
    }
}

impl Wake for Reactor {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_woken.swap(true, Ordering::SeqCst) && self.is_waiting.load(Ordering::SeqCst) {
            log_err!(error, self.interrupt.write(1), "cannot wake a thread");
        }
    }
}

/// Cancels a timer on drop.
struct TimerRegistration {
    reactor: Arc<Reactor>,
    key: (Instant, u64),
}

impl Drop for TimerRegistration {
    fn drop(&mut self) {
        let _waker = self.reactor.timers.lock().remove(&self.key);
    }
}

/// A socket whose reads wait in the reactor of the calling thread. One task reads at a time.
#[derive(Debug)]
pub struct Socket<T: AsFd> {
    inner: Async<T>,
    /// The reactor that the last read waited in, and the socket's key there.
    registration: Mutex<Option<(Arc<Reactor>, u64)>>,
}

impl<T: AsFd> Socket<T> {
    pub fn new(inner: Async<T>) -> Self {
        Self { inner, registration: Mutex::default() }
    }

    pub fn get_ref(&self) -> &T {
        self.inner.get_ref()
    }

    /// Calls `read` until it does not fail with `WouldBlock`. Cancel-safe.
    pub async fn read_with<R>(&self, mut read: impl FnMut(&T) -> io::Result<R>) -> io::Result<R> {
        poll_fn(|cx| self.poll_read_with(cx, &mut read)).await
    }

    fn poll_read_with<R>(
        &self,
        cx: &mut Context<'_>,
        mut read: impl FnMut(&T) -> io::Result<R>,
    ) -> Poll<io::Result<R>> {
        loop {
            match read(self.get_ref()) {
                Err(err) if err.kind() == io::ErrorKind::WouldBlock => {}
                result => return Poll::Ready(result),
            }
            ready!(self.poll_readable(cx))?;
        }
    }

    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let reactor = current();
        let mut registration = self.registration.lock();
        let is_current = |registered: &Arc<Reactor>| {
            reactor.as_ref().is_some_and(|r| Arc::ptr_eq(r, registered))
        };
        self.deregister(registration.take_if(|(it, _)| !is_current(it)));
        let Some(reactor) = reactor else { return self.inner.poll_readable(cx) };
        let (reactor, key) = match &mut *registration {
            Some(registered) => registered,
            None => {
                let key = reactor.new_key();
                let added = reactor.epoll.add(&self.inner, EpollEvent::new(READABLE, key));
                added.map_err(io::Error::from)?;
                registration.insert((reactor, key))
            }
        };
        reactor.readers.lock().insert(*key, cx.waker().clone());
        Poll::Pending
    }

    fn deregister(&self, registration: Option<(Arc<Reactor>, u64)>) {
        let Some((reactor, key)) = registration else { return };
        log_err!(debug, reactor.epoll.delete(&self.inner), "cannot deregister a socket");
        let _waker = reactor.readers.lock().remove(&key);
    }
}

impl<T: AsFd> Drop for Socket<T> {
    fn drop(&mut self) {
        self.deregister(self.registration.lock().take());
    }
}

impl<T: AsFd> AsyncRead for Socket<T>
where
    for<'a> &'a T: Read,
{
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_read_with(cx, |mut socket| socket.read(buffer))
    }
}

impl<T: AsFd> AsyncWrite for Socket<T>
where
    for<'a> &'a Async<T>: AsyncWrite,
{
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut &self.inner).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut &self.inner).poll_write_vectored(cx, slices)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut &self.inner).poll_flush(cx)
    }

    fn poll_close(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut &self.inner).poll_close(cx)
    }
}

#[cfg(test)]
mod tests;
