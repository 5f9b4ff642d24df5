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
use self::handle::{Event, Failure, Handle, Shared, SwarmState};
use self::lifecycle::enter::Entry;
use self::lifecycle::node::Host;
use self::options::Options;
use self::security::locked::After;
use self::storage::identity::Identity;
use crate::base::chain;
use crate::host;
use crate::host::vault::{Found, Locked, Vault};

/// Capacity of the event queue. When it is full, internal threads block and API requests fail as
/// busy.
const EVENTS_MAX: usize = 4_096;

/// A fatal error. It is printed with its causes once, when the daemon exits.
#[derive(Debug, thiserror::Error)]
#[error("{doing}")]
pub struct Fatal {
    doing: String,
    #[source]
    source: Option<Box<dyn std::error::Error + Send + Sync>>,
}

impl Fatal {
    /// Wraps an error with a description of the failed operation.
    pub fn new(
        doing: impl Into<String>,
        source: impl std::error::Error + Send + Sync + 'static,
    ) -> Self {
        Self { doing: doing.into(), source: Some(Box::new(source)) }
    }

    fn told(doing: impl Into<String>) -> Self {
        Self { doing: doing.into(), source: None }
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
            host::log::plain(&text, code != 0);
            return ExitCode::from(code);
        }
    };
    if let Some(file) = &options.clock_offset {
        host::os::clock::set_wrong_by(file.clone());
    }
    // Use Docker's umask. With one inherited from a hardened shell, only root could read a
    // container's files.
    umask(Mode::from_bits_truncate(0o022));
    host::log::init();
    match serve(&options, start_api) {
        Ok(()) => ExitCode::SUCCESS,
        Err(fatal) => {
            log::error!("{}", chain::text(&fatal));
            ExitCode::FAILURE
        }
    }
}

fn serve(options: &Options, start_api: StartApi) -> Result<(), Fatal> {
    if let Err(err) = host::os::process::raise_files() {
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
        facts: host.facts.clone(),
        images: Arc::clone(&host.images),
        runtime: Arc::clone(&host.runtime),
        data: host.data.clone(),
        net: Arc::clone(&host.net),
        plane: host.plane.clone(),
        refused: RwLock::default(),
        refusal: RwLock::default(),
        leaderless_since: RwLock::default(),
    });
    let socket = options.socket().map_err(Fatal::told)?;
    let mut identity = Identity::read(&options.data_root)
        .map_err(|err| Fatal::new("cannot read the node identity", err))?;
    if identity.as_ref().is_none_or(|identity| identity.leaving) {
        host.sweep(identity.is_some())?;
        identity = None;
    }
    let mut api = None;
    let mut start = || -> Result<(), Fatal> {
        if api.is_none() {
            let handle = Handle::new(Arc::clone(&shared));
            api = Some(start_api(handle, &socket, &options.exec_root.join("api.sock"))?);
            host::install::upgrade::settle();
            host::install::notify::ready();
            follow_release();
            log::info!("ready on {}", socket.display());
        }
        Ok(())
    };
    let lives = lives(&host, &shared, &events, identity, &mut start);
    smol::future::block_on(smol::future::or(lives, host::install::notify::alive()))?;
    host::install::notify::stopping();
    if let Some(stop) = api {
        stop();
    }
    log::info!("stopped; containers and published ports keep running");
    Ok(())
}

/// Updates the daemon's systemd unit in the background, since an older release may have installed
/// it.
fn follow_release() {
    let renew = || {
        if let Err(err) = host::install::systemd::renew() {
            log::warn!("cannot update the daemon's systemd unit: {}", chain::text(&err));
        }
    };
    if host::install::systemd::is_booted()
        && let Err(err) = std::thread::Builder::new().name("units".to_owned()).spawn(renew)
    {
        log::warn!("cannot update the daemon's systemd unit: {err}");
    }
}

/// Removes the swarm state after the node failed to start.
fn give_up(host: &Host, fatal: &Fatal) -> Failure {
    if let Err(err) = host.remove_swarm() {
        log::error!("{} (the next start tries again)", chain::text(&err));
    }
    Failure::Host(chain::text(fatal))
}

/// Stops the node's threads. At host shutdown, stops its containers first.
async fn stop(
    host: &Host,
    mut node: event_loop::Node,
    goes_down: bool,
    events: &Receiver<Event>,
) -> Result<(), Fatal> {
    if goes_down {
        host.stop_what_runs(&mut node.acts, &node.plane, events).await;
    }
    node.stop();
    host.files.finish();
    Ok(())
}

/// The result of starting the node.
enum Begun {
    Node(Box<EventLoop>),
    /// The node is a manager that is waiting for its unlock key.
    Locked(Locked),
    /// The node failed to start, and the pending `init` or `join` has received the error.
    Refused,
}

/// Starts the node and completes a pending `init` or `join`.
async fn begin(
    host: &Arc<Host>,
    shared: &Arc<Shared>,
    known: &Identity,
    entry: Option<Entry>,
) -> Result<Begun, Fatal> {
    let made = match &entry {
        Some(Entry::Made { unlock, .. }) => unlock.as_ref().map(|(vault, _)| vault.clone()),
        Some(Entry::Joined { .. }) | None => None,
    };
    let found = match made {
        Some(vault) => Ok(Found::Open(vault)),
        None => Vault::find(&host.data),
    };
    let started = match found.map_err(|err| Fatal::new("cannot read the keys of this node", err)) {
        Ok(Found::Locked(locked)) if entry.is_none() => return Ok(Begun::Locked(locked)),
        Ok(Found::Locked(_)) => Err(Fatal::told("found locked keys from another swarm")),
        Ok(Found::Open(vault)) => Host::start_node(host, known, shared, vault),
        Err(fatal) => Err(fatal),
    };
    match (started, entry) {
        (Ok(mut event_loop), Some(Entry::Made { founding, certificate_life, unlock, answer })) => {
            event_loop.lock.found(unlock.map(|(_, key)| key));
            event_loop.answer_init(founding, certificate_life, answer);
            Ok(Begun::Node(Box::new(event_loop)))
        }
        (Ok(event_loop), Some(Entry::Joined { role, answer })) => {
            event_loop.tell_api();
            event_loop::reply(&answer, Ok(role));
            Ok(Begun::Node(Box::new(event_loop)))
        }
        (Ok(event_loop), None) => Ok(Begun::Node(Box::new(event_loop))),
        // A failure after `init` or `join` is returned to the caller. For an existing node it is
        // fatal.
        (Err(fatal), Some(how)) => {
            if matches!(how, Entry::Joined { .. }) {
                host.withdraw().await;
            }
            how.refuse(give_up(host, &fatal));
            Ok(Begun::Refused)
        }
        (Err(fatal), None) => Err(fatal),
    }
}

/// Alternates between being in a swarm and waiting to enter one, until the daemon is stopped.
async fn lives(
    host: &Arc<Host>,
    shared: &Arc<Shared>,
    events: &Receiver<Event>,
    mut identity: Option<Identity>,
    start: &mut dyn FnMut() -> Result<(), Fatal>,
) -> Result<(), Fatal> {
    let mut entry = None;
    loop {
        let Some(known) = identity.take() else {
            start()?;
            let Some((made, how)) = lifecycle::enter::enter(host, events).await else {
                host.close();
                return Ok(());
            };
            (identity, entry) = (Some(made), Some(how));
            continue;
        };
        let event_loop = match begin(host, shared, &known, entry.take()).await? {
            Begun::Node(event_loop) => event_loop,
            Begun::Refused => continue,
            Begun::Locked(keys) => {
                // The daemon may have stopped between enabling autolock and deleting the copies.
                if let Err(err) = host.sealed.clear() {
                    log::error!("cannot remove the sealed secrets: {}", chain::text(&err));
                }
                let hands = Host::hands(host, &known, shared, |_task| None)?;
                event_loop::publish(shared, SwarmState::Locked);
                start()?;
                match security::locked::run(host, shared, known.clone(), keys, hands, events).await
                {
                    After::Unlocked(event_loop) => event_loop,
                    After::Stopped => return Ok(()),
                    After::Left => continue,
                }
            }
        };
        event_loop.tell_api();
        start()?;
        let (node, ended) = event_loop.run(events).await;
        match ended {
            Ended::Stop | Ended::GoesDown => {
                host.keep_known(node.worker.facts());
                return stop(host, node, ended == Ended::GoesDown, events).await;
            }
            Ended::Broken(reason) => {
                node.stop();
                return Err(Fatal::told(format!("{reason} (containers keep running)")));
            }
            Ended::Leave => {
                event_loop::publish(shared, SwarmState::Inactive);
                let (acts, others) = node.parts();
                host.leave(acts, others, known, events).await;
            }
        }
    }
}
