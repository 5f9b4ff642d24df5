//! A single-threaded task runtime.

use std::cell::RefCell;
use std::fmt;
use std::future::Future;
use std::sync::Arc;

use async_executor::Executor;

thread_local! {
    static CURRENT: RefCell<Option<Arc<Executor<'static>>>> = const { RefCell::new(None) };
}

/// Runs tasks on the thread that calls [`Runtime::block_on`]. Unlike tokio's runtime it has no
/// threads of its own. Dropping it drops all its tasks.
#[derive(Default)]
pub struct Runtime(Arc<Executor<'static>>);

impl Runtime {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Runs `future` and any spawned tasks on this thread until `future` completes.
    pub fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        let _entered = Entered(CURRENT.replace(Some(Arc::clone(&self.0))));
        futures_lite::future::block_on(self.0.run(future))
    }
}

impl fmt::Debug for Runtime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Runtime")
    }
}

/// Restores the thread's previous runtime on drop, even after a panic.
struct Entered(Option<Arc<Executor<'static>>>);

impl Drop for Entered {
    fn drop(&mut self) {
        CURRENT.set(self.0.take());
    }
}

/// Spawns a future on this thread's runtime.
///
/// # Panics
/// If called outside a runtime, as in tokio.
pub(crate) fn run(future: impl Future<Output = ()> + Send + 'static) {
    let current = CURRENT.with_borrow(Option::clone);
    current.expect("spawn is called on a thread that runs a Runtime").spawn(future).detach();
}
