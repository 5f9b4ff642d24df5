//! Async channels and locks.

pub mod mpsc;
pub mod watch;

pub use async_lock::{Mutex, RwLock};
