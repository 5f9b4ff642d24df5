//! Tests the Engine API: the HTTP server against misbehaving clients, and the whole API with the
//! Docker CLI.
//!
//! The backend is the real manager state machine with a fake worker ([`fake_engine`]), so no root or
//! container runtime is needed. Only [`real_node`] runs against a real node.

mod access;
mod docker;
mod errors;
mod events;
mod fake_engine;
mod http_server;
mod networks;
mod real_node;
mod registry_auth;
mod unsupported;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use fake_engine::FakeEngine;
use skep_api::front::Limits;
use skep_api::{ApiHandle, Config, start};

/// An API server on temporary sockets, removed on drop.
pub(crate) struct Server {
    running: Option<ApiHandle>,
    dir: PathBuf,
    pub(crate) socket: PathBuf,
}

impl Server {
    pub(crate) fn new() -> Self {
        Self::with_engine(Limits::default(), FakeEngine::new)
    }

    fn with_engine(limits: Limits, new_engine: impl FnOnce(&Path) -> FakeEngine) -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let n = NEXT.fetch_add(1, Ordering::Relaxed);
        let dir = std::env::temp_dir().join(format!("skep-api-{}-{n}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let (socket, internal) = (dir.join("skep.sock"), dir.join("api.sock"));
        let config = Config { socket: socket.clone(), internal, limits };
        let running = Some(start(config, Box::new(new_engine(&dir))).unwrap());
        Self { running, dir, socket }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.running.take().unwrap().stop();
        std::fs::remove_dir_all(&self.dir).unwrap();
    }
}

/// Limits with short timeouts.
fn short_timeouts() -> Limits {
    Limits {
        head_timeout: Duration::from_millis(400),
        body_timeout: Duration::from_millis(400),
        idle_timeout: Duration::from_millis(400),
        write_timeout: Duration::from_millis(400),
        ..Limits::default()
    }
}
