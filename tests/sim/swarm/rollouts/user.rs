//! The commands of a user who sends revisions of a shop, of which many do not work.

use skep_base::time::Span;
use skep_logic::command::Command;
use skep_model::dependency::{Condition, Dependency};
use skep_model::deployment::Hook;
use skep_model::label;
use skep_model::name::Name;
use skep_model::network::NetworkSpec;
use skep_model::revision::Revision;
use skep_model::rollout::{Change, Options, Phase, Plan, Request, RolloutCommand, Target};
use skep_model::service::{
    Mode, NetworkAttachment, RestartCondition, ServiceSpec, UpdateConfig, UpdateOrder,
};
use skep_model::standby::{Freshness, Settings, StandbyCommand};

use super::PROJECT;
use crate::random::Stream;
use crate::swarm::standbys::data_of;
use crate::swarm::volumes::{self, definition_of, set_definition};
use crate::swarm::workload::spec;
use crate::swarm::{World, deploys};

pub(super) const DATABASE: &str = "stack_db";
pub(super) const MIGRATION: &str = "stack_migrate";
pub(super) const APP: &str = "stack_app";
const WORKER: &str = "stack_worker";

/// Revisions add and drop this service.
const REPORTS: &str = "stack_reports";

/// The sets of services that a revision changes.
const RELEASES: [&[&str]; 7] = [
    &[MIGRATION, APP],
    &[MIGRATION, APP],
    &[MIGRATION, APP, WORKER],
    &[MIGRATION, APP, REPORTS],
    &[DATABASE, APP],
    &[APP],
    &[REPORTS],
];

const fn options(restore_data: bool) -> Options {
    Options { restore_data, wait_timeout: Span::from_secs(20), monitor: Span::from_secs(3) }
}

fn dependency(service: &str, condition: Condition) -> Dependency {
    let service = service.trim_start_matches("stack_").to_owned();
    Dependency { service, condition, required: true, restart: false }
}

fn hook(program: &str) -> Vec<Hook> {
    vec![Hook { cmd: vec![program.to_owned()], ..Hook::default() }]
}

impl World {
    pub(in crate::swarm) fn rollout_command(&mut self) -> Option<Command> {
        if let Some(command) = self.deploy_shop() {
            return Some(command);
        }
        let Some(rollout) = self.rollout().cloned() else { return self.send_revision(true) };
        let (project, id) = (PROJECT.to_owned(), rollout.id);
        match (rollout.phase, self.random.below(Stream::RolloutWorkload, 24)) {
            (Phase::Applying, 0) => Some(Command::Rollout(RolloutCommand::Abort { project, id })),
            (phase, 1 | 2) if phase.is_running() => Some(Command::Transfer { to: None }),
            (phase, _) if phase.is_running() => None,
            (Phase::Halted, choice @ 0..=15) => {
                let points = Some(rollout.points).filter(|it| choice < 8 && !it.is_empty());
                let options = options(points.is_some());
                Some(Command::Rollout(RolloutCommand::RollBack { project, id, options, points }))
            }
            _ => self.send_revision(true),
        }
    }

    /// After the faults, the user replaces a halted rollout with a revision that works.
    pub(in crate::swarm) fn rollout_remedy(&mut self) -> Option<Command> {
        let is_halted = self.rollout()?.phase == Phase::Halted;
        if is_halted { self.send_revision(false) } else { None }
    }

    /// Creates what is missing of the network, the first revision and the standby.
    fn deploy_shop(&mut self) -> Option<Command> {
        let store = &self.reference.store;
        if !store.networks().any(|network| network.name == PROJECT) {
            let spec = NetworkSpec { name: PROJECT.to_owned(), ..NetworkSpec::default() };
            return Some(Command::CreateNetwork(Box::new(spec)));
        }
        let names = [DATABASE, MIGRATION, APP, WORKER];
        if self.rollout().is_none() && store.services().count() < names.len() {
            let specs = Vec::from(names.map(|name| self.shop_service(name, 0, false)));
            self.rollouts.revisions.insert(0, specs.clone());
            return self.up(specs).ok().flatten().or(Some(Command::Read));
        }
        if !store.standbys().is_empty() {
            return None;
        }
        // With the longer interval, only a rollout's own round copies its migration in time.
        let fails_over = self.options.seed.is_multiple_of(2);
        let settings = Settings {
            interval: Span::from_secs(if fails_over { 3 } else { 20 }),
            failover_after: fails_over.then(|| Span::from_secs(12)),
            max_age: Some(Span::from_secs(45)),
            ..Settings::default()
        };
        let (name, wanted) = (data_of(0).remove(0), Vec::new());
        let add = StandbyCommand::Add { name, node: None, settings, excluded: None, wanted };
        Some(Command::Standby(add))
    }

    fn shop_service(&self, name: &str, definition: u64, is_broken: bool) -> ServiceSpec {
        let (image, replicas) = match (name, is_broken) {
            (MIGRATION, false) => ("exit-0-700", 1),
            (MIGRATION, true) => ("exit-1-700", 1),
            (WORKER | DATABASE, false) => ("run", 1),
            (WORKER | DATABASE, true) => ("exit-1-2000", 1),
            (_, false) => ("well", 2),
            // The second kind becomes healthy, and so fails only after the project has opened.
            (_, true) => (if definition.is_multiple_of(2) { "sick" } else { "exit-1-4000" }, 2),
        };
        let template = if replicas == 2 { "well" } else { image };
        let port = if name == APP { 8080 } else { 0 };
        let mut spec = spec(name, template, Mode::Replicated { replicas }, port);
        image.clone_into(&mut spec.task.container.image);
        spec.task.container.options.keep_unhealthy = true;
        set_definition(&mut spec.task, definition);
        let networks = self.reference.store.networks().filter(|it| it.name == PROJECT);
        let attach = |network| NetworkAttachment { address: None, network, aliases: Vec::new() };
        spec.task.networks = networks.map(|network| attach(network.id)).collect();
        let mut dependencies = vec![dependency(DATABASE, Condition::Started)];
        match name {
            DATABASE => {
                dependencies.clear();
                data_of(0).iter().for_each(|data| volumes::add_data(&mut spec, data));
            }
            MIGRATION => spec.task.restart.condition = RestartCondition::None,
            APP => {
                dependencies.push(dependency(MIGRATION, Condition::Completed));
                spec.deployment.post_start = hook("warm-up");
                spec.deployment.pre_stop = hook("drain");
                if self.options.seed.is_multiple_of(3) {
                    let order = UpdateOrder::StartFirst;
                    spec.update = Some(UpdateConfig { order, ..UpdateConfig::default() });
                }
            }
            _ => {}
        }
        label::DEPENDS_ON.set(&mut spec.task.container.labels, dependencies);
        deploys::mark_stack(&mut spec);
        spec
    }

    /// Sends a successor of the current revision, once the standby has a whole copy.
    fn send_revision(&mut self, may_be_broken: bool) -> Option<Command> {
        let standbys = self.reference.store.standbys();
        let complete = standbys.iter().filter(|it| it.copied.freshness != Freshness::Incomplete);
        let standbys = Vec::from_iter(complete.map(|it| it.id));
        if standbys.is_empty() && may_be_broken {
            return None;
        }
        let number = self.rollouts.revisions.len() as u64;
        let release = self.random.pick(Stream::RolloutWorkload, &RELEASES)?;
        let is_broken = may_be_broken && self.random.one_in(Stream::RolloutWorkload, 2);
        let broken = self.random.pick(Stream::RolloutWorkload, release).filter(|_| is_broken);
        let mut specs = self.rollouts.revisions[&self.current_revision()].clone();
        for name in release {
            let had_service = specs.extract_if(.., |it| it.name.as_str() == *name).count() > 0;
            if *name != REPORTS || !had_service {
                specs.push(self.shop_service(name, number, broken == Some(name)));
            }
        }
        let restore_data = !standbys.is_empty() && !self.random.one_in(Stream::RolloutWorkload, 5);
        let data = [(Name::new(DATABASE).unwrap(), data_of(0))].into();
        let plan = Plan { changes: self.changes_to(&specs), data, standbys, ..Plan::default() };
        self.rollouts.revisions.insert(number, specs);
        Some(Command::Rollout(RolloutCommand::Start(Box::new(Request {
            project: PROJECT.to_owned(),
            previous: self.rollout().map_or(0, |rollout| rollout.id),
            revision: Some(Revision { number, ..Revision::default() }),
            options: options(restore_data),
            plan,
            files: Vec::new(),
        }))))
    }

    /// The services that differ from `specs`, as the CLI lists them.
    fn changes_to(&self, specs: &[ServiceSpec]) -> Vec<Change> {
        let store = &self.reference.store;
        let change = |service: &Name, new: Option<ServiceSpec>| Change {
            service: service.clone(),
            old: None,
            new: new.map(|spec| Target::Definition(Box::new(spec))),
            stops_first: false,
            manifests: Vec::new(),
            is_server: false,
        };
        let mut changes = Vec::new();
        for mut spec in specs.iter().cloned() {
            if let Some(old) = store.services().map(|it| &it.spec).find(|it| it.name == spec.name) {
                if definition_of(&old.task) == definition_of(&spec.task) && !old.stopped {
                    continue;
                }
                spec.deployment.data = old.deployment.data.clone();
            }
            changes.push(change(&spec.name.clone(), Some(spec)));
        }
        let dropped =
            store.services().filter(|it| specs.iter().all(|new| new.name != it.spec.name));
        changes.extend(dropped.map(|service| change(&service.spec.name, None)));
        changes
    }
}
