//! Records when tasks entered and left the routes, to distinguish a lost task's replacement from
//! the replicas that ran beside it.
//!
//! A replica is no replacement. If a switch fails, a node still reaches its own replicas, and its
//! connections to the others must continue afterwards.

use std::collections::{BTreeMap, BTreeSet};

use skep_base::id::TaskId;
use skep_model::protocol::route::{OverlayKey, OverlayRoute, RouteTable};

use crate::net::liveness::OUTAGE_US_MAX;

/// How long a task is remembered after it has left the routes.
const RETENTION_US: u64 = 2 * OUTAGE_US_MAX;

/// Maximum remembered tasks that have left the routes. Further ones are forgotten at once.
const DEPARTED_MAX: usize = 4_096;

/// The tasks of the current and of recent tables. Empty on a node without peers.
#[derive(Debug, Default)]
pub(super) struct History {
    records: BTreeMap<TaskId, Record>,
    updated_at: u64,
}

#[derive(Debug)]
struct Record {
    /// A task that returns keeps this time.
    entered_at: u64,
    left_at: Option<u64>,
    /// The `tasks.SERVICE` names that listed the task when it left.
    names: Vec<OverlayKey>,
}

impl History {
    /// Records the change from the table `old` to `new`.
    pub(super) fn update(&mut self, old: &RouteTable, new: &RouteTable, now: u64) {
        if !new.overlays().any(|route| matches!(route, OverlayRoute::Peer { .. })) {
            return *self = Self::default();
        }
        // The times order the updates, but those of one event loop iteration have the same `now`.
        let now = now.max(self.updated_at + 1);
        self.updated_at = now;
        let present = tasks(new);
        let (mut departed, mut has_departures) = (0, false);
        self.records.retain(|task, record| {
            if present.contains(task) {
                (record.left_at, record.names) = (None, Vec::new());
                return true;
            }
            departed += 1;
            has_departures |= record.left_at.is_none();
            now - *record.left_at.get_or_insert(now) < RETENTION_US && departed <= DEPARTED_MAX
        });
        for task in present {
            let record = Record { entered_at: now, left_at: None, names: Vec::new() };
            self.records.entry(task).or_insert(record);
        }
        if has_departures {
            self.record_names(old);
        }
    }

    fn record_names(&mut self, old: &RouteTable) {
        for route in old.overlays() {
            let OverlayRoute::Name { name, addresses, .. } = route else { continue };
            for address in addresses.iter().filter(|_| name.starts_with("tasks.")) {
                if let Some(OverlayRoute::Task { task, .. }) =
                    old.overlay(&OverlayKey::Task(*address))
                    && let Some(record) =
                        self.records.get_mut(task).filter(|it| it.left_at.is_some())
                {
                    record.names.push(route.key());
                }
            }
        }
    }

    /// Whether `lost` has left the routes, and `task` of the same service has entered them since.
    pub(super) fn replaces(&self, task: TaskId, lost: TaskId) -> bool {
        // A forgotten task left long ago.
        let left_at = self.records.get(&lost).map_or(Some(0), |record| record.left_at);
        left_at.zip(self.records.get(&task)).is_some_and(|(left_at, it)| it.entered_at >= left_at)
    }

    /// The DNS names that list the other tasks of the service of `lost`.
    pub(super) fn names(&self, lost: TaskId) -> &[OverlayKey] {
        self.records.get(&lost).map_or(&[], |record| &record.names)
    }
}

fn tasks(table: &RouteTable) -> BTreeSet<TaskId> {
    let backends = table.listeners().flat_map(|listener| &listener.backends);
    let mut tasks: BTreeSet<TaskId> = backends.map(|backend| backend.task).collect();
    for route in table.overlays() {
        match route {
            OverlayRoute::Service { backends, .. } => {
                tasks.extend(backends.iter().map(|backend| backend.task));
            }
            OverlayRoute::Task { task, .. } => tasks.extend([*task]),
            _ => {}
        }
    }
    tasks
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, SocketAddr};

    use skep_base::id::{NetworkId, NodeId};
    use skep_model::protocol::route::Backend;

    use super::*;
    use crate::routing::{Routes, Target};

    const NETWORK: NetworkId = NetworkId::new(1);
    const VIP: u8 = 99;

    fn address(host: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 0, 0, host)
    }

    /// One service. The last digit of a task's number is its address, so 11 borrows that of 1.
    fn table(tasks: &[u8]) -> RouteTable {
        let (network, node) = (NETWORK, NodeId::new(2));
        let mut routes = vec![OverlayRoute::Peer { node, address: (address(200), 1).into() }];
        let (mut backends, mut addresses) = (Vec::new(), Vec::new());
        for number in tasks {
            let (task, address) = (TaskId::new((*number).into()), address(number % 10));
            routes.push(OverlayRoute::Task { address, network, task, node: Some(node) });
            backends.push(Backend { task, addr: (address, 0).into(), node: Some(node) });
            addresses.push(address);
        }
        routes.push(OverlayRoute::Service { address: address(VIP), network, backends });
        routes.push(OverlayRoute::Name { network, name: "tasks.web".into(), addresses });
        let mut table = RouteTable::new();
        routes.into_iter().for_each(|route| table.insert_overlay(route).unwrap());
        table
    }

    #[test]
    fn only_a_task_that_is_new_since_the_loss_is_a_replacement() {
        type Tasks = &'static [u8];
        let cases: [(&str, &[Tasks], Tasks); 8] = [
            ("no replacement", &[&[1], &[]], &[]),
            ("a later replacement", &[&[1], &[], &[2]], &[2]),
            ("in one update", &[&[1, 2], &[2, 3]], &[3]),
            ("a borrowed address", &[&[1], &[], &[11]], &[1]),
            ("the task is still listed", &[&[1], &[1, 2]], &[]),
            ("the task has returned", &[&[1], &[], &[2], &[1, 2]], &[]),
            ("a replica", &[&[1], &[1, 2], &[2]], &[]),
            ("a replica that returns first", &[&[1, 2], &[1], &[], &[2]], &[]),
        ];
        for (case, tables, expected) in cases {
            let mut routes = Routes::default();
            for (version, tasks) in (1..).zip(tables) {
                // All updates arrive at the same time, so only their order counts.
                routes.update(table(tasks), version, 1);
            }
            let expected: Vec<SocketAddr> =
                expected.iter().map(|host| (address(*host), 80).into()).collect();
            // The client dialled the virtual IP, or the task's own address.
            for host in [VIP, 1] {
                let target = Target::Address { network: NETWORK, address: address(host), port: 80 };
                let found = routes.replacements(target, TaskId::new(1));
                assert_eq!(found.iter().map(|it| it.addr).collect::<Vec<_>>(), expected, "{case}");
            }
        }
    }

    #[test]
    fn udp_session_ends_when_another_task_borrows_its_address() {
        let target = Target::Address { network: NETWORK, address: address(1), port: 53 };
        let mut routes = Routes::default();
        routes.update(table(&[1]), 1, 1);
        let slot = routes.pick(target, &[], 1).unwrap().slot;
        assert!(routes.is_listed(target, slot));
        routes.update(table(&[11]), 2, 2);
        assert!(!routes.is_listed(target, slot));
    }

    #[test]
    fn departed_tasks_are_forgotten() {
        let mut history = History::default();
        history.update(&table(&[]), &table(&[1]), 1);
        history.update(&table(&[1]), &table(&[2]), 2);
        assert_eq!(history.records.len(), 2);
        history.update(&table(&[2]), &table(&[2]), 2 + RETENTION_US);
        assert_eq!(history.records.len(), 1);
        assert!(history.replaces(TaskId::new(2), TaskId::new(1)));
    }
}
