//! The state of a stack's services and tasks at one time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_model::data_name::DataName;
use skep_model::engine::node::Node;
use skep_model::engine::service::Service;
use skep_model::engine::standby::Standby;
use skep_model::engine::state::StandbyState;
use skep_model::engine::task::{LocalTasks, Task};
use skep_model::node::NodeState;
use skep_model::task::TaskState;
use skep_model::verdict::Verdict;

use super::POLL_INTERVAL;
use crate::client::nodes::{NodeClient, request_all};
use crate::client::query::Filters;
use crate::client::{Client, standbys};
use crate::deploy::cluster::{self, Cluster};
use crate::deploy::spec::stack_of;
use crate::error::CliError;
use crate::poll::Poller;
use crate::tasks::{self, ObservedTask, by_slot};

/// A service with a longer restart delay than this default runs periodically, so it may exit.
const RESTART_DELAY_NANOS: i64 = 5_000_000_000;

/// How long a node may take to connect and report. The managers' view then counts as it is.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// A deploy does not wait for a standby whose `--failover-after` is longer.
const FAILOVER_DELAY_NANOS_MAX: u64 = 180_000_000_000;

/// Why a replica of a service does not run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Outage {
    /// It has ended without an error, and is not replaced.
    Exited,
    /// It has failed and is not replaced, or it waits out the delay of a crash loop.
    Failed,
}

/// The services of a stack, and their tasks that have the current spec.
#[derive(Clone, Debug, Default)]
pub(crate) struct Snapshot {
    pub services: Vec<Service>,
    pub tasks: Vec<ObservedTask>,
    /// The tasks of earlier specs that should still run.
    pub outdated: Vec<Task>,
    /// The standbys that are about to take over from a node that is down.
    pub failovers: Vec<Standby>,
}

impl Snapshot {
    pub(crate) fn fetch(client: &Client, stack: &str) -> Result<Self, CliError> {
        let filters = Filters::default().with("label", &cluster::label_filter(stack));
        let outdated =
            filters.clone().with("_up-to-date", "false").with("desired-state", "running");
        let services = cluster::list(client, "/services", stack)?;
        let outdated = client.get(&outdated.append_to("/tasks")?)?;
        let tasks = client.get(&filters.with("_up-to-date", "true").append_to("/tasks")?)?;
        let nodes: Vec<Node> = client.get("/nodes")?;
        Ok(Self::new(client, services, tasks::observe(tasks, &nodes), outdated, &nodes))
    }

    /// Takes the stack's services and tasks from a `cluster` that was just fetched.
    pub(crate) fn of_cluster(
        client: &Client,
        stack: &str,
        cluster: &Cluster,
    ) -> Result<Self, CliError> {
        let filters = Filters::default().with("label", &cluster::label_filter(stack));
        let mut outdated: Vec<Task> =
            client.get(&filters.with("_up-to-date", "false").append_to("/tasks")?)?;
        let current =
            cluster.tasks.iter().filter(|task| outdated.iter().all(|it| it.id != task.id));
        let tasks = current.cloned().collect();
        outdated.retain(|task| task.desired_state == TaskState::Running);
        let own = cluster.services.iter().filter(|it| stack_of(&it.spec.labels) == Some(stack));
        Ok(Self::new(client, own.cloned().collect(), tasks, outdated, &cluster.nodes))
    }

    fn new(
        client: &Client,
        services: Vec<Service>,
        tasks: Vec<ObservedTask>,
        outdated: Vec<Task>,
        nodes: &[Node],
    ) -> Self {
        let failovers = pending_failovers(client, nodes);
        let mut snapshot = Self { services, tasks, outdated, failovers };
        // A global service needs no task on a node that is down.
        for service in snapshot.services.iter().filter(|it| it.spec.mode.global.is_some()) {
            snapshot.tasks.retain(|it| it.service_id != service.id || !it.is_node_down);
        }
        snapshot
    }

    /// Waits until the managers know which programs have ended on their nodes. After a boot, they
    /// have the states from before it until a node's first report is in the log.
    pub(crate) fn fetch_confirmed(client: &Client, stack: &str) -> Result<Self, CliError> {
        let poller = Poller::every(POLL_INTERVAL).with_timeout(REPORT_TIMEOUT);
        poller.until_some(|| {
            let snapshot = Self::fetch(client, stack)?;
            Ok((poller.is_expired() || !snapshot.is_stale(client)).then_some(snapshot))
        })
    }

    /// This snapshot if the nodes confirm it, and otherwise the result of [`Self::fetch_confirmed`].
    pub(crate) fn confirm(self, client: &Client, stack: &str) -> Result<Self, CliError> {
        if self.is_stale(client) { Self::fetch_confirmed(client, stack) } else { Ok(self) }
    }

    fn is_stale(&self, client: &Client) -> bool {
        let pid = |task: &Task| task.status.container_status.as_ref().map(|it| it.pid);
        let running = || self.tasks.iter().filter(|it| it.verdict.has_process());
        let ids = BTreeSet::from_iter(running().map(|it| &it.node_id));
        let nodes = Vec::from_iter(ids.iter().map(|id| NodeClient {
            id: (*id).clone(),
            hostname: String::new(),
            client: client.on_node(id),
        }));
        let responses =
            request_all(&nodes, |node| node.get_within::<LocalTasks>(tasks::LOCAL_PATH, 2));
        ids.into_iter().zip(responses).any(|(node, response)| match response {
            Ok(local) => running()
                .filter(|it| it.node_id == *node)
                .any(|task| !local.tasks.iter().any(|it| it.id == task.id && pid(it) == pid(task))),
            Err(_) => client
                .get::<Node>(&format!("/nodes/{node}"))
                .is_ok_and(|it| it.status.state == NodeState::Unknown),
        })
    }

    pub(crate) fn service(&self, name: &str) -> Option<&Service> {
        self.services.iter().find(|service| service.spec.name == name)
    }

    pub(crate) fn tasks_of<'a>(
        &'a self,
        id: &'a str,
    ) -> impl Iterator<Item = &'a ObservedTask> + Clone {
        self.tasks.iter().filter(move |task| task.service_id == id)
    }

    /// The worst outage among the service's replicas.
    pub(crate) fn outage(&self, service: &Service) -> Option<Outage> {
        let outage = |tasks: &Vec<&ObservedTask>| match tasks.as_slice() {
            // A global service keeps the history of nodes on which it no longer runs.
            [.., last]
                if last.slot == 0
                    && service.job_status.is_none()
                    && !is_restart_limited(service)
                    && last.has_ended() =>
            {
                None
            }
            [.., last] if last.verdict == Verdict::Failed => Some(Outage::Failed),
            [.., last]
                if last.verdict == Verdict::Completed
                    || (last.has_ended()
                        && (last.slot != 0 || service.spec.mode.replicated_job.is_some())) =>
            {
                Some(Outage::Exited)
            }
            [.., previous, last] if !last.not_before.is_empty() => {
                (previous.verdict == Verdict::Failed || !is_periodic(service))
                    .then_some(Outage::Failed)
            }
            _ => None,
        };
        self.slots(service).values().filter_map(outage).max()
    }

    /// The standby that is about to take over the service's data.
    pub(crate) fn failover_of(&self, service: &Service) -> Option<&Standby> {
        let mounts = || service.spec.task_template.container_spec.iter().flat_map(|it| &it.mounts);
        self.failovers
            .iter()
            .find(|it| mounts().any(|mount| it.covers(&DataName::from(mount.source.as_str()))))
    }

    pub(crate) fn has_outdated(&self, service: &Service) -> bool {
        self.outdated.iter().any(|task| task.service_id == service.id)
    }

    /// A global service wants at least one task, and one on each node that the manager has given
    /// one. `latest` is the newest task of each slot.
    pub(crate) fn desired_tasks(&self, service: &Service, latest: &[&ObservedTask]) -> u64 {
        service.spec.mode.count().unwrap_or_else(|| {
            let outdated = self.outdated.iter().filter(|task| task.service_id == service.id);
            let tasks = latest.iter().map(|task| &***task).chain(outdated);
            let tasks = tasks.filter(|task| task.verdict(false) != Verdict::Stopped);
            BTreeSet::from_iter(tasks.map(|task| &task.node_id)).len().max(1) as u64
        })
    }

    /// The tasks of each slot, oldest first. For a job, those of its latest run.
    pub(crate) fn slots(&self, service: &Service) -> BTreeMap<(u64, &str), Vec<&ObservedTask>> {
        let run = service.job_status.as_ref().map(|job| job.job_iteration.index);
        let is_current = |task: &&ObservedTask| {
            let task_run = task.job_iteration.as_ref().map_or(0, |run| run.index);
            let is_leaving = task.desired_state == TaskState::Remove
                || (task.desired_state == TaskState::Shutdown && !task.has_ended());
            run.is_none_or(|run| run == task_run) && !is_leaving
        };
        let mut slots = by_slot(service, self.tasks.iter().filter(is_current));
        slots.values_mut().for_each(|tasks| tasks.sort_by_key(|task| !task.has_ended()));
        slots
    }
}

fn pending_failovers(client: &Client, nodes: &[Node]) -> Vec<Standby> {
    let down = nodes.iter().filter(|node| node.status.state == NodeState::Down);
    let down = BTreeSet::from_iter(down.map(|node| &node.id));
    if down.is_empty() {
        return Vec::new();
    }
    // Without the list, a deploy only fails sooner.
    let mut found = standbys::fetch(client).unwrap_or_default();
    found.retain(|it| {
        it.settings.failover_after.is_some_and(|delay| delay <= FAILOVER_DELAY_NANOS_MAX)
            && it.failover_obstacle.is_empty()
            && (it.has_current_data() || it.state == StandbyState::Promoting)
            && down.contains(&it.holder_id)
            && !down.contains(&it.node_id)
    });
    found
}

pub(crate) fn is_periodic(service: &Service) -> bool {
    let policy = service.spec.task_template.restart_policy.as_ref();
    policy.is_some_and(|it| it.delay > Some(RESTART_DELAY_NANOS))
}

fn is_restart_limited(service: &Service) -> bool {
    let policy = service.spec.task_template.restart_policy.as_ref();
    policy.is_some_and(|it| it.condition != "any" || it.max_attempts > Some(0))
}
