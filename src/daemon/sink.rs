//! Lets a component send its own event type to the event loop's queue.
//!
//! All components share one queue, so that their events stay in order. With a [`Sink`] a component
//! need not know the queue's item type, which names the events of every other component.

use std::pin::Pin;
use std::sync::Arc;

use async_channel::Sender;

/// A sender of `T`. Each method returns false if the event loop has exited.
pub(crate) struct Sink<T>(Arc<dyn Queue<T>>);

trait Queue<T>: Send + Sync {
    fn try_send(&self, event: T) -> bool;
    fn send_blocking(&self, event: T) -> bool;
    fn send(&self, event: T) -> Pin<Box<dyn Future<Output = bool> + '_>>;
}

impl<T, E: From<T> + Send> Queue<T> for Sender<E> {
    fn try_send(&self, event: T) -> bool {
        Sender::try_send(self, event.into()).is_ok()
    }

    fn send_blocking(&self, event: T) -> bool {
        Sender::send_blocking(self, event.into()).is_ok()
    }

    fn send(&self, event: T) -> Pin<Box<dyn Future<Output = bool> + '_>> {
        let sent = Sender::send(self, event.into());
        Box::pin(async { sent.await.is_ok() })
    }
}

impl<T> Sink<T> {
    pub(crate) fn new<E: From<T> + Send + 'static>(queue: &Sender<E>) -> Self {
        Self(Arc::new(queue.clone()))
    }

    /// Also returns false if the queue is full.
    pub(crate) fn try_send(&self, event: T) -> bool {
        self.0.try_send(event)
    }

    /// Blocks the thread while the queue is full.
    pub(crate) fn send_blocking(&self, event: T) -> bool {
        self.0.send_blocking(event)
    }

    /// Waits while the queue is full.
    pub(crate) async fn send(&self, event: T) -> bool {
        self.0.send(event).await
    }
}

impl<T> Clone for Sink<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T> std::fmt::Debug for Sink<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Sink")
    }
}
