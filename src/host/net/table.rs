//! Maintains the nft table and the guard routes, which are `unreachable` routes that cover each
//! cluster subnet. The whole table can be rebuilt from the kernel's interfaces and routes.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::thread;

use skep_base::id::TaskId;
use skep_model::network::{Connectivity, Subnet};
use skep_os::failpoint;
use skep_os::failpoint::Point;

use super::firewall::RuleEvents;
use super::nft::NftError;
use super::ruleset::{NetState, render, render_add, render_remove, render_teardown};
use super::{Net, NetError, ROUTE_PROTOCOL, Result, TableState, TaskNet};
use crate::netlink::{Link, Route, RouteKind, Socket, nft_tables};

impl Net {
    /// Adds a task's guard routes and table elements.
    pub(super) fn allow_traffic(&self, task: &TaskNet) -> Result<()> {
        let mut socket = Socket::open().map_err(NetError::Host)?;
        let mut table = self.table.lock();
        socket.deliver_marked(self.names.mark).map_err(NetError::Host)?;
        for address in &task.addresses {
            // Packets to unassigned addresses in the subnet must not leave through the default
            // route.
            let guard_route = self.guard_route(address.subnet, address.reach);
            socket
                .add_route(&guard_route)
                .and_then(|_| socket.add_subnet_rule(address.subnet))
                .map_err(|source| NetError::Task { task: task.task, source })?;
        }
        failpoint::hit(Point::NetGuarded);
        let links = (0..task.interfaces().len()).map(|it| self.names.nth_link(task.task, it));
        let sources = |link: String| task.addresses.iter().map(move |a| (link.clone(), a.address));
        let elements = NetState {
            sources: links.flat_map(sources).collect(),
            networks: task.addresses.iter().map(|a| (a.subnet, a.reach)).collect(),
        };
        match self.nft.apply("allow task traffic", &render_add(&self.names, &elements)) {
            Err(NftError::TableMissing) => {
                if table.installed {
                    log::warn!("another program has flushed the nft table; recreating it");
                }
                self.replace_table(&mut socket, &mut table)
            }
            result => result.map_err(NetError::Nft),
        }
    }

    /// Spawns a thread that restores the table whenever another program flushes it, as a restart of
    /// nftables.service does. Without the table, tasks are neither isolated nor masqueraded. The
    /// thread also reconciles the rules in the host's firewall when that changes. It runs until the
    /// process exits.
    pub fn watch_table(self: &Arc<Self>) -> Result<()> {
        let events = RuleEvents::open()?;
        let net = Arc::clone(self);
        let mut reported = Vec::new();
        let watch = move || loop {
            let repaired = events.wait(&net.names.table).and_then(|()| net.repair_table());
            match repaired {
                Ok(true) => {
                    log::warn!("another program removed or replaced the nft table; restored it")
                }
                Ok(false) => {
                    new_warnings(&mut reported, net.warnings())
                        .iter()
                        .for_each(|it| log::warn!("{it}"));
                }
                Err(error @ (NetError::Host(_) | NetError::Watch(_))) => {
                    log_chain!(error, error, "stopped watching the nft table");
                    return;
                }
                Err(error) => log::error!("cannot restore the nft table: {error}"),
            }
        };
        let thread = thread::Builder::new().name("nft".to_owned()).spawn(watch);
        thread.map(|_| ()).map_err(NetError::Watch)
    }

    /// Removes a task's sources from the table, along with networks that no other task uses.
    pub(super) fn deny_traffic(
        &self,
        socket: &mut Socket,
        _lock: &TableState,
        links: &[Link],
    ) -> Result<()> {
        let routes = socket.routes().map_err(NetError::Host)?;
        let unused = self.unused_guards(socket, &routes, links)?;
        let elements = NetState {
            sources: sources(links, &routes),
            networks: unused.iter().filter_map(|r| self.guarded_network(r)).collect(),
        };
        match self.nft.apply("deny task traffic", &render_remove(&self.names, &elements)) {
            Err(NftError::TableMissing) => {}
            result => result.map_err(NetError::Nft)?,
        }
        delete_all(socket, unused)
    }

    /// Cleans up after an interface that disappeared with its namespace.
    pub(super) fn clean_up_stale(&self, socket: &mut Socket) -> Result<()> {
        let mut table = self.table.lock();
        let routes = socket.routes().map_err(NetError::Host)?;
        let unused = self.unused_guards(socket, &routes, &[])?;
        delete_all(socket, unused)?;
        self.replace_table(socket, &mut table)
    }

    /// The guard routes of networks that have no local task, ignoring the interfaces `leaving`.
    fn unused_guards<'a>(
        &self,
        socket: &mut Socket,
        routes: &'a [Route],
        leaving: &[Link],
    ) -> Result<Vec<&'a Route>> {
        let mut links: BTreeSet<u32> = self.task_links(socket)?.iter().map(|l| l.index).collect();
        links.retain(|index| leaving.iter().all(|it| it.index != *index));
        let remains = |r: &&Route| r.link.is_some_and(|link| links.contains(&link));
        let tasks: Vec<Ipv4Addr> = routes
            .iter()
            .filter(|r| is_task_route(r) && remains(r))
            .map(|r| r.destination)
            .collect();
        let used =
            |guard_route: &Route| tasks.iter().any(|task| guard_route.subnet().contains(*task));
        Ok(routes.iter().filter(|r| self.is_guard(r) && !used(r)).collect())
    }

    /// Rebuilds the table from the kernel's interfaces and routes.
    pub(super) fn replace_table(&self, socket: &mut Socket, table: &mut TableState) -> Result<()> {
        let links = self.task_links(socket)?;
        let routes = socket.routes().map_err(NetError::Host)?;
        let networks = routes.iter().filter_map(|it| self.guarded_network(it)).collect();
        let state = NetState { sources: sources(&links, &routes), networks };
        socket.deliver_marked(self.names.mark).map_err(NetError::Host)?;
        reconcile_subnet_rules(socket)?;
        let text = render(&self.names, &state) + &self.transit_rules();
        table.installed = true;
        table.handle = None;
        table.applied_direct = None;
        if let Err(error) = self.nft.apply("create the table", &text) {
            // The table of another release may define a set or a chain differently.
            log::debug!("deleting the nft table first: {error}");
            let text = render_teardown(&self.names) + &text;
            self.nft.apply("create the table", &text).map_err(NetError::Nft)?;
        }
        table.handle = self.table_handle()?;
        self.reconcile_firewalls(table).iter().for_each(|warning| log::warn!("{warning}"));
        Ok(())
    }

    /// The handle of the table in the kernel, if it exists.
    pub(super) fn table_handle(&self) -> Result<Option<u64>> {
        let tables = nft_tables().map_err(NetError::Host)?;
        Ok(tables.iter().find(|table| table.name == self.names.table).map(|table| table.handle))
    }

    /// Lists this daemon's interfaces, identified by name and alias.
    pub(super) fn task_links(&self, socket: &mut Socket) -> Result<Vec<Link>> {
        let mut links = socket.links().map_err(NetError::Host)?;
        links.retain(|link| self.is_task_link(link));
        Ok(links)
    }

    /// Whether the interface belongs to this daemon. A missing alias counts as a match, since a
    /// crash can occur before it is set.
    pub(super) fn is_task_link(&self, link: &Link) -> bool {
        let label = link.alias.as_deref().map(str::parse::<TaskId>);
        self.names.owns(&link.name)
            && label
                .is_none_or(|task| task.is_ok_and(|task| self.names.is_link_of(task, &link.name)))
    }

    const fn guard_route(&self, subnet: Subnet, reach: Connectivity) -> Route {
        Route {
            destination: subnet.base,
            prefix: subnet.prefix,
            kind: RouteKind::Unreachable,
            link: None,
            source: None,
            metric: self.names.guard_metric(reach),
            protocol: ROUTE_PROTOCOL,
        }
    }

    pub(super) fn is_guard(&self, route: &Route) -> bool {
        self.guarded_network(route).is_some()
    }

    /// The network that a route guards, if it is a guard route.
    pub(super) fn guarded_network(&self, route: &Route) -> Option<(Subnet, Connectivity)> {
        let reach =
            self.names.decode_guard_metric(route.metric).filter(|_| is_guard_route(route))?;
        Some((route.subnet(), reach))
    }
}

/// Returns the warnings that are new since the last call, because firewall rules change often.
fn new_warnings(last: &mut Vec<String>, current: Vec<String>) -> Vec<String> {
    let added = current.iter().filter(|it| !last.contains(it)).cloned().collect();
    *last = current;
    added
}

/// The valid pairs of interface and source. A task may use each of its addresses on each of its links.
fn sources(links: &[Link], routes: &[Route]) -> BTreeSet<(String, Ipv4Addr)> {
    let mut sources = BTreeSet::new();
    for route in routes.iter().filter(|it| is_task_route(it)) {
        let Some(link) = links.iter().find(|it| Some(it.index) == route.link) else { continue };
        let is_sibling =
            |it: &&Link| it.index == link.index || (it.alias.is_some() && it.alias == link.alias);
        sources
            .extend(links.iter().filter(is_sibling).map(|it| (it.name.clone(), route.destination)));
    }
    sources
}

/// Whether this is a guard route of any daemon.
const fn is_guard_route(route: &Route) -> bool {
    route.protocol == ROUTE_PROTOCOL && matches!(route.kind, RouteKind::Unreachable)
}

pub(super) const fn is_task_route(route: &Route) -> bool {
    route.protocol == ROUTE_PROTOCOL && route.prefix == 32 && matches!(route.kind, RouteKind::Link)
}

fn delete_all(socket: &mut Socket, routes: Vec<&Route>) -> Result<()> {
    if routes.is_empty() {
        return Ok(());
    }
    for route in routes {
        socket.delete_route(route).map_err(NetError::Host)?;
    }
    reconcile_subnet_rules(socket)
}

/// Keeps one routing rule for each subnet that has a guard route of any daemon, so that the subnet
/// takes precedence over a VPN's routing table. A daemon adds the route before the rule, so reading
/// them in the opposite order never finds another daemon's new rule without its route.
pub(super) fn reconcile_subnet_rules(socket: &mut Socket) -> Result<()> {
    let rules = socket.subnet_rules().map_err(NetError::Host)?;
    let routes = socket.routes().map_err(NetError::Host)?;
    let guarded: Vec<Subnet> =
        routes.iter().filter(|r| is_guard_route(r)).map(Route::subnet).collect();
    for subnet in guarded.iter().filter(|subnet| !rules.contains(subnet)) {
        socket.add_subnet_rule(*subnet).map_err(NetError::Host)?;
    }
    for subnet in rules.iter().filter(|subnet| !guarded.contains(subnet)) {
        socket.delete_subnet_rule(*subnet).map_err(NetError::Host)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_repeats_only_after_it_cleared() {
        let mut last = Vec::new();
        let mut reported = |current: &[&str]| {
            new_warnings(&mut last, current.iter().map(|it| (*it).to_owned()).collect()).join(" ")
        };
        assert_eq!([reported(&["a"]), reported(&["a", "b"]), reported(&["b"])], ["a", "b", ""]);
        assert_eq!(reported(&["a", "b"]), "a");
    }
}
