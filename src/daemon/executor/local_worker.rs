//! Connects this node's [`Worker`] state machine to the action pool and the proxy.
//!
//! It needs neither credentials nor the Raft log, so a locked manager runs it too.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_base::id::TaskId;
use skep_base::time::{Span, Time};
use skep_host::net::address;
use skep_logic::worker::Worker;
use skep_logic::worker::io::{Config, Input, Outcome, Output, RecoveredContainer, RecoveredTask};
use skep_logic::worker::queue::{self, WorkerQueue};
use skep_model::node::NodeDescription;
use skep_model::protocol::control::Identity;
use skep_model::task::Task;
use skep_os::clock::{self, Clock};

use super::ExecutorEvent;
use super::actions::{ActionRunner, RecoveredTasks};
use super::host_settings::WatchGuard;
use super::pool::ActionPool;
use super::proxy_client::ProxyClient;
use crate::error::{Fatal, OrFatal};
use crate::event_log::EventLog;
use crate::host::{Host, random_seed};
use crate::sink::Sink;
use crate::storage::mesh_cache::{MeshCache, VirtualIps};
use crate::storage::{identity, records};

/// Delay before the mesh cache is written, which batches route changes. The write cannot wait for
/// shutdown, because the daemon may be killed.
const MESH_CACHE_DELAY: Span = Span::from_secs(1);

/// The worker and its executor, while no event loop owns them.
pub(crate) struct LocalWorker {
    pub(crate) queue: WorkerQueue,
    pub(crate) executor: Executor,
}

/// The components that perform the worker's outputs.
pub(crate) struct Executor {
    clock: Clock,
    actions: ActionPool,
    proxy: ProxyClient,
    _host_watch: WatchGuard,
    mesh_cache: MeshCache,
    mesh_cache_due: Option<Time>,
    virtual_ips: VirtualIps,
    event_log: Arc<EventLog>,
    is_closed: bool,
}

impl LocalWorker {
    /// Recovers existing tasks and starts the worker. `stored_task` looks up a task in the store
    /// when its record is unreadable.
    pub(crate) fn start(
        host: &Host,
        identity: &identity::Identity,
        events: Sink<ExecutorEvent>,
        stored_task: impl Fn(TaskId) -> Option<Task>,
    ) -> Result<Self, Fatal> {
        let node = identity.node;
        let boot_id = clock::boot_id().or_fatal("cannot read the boot id")?;
        let runner = Arc::new(ActionRunner::new(host, boot_id));
        let now = host.clock.now();
        let claims = host.data_store.volumes().load_claims(node, &host.data.node());
        let RecoveredTasks { tasks, unrecorded, fence } = runner.recover_tasks(stored_task)?;
        let recorded: BTreeSet<TaskId> = tasks.iter().map(|it| it.task.id).collect();
        match host.net.retain(&(&recorded | &unrecorded)) {
            Ok(removed) => removed.iter().for_each(|what| log::info!("removed leftover {what}")),
            Err(err) => log_chain!(warn, err, "cannot remove leftovers"),
        }
        let running = running_tasks(&tasks);
        let mesh_cache = host.mesh_cache();
        let virtual_ips = VirtualIps::load(&host.data, host.state_writer.clone());
        let persisted = || {
            let records = virtual_ips.records();
            (!recorded.is_empty() || records.floating_ip().is_some()).then_some(records)
        };
        // The cache is empty if the previous daemon exited before it wrote one.
        let previous_mesh = match mesh_cache.take() {
            Some(cached) if cached.iter().next().is_none() => Some(virtual_ips.records()),
            cached => cached.or_else(persisted),
        };
        let config = Config {
            node,
            description: NodeDescription {
                hostname: skep_os::hostname::read(),
                ..host.info.description.clone()
            },
            seed: random_seed()?,
            recovered: tasks,
            fence,
            // A node that joined a cluster has peers that can take over its tasks. Its fence
            // shows that even if it has lost their addresses.
            single_manager: host.read_managers()?.is_empty() && !records::has_fence(&host.data),
            previous_mesh,
            sealed: host.sealed.load(),
            claims,
            local_stops: host.runtime.local_stops(),
        };
        let mut queue = WorkerQueue::new(Worker::new(config, now), !unrecorded.is_empty());
        queue.push(Input::Interfaces(address::interface_addresses()));
        queue.push(Input::Tick);
        let proxy_config = host.proxy_config.clone().with_tunnel_ip(identity.listen_ip());
        let proxy = ProxyClient::start(proxy_config, Arc::clone(&host.net), events.clone())
            .or_fatal("cannot start the proxy thread")?;
        *host.rebind.lock() = Some(proxy.rebinder());
        let host_watch = Arc::clone(&runner.host_settings)
            .watch(proxy.address_notifier())
            .or_fatal("cannot start the thread that watches the host")?;
        let mut executor = Executor {
            clock: host.clock,
            actions: ActionPool::new(runner, unrecorded, events),
            proxy,
            _host_watch: host_watch,
            mesh_cache,
            mesh_cache_due: None,
            virtual_ips,
            event_log: Arc::clone(&host.event_log),
            is_closed: false,
        };
        executor.actions.watch_devices(&running).into_iter().for_each(|input| queue.push(input));
        executor.actions.find_disks(running);
        Ok(Self { queue, executor })
    }

    /// Writes the mesh cache and ends the worker. Returns the components that still have threads.
    pub(crate) fn finish(mut self) -> (ActionPool, ProxyClient) {
        self.executor.write_mesh_cache(self.queue.state());
        (self.executor.actions, self.executor.proxy)
    }
}

impl Executor {
    /// Disconnects the worker from its containers, so that it neither reports nor restarts those that
    /// a host shutdown stops. Leases are still renewed.
    pub(crate) fn close(&mut self) {
        self.is_closed = true;
        self.actions.close();
    }

    /// Returns the worker's inputs that result from an event.
    pub(crate) fn handle(&mut self, event: ExecutorEvent) -> Vec<queue::Input> {
        let inputs = match event {
            _ if self.is_closed => Vec::new(),
            ExecutorEvent::ActionFinished { task, outcome } => {
                let outcome = self.actions.action_finished(task, outcome);
                let has_new_watch =
                    matches!(outcome, Outcome::Started { .. } | Outcome::AwaitsDevice { .. });
                let mut inputs = vec![Input::ActionFinished { task, outcome }];
                if has_new_watch {
                    inputs.extend(self.actions.device_watches.check(task));
                }
                inputs
            }
            ExecutorEvent::ImageMissing { image, task, work } => {
                self.actions.wait_for_image(image, task, work);
                vec![Input::Pulling { task }]
            }
            ExecutorEvent::PullFinished { image, pulled } => {
                self.actions.pull_finished(&image, &pulled)
            }
            ExecutorEvent::Mounted { point } => self.actions.mounted(&point),
            ExecutorEvent::UsesDisks { task, disks } => {
                self.actions.watch_disks(task, disks);
                Vec::new()
            }
            ExecutorEvent::DiskLost(disk) => self.actions.disk_watches.lost(&disk),
            ExecutorEvent::DevicesChanged => self.actions.device_watches.check_all(),
            ExecutorEvent::ProbeFinished { task, result } => {
                self.actions.probe_finished();
                vec![Input::ProbeFinished { task, result }]
            }
            ExecutorEvent::HooksFinished { task, result } => {
                vec![Input::HooksFinished { task, result }]
            }
            ExecutorEvent::Exited { task, exit } => {
                // A program usually fails on a lost device before the change is reported.
                let lost = (exit.code != 0).then(|| self.actions.device_watches.check(task));
                lost.flatten().into_iter().chain([Input::Exited { task, exit }]).collect()
            }
            ExecutorEvent::RoutesApplied { generation, refused } => {
                vec![Input::RoutesApplied { generation, refused }]
            }
            ExecutorEvent::Recovered(tasks) => {
                self.actions.is_recovering = false;
                return vec![queue::Input::Recovered(tasks)];
            }
        };
        inputs.into_iter().map(queue::Input::Worker).collect()
    }

    /// When [`Self::run_timers`] is next due.
    pub(crate) const fn deadline(&self) -> Option<Time> {
        self.mesh_cache_due
    }

    pub(crate) fn run_timers(&mut self, now: Time, worker: &Worker) {
        if self.mesh_cache_due.take_if(|due| *due <= now).is_some() {
            self.write_mesh_cache(worker);
        }
    }

    /// Returns the result of an output that has ended at once.
    pub(crate) fn perform(&mut self, output: queue::Output) -> Option<queue::Input> {
        match output {
            queue::Output::Events(events) => self.event_log.publish(events),
            queue::Output::Recover(assignments) => self.actions.recover(assignments),
            queue::Output::Worker(output) => match output {
                Output::RunAction { .. } | Output::Probe { .. } | Output::RunHooks { .. }
                    if self.is_closed => {}
                Output::RunAction { task, action, record } => {
                    self.actions.submit(task, action, record);
                }
                Output::CancelPrepare { task } => {
                    return self.actions.cancel_prepare(task).map(queue::Input::Worker);
                }
                Output::Probe { task, probe } => self.actions.probe(task, probe),
                Output::RunHooks { task, hooks } => self.actions.run_hooks(task, hooks),
                Output::Lease { until } => self.actions.renew_lease(until),
                Output::Seal(contents) => self.actions.seal(contents),
                Output::Claims(claims) => self.actions.set_claims(claims),
                Output::Waiting { task, reason } => log::warn!("task {task}: {reason}"),
                Output::PersistFence { fence } => self.actions.persist_fence(fence),
                Output::Routes { generation, table, first_error } => {
                    self.proxy.set_routes(generation, table, first_error);
                    self.mesh_cache_due.get_or_insert(self.clock.mono() + MESH_CACHE_DELAY);
                }
                // A locked manager has no session. Its first one starts with a complete report.
                Output::Report(_) => {}
            },
        }
        None
    }

    /// Gives the proxy the credentials for its tunnels to other nodes.
    pub(crate) fn set_proxy_identity(&self, identity: Identity) {
        self.proxy.set_identity(identity);
    }

    fn write_mesh_cache(&mut self, worker: &Worker) {
        self.virtual_ips.update(worker.mesh_records());
        self.mesh_cache.write(worker.mesh_records());
    }
}

/// The tasks whose containers run.
fn running_tasks(tasks: &[RecoveredTask]) -> Vec<TaskId> {
    let running =
        tasks.iter().filter(|it| matches!(it.container, RecoveredContainer::Running { .. }));
    running.map(|it| it.task.id).collect()
}
