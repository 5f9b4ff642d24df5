//! A watch channel: holds the latest value and notifies receivers when it changes.

use std::fmt;
use std::ops::Deref;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

use event_listener::Event;

/// Creates a watch channel. The initial value is marked as seen.
#[must_use]
pub fn channel<T>(value: T) -> (Sender<T>, Receiver<T>) {
    let shared = Arc::new(Shared {
        value: RwLock::new(value),
        version: AtomicU64::new(0),
        closed: AtomicBool::new(false),
        receivers: AtomicUsize::new(1),
        changed: Event::new(),
    });
    (Sender(Arc::clone(&shared)), Receiver { shared, seen: 0 })
}

struct Shared<T> {
    value: RwLock<T>,
    /// Number of sends so far. Written under the lock of `value`.
    version: AtomicU64,
    closed: AtomicBool,
    receivers: AtomicUsize,
    changed: Event,
}

impl<T> Shared<T> {
    fn read(&self) -> RwLockReadGuard<'_, T> {
        // Poisoning is harmless: the value is replaced by a single assignment.
        self.value.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }
}

/// The sending side of [`channel`].
pub struct Sender<T>(Arc<Shared<T>>);

impl<T> Sender<T> {
    /// Replaces the value and wakes all waiting receivers.
    ///
    /// # Errors
    /// Returns the value if there are no receivers.
    pub fn send(&self, value: T) -> Result<(), SendError<T>> {
        if self.0.receivers.load(Ordering::Acquire) == 0 {
            return Err(SendError(value));
        }
        let before = {
            let mut place = self.0.value.write().unwrap_or_else(PoisonError::into_inner);
            self.0.version.fetch_add(1, Ordering::AcqRel);
            std::mem::replace(&mut *place, value)
        };
        self.0.changed.notify(usize::MAX);
        // Dropped outside the lock, because the destructor may be slow.
        drop(before);
        Ok(())
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        self.0.closed.store(true, Ordering::Release);
        self.0.changed.notify(usize::MAX);
    }
}

impl<T> fmt::Debug for Sender<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("watch::Sender")
    }
}

/// The receiving side of [`channel`]. Can still read the value after the sender is dropped.
pub struct Receiver<T> {
    shared: Arc<Shared<T>>,
    /// The last version marked as seen.
    seen: u64,
}

impl<T> Receiver<T> {
    /// Borrows the current value without marking it as seen.
    #[must_use]
    pub fn borrow(&self) -> Ref<'_, T> {
        Ref(self.shared.read())
    }

    /// Borrows the current value and marks it as seen.
    pub fn borrow_and_update(&mut self) -> Ref<'_, T> {
        let value = self.shared.read();
        self.seen = self.shared.version();
        Ref(value)
    }

    /// Waits for a version that was not seen, and marks it seen.
    ///
    /// # Errors
    /// If the sender was dropped and its last version has been seen.
    pub async fn changed(&mut self) -> Result<(), RecvError> {
        loop {
            let changed = self.shared.changed.listen();
            // Read `closed` first, so that a value sent just before the sender was dropped is not
            // missed.
            let closed = self.shared.closed.load(Ordering::Acquire);
            let version = self.shared.version();
            if version != self.seen {
                self.seen = version;
                return Ok(());
            }
            if closed {
                return Err(RecvError);
            }
            changed.await;
        }
    }

    /// Waits until the value satisfies the predicate. Checks the value before checking for a closed
    /// channel.
    ///
    /// # Errors
    /// If the sender was dropped and its last value does not satisfy the predicate.
    pub async fn wait_for(
        &mut self,
        mut wanted: impl FnMut(&T) -> bool,
    ) -> Result<Ref<'_, T>, RecvError> {
        loop {
            let found = {
                let value = self.shared.read();
                self.seen = self.shared.version();
                wanted(&value)
            };
            if found {
                // Takes a new guard, because the borrow checker rejects returning the one above
                // from a loop.
                return Ok(Ref(self.shared.read()));
            }
            self.changed().await?;
        }
    }
}

/// The clone inherits the seen version.
impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        self.shared.receivers.fetch_add(1, Ordering::AcqRel);
        Self { shared: Arc::clone(&self.shared), seen: self.seen }
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.shared.receivers.fetch_sub(1, Ordering::AcqRel);
    }
}

impl<T> fmt::Debug for Receiver<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("watch::Receiver")
    }
}

/// A read guard on the value. The sender blocks while it is held.
#[derive(Debug)]
pub struct Ref<'a, T>(RwLockReadGuard<'a, T>);

impl<T> Deref for Ref<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

/// A value that was not sent because there are no receivers.
pub struct SendError<T>(pub T);

impl<T> fmt::Debug for SendError<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SendError")
    }
}

impl<T> fmt::Display for SendError<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("no receiver is left")
    }
}

impl<T> std::error::Error for SendError<T> {}

/// The sender was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecvError;

impl fmt::Display for RecvError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the sender is gone")
    }
}

impl std::error::Error for RecvError {}
