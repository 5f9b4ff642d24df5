//! The Docker Engine API on a Unix socket. `front` accepts connections, `server` runs requests,
//! `router` maps them to routes, `handlers` call the daemon, and `convert` translates between model
//! types and JSON.
//!
//! This crate makes no cluster decisions; the manager does, behind [`Engine`]. Only
//! `server` depends on tiny_http, so it can be replaced in one file.
//!
//! **Threads.** One for the front end, tiny_http's own, and at most [`server::WORKERS_MAX`] handler
//! threads.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate performs I/O and may use clocks, threads and randomness"
)]

#[macro_use]
extern crate skep_base;

mod access;
mod cluster_view;
pub mod convert;
mod detach_keys;
mod errors;
mod execs;
mod failed_lookups;
pub mod front;
mod handlers;
mod lookup;
mod masking;
pub mod metrics;
mod pull_progress;
mod query;
mod random_name;
mod request;
mod respond;
mod router;
pub mod server;
mod socket;
pub mod version;

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;

use access::Access;
use cluster_view::ClusterView;
use execs::ExecRegistry;
use failed_lookups::FailedLookups;
use front::{Clients, Limits, SocketKind};
use pull_progress::PullProgress;
use skep_base::api_access::{ApiAccess, ApiView};
use skep_base::sync::Mutex;
use skep_daemon::engine::Engine;
use skep_daemon::options::PEER_SOCKET;

/// The group whose members may use the public socket, where it exists.
pub(crate) const SOCKET_GROUP: &str = "skep";

/// Socket paths and client limits.
#[derive(Clone, Debug)]
pub struct Config {
    /// The public socket.
    pub socket: PathBuf,
    /// The socket between the front end and the upstream server, in a root-only directory. The
    /// sockets for tasks, other nodes and read-only clients are created beside it.
    pub internal: PathBuf,
    pub limits: Limits,
}

/// What handlers share.
pub(crate) struct Api {
    pub(crate) engine: Box<dyn Engine>,
    pub(crate) clients: Clients,
    cluster_view: ClusterView,
    last_survey: handlers::present_image::LastSurvey,
    pub(crate) execs: ExecRegistry,
    pub(crate) failed_lookups: FailedLookups,
    pub(crate) pull_progress: PullProgress,
    pub(crate) stopping: AtomicBool,
    server: Mutex<Weak<server::Server>>,
}

/// Why the API could not be started.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Binding the public socket failed.
    #[error("listening for API clients at {path}")]
    Listen { path: PathBuf, source: io::Error },
    /// Setting up the internal socket failed.
    #[error("setting up the API server at {path}")]
    Internal { path: PathBuf, source: io::Error },
    /// Spawning a thread failed.
    #[error("starting an API thread")]
    Thread(#[source] io::Error),
}

/// Handle to the running API. Dropping it does not stop the API; call [`ApiHandle::stop`].
#[derive(Debug)]
pub struct ApiHandle {
    stop: async_channel::Sender<()>,
    api: Arc<Api>,
    front: JoinHandle<()>,
    socket: PathBuf,
}

/// Serves the API.
///
/// # Errors
/// If a socket cannot be bound or a thread cannot be spawned.
pub fn start(config: Config, engine: Box<dyn Engine>) -> Result<ApiHandle, StartError> {
    let api = Arc::new(Api {
        execs: ExecRegistry::new(Arc::clone(engine.events())),
        engine,
        clients: Clients::default(),
        cluster_view: ClusterView::default(),
        last_survey: Default::default(),
        failed_lookups: FailedLookups::default(),
        pull_progress: PullProgress::default(),
        stopping: AtomicBool::new(false),
        server: Mutex::default(),
    });
    let (ready, is_ready) = sync_channel(1);
    let (thread_api, path) = (Arc::clone(&api), config.internal.clone());
    spawn_thread("api-server", move || server::run(&path, &thread_api, &ready))?;
    let internal = |source| StartError::Internal { path: config.internal.clone(), source };
    is_ready.recv().map_err(|error| internal(io::Error::other(error)))?.map_err(internal)?;

    let listener = socket::listen_for_clients(&config.socket, SOCKET_GROUP)
        .map_err(|source| StartError::Listen { path: config.socket.clone(), source })?;
    let mut listeners = vec![(listener, SocketKind { access: Access::Full, view: ApiView::Node })];
    let mut sockets = vec![(PEER_SOCKET, Access::Peer, ApiView::Node)];
    for view in [ApiView::Node, ApiView::Cluster] {
        sockets.push((ApiAccess::Full.daemon_socket(view), Access::Full, view));
        sockets.push((ApiAccess::ReadOnly.daemon_socket(view), Access::ReadOnly, view));
    }
    for (name, access, view) in sockets {
        let path = config.internal.with_file_name(name);
        let bound = socket::remove(&path).and_then(|()| socket::bind(&path, 0o600));
        let listener = bound.map_err(|source| StartError::Listen { path, source })?;
        listeners.push((listener, SocketKind { access, view }));
    }
    let (stop, stopped) = async_channel::bounded(1);
    let (thread_api, limits, path) = (Arc::clone(&api), config.limits, config.internal);
    let front = spawn_thread("api-front", move || {
        let result = front::run(listeners, path, limits, thread_api, &stopped);
        log_err!(error, result, "the API listener exited");
    })?;
    Ok(ApiHandle { stop, api, front, socket: config.socket })
}

fn spawn_thread(
    name: &str,
    work: impl FnOnce() + Send + 'static,
) -> Result<JoinHandle<()>, StartError> {
    std::thread::Builder::new().name(name.to_owned()).spawn(work).map_err(StartError::Thread)
}

impl ApiHandle {
    /// Stops accepting requests, ends streams and joins the front end. A handler that is still
    /// busy, such as a pull from a dead registry, continues on its own thread and does not delay
    /// shutdown.
    pub fn stop(self) {
        self.api.stopping.store(true, Ordering::Release);
        self.api.engine.events().wake();
        self.stop.close();
        log_err!(warn, std::fs::remove_file(&self.socket), "removing {}", self.socket.display());
        let server = self.api.server.lock().upgrade();
        if let Some(server) = server {
            server.stop();
        }
        if self.front.join().is_err() {
            log::error!("the API listener panicked");
        }
    }
}

impl Api {
    fn set_server(&self, server: &Arc<server::Server>) {
        *self.server.lock() = Arc::downgrade(server);
    }
}

impl_debug!(Api { .. });
