//! Samples this node's load for the scheduler, and remembers that of the other nodes.
//!
//! A sample is taken soon after each action on a task, often while a task is starting, and otherwise
//! once a minute. It runs on the blocking pool, because it reads a file for each process.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use skep_base::id::{NodeId, ServiceId, TaskId};
use skep_base::time::{Span, Time};
use skep_host::usage::memory;
use skep_logic::worker::Worker;
use skep_model::load::{DiskState, NodeLoad, SERVICES_MAX, ServiceLoad};

use crate::defects;
use crate::host::Host;
use crate::sink::Sink;

const ACTION_DELAY: Span = Span::from_secs(2);
const STARTING_INTERVAL: Span = Span::from_secs(10);
const IDLE_INTERVAL: Span = Span::from_secs(60);

/// A younger task's memory says nothing about the size of its service's tasks, unless it is large
/// already. Such a task may not live long if its node lacks the memory.
const MEASURABLE_AFTER: Span = Span::from_secs(10);
const LARGE_MIB: u32 = 128;

/// A task has reached its usual size after this long.
const SETTLED_AFTER: Span = Span::from_secs(120);

/// What a task costs beside its processes: the shim, and the kernel's objects.
const TASK_OVERHEAD_MIB: u32 = 2;

#[derive(Debug)]
pub(super) struct Loads {
    sink: Sink<NodeLoad>,
    next_sample: Option<Time>,
    is_sampling: bool,
    /// When each running task was first sampled.
    first_seen: BTreeMap<TaskId, Time>,
    /// Gossip soon forgets a dead node, but the next leader needs the sizes of its tasks.
    pub(super) nodes: BTreeMap<NodeId, NodeLoad>,
}

impl Loads {
    pub(super) fn new(sink: Sink<NodeLoad>) -> Self {
        let (first_seen, nodes) = (BTreeMap::new(), BTreeMap::new());
        Self { sink, next_sample: None, is_sampling: false, first_seen, nodes }
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        self.next_sample.filter(|_| !self.is_sampling)
    }

    /// Starts or stops sampling.
    pub(super) fn set_enabled(&mut self, now: Time, is_enabled: bool) {
        self.next_sample = is_enabled.then(|| self.next_sample.unwrap_or(now));
    }

    pub(super) const fn sample_at(&mut self, at: Time) {
        self.next_sample = Some(at);
    }

    pub(super) fn on_task_action(&mut self, now: Time) {
        self.next_sample = self.next_sample.map(|at| at.min(now + ACTION_DELAY));
    }

    pub(super) const fn on_sampled(&mut self) {
        self.is_sampling = false;
    }

    /// Starts a sample if one is due. Its result goes to the sink.
    pub(super) fn sample(&mut self, now: Time, host: &Arc<Host>, worker: &Worker) {
        if self.deadline().is_none_or(|at| now < at) {
            return;
        }
        let mut running = worker.containers().containers;
        running.retain(|container| container.pid.is_some());
        let since = |id| self.first_seen.get(&id).copied().unwrap_or(now);
        self.first_seen = running.iter().map(|it| (it.task.id, since(it.task.id))).collect();
        let age = |id| self.first_seen.get(&id).map_or(Span::ZERO, |at| now.since(*at));
        let tasks: Vec<_> =
            running.iter().map(|it| (it.task.id, it.task.service, age(it.task.id))).collect();
        let interval = match tasks.iter().map(|(.., age)| *age).min() {
            Some(age) if age < MEASURABLE_AFTER => ACTION_DELAY,
            Some(age) if age < SETTLED_AFTER => STARTING_INTERVAL,
            Some(_) | None => IDLE_INTERVAL,
        };
        self.next_sample = Some(now + interval);
        self.is_sampling = true;
        let (host, sink) = (Arc::clone(host), self.sink.clone());
        smol::unblock(move || sink.send_blocking(measure(&host, &tasks))).detach();
    }
}

fn measure(host: &Host, tasks: &[(TaskId, ServiceId, Span)]) -> NodeLoad {
    let cgroups = host.runtime.cgroups();
    let size = |id| mebibytes(memory::of_task(cgroups, id)).saturating_add(TASK_OVERHEAD_MIB);
    let services = summarize(tasks.iter().map(|(id, service, age)| (*service, size(*id), *age)));
    let (total, available) = memory::of_node(cgroups);
    let disk = if defects::blocking(host.data.path()).is_some() {
        DiskState::Unusable
    } else if host.images.is_out_of_space() {
        DiskState::Full
    } else {
        DiskState::Usable
    };
    NodeLoad { total_mib: mebibytes(total), available_mib: mebibytes(available), disk, services }
}

fn mebibytes(bytes: u64) -> u32 {
    u32::try_from(bytes >> 20).unwrap_or(u32::MAX)
}

/// Groups tasks, given with their size and age, by service.
fn summarize(
    tasks: impl Iterator<Item = (ServiceId, u32, Span)>,
) -> BTreeMap<ServiceId, ServiceLoad> {
    let mut services: BTreeMap<ServiceId, ServiceLoad> = BTreeMap::new();
    for (service, size, age) in tasks {
        let load = services.entry(service).or_default();
        if age >= MEASURABLE_AFTER || size >= LARGE_MIB {
            load.largest_mib = load.largest_mib.max(size);
        }
        if age >= SETTLED_AFTER {
            load.settled += 1;
        } else {
            load.starting_mib = load.starting_mib.saturating_add(size);
        }
    }
    let mut by_size: Vec<_> = services.into_iter().collect();
    by_size.sort_unstable_by_key(|(id, load)| (Reverse(load.largest_mib), *id));
    by_size.into_iter().take(SERVICES_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_count_according_to_their_age() {
        let [web, db] = [1, 2].map(ServiceId::new);
        let tasks = [(web, 90, 9), (web, 30, 10), (web, 20, 120), (db, 50, 0)];
        let loads = summarize(tasks.into_iter().map(|it| (it.0, it.1, Span::from_secs(it.2))));
        assert_eq!(loads[&web], ServiceLoad { largest_mib: 30, settled: 1, starting_mib: 120 });
        assert_eq!(loads[&db], ServiceLoad { largest_mib: 0, settled: 0, starting_mib: 50 });
        assert_eq!(summarize([(db, 200, Span::ZERO)].into_iter())[&db].largest_mib, 200);
    }

    #[test]
    fn the_largest_services_fit_into_a_gossip_value() {
        let task = |n: u32| (ServiceId::new(n.into()), u32::MAX - n, STARTING_INTERVAL);
        let load = NodeLoad { services: summarize((0..1_000).map(task)), ..NodeLoad::default() };
        assert!(load.services.keys().all(|id| id.0.0 < SERVICES_MAX as u128));
        assert!(load.to_string().len() <= skep_host::gossip::VALUE_BYTES_MAX);
    }
}
