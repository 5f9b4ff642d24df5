//! The filters, in swarm's order, with swarm's explanations (swarmkit `manager/scheduler/filter.go`).
//!
//! Swarm's plugin and cluster volume filters are omitted, since skep has neither. The device filter
//! is specific to skep: Docker services have no devices. So are the filters for the disk and for the
//! memory in use.

use std::sync::Arc;

use skep_base::encoding::{FEATURE_LEVEL, OLDEST_LEVEL};
use skep_model::load::DiskState;
use skep_model::node::{Availability, Node, NodeState};
use skep_model::problem::Problem;
use skep_model::service::TaskSpec;
use skep_model::task::Task;

use super::constraint::Constraint;
use super::{NodeInfo, TASKS_PER_NODE_MAX, platform};

/// The most nodes that one explanation names.
const NAMES_MAX: usize = 5;

/// One reason why a node cannot run a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Filter {
    Ready,
    Disk,
    Resource,
    Device,
    Constraint,
    Platform,
    HostPort,
    MaxReplicas,
    TaskLimit,
    FeatureLevel,
    Memory,
}

/// A node that is considered for a task.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate<'a> {
    pub(super) info: &'a NodeInfo,
    /// The active tasks of the task's service on the node.
    pub(super) service_tasks: u64,
    /// The task requires more memory than the node has left.
    pub(super) is_out_of_memory: bool,
    pub(super) disk: DiskState,
}

impl Filter {
    const ALL: [Self; 11] = [
        Self::Ready,
        Self::Disk,
        Self::Resource,
        Self::Device,
        Self::Constraint,
        Self::Platform,
        Self::HostPort,
        Self::MaxReplicas,
        Self::TaskLimit,
        Self::FeatureLevel,
        Self::Memory,
    ];

    /// Whether the node passes this filter.
    fn passes(self, candidate: Candidate<'_>, task: &Task) -> bool {
        let Candidate { info, service_tasks, is_out_of_memory, disk } = candidate;
        match self {
            Self::Ready => {
                info.state == NodeState::Ready
                    && info.node.spec.availability == Availability::Active
            }
            Self::Disk => disk != DiskState::Unusable,
            Self::Resource => info.has_capacity(task),
            Self::Device => has_devices(&info.node, &task.spec),
            Self::Constraint => meets_constraints(&info.node, &task.spec),
            Self::Platform => supports_platform(&info.node, &task.spec),
            Self::HostPort => info.has_free_ports(task),
            Self::MaxReplicas => {
                let max = task.spec.placement.max_replicas;
                max == 0 || service_tasks < max
            }
            Self::TaskLimit => info.tasks < TASKS_PER_NODE_MAX,
            Self::FeatureLevel => {
                // A node below the oldest level gets no session, and so no task.
                let level = info.node.feature_level().max(OLDEST_LEVEL);
                level >= FEATURE_LEVEL || level >= task.required_level()
            }
            Self::Memory => !is_out_of_memory,
        }
    }

    /// With 0 `nodes`, the text has no count.
    fn explain(self, nodes: usize, outdated: &[String]) -> String {
        let on = |problem: &str| match nodes {
            0 => problem.to_owned(),
            1 => format!("{problem} on 1 node"),
            n => format!("{problem} on {n} nodes"),
        };
        match self {
            Self::Ready if nodes == 1 => "1 node not available for new tasks".to_owned(),
            Self::Ready => format!("{nodes} nodes not available for new tasks"),
            Self::Disk => on("data root read-only or on an overlay"),
            Self::Resource => on("insufficient resources"),
            Self::Device => on("device not available"),
            Self::Constraint => on("scheduling constraints not satisfied"),
            Self::Platform => on("unsupported platform"),
            Self::HostPort => on("host-mode port already in use"),
            Self::MaxReplicas => "max replicas per node limit exceed".to_owned(),
            Self::TaskLimit => on(&format!("limit of {TASKS_PER_NODE_MAX} tasks reached")),
            Self::FeatureLevel => {
                let more = if nodes > outdated.len() { " and others" } else { "" };
                format!("upgrade skep on {}{more} to run this service", outdated.join(", "))
            }
            Self::Memory => on("insufficient free memory"),
        }
    }
}

/// Whether the node passes all filters.
pub(super) fn passes(candidate: Candidate<'_>, task: &Task) -> bool {
    Filter::ALL.iter().all(|filter| filter.passes(candidate, task))
}

/// Checks that a node, once it is connected, could run a task beside these others.
pub(crate) fn check_fit(node: &Arc<Node>, others: &[&Task], task: &Task) -> Result<(), String> {
    let mut info = NodeInfo::new(Arc::clone(node), NodeState::Ready);
    for other in others {
        let generic = info.claim(other).filter(|_| !other.is_assigned());
        info.add(&Task {
            generic: generic.unwrap_or_else(|| other.generic.clone()),
            ..Task::clone(other)
        });
    }
    let service_tasks = info.services.get(&task.service).copied().unwrap_or(0);
    let candidate =
        Candidate { info: &info, service_tasks, is_out_of_memory: false, disk: DiskState::Usable };
    let failed = Filter::ALL.into_iter().find(|filter| !filter.passes(candidate, task));
    failed.map_or(Ok(()), |filter| Err(filter.explain(0, &[node.display_name()])))
}

/// How many nodes each filter rejected.
#[derive(Debug, Default)]
pub(super) struct Rejections {
    counts: [usize; Filter::ALL.len()],
    /// Names of nodes that could run the task after an upgrade; at most [`NAMES_MAX`].
    outdated: Vec<String>,
}

impl Rejections {
    /// Counts the first filter that rejects the node, if any.
    pub(super) fn record(&mut self, candidate: Candidate<'_>, task: &Task) {
        let index = Filter::ALL.iter().position(|filter| !filter.passes(candidate, task));
        let Some(index) = index else { return };
        self.counts[index] += 1;
        if Filter::ALL[index] == Filter::FeatureLevel && self.outdated.len() < NAMES_MAX {
            self.outdated.push(candidate.info.node.display_name());
        }
    }

    pub(super) fn explain(&self) -> NoSuitableNode {
        let mut reasons: Vec<(usize, Filter)> =
            self.counts.iter().copied().zip(Filter::ALL).filter(|(count, _)| *count > 0).collect();
        reasons.sort_by_key(|(count, _)| std::cmp::Reverse(*count));
        let texts =
            reasons.into_iter().map(|(count, filter)| filter.explain(count, &self.outdated));
        NoSuitableNode { reasons: texts.collect() }
    }
}

/// Why no node fits a task.
#[derive(Clone, Debug, Default, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.after("no suitable node"))]
pub(crate) struct NoSuitableNode {
    /// The most common one is first.
    reasons: Vec<String>,
}

impl NoSuitableNode {
    /// `summary`, followed by the reasons in brackets.
    pub(crate) fn after(&self, summary: &str) -> String {
        if self.reasons.is_empty() {
            summary.to_owned()
        } else {
            format!("{summary} ({})", self.reasons.join("; "))
        }
    }
}

impl From<NoSuitableNode> for Problem {
    fn from(error: NoSuitableNode) -> Self {
        Self::new(error.to_string())
    }
}

/// Whether a node is eligible for a global service. A paused node is, so it keeps its task. A
/// service with a device runs on every node that has it.
pub(super) fn eligible(info: &NodeInfo, task: &TaskSpec) -> bool {
    info.state != NodeState::Down
        && info.node.spec.availability != Availability::Drain
        && meets_constraints(&info.node, task)
        && supports_platform(&info.node, task)
        && has_devices(&info.node, task)
}

pub(crate) fn meets_constraints(node: &Node, task: &TaskSpec) -> bool {
    let mut constraints = task.placement.constraints.iter();
    constraints.all(|text| Constraint::parse(text).is_ok_and(|it| it.matches(node)))
}

pub(crate) fn supports_platform(node: &Node, task: &TaskSpec) -> bool {
    let platforms = &task.placement.platforms;
    let node_platform = &node.description.platform;
    platforms.is_empty()
        || platforms.iter().any(|required| platform::can_run(node_platform, required))
}

/// Whether the node lists all of the task's devices. Nodes also list directories that contain
/// devices.
#[must_use]
pub(crate) fn has_devices(node: &Node, task: &TaskSpec) -> bool {
    fn parts(path: &str) -> impl Iterator<Item = &str> {
        path.split('/').filter(|part| !matches!(*part, "" | "."))
    }
    let listed = &node.description.devices;
    let listed = || listed.iter().map(String::as_str).chain(["/dev"]);
    let is_listed = |required: &str| listed().any(|it| parts(it).eq(parts(required)));
    task.container.devices.iter().all(|device| is_listed(&device.path_on_host))
}
