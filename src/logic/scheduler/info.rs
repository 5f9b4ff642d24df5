//! Per-node resource accounting.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_base::id::ServiceId;
use skep_model::node::{Node, NodeState};
use skep_model::resource::Generic;
use skep_model::service::{Port, PublishMode};
use skep_model::task::Task;

use super::generic::GenericUsage;

/// A node and the resources held by its unfinished tasks.
#[derive(Clone, Debug)]
pub(crate) struct NodeInfo {
    pub(super) node: Arc<Node>,
    pub(super) state: NodeState,
    pub(super) tasks: u64,
    /// The number of those tasks by service.
    pub(super) services: BTreeMap<ServiceId, u64>,
    nano_cpus: u128,
    memory_bytes: u128,
    generic: GenericUsage,
    /// Host-mode ports of the tasks, by their numbers.
    host_ports: BTreeMap<u16, Vec<Port>>,
}

impl NodeInfo {
    pub(super) fn new(node: Arc<Node>, state: NodeState) -> Self {
        Self {
            node,
            state,
            tasks: 0,
            services: BTreeMap::new(),
            nano_cpus: 0,
            memory_bytes: 0,
            generic: GenericUsage::default(),
            host_ports: BTreeMap::new(),
        }
    }

    /// Adds an unfinished task's reservations.
    pub(super) fn add(&mut self, task: &Task) {
        let resources = &task.spec.resources;
        self.nano_cpus += u128::from(resources.reserve_nano_cpus);
        self.memory_bytes += u128::from(resources.reserve_memory_bytes);
        self.generic.add(task);
        for port in host_ports(task) {
            self.host_ports.entry(port.published).or_default().push(port.clone());
        }
        self.tasks += 1;
        *self.services.entry(task.service).or_default() += 1;
    }

    /// Releases the reservations of a task added before.
    pub(super) fn remove(&mut self, task: &Task) {
        let resources = &task.spec.resources;
        self.nano_cpus = self.nano_cpus.saturating_sub(resources.reserve_nano_cpus.into());
        self.memory_bytes = self.memory_bytes.saturating_sub(resources.reserve_memory_bytes.into());
        self.generic.remove(task);
        for port in host_ports(task) {
            if let Some(in_use) = self.host_ports.get_mut(&port.published) {
                let index = in_use.iter().position(|in_use| in_use == port);
                index.map(|index| in_use.swap_remove(index));
                if in_use.is_empty() {
                    self.host_ports.remove(&port.published);
                }
            }
        }
        self.tasks = self.tasks.saturating_sub(1);
        if let Some(count @ 2..) = self.services.remove(&task.service) {
            self.services.insert(task.service, count - 1);
        }
    }

    /// Whether the task's reservations fit.
    pub(super) fn has_capacity(&self, task: &Task) -> bool {
        let generic = &task.spec.resources.reserve_generic;
        self.has_cpu_and_memory(task) && (generic.is_empty() || self.claim(task).is_some())
    }

    /// Whether the resources already assigned to the task are still available.
    pub(super) fn still_fits(&self, task: &Task) -> bool {
        self.has_cpu_and_memory(task)
            && self.generic.still_fits(&self.node.description.generic, task)
    }

    fn has_cpu_and_memory(&self, task: &Task) -> bool {
        let (requested, capacity) = (&task.spec.resources, &self.node.description);
        let fits = |requested: u64, reserved: u128, total: u64| {
            requested == 0 || reserved + u128::from(requested) <= total.into()
        };
        fits(requested.reserve_nano_cpus, self.nano_cpus, capacity.nano_cpus)
            && fits(requested.reserve_memory_bytes, self.memory_bytes, capacity.memory_bytes)
    }

    /// The generic resources that the task would get here.
    pub(super) fn claim(&self, task: &Task) -> Option<Vec<Generic>> {
        self.generic.claim(&self.node.description.generic, task)
    }

    /// Whether the task's host-mode ports are free.
    pub(super) fn has_free_ports(&self, task: &Task) -> bool {
        host_ports(task).all(|port| {
            let in_use = self.host_ports.get(&port.published);
            !in_use.is_some_and(|in_use| in_use.iter().any(|in_use| in_use.conflicts_with(port)))
        })
    }
}

/// Host-mode ports with a fixed number. The node picks the others.
fn host_ports(task: &Task) -> impl Iterator<Item = &Port> {
    let host = |port: &&Port| port.mode == PublishMode::Host && port.published != 0;
    task.ports.iter().filter(host)
}
