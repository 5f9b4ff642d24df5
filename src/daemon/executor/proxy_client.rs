//! The thread that sends routing tables to the proxy (the data plane), and the thread that detects
//! the proxy's exit.
//!
//! Only the newest queued table is applied, to the proxy and to the kernel's direct path. The result carries its generation and so also
//! acknowledges all earlier ones. The proxy is started when the first port needs it. If it is
//! unreachable, every port is reported as refused with the reason, and the table is retried with
//! exponential backoff or when a new one arrives. A proxy that exits soon after starting is
//! restarted with the same backoff. A proxy that is only slow rejects no task, and is retried sooner.

use std::collections::BTreeSet;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use skep_base::error_chain;
use skep_host::dataplane::{Dataplane, DataplaneConfig, DataplaneError};
use skep_host::net::Net;
use skep_host::net::address::all_addresses;
use skep_host::net::listeners::listening_sockets;
use skep_logic::worker::io::RefusedPort;
use skep_model::protocol::control::Identity;
use skep_model::protocol::route::{ListenKey, RouteError, RouteTable};

use super::ExecutorEvent;
use super::shared_ports::SharedPorts;
use crate::host::Rebind;
use crate::sink::Sink;

/// Initial delay of the exponential backoff.
const RETRY_MIN: Duration = Duration::from_millis(200);

const RETRY_MAX: Duration = Duration::from_secs(30);

/// The longest delay while the proxy does not respond, so that ports open soon after it does.
const UNRESPONSIVE_RETRY_MAX: Duration = Duration::from_secs(2);

/// A proxy that ran this long is restarted without backoff.
const STABLE_AFTER: Duration = Duration::from_secs(10);

const REBIND_TIMEOUT: Duration = Duration::from_millis(500);

/// A message to the thread.
#[derive(Debug)]
enum ProxyRequest {
    Table {
        generation: u64,
        table: Arc<RouteTable>,
    },
    /// Apply the current table without its published ports and its floating IP.
    ClosePorts {
        generation: u64,
    },
    Identity(Identity),
    /// The host's addresses may have changed.
    AddressesChanged,
    /// Try the refused ports again, and respond with those that remain.
    Rebind(Sender<Vec<RefusedPort>>),
    /// The proxy with this process id exited.
    Exited(u32),
    Stop,
}

/// The event loop's handle to the proxy thread.
#[derive(Debug)]
pub(crate) struct ProxyClient {
    requests: Sender<ProxyRequest>,
    thread: JoinHandle<()>,
}

impl ProxyClient {
    pub(crate) fn start(
        config: DataplaneConfig,
        net: Arc<Net>,
        events: Sink<ExecutorEvent>,
    ) -> std::io::Result<Self> {
        let (requests, queue) = channel();
        let client = ProxyClientThread {
            config,
            net,
            events,
            requests: requests.clone(),
            dataplane: None,
            watched_pid: None,
            table: Arc::default(),
            identity: None,
            generation: 0,
            started: Instant::now(),
            retry_at: None,
            backoff: RETRY_MIN,
            refused: BTreeSet::new(),
            last_error: None,
            shared_ports: SharedPorts::default(),
        };
        let thread = Builder::new()
            .name("plane".to_owned())
            .stack_size(256 << 10)
            .spawn(move || client.run(&queue))?;
        Ok(Self { requests, thread })
    }

    /// Applies a routing table and logs any route that was omitted from it. The result arrives as
    /// [`ExecutorEvent::RoutesApplied`] for this generation or a newer one.
    pub(crate) fn set_routes(
        &self,
        generation: u64,
        table: Arc<RouteTable>,
        omitted: Option<RouteError>,
    ) {
        if let Some(err) = omitted {
            log::error!("the proxy cannot serve all published ports: {err}");
        }
        let sent = self.requests.send(ProxyRequest::Table { generation, table });
        log_unsent!(error, sent, "the proxy client thread has exited");
    }

    /// Stops accepting clients, but keeps the routes between tasks. The result arrives as for
    /// [`Self::set_routes`].
    pub(crate) fn close_ports(&self, generation: u64) {
        let sent = self.requests.send(ProxyRequest::ClosePorts { generation });
        log_unsent!(error, sent, "the proxy client thread has exited");
    }

    /// Sets the credentials that the proxy uses with other nodes' proxies.
    pub(crate) fn set_identity(&self, identity: Identity) {
        let sent = self.requests.send(ProxyRequest::Identity(identity));
        log_unsent!(error, sent, "the proxy client thread has exited");
    }

    /// Returns a function to call when the host's addresses may have changed.
    pub(crate) fn address_notifier(&self) -> impl Fn() + Send + use<> {
        let requests = self.requests.clone();
        move || {
            let sent = requests.send(ProxyRequest::AddressesChanged);
            log_unsent!(debug, sent, "an address changed after the proxy client thread stopped");
        }
    }

    /// Returns a function that tries the refused ports again. Its result has those that remain, and
    /// is `None` if the thread does not respond in time.
    pub(crate) fn rebinder(&self) -> Rebind {
        let requests = self.requests.clone();
        Arc::new(move || {
            let (reply_tx, reply) = channel();
            requests.send(ProxyRequest::Rebind(reply_tx)).ok()?;
            reply.recv_timeout(REBIND_TIMEOUT).ok()
        })
    }

    /// Stops the thread. The proxy keeps running with its last table.
    pub(crate) fn stop(self) {
        if self.requests.send(ProxyRequest::Stop).is_err() || self.thread.join().is_err() {
            log::error!("the proxy client thread panicked");
        }
    }
}

struct ProxyClientThread {
    config: DataplaneConfig,
    net: Arc<Net>,
    events: Sink<ExecutorEvent>,
    requests: Sender<ProxyRequest>,
    dataplane: Option<Dataplane>,
    /// Process id of the proxy being watched for exit.
    watched_pid: Option<u32>,
    table: Arc<RouteTable>,
    /// The credentials used with other nodes' proxies.
    identity: Option<Identity>,
    generation: u64,
    /// When the proxy was first reached.
    started: Instant,
    /// When to retry the table. `None` while it is fully applied.
    retry_at: Option<Instant>,
    /// The next backoff delay.
    backoff: Duration,
    /// Ports whose failure has already been logged.
    refused: BTreeSet<ListenKey>,
    /// Why the last table did not reach the proxy. A repetition is not logged.
    last_error: Option<String>,
    shared_ports: SharedPorts,
}

impl ProxyClientThread {
    fn run(mut self, queue: &Receiver<ProxyRequest>) {
        loop {
            let due = self.retry_at.map(|at| at.saturating_duration_since(Instant::now()));
            let first = match due.map(|wait| queue.recv_timeout(wait)) {
                None => queue.recv().ok(),
                Some(Ok(request)) => Some(request),
                Some(Err(RecvTimeoutError::Timeout)) => None,
                Some(Err(RecvTimeoutError::Disconnected)) => return,
            };
            let retry_due = first.is_none();
            if retry_due && self.retry_at.is_none() {
                return;
            }
            let (mut next, mut changed, mut waiting) = (first, retry_due, Vec::new());
            while let Some(request) = next {
                match request {
                    ProxyRequest::Stop => return,
                    ProxyRequest::Exited(pid) if self.watched_pid == Some(pid) => {
                        log::warn!("the proxy (process {pid}) has exited; restarting it");
                        (self.watched_pid, self.dataplane) = (None, None);
                        if self.started.elapsed() < STABLE_AFTER {
                            self.schedule_retry();
                        } else {
                            (self.backoff, changed) = (RETRY_MIN, true);
                        }
                    }
                    ProxyRequest::Exited(_) => {}
                    // A proxy that fails to start keeps its backoff.
                    ProxyRequest::Rebind(_) if self.dataplane.is_none() => {}
                    ProxyRequest::Rebind(reply_tx) => {
                        waiting.push(reply_tx);
                        changed = true;
                    }
                    ProxyRequest::AddressesChanged => {
                        changed |= self.shared_ports.is_active() && self.dataplane.is_some();
                    }
                    ProxyRequest::Identity(identity) => {
                        if self.identity.as_ref() != Some(&identity) {
                            self.identity = Some(identity);
                            changed |= self.dataplane.is_some();
                        }
                    }
                    ProxyRequest::ClosePorts { generation } => {
                        self.generation = generation;
                        Arc::make_mut(&mut self.table).remove_ingress();
                        changed = true;
                    }
                    ProxyRequest::Table { generation, table } => {
                        (self.generation, self.table) = (generation, table);
                        changed = true;
                    }
                }
                next = queue.try_recv().ok();
            }
            if changed {
                let refused = self.apply();
                waiting.iter().for_each(|it| it.send(refused.clone()).unwrap_or_default());
                let event = ExecutorEvent::RoutesApplied { generation: self.generation, refused };
                if !self.events.send_blocking(event) {
                    return;
                }
            }
        }
    }

    fn schedule_retry(&mut self) {
        self.retry_at = Some(Instant::now() + self.backoff);
        self.backoff = (self.backoff * 2).min(RETRY_MAX);
    }

    fn apply(&mut self) -> Vec<RefusedPort> {
        self.retry_at = None;
        // The kernel is first, so that no early connection to a new task stays with the proxy.
        let direct = (self.generation > 0).then(|| self.net.set_direct_routes(&self.table));
        let result = self.try_apply();
        if let Some(Err(err)) = direct {
            log_chain!(error, err, "tasks may not reach the services on this node");
            self.schedule_retry();
        }
        match result {
            Ok(refused) => {
                self.last_error = None;
                refused
            }
            Err(err) => self.refuse_all_ports(&err),
        }
    }

    /// Handles a table that did not reach the proxy.
    fn refuse_all_ports(&mut self, err: &DataplaneError) -> Vec<RefusedPort> {
        let (reason, is_temporary) = (error_chain::format(err), err.is_temporary());
        self.dataplane = None;
        if is_temporary {
            self.backoff = self.backoff.min(UNRESPONSIVE_RETRY_MAX);
        }
        self.schedule_retry();
        if self.last_error.replace(reason.clone()).as_ref() != Some(&reason) {
            log::error!("{reason}");
        }
        let refuse = |key| RefusedPort { key, reason: reason.clone().into(), is_temporary };
        self.table.listeners().map(|listener| refuse(listener.key)).collect()
    }

    fn try_apply(&mut self) -> Result<Vec<RefusedPort>, DataplaneError> {
        if self.dataplane.is_none() {
            self.dataplane = if self.table.is_empty() {
                Dataplane::connect(self.config.clone())?
            } else {
                Some(Dataplane::connect_or_spawn(self.config.clone())?)
            };
            if self.table.listeners().next().is_some()
                && let Some(stats) = Dataplane::read_stats(self.config.clone())?
            {
                self.shared_ports.recover(&self.table, &stats.routes);
            }
        }
        let Some(dataplane) = &mut self.dataplane else { return Ok(Vec::new()) };
        dataplane.set_identity(self.identity.clone());
        let find_sockets = |key: ListenKey| listening_sockets(key.port, key.protocol);
        self.shared_ports.update(&self.table);
        let applied = loop {
            let applied = if self.shared_ports.is_active() {
                // A standby listens on the floating IP too.
                let mut addresses = all_addresses();
                addresses
                    .extend(self.table.floating_ip().map(|it| (String::new(), it.address.into())));
                dataplane.set_routes(&self.shared_ports.expand(&self.table, &addresses))?
            } else {
                dataplane.set_routes(&self.table)?
            };
            if !self.shared_ports.share_on_conflict(&self.table, &applied.errors, &find_sockets) {
                break applied;
            }
        };
        let pid = dataplane.welcome().map(|welcome| welcome.pid);
        self.watch(pid);
        if applied.omitted > 0 {
            log::warn!("{} more ports cannot be opened", applied.omitted);
        }
        // Retry, since a port in use may be released. For a port without a local task, only the log
        // shows the error.
        self.retry_at = (!applied.errors.is_empty()).then(|| Instant::now() + RETRY_MAX);
        let refused = self.shared_ports.refused(&applied.errors, &find_sockets);
        for port in refused.iter().filter(|port| !self.refused.contains(&port.key)) {
            log::warn!("{}", port.reason);
        }
        self.refused = refused.iter().map(|port| port.key).collect();
        Ok(refused)
    }

    /// Spawns a thread that waits for the proxy to exit.
    fn watch(&mut self, pid: Option<u32>) {
        let Some(pid) = pid else { return };
        if self.watched_pid == Some(pid) {
            return;
        }
        let requests = self.requests.clone();
        let spawned = skep_os::process::pidfd(pid).and_then(|fd| {
            Builder::new().name("plane-watch".to_owned()).stack_size(64 << 10).spawn(move || {
                let mut fds = [PollFd::new(fd.as_fd(), PollFlags::POLLIN)];
                while let Err(nix::errno::Errno::EINTR) = poll(&mut fds, PollTimeout::NONE) {}
                let sent = requests.send(ProxyRequest::Exited(pid));
                log_unsent!(debug, sent, "the proxy exited after the proxy client thread stopped");
            })
        });
        match spawned {
            Ok(_) => (self.watched_pid, self.started) = (Some(pid), Instant::now()),
            Err(err) => log::warn!("cannot wait for the proxy to exit: {err}"),
        }
    }
}
