//! The demo's simulated hosts: network namespaces, veth pairs and daemons. Creation fails if a
//! name is already in use; removal is idempotent.

use std::fs;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsFd as _;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, sethostname};
use skep_base::io_error::ignore_not_found;
use skep_host::install::start::{self, DaemonOptions};
use skep_host::net::{enter_or_create, unpin};
use skep_host::netlink::{NetlinkError, Route, RouteKind, Socket, VethPair};

use super::{Result, context};

/// Where `ip netns` looks for namespaces too.
const NETNS_DIR: &str = "/run/netns";

pub(super) const HOST_COUNT: u8 = 3;

/// The switch-side address of every veth pair.
const SWITCH_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 9, 0, 254);

/// Daemon exit timeout; a daemon stops its containers when the node leaves.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);

const MTU: u32 = 1500;

/// Protocol of the demo's routes (`RTPROT_STATIC`).
const RTPROT_STATIC: u8 = 4;

/// Names and paths of everything the demo creates.
#[derive(Debug)]
pub(super) struct DemoHosts {
    name: String,
    /// The binary.
    pub(super) exe: PathBuf,
}

impl DemoHosts {
    pub(super) fn new(name: &str) -> io::Result<Self> {
        Ok(Self { name: name.to_owned(), exe: std::env::current_exe()? })
    }

    pub(super) const fn address(node: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 9, 0, node)
    }

    /// A host's hostname, which is also its node name.
    pub(super) fn host_name(node: u8) -> String {
        format!("pi-{node}")
    }

    /// The socket of a host's daemon, as `-H` takes it.
    pub(super) fn socket(&self, node: u8) -> String {
        format!("unix://{}", self.exec_root(node).join("skep.sock").display())
    }

    /// The namespace of a host.
    pub(super) fn netns(&self, node: u8) -> PathBuf {
        Path::new(NETNS_DIR).join(format!("{}-{node}", self.name))
    }

    /// The namespace that connects the hosts, and from which clients send requests.
    pub(super) fn switch(&self) -> PathBuf {
        Path::new(NETNS_DIR).join(format!("{}-switch", self.name))
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// The directory of the demo's volatile files.
    pub(super) fn run_root(&self) -> PathBuf {
        Path::new("/run").join(&self.name)
    }

    fn exec_root(&self, node: u8) -> PathBuf {
        self.run_root().join(node.to_string())
    }

    fn data_dir(&self) -> PathBuf {
        Path::new("/var/lib").join(&self.name)
    }

    fn data_root(&self, node: u8) -> PathBuf {
        self.data_dir().join(node.to_string())
    }

    fn all_netns(&self) -> impl Iterator<Item = PathBuf> {
        (1..=HOST_COUNT).map(|node| self.netns(node)).chain([self.switch()])
    }

    /// Creates the namespaces and veth pairs and starts the daemons, outside any swarm.
    pub(super) fn create(&self) -> Result<()> {
        let mut paths = self.all_netns().chain([self.run_root(), self.data_dir()]);
        if let Some(existing) = paths.find(|path| path.symlink_metadata().is_ok()) {
            let reason = format!(
                "{} already exists (remove an earlier demo: skep demo --name {} --clean)",
                existing.display(),
                self.name
            );
            return Err(context("create the demo hosts")(reason));
        }
        for directory in [Path::new(NETNS_DIR), &self.run_root(), &self.data_dir()] {
            fs::create_dir_all(directory)
                .map_err(context(format!("create {}", directory.display())))?;
        }
        // The namespaces are mounted on the targets of these links. The machine's first
        // `ip netns add` mounts over `NETNS_DIR`, and a mount hidden there could not be removed.
        for (index, link) in self.all_netns().enumerate() {
            symlink(self.run_root().join(format!("netns{index}")), &link)
                .map_err(context(format!("create {}", link.display())))?;
        }
        in_netns(&self.switch(), || {
            loopback_up()?;
            let path = "/proc/sys/net/ipv4/ip_forward";
            fs::write(path, "1").map_err(context(format!("write {path}")))
        })?;
        for node in 1..=HOST_COUNT {
            self.create_veth(node)?;
            self.start_daemon(node)?;
        }
        Ok(())
    }

    fn create_veth(&self, node: u8) -> Result<()> {
        let netns = self.netns(node);
        in_netns(&netns, loopback_up)?;
        let netns_file =
            fs::File::open(&netns).map_err(context(format!("open {}", netns.display())))?;
        let operation = || format!("create the veth pair of host {node}");
        let address = Self::address(node);
        in_netns(&self.switch(), || {
            let mut socket = Socket::open().map_err(context(operation()))?;
            let port = port(node);
            let pair = VethPair {
                name: &port,
                mac: [2, 0x73, 0x6b, 0, 0, node],
                peer_name: "eth0",
                peer_mac: [2, 0x73, 0x6b, 0, 1, node],
                peer_netns: netns_file.as_fd(),
                mtu: MTU,
            };
            socket.create_veth(&pair).map_err(context(operation()))?;
            configure_interface(
                &mut socket,
                &port,
                SWITCH_ADDRESS,
                &[route(address, 32, RouteKind::Link)],
            )
            .map_err(context(operation()))
        })?;
        in_netns(&netns, || {
            let mut socket = Socket::open().map_err(context(operation()))?;
            let any_address = Ipv4Addr::UNSPECIFIED;
            let routes = [
                route(SWITCH_ADDRESS, 32, RouteKind::Link),
                route(any_address, 0, RouteKind::Gateway(SWITCH_ADDRESS)),
            ];
            configure_interface(&mut socket, "eth0", address, &routes).map_err(context(operation()))
        })
    }

    /// Connects a host to the switch, or disconnects it.
    pub(super) fn set_connected(&self, node: u8, connected: bool) -> Result<()> {
        let operation = || format!("change the link state of host {node}");
        in_netns(&self.switch(), || {
            let mut socket = Socket::open().map_err(context(operation()))?;
            let port = port(node);
            if connected {
                let routes = [route(Self::address(node), 32, RouteKind::Link)];
                return configure_interface(&mut socket, &port, SWITCH_ADDRESS, &routes)
                    .map_err(context(operation()));
            }
            let interface = socket.link(&port).map_err(context(operation()))?;
            let interface = interface.ok_or("interface not found").map_err(context(operation()))?;
            socket.set_down(&interface).map_err(context(operation()))
        })
    }

    /// Starts a host's daemon and waits until it is ready.
    pub(super) fn start_daemon(&self, node: u8) -> Result<()> {
        let options = DaemonOptions {
            exe: self.exe.clone(),
            host: self.socket(node),
            // The settings of this host's own daemon do not apply.
            config_file: Some("/dev/null".into()),
            data_root: Some(self.data_root(node)),
            exec_root: Some(self.exec_root(node)),
        };
        let name = Self::host_name(node);
        in_netns(&self.netns(node), || {
            unshare(CloneFlags::CLONE_NEWUTS)
                .and_then(|()| sethostname(&name))
                .map_err(context(format!("set the hostname {name}")))?;
            start::start_detached(&options).map_err(context(format!("start the daemon of {name}")))
        })
    }

    /// Signals a host's daemon and waits for it to exit. Returns false if none is running.
    pub(super) fn stop_daemon(&self, node: u8, signal: Signal) -> Result<bool> {
        let Some(pid) = self.daemon_pid(node) else { return Ok(false) };
        let operation = || format!("stop the daemon of {}", Self::host_name(node));
        kill(pid, signal).map_err(context(operation()))?;
        let started = Instant::now();
        while self.daemon_pid(node) == Some(pid) {
            if started.elapsed() > EXIT_TIMEOUT {
                let reason =
                    format!("process {pid} is still running after {} s", EXIT_TIMEOUT.as_secs());
                return Err(context(operation())(reason));
            }
            thread::sleep(Duration::from_millis(20));
        }
        Ok(true)
    }

    /// The process of a host's daemon.
    fn daemon_pid(&self, node: u8) -> Option<Pid> {
        let root = self.data_root(node);
        let pid: i32 = fs::read_to_string(root.join("lock")).ok()?.trim().parse().ok()?;
        // The PID may have been reused.
        let cmdline = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
        let root = root.as_os_str().as_encoded_bytes();
        let is_our_daemon = cmdline.split(|byte| *byte == 0).any(|arg| arg == root);
        is_our_daemon.then(|| Pid::from_raw(pid))
    }

    /// Removes the hosts and all their resources.
    pub(super) fn remove(&self) -> Result<()> {
        for node in 1..=HOST_COUNT {
            if self.daemon_pid(node).is_none() && self.data_root(node).exists() {
                // Only a daemon can stop the containers it left behind.
                self.start_daemon(node)?;
            }
            if self.daemon_pid(node).is_some() {
                self.leave(node)?;
                self.stop_daemon(node, Signal::SIGTERM)?;
            }
        }
        for netns in self.all_netns() {
            let operation = format!("remove {}", netns.display());
            unpin(&netns).map_err(context(operation.clone()))?;
            // An interrupted start leaves a link without a target.
            ignore_not_found(fs::remove_file(&netns)).map_err(context(operation))?;
        }
        for directory in [self.run_root(), self.data_dir()] {
            ignore_not_found(fs::remove_dir_all(&directory))
                .map_err(context(format!("remove {}", directory.display())))?;
        }
        Ok(())
    }

    fn leave(&self, node: u8) -> Result<()> {
        let operation = || format!("remove {} from the swarm", Self::host_name(node));
        let mut command = std::process::Command::new(&self.exe);
        command.args(["-H", &self.socket(node), "leave", "--force"]);
        let output = command.output().map_err(context(operation()))?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        if output.status.success() || stderr.contains("not part of a swarm") {
            return Ok(());
        }
        Err(context(operation())(stderr.trim().to_owned()))
    }
}

/// Runs `work` on a thread inside a network namespace, creating the namespace if needed.
pub(super) fn in_netns<T: Send>(
    netns: &Path,
    work: impl FnOnce() -> Result<T> + Send,
) -> Result<T> {
    let entered = || {
        enter_or_create(netns).map_err(context(format!("enter {}", netns.display())))?;
        work()
    };
    let result = thread::scope(|scope| scope.spawn(entered).join());
    result.unwrap_or_else(|_panic| Err(context("run in a namespace")("the thread panicked")))
}

fn port(node: u8) -> String {
    format!("port{node}")
}

const fn route(to: Ipv4Addr, prefix: u8, kind: RouteKind) -> Route {
    Route {
        destination: to,
        prefix,
        kind,
        link: None,
        source: None,
        metric: 0,
        protocol: RTPROT_STATIC,
    }
}

fn loopback_up() -> Result<()> {
    let up = || {
        let mut socket = Socket::open()?;
        match socket.link("lo")? {
            Some(interface) => socket.set_up(&interface),
            None => Ok(()),
        }
    };
    up().map_err(context("bring the loopback up"))
}

/// Brings up one end of a veth pair, with its address and routes.
fn configure_interface(
    socket: &mut Socket,
    name: &str,
    address: Ipv4Addr,
    routes: &[Route],
) -> std::result::Result<(), NetlinkError> {
    let Some(interface) = socket.link(name)? else { return Ok(()) };
    socket.add_address(&interface, address, 32, false)?;
    socket.set_up(&interface)?;
    for route in routes {
        socket.add_route(&Route { link: Some(interface.index), ..route.clone() })?;
    }
    Ok(())
}
