//! Convergence checks for the swarm, and a state dump for failures.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use skep_base::id::{NetworkId, NodeId, TaskId};
use skep_base::time::Span;
use skep_model::node::Node;
use skep_model::protocol::route::{Backend, ListenKey, OverlayKey, OverlayRoute};
use skep_model::service::{Mode, Port, PublishMode, Service, UpdateState};
use skep_model::task::{Task, TaskState};

use super::World;

/// Whether the service's tasks run until they are stopped.
pub(super) fn is_long_running(service: &Service) -> bool {
    let image = service.spec.task.container.image.as_str();
    matches!(image, "run" | "stubborn" | "well") && !service.spec.mode.is_job()
}

fn is_updating(service: &Service) -> bool {
    let state = service.update_status.as_ref().map(|status| status.state);
    matches!(state, Some(UpdateState::Updating | UpdateState::RollbackStarted))
}

/// Whether a node satisfies the service's constraints.
pub(super) fn satisfies_constraints(service: &Service, node: &Node) -> bool {
    let zone = node.spec.labels.get("zone").map_or("", String::as_str);
    let constraints = &service.spec.task.placement.constraints;
    constraints.iter().all(|constraint| *constraint == format!("node.labels.zone=={zone}"))
}

impl World {
    /// Whether there is one leader, all managers agree, every worker has a session, and every
    /// runnable slot is running.
    pub(super) fn is_converged(&self) -> bool {
        self.clients_are_done()
            && self.managers_agree()
            && self.machines.iter().all(|it| it.has_session() && it.synced_since.is_some())
            && self.reference.store.services().all(|service| self.is_service_converged(service))
            && self.no_orphan_runs()
            && self.groups_are_together()
            && self.no_unhealthy_task_serves()
            && self.files_are_delivered()
    }

    fn managers_agree(&self) -> bool {
        let mut leaders = self.machines.iter().filter(|it| it.is_leader());
        let (Some(leader), None) = (leaders.next(), leaders.next()) else { return false };
        let Some(manager) = leader.manager() else { return false };
        let members = manager.raft().members();
        members.learners.is_empty()
            && self.machines.iter().all(|machine| {
                let same = |manager: &skep_logic::manager::Manager| {
                    manager.store().index() == self.reference.store.index()
                };
                let node = self.reference.store.node(machine.id);
                let desired =
                    node.is_some_and(|node| node.spec.role == skep_model::node::Role::Manager);
                desired == members.voters.contains(&machine.id)
                    && desired == machine.manager().is_some()
                    && machine.manager().is_none_or(same)
                    && machine.disk.is_idle()
            })
    }

    pub(super) fn is_update_paused(&self, service: &Service) -> bool {
        let state = service.update_status.as_ref().map(|status| status.state);
        matches!(state, Some(UpdateState::Paused | UpdateState::RollbackPaused))
    }

    fn is_service_converged(&self, service: &Service) -> bool {
        if service.spec.stopped {
            let mut tasks = self.reference.store.tasks_of_service(service.id);
            return tasks.all(|task| task.status.state.is_terminal());
        }
        // A wrong clock may have put the next run beyond the end of the simulation.
        if service.runs().is_some() {
            return service.awaits_schedule();
        }
        let image = service.spec.task.container.image.as_str();
        let completes = service.spec.mode.is_job() && image.starts_with("exit-0-");
        if !(completes || matches!(image, "run" | "stubborn" | "well")) {
            return true;
        }
        // A failed update stays paused with a mix of old and new tasks.
        if self.is_update_paused(service) || self.is_blocked_by_volume(service) {
            return true;
        }
        let eligible: Vec<_> = self
            .reference
            .store
            .nodes()
            .filter(|node| satisfies_constraints(service, node))
            .map(|it| it.id)
            .collect();
        let tasks = || self.reference.store.tasks_of_service(service.id);
        if service.spec.mode.is_job() {
            let run = service.job.map_or(0, |job| job.iteration);
            let done = |task: &&Arc<Task>| {
                task.job_iteration == run && task.status.state == TaskState::Complete
            };
            let slots: BTreeSet<u64> = tasks().filter(done).map(|task| task.slot).collect();
            let on = |node| tasks().filter(done).any(|task| task.node == Some(node));
            return match service.spec.mode {
                Mode::ReplicatedJob { total, .. } => {
                    eligible.is_empty() || slots.len() as u64 == total
                }
                _ => eligible.into_iter().all(on),
            };
        }
        // While an update waits for a node, old tasks keep running, even on nodes that the new spec
        // excludes.
        let is_left_behind = |task: &Task| {
            is_updating(service)
                && task.spec_version != service.spec_version
                && task.node.is_none_or(|node| !eligible.contains(&node))
        };
        let eligible_count = eligible.len() as u64;
        if eligible_count == 0 && is_updating(service) {
            return true;
        }
        let desired = match service.spec.mode {
            Mode::Replicated { .. } if eligible_count == 0 => 0,
            Mode::Replicated { replicas } => replicas,
            _ => eligible_count,
        };
        // With a host-mode port, each node runs at most one task.
        let host = service.ports.iter().any(|port| port.mode == PublishMode::Host);
        // With more tasks than nodes, an update may wait on a task that was already unschedulable.
        let full = host && desired > eligible_count;
        let good = tasks().filter(|task| {
            task.desired == TaskState::Running
                && task.status.state == TaskState::Running
                && !is_left_behind(task)
                && (full || !task.is_outdated(service))
                && self.is_task_healthy(task)
        });
        let good = good.count() as u64 + self.count_exited_slots(service, &eligible);
        good == desired || (host && good < desired && good == desired.min(eligible_count))
    }

    /// The slots that stay down because their program has exited by itself.
    fn count_exited_slots(&self, service: &Service, eligible: &[NodeId]) -> u64 {
        let tasks = || self.reference.store.tasks_of_service(service.id);
        let is_global = service.spec.mode.is_global();
        let exited = tasks().filter(|task| {
            task.status.is_final_exit
                && task.desired != TaskState::Remove
                && !task.is_outdated(service)
                && (!is_global || task.node.is_some_and(|node| eligible.contains(&node)))
                && !tasks().any(|other| other.shares_slot(task) && other.is_active())
        });
        BTreeSet::from_iter(exited.map(|task| (task.slot, task.node.filter(|_| is_global)))).len()
            as u64
    }

    /// Whether no container that is being stopped has its service's virtual IP. The address leads to
    /// such a container until its node reports the stop.
    pub(super) fn borrowers_have_stopped(&self) -> bool {
        !self.reference.store.tasks().any(|task| {
            let has_container =
                matches!(task.status.state, TaskState::Starting | TaskState::Running);
            task.takes_service_addresses() && has_container && !task.should_run()
        })
    }

    /// Whether each node's proxy has exactly the running, desired tasks of each published service.
    pub(super) fn route_tables_match(&self) -> bool {
        let store = &self.reference.store;
        let converged =
            store.services().filter(|it| self.is_service_converged(it) && is_long_running(it));
        let ingress = |port: &&Port| port.mode == PublishMode::Ingress;
        converged.into_iter().all(|service| {
            let serve = |task: &&Arc<Task>| {
                task.desired == TaskState::Running && task.status.state == TaskState::Running
            };
            let tasks = store.tasks_of_service(service.id).filter(serve);
            let serving: BTreeMap<TaskId, NodeId> =
                tasks.filter_map(|task| Some((task.id, task.node?))).collect();
            // A task that the update has not reached may still be restarting after a power loss.
            let unfinished = is_updating(service) || self.is_update_paused(service);
            if unfinished && !serving.keys().all(|id| self.is_task_running(*id)) {
                return true;
            }
            // Such a task may also be unhealthy, which `no_unhealthy_task_serves` checks.
            let is_fallback = |task: &Arc<Task>| {
                task.spec.container.options.keep_unhealthy
                    && task.is_active()
                    && (task.status.is_unhealthy() || task.status.state == TaskState::Starting)
            };
            if unfinished && store.tasks_of_service(service.id).any(is_fallback) {
                return true;
            }
            service.ports.iter().filter(ingress).all(|port| {
                let key = ListenKey::any(port.published, port.protocol);
                if service.spec.stopped {
                    let mut open =
                        store.services().filter(|it| !it.spec.stopped).flat_map(|it| &it.ports);
                    return open.any(|it| it.published == port.published)
                        || self.machines.iter().all(|it| it.table.listener(&key).is_none());
                }
                self.machines.iter().all(|machine| {
                    let Some(listener) = machine.table.listener(&key) else { return false };
                    let node = |backend: &Backend| backend.node.unwrap_or(machine.id);
                    let backend_nodes =
                        listener.backends.iter().map(|backend| (backend.task, node(backend)));
                    let addresses: BTreeSet<_> =
                        listener.backends.iter().map(|backend| backend.addr).collect();
                    backend_nodes.collect::<BTreeMap<_, _>>() == serving
                        && addresses.len() == listener.backends.len()
                })
            }) && service
                .spec
                .task
                .attached_networks()
                .all(|on| self.is_discoverable(service, on, &serving))
        })
    }

    /// Whether each node with a task on this network resolves the service to exactly its tasks, by
    /// VIP and by both DNS names.
    fn is_discoverable(
        &self,
        service: &Service,
        network: NetworkId,
        serving: &BTreeMap<TaskId, NodeId>,
    ) -> bool {
        let vip = service.vips.iter().find(|it| it.network == network).map(|it| it.address);
        let at = |task: &Task| {
            task.addresses.iter().find(|it| it.network == network).map(|it| it.address)
        };
        let on = |task: &Task| at(task).is_some();
        // An update that changes networks may wait for a node, so old tasks can still be on the old
        // networks.
        let is_attached = |id: &TaskId| self.reference.store.task(*id).is_some_and(|task| on(task));
        let serving: BTreeMap<TaskId, NodeId> = serving
            .iter()
            .filter(|(id, _)| is_attached(id))
            .map(|(id, node)| (*id, *node))
            .collect();
        let tasks = serving.keys().filter_map(|id| at(self.reference.store.task(*id)?));
        let tasks: BTreeSet<Ipv4Addr> = tasks.collect();
        // A borrowed virtual IP leads to one task, so the name must then list them all.
        let balanced = vip.filter(|vip| !tasks.contains(vip));
        let service_addresses = balanced.map_or_else(|| tasks.clone(), |vip| [vip].into());
        let mut attached = self
            .machines
            .iter()
            .filter(|machine| machine.runtime.running().any(|(_, task)| on(task)));
        attached.all(|machine| {
            let vip_routes_match = vip.is_none_or(|vip| {
                if let Some(OverlayRoute::Task { task, node, .. }) = machine.table.overlay(&OverlayKey::Task(vip)) {
                    return serving.get(task) == Some(&node.unwrap_or(machine.id));
                }
                let found = machine.table.overlay(&OverlayKey::Service(vip));
                let Some(OverlayRoute::Service { backends, .. }) = found else { return false };
                let backend_nodes = backends.iter().map(|to| (to.task, to.node.unwrap_or(machine.id)));
                backend_nodes.collect::<BTreeMap<_, _>>() == serving
            });
            let names = [(service.spec.name.to_string(), &service_addresses), (format!("tasks.{}", service.spec.name), &tasks)];
            vip_routes_match && names.into_iter().all(|(name, expected)| {
                let found = machine.table.overlay(&OverlayKey::Name(network, name));
                matches!(found, Some(OverlayRoute::Name { addresses, .. }) if addresses.iter().eq(expected))
            })
        })
    }

    /// A task that is never healthy must not be reported as healthy, even across daemon restarts.
    fn no_unhealthy_task_serves(&self) -> bool {
        let sick = |task: &Task| task.spec.container.image == "sick";
        let mut tasks = self.reference.store.tasks().filter(|task| sick(task));
        let is_kept =
            |task: &Task| task.spec.container.options.keep_unhealthy && task.status.is_unhealthy();
        tasks.all(|task| task.status.state != TaskState::Running || is_kept(task))
    }

    fn no_orphan_runs(&self) -> bool {
        let desired = |id| self.reference.store.task(id).is_some();
        self.machines.iter().all(|machine| machine.runtime.running().all(|(id, _)| desired(id)))
    }

    pub(super) fn is_empty(&self) -> bool {
        let store = &self.reference.store;
        self.clients_are_done()
            && store.tasks_len() + store.services().count() == 0
            && self.running_count() == 0
            && self.machines.iter().all(|it| it.runtime.task_dirs.is_empty())
            && self.managers_agree()
            && self.files_are_delivered()
    }

    pub(super) fn remove_all(&mut self) {
        self.removing = true;
    }

    pub(super) fn invariant_managers_converge(&self) {
        for manager in self.machines.iter().filter_map(|it| it.manager()) {
            self.reference.invariant_final_state_matches(manager.store());
        }
        self.invariant_rejected_has_no_effect();
    }

    /// An idle cluster writes and commits nothing. It only exchanges heartbeats and pings.
    pub(super) fn invariant_no_writes_when_idle(&mut self) {
        self.run_until(self.now + Span::from_secs(60), |_| false);
        let writes = |world: &Self| world.machines.iter().map(|it| it.disk.writes).sum::<u64>();
        let before = (writes(self), self.reference.len());
        self.run_until(self.now + Span::from_secs(60), |_| false);
        let after = (writes(self), self.reference.len());
        assert_eq!(after, before, "invariant_no_writes_when_idle: writes and entries");
    }

    pub(super) fn describe(&self) -> String {
        let mut text = format!(
            "at {:?}, {} entries, clients {:?}\n",
            self.now,
            self.reference.len(),
            self.clients.iter().map(|it| it.current.is_some()).collect::<Vec<_>>()
        );
        for (n, it) in self.machines.iter().enumerate() {
            let raft = it.manager().map(skep_logic::manager::Manager::raft);
            text += &format!(
                "{n} {} up {} leader {} term {:?} members {:?} index {:?} joined {} session {} \
                 truncated {} containers {}\n",
                it.id,
                it.is_up(),
                it.is_leader(),
                raft.map(skep_raft::Raft::term),
                raft.map(skep_raft::Raft::members),
                it.manager().map(|manager| manager.store().index()),
                it.has_joined(),
                it.has_session(),
                it.disk.is_truncated(),
                it.runtime.running().count(),
            );
        }
        for node in self.reference.store.nodes() {
            text += &format!("node {} {:?}\n", node.id, node.spec);
        }
        for standby in self.reference.store.standbys() {
            text += &format!("{standby:?}\n");
        }
        for service in self.reference.store.services() {
            let status = service.update_status.as_ref().map(|it| (it.state, &it.message));
            let image = &service.spec.task.container.image;
            let settled = self.is_service_converged(service);
            let (name, mode) = (&service.spec.name, service.spec.mode);
            let constraints = &service.spec.task.placement.constraints;
            text += &format!(
                "{name} {mode:?} {image} {constraints:?} {status:?} spec {} settled {settled}\n",
                service.spec_version
            );
        }
        for task in self.reference.store.tasks() {
            let at = self.machines.iter().position(|it| Some(it.id) == task.node);
            text += &format!(
                "  {}.{} {} on {at:?} spec {} desired {:?} state {:?} {} {:?} runs {}\n",
                task.service_name,
                task.slot,
                task.id,
                task.spec_version,
                task.desired,
                task.status.state,
                task.status.message,
                task.status.err,
                self.is_task_running(task.id),
            );
        }
        text
    }
}
