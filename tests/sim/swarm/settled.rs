//! Convergence checks for the swarm, and a state dump for failures.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use skep::base::id::{NetworkId, NodeId, TaskId};
use skep::base::time::Span;
use skep::model::node::Node;
use skep::model::route::{Backend, ListenKey, OverlayKey, OverlayRoute};
use skep::model::service::{Mode, Port, PublishMode, Service, UpdateState};
use skep::model::task::{Task, TaskState};

use super::World;

/// Whether the service's tasks run until they are stopped.
pub(super) fn is_steady(service: &Service) -> bool {
    let image = service.spec.task.container.image.as_str();
    matches!(image, "run" | "stubborn" | "well") && !service.spec.mode.is_job()
}

fn is_updating(service: &Service) -> bool {
    let state = service.update_status.as_ref().map(|status| status.state);
    matches!(state, Some(UpdateState::Updating | UpdateState::RollbackStarted))
}

/// Whether a node satisfies the service's constraints.
pub(super) fn fits(service: &Service, node: &Node) -> bool {
    let zone = node.spec.labels.get("zone").map_or("", String::as_str);
    let asks = &service.spec.task.placement.constraints;
    asks.iter().all(|asked| *asked == format!("node.labels.zone=={zone}"))
}

impl World {
    /// Whether there is one leader, all managers agree, every worker has a session, and every
    /// runnable slot is running.
    pub(super) fn is_settled(&self) -> bool {
        self.clients_are_done()
            && self.managers_agree()
            && self.machines.iter().all(|it| it.joined && it.session.is_some())
            && self.truth.store.services().all(|service| self.is_service_settled(service))
            && self.nothing_else_runs()
            && self.nothing_sick_serves()
            && self.files_are_delivered()
    }

    fn managers_agree(&self) -> bool {
        let mut leaders = self.machines.iter().filter(|it| it.leads());
        let (Some(leader), None) = (leaders.next(), leaders.next()) else { return false };
        let Some(manager) = &leader.manager else { return false };
        let members = manager.raft().members();
        members.learners.is_empty()
            && self.machines.iter().all(|it| {
                let same = |manager: &skep::logic::manager::Manager| {
                    manager.store().index() == self.truth.store.index()
                };
                let node = self.truth.store.node(it.id);
                let wanted =
                    node.is_some_and(|node| node.spec.role == skep::model::node::Role::Manager);
                wanted == members.voters.contains(&it.id)
                    && wanted == it.manager.is_some()
                    && it.manager.as_ref().is_none_or(same)
                    && it.disk.is_idle()
            })
    }

    pub(super) fn is_update_paused(&self, service: &Service) -> bool {
        let state = service.update_status.as_ref().map(|status| status.state);
        matches!(state, Some(UpdateState::Paused | UpdateState::RollbackPaused))
    }

    fn is_service_settled(&self, service: &Service) -> bool {
        let image = service.spec.task.container.image.as_str();
        let ends = service.spec.mode.is_job() && image.starts_with("exit-0-");
        if !(ends || matches!(image, "run" | "stubborn" | "well")) {
            return true;
        }
        // A failed update stays paused with a mix of old and new tasks.
        if self.is_update_paused(service) || self.is_kept_from_its_data(service) {
            return true;
        }
        let fitting: Vec<_> =
            self.truth.store.nodes().filter(|node| fits(service, node)).map(|it| it.id).collect();
        let tasks = || self.truth.store.tasks_of_service(service.id);
        if service.spec.mode.is_job() {
            let run = service.job.map_or(0, |job| job.iteration);
            let done = |task: &&Arc<Task>| {
                task.job_iteration == run && task.status.state == TaskState::Complete
            };
            let slots: BTreeSet<u64> = tasks().filter(done).map(|task| task.slot).collect();
            let on = |node| tasks().filter(done).any(|task| task.node == Some(node));
            return match service.spec.mode {
                Mode::ReplicatedJob { total, .. } => {
                    fitting.is_empty() || slots.len() as u64 == total
                }
                _ => fitting.into_iter().all(on),
            };
        }
        // While an update waits for a node, old tasks keep running, even on nodes that the new spec
        // excludes.
        let left = |task: &Task| {
            is_updating(service)
                && task.spec_version != service.spec_version
                && task.node.is_none_or(|node| !fitting.contains(&node))
        };
        let fits = fitting.len() as u64;
        if fits == 0 && is_updating(service) {
            return true;
        }
        let wanted = match service.spec.mode {
            Mode::Replicated { .. } if fits == 0 => 0,
            Mode::Replicated { replicas } => replicas,
            _ => fits,
        };
        // With a host-mode port, each node runs at most one task.
        let host = service.ports.iter().any(|port| port.mode == PublishMode::Host);
        // With more tasks than nodes, an update may wait on a task that was already unschedulable.
        let full = host && wanted > fits;
        let good = tasks().filter(|task| {
            task.desired == TaskState::Running
                && task.status.state == TaskState::Running
                && !left(task)
                && (full || !task.is_outdated(service))
                && self.runs_well(task)
        });
        let good = good.count() as u64;
        good == wanted || (host && good < wanted && good == wanted.min(fits))
    }

    /// Whether each node's proxy has exactly the running, desired tasks of each published service.
    pub(super) fn tables_are_right(&self) -> bool {
        let store = &self.truth.store;
        let known = store.services().filter(|it| self.is_service_settled(it) && is_steady(it));
        let ingress = |port: &&Port| port.mode == PublishMode::Ingress;
        known.into_iter().all(|service| {
            let serve = |task: &&Arc<Task>| {
                task.desired == TaskState::Running && task.status.state == TaskState::Running
            };
            let tasks = store.tasks_of_service(service.id).filter(serve);
            let serving: BTreeMap<TaskId, NodeId> =
                tasks.filter_map(|task| Some((task.id, task.node?))).collect();
            // A task that the update has not reached may still be restarting after a power loss.
            let unfinished = is_updating(service) || self.is_update_paused(service);
            if unfinished && !serving.keys().all(|id| self.runs(*id)) {
                return true;
            }
            service.ports.iter().filter(ingress).all(|port| {
                let key = ListenKey::any(port.published, port.protocol);
                self.machines.iter().all(|it| {
                    let Some(listener) = it.table.listener(&key) else { return false };
                    let node = |backend: &Backend| backend.node.unwrap_or(it.id);
                    let named = listener.backends.iter().map(|it| (it.task, node(it)));
                    let addresses: BTreeSet<_> =
                        listener.backends.iter().map(|it| it.addr).collect();
                    named.collect::<BTreeMap<_, _>>() == serving
                        && addresses.len() == listener.backends.len()
                })
            }) && service.spec.task.attached().all(|on| self.is_found(service, on, &serving))
        })
    }

    /// Whether each node with a task on this network resolves the service to exactly its tasks, by
    /// VIP and by both DNS names.
    fn is_found(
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
        let there = |id: &TaskId| self.truth.store.task(*id).is_some_and(|task| on(task));
        let serving: BTreeMap<TaskId, NodeId> =
            serving.iter().filter(|(id, _)| there(id)).map(|(id, node)| (*id, *node)).collect();
        let tasks = serving.keys().filter_map(|id| at(self.truth.store.task(*id)?));
        let tasks: BTreeSet<Ipv4Addr> = tasks.collect();
        let own = vip.map_or_else(|| tasks.clone(), |vip| [vip].into());
        self.machines.iter().filter(|it| it.host.running().any(|(_, task)| on(task))).all(|it| {
            let leads = vip.is_none_or(|vip| {
                let found = it.table.overlay(&OverlayKey::Service(vip));
                let Some(OverlayRoute::Service { backends, .. }) = found else { return false };
                let named = backends.iter().map(|to| (to.task, to.node.unwrap_or(it.id)));
                named.collect::<BTreeMap<_, _>>() == serving
            });
            let names = [(service.spec.name.to_string(), &own), (format!("tasks.{}", service.spec.name), &tasks)];
            leads && names.into_iter().all(|(name, right)| {
                let found = it.table.overlay(&OverlayKey::Name(network, name));
                matches!(found, Some(OverlayRoute::Name { addresses, .. }) if addresses.iter().eq(right))
            })
        })
    }

    /// A task that is never healthy must not be reported as running, even across daemon restarts.
    fn nothing_sick_serves(&self) -> bool {
        let sick = |task: &Task| task.spec.container.image == "sick";
        let mut tasks = self.truth.store.tasks().filter(|task| sick(task));
        tasks.all(|task| task.status.state != TaskState::Running)
    }

    fn nothing_else_runs(&self) -> bool {
        let wanted = |id| self.truth.store.task(id).is_some();
        self.machines.iter().all(|it| it.host.running().all(|(id, _)| wanted(id)))
    }

    pub(super) fn is_empty(&self) -> bool {
        let store = &self.truth.store;
        self.clients_are_done()
            && store.tasks_len() + store.services().count() == 0
            && self.runs_len() == 0
            && self.machines.iter().all(|it| it.host.folders.is_empty())
            && self.managers_agree()
            && self.files_are_delivered()
    }

    pub(super) fn remove_all(&mut self) {
        self.removing = true;
    }

    pub(super) fn invariant_all_managers_end_the_same(&self) {
        for manager in self.machines.iter().filter_map(|it| it.manager.as_ref()) {
            self.truth.invariant_all_end_the_same(manager.store());
        }
        self.invariant_what_was_refused_changes_nothing();
    }

    /// An idle cluster writes and commits nothing. It only exchanges heartbeats and pings.
    pub(super) fn invariant_idle_is_silent(&mut self) {
        self.until(self.now + Span::from_secs(60), |_| false);
        let writes = |world: &Self| world.machines.iter().map(|it| it.disk.writes).sum::<u64>();
        let before = (writes(self), self.truth.len());
        self.until(self.now + Span::from_secs(60), |_| false);
        let after = (writes(self), self.truth.len());
        assert_eq!(after, before, "invariant_no_writes_when_idle: writes and entries");
    }

    pub(super) fn describe(&self) -> String {
        let mut text = format!(
            "at {:?}, {} entries, clients {:?}\n",
            self.now,
            self.truth.len(),
            self.clients.iter().map(|it| it.current.is_some()).collect::<Vec<_>>()
        );
        for (n, it) in self.machines.iter().enumerate() {
            let raft = it.manager.as_ref().map(skep::logic::manager::Manager::raft);
            text += &format!(
                "{n} {} up {} leads {} term {:?} members {:?} index {:?} joined {} session {} \
                 cut {} containers {}\n",
                it.id,
                it.is_up(),
                it.leads(),
                raft.map(skep::logic::raft::Raft::term),
                raft.map(skep::logic::raft::Raft::members),
                it.manager.as_ref().map(|manager| manager.store().index()),
                it.joined,
                it.session.is_some(),
                it.disk.is_cut(),
                it.host.running().count(),
            );
        }
        for node in self.truth.store.nodes() {
            text += &format!("node {} {:?}\n", node.id, node.spec);
        }
        for service in self.truth.store.services() {
            let status = service.update_status.as_ref().map(|it| (it.state, &it.message));
            let image = &service.spec.task.container.image;
            let settled = self.is_service_settled(service);
            let (name, mode) = (&service.spec.name, service.spec.mode);
            let asks = &service.spec.task.placement.constraints;
            text += &format!(
                "{name} {mode:?} {image} {asks:?} {status:?} spec {} settled {settled}\n",
                service.spec_version
            );
        }
        for task in self.truth.store.tasks() {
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
                self.runs(task.id),
            );
        }
        text
    }
}
