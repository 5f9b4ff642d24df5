//! The daemon: connects the state machines of `logic` to the I/O of `host`.
//!
//! [`run`] parses the options, locks the data root, opens the host components, starts the API and
//! runs the event loop on the main thread. Stopping the daemon leaves containers and the proxy
//! running; only `leave` removes them.
//!
//! Each module uses only those in the rows below it, or to its right:
//!
//! ```text
//! lifecycle                  init, join, restore, unlock, leave, shutdown
//! site                       forms a cluster from a site file
//! event_loop                 passes events to the node and performs its outputs
//! image_gc                   removes images under disk pressure
//! engine                     the interface for the API
//! handle, event              what API threads share with the loop, and the loop's queue
//! manager                    the manager's Raft log, and the callers of its commands
//! sessions, security         sessions between nodes; the CA and autolock
//! moves                      performs the operations of volume moves and standbys
//! discovery                  gossip
//! rpc                        connections to other nodes
//! executor                   the worker: containers, health checks, the proxy
//! upgrade_guard              refuses an upgrade that skips a release
//! defects                    warns of data that is read-only or in memory
//! host, config, storage      this host's components, its configuration and its state files
//! images                     fetches the images of tasks
//! event_log                  recent events, to which the API subscribes
//! requests, status, node_info, outage, options, error, sink
//! ```

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate performs I/O and may use clocks, threads and randomness"
)]

#[macro_use]
extern crate skep_base;

pub mod config;
mod defects;
mod discovery;
pub mod engine;
pub mod error;
mod event;
pub mod event_log;
mod event_loop;
pub mod executor;
pub mod handle;
mod host;
mod image_gc;
mod images;
mod lifecycle;
mod manager;
mod moves;
pub mod node_info;
pub mod options;
mod outage;
pub mod requests;
pub mod rpc;
mod security;
mod sessions;
mod sink;
mod site;
pub mod status;
mod storage;
mod upgrade_guard;

use std::io;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use nix::sys::stat::{Mode, umask};
use skep_base::error_chain;
use skep_host::install;

use self::config::Config;
pub use self::error::Fatal;
use self::handle::{Handle, Shared};
use self::host::Host;
use self::lifecycle::Lifecycle;
use self::options::Options;
use self::storage::damage::Remedy;
use self::storage::identity::Identity;
use crate::error::OrFatal;

/// Capacity of the event queue. When it is full, internal threads block and API requests fail as
/// busy.
const EVENTS_MAX: usize = 4_096;

/// Starts the API on a socket, backed by a second, root-only socket, and returns a function that
/// stops it. Supplied by `main` because the daemon does not depend on the API.
pub type StartApi = fn(Handle, &Path, &Path) -> Result<StopApi, Fatal>;

/// Serves metrics on a listener until the process exits. Supplied by `main`, like [`StartApi`].
pub type StartMetrics = fn(TcpListener, Handle) -> io::Result<()>;

/// Stops the API.
pub type StopApi = Box<dyn FnOnce()>;

/// Runs the daemon in the foreground until it is stopped.
pub fn run(args: &[String], start_api: StartApi, start_metrics: StartMetrics) -> ExitCode {
    let config = match Config::load(args) {
        Ok(config) => config,
        Err((text, code)) => {
            let mut text = text;
            text.push('\n');
            skep_os::log::print_plain(&text, code != 0);
            return ExitCode::from(code);
        }
    };
    if config.options.validate {
        for warning in &config.warnings {
            skep_os::log::print_plain(&format!("WARNING: {warning}\n"), true);
        }
        if let Err(problem) = site::file::read(&config.site_path()) {
            skep_os::log::print_plain(&format!("{problem}\n"), true);
            return ExitCode::FAILURE;
        }
        skep_os::log::print_plain("configuration OK\n", false);
        return ExitCode::SUCCESS;
    }
    if let Some(file) = &config.options.clock_offset {
        skep_os::clock::set_offset_file(file.clone());
    }
    // Use Docker's umask. With one inherited from a hardened shell, only root could read a
    // container's files.
    umask(Mode::from_bits_truncate(0o022));
    skep_os::log::init();
    let cleared = skep_os::process::clear_core_limit();
    log_err!(warn, cleared, "cannot disable the core dumps of containers");
    config.warnings.iter().for_each(|warning| log::warn!("{warning}"));
    if let Some(level) = config.log_level {
        log::set_max_level(level);
    }
    let result = serve(&config, start_api, start_metrics);
    let result = result.map_err(|fatal| log::error!("{}", error_chain::format(&fatal)));
    log::logger().flush();
    result.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

fn serve(config: &Config, start_api: StartApi, start_metrics: StartMetrics) -> Result<(), Fatal> {
    let options = &config.options;
    log_err!(warn, skep_os::process::raise_nofile_limit(), "cannot raise the limit of open files");
    skep_os::code_lock::lock_used_code();
    lifecycle::signals::block().or_fatal("cannot block signals")?;
    upgrade_guard::check_host(options)?;
    let host = Arc::new(Host::open(config)?);
    upgrade_guard::finish_host(&host.data);
    let mut metrics_listener = bind_metrics(options)?;
    let (sender, events) = async_channel::bounded(EVENTS_MAX);
    lifecycle::signals::watch(sender.clone()).or_fatal("cannot wait for signals")?;
    let shared = Arc::new(Shared::new(Arc::clone(&host), sender));
    image_gc::install(&host, &shared);
    skep_host::net::connection_limits::clear_warning(&options.exec_root);
    let socket = &host.socket;
    let mut identity = Identity::read(&options.data_root)
        .map_err(|err| Remedy::ResetNode.wrap(&host.data, "cannot read the node identity", err))?;
    if identity.as_ref().is_none_or(|identity| identity.leaving) {
        host.remove_leftovers(identity.is_some())?;
        log_err_chain!(warn, host.provisional.set(None), "cannot remove an outdated record");
        identity = None;
    }
    if let Some(identity) = &mut identity
        && let Some(address) = identity.new_listen_address()
    {
        identity.listen = address.to_string();
        host.state_writer.queue_identity(identity.clone());
    }
    site::start(&config.site_path(), &shared)?;
    let mut api = None;
    let mut start = || -> Result<(), Fatal> {
        if api.is_none() {
            let handle = Handle::new(Arc::clone(&shared));
            if let Some(listener) = metrics_listener.take() {
                start_metrics(listener, handle.clone()).or_fatal("cannot serve metrics")?;
            }
            api = Some(start_api(handle, socket, &options.exec_root.join("api.sock"))?);
            install::upgrade::clean_up_interrupted();
            install::notify::ready();
            update_systemd_unit(options.data_root.clone());
            log::info!("ready on {}", socket.display());
        }
        Ok(())
    };
    let lifecycle_loop =
        Lifecycle { host: &host, shared: &shared, events: &events, start_api: &mut start }
            .run(identity);
    skep_os::log::never_block();
    skep_os::reactor::block_on(smol::future::or(lifecycle_loop, install::notify::run_watchdog()))?;
    install::notify::stopping();
    if let Some(stop) = api {
        stop();
    }
    // Their trace instances would outlive the process.
    host.data_store.standbys().drop_indexes();
    skep_host::cgroup_home::hand_over_children();
    log::info!("stopped; containers and published ports keep running");
    Ok(())
}

/// Binds the metrics address early, so that a wrong one is reported before any task starts.
fn bind_metrics(options: &Options) -> Result<Option<TcpListener>, Fatal> {
    let Some(address) = options.metrics_address().map_err(Fatal::message)? else { return Ok(None) };
    let listener = TcpListener::bind(address).map_err(|err| {
        let remedy = "set metrics-addr to an address of this host and a free port";
        Fatal::new(format!("cannot listen for metrics on {address} ({remedy})"), err)
    })?;
    log::info!("serving metrics on http://{address}/metrics");
    Ok(Some(listener))
}

/// Updates the daemon's systemd unit in the background, since an older release may have installed
/// it.
fn update_systemd_unit(data_root: PathBuf) {
    let renew = move || {
        let result = install::systemd::update_units(&data_root);
        log_err_chain!(warn, result, "cannot update the daemon's systemd unit");
    };
    if install::systemd::is_booted()
        && let Err(err) = std::thread::Builder::new().name("units".to_owned()).spawn(renew)
    {
        log::warn!("cannot update the daemon's systemd unit: {err}");
    }
}
