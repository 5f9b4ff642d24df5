//! The daemon's client for the data plane proxy: finds or starts the proxy and keeps its routes up
//! to date.
//!
//! Blocking, with a deadline on every call; used from one thread. The proxy outlives the daemon, so
//! the client owns only a connection, and starts a new proxy if the old one has died.
//! [`Dataplane::set_routes`] takes the full table and sends the difference.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::host::failpoint::{self, Point};
use crate::host::os::seqpacket::{Channel, ControlError, Deadline};
use crate::model::control::parts::changes;
use crate::model::control::{
    Applied, Hello, Identity, Message, PeerStats, PortError, Reason, RouteStats, Shutdown, Totals,
    Welcome,
};
use crate::model::route::RouteTable;

/// Name of the control socket in the exec root.
pub const SOCKET_NAME: &str = "proxy.sock";

/// Name of the proxy's log in the exec root; at most 64 KiB of each proxy.
pub const LOG_NAME: &str = "proxy.log";

/// Maximum attempts per call when the proxy dies during it.
const TRIES_MAX: u32 = 3;

/// Maximum attempts to start a proxy.
const STARTS_MAX: u32 = 7;

/// Linear backoff step between failed starts. The total is a few seconds, because a slow disk can
/// delay the socket of another proxy that holds the lock for that long.
const START_PAUSE: Duration = Duration::from_millis(200);

/// How the proxy of an exec root is found and started.
#[derive(Clone, Debug)]
pub struct DataplaneConfig {
    /// Where the control socket, the lock and the log of the proxy are.
    pub exec_root: PathBuf,
    /// The daemon's data root, from which the proxy derives what the packet rules redirect to it.
    /// Without it, the proxy serves only published ports.
    pub data_root: Option<PathBuf>,
    /// The program to start, `skep` itself.
    pub binary: PathBuf,
    /// This build's name. A proxy from another build is replaced by takeover.
    pub build: String,
    /// `cgroup.procs` files that the proxy enters, one for each hierarchy.
    pub cgroup_procs: Vec<PathBuf>,
    /// Timeout for each call.
    pub deadline: Duration,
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
    StartLate(Duration),
    /// The control socket failed.
    #[error("cannot communicate with the proxy")]
    Control(#[source] ControlError),
    /// The proxy rejected the request.
    #[error("the proxy refused: {0}")]
    Refused(Reason),
}

/// The connection to the proxy of one exec root.
#[derive(Debug)]
pub struct Dataplane {
    config: DataplaneConfig,
    link: Option<Link>,
    last: RouteTable,
    identity: Option<Identity>,
}

#[derive(Debug)]
struct Link {
    channel: Channel,
    welcome: Welcome,
    /// The table and version that the proxy has applied, if known.
    acked: Option<(RouteTable, u64)>,
    errors: Vec<PortError>,
    /// The node credentials last sent to the proxy.
    identity: Option<Identity>,
}

/// All counters of the proxy.
#[derive(Clone, Debug, Default)]
pub struct DataplaneStats {
    /// Process-wide counters.
    pub totals: Totals,
    /// Per-listener counters.
    pub routes: Vec<RouteStats>,
    /// Counters for connections to other nodes' proxies.
    pub peers: Vec<PeerStats>,
}

impl Dataplane {
    /// Connects to the exec root's proxy. Starts one if none is running, or starts a takeover if it
    /// is from another build.
    pub fn connect_or_spawn(config: DataplaneConfig) -> Result<Self, DataplaneError> {
        let until = Deadline::after(config.deadline);
        let mut dataplane = Self { config, link: None, last: RouteTable::new(), identity: None };
        dataplane.link(until)?;
        Ok(dataplane)
    }

    /// Like [`Self::connect_or_spawn`], but `None` where no proxy runs.
    ///
    /// # Errors
    /// A proxy is running but the handshake fails.
    pub fn connect(config: DataplaneConfig) -> Result<Option<Self>, DataplaneError> {
        let until = Deadline::after(config.deadline);
        let mut dataplane = Self { config, link: None, last: RouteTable::new(), identity: None };
        match dataplane.greet(until) {
            Ok(link) => {
                dataplane.link = Some(link);
                Ok(Some(dataplane))
            }
            Err(ControlError::Nobody { .. }) => Ok(None),
            Err(e) => Err(DataplaneError::Control(e)),
        }
    }

    /// Applies `table`; connections on retained listeners are unaffected. `Applied::errors` lists
    /// ports that could not be opened; every call retries them.
    ///
    /// # Errors
    /// If the update fails, the next call sends the table again.
    pub fn set_routes(&mut self, table: &RouteTable) -> Result<Applied, DataplaneError> {
        self.last.clone_from(table);
        self.persist(|link, table, until| link.set_routes(table, until))
    }

    /// Sets the credentials for authenticating to other nodes' proxies, effective from the next
    /// call. Without them, only local tasks are reachable.
    pub fn identify(&mut self, identity: Option<Identity>) {
        self.identity = identity;
    }

    /// Reads the proxy's counters over a separate connection, without changing its routes. `None`
    /// if no proxy is running.
    pub fn look(config: DataplaneConfig) -> Result<Option<DataplaneStats>, DataplaneError> {
        let until = Deadline::after(config.deadline);
        let link = Self::connect(config)?.and_then(|it| it.link);
        link.map(|link| link.stats(until)).transpose()
    }

    /// The proxy's counters.
    pub fn stats(&mut self) -> Result<DataplaneStats, DataplaneError> {
        self.persist(|link, _, until| link.stats(until))
    }

    /// The proxy's process and build, from the last handshake.
    #[must_use]
    pub fn welcome(&self) -> Option<&Welcome> {
        self.link.as_ref().map(|link| &link.welcome)
    }

    /// Stops the proxy and any proxies it took over from. With `drain`, open connections may finish
    /// first. Does nothing if no proxy is running.
    pub fn shutdown(mut self, drain: bool) -> Result<(), DataplaneError> {
        let until = Deadline::after(self.config.deadline);
        let link = match self.link.take() {
            Some(link) => link,
            None => match self.greet(until) {
                Err(ControlError::Nobody { .. }) => return Ok(()),
                link => link.map_err(DataplaneError::Control)?,
            },
        };
        let told = link.channel.send(&Message::Shutdown(Shutdown { drain }), until);
        match told.and_then(|()| link.channel.recv(until).map(|received| received.message)) {
            Ok(Message::Bye) | Err(ControlError::Gone) => {}
            Ok(other) => return Err(unexpected(&other)),
            Err(e) => return Err(DataplaneError::Control(e)),
        }
        if drain {
            return Ok(());
        }
        // The connection closes when the proxy exits.
        match link.channel.recv(until) {
            Err(ControlError::Gone) => Ok(()),
            Ok(other) => Err(unexpected(&other.message)),
            Err(e) => Err(DataplaneError::Control(e)),
        }
    }

    /// Runs `work`, retrying with a new proxy if the current one has died.
    fn persist<T>(
        &mut self,
        mut work: impl FnMut(&mut Link, &RouteTable, Deadline) -> Result<T, DataplaneError>,
    ) -> Result<T, DataplaneError> {
        let until = Deadline::after(self.config.deadline);
        let mut tries = 0;
        loop {
            tries += 1;
            let (table, identity) = (self.last.clone(), self.identity.clone());
            let result = self.link(until).and_then(|link| {
                link.identify(identity, until)?;
                if link.acked.is_none() {
                    link.set_routes(&table, until)?;
                }
                work(link, &table, until)
            });
            let again = match &result {
                Err(DataplaneError::Control(ControlError::Late(_))) => false,
                Err(DataplaneError::Control(_)) => true,
                Err(DataplaneError::Refused(reason)) => *reason == Reason::Leaving,
                Err(_) | Ok(_) => false,
            };
            if result.is_err() {
                // A partial response may still be in flight.
                self.link = None;
            }
            if !again || tries == TRIES_MAX || until.is_over() {
                return result;
            }
        }
    }

    fn link(&mut self, until: Deadline) -> Result<&mut Link, DataplaneError> {
        let link = match self.link.take() {
            Some(link) => link,
            None => self.find_or_start(until)?,
        };
        Ok(self.link.insert(link))
    }

    fn find_or_start(&self, until: Deadline) -> Result<Link, DataplaneError> {
        let mut tries = 0;
        loop {
            tries += 1;
            let started = match self.greet(until) {
                Ok(link) if link.welcome.build == self.config.build => return Ok(link),
                Ok(_) => self.start(true, until),
                Err(ControlError::Nobody { .. } | ControlError::Gone) => self.start(false, until),
                Err(e) => return Err(DataplaneError::Control(e)),
            };
            // Another daemon may have just started a proxy that is not listening yet, or the old
            // proxy has just exited. Retry.
            let pause = START_PAUSE * tries;
            match started {
                Ok(()) => {}
                Err(DataplaneError::Start(_)) if tries < STARTS_MAX && pause < until.left() => {
                    std::thread::sleep(pause);
                }
                Err(e) => return Err(e),
            }
            if tries > STARTS_MAX {
                return Err(DataplaneError::Control(until.late()));
            }
        }
    }

    fn greet(&self, until: Deadline) -> Result<Link, ControlError> {
        let channel = Channel::connect(&self.config.exec_root.join(SOCKET_NAME))?;
        channel.send(&Message::Hello(Hello { build: self.config.build.clone() }), until)?;
        match channel.recv(until)?.message {
            Message::Welcome(welcome) => {
                Ok(Link { channel, welcome, acked: None, errors: Vec::new(), identity: None })
            }
            other => Err(ControlError::Unexpected(format!("{other:?}"))),
        }
    }

    /// Runs `skep proxy --detach`, which returns when the proxy listens.
    fn start(&self, takeover: bool, until: Deadline) -> Result<(), DataplaneError> {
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
        match wait.recv_timeout(until.left()) {
            Ok(Ok(output)) if output.status.success() => Ok(()),
            Ok(Ok(output)) => {
                let text = String::from_utf8_lossy(&output.stderr).trim().to_owned();
                let said = if text.is_empty() { output.status.to_string() } else { text };
                Err(DataplaneError::Start(said))
            }
            Ok(Err(e)) => Err(run(e)),
            Err(_) => {
                let pid = Pid::from_raw(i32::try_from(pid).unwrap_or(i32::MAX));
                if let Err(errno) = kill(pid, Signal::SIGKILL) {
                    log::warn!("cannot kill a proxy that hangs at startup: {errno}");
                }
                Err(DataplaneError::StartLate(config.deadline))
            }
        }
    }
}

impl Link {
    fn ask(&self, question: &Message, until: Deadline) -> Result<Message, DataplaneError> {
        self.channel.send(question, until).map_err(DataplaneError::Control)?;
        Ok(self.channel.recv(until).map_err(DataplaneError::Control)?.message)
    }

    fn identify(
        &mut self,
        identity: Option<Identity>,
        until: Deadline,
    ) -> Result<(), DataplaneError> {
        let Some(identity) = identity.filter(|it| self.identity.as_ref() != Some(it)) else {
            return Ok(());
        };
        match self.ask(&Message::Identity(identity.clone()), until)? {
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
        table: &RouteTable,
        until: Deadline,
    ) -> Result<Applied, DataplaneError> {
        let (full, base, delta) = match self.acked.take() {
            Some((old, version)) if old == *table && self.errors.is_empty() => {
                self.acked = Some((old, version));
                return Ok(Applied { version, errors: Vec::new(), omitted: 0 });
            }
            Some((old, version)) => (false, version, table.since(&old)),
            None => (true, self.welcome.version, table.since(&RouteTable::new())),
        };
        let version = base + 1;
        match self.send_changes(full, base, version, delta, until)? {
            Message::Applied(applied) if applied.version == version => {
                Ok(self.remember(table, applied))
            }
            // Another client changed the table; overwrite it with ours.
            Message::Refused(refused) if refused.reason == Reason::OtherVersion => {
                let all = table.since(&RouteTable::new());
                let version = refused.version + 1;
                match self.send_changes(true, refused.version, version, all, until)? {
                    Message::Applied(applied) => Ok(self.remember(table, applied)),
                    Message::Refused(refused) => Err(DataplaneError::Refused(refused.reason)),
                    other => Err(unexpected(&other)),
                }
            }
            Message::Refused(refused) => Err(DataplaneError::Refused(refused.reason)),
            other => Err(unexpected(&other)),
        }
    }

    fn remember(&mut self, table: &RouteTable, applied: Applied) -> Applied {
        failpoint::hit(Point::ProxyRoutesSet);
        self.acked = Some((table.clone(), applied.version));
        self.errors.clone_from(&applied.errors);
        applied
    }

    fn send_changes(
        &self,
        full: bool,
        base: u64,
        version: u64,
        delta: crate::model::route::RouteDelta,
        until: Deadline,
    ) -> Result<Message, DataplaneError> {
        for change in changes(full, base, version, delta) {
            self.channel.send(&Message::Change(change), until).map_err(DataplaneError::Control)?;
        }
        let answer = self.channel.recv(until).map_err(DataplaneError::Control)?;
        Ok(answer.message)
    }

    fn stats(&self, until: Deadline) -> Result<DataplaneStats, DataplaneError> {
        self.channel.send(&Message::Query, until).map_err(DataplaneError::Control)?;
        let mut all = DataplaneStats::default();
        loop {
            match self.channel.recv(until).map_err(DataplaneError::Control)?.message {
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
        match self.ask(&Message::PeersQuery, until)? {
            Message::Peers(peers) => Ok(DataplaneStats { peers: peers.peers, ..all }),
            other => Err(unexpected(&other)),
        }
    }
}

fn unexpected(message: &Message) -> DataplaneError {
    DataplaneError::Control(ControlError::Unexpected(format!("{message:?}")))
}
