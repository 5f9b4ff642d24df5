//! Per-node resource accounting.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::generic::Held;
use crate::model::node::{Node, NodeState};
use crate::model::resource::Generic;
use crate::model::service::{Port, PublishMode};
use crate::model::task::Task;

/// A node and the resources held by its unfinished tasks.
#[derive(Clone, Debug)]
pub struct NodeInfo {
    pub(super) node: Arc<Node>,
    pub(super) state: NodeState,
    pub(super) tasks: u64,
    /// Reported memory use in tenths. Only a ranking hint, never a filter.
    memory: u8,
    nano_cpus: u128,
    memory_bytes: u128,
    generic: Held,
    /// Host-mode ports of the tasks, by their numbers.
    host_ports: BTreeMap<u16, Vec<Port>>,
}

impl NodeInfo {
    pub(super) fn new(node: Arc<Node>, state: NodeState) -> Self {
        Self {
            node,
            state,
            tasks: 0,
            memory: 0,
            nano_cpus: 0,
            memory_bytes: 0,
            generic: Held::default(),
            host_ports: BTreeMap::new(),
        }
    }

    pub(super) fn set_memory(&mut self, memory: u8) {
        self.memory = memory;
    }

    /// Tenths of its memory in use.
    pub(super) const fn memory(&self) -> u8 {
        self.memory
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
    }

    /// Releases the reservations of a task added before.
    pub(super) fn remove(&mut self, task: &Task) {
        let resources = &task.spec.resources;
        self.nano_cpus = self.nano_cpus.saturating_sub(resources.reserve_nano_cpus.into());
        self.memory_bytes = self.memory_bytes.saturating_sub(resources.reserve_memory_bytes.into());
        self.generic.remove(task);
        for port in host_ports(task) {
            if let Some(held) = self.host_ports.get_mut(&port.published) {
                let at = held.iter().position(|held| held == port);
                at.map(|at| held.swap_remove(at));
                if held.is_empty() {
                    self.host_ports.remove(&port.published);
                }
            }
        }
        self.tasks = self.tasks.saturating_sub(1);
    }

    /// Whether the task's reservations fit.
    pub(super) fn has_room(&self, task: &Task) -> bool {
        let generic = &task.spec.resources.reserve_generic;
        self.has_power(task) && (generic.is_empty() || self.claim(task).is_some())
    }

    /// Whether the resources already assigned to the task are still available.
    pub(super) fn keeps(&self, task: &Task) -> bool {
        self.has_power(task) && self.generic.leaves(&self.node.description.generic, task)
    }

    fn has_power(&self, task: &Task) -> bool {
        let (wanted, has) = (&task.spec.resources, &self.node.description);
        let fits = |wanted: u64, taken: u128, all: u64| {
            wanted == 0 || taken + u128::from(wanted) <= all.into()
        };
        fits(wanted.reserve_nano_cpus, self.nano_cpus, has.nano_cpus)
            && fits(wanted.reserve_memory_bytes, self.memory_bytes, has.memory_bytes)
    }

    /// The generic resources that the task would get here.
    pub(super) fn claim(&self, task: &Task) -> Option<Vec<Generic>> {
        self.generic.claim(&self.node.description.generic, task)
    }

    /// Whether the task's host-mode ports are free.
    pub(super) fn ports_free(&self, task: &Task) -> bool {
        host_ports(task).all(|port| {
            let held = self.host_ports.get(&port.published);
            !held.is_some_and(|held| held.iter().any(|held| held.collides(port)))
        })
    }
}

/// Host-mode ports with a fixed number. The node picks the others.
fn host_ports(task: &Task) -> impl Iterator<Item = &Port> {
    let host = |port: &&Port| port.mode == PublishMode::Host && port.published != 0;
    task.ports.iter().filter(host)
}
