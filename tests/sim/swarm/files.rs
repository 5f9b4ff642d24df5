//! Secrets, configs, registry credentials and autolock: their workload and invariants.

use std::collections::BTreeSet;

use skep_base::encoding::{FEATURE_LEVEL, OLDEST_LEVEL};
use skep_base::id::NodeId;
use skep_logic::command::Command;
use skep_logic::command::Payload;
use skep_logic::security::autolock::stored_key;
use skep_logic::worker::io::Prepare;
use skep_logic::worker_protocol::Assignments;
use skep_model::payload::FileRef;
use skep_model::protocol::delivery::Key;
use skep_model::security::registry_auth;
use skep_model::service::ContainerSpec;
use skep_model::task::Task;

use super::machine::Machine;
use super::{Scenario, World};
use crate::faults::count;
use crate::random::Stream;

/// Everything that the task's node may hold for it.
fn file_keys(task: &Task) -> impl Iterator<Item = Key> {
    let container = &task.spec.container;
    let registry = registry_auth::resource_name(&container.image).map(Key::Registry);
    container.files().map(|file| file.key).chain(registry)
}

fn reference<Id>(id: Id, name: &str) -> FileRef<Id> {
    FileRef {
        id,
        name: name.to_owned(),
        file: name.to_owned(),
        uid: 0,
        gid: 0,
        mode: 0o444,
        is_owned_by_user: false,
    }
}

impl World {
    /// Half of the seeds run at the previous release's level, unless their scenario needs a later one.
    pub(super) const fn feature_level(&self) -> u32 {
        let Scenario { files, moves, cloud, metered, race, .. } = self.scenario;
        if files || moves || cloud || metered || race || self.options.seed.is_multiple_of(2) {
            FEATURE_LEVEL
        } else {
            OLDEST_LEVEL
        }
    }

    /// Gives the container a random choice of the existing secrets and configs.
    pub(super) fn choose_files(&mut self, container: &mut ContainerSpec) {
        let store = &self.reference.store;
        let rng = self.random.generator(Stream::FilesWorkload);
        let secrets = store.secrets().filter(|_| rng.one_in(2));
        container.secrets = secrets.map(|it| reference(it.id, &it.name)).collect();
        let configs = store.configs().filter(|_| rng.one_in(2));
        container.configs = configs.map(|it| reference(it.id, &it.name)).collect();
    }

    /// Creates a secret or config whose data is its name, or changes credentials or autolock.
    pub(super) fn files_command(&mut self) -> Command {
        let name = format!("p{}", self.random.below(Stream::FilesWorkload, 4));
        let data = name.clone().into_bytes();
        let payload = Box::new(Payload {
            name,
            annotations: Default::default(),
            data,
            templating: false,
            as_written: Default::default(),
        });
        let (kind, name, payload) = match self.random.below(Stream::FilesWorkload, 7) {
            0..=2 => return Command::CreateSecret(payload),
            3 => return Command::CreateConfig(payload),
            4 => return self.autolock_command(),
            _ => {
                let name = registry_auth::resource_name("run").unwrap();
                let old = self.reference.store.resource_named(registry_auth::KIND, &name);
                if let Some(old) = old.filter(|_| self.random.one_in(Stream::FilesWorkload, 3)) {
                    return Command::RemoveResource { id: old.id };
                }
                let auth = registry_auth::RegistryAuth::IdentityToken(self.requests.to_string());
                (registry_auth::KIND, name, auth.encode().unwrap())
            }
        };
        Command::SetResource { kind: kind.to_owned(), name, payload }
    }

    pub(super) fn invariant_a_task_is_prepared_with_its_files(&mut self, prepare: &Prepare) {
        let desired = prepare.task.spec.container.files().map(|it| (it.path(), it.name.as_bytes()));
        let given = prepare.files.iter().map(|it| (it.path.clone(), &*it.data));
        assert!(desired.eq(given), "invariant_a_task_is_prepared_with_its_files: {prepare:?}");
        count(&mut self.counts, "files prepared", prepare.files.len() as u64);
        count(&mut self.counts, "credentials used", u64::from(prepare.credentials.is_some()));
    }

    pub(super) fn invariant_a_node_receives_only_what_its_tasks_use(
        &self,
        leader: usize,
        node: NodeId,
        assignments: &Assignments,
    ) {
        let Some(manager) = self.machines[leader].manager() else { return };
        let delivery = &assignments.delivery;
        for key in delivery.files.keys().chain(delivery.credentials.iter().flat_map(|it| it.keys()))
        {
            let mut tasks = manager.store().tasks_of_node(node).filter(|task| task.should_run());
            let used = tasks.any(|task| file_keys(task).any(|it| it == *key));
            assert!(used, "invariant_a_node_receives_only_what_its_tasks_use: {node} {key:?}");
        }
    }

    pub(super) fn invariant_a_node_holds_only_files_that_its_tasks_use(&self, machine: usize) {
        let worker = self.machines[machine].worker();
        let Some(worker) = worker.filter(|it| !it.cached_files().is_empty()) else { return };
        let tasks = worker.tasks();
        let used = tasks.iter().filter(|task| task.should_run()).flat_map(|task| file_keys(task));
        let used: BTreeSet<Key> = used.collect();
        for key in worker.cached_files().keys().filter(|key| !matches!(key, Key::Registry(_))) {
            assert!(
                used.contains(key),
                "invariant_a_node_holds_only_files_that_its_tasks_use: {key:?}"
            );
        }
    }

    /// Each node holds the current data of its active tasks and nothing that no wanted task uses.
    /// Its disk has the same, or nothing with autolock.
    pub(super) fn files_are_delivered(&self) -> bool {
        let store = &self.reference.store;
        let autolock = stored_key(store).unwrap().is_some();
        let has_expected_files = |machine: &Machine| {
            let Some(cached) = machine.worker().map(|worker| worker.cached_files()) else {
                return false;
            };
            let desired = || {
                store
                    .tasks_of_node(machine.id)
                    .filter(|task| task.should_run() && task.is_assigned())
            };
            let mut needed =
                desired().filter(|task| task.is_active()).flat_map(|task| file_keys(task));
            let is_current = |key: Key| match (store.content(&key), cached.get(&key)) {
                (Some((data, _)), cached) => cached.is_some_and(|file| *file.data == *data),
                (None, cached) => cached.is_none() || !matches!(key, Key::Registry(_)),
            };
            needed.all(is_current)
                && cached
                    .keys()
                    .all(|key| desired().any(|task| file_keys(task).any(|used| used == *key)))
                && if autolock {
                    machine.runtime.sealed.is_empty()
                } else {
                    machine.runtime.sealed == *cached
                }
        };
        !self.scenario.files || self.machines.iter().all(has_expected_files)
    }
}
