//! The daemon: startup, event loops and shutdown.
//!
//! [`run`] parses the options, locks the data root, opens the host components, starts the API and
//! runs the event loop on the main thread. `ARCHITECTURE.md` lists the threads. Stopping the daemon
//! leaves containers and the proxy running; only `leave` removes them.

mod discovery;
mod event_loop;
pub mod executor;
pub mod exports;
pub mod handle;
mod lifecycle;
pub mod node_info;
pub mod options;
mod proxy_client;
mod requests;
mod rpc;
mod security;
pub mod sessions;
mod storage;

use std::path::Path;
use std::process::ExitCode;
use std::sync::{Arc, RwLock};

use async_channel::Receiver;
use nix::sys::stat::{Mode, umask};

use self::event_loop::{Ended, EventLoop};
use self::handle::{Event, Handle, RequestError, Shared, SwarmState};
use self::lifecycle::enter::SwarmEntry;
use self::lifecycle::node::Host;
use self::options::Options;
use self::security::locked::After;
use self::storage::identity::Identity;
use crate::base::error_chain;
use crate::host;
use crate::host::secrets::vault::{Locked, Vault, VaultStatus};

/// Capacity of the event queue. When it is full, internal threads block and API requests fail as
/// busy.
const EVENTS_MAX: usize = 4_096;

/// A fatal error. It is printed with its causes once, when the daemon exits.
#[derive(Debug, thiserror::Error)]
#[error("{operation}")]
pub struct Fatal {
    operation: String,
    #[source]
    source: Option<Box<dyn std::error::Error + Send + Sync>>,
}

impl Fatal {
    /// Wraps an error with a description of the failed operation.
    pub fn new(
        operation: impl Into<String>,
        source: impl std::error::Error + Send + Sync + 'static,
    ) -> Self {
        Self { operation: operation.into(), source: Some(Box::new(source)) }
    }

    fn message(operation: impl Into<String>) -> Self {
        Self { operation: operation.into(), source: None }
    }
}

/// Starts the API on a socket, backed by a second, root-only socket, and returns a function that
/// stops it. Supplied by `main` because the daemon does not depend on the API.
pub type StartApi = fn(Handle, &Path, &Path) -> Result<StopApi, Fatal>;

/// Stops the API.
pub type StopApi = Box<dyn FnOnce()>;

/// Runs the daemon in the foreground until it is stopped.
#[must_use]
pub fn run(args: &[String], start_api: StartApi) -> ExitCode {
    let options = match Options::parse(args) {
        Ok(options) => options,
        Err((text, code)) => {
            let mut text = text;
            text.push('\n');
            host::os::log::print_plain(&text, code != 0);
            return ExitCode::from(code);
        }
    };
    if let Some(file) = &options.clock_offset {
        host::os::clock::set_offset_file(file.clone());
    }
    // Use Docker's umask. With one inherited from a hardened shell, only root could read a
    // container's files.
    umask(Mode::from_bits_truncate(0o022));
    host::os::log::init();
    match serve(&options, start_api) {
        Ok(()) => ExitCode::SUCCESS,
        Err(fatal) => {
            log::error!("{}", error_chain::format(&fatal));
            ExitCode::FAILURE
        }
    }
}

fn serve(options: &Options, start_api: StartApi) -> Result<(), Fatal> {
    if let Err(err) = host::os::process::raise_nofile_limit() {
        log::warn!("cannot raise the limit of open files: {err}");
    }
    lifecycle::signals::block().map_err(|err| Fatal::new("cannot block signals", err))?;
    let host = Arc::new(Host::open(options)?);
    let (sender, events) = async_channel::bounded(EVENTS_MAX);
    lifecycle::signals::watch(sender.clone())
        .map_err(|err| Fatal::new("cannot wait for signals", err))?;
    let shared = Arc::new(Shared {
        event_loop: sender.clone(),
        swarm: RwLock::new(SwarmState::Inactive),
        host_info: host.info.clone(),
        images: Arc::clone(&host.images),
        runtime: Arc::clone(&host.runtime),
        data: host.data.clone(),
        net: Arc::clone(&host.net),
        proxy_config: host.proxy_config.clone(),
        refused_ports: RwLock::default(),
        session_rejection: RwLock::default(),
        leaderless_since: RwLock::default(),
    });
    let socket = options.socket().map_err(Fatal::message)?;
    let mut identity = Identity::read(&options.data_root)
        .map_err(|err| Fatal::new("cannot read the node identity", err))?;
    if identity.as_ref().is_none_or(|identity| identity.leaving) {
        host.remove_leftovers(identity.is_some())?;
        identity = None;
    }
    let mut api = None;
    let mut start = || -> Result<(), Fatal> {
        if api.is_none() {
            let handle = Handle::new(Arc::clone(&shared));
            api = Some(start_api(handle, &socket, &options.exec_root.join("api.sock"))?);
            host::install::upgrade::clean_up_interrupted();
            host::install::notify::ready();
            update_systemd_unit();
            log::info!("ready on {}", socket.display());
        }
        Ok(())
    };
    let lifecycle_loop = run_lifecycle(&host, &shared, &events, identity, &mut start);
    smol::future::block_on(smol::future::or(
        lifecycle_loop,
        host::install::notify::run_watchdog(),
    ))?;
    host::install::notify::stopping();
    if let Some(stop) = api {
        stop();
    }
    log::info!("stopped; containers and published ports keep running");
    Ok(())
}

/// Updates the daemon's systemd unit in the background, since an older release may have installed
/// it.
fn update_systemd_unit() {
    let renew = || {
        if let Err(err) = host::install::systemd::update_units() {
            log::warn!("cannot update the daemon's systemd unit: {}", error_chain::format(&err));
        }
    };
    if host::install::systemd::is_booted()
        && let Err(err) = std::thread::Builder::new().name("units".to_owned()).spawn(renew)
    {
        log::warn!("cannot update the daemon's systemd unit: {err}");
    }
}

/// Removes the swarm state after the node failed to start.
fn abort_start(host: &Host, fatal: &Fatal) -> RequestError {
    if let Err(err) = host.remove_swarm() {
        log::error!("{} (the next start tries again)", error_chain::format(&err));
    }
    RequestError::Host(error_chain::format(fatal))
}

/// Stops the node's threads. At host shutdown, stops its containers first.
async fn stop(
    host: &Host,
    mut node: event_loop::Node,
    is_host_shutdown: bool,
    events: &Receiver<Event>,
) -> Result<(), Fatal> {
    if is_host_shutdown {
        host.stop_tasks_for_shutdown(&mut node.acts, &node.plane, events).await;
    }
    node.stop();
    host.state_writer.flush();
    Ok(())
}

/// The result of starting the node.
enum StartOutcome {
    Running(Box<EventLoop>),
    /// The node is a manager that is waiting for its unlock key.
    Locked(Locked),
    /// The node failed to start, and the pending `init` or `join` has received the error.
    Failed,
}

/// Starts the node and completes a pending `init` or `join`.
async fn start_node(
    host: &Arc<Host>,
    shared: &Arc<Shared>,
    node_identity: &Identity,
    entry: Option<SwarmEntry>,
) -> Result<StartOutcome, Fatal> {
    let new_vault = match &entry {
        Some(SwarmEntry::Created { unlock, .. }) => unlock.as_ref().map(|(vault, _)| vault.clone()),
        Some(SwarmEntry::Joined { .. }) | None => None,
    };
    let found = match new_vault {
        Some(vault) => Ok(VaultStatus::Open(vault)),
        None => Vault::load(&host.data),
    };
    let started = match found.map_err(|err| Fatal::new("cannot read the keys of this node", err)) {
        Ok(VaultStatus::Locked(locked)) if entry.is_none() => {
            return Ok(StartOutcome::Locked(locked));
        }
        Ok(VaultStatus::Locked(_)) => Err(Fatal::message("found locked keys from another swarm")),
        Ok(VaultStatus::Open(vault)) => Host::start_node(host, node_identity, shared, vault),
        Err(fatal) => Err(fatal),
    };
    match (started, entry) {
        (
            Ok(mut event_loop),
            Some(SwarmEntry::Created { bootstrap, certificate_validity, unlock, reply_tx }),
        ) => {
            event_loop.lock.found(unlock.map(|(_, key)| key));
            event_loop.set_pending_init(bootstrap, certificate_validity, reply_tx);
            Ok(StartOutcome::Running(Box::new(event_loop)))
        }
        (Ok(event_loop), Some(SwarmEntry::Joined { role, reply_tx })) => {
            event_loop.tell_api();
            event_loop::reply(&reply_tx, Ok(role));
            Ok(StartOutcome::Running(Box::new(event_loop)))
        }
        (Ok(event_loop), None) => Ok(StartOutcome::Running(Box::new(event_loop))),
        // A failure after `init` or `join` is returned to the caller. For an existing node it is
        // fatal.
        (Err(fatal), Some(swarm_entry)) => {
            if matches!(swarm_entry, SwarmEntry::Joined { .. }) {
                host.withdraw().await;
            }
            swarm_entry.fail(abort_start(host, &fatal));
            Ok(StartOutcome::Failed)
        }
        (Err(fatal), None) => Err(fatal),
    }
}

/// Alternates between being in a swarm and waiting to enter one, until the daemon is stopped.
async fn run_lifecycle(
    host: &Arc<Host>,
    shared: &Arc<Shared>,
    events: &Receiver<Event>,
    mut identity: Option<Identity>,
    start: &mut dyn FnMut() -> Result<(), Fatal>,
) -> Result<(), Fatal> {
    let mut entry = None;
    loop {
        let Some(node_identity) = identity.take() else {
            start()?;
            let Some((new_identity, swarm_entry)) =
                lifecycle::enter::wait_for_swarm(host, events).await
            else {
                host.close();
                return Ok(());
            };
            (identity, entry) = (Some(new_identity), Some(swarm_entry));
            continue;
        };
        let event_loop = match start_node(host, shared, &node_identity, entry.take()).await? {
            StartOutcome::Running(event_loop) => event_loop,
            StartOutcome::Failed => continue,
            StartOutcome::Locked(keys) => {
                // The daemon may have stopped between enabling autolock and deleting the copies.
                if let Err(err) = host.sealed.clear() {
                    log::error!("cannot remove the sealed secrets: {}", error_chain::format(&err));
                }
                let runner = Host::start_task_runner(host, &node_identity, shared, |_task| None)?;
                event_loop::publish(shared, SwarmState::Locked);
                start()?;
                match security::locked::run(
                    host,
                    shared,
                    node_identity.clone(),
                    keys,
                    runner,
                    events,
                )
                .await
                {
                    After::Unlocked(event_loop) => event_loop,
                    After::Stopped => return Ok(()),
                    After::Left => continue,
                }
            }
        };
        event_loop.tell_api();
        start()?;
        let (node, exit) = event_loop.run(events).await;
        match exit {
            Ended::Stop | Ended::GoesDown => {
                host.write_mesh_cache(node.worker.mesh_records());
                return stop(host, node, exit == Ended::GoesDown, events).await;
            }
            Ended::Broken(reason) => {
                node.stop();
                return Err(Fatal::message(format!("{reason} (containers keep running)")));
            }
            Ended::Leave => {
                event_loop::publish(shared, SwarmState::Inactive);
                let (actions, stop_threads) = node.into_parts();
                host.leave(actions, stop_threads, node_identity, events).await;
            }
        }
    }
}
