//! Wakes the coordinator of volume moves, which is part of the API, from the event loop.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

/// Connects the event loop to the coordinator.
#[derive(Default)]
pub struct MoveSignal {
    was_raised: AtomicBool,
    listener: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

impl MoveSignal {
    /// Reports that this node leads, that a move is unfinished, and that the store has changed.
    pub(crate) fn raise(&self) {
        self.was_raised.swap(true, Ordering::SeqCst);
        if let Some(listener) = self.listener.get() {
            listener();
        }
    }

    /// Sets the only listener, which must not block. Calls it if the signal was raised before.
    pub(crate) fn listen(&self, listener: Box<dyn Fn() + Send + Sync>) {
        let listener = self.listener.get_or_init(|| listener);
        // Both sides swap, so the later one sees what the earlier one wrote.
        if self.was_raised.swap(false, Ordering::SeqCst) {
            listener();
        }
    }
}

impl std::fmt::Debug for MoveSignal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MoveSignal").finish_non_exhaustive()
    }
}
