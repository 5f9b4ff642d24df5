//! Generates the client workload: every API operation, applied to random existing objects.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_base::id::NetworkId;
use skep_base::time::Span;
use skep_logic::command::Command;
use skep_logic::command::Payload;
use skep_model::data_name::DataName;
use skep_model::name::Name;
use skep_model::network::NetworkSpec;
use skep_model::node::{Availability, Node, NodeSpec, Role};
use skep_model::protocol::route::Source;
use skep_model::service::{
    ContainerSpec, EndpointMode, EndpointSpec, FailureAction, Health, Mode, NetworkAttachment,
    OnDisconnect, Placement, Port, Protocol, PublishMode, Resources, RestartCondition,
    RestartPolicy, Service, ServiceSpec, TaskSpec, UpdateConfig, UpdateOrder,
};

use super::data_user::VOLUMES;
use super::{World, hardware, volumes};
use crate::random::Stream;

const IMAGES: [&str; 13] = [
    "run",
    "run",
    "run",
    "run",
    "stubborn",
    "exit-1-700",
    "exit-0-15000",
    "nostart",
    "noimage",
    "well",
    "well",
    "flaps",
    "sick",
];

/// Images for jobs. Most exit successfully.
const JOB_IMAGES: [&str; 5] = ["exit-0-700", "exit-0-700", "exit-0-15000", "exit-1-700", "noimage"];

/// Maximum number of services at a time.
const SERVICES_MAX: usize = 6;

impl World {
    /// Picks a client's next command.
    pub(super) fn next_command(&mut self, client: usize) -> Option<Command> {
        if let Some(command) = self.script.pop_front() {
            return Some(command);
        }
        if self.scenario.is_scripted() {
            return None;
        } else if self.scenario.outages {
            return self.outage_command().filter(|_| client == 0);
        }
        if !self.faults_enabled {
            return self.cleanup_command(client);
        }
        let first = if client == 0 { self.retire_replaced_node() } else { None };
        if first.is_some() && self.random.one_in(Stream::Workload, 2) {
            return first;
        }
        if self.scenario.accidents {
            return self.data_command();
        }
        if self.scenario.rollouts {
            return self.rollout_command();
        }
        if self.scenario.standbys {
            return self.standby_command();
        }
        if self.scenario.metered
            && let Some(command) = self.metered_command()
        {
            return Some(command);
        }
        if self.scenario.groups {
            return self.group_command();
        }
        if self.scenario.rotations {
            return self.rotation_command();
        }
        if self.scenario.files && self.random.one_in(Stream::FilesWorkload, 4) {
            return Some(self.files_command());
        }
        if self.scenario.moves && self.random.one_in(Stream::MovesWorkload, 3) {
            return self.move_command();
        }
        self.general_command()
    }

    /// Picks any API operation.
    fn general_command(&mut self) -> Option<Command> {
        match self.random.below(Stream::Workload, 50) {
            0 => return self.rotate_ca_command(),
            1 => return Some(self.autolock_command()),
            _ => {}
        }
        let services: Vec<Arc<Service>> = self.reference.store.services().cloned().collect();
        match self.random.below(Stream::Workload, 24) {
            0..=4 if services.len() < SERVICES_MAX => Some(self.create_service()),
            0..=7 => {
                self.random.pick(Stream::Workload, &services).map(|it| self.scale_service(&it))
            }
            8..=10 => {
                self.random.pick(Stream::Workload, &services).map(|it| self.change_service(&it))
            }
            11 => self.random.pick(Stream::Workload, &services).map(|it| Command::UpdateService {
                id: it.id,
                version: it.meta.version,
                spec: None,
            }),
            12 => self
                .random
                .pick(Stream::Workload, &services)
                .map(|it| Command::RemoveService { id: it.id }),
            13 => self.change_resource(),
            14 | 15 => Some(Command::Read),
            16 | 17 => self.update_node(),
            18 => self.change_role(),
            19 => {
                let any = self.machines.iter().map(|it| it.id).collect::<Vec<_>>();
                let to = if self.random.one_in(Stream::Workload, 2) {
                    self.random.pick(Stream::Workload, &any)
                } else {
                    None
                };
                Some(Command::Transfer { to })
            }
            20 if self.random.one_in(Stream::Workload, 3) => self.label_payload(),
            20 => Some(self.create_payload()),
            21 => self.remove_payload(),
            22 => self.change_history(),
            _ => self.change_networks(),
        }
    }

    fn image(&mut self, mode: Mode) -> &'static str {
        let images: &[&'static str] = if mode.is_job() { &JOB_IMAGES } else { &IMAGES };
        self.random.pick(Stream::ServiceSpecs, images).unwrap_or("run")
    }

    fn create_service(&mut self) -> Command {
        let number = self.random.below(Stream::ServiceSpecs, 2 * SERVICES_MAX as u64);
        let mode = match self.random.below(Stream::ServiceSpecs, 16) {
            0..=3 => Mode::Global,
            4 => Mode::GlobalJob,
            5 | 6 => {
                let total = 1 + self.random.below(Stream::ServiceSpecs, 5);
                Mode::ReplicatedJob {
                    max_concurrent: 1 + self.random.below(Stream::ServiceSpecs, total),
                    total,
                }
            }
            _ => Mode::Replicated { replicas: 1 + self.random.below(Stream::ServiceSpecs, 4) },
        };
        let image = self.image(mode);
        let port = if self.random.one_in(Stream::ServiceSpecs, 3) {
            8_000 + u16::try_from(number).unwrap()
        } else {
            0
        };
        let mut spec = spec(&format!("s{number}"), image, mode, port);
        spec.task.networks = self.attached();
        if self.scenario.files {
            self.choose_files(&mut spec.task.container);
        }
        if self.scenario.volumes {
            volumes::add_volume(&mut spec, number);
        } else if self.options.seed.is_multiple_of(3) && !spec.task.networks.is_empty() {
            // With one replica, the task borrows its virtual IP.
            volumes::mark_compose(&mut spec);
        }
        if self.random.one_in(Stream::ServiceSpecs, 4) {
            spec.endpoint.ports.iter_mut().for_each(|port| port.mode = PublishMode::Host);
        }
        if spec.endpoint.ports.is_empty() && self.requests.is_multiple_of(3) {
            spec.endpoint.mode = EndpointMode::Dnsrr;
        }
        // The rebalancing checks expect an even spread per node, not per zone.
        if self.random.one_in(Stream::ServiceSpecs, 3) && !self.scenario.rebalance {
            spec.task.placement.spread = vec!["node.labels.zone".to_owned()];
        }
        if self.random.one_in(Stream::ServiceSpecs, 3) {
            // This reservation always fits, unless removed tasks are still counted.
            (spec.task.resources.reserve_memory_bytes, spec.task.resources.reserve_nano_cpus) =
                (64 << 20, 60_000_000);
        }
        if self.random.one_in(Stream::ServiceSpecs, 5) {
            let zone = self.random.below(Stream::ServiceSpecs, 3);
            spec.task.placement.constraints = vec![format!("node.labels.zone==z{zone}")];
        }
        if mode.is_job() {
            spec.task.restart.condition = RestartCondition::OnFailure;
            return Command::CreateService { spec: Box::new(spec.validate().unwrap()) };
        }
        if self.random.one_in(Stream::ServiceSpecs, 3) {
            spec.task.on_disconnect = OnDisconnect::Stop;
        }
        // The checks of rebalancing and of volumes expect that a crashed task is replaced.
        let expects_restarts =
            self.scenario.rebalance || self.scenario.volumes || self.scenario.moves;
        if self.options.seed % 8 == 2 && !expects_restarts {
            restart_only_on_interruption(&mut spec);
        }
        self.choose_update_configs(&mut spec);
        Command::CreateService { spec: Box::new(spec.validate().unwrap()) }
    }

    fn choose_update_configs(&mut self, spec: &mut ServiceSpec) {
        let order = if self.random.one_in(Stream::ServiceSpecs, 4) {
            UpdateOrder::StartFirst
        } else {
            UpdateOrder::StopFirst
        };
        let on_failure = [FailureAction::Pause, FailureAction::Continue, FailureAction::Rollback]
            [self.random.index(Stream::ServiceSpecs, 3)];
        spec.update = Some(UpdateConfig {
            parallelism: self.random.below(Stream::ServiceSpecs, 3),
            order,
            on_failure,
            ..UpdateConfig::default()
        });
        if self.random.one_in(Stream::ServiceSpecs, 3) {
            let on_failure = [FailureAction::Pause, FailureAction::Continue]
                [usize::from(self.random.one_in(Stream::ServiceSpecs, 2))];
            let parallelism = self.random.below(Stream::ServiceSpecs, 3);
            let order = UpdateOrder::StopFirst;
            let rollback = UpdateConfig { parallelism, order, on_failure, ..Default::default() };
            spec.rollback = Some(rollback);
        }
    }

    /// Changes the task history limit, and whether tasks are rebalanced.
    fn change_history(&mut self) -> Option<Command> {
        let cluster = self.reference.store.cluster()?;
        let mut spec = cluster.spec();
        spec.task_history_limit = i64::try_from(self.requests % 7).unwrap() - 1;
        let version = cluster.meta.version;
        spec.rebalance = self.scenario.rebalance && !self.random.one_in(Stream::Workload, 4);
        Some(Command::UpdateCluster { version, spec: Box::new(spec) })
    }

    /// Scales, restarts, stops or starts a service.
    fn scale_service(&mut self, service: &Service) -> Command {
        let replicas =
            self.random.below(Stream::ServiceSpecs, 6).min(volumes::replicas_max(&service.spec));
        update(service, |spec| {
            if spec.stopped || service.meta.version.is_multiple_of(4) {
                spec.stopped = !spec.stopped;
            } else if let Mode::Replicated { replicas: old } = &mut spec.mode {
                *old = replicas;
            } else {
                spec.task.force_update += 1;
            }
        })
    }

    fn change_service(&mut self, service: &Service) -> Command {
        let image = self.image(service.spec.mode);
        let force = self.random.one_in(Stream::ServiceSpecs, 2);
        let networks = self.attached();
        let zone = format!("node.labels.zone==z{}", self.random.below(Stream::ServiceSpecs, 3));
        let placement_change = self.random.below(Stream::ServiceSpecs, 6);
        let mode = service.spec.mode;
        let mut container = service.spec.task.container.clone();
        if self.scenario.files {
            self.choose_files(&mut container);
        }
        update(service, |spec| {
            spec.task.container = container;
            match placement_change {
                0 => spec.task.placement.constraints = vec![zone],
                1 => spec.task.placement.constraints.clear(),
                2 if !mode.is_job() => spec.task.on_disconnect = OnDisconnect::Stop,
                3 => spec.task.on_disconnect = OnDisconnect::Keep,
                _ => {}
            }
            if !networks.is_empty() {
                spec.task.networks = networks;
            }
            if force {
                spec.task.force_update += 1;
            } else {
                image.clone_into(&mut spec.task.container.image);
                spec.task.container.health = health(image);
                spec.task.container.options.keep_unhealthy =
                    health(image).is_some() && service.meta.version.is_multiple_of(2);
            }
        })
    }

    fn random_node(&mut self) -> Option<Arc<Node>> {
        let nodes: Vec<Arc<Node>> = self.reference.store.nodes().cloned().collect();
        self.random.pick(Stream::Workload, &nodes)
    }

    pub(super) fn update_node(&mut self) -> Option<Command> {
        let node = self.random_node()?;
        let availability = [Availability::Active, Availability::Pause, Availability::Drain]
            [self.random.index(Stream::Workload, 3)];
        let mut spec = node.spec.clone();
        spec.availability = availability;
        spec.labels
            .insert("zone".to_owned(), format!("z{}", self.random.below(Stream::Workload, 3)));
        Some(Command::UpdateNode { id: node.id, version: node.meta.version, spec })
    }

    /// Demotes a manager or promotes a former one.
    fn change_role(&mut self) -> Option<Command> {
        let node = self.random_node()?;
        let is_machine = self.machines.iter().any(|it| it.id == node.id && it.can_manage);
        let truncated = self.machines.iter().any(|it| it.disk.is_truncated());
        if !is_machine
            || self.writes_lost
            || truncated
            || self.machines.iter().filter(|it| it.can_manage).count() < 3
        {
            return None;
        }
        let role = if node.spec.role == Role::Manager { Role::Worker } else { Role::Manager };
        let spec = NodeSpec { role, ..node.spec.clone() };
        Some(Command::UpdateNode { id: node.id, version: node.meta.version, spec })
    }

    pub(super) fn manager_count(&self) -> usize {
        self.machines.iter().filter(|it| it.is_manager).count()
    }

    /// Demotes and then removes a node whose host was replaced.
    pub(super) fn retire_replaced_node(&self) -> Option<Command> {
        let has_machine = |id| self.machines.iter().any(|it| it.id == id);
        let node = self.reference.store.nodes().find(|node| !has_machine(node.id))?;
        if node.spec.role == Role::Manager {
            let spec = NodeSpec { role: Role::Worker, ..node.spec.clone() };
            return Some(Command::UpdateNode { id: node.id, version: node.meta.version, spec });
        }
        Some(Command::RemoveNode { id: node.id, force: true })
    }

    /// User-created networks.
    pub(super) fn networks(&self) -> Vec<NetworkId> {
        let all = self.reference.store.networks();
        all.filter(|it| it.name.starts_with('n')).map(|it| it.id).collect()
    }

    /// A network for a service, or none.
    fn attached(&self) -> Vec<NetworkAttachment> {
        let networks = self.networks();
        let at = usize::try_from(self.requests).unwrap() % (networks.len() + 1);
        let attach =
            |id: &NetworkId| NetworkAttachment { address: None, network: *id, aliases: Vec::new() };
        networks.get(at).map(attach).into_iter().collect()
    }

    /// Creates a network, possibly with a previously used subnet, or removes one.
    fn change_networks(&mut self) -> Option<Command> {
        if self.random.one_in(Stream::Workload, 2) {
            let networks = self.networks();
            return self
                .random
                .pick(Stream::Workload, &networks)
                .map(|id| Command::RemoveNetwork { id });
        }
        let name = format!("n{}", self.random.below(Stream::Workload, 3));
        let subnet =
            self.random.one_in(Stream::Workload, 2).then(|| "10.5.0.0/24".parse().unwrap());
        let spec = NetworkSpec { name, subnet, ..NetworkSpec::default() };
        Some(Command::CreateNetwork(Box::new(spec)))
    }

    /// Sets, replaces or removes a resource.
    fn change_resource(&mut self) -> Option<Command> {
        let (kind, name) =
            ("note".to_owned(), format!("r{}", self.random.below(Stream::Workload, 2)));
        let payload = vec![u8::try_from(self.requests % 200).unwrap()];
        match self.reference.store.resource_named(&kind, &name) {
            Some(old) if self.random.one_in(Stream::Workload, 3) => {
                Some(Command::RemoveResource { id: old.id })
            }
            Some(old) if self.random.one_in(Stream::Workload, 2) => {
                let version = old.meta.version;
                Some(Command::ReplaceResource { kind, name, version, payload })
            }
            _ => Some(Command::SetResource { kind, name, payload }),
        }
    }

    /// Changes the labels of an existing secret or config.
    fn label_payload(&mut self) -> Option<Command> {
        let labels = BTreeMap::from([("at".to_owned(), self.requests.to_string())]);
        let secrets: Vec<_> =
            self.reference.store.secrets().map(|it| (it.id, it.meta.version)).collect();
        if let Some((id, version)) = self.random.pick(Stream::Workload, &secrets) {
            return Some(Command::LabelSecret { id, version, annotations: labels.into() });
        }
        let configs: Vec<_> =
            self.reference.store.configs().map(|it| (it.id, it.meta.version)).collect();
        let config = self.random.pick(Stream::Workload, &configs);
        config.map(|(id, version)| Command::LabelConfig { id, version, annotations: labels.into() })
    }

    fn create_payload(&mut self) -> Command {
        let name = format!("p{}", self.random.below(Stream::Workload, 4));
        let payload = Box::new(Payload {
            data: if self.scenario.files { name.clone().into_bytes() } else { vec![1; 10] },
            name,
            annotations: Default::default(),
            templating: false,
            as_written: Default::default(),
        });
        if self.random.one_in(Stream::Workload, 2) {
            Command::CreateSecret(payload)
        } else {
            Command::CreateConfig(payload)
        }
    }

    fn remove_payload(&mut self) -> Option<Command> {
        let secrets: Vec<_> = self.reference.store.secrets().map(|it| it.id).collect();
        let configs: Vec<_> = self.reference.store.configs().map(|it| it.id).collect();
        if self.random.one_in(Stream::Workload, 2) {
            self.random.pick(Stream::Workload, &secrets).map(|id| Command::RemoveSecret { id })
        } else {
            self.random.pick(Stream::Workload, &configs).map(|id| Command::RemoveConfig { id })
        }
    }

    /// Cleans up after faults stop: reactivates all nodes, removes replaced nodes and, in the
    /// removal phase, removes every service.
    fn cleanup_command(&mut self, client: usize) -> Option<Command> {
        if client != 0 {
            return None;
        }
        if let Some(command) = self.retire_replaced_node() {
            return Some(command);
        }
        let remedy = self.standby_remedy().or_else(|| self.release_lost_volume());
        if let Some(Command::ReleaseVolume(name)) = &remedy {
            self.volume_data.released.insert(name.clone());
        }
        if let Some(command) = remedy.or_else(|| self.reunite_released_group()) {
            return Some(command);
        }
        if let Some(command) = self.rollout_remedy() {
            return Some(command);
        }
        let inactive = |node: &&Arc<Node>| node.spec.availability != Availability::Active;
        if let Some(node) = self.reference.store.nodes().find(inactive) {
            let spec = NodeSpec { availability: Availability::Active, ..node.spec.clone() };
            return Some(Command::UpdateNode { id: node.id, version: node.meta.version, spec });
        }
        if !self.is_rebalance_configured() {
            return self.enable_rebalance_command();
        }
        if let Some(service) = self.service_on_unsuitable_host().cloned() {
            let definition = self.next_serial();
            return Some(update(&service, |spec| {
                hardware::drop_requirements(&mut spec.task);
                volumes::set_definition(&mut spec.task, definition);
            }));
        }
        if !self.removing && self.scenario.accidents {
            // One volume's deploy may be refused until another volume has had its remedy.
            let mut names = VOLUMES.map(DataName::new);
            names.rotate_left(self.random.index(Stream::DataWorkload, VOLUMES.len()));
            return names.iter().find_map(|name| self.remedy_command(name));
        }
        if !self.removing {
            return self
                .held_service()
                .map(|service| update(service, |spec| spec.task.force_update += 1));
        }
        let service = self.reference.store.services().next();
        service.map(|service| Command::RemoveService { id: service.id })
    }

    fn held_service(&self) -> Option<&Arc<Service>> {
        self.reference.store.services().find(|it| it.hold().is_some())
    }

    /// Whether nothing is left for the clients to do.
    pub(super) fn clients_are_done(&self) -> bool {
        let has_machine = |id| self.machines.iter().any(|it| it.id == id);
        self.is_rebalance_configured()
            && self.script.is_empty()
            && self.lost_volume().is_none()
            && self.held_service().is_none()
            && (!self.scenario.accidents || self.removing || self.remedies_are_done())
            && !self.has_unfinished_moves()
            && self.standbys_are_current()
            && self.clients.iter().all(|client| client.current.is_none())
            && self
                .reference
                .store
                .nodes()
                .all(|node| has_machine(node.id) && node.spec.availability == Availability::Active)
    }
}

pub(super) fn update(service: &Service, change: impl FnOnce(&mut ServiceSpec)) -> Command {
    let mut spec = service.spec.clone();
    change(&mut spec);
    let spec = Some(Box::new(spec.validate().unwrap()));
    Command::UpdateService { id: service.id, version: service.meta.version, spec }
}

/// The health check for images that have one.
fn health(image: &str) -> Option<Health> {
    let check = Health {
        test: vec!["CMD".to_owned(), "look".to_owned()],
        interval: Some(Span::from_secs(2)),
        timeout: Some(Span::from_secs(3)),
        retries: Some(2),
        start_period: None,
        start_interval: None,
    };
    matches!(image, "well" | "flaps" | "sick").then_some(check)
}

pub(super) fn spec(name: &str, image: &str, mode: Mode, port: u16) -> ServiceSpec {
    let published = |published| Port {
        name: String::new(),
        protocol: Protocol::Tcp,
        target: 80,
        published,
        mode: PublishMode::Ingress,
        host_ip: None,
        interface: String::new(),
        source: Source::Gateway,
    };
    ServiceSpec {
        name: Name::new(name).unwrap(),
        labels: BTreeMap::new(),
        as_written: Default::default(),
        stopped: false,
        schedule: None,
        data_guards: Default::default(),
        deployment: Default::default(),
        task: TaskSpec {
            container: ContainerSpec {
                image: image.to_owned(),
                health: health(image),
                ..ContainerSpec::default()
            },
            resources: Resources::default(),
            restart: RestartPolicy { delay: Span::from_secs(1), ..RestartPolicy::default() },
            placement: Placement::default(),
            log: None,
            networks: Vec::new(),
            force_update: 0,
            on_disconnect: OnDisconnect::Keep,
        },
        mode,
        update: None,
        rollback: None,
        endpoint: EndpointSpec {
            ports: if port == 0 { Vec::new() } else { vec![published(port)] },
            ..EndpointSpec::default()
        },
    }
}

/// Gives the spec the policy of a Compose service without `restart`.
pub(super) const fn restart_only_on_interruption(spec: &mut ServiceSpec) {
    spec.task.restart.condition = RestartCondition::None;
    spec.task.restart.on_interruption = true;
}
