//! The user of the scenario with accidents, who runs one database on each of a few volumes.
//!
//! The user renames, updates and scales the services, moves, imports, removes and releases their
//! volumes, and follows the remedies that skep names. While a stale store has not merged all
//! nodes, the user only changes services and chooses among claimed copies.

use std::sync::Arc;

use skep_logic::command::Command;
use skep_model::data_name::DataName;
use skep_model::node::{Availability, NodeSpec};
use skep_model::service::{FailureAction, Mode, Service, ServiceSpec, UpdateConfig};
use skep_model::volume::ClaimCommand;
use skep_model::volume_move::{Phase, VolumeMove};

use super::World;
use super::deploys::Refused;
use super::volume_disk::DataWrite;
use super::volumes::{
    add_data, definition_of, image_owner, mounts, names_a_remedy, set_definition,
};
use super::workload::{spec, update};
use crate::random::Stream;
use crate::trace::trace;

/// A named volume, an image volume, a relative bind and an absolute one.
pub(super) const VOLUMES: [&str; 4] = ["data", "app_state_1", "/project/data", "/srv/data"];

/// What the user has to do before a volume's service runs.
#[derive(Clone)]
enum Remedy {
    Create,
    /// A stale store has brought back the service's earlier name.
    Remove(Arc<Service>),
    Update(Arc<Service>),
    Release,
    /// Both nodes of a committed move have lost the data.
    EndMove,
}

impl World {
    /// Picks the user's next command, or changes a node's volumes directly.
    pub(super) fn data_command(&mut self) -> Option<Command> {
        let name = &DataName::new(self.random.pick(Stream::DataWorkload, &VOLUMES)?);
        let service = self.services_on(name).pop();
        let (choice, may_change_data) =
            (self.random.below(Stream::DataWorkload, 20), !self.awaits_merge(name));
        let Some(service) = service else { return self.create_database(name) };
        match choice {
            0..=3 => return self.remedy_command(name),
            4 => return self.down(name),
            5 | 6 => return self.redefine(name, &service, 1),
            7 => return self.redefine(name, &service, 0),
            8 => return self.change_availability(),
            9..=11 if VOLUMES.map(DataName::new).iter().all(|it| !self.awaits_merge(it)) => {
                return self.move_command();
            }
            12 if may_change_data => return Some(Command::ReleaseVolume(name.clone())),
            13 | 14 if may_change_data || !self.reference.store.volume(name).claims.is_empty() => {
                return self.choose_copy(name);
            }
            15..=17 if may_change_data => self.import_volume(name),
            18 if may_change_data => self.remove_volume(name),
            _ => {}
        }
        None
    }

    /// The services that mount the volume, the newest definition last.
    pub(super) fn services_on(&self, name: &DataName) -> Vec<Arc<Service>> {
        let services = self.reference.store.services().filter(|it| mounts(&it.spec, name));
        let mut services: Vec<_> = services.cloned().collect();
        services.sort_by_key(|it| definition_of(&it.spec.task));
        services
    }

    /// Deploys a service under its last name or a new one. An image volume depends on that name.
    fn create_database(&mut self, name: &DataName) -> Option<Command> {
        let (definition, mode) = (self.next_serial(), Mode::Replicated { replicas: 1 });
        let last = self.reference.store.volume(name).claims.last().map(|it| it.service.clone());
        let kept = image_owner(name)
            .or(last.as_deref().filter(|_| self.random.one_in(Stream::DataWorkload, 2)));
        if last.is_some() && kept.is_none() {
            self.count("renames");
        }
        let service = kept.map_or_else(|| format!("db{definition}"), str::to_owned);
        let image = if self.random.one_in(Stream::DataWorkload, 6) { "stubborn" } else { "run" };
        // A published port gives the tasks addresses, which a stale store may lease again.
        let port =
            if self.random.one_in(Stream::DataWorkload, 2) { 8_000 + definition as u16 } else { 0 };
        let mut spec: ServiceSpec = spec(&service, image, mode, port);
        add_data(&mut spec, name);
        self.add_requirement(&mut spec.task, VOLUMES.iter().position(|it| name == it)?);
        spec.update = Some(UpdateConfig { on_failure: FailureAction::Continue, ..<_>::default() });
        set_definition(&mut spec.task, definition);
        self.deploy(name, spec)
    }

    fn redefine(&mut self, name: &DataName, service: &Service, replicas: u64) -> Option<Command> {
        if service.hold().is_some() {
            self.count("held services updated");
        }
        let mut spec = ServiceSpec { mode: Mode::Replicated { replicas }, ..service.spec.clone() };
        set_definition(&mut spec.task, self.next_serial());
        if replicas == 0 {
            Some(update(service, |old| *old = spec))
        } else {
            self.deploy(name, spec)
        }
    }

    /// A refusal asks the user to choose a copy, or to wait for a node. If only a deploy would end
    /// the hold of a running service, the choice needs a `down` first.
    fn deploy(&mut self, name: &DataName, spec: ServiceSpec) -> Option<Command> {
        let store = &self.reference.store;
        let needs_down = self.services_on(name).iter().any(|service| {
            service.hold().is_some()
                && store.tasks_of_service(service.id).any(|it| it.is_active() && it.is_assigned())
        });
        match self.up(vec![spec]) {
            Ok(command) => command,
            Err(Refused) if needs_down && !self.awaits_merge(name) => self.down(name),
            Err(Refused) => self.release_command(name),
        }
    }

    fn release_command(&mut self, name: &DataName) -> Option<Command> {
        if self.awaits_merge(name) {
            return None;
        }
        self.choose_copy(name).or_else(|| Some(Command::ReleaseVolume(name.clone())))
    }

    /// Drains a node, or activates the one that is drained.
    fn change_availability(&mut self) -> Option<Command> {
        let nodes: Vec<_> = self.reference.store.nodes().cloned().collect();
        let drained = nodes.iter().find(|it| it.spec.availability == Availability::Drain).cloned();
        let availability = drained.as_ref().map_or(Availability::Drain, |_| Availability::Active);
        let node = drained.or_else(|| self.random.pick(Stream::DataWorkload, &nodes))?;
        let spec = NodeSpec { availability, ..node.spec.clone() };
        Some(Command::UpdateNode { id: node.id, version: node.meta.version, spec })
    }

    /// `skep volume release --to NODE`, with any node that has a copy.
    ///
    /// A deploy that overlaps a takeover can claim a path on a second node. A choice then keeps the
    /// claim that is in use, as the command reports, but [`super::data_history`] follows one copy.
    fn choose_copy(&mut self, name: &DataName) -> Option<Command> {
        let claims = self.reference.store.volume(name).claims.clone();
        if claims.windows(2).any(|pair| pair[0].node != pair[1].node) {
            return None;
        }
        let nodes = self.machines.iter().map(|it| it.id);
        let nodes: Vec<_> = nodes.filter(|it| self.copy_on(*it, name).is_some()).collect();
        let node = self.random.pick(Stream::DataWorkload, &nodes)?;
        Some(Command::ClaimData(ClaimCommand::Choose { name: name.clone(), node }))
    }

    /// A host on which the user can replace the volume, often one that has a copy.
    fn host_with_unused(&mut self, name: &DataName) -> Option<usize> {
        let is_moving = self.reference.store.volume_moves().iter().any(|it| it.locks(name));
        let needs_copy = !self.random.one_in(Stream::DataWorkload, 4);
        let is_suitable = |n: &usize| {
            let it = &self.machines[*n];
            it.is_up()
                && it.has_joined()
                && !it.runtime.uses_volume(name)
                && (!needs_copy || it.runtime.volumes.copies.contains_key(name))
        };
        let hosts: Vec<_> = (0..self.machines.len()).filter(is_suitable).collect();
        self.random.pick(Stream::DataWorkload, &hosts).filter(|_| !is_moving)
    }

    fn import_volume(&mut self, name: &DataName) {
        let Some(machine) = self.host_with_unused(name) else { return };
        trace!(self.now, "the user imports {name} on {machine}");
        let serial = self.next_serial();
        let content = vec![DataWrite { serial, definition: 0 }];
        self.machines[machine].runtime.volumes.import(name, serial, content);
        self.record_replacement(self.machines[machine].id, name);
        self.on_volumes_changed(machine);
        self.count("imports");
    }

    fn remove_volume(&mut self, name: &DataName) {
        let has_copy = |world: &Self, n: usize| world.copy_on(world.machines[n].id, name).is_some();
        let Some(machine) = self.host_with_unused(name).filter(|n| has_copy(self, *n)) else {
            return;
        };
        trace!(self.now, "the user removes {name} on {machine}");
        self.machines[machine].runtime.volumes.remove(name);
        self.record_replacement(self.machines[machine].id, name);
        self.on_volumes_changed(machine);
        self.count("volumes removed");
    }

    /// What the state of the services and the messages of their tasks ask for.
    fn remedy(&self, name: &DataName) -> Option<Remedy> {
        let (store, services) = (&self.reference.store, self.services_on(name));
        let is_stranded = |it: &VolumeMove| {
            it.locks(name) && it.phase == Phase::Committed && !self.has_data_of_move(it, name)
        };
        if store.volume_moves().iter().any(is_stranded) {
            return Some(Remedy::EndMove);
        }
        let service = match services.as_slice() {
            [] => return Some(Remedy::Create),
            [service] => service,
            [older, ..] => return Some(Remedy::Remove(Arc::clone(older))),
        };
        let mut tasks = store.tasks_of_service(service.id).filter(|it| it.is_active());
        let is_waiting = |err: &str| names_a_remedy(err) || err.contains("which was removed");
        if service.hold().is_some() || service.spec.mode == (Mode::Replicated { replicas: 0 }) {
            Some(Remedy::Update(Arc::clone(service)))
        } else {
            tasks.any(|task| is_waiting(&task.status.err.to_string())).then_some(Remedy::Release)
        }
    }

    pub(super) fn remedy_command(&mut self, name: &DataName) -> Option<Command> {
        match self.remedy(name)? {
            Remedy::Create => self.create_database(name),
            Remedy::Remove(service) => Some(Command::RemoveService { id: service.id }),
            Remedy::Update(service) => self.redefine(name, &service, 1),
            Remedy::Release | Remedy::EndMove => self.release_command(name),
        }
    }

    /// Whether each volume has one service, which needs no remedy.
    pub(super) fn remedies_are_done(&self) -> bool {
        !self.has_exemptions()
            && VOLUMES.map(DataName::new).iter().all(|name| self.remedy(name).is_none())
    }
}
