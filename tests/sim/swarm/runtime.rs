//! A simulated host's task directories and containers. The image name determines a container's
//! behaviour.

use std::collections::{BTreeMap, BTreeSet};

use skep_base::id::TaskId;
use skep_base::rng::Rng;
use skep_base::time::{Span, Time, Wall};
use skep_logic::worker::HealthCheck;
use skep_logic::worker::io::{
    Action, Exit, Outcome, PersistedTask, Prepare, RecoveredContainer, RecoveredTask,
};
use skep_model::cluster::Fence;
use skep_model::data_name::DataName;
use skep_model::protocol::delivery::Contents;
use skep_model::rollout::Gate;
use skep_model::task::Task;
use skep_model::volume_copy::Mismatch;

use super::volume_disk::VolumeDisk;
use super::volumes::volumes_of;

/// The lease of a host whose daemon has written none since the boot.
const NO_LEASE: Time = Time(0);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Container {
    None,
    Created,
    Running { pid: u32 },
    Exited(Exit),
}

#[derive(Clone, Debug)]
pub(crate) struct TaskDir {
    pub record: PersistedTask,
    pub container: Container,
    /// The task's address is configured on the host, and its writable layer is mounted.
    pub network: bool,
    /// The packet filter in that network.
    pub gate: Gate,
    boot: u64,
}

/// Whether a container exits on its own.
pub(crate) enum Behavior {
    KeepsRunning,
    Exits { after: Span, code: i32 },
}

#[derive(Clone, Default)]
pub(crate) struct SimRuntime {
    /// Tasks that the worker has signalled to stop.
    pub signalled: BTreeSet<TaskId>,
    pub task_dirs: BTreeMap<TaskId, TaskDir>,
    /// Until when shims let at-most-once containers run. `None` means no expiry.
    pub lease: Option<Time>,
    /// Tasks stopped by their shims.
    lease_expired: BTreeSet<TaskId>,
    /// Probes in flight. They stop when the daemon exits.
    pub probing: BTreeSet<TaskId>,
    pub boot: u64,
    /// The fence persisted outside the task directories.
    pub fence: Fence,
    /// The encrypted copies on disk.
    pub sealed: Contents,
    pub volumes: VolumeDisk,
    /// Also the number of containers that the host has started.
    pub last_pid: u32,
}

fn check_claim(volumes: &mut VolumeDisk, task: &Task) -> Result<(), (DataName, Mismatch)> {
    volumes_of(task)
        .try_for_each(|name| volumes.check_claim(&name).map_err(|mismatch| (name, mismatch)))
}

impl SimRuntime {
    /// Performs an action. Returns its outcome and, after a start, how the container will behave.
    pub(crate) fn perform(
        &mut self,
        id: TaskId,
        action: &Action,
        faults: Option<&mut Rng>,
    ) -> (Outcome, Option<Behavior>) {
        let fails = faults.is_some_and(|rng| rng.one_in(30));
        if fails && !matches!(action, Action::Stop | Action::Kill) {
            let temporary = !matches!(action, Action::Start { .. });
            let starting = matches!(action, Action::Start { .. });
            return (Outcome::Failed { err: "injected".into(), temporary, starting }, None);
        }
        match action {
            Action::Prepare(prepare) => (self.prepare(id, prepare), None),
            Action::SetGate(gate) => {
                self.set_gate(id, gate);
                (Outcome::GateSet, None)
            }
            Action::Start { gate, .. } => {
                self.signalled.remove(&id);
                gate.iter().for_each(|gate| self.set_gate(id, gate));
                self.start(id)
            }
            Action::Stop | Action::Kill => {
                self.signalled.insert(id);
                (Outcome::Signalled, None)
            }
            // The clients of some containers never leave.
            Action::CheckConnections { pid } => {
                (Outcome::ConnectionsChecked { has_clients: pid % 8 == 0 }, None)
            }
            Action::Persist => (Outcome::Persisted, None),
            Action::Clean => {
                if let Some(dir) = self.task_dirs.get_mut(&id) {
                    let is_running = matches!(dir.container, Container::Running { .. });
                    assert!(!is_running, "invariant_running_container_not_cleaned: {id}");
                    dir.network = false;
                    if !matches!(dir.container, Container::Exited(_)) {
                        dir.container = Container::None;
                    }
                }
                (Outcome::Cleaned, None)
            }
            Action::Remove => {
                if let Some(dir) = self.task_dirs.remove(&id) {
                    let is_running = matches!(dir.container, Container::Running { .. });
                    assert!(!is_running, "invariant_a_running_container_is_not_removed: {id}");
                }
                (Outcome::Removed, None)
            }
        }
    }

    fn set_gate(&mut self, id: TaskId, gate: &Gate) {
        self.task_dirs.get_mut(&id).expect("a task is prepared first").gate = gate.clone();
    }

    /// Overwrites a task's record. Does nothing if the task has no directory.
    pub(crate) fn update_record(&mut self, id: TaskId, record: &PersistedTask) {
        if let Some(dir) = self.task_dirs.get_mut(&id) {
            dir.record = record.clone();
        }
    }

    fn prepare(&mut self, id: TaskId, prepare: &Prepare) -> Outcome {
        let record = PersistedTask {
            task: prepare.task.clone(),
            networks: prepare.networks.clone(),
            chain_index: prepare.chain_index,
            fence: prepare.fence,
        };
        let addresses: Vec<_> =
            record.task.addresses.iter().copied().filter(|it| !record.task.borrows(it)).collect();
        let check = HealthCheck::resolve(record.task.spec.container.health.as_ref(), None);
        let no_image = record.task.spec.container.image == "noimage";
        let duplicate = self.task_dirs.iter().find(|(other, dir)| {
            let theirs = &dir.record.task.addresses;
            **other != id && dir.network && theirs.iter().any(|one| addresses.contains(one))
        });
        assert!(duplicate.is_none(), "invariant_address_unique_per_host: {duplicate:?}");
        let holder = self.task_dirs.iter().find(|(other, dir)| {
            let is_same = dir.record.task.container_id() == record.task.container_id();
            **other != id && dir.network && is_same
        });
        assert!(holder.is_none(), "invariant_a_layer_is_mounted_once: {id} and {holder:?}");
        let boot = self.boot;
        let dir = self.task_dirs.entry(id).or_insert_with(|| TaskDir {
            record: record.clone(),
            container: Container::None,
            network: false,
            gate: Gate::Open,
            boot,
        });
        let has_exited_by_itself =
            matches!(&dir.container, Container::Exited(it) if !it.was_stopped && !it.lease_expired);
        assert!(
            !(has_exited_by_itself && record.task.spec.restart.on_interruption),
            "invariant_a_final_exit_is_not_repeated: {id}"
        );
        dir.record = record;
        if no_image {
            let err = "No such image: noimage".into();
            return Outcome::Failed { err, temporary: false, starting: false };
        }
        let is_running = matches!(dir.container, Container::Running { .. });
        assert!(!is_running, "invariant_running_container_not_recreated: {id}");
        if let Err((name, mismatch)) = check_claim(&mut self.volumes, &dir.record.task) {
            return Outcome::AwaitsData { name, mismatch };
        }
        dir.container = Container::Created;
        dir.network = true;
        dir.gate = Gate::Open;
        dir.boot = boot;
        Outcome::Prepared { check }
    }

    fn start(&mut self, id: TaskId) -> (Outcome, Option<Behavior>) {
        let dir = self.task_dirs.get_mut(&id).expect("a task is prepared before it is started");
        assert_eq!(dir.container, Container::Created, "invariant_container_starts_once: {id}");
        let image = dir.record.task.spec.container.image.as_str();
        if image == "nostart" {
            let err = "starting container failed: exec: \"/nope\"".into();
            return (Outcome::Failed { err, temporary: false, starting: true }, None);
        }
        if let Err((name, mismatch)) = check_claim(&mut self.volumes, &dir.record.task) {
            let err = mismatch.explain(&name, "this-node");
            return (Outcome::Failed { err, temporary: false, starting: true }, None);
        }
        self.last_pid += 1;
        self.lease_expired.remove(&id);
        dir.container = Container::Running { pid: self.last_pid };
        let behavior = match image.strip_prefix("exit-").and_then(|rest| rest.split_once('-')) {
            Some((code, millis)) => Behavior::Exits {
                after: Span::from_millis(millis.parse().unwrap()),
                code: code.parse().unwrap(),
            },
            None => Behavior::KeepsRunning,
        };
        (Outcome::Started { pid: self.last_pid }, Some(behavior))
    }

    /// Marks a container as exited, as its shim would by writing the exit record.
    pub(crate) fn exit(&mut self, id: TaskId, pid: u32, code: i32, at: Wall) -> Option<Exit> {
        let dir = self.task_dirs.get_mut(&id)?;
        if dir.container != (Container::Running { pid }) {
            return None;
        }
        let cut_off = self.lease_expired.contains(&id);
        let was_stopped = self.signalled.contains(&id);
        let exit =
            Exit { code, oom: false, shim_lost: false, lease_expired: cut_off, was_stopped, at };
        dir.container = Container::Exited(exit.clone());
        Some(exit)
    }

    /// When the shims stop the running containers that have a lease.
    pub(crate) fn lease_deadlines(&self) -> impl Iterator<Item = Time> {
        self.running().filter_map(|(_, task)| self.lease_deadline(task))
    }

    fn lease_deadline(&self, task: &Task) -> Option<Time> {
        Some(self.lease? + task.lease()?.for_shim().extension)
    }

    /// Handles lease expiry. Returns the containers that their shims now stop, with their grace
    /// periods.
    pub(crate) fn lease_expired(&mut self, now: Time) -> Vec<(TaskId, u32, Span)> {
        let leased = self.task_dirs.iter().filter_map(|(id, dir)| {
            let Container::Running { pid } = dir.container else { return None };
            self.lease_deadline(&dir.record.task).filter(|at| *at <= now)?;
            Some((*id, pid, dir.record.task.lease()?.for_shim().grace))
        });
        let leased: Vec<_> = leased.collect();
        self.lease_expired.extend(leased.iter().map(|(id, ..)| *id));
        leased
    }

    /// Whether the shim would start this task: it needs no lease, or the lease is valid.
    pub(crate) fn may_start(&self, id: TaskId, now: Time) -> bool {
        let deadline = self.task_dirs.get(&id).and_then(|it| self.lease_deadline(&it.record.task));
        deadline.is_none_or(|at| self.lease != Some(NO_LEASE) && now < at)
    }

    pub(crate) fn pid(&self, id: TaskId) -> Option<u32> {
        match self.task_dirs.get(&id)?.container {
            Container::Running { pid } => Some(pid),
            Container::None | Container::Created | Container::Exited(_) => None,
        }
    }

    /// Simulates a reboot. Exit records are written only after a graceful shutdown (`graceful`).
    pub(crate) fn reboot(&mut self, graceful: bool, at: Wall) {
        self.boot += 1;
        self.lease = Some(NO_LEASE);
        for dir in self.task_dirs.values_mut() {
            dir.network = false;
            dir.container = match &dir.container {
                Container::Exited(exit) => Container::Exited(exit.clone()),
                Container::Running { .. } if graceful => {
                    let exit = Exit {
                        code: 143,
                        oom: false,
                        shim_lost: false,
                        lease_expired: false,
                        was_stopped: true,
                        at,
                    };
                    Container::Exited(exit)
                }
                Container::Running { .. } | Container::Created | Container::None => Container::None,
            };
        }
    }

    /// Replaces the disk of a host that is off with an earlier image.
    pub(crate) fn roll_back(&mut self, image: Self) {
        *self = Self { boot: self.boot, last_pid: self.last_pid, ..image };
    }

    /// Whether a created or running container mounts the volume.
    pub(crate) fn uses_volume(&self, name: &DataName) -> bool {
        self.task_dirs.values().any(|dir| {
            matches!(dir.container, Container::Created | Container::Running { .. })
                && volumes_of(&dir.record.task).any(|it| it == *name)
        })
    }

    pub(crate) fn recover_tasks(&self) -> Vec<RecoveredTask> {
        let found = |dir: &TaskDir| RecoveredTask {
            task: dir.record.task.clone(),
            networks: dir.record.networks.clone(),
            chain_index: dir.record.chain_index,
            container: match &dir.container {
                Container::None => RecoveredContainer::None,
                Container::Created => RecoveredContainer::Created,
                Container::Running { pid } => RecoveredContainer::Running { pid: *pid },
                Container::Exited(exit) => RecoveredContainer::Exited(exit.clone()),
            },
            rebooted: dir.boot != self.boot,
            check: HealthCheck::resolve(dir.record.task.spec.container.health.as_ref(), None),
        };
        self.task_dirs.values().map(found).collect()
    }

    /// The highest persisted fence, in or outside the task directories.
    pub(crate) fn fence(&self) -> Fence {
        let stored = self.task_dirs.values().map(|dir| dir.record.fence);
        stored.max().unwrap_or_default().max(self.fence)
    }

    /// The task's image name.
    pub(crate) fn image(&self, id: TaskId) -> &str {
        self.task_dirs.get(&id).map_or("", |it| it.record.task.spec.container.image.as_str())
    }

    /// Tasks with a running container.
    pub(crate) fn running(&self) -> impl Iterator<Item = (TaskId, &Task)> {
        let is_running = |dir: &&TaskDir| matches!(dir.container, Container::Running { .. });
        self.task_dirs.values().filter(is_running).map(|dir| (dir.record.task.id, &dir.record.task))
    }
}
