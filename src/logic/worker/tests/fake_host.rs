//! The simulated host for the worker's randomized tests: task directories, containers and
//! spontaneous events.

use skep_base::id::TaskId;

use super::property::World;
use super::{config, fence};
use crate::worker::io::{
    Action, Exit, Input, Outcome, PersistedTask, ProbeResult, RecoveredContainer, RecoveredTask,
};
use crate::worker::{HealthCheck, Worker};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Container {
    None,
    Created,
    Running,
    Exited,
}

/// The state of one task on the host.
#[derive(Debug)]
pub(super) struct TaskDir {
    pub(super) record: PersistedTask,
    pub(super) container: Container,
    /// The task's address is configured on the host.
    pub(super) has_address: bool,
    pub(super) boot: u32,
    pub(super) exit_code: i32,
    pub(super) current_action: Option<Action>,
    /// A stop signal or SIGKILL was sent.
    pub(super) signalled: bool,
    /// The last health probe failed. A success can follow, because extra probes do not count.
    pub(super) unhealthy: bool,
    pub(super) killed: bool,
}

impl World {
    /// Completes an action. `Err(temporary)` makes it fail.
    pub(super) fn finish_action(&mut self, id: TaskId, result: Result<(), bool>) {
        let Some(dir) = self.task_dirs.get_mut(&id) else {
            return self.step(Input::ActionFinished { task: id, outcome: Outcome::Removed });
        };
        let Some(action) = dir.current_action.take() else { return };
        let mut outcome = match (&action, result) {
            (Action::Persist, _) => Outcome::Persisted,
            (_, Err(temporary)) => {
                let starting = matches!(action, Action::Start { .. });
                Outcome::Failed { err: "injected failure".into(), temporary, starting }
            }
            (Action::Prepare(_), Ok(())) => {
                dir.container = Container::Created;
                let health = dir.record.task.spec.container.health.as_ref();
                Outcome::Prepared { check: HealthCheck::resolve(health, None) }
            }
            (Action::Start { deadline, .. }, Ok(()))
                if deadline.is_some_and(|deadline| self.now >= deadline) =>
            {
                Outcome::LeaseExpired
            }
            (Action::Start { .. }, Ok(())) => {
                if dir.container == Container::Created {
                    dir.unhealthy = false;
                    dir.container = Container::Running;
                }
                Outcome::Started { pid: 5 }
            }
            (Action::CheckConnections { pid }, Ok(())) => {
                Outcome::ConnectionsChecked { has_clients: pid % 2 == 0 }
            }
            (Action::Stop | Action::Kill, Ok(())) => Outcome::Signalled,
            (Action::SetGate(_), Ok(())) => Outcome::GateSet,
            (Action::Clean, Ok(())) => Outcome::Cleaned,
            (Action::Remove, Ok(())) => Outcome::Removed,
        };
        dir.signalled |= matches!(action, Action::Stop | Action::Kill);
        match outcome {
            Outcome::Cleaned => {
                dir.has_address = false;
                if dir.container != Container::Exited {
                    dir.container = Container::None;
                }
            }
            Outcome::Removed => {
                self.task_dirs.remove(&id);
            }
            // The container ran and exited, so the start succeeded.
            Outcome::Failed { .. } | Outcome::AwaitsMount { .. }
                if matches!(action, Action::Start { .. }) && dir.container == Container::Exited =>
            {
                outcome = Outcome::Started { pid: 5 };
            }
            _ => {}
        }
        self.step(Input::ActionFinished { task: id, outcome });
    }

    pub(super) fn exit_container(&mut self, id: TaskId, code: i32) {
        let at = self.now().wall;
        let Some(dir) = self.task_dirs.get_mut(&id) else { return };
        // A container that is created but not started can be killed too.
        if matches!(dir.container, Container::Created | Container::Running) {
            (dir.container, dir.exit_code) = (Container::Exited, code);
            let exit = Exit {
                code,
                oom: false,
                shim_lost: false,
                lease_expired: false,
                was_stopped: false,
                at,
            };
            self.probes.remove(&id);
            self.step(Input::Exited { task: id, exit });
        }
    }

    pub(super) fn probe(&mut self, id: TaskId) {
        let dir = &self.task_dirs[&id];
        assert!(dir.container == Container::Running && !dir.signalled, "{dir:#?}");
        assert!(self.probes.insert(id), "two probes at once: {dir:#?}");
    }

    pub(super) fn finish_probe(&mut self, id: TaskId, healthy: bool) {
        if !self.probes.remove(&id) {
            return;
        }
        if let Some(dir) = self.task_dirs.get_mut(&id) {
            dir.unhealthy = !healthy;
        }
        let (code, output) = (i32::from(!healthy), String::new());
        self.step(Input::ProbeFinished { task: id, result: ProbeResult::Exited { code, output } });
    }

    /// Simulates a daemon crash, and a host reboot if `rebooted`. With `crash_before_mkdir`, the crash happens
    /// before pending task directories are created.
    pub(super) fn restart(
        &mut self,
        rebooted: bool,
        crash_before_mkdir: bool,
        stay_disconnected: bool,
    ) {
        let at = self.now().wall;
        self.boot += u32::from(rebooted);
        self.task_dirs.retain(|_, dir| {
            let preparing = matches!(dir.current_action, Some(Action::Prepare(_)));
            !(crash_before_mkdir && preparing && dir.container == Container::None)
        });
        let recovered = self.task_dirs.values_mut().map(|dir| {
            dir.current_action = None;
            (dir.signalled, dir.killed, dir.unhealthy) = (false, false, false);
            if rebooted {
                dir.has_address = false;
                dir.container = match dir.container {
                    Container::Running | Container::Exited => Container::Exited,
                    Container::None | Container::Created => Container::None,
                };
            }
            let exit = Exit {
                code: dir.exit_code,
                oom: false,
                shim_lost: false,
                lease_expired: false,
                was_stopped: false,
                at,
            };
            let container = match dir.container {
                Container::None => RecoveredContainer::None,
                Container::Created => RecoveredContainer::Created,
                Container::Running => RecoveredContainer::Running { pid: 5 },
                Container::Exited => RecoveredContainer::Exited(exit),
            };
            let PersistedTask { task, networks, chain_index, .. } = dir.record.clone();
            let check = HealthCheck::resolve(task.spec.container.health.as_ref(), None);
            let rebooted = dir.boot != self.boot;
            RecoveredTask { task, networks, chain_index, container, rebooted, check }
        });
        let recovered = recovered.collect();
        self.worker = Worker::new(config(recovered, fence(self.index)), self.now());
        (self.generation, self.route_count) = (0, 0);
        self.session_open = false;
        self.terminated.clear();
        self.probes.clear();
        self.sent.clear();
        (self.lost_at, self.last_contact) = (self.now, self.now);
        if !stay_disconnected {
            self.connect();
        }
    }
}
