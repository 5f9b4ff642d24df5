//! A single-threaded task runtime.

use std::cell::RefCell;
use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::time::Instant;

use async_executor::Executor;
use async_io::Timer;

use crate::net::Boxed;

thread_local! {
    static CURRENT: RefCell<Option<Runtime>> = const { RefCell::new(None) };
}

/// Runs tasks on the thread that calls [`Runtime::block_on`]. Unlike tokio's runtime it has no
/// threads of its own. Dropping it drops all its tasks.
#[derive(Clone, Default)]
pub struct Runtime {
    executor: Arc<Executor<'static>>,
    sleep_until: Option<SleepUntil>,
}

/// Creates a future that completes at a deadline.
pub type SleepUntil = fn(Instant) -> Boxed<'static, ()>;

impl Runtime {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a runtime whose tasks use the owner's timer instead of async-io's.
    #[must_use]
    pub fn with_timer(sleep_until: SleepUntil) -> Self {
        Self { executor: Arc::default(), sleep_until: Some(sleep_until) }
    }

    /// Runs `future` and any spawned tasks on this thread until `future` completes.
    pub fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        futures_lite::future::block_on(self.run(future))
    }

    /// The same for an owner with its own `block_on`. The future must stay on one thread.
    pub async fn run<T>(&self, future: impl Future<Output = T>) -> T {
        let _entered = Entered(CURRENT.replace(Some(self.clone())));
        self.executor.run(future).await
    }
}

impl fmt::Debug for Runtime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Runtime")
    }
}

/// Restores the thread's previous runtime on drop, even after a panic.
struct Entered(Option<Runtime>);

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
    let current = current.expect("spawn is called on a thread that runs a Runtime");
    current.executor.spawn(future).detach();
}

/// Sleeps on the timer of this thread's runtime.
pub(crate) async fn sleep_until(deadline: Instant) {
    match CURRENT.with_borrow(|current| current.as_ref()?.sleep_until) {
        Some(sleep_until) => sleep_until(deadline).await,
        None => _ = Timer::at(deadline).await,
    }
}
