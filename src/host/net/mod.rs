//! Task networking on this node: a pinned namespace, veth pairs and addresses for each task, and
//! one shared nft table.
//!
//! Addresses are allocated elsewhere, and the proxy serves published ports. All state lives in the
//! kernel. A daemon recognises its resources by interface name and route marker, so
//! [`Net::list_tasks`] and [`Net::retain`] find anything that a crash between two steps leaves
//! behind.
//!
//! - Setup order: pin the namespace, create the veth, configure both ends, add host routes, add the
//!   task to the table. Each step is idempotent. Teardown runs in reverse.
//! - Until the last step all of the task's packets are dropped: the table matches interfaces by the
//!   daemon's prefix and accepts only listed sources.
//! - Every host-side interface has the same link-local gateway address and static neighbour
//!   entries. As in Docker, tasks reach the host at that address but cannot reach its loopback.
//!   `interfaces` describes the task's side.
//! - A `drop` in another program's table is final, so skep adds accept rules to the host's firewall
//!   (see `firewall`).
//!
//! Threads: any thread in the daemon's own network namespace may call, but only one call per task
//! at a time. Each setup runs on a helper thread that exits with the call. A lock serialises table
//! changes.

pub mod address;
pub mod connection_limits;
mod direct;
mod error;
pub mod files;
mod firewall;
mod forwarding;
mod gate;
mod host_networks;
mod interfaces;
mod kill_switch;
mod linger;
pub mod listeners;
mod mtu;
mod names;
mod netns;
mod network_manager;
mod nft;
pub mod path_mtu;
mod ports;
pub(crate) mod probe;
mod program;
pub mod reachability;
mod resolver;
mod ruleset;
mod shared;
mod steps;
mod sysctl;
mod table;
mod tunnel_routes;

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::{fs, thread};

pub use error::NetError;
pub use files::NAMESERVERS_DEFAULT;
pub use firewall::active_firewall;
pub use host_networks::{reachable_subnets, reload_name_servers};
pub use kill_switch::RESOLVER_MARK;
pub(crate) use names::DATA_ROOT_DEFAULT;
pub use names::Names;
pub use netns::{enter_or_create, unpin};
pub(crate) use nft::NftError;
pub(crate) use ruleset::{NetState, render, render_teardown};
use skep_base::id::{NetworkId, TaskId};
use skep_base::sync::Mutex;
use skep_model::network::{Connectivity, Subnet};
use skep_model::protocol::route::DirectRoutes;
use skep_os::failpoint;
use skep_os::failpoint::Point;

use self::nft::Nft;
use crate::netlink::{Link, Socket};

/// Maximum number of networks per task.
pub(crate) const ADDRESSES_MAX: usize = 64;

/// The `RTPROT_*` value that marks skep's routes. 0–63 are assigned to others.
const ROUTE_PROTOCOL: u8 = 83;

/// The interface group of the host's end of a veth whose task may not reach link-local addresses. The
/// kernel keeps the group with the interface, so the setting survives a rebuild of the table.
const NO_LINK_LOCAL_GROUP: u32 = 83;

/// MTU of a task's interface, unless the uplink's is smaller.
const MTU_MAX: u32 = 1500;

type Result<T> = std::result::Result<T, NetError>;

/// A daemon's network settings.
#[derive(Clone, Debug)]
pub struct NetConfig {
    /// Interface names, the table name and the gateway address are derived from this.
    pub data_root: PathBuf,
    /// Holds `netns/TASK`.
    pub exec_root: PathBuf,
    /// Allows routing between the node's other interfaces after the daemon has enabled forwarding.
    pub allow_transit: bool,
}

/// One address of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TaskAddress {
    pub network: NetworkId,
    pub address: Ipv4Addr,
    /// The network's subnet.
    pub subnet: Subnet,
    /// The gateway in that subnet.
    pub gateway: Ipv4Addr,
    /// The network's isolation mode.
    pub reach: Connectivity,
}

impl TaskAddress {
    /// 10.0.`n`.2/24, for probes of the kernel.
    fn example(n: u8, reach: Connectivity) -> Self {
        let [base, gateway, address] = [0, 1, 2].map(|host| Ipv4Addr::new(10, 0, n, host));
        let subnet = Subnet { base, prefix: 24 };
        Self { network: NetworkId::new(n.into()), address, subnet, gateway, reach }
    }
}

/// The desired network configuration of a task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskNet {
    pub task: TaskId,
    /// Not empty. The proxy connects to published ports at the first.
    pub addresses: Vec<TaskAddress>,
    /// Whether the task gets a default route.
    pub has_default_route: bool,
    /// Whether the node rejects the task's packets for link-local addresses.
    pub blocks_link_local: bool,
    /// Otherwise `eth0` has all addresses. Releases up to 0.7.0 manage only one link for each task.
    pub has_link_per_network: bool,
}

impl TaskNet {
    /// A task with one interface and a default route.
    #[must_use]
    pub const fn new(task: TaskId, addresses: Vec<TaskAddress>) -> Self {
        Self {
            task,
            addresses,
            has_default_route: true,
            blocks_link_local: false,
            has_link_per_network: false,
        }
    }
}

/// The network endpoint created for a task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskEndpoint {
    /// The pinned namespace, for the bundle.
    pub netns: PathBuf,
    /// The host's end of the first veth.
    pub link: String,
    /// The host's address as seen from the task.
    pub gateway: Ipv4Addr,
}

/// The steps of task network setup, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    /// The namespace is pinned.
    Pinned,
    /// The veth pair exists.
    Linked,
    /// Both ends are configured and up.
    Configured,
    /// The host has routes to the addresses.
    Routed,
    /// The table accepts the task's packets.
    Allowed,
}

/// In-memory state of the nft table.
#[derive(Debug, Default)]
struct TableState {
    /// This daemon created the table and has not removed it. If it is missing, another program
    /// removed it.
    installed: bool,
    /// The handle of the table when this daemon last wrote all of it.
    handle: Option<u64>,
    failed_legacy_change: Option<firewall::FailedChange>,
    /// A firewall may block traffic between tasks.
    is_blocked: bool,
    /// The routes for the proxy's last table, and those in the kernel if they are known.
    direct: Option<DirectRoutes>,
    applied_direct: Option<DirectRoutes>,
}

/// The network of one daemon's tasks.
#[derive(Debug)]
pub struct Net {
    config: NetConfig,
    names: Names,
    nft: Nft,
    /// The MTU for new tasks.
    mtu: AtomicU32,
    /// Held while table and guard routes change.
    table: Mutex<TableState>,
    /// Held while a task joins or leaves shared namespaces.
    shared: Mutex<()>,
}

impl Net {
    /// Rebuilds the nft table from the kernel's interfaces and routes, so that running tasks keep
    /// their connectivity.
    ///
    /// # Errors
    /// nft or a kernel feature is missing. The error names it.
    pub fn open(config: NetConfig) -> Result<Self> {
        let nft = Nft::find().map_err(NetError::Nft)?;
        let names = Names::new(&config.data_root);
        for dir in ["netns", "net"] {
            let path = config.exec_root.join(dir);
            fs::create_dir_all(&path).map_err(|source| NetError::File {
                operation: "create",
                path,
                source,
            })?;
        }
        network_manager::exempt_task_links(&names);
        let mut socket = Socket::open().map_err(NetError::Host)?;
        let mtu = mtu::uplink_mtu(&mut socket).map_err(NetError::Host)?.unwrap_or(MTU_MAX).into();
        let net =
            Self { config, names, nft, mtu, table: Mutex::default(), shared: Mutex::default() };
        net.recover_forwarding()?;
        net.replace_table(&mut socket, &mut net.table.lock())?;
        net.shared_dirs()?.into_iter().for_each(|dir| net.watch_tunnel(dir));
        Ok(net)
    }

    /// Current connectivity warnings: traffic blocked by other programs' rules, and host networks
    /// shadowed by swarm networks.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = self.reconcile_firewalls(&mut self.table.lock());
        warnings.extend(self.overlap_warnings());
        warnings.extend(self.foreign_route_warning());
        warnings.extend(self.transit_warning());
        warnings
    }

    /// The names this daemon uses.
    #[must_use]
    pub const fn names(&self) -> &Names {
        &self.names
    }

    /// Path of a task's pinned namespace.
    #[must_use]
    pub fn netns_path(&self, task: TaskId) -> PathBuf {
        self.config.exec_root.join("netns").join(task.to_string())
    }

    /// Sets up a task's namespace and interfaces. Idempotent. The container can then be created, but
    /// must not start before [`Net::allow_task`]. After a failure, [`Net::remove_task`] cleans up.
    pub fn setup_task(&self, task: &TaskNet) -> Result<TaskEndpoint> {
        self.ensure_until(task, Step::Configured)
    }

    /// Runs `work` on a helper thread in the task's network namespace.
    fn in_namespace(&self, task: TaskId, work: &(dyn Fn() -> Result<()> + Sync)) -> Result<()> {
        let enter_and_work = || {
            enter_or_create(&self.netns_path(task))
                .map_err(|source| NetError::Netns { task, source })?;
            work()
        };
        on_helper_thread(task, enter_and_work)
    }

    /// Routes the task's addresses to it and adds it to the table, so that its packets are accepted.
    /// No other task on the node may still have one of them.
    pub fn allow_task(&self, task: &TaskNet) -> Result<()> {
        let mut host = Socket::open().map_err(NetError::Host)?;
        self.setup(task, Step::Routed).add_host_routes(&mut host)?;
        self.allow_traffic(task)?;
        failpoint::hit(Point::NetLetThrough);
        Ok(())
    }

    /// Runs the setup steps up to and including `last`, which gives the same state as a crash after
    /// that step.
    pub fn ensure_until(&self, task: &TaskNet, last: Step) -> Result<TaskEndpoint> {
        validate(task)?;
        let mut host = Socket::open().map_err(NetError::Host)?;
        self.enable_forwarding(&mut host)?;
        let setup = self.setup(task, last);
        let helper_socket = Socket::open().map_err(NetError::Host)?;
        on_helper_thread(task.task, || setup.run_inside(helper_socket))?;
        setup.run_outside(&mut host)?;
        match last {
            Step::Routed => setup.add_host_routes(&mut host)?,
            Step::Allowed => self.allow_task(task)?,
            Step::Pinned | Step::Linked | Step::Configured => {}
        }
        Ok(setup.endpoint)
    }

    fn setup<'a>(&'a self, task: &'a TaskNet, last: Step) -> steps::Setup<'a> {
        let endpoint = TaskEndpoint {
            netns: self.netns_path(task.task),
            link: self.names.link(task.task),
            gateway: self.names.gateway,
        };
        let mtu = self.mtu.load(Ordering::Relaxed);
        steps::Setup { task, endpoint, names: &self.names, mtu, last }
    }

    /// Removes a task's network, after up to a minute if it has unsent data. Idempotent.
    ///
    /// # Errors
    /// Returns the first failure, but still runs the remaining steps.
    pub fn remove_task(&self, task: TaskId) -> Result<()> {
        let mut socket = Socket::open().map_err(NetError::Host)?;
        let mut links = self.task_links(&mut socket)?;
        links.retain(|link| self.names.is_link_of(task, &link.name));
        let mut unlinked = Ok(());
        if !links.is_empty() {
            log_err_chain!(warn, self.linger(task, &mut socket), "task {task} may lose data");
            unlinked = self.delete(&mut socket, &links);
        }
        if links.iter().all(|it| it.name != self.names.link(task)) && self.netns_path(task).exists()
        {
            unlinked = unlinked.and(self.clean_up_stale(&mut socket));
        }
        failpoint::hit(Point::NetUnlinked);
        let pinned =
            unpin(&self.netns_path(task)).map_err(|source| NetError::Netns { task, source });
        failpoint::hit(Point::NetUnpinned);
        unlinked.and(pinned).and(self.leave_shared(task))
    }

    /// Lists the tasks that have a complete or partial network on this node.
    pub fn list_tasks(&self) -> Result<BTreeSet<TaskId>> {
        let path = self.config.exec_root.join("netns");
        let failed = |source| NetError::File { operation: "list", path: path.clone(), source };
        let mut tasks = BTreeSet::new();
        for entry in fs::read_dir(&path).map_err(failed)? {
            let name = entry.map_err(failed)?.file_name();
            tasks.extend(name.to_str().and_then(|name| name.parse::<TaskId>().ok()));
        }
        let mut socket = Socket::open().map_err(NetError::Host)?;
        for link in self.task_links(&mut socket)? {
            tasks.extend(link.alias.and_then(|alias| alias.parse::<TaskId>().ok()));
        }
        Ok(tasks)
    }

    /// Removes the networks of all tasks not in `keep`, and orphaned interfaces. Returns the names
    /// of what was removed.
    ///
    /// # Errors
    /// Returns the first failure, but still removes the rest.
    pub fn retain(&self, keep: &BTreeSet<TaskId>) -> Result<Vec<String>> {
        let mut removed = Vec::new();
        let mut result = Ok(());
        for task in self.list_tasks()?.difference(keep) {
            result = result.and(self.remove_task(*task));
            removed.push(task.to_string());
        }
        let mut socket = Socket::open().map_err(NetError::Host)?;
        for link in self.task_links(&mut socket)? {
            if !keep.iter().any(|task| self.names.is_link_of(*task, &link.name)) {
                result = result.and(self.delete(&mut socket, std::slice::from_ref(&link)));
                removed.push(link.name);
            }
        }
        result.map(|()| removed)
    }

    /// Removes all task networks, the table and the routes. Disables IP forwarding if it was off
    /// originally and no other skep daemon runs on the host.
    ///
    /// # Errors
    /// Returns the first failure, but still removes the rest.
    pub fn teardown_all(&self) -> Result<()> {
        let tasks = self.retain(&BTreeSet::new()).map(|_| ());
        let mut socket = Socket::open().map_err(NetError::Host)?;
        let mut table = self.table.lock();
        *table = TableState::default();
        let mut routes = Ok(());
        for route in socket.routes().map_err(NetError::Host)?.iter().filter(|r| self.is_guard(r)) {
            routes = routes.and(socket.delete_route(route).map(|_| ()).map_err(NetError::Host));
        }
        routes = routes.and(table::reconcile_subnet_rules(&mut socket));
        let restored = self.restore_forwarding();
        let text = render_teardown(&self.names);
        let removed = self.nft.apply("remove the table", &text).map_err(NetError::Nft);
        let firewall = self.remove_firewall_rules();
        let local_delivery = socket.remove_mark_delivery(self.names.mark).map_err(NetError::Host);
        tasks.and(routes).and(removed).and(firewall).and(local_delivery).and(restored)
    }

    /// Restores the table if another program has removed it, or replaced it with a saved copy, which
    /// lacks the newer tasks. Returns true if it did.
    pub fn repair_table(&self) -> Result<bool> {
        let mut table = self.table.lock();
        if !table.installed {
            return Ok(false);
        }
        if table.handle.is_some() && table.handle == self.table_handle()? {
            return Ok(false);
        }
        let mut socket = Socket::open().map_err(NetError::Host)?;
        self.replace_table(&mut socket, &mut table)?;
        Ok(true)
    }

    /// Deletes a task's interfaces and their table entries. The lock is held throughout, because a
    /// table rebuild in between would add the interfaces back permanently.
    fn delete(&self, socket: &mut Socket, links: &[Link]) -> Result<()> {
        let table = self.table.lock();
        let denied = self.deny_traffic(socket, &table, links);
        failpoint::hit(Point::NetShutOut);
        let deleted = links.iter().try_for_each(|link| socket.delete_link(&link.name).map(drop));
        denied.and(deleted.map_err(NetError::Host))
    }
}

/// Runs `work` on a new thread, which may enter the task's network namespace.
fn on_helper_thread(task: TaskId, work: impl FnOnce() -> Result<()> + Send) -> Result<()> {
    thread::scope(|scope| {
        let thread = thread::Builder::new()
            .name("netns".to_owned())
            .spawn_scoped(scope, work)
            .map_err(|source| NetError::Thread { task, source })?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

fn validate(task: &TaskNet) -> Result<()> {
    let invalid = |detail: String| Err(NetError::BadTask { task: task.task, detail });
    if task.addresses.is_empty() || task.addresses.len() > ADDRESSES_MAX {
        return invalid(format!("{} addresses, not 1 to {ADDRESSES_MAX}", task.addresses.len()));
    }
    match task.addresses.iter().find(|a| !a.subnet.contains(a.address)) {
        Some(a) => invalid(format!("an address outside its network's subnet: {}", a.address)),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_addresses_are_validated() {
        let valid = TaskAddress::example(1, Connectivity::Full);
        let address = |d| TaskAddress { address: Ipv4Addr::new(10, 0, d, 9), ..valid };
        let task = |addresses| validate(&TaskNet::new(TaskId::new(1), addresses));
        assert!(task(vec![address(1)]).is_ok());
        assert!(task(vec![]).is_err());
        assert!(task(vec![address(1), address(2)]).is_err());
        assert!(task(vec![address(1); ADDRESSES_MAX + 1]).is_err());
    }
}
