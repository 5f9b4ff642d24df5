//! Tests the Engine API: the HTTP server against misbehaving clients, and the whole API with the
//! Docker CLI.
//!
//! The backend is the real manager state machine with a fake worker ([`fake_engine`]), so no root or
//! container runtime is needed. Only [`real`] runs against a real node.

mod docker;
mod front;
mod networks;
mod real;
mod refused;
mod registry_auth;
mod twin;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use skep::api::front::Limits;
use skep::api::{Config, Running, start};

use twin::Twin;

/// An API server on temporary sockets, removed on drop.
pub(crate) struct Server {
    running: Option<Running>,
    folder: PathBuf,
    pub(crate) socket: PathBuf,
}

impl Server {
    pub(crate) fn new() -> Self {
        Self::with(Limits::default(), Twin::new)
    }

    fn with(limits: Limits, twin: impl FnOnce(&Path) -> Twin) -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let n = NEXT.fetch_add(1, Ordering::Relaxed);
        let folder = std::env::temp_dir().join(format!("skep-api-{}-{n}", std::process::id()));
        std::fs::create_dir_all(&folder).unwrap();
        let (socket, internal) = (folder.join("skep.sock"), folder.join("api.sock"));
        let config = Config { socket: socket.clone(), internal, limits };
        let running = Some(start(config, Box::new(twin(&folder))).unwrap());
        Self { running, folder, socket }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.running.take().unwrap().stop();
        std::fs::remove_dir_all(&self.folder).unwrap();
    }
}

/// Limits with short timeouts.
fn short() -> Limits {
    Limits {
        head_time: Duration::from_millis(400),
        body_time: Duration::from_millis(400),
        idle_time: Duration::from_millis(400),
        write_time: Duration::from_millis(400),
        ..Limits::default()
    }
}
