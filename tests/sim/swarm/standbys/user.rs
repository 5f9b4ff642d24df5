//! The commands of a user with standbys.

use skep_base::id::NodeId;
use skep_base::time::Span;
use skep_logic::command::Command;
use skep_model::data_name::DataName;
use skep_model::service::{Mode, OnDisconnect, ServiceSpec};
use skep_model::standby::{Freshness, Goal, Phase, Settings, Standby, StandbyCommand};
use skep_model::volume_move::MoveCommand;

use super::{GROUPS, data_of, group_of};
use crate::random::Stream;
use crate::swarm::workload::spec;
use crate::swarm::{World, volumes};

/// Each service and its group.
const SERVICES: [(&str, usize); 3] = [("db", 0), ("indexer", 0), ("web", 1)];

impl World {
    pub(in crate::swarm) fn standby_command(&mut self) -> Option<Command> {
        let (name, group) = self.random.pick(Stream::StandbyWorkload, &SERVICES)?;
        let store = &self.reference.store;
        let service = store.services().find(|it| it.spec.name.as_str() == name).cloned();
        let Some(service) = service else { return self.deploy_group(group, None) };
        let mut records = store.standbys();
        records.retain(|it| group_of(&it.name) == group);
        let Some(record) = self.random.pick(Stream::StandbyWorkload, &records) else {
            return self.add_standby(group);
        };
        let begin = |goal| Some(Command::Standby(StandbyCommand::Begin { id: record.id, goal }));
        let is_holder_connected = self.is_holder_connected(&record);
        let has_grown = self.uncopied_data(&record).is_some();
        match self.random.below(Stream::StandbyWorkload, 40) {
            // The next round copies the new data, so this state is too short for a random choice.
            _ if has_grown && record.copied.freshness != Freshness::Incomplete => {
                self.count("promotions of a group that has grown");
                begin(Goal::Promotion)
            }
            // The leader has to refuse this, also if the publication fails before it arrives.
            _ if record.phase == Phase::Publishing && record.error.is_empty() => {
                self.count("removals during a publication");
                Some(remove(&record))
            }
            0..=2 if records.len() < 2 => self.add_standby(group),
            // A removal after a failed publication gives up the data.
            3 if record.phase != Phase::Publishing => Some(remove(&record)),
            4 | 5 => begin(Goal::Switchover),
            6 if record.id.is_multiple_of(2) => {
                Some(Command::Standby(StandbyCommand::PromoteDamaged { id: record.id }))
            }
            6 => begin(Goal::Promotion),
            7 | 8 => begin(Goal::Restore(self.random.below(Stream::StandbyWorkload, 12))),
            9 | 10 => self.move_command(),
            11 | 12 => self.deploy_group(group, Some(name)),
            13 if self.random.one_in(Stream::StandbyWorkload, 3) => {
                Some(Command::RemoveService { id: service.id })
            }
            13 => self.down(&data_of(group)[0]),
            14 => Some(Command::Transfer { to: None }),
            15..=30 if !is_holder_connected && record.settings.failover_after.is_none() => {
                begin(Goal::Promotion)
            }
            31 => Some(self.change_delay(record)),
            32..=34 if !is_holder_connected => Some(self.change_delay(record)),
            _ => Some(Command::Read),
        }
    }

    /// Claimed data of the standby's group that no round has copied.
    fn uncopied_data(&self, record: &Standby) -> Option<DataName> {
        let names = data_of(group_of(&record.name)).into_iter();
        let mut uncopied = names.filter(|it| !record.copied.data.contains(it));
        uncopied.find(|it| !self.reference.store.volume(it).claims.is_empty())
    }

    pub(super) fn is_holder_connected(&self, record: &Standby) -> bool {
        self.machine_index(record.copied.holder).is_some_and(|it| self.machines[it].has_session())
    }

    /// Raises, lowers or removes the failover delay.
    fn change_delay(&mut self, record: Standby) -> Command {
        let settings = Settings { failover_after: self.random_failover_delay(), ..record.settings };
        let (name, node) = (record.name, Some(record.node));
        Command::Standby(StandbyCommand::Add {
            name,
            node,
            settings,
            excluded: None,
            wanted: Vec::new(),
        })
    }

    /// Most delays are short enough for a failover. The others give leases that outlast an outage.
    fn random_failover_delay(&mut self) -> Option<Span> {
        let range = if self.random.one_in(Stream::StandbyWorkload, 3) { 40 } else { 8 };
        let delay = Span::from_secs(10 + self.random.below(Stream::StandbyWorkload, range));
        (!self.random.one_in(Stream::StandbyWorkload, 4)).then_some(delay)
    }

    /// Deploys all services of a group, one of them perhaps with another image.
    fn deploy_group(&mut self, group: usize, changed: Option<&str>) -> Option<Command> {
        let (existing, mut specs) = (self.services_on(&data_of(group)[0]), Vec::new());
        for (name, _) in SERVICES.into_iter().filter(|it| it.1 == group) {
            let old = existing.iter().find(|it| it.spec.name.as_str() == name);
            let mut spec = old.map_or_else(|| self.writer_spec(name, group), |it| it.spec.clone());
            if changed == Some(name) {
                let image = &mut spec.task.container.image;
                *image = if image == "run" { "stubborn" } else { "run" }.to_owned();
            }
            specs.push(spec);
        }
        self.up(specs).ok()?
    }

    fn writer_spec(&mut self, name: &str, group: usize) -> ServiceSpec {
        // Only a task that ignores its stop signal runs until the end of its lease.
        let image = if self.random.one_in(Stream::StandbyWorkload, 2) { "stubborn" } else { "run" };
        let mut spec = spec(name, image, Mode::Replicated { replicas: 1 }, 0);
        let graces = [None, Some(1), Some(3), Some(15)];
        spec.task.container.stop_grace =
            self.random.pick(Stream::StandbyWorkload, &graces).flatten().map(Span::from_secs);
        data_of(group).iter().for_each(|data| volumes::add_data(&mut spec, data));
        // The first member of a group must not decide alone where the group can run.
        if name != "db" {
            self.add_requirement(&mut spec.task, group);
        }
        if self.random.one_in(Stream::StandbyWorkload, 6) {
            spec.task.on_disconnect = OnDisconnect::Stop;
        }
        spec
    }

    /// Adds a standby, or changes the settings of the existing ones.
    fn add_standby(&mut self, group: usize) -> Option<Command> {
        let nodes = Vec::from_iter(self.machines.iter().map(|it| it.id));
        let interval = 1 + self.random.below(Stream::StandbyWorkload, 4);
        let settings = Settings {
            interval: Span::from_secs(interval),
            failover_after: self.random_failover_delay(),
            max_age: Some(Span::from_secs(
                interval * (2 + self.random.below(Stream::StandbyWorkload, 6)) + 2,
            )),
            ..Settings::default()
        };
        let name = DataName::new(self.random.pick(Stream::StandbyWorkload, GROUPS[group])?);
        let node = self
            .random
            .pick(Stream::StandbyWorkload, &nodes)
            .filter(|_| !self.random.one_in(Stream::StandbyWorkload, 4));
        Some(Command::Standby(StandbyCommand::Add {
            name,
            node,
            settings,
            excluded: None,
            wanted: Vec::new(),
        }))
    }

    /// The node whose copy the user chooses for a lost volume. Each promotion leaves one behind.
    pub(in crate::swarm) fn old_holder(&self, volume: &DataName) -> Option<NodeId> {
        let group = self.scenario.standbys.then(|| data_of(group_of(volume)))?;
        let mut nodes = self.reference.store.nodes();
        nodes.find(|node| group.iter().all(|it| node.volume(it).is_some())).map(|it| it.id)
    }

    /// The release of a whole group may leave old copies of its data on two nodes. The user moves one.
    pub(in crate::swarm) fn reunite_released_group(&self) -> Option<Command> {
        let store = &self.reference.store;
        let node = |text: &str| {
            store.nodes().find(|it| text.ends_with(&it.display_name())).map(|it| it.id)
        };
        let mut waiting = store.tasks().filter(|it| self.scenario.standbys && it.is_active());
        waiting.find_map(|task| {
            let error = task.status.err.to_string();
            let (first, second) = error.split_once(", but ")?;
            let volume = DataName::new(first.split('"').nth(1)?);
            let is_released = self.is_group_released(group_of(&volume));
            let start = MoveCommand::Start { volume, from: node(first), to: node(second) };
            is_released.then_some(Command::MoveVolume(start))
        })
    }

    /// After the faults: promotes a standby whose holder was removed, or removes a useless one.
    pub(in crate::swarm) fn standby_remedy(&self) -> Option<Command> {
        let store = &self.reference.store;
        let records = store.standbys();
        if records.iter().any(|it| it.phase != Phase::Copying) {
            return self.lost_volume().map(|_| Command::Read);
        }
        records.iter().find_map(|record| {
            let volume = store.volume(&record.name);
            let is_lost = volume.claims.iter().any(|it| store.node(it.node).is_none());
            if store.node(record.node).is_none()
                || volume.claims.iter().all(|it| it.node == record.node)
                || (is_lost && record.copied.freshness == Freshness::Incomplete)
            {
                return Some(remove(record));
            }
            if let Some(name) = self.uncopied_data(record).filter(|_| is_lost) {
                return Some(Command::ReleaseVolume(name));
            }
            let promote = StandbyCommand::Begin { id: record.id, goal: Goal::Promotion };
            is_lost.then_some(Command::Standby(promote))
        })
    }
}

fn remove(record: &Standby) -> Command {
    Command::Standby(StandbyCommand::Remove { id: record.id, observed: Some(record.observed()) })
}
