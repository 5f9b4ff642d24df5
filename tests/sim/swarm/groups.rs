//! Services that share a network with a fixed address, and a scheduled job.

use skep_base::time::Wall;
use skep_logic::command::Command;
use skep_logic::store::Store;
use skep_model::network::NetworkSpec;
use skep_model::service::sharing::Share;
use skep_model::service::{
    Mode, NetworkAttachment, OnDisconnect, RestartCondition, Schedule, Service,
};
use skep_model::task::Task;

use super::workload::{spec, update};
use super::{World, volumes};
use crate::random::Stream;

pub(crate) const REQUIRED_EVENTS: &[&str] = &["starts of members", "starts of scheduled tasks"];

/// Each service, with its image and its network mode.
const SERVICES: [(&str, &str, &str); 5] = [
    ("vpn", "run", "shareable"),
    ("app", "run", "service:vpn"),
    ("agent", "stubborn", "service:vpn"),
    ("other", "run", ""),
    ("backup", "exit-0-15000", ""),
];

impl World {
    pub(super) fn group_command(&mut self) -> Option<Command> {
        if self.networks().is_empty() {
            let spec = NetworkSpec {
                name: "n".into(),
                subnet: "10.5.0.0/24".parse().ok(),
                ..<_>::default()
            };
            return Some(Command::CreateNetwork(Box::new(spec)));
        }
        let find =
            |name: &str| self.reference.store.services().find(|it| it.spec.name.as_str() == name);
        if let Some(missing) = SERVICES.into_iter().find(|it| find(it.0).is_none()) {
            return Some(self.create_group_service(missing));
        }
        let services: Vec<_> = self.reference.store.services().cloned().collect();
        let service = self.random.pick(Stream::GroupsWorkload, &services)?;
        match self.random.below(Stream::GroupsWorkload, 60) {
            0..=3 => Some(update(&service, |spec| spec.task.force_update += 1)),
            4 if service.spec.task.sharing().joined().next().is_some() => {
                Some(Command::RemoveService { id: service.id })
            }
            5 | 6 => self.update_node(),
            7 | 8 => self.move_command(),
            9 => Some(Command::Transfer { to: None }),
            _ => Some(Command::Read),
        }
    }

    fn create_group_service(&self, (name, image, mode): (&str, &str, &str)) -> Command {
        let mut spec = spec(name, image, Mode::Replicated { replicas: 1 }, 0);
        spec.task.container.options.sharing.network = Share::parse(mode).unwrap();
        if !mode.starts_with("service:") {
            let address = (name == "vpn").then(|| [10, 5, 0, 3].into());
            spec.task.networks = vec![NetworkAttachment {
                network: self.networks()[0],
                aliases: Vec::new(),
                address,
            }];
        }
        // Without data, the group fails over.
        if name == "app" && self.options.seed.is_multiple_of(2) {
            spec.task.container.mounts.push(volumes::mount("data".to_owned()));
        }
        if name == "backup" {
            let (expression, zone_rule) = ("* * * * *".to_owned(), "UTC0".to_owned());
            spec.schedule = Some(Box::new(Schedule { expression, zone: String::new(), zone_rule }));
            spec.mode = Mode::ReplicatedJob { max_concurrent: 1, total: 1 };
            (spec.task.restart.condition, spec.task.on_disconnect) =
                (RestartCondition::None, OnDisconnect::Stop);
        }
        Command::CreateService { spec: Box::new(spec.validate().unwrap()) }
    }

    /// Checks a task whose container has just started.
    pub(super) fn check_group_start(&mut self, task: &Task) {
        if task.is_sole_replica {
            self.count("starts of sole replicas");
        }
        if task.spec.sharing().joined().next().is_some() {
            *self.counts.entry(REQUIRED_EVENTS[0]).or_default() += 1;
        }
        if self.scenario.groups && task.job_iteration > 0 {
            *self.counts.entry(REQUIRED_EVENTS[1]).or_default() += 1;
            let first =
                *self.started_runs.entry((task.service, task.job_iteration)).or_insert(task.id);
            assert!(
                first == task.id || self.writes_lost,
                "invariant_a_run_has_one_task: {first} {}",
                task.id
            );
        }
    }

    /// Whether each running member has its owner beside it.
    pub(super) fn groups_are_together(&self) -> bool {
        self.machines.iter().all(|machine| {
            let mut owners =
                machine.runtime.running().flat_map(|(_, task)| task.spec.sharing().joined());
            owners
                .all(|owner| machine.runtime.running().any(|(_, task)| task.service_name == *owner))
        })
    }
}

/// A run that the user has not asked for starts in a later minute than all earlier ones.
pub(super) fn invariant_a_due_time_starts_one_run(service: &Service, before: &Store) {
    let Some(old) = before.service(service.id).filter(|it| it.runs().is_some()) else { return };
    let (last, new) = (old.job.unwrap(), service.job.unwrap());
    if new.iteration != last.iteration
        && old.spec.task.force_update == service.spec.task.force_update
    {
        let minute = |time: Wall| time.0 / 60_000_000;
        assert!(
            minute(new.last_execution) > minute(last.runs.handled_until)
                && new.runs.handled_until == new.last_execution,
            "invariant_a_due_time_starts_one_run: {last:?} {new:?}"
        );
    }
}
