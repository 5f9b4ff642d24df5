//! Multi-producer, single-consumer channels, built on async-channel.

use std::fmt;

use async_channel::TrySendError as Refused;

/// Creates a bounded channel.
#[must_use]
pub fn channel<T>(capacity: usize) -> (Sender<T>, Receiver<T>) {
    let (sender, receiver) = async_channel::bounded(capacity);
    (Sender(sender), Receiver(receiver))
}

/// Creates an unbounded channel. The producer must limit how much it sends.
#[must_use]
pub fn unbounded_channel<T>() -> (UnboundedSender<T>, UnboundedReceiver<T>) {
    let (sender, receiver) = async_channel::unbounded();
    (UnboundedSender(sender), UnboundedReceiver(receiver))
}

/// The sending side of [`channel`].
#[derive(Debug)]
pub struct Sender<T>(async_channel::Sender<T>);

impl<T> Sender<T> {
    /// Sends a value without waiting.
    ///
    /// # Errors
    /// Returns the value if the channel is full or the receiver was dropped.
    pub fn try_send(&self, value: T) -> Result<(), SendError<T>> {
        self.0.try_send(value).map_err(SendError::from)
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

/// The receiving side of [`channel`].
#[derive(Debug)]
pub struct Receiver<T>(async_channel::Receiver<T>);

impl<T> Receiver<T> {
    /// Receives a value. Returns `None` once the channel is empty and all senders are dropped.
    pub async fn recv(&mut self) -> Option<T> {
        self.0.recv().await.ok()
    }
}

/// The sending side of [`unbounded_channel`].
#[derive(Debug)]
pub struct UnboundedSender<T>(async_channel::Sender<T>);

impl<T> UnboundedSender<T> {
    /// Sends a value.
    ///
    /// # Errors
    /// Returns the value if the receiver was dropped.
    pub fn send(&self, value: T) -> Result<(), SendError<T>> {
        self.0.try_send(value).map_err(SendError::from)
    }
}

impl<T> Clone for UnboundedSender<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

/// The receiving side of [`unbounded_channel`].
#[derive(Debug)]
pub struct UnboundedReceiver<T>(async_channel::Receiver<T>);

impl<T> UnboundedReceiver<T> {
    /// Receives a value. Returns `None` once the channel is empty and all senders are dropped.
    pub async fn recv(&mut self) -> Option<T> {
        self.0.recv().await.ok()
    }
}

/// A value that could not be sent.
pub struct SendError<T>(pub T);

impl<T> From<Refused<T>> for SendError<T> {
    fn from(refused: Refused<T>) -> Self {
        Self(refused.into_inner())
    }
}

impl<T> fmt::Debug for SendError<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SendError")
    }
}

impl<T> fmt::Display for SendError<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the channel is closed or full")
    }
}

impl<T> std::error::Error for SendError<T> {}
