//! The daemon's client for the data plane proxy: finds or starts the proxy and keeps its routes up
//! to date.
//!
//! Blocking, with a deadline on every call; used from one thread. The proxy outlives the daemon, so
//! the client owns only a connection, and starts a new proxy if the old one has died.
//! [`Dataplane::set_routes`] takes the full table and sends the difference.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_model::protocol::control::parts::changes;
use skep_model::protocol::control::{
    Applied, DataplaneStats, Hello, Identity, Message, PortError, RefusalReason, Shutdown, Welcome,
};
use skep_model::protocol::route::RouteTable;
use skep_os::failpoint;
use skep_os::failpoint::Point;
use skep_os::seqpacket::{Channel, ControlError, Deadline};

/// Name of the control socket in the exec root.
pub const SOCKET_NAME: &str = "proxy.sock";

/// Name of the proxy's log in the exec root; at most 64 KiB of each proxy.
pub(crate) const LOG_NAME: &str = "proxy.log";

/// Maximum attempts per call when the proxy dies during it.
const CALL_ATTEMPTS_MAX: u32 = 3;

/// Maximum attempts to start a proxy.
const START_ATTEMPTS_MAX: u32 = 7;

/// Linear backoff step between failed starts. The total is a few seconds, because a slow disk can
/// delay the socket of another proxy that holds the lock for that long.
const START_BACKOFF: Duration = Duration::from_millis(200);

/// How the proxy of an exec root is found and started.
#[derive(Clone, Debug)]
pub struct DataplaneConfig {
    /// Where the control socket, the lock and the log of the proxy are.
    pub exec_root: PathBuf,
    /// The daemon's data root, from which the proxy derives what the packet rules redirect to it.
    /// Without it, the proxy serves only published ports.
    pub data_root: Option<PathBuf>,
    /// The address on which a new proxy accepts other nodes. `None` is every address.
    pub tunnel_ip: Option<IpAddr>,
    /// The program to start, `skep` itself.
    pub binary: PathBuf,
    /// This build's name. A proxy from another build is replaced by takeover.
    pub build: String,
    /// `cgroup.procs` files that the proxy enters, one for each hierarchy.
    pub cgroup_procs: Vec<PathBuf>,
    /// Timeout for each call.
    pub timeout: Duration,
}

impl DataplaneConfig {
    /// Binds the tunnel port to `ip`. A running proxy with another address then counts as another
    /// build, so that a new one replaces it.
    #[must_use]
    pub fn with_tunnel_ip(self, ip: Option<IpAddr>) -> Self {
        // An IPv6 address would not fit into the name of a build.
        let checksum = ip.map(|ip| crc32fast::hash(ip.to_string().as_bytes()));
        let suffix = checksum.map(|it| format!("@{it:08x}")).unwrap_or_default();
        Self { tunnel_ip: ip, build: self.build + &suffix, ..self }
    }
}

/// Error from starting or controlling the proxy.
#[derive(Debug, thiserror::Error)]
pub enum DataplaneError {
    /// The program cannot be run.
    #[error("cannot run {binary} to start the proxy")]
    Run { binary: PathBuf, source: std::io::Error },
    /// The proxy exited during startup.
    #[error("the proxy did not start: {0}")]
    Start(String),
    /// Startup timed out.
    #[error("the proxy did not start within {0:?}")]
    StartTimeout(Duration),
    /// The control socket failed.
    #[error("cannot communicate with the proxy")]
    Control(#[source] ControlError),
    /// The proxy rejected the request.
    #[error("the proxy refused: {0}")]
    Refused(RefusalReason),
}

impl DataplaneError {
    /// Whether the proxy may only be slow, as on an overloaded host.
    #[must_use]
    pub const fn is_temporary(&self) -> bool {
        matches!(self, Self::StartTimeout(_) | Self::Control(_))
    }
}

/// The connection to the proxy of one exec root.
#[derive(Debug)]
pub struct Dataplane {
    config: DataplaneConfig,
    connection: Option<ProxyConnection>,
    desired_routes: Arc<RouteTable>,
    identity: Option<Identity>,
}

#[derive(Debug)]
struct ProxyConnection {
    channel: Channel,
    welcome: Welcome,
    /// The table and version that the proxy has applied, if known.
    acked: Option<(Arc<RouteTable>, u64)>,
    errors: Vec<PortError>,
    /// The node credentials last sent to the proxy.
    identity: Option<Identity>,
}

/// The build name of the exec root's proxy, which starts with the version of its release. `None` if
/// no proxy responds within `timeout`.
#[must_use]
pub fn running_build(exec_root: &Path, timeout: Duration) -> Option<String> {
    let (_channel, welcome) = greet(exec_root, "", Deadline::after(timeout)).ok()?;
    Some(welcome.build)
}

fn greet(
    exec_root: &Path,
    build: &str,
    deadline: Deadline,
) -> Result<(Channel, Welcome), ControlError> {
    let channel = Channel::connect(&exec_root.join(SOCKET_NAME))?;
    channel.send(&Message::Hello(Hello { build: build.to_owned() }), deadline)?;
    match channel.recv(deadline)?.message {
        Message::Welcome(welcome) => Ok((channel, welcome)),
        other => Err(ControlError::Unexpected(format!("{other:?}"))),
    }
}

impl Dataplane {
    /// Connects to the exec root's proxy. Starts one if none is running, or starts a takeover if it
    /// is from another build.
    pub fn connect_or_spawn(config: DataplaneConfig) -> Result<Self, DataplaneError> {
        let deadline = Deadline::after(config.timeout);
        let mut dataplane =
            Self { config, connection: None, desired_routes: Arc::default(), identity: None };
        dataplane.connection(deadline)?;
        Ok(dataplane)
    }

    /// Like [`Self::connect_or_spawn`], but `None` where no proxy runs.
    ///
    /// # Errors
    /// A proxy is running but the handshake fails.
    pub fn connect(config: DataplaneConfig) -> Result<Option<Self>, DataplaneError> {
        let deadline = Deadline::after(config.timeout);
        let mut dataplane =
            Self { config, connection: None, desired_routes: Arc::default(), identity: None };
        match dataplane.handshake(deadline) {
            Ok(connection) => {
                dataplane.connection = Some(connection);
                Ok(Some(dataplane))
            }
            Err(ControlError::NotListening { .. }) => Ok(None),
            Err(e) => Err(DataplaneError::Control(e)),
        }
    }

    /// Applies `table`; connections on retained listeners are unaffected. `Applied::errors` lists
    /// ports that could not be opened; every call retries them.
    ///
    /// # Errors
    /// If the update fails, the next call sends the table again.
    pub fn set_routes(&mut self, table: &RouteTable) -> Result<Applied, DataplaneError> {
        self.desired_routes = Arc::new(table.clone());
        self.with_retry(|connection, table, deadline| connection.set_routes(table, deadline))
    }

    /// Sets the credentials for authenticating to other nodes' proxies, effective from the next
    /// call. Without them, only local tasks are reachable.
    pub fn set_identity(&mut self, identity: Option<Identity>) {
        self.identity = identity;
    }

    /// Reads the proxy's counters over a separate connection, without changing its routes. `None`
    /// if no proxy is running.
    pub fn read_stats(config: DataplaneConfig) -> Result<Option<DataplaneStats>, DataplaneError> {
        let deadline = Deadline::after(config.timeout);
        let connection = Self::connect(config)?.and_then(|it| it.connection);
        connection.map(|connection| connection.stats(deadline)).transpose()
    }

    /// The proxy's counters.
    pub fn stats(&mut self) -> Result<DataplaneStats, DataplaneError> {
        self.with_retry(|connection, _, deadline| connection.stats(deadline))
    }

    /// The proxy's process and build, from the last handshake.
    #[must_use]
    pub fn welcome(&self) -> Option<&Welcome> {
        self.connection.as_ref().map(|connection| &connection.welcome)
    }

    /// Stops the proxy and any proxies it took over from. With `drain`, open connections may finish
    /// first. Does nothing if no proxy is running.
    pub fn shutdown(mut self, drain: bool) -> Result<(), DataplaneError> {
        let deadline = Deadline::after(self.config.timeout);
        let connection = match self.connection.take() {
            Some(connection) => connection,
            None => match self.handshake(deadline) {
                Err(ControlError::NotListening { .. }) => return Ok(()),
                connection => connection.map_err(DataplaneError::Control)?,
            },
        };
        let sent = connection.channel.send(&Message::Shutdown(Shutdown { drain }), deadline);
        match sent.and_then(|()| connection.channel.recv(deadline).map(|received| received.message))
        {
            Ok(Message::Exiting) | Err(ControlError::Disconnected) => {}
            Ok(other) => return Err(unexpected(&other)),
            Err(e) => return Err(DataplaneError::Control(e)),
        }
        if drain {
            return Ok(());
        }
        // The connection closes when the proxy exits.
        match connection.channel.recv(deadline) {
            Err(ControlError::Disconnected) => Ok(()),
            Ok(other) => Err(unexpected(&other.message)),
            Err(e) => Err(DataplaneError::Control(e)),
        }
    }

    /// Closes the proxy's ports, and lets its connections finish for up to `grace`. Then stops it,
    /// which closes the rest.
    pub fn shutdown_within(config: DataplaneConfig, grace: Duration) -> Result<(), DataplaneError> {
        let Some(mut dataplane) = Self::connect(config.clone())? else { return Ok(()) };
        let Some(watch) = dataplane.connection.take() else { return Ok(()) };
        dataplane.shutdown(true)?;
        // The connection closes when the proxy exits.
        if matches!(watch.channel.recv(Deadline::after(grace)), Err(ControlError::Disconnected)) {
            return Ok(());
        }
        match Self::connect(config) {
            Err(DataplaneError::Control(ControlError::Disconnected)) | Ok(None) => Ok(()),
            Ok(Some(dataplane)) => dataplane.shutdown(false),
            Err(err) => Err(err),
        }
    }

    /// Runs `work`, retrying with a new proxy if the current one has died.
    fn with_retry<T>(
        &mut self,
        mut work: impl FnMut(
            &mut ProxyConnection,
            &Arc<RouteTable>,
            Deadline,
        ) -> Result<T, DataplaneError>,
    ) -> Result<T, DataplaneError> {
        let deadline = Deadline::after(self.config.timeout);
        let mut attempts = 0;
        loop {
            attempts += 1;
            let (table, identity) = (Arc::clone(&self.desired_routes), self.identity.clone());
            let result = self.connection(deadline).and_then(|connection| {
                connection.send_identity(identity, deadline)?;
                if connection.acked.is_none() {
                    connection.set_routes(&table, deadline)?;
                }
                work(connection, &table, deadline)
            });
            let should_retry = match &result {
                Err(DataplaneError::Control(ControlError::Timeout(_))) => false,
                Err(DataplaneError::Control(_)) => true,
                Err(DataplaneError::Refused(reason)) => *reason == RefusalReason::Draining,
                Err(_) | Ok(_) => false,
            };
            if result.is_err() {
                // A partial response may still be in flight.
                self.connection = None;
            }
            if !should_retry || attempts == CALL_ATTEMPTS_MAX || deadline.is_expired() {
                return result;
            }
        }
    }

    fn connection(&mut self, deadline: Deadline) -> Result<&mut ProxyConnection, DataplaneError> {
        let connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.find_or_start(deadline)?,
        };
        Ok(self.connection.insert(connection))
    }

    fn find_or_start(&self, deadline: Deadline) -> Result<ProxyConnection, DataplaneError> {
        let mut attempts = 0;
        loop {
            attempts += 1;
            let started = match self.handshake(deadline) {
                Ok(connection) if connection.welcome.build == self.config.build => {
                    return Ok(connection);
                }
                Ok(_) => self.start(true, deadline),
                Err(ControlError::NotListening { .. } | ControlError::Disconnected) => {
                    self.start(false, deadline)
                }
                Err(e) => return Err(DataplaneError::Control(e)),
            };
            // Another daemon may have just started a proxy that is not listening yet, or the old
            // proxy has just exited. Retry.
            let backoff = START_BACKOFF * attempts;
            match started {
                Ok(()) => {}
                Err(DataplaneError::Start(_))
                    if attempts < START_ATTEMPTS_MAX && backoff < deadline.remaining() =>
                {
                    std::thread::sleep(backoff);
                }
                Err(e) => return Err(e),
            }
            if attempts > START_ATTEMPTS_MAX {
                return Err(DataplaneError::Control(deadline.timeout_error()));
            }
        }
    }

    fn handshake(&self, deadline: Deadline) -> Result<ProxyConnection, ControlError> {
        let (channel, welcome) = greet(&self.config.exec_root, &self.config.build, deadline)?;
        Ok(ProxyConnection { channel, welcome, acked: None, errors: Vec::new(), identity: None })
    }

    /// Runs `skep proxy --detach`, which returns when the proxy listens.
    fn start(&self, takeover: bool, deadline: Deadline) -> Result<(), DataplaneError> {
        let config = &self.config;
        let mut command = Command::new(&config.binary);
        // The proxy must not inherit the daemon's environment, such as the systemd notify socket.
        command.env_clear().arg("proxy").arg("--detach");
        command.arg("--control").arg(config.exec_root.join(SOCKET_NAME));
        command.arg("--log").arg(config.exec_root.join(LOG_NAME));
        command.arg("--build").arg(&config.build);
        if let Some(data_root) = &config.data_root {
            command.arg("--data-root").arg(data_root);
        }
        if let Some(ip) = config.tunnel_ip {
            command.arg("--tunnel-ip").arg(ip.to_string());
        }
        if takeover {
            command.arg("--takeover");
        }
        for path in &config.cgroup_procs {
            command.arg("--cgroup").arg(path);
        }
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        let run = |source| DataplaneError::Run { binary: config.binary.clone(), source };
        let child = command.spawn().map_err(run)?;
        failpoint::hit(Point::ProxyStarted);
        let pid = child.id();
        let (done, wait) = std::sync::mpsc::sync_channel(1);
        // Wait on another thread, so that a hung program cannot block this one.
        let waiter = std::thread::Builder::new().name("proxy-start".to_owned());
        waiter
            .spawn(move || {
                if done.send(child.wait_with_output()).is_err() {
                    log::warn!("the proxy's start was cancelled");
                }
            })
            .map_err(run)?;
        match wait.recv_timeout(deadline.remaining()) {
            Ok(Ok(output)) if output.status.success() => Ok(()),
            Ok(Ok(output)) => {
                let text = String::from_utf8_lossy(&output.stderr).trim().to_owned();
                let message = if text.is_empty() { output.status.to_string() } else { text };
                Err(DataplaneError::Start(message))
            }
            Ok(Err(e)) => Err(run(e)),
            Err(_) => {
                let pid = Pid::from_raw(i32::try_from(pid).unwrap_or(i32::MAX));
                let result = kill(pid, Signal::SIGKILL);
                log_err!(warn, result, "cannot kill a proxy that hangs at startup");
                Err(DataplaneError::StartTimeout(config.timeout))
            }
        }
    }
}

impl ProxyConnection {
    fn request(&self, message: &Message, deadline: Deadline) -> Result<Message, DataplaneError> {
        self.channel.send(message, deadline).map_err(DataplaneError::Control)?;
        Ok(self.channel.recv(deadline).map_err(DataplaneError::Control)?.message)
    }

    fn send_identity(
        &mut self,
        identity: Option<Identity>,
        deadline: Deadline,
    ) -> Result<(), DataplaneError> {
        let Some(identity) = identity.filter(|it| self.identity.as_ref() != Some(it)) else {
            return Ok(());
        };
        match self.request(&Message::Identity(identity.clone()), deadline)? {
            Message::Applied(_) => {}
            // This node's published ports keep working without the certificate.
            Message::Refused(refused) => {
                log::error!("the proxy rejected this node's certificate: {}", refused.reason);
            }
            other => return Err(unexpected(&other)),
        }
        self.identity = Some(identity);
        Ok(())
    }

    fn set_routes(
        &mut self,
        table: &Arc<RouteTable>,
        deadline: Deadline,
    ) -> Result<Applied, DataplaneError> {
        let (full, base, delta) = match self.acked.take() {
            Some((old, version)) if old == *table && self.errors.is_empty() => {
                self.acked = Some((old, version));
                return Ok(Applied { version, errors: Vec::new(), omitted: 0 });
            }
            Some((old, version)) => (false, version, table.delta_from(&old)),
            None => (true, self.welcome.version, table.delta_from(&RouteTable::new())),
        };
        let version = base + 1;
        match self.send_changes(full, base, version, delta, deadline)? {
            Message::Applied(applied) if applied.version == version => {
                Ok(self.record_applied(table, applied))
            }
            // Another client changed the table; overwrite it with ours.
            Message::Refused(refused) if refused.reason == RefusalReason::VersionMismatch => {
                let all = table.delta_from(&RouteTable::new());
                let version = refused.version + 1;
                match self.send_changes(true, refused.version, version, all, deadline)? {
                    Message::Applied(applied) => Ok(self.record_applied(table, applied)),
                    Message::Refused(refused) => Err(DataplaneError::Refused(refused.reason)),
                    other => Err(unexpected(&other)),
                }
            }
            Message::Refused(refused) => Err(DataplaneError::Refused(refused.reason)),
            other => Err(unexpected(&other)),
        }
    }

    fn record_applied(&mut self, table: &Arc<RouteTable>, applied: Applied) -> Applied {
        failpoint::hit(Point::ProxyRoutesSet);
        self.acked = Some((Arc::clone(table), applied.version));
        self.errors.clone_from(&applied.errors);
        applied
    }

    fn send_changes(
        &self,
        full: bool,
        base: u64,
        version: u64,
        delta: skep_model::protocol::route::RouteDelta,
        deadline: Deadline,
    ) -> Result<Message, DataplaneError> {
        for change in changes(full, base, version, delta) {
            self.channel
                .send(&Message::Change(change), deadline)
                .map_err(DataplaneError::Control)?;
        }
        let response = self.channel.recv(deadline).map_err(DataplaneError::Control)?;
        Ok(response.message)
    }

    fn stats(&self, deadline: Deadline) -> Result<DataplaneStats, DataplaneError> {
        self.channel.send(&Message::Query, deadline).map_err(DataplaneError::Control)?;
        let mut all = DataplaneStats::default();
        loop {
            match self.channel.recv(deadline).map_err(DataplaneError::Control)?.message {
                Message::Stats(part) => {
                    all.totals = part.totals;
                    all.routes.extend(part.routes);
                    if part.part + 1 == part.parts {
                        break;
                    }
                }
                Message::Refused(refused) => return Err(DataplaneError::Refused(refused.reason)),
                other => return Err(unexpected(&other)),
            }
        }
        match self.request(&Message::PeersQuery, deadline)? {
            Message::Peers(peers) => Ok(DataplaneStats { peers: peers.peers, ..all }),
            other => Err(unexpected(&other)),
        }
    }
}

fn unexpected(message: &Message) -> DataplaneError {
    DataplaneError::Control(ControlError::Unexpected(format!("{message:?}")))
}
