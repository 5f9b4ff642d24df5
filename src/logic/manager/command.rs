//! Handles client commands: validates each against the planned store (committed plus in-flight
//! entries), then proposes it.

use std::sync::Arc;

use skep_base::id::{NodeId, RequestId, ServiceId};
use skep_base::rng::Rng;
use skep_base::time::Now;
use skep_model::engine::project;
use skep_model::entry::{Change, Precondition};
use skep_model::image::tag_record;
use skep_model::object::{Meta, Object, ObjectId};
use skep_model::problem::Problem;
use skep_model::project_record;
use skep_model::protocol::route::LISTENERS_MAX;
use skep_model::security::registry_auth;
use skep_model::service::{Mode, Port, Service, ServiceSpec, UpdateState, UpdateStatus};
use skep_model::spec_check::ValidSpec;
use skep_model::{folder_result, migration, rollout};

use super::io::Output;

use super::spec_rules::{check_change, check_expressions};
use super::write::{STATE_BYTES_MAX, reply, spec_bytes};
use super::{LeaderState, Leadership, Manager, QUEUED_COMMANDS_MAX, credentials};
use crate::allocator;
use crate::command::Command;
use crate::command::CommandError;
use crate::command::Reply;
use crate::orchestrator::{Transaction, history_limit, job_status};
use crate::scheduler::TASKS_PER_NODE_MAX;
use crate::store::Store;
use crate::txn::nodes::NewNode;
use crate::txn::{Txn, TxnResult, networks, nodes, payloads, resources, volumes};
use crate::view::View;

/// An immediate reply, or `None` if an entry was proposed and the reply follows its commit.
pub(super) type CommandOutcome = Result<Option<Reply>, CommandError>;

/// The request whose command the leader is executing.
#[derive(Clone, Copy, Debug)]
pub(super) struct Request {
    pub(super) id: RequestId,
    /// The time of the execution.
    pub(super) now: Now,
}

impl LeaderState {
    /// The orchestrator's view of the planned store.
    pub(super) fn transaction<'a>(&'a self, rng: &'a mut Rng, now: Now) -> Transaction<'a> {
        Transaction::new(&self.planned, &self.nodes, rng, now)
    }
}

impl Manager {
    pub(super) fn handle_command(
        &mut self,
        now: Now,
        request: RequestId,
        command: Command,
        out: &mut Vec<Output>,
    ) {
        if matches!(command, Command::Read) {
            return self.start_read(now, request, out);
        }
        match self.leadership {
            Leadership::Active => {}
            Leadership::Elected(_) if self.leader.queued_commands.len() < QUEUED_COMMANDS_MAX => {
                return self.leader.queued_commands.push_back((request, command));
            }
            Leadership::Elected(_) => {
                let text = "this manager has just become the leader; try again in a moment";
                let reply = Err(CommandError::Busy(text.into()));
                return out.push(Output::Reply { request, reply });
            }
            Leadership::Follower => {
                let reply = Err(CommandError::NotLeader { leader: self.raft.leader() });
                return out.push(Output::Reply { request, reply });
            }
        }
        if let Some(reply) = self.cached_reply(request) {
            return out.push(Output::Reply { request, reply });
        }
        if self.leader.in_flight.attach_retry(request) || self.leader.in_flight.has_refusal(request)
        {
            return;
        }
        self.log_exits(now);
        match self.execute(Request { id: request, now }, command, out) {
            Ok(None) => {}
            Ok(Some(reply)) => out.push(Output::Reply { request, reply: Ok(reply) }),
            // These describe the planned store, which no read shows yet and which may never commit.
            Err(
                error @ (CommandError::OutOfSequence
                | CommandError::Conflict(_)
                | CommandError::NotFound(_)),
            ) => {
                if let Some(error) = self.leader.in_flight.defer_refusal(request, error) {
                    out.push(Output::Reply { request, reply: Err(error) });
                }
            }
            Err(error) => out.push(Output::Reply { request, reply: Err(error) }),
        }
    }

    /// The reply to a request that has been applied recently.
    pub(crate) fn cached_reply(&self, request: RequestId) -> Option<Result<Reply, CommandError>> {
        self.committed.cached_result(request).map(reply)
    }

    /// Validates a write against the planned store, and proposes it.
    fn execute(
        &mut self,
        request: Request,
        command: Command,
        out: &mut Vec<Output>,
    ) -> CommandOutcome {
        self.check_formed(&command)?;
        let (leader, rng, now) = (&self.leader, &mut self.rng, request.now);
        let store = &leader.planned;
        let txn = match command {
            Command::CreateService { spec } => self.service_creation(now, *spec),
            Command::UpdateService { id, version, spec } => {
                self.service_update(now, id, version, spec.map(|spec| *spec))
            }
            Command::RemoveService { id } => self.service_removal(now, id),
            Command::Rollout(command) => return self.change_rollout(request, command),
            Command::Replica(command) => return self.change_replica(request, command),
            Command::UpdateCluster { version, spec } => {
                return self.update_cluster(request, version, *spec);
            }
            Command::Transfer { to } => return self.transfer_leadership(now, to, out),
            Command::FinalizeUpgrade(level) => return self.finalize_upgrade(request, level),
            Command::Read => return Ok(None),
            Command::AddNode { id, description, role, address, manager } => {
                let new = NewNode { id, description: *description, role, address, manager };
                nodes::add(store, new, |node| self.make_room(now, node))
            }
            Command::UpdateNode { id, version, spec } => {
                nodes::update(store, &self.node_facts(now, id), id, version, spec)
            }
            Command::RemoveNode { id, force } => return self.remove_node(request, id, force),
            Command::CreateSecret(new) => payloads::create_secret(store, rng, *new),
            Command::CreateConfig(new) => payloads::create_config(store, rng, *new),
            Command::LabelSecret { id, version, annotations } => {
                payloads::label_secret(store, id, version, annotations)
            }
            Command::LabelConfig { id, version, annotations } => {
                payloads::label_config(store, id, version, annotations)
            }
            Command::RemoveSecret { id } => payloads::remove_secret(store, id),
            Command::RemoveConfig { id } => payloads::remove_config(store, id),
            Command::SetResource { kind, name, payload } => {
                resources::set(store, rng, (kind, name), None, payload)
            }
            Command::ReplaceResource { kind, name, version, payload } => {
                resources::set(store, rng, (kind, name), Some(version), payload)
            }
            Command::RemoveResource { id } => resources::remove(store, id),
            Command::CreateNetwork(requested) => networks::create(store, rng, *requested),
            Command::RemoveNetwork { id } => networks::remove(store, id),
            Command::ReleaseVolume(name) => {
                let planned =
                    leader.transaction(rng, now).with_deferred(&leader.deferred_descriptions);
                volumes::release(planned, &name, |node| leader.failover.is_down(node))
            }
            Command::MoveVolume(command) => {
                volumes::change_move(leader.transaction(rng, now), command)
            }
            Command::Standby(command) => {
                let planned = leader.transaction(rng, now).with_last_contact(&leader.last_contact);
                let txn = volumes::change_standby(planned, command)?;
                return self.submit_and_reconcile_all(request, txn);
            }
            Command::ClaimData(command) => {
                let is_down = |node| leader.failover.is_down(node);
                let txn = volumes::claim(leader.transaction(rng, now), &command, is_down)?;
                return self.submit_and_reconcile_all(request, txn);
            }
        };
        self.submit(request, txn?)
    }

    /// Proposes a transaction. The reply follows its commit.
    pub(super) fn submit(&mut self, request: Request, txn: Txn) -> CommandOutcome {
        self.write_request(request, txn.preconditions, txn.changes)?;
        Ok(None)
    }

    /// As [`Self::submit`], for a change of data that any service may be waiting for.
    fn submit_and_reconcile_all(&mut self, request: Request, txn: Txn) -> CommandOutcome {
        self.submit(request, txn)?;
        self.leader.dirty.extend(self.leader.planned.services().map(|service| service.id));
        Ok(None)
    }

    fn remove_node(&mut self, request: Request, id: NodeId, force: bool) -> CommandOutcome {
        let facts = self.node_facts(request.now, id);
        self.submit(request, nodes::remove(&self.leader.planned, &facts, id, force)?)?;
        self.orphan_tasks_of(request.now, id);
        Ok(None)
    }

    /// Refuses the user's objects and settings while the cluster's managers may leave by themselves.
    fn check_formed(&self, command: &Command) -> Result<(), CommandError> {
        use Command::{CreateConfig, CreateNetwork, CreateSecret, CreateService, UpdateCluster};
        let Some(cluster) = self.leader.planned.cluster().filter(|it| it.is_forming) else {
            return Ok(());
        };
        if !matches!(
            command,
            CreateService { .. }
                | CreateSecret(_)
                | CreateConfig(_)
                | CreateNetwork(_)
                | UpdateCluster { .. }
        ) {
            return Ok(());
        }
        let cause = format!("the site is still forming, and needs {} managers", cluster.managers);
        Err(CommandError::Busy(Problem::new(cause).run("try again, or see", "skep node ls")))
    }

    /// Starts a linearizable read, which completes once a quorum confirms that this manager is up
    /// to date.
    fn start_read(&mut self, now: Now, request: RequestId, out: &mut Vec<Output>) {
        let mut raft_outputs = Vec::new();
        self.raft.read(now.mono, request, &mut raft_outputs);
        self.handle_raft_outputs(now, raft_outputs, out);
    }

    fn transfer_leadership(
        &mut self,
        now: Now,
        to: Option<NodeId>,
        out: &mut Vec<Output>,
    ) -> CommandOutcome {
        let mut raft_outputs = Vec::new();
        let result = self.raft.transfer(now.mono, to, &mut raft_outputs);
        result.map_err(|error| self.proposal_error(error))?;
        self.handle_raft_outputs(now, raft_outputs, out);
        Ok(Some(Reply::Done))
    }

    pub(super) fn service_creation(&mut self, now: Now, spec: ValidSpec) -> TxnResult {
        let spec = spec.into_spec();
        if self.leader.planned.service_named(&spec.name).is_some() {
            return Err(CommandError::Conflict(
                Problem::new(format!(
                    "name conflicts with an existing object: service {} already exists",
                    spec.name
                ))
                .about(&spec.name),
            ));
        }
        migration::check_update_labels(None, &spec, true).map_err(CommandError::Precondition)?;
        let id = ServiceId::new(self.rng.next_u128());
        self.check_spec(&spec, id)?;
        let ports = self.lease_ports(&spec, id, &[])?;
        let service = Service {
            id,
            meta: Meta::default(),
            job: job_status(&self.leader.planned, None, &spec, false, now.wall)
                .map_err(CommandError::Precondition)?,
            vips: spec.task.fixed_addresses().collect(),
            spec,
            previous_spec: None,
            spec_version: self.raft.last_index() + 1,
            ports,
            update_status: None,
        };
        let absent = Precondition::Absent(ObjectId::Service(id));
        Ok(Txn { preconditions: vec![absent], changes: self.put_service(service) })
    }

    pub(super) fn service_update(
        &self,
        now: Now,
        id: ServiceId,
        version: u64,
        spec: Option<ValidSpec>,
    ) -> TxnResult {
        let old = self.leader.planned.service(id).ok_or_else(|| service_not_found(id))?;
        if old.meta.version != version {
            return Err(CommandError::OutOfSequence);
        }
        let mut service = old.as_ref().clone();
        service.update_status = None;
        let is_rollback = spec.is_none();
        let mut spec = match spec {
            Some(spec) => spec.into_spec(),
            None => self.start_rollback(&mut service, now)?,
        };
        let current = Precondition::Version(ObjectId::Service(id), version);
        let is_held = old.hold().is_some();
        let is_level_raised = self.log_level() >= rollout::LEVEL;
        migration::check_update_labels(Some(&old.spec), &spec, is_level_raised)
            .map_err(CommandError::Precondition)?;
        if old.spec.stopped {
            spec.stopped |= is_rollback;
            // A start replaces the stopped tasks, whatever their restart policy. The task of an
            // update that was rolled back may have a higher counter than the spec.
            let current = old.spec.task.force_update;
            let used = self.leader.planned.tasks_of_service(id).map(|it| it.spec.force_update);
            let next = used.fold(current, u64::max).wrapping_add(1);
            spec.task.force_update = if spec.stopped { current } else { next };
        }
        // A stop does not confirm the definition of a held service.
        if spec.stopped && !old.spec.stopped && is_held {
            service.update_status.clone_from(&old.update_status);
        }
        check_change(&service.spec, &spec)?;
        self.check_spec(&spec, id)?;
        let ports = self.lease_ports(&spec, id, &service.ports)?;
        let is_new_job_run = spec.mode.is_job();
        if is_new_job_run || spec.differs_for_tasks(&service.spec) || ports != service.ports {
            service.spec_version = self.raft.last_index() + 1;
        }
        service.vips = allocator::fixed::vips_after_update(old, &spec);
        // An update that keeps the definition also keeps the rollback target.
        let replaced = std::mem::replace(&mut service.spec, spec);
        let is_target =
            !replaced.has_same_definition(&service.spec) && !replaced.deployment.detached;
        if is_target || service.previous_spec.is_none() {
            service.previous_spec = Some(Box::new(ServiceSpec { stopped: false, ..replaced }));
        }
        service.ports = ports;
        let is_forced = service.spec.task.force_update > old.spec.task.force_update
            && !(is_rollback || old.spec.stopped || service.spec.stopped);
        service.job =
            job_status(&self.leader.planned, Some(old), &service.spec, is_forced, now.wall)
                .map_err(CommandError::Precondition)?;
        let unused =
            credentials::remove_unused(&self.leader.planned, now.wall, Some(old), Some(&service));
        let mut changes = self.put_service(service);
        changes.extend(unused);
        Ok(Txn { preconditions: vec![current], changes })
    }

    /// Writes a service, and stops the exited ones whose ports it takes.
    fn put_service(&self, service: Service) -> Vec<Change> {
        let displaced = allocator::displaced(&self.leader.planned, service.id, &service.ports);
        let displaced = displaced.filter(|_| !service.spec.stopped);
        let mut written: Vec<_> = displaced.map(|it| Service::clone(it)).collect();
        written.iter_mut().for_each(|it| it.spec.stopped = true);
        written.insert(0, service);
        written.into_iter().map(|it| Change::Put(Object::Service(Box::new(it)))).collect()
    }

    /// Marks the service as rolling back, and takes its previous spec.
    fn start_rollback(&self, service: &mut Service, now: Now) -> Result<ServiceSpec, CommandError> {
        let previous = service.rollback_target().ok_or_else(|| {
            CommandError::Precondition(
                format!(
                    "service {} does not have a \
                     previous spec",
                    service.id
                )
                .into(),
            )
        })?;
        payloads::check_rollback_files(&self.leader.planned, &previous.task.container)?;
        service.previous_spec = None;
        service.update_status = previous.schedule.is_none().then(|| UpdateStatus {
            state: UpdateState::RollbackStarted,
            started: Some(now.wall),
            message: "manually requested rollback".to_owned(),
            ..UpdateStatus::default()
        });
        Ok(previous)
    }

    pub(super) fn service_removal(&mut self, now: Now, id: ServiceId) -> TxnResult {
        let service = self.leader.planned.service(id).ok_or_else(|| service_not_found(id))?;
        let version = service.meta.version;
        let current = Precondition::Version(ObjectId::Service(id), version);
        let mut changes = vec![Change::Remove(ObjectId::Service(id))];
        changes.extend(self.record_removal(id));
        changes.extend(credentials::remove_unused(
            &self.leader.planned,
            now.wall,
            Some(service),
            None,
        ));
        let service = Arc::clone(service);
        changes.extend(self.record_in_project(&service.spec));
        Ok(Txn { preconditions: vec![current], changes })
    }

    /// Validates a spec against the rest of the cluster.
    fn check_spec(&self, spec: &ServiceSpec, id: ServiceId) -> Result<(), CommandError> {
        check_expressions(spec)?;
        payloads::check_files(&self.leader.planned, &spec.task.container)?;
        let planned = &self.leader.planned;
        let requested = replicas(&spec.mode);
        let current = planned.service(id).map_or(0, |service| replicas(&service.spec.mode));
        let others = planned.services().filter(|other| other.id != id);
        let total_other = others.fold(0u64, |total_other, other| {
            // A job's completed tasks do not count.
            let live =
                || planned.tasks_of_service(other.id).filter(|task| task.is_active()).count();
            let now = if other.spec.mode.is_job() { u64::try_from(live()).ok() } else { None };
            total_other.saturating_add(now.unwrap_or_else(|| replicas(&other.spec.mode)))
        });
        let nodes = u64::try_from(planned.nodes().count()).unwrap_or(1).max(1);
        let limit = TASKS_PER_NODE_MAX.saturating_mul(nodes);
        if requested > current && total_other.saturating_add(requested) > limit {
            return Err(CommandError::Busy(
                format!(
                    "{requested} replicas plus {total_other} of other services exceed the {limit} \
                     that {nodes} nodes can hold"
                )
                .into(),
            ));
        }
        self.check_state_size(spec, id)?;
        networks::check_networks(planned, spec)?;
        self.check_ports(spec, id)
    }

    /// Checks that the service's tasks and their history fit in the state. Each task holds a copy
    /// of the spec, and the managers' internal writes are never rejected for size.
    fn check_state_size(&self, spec: &ServiceSpec, id: ServiceId) -> Result<(), CommandError> {
        let planned = &self.leader.planned;
        let nodes = u64::try_from(planned.nodes().count()).unwrap_or(u64::MAX);
        let history = planned.cluster().map_or(0, |it| it.task_history_limit);
        let bytes_needed = |spec: &ServiceSpec| {
            let tasks = match spec.mode {
                Mode::Replicated { replicas } => replicas,
                Mode::ReplicatedJob { total, .. } => total,
                Mode::Global | Mode::GlobalJob => nodes,
            };
            if tasks == 0 {
                return 0;
            }
            let history_tasks = u64::try_from(history_limit(spec, history)).unwrap_or(u64::MAX);
            tasks.saturating_mul(1 + history_tasks).saturating_mul(spec_bytes(spec))
        };
        let requested = bytes_needed(spec);
        let current = planned.service(id).map_or(0, |service| bytes_needed(&service.spec));
        if requested <= current {
            return Ok(());
        }
        let others = planned.services().filter(|other| other.id != id);
        let total_bytes = others.fold(requested, |total_bytes, other| {
            total_bytes.saturating_add(bytes_needed(&other.spec))
        });
        if total_bytes > STATE_BYTES_MAX {
            return Err(CommandError::Busy(
                format!(
                    "the tasks of all services would use {} MiB of manager memory, but the limit \
                     is {} MiB; use fewer replicas or a smaller spec, or retain fewer finished \
                     tasks (--restart-max-attempts, --task-history-limit)",
                    total_bytes >> 20,
                    STATE_BYTES_MAX >> 20
                )
                .into(),
            ));
        }
        Ok(())
    }

    /// Checks that one node can listen on all published ports. An existing service may still be
    /// updated if it adds no ports.
    fn check_ports(&self, spec: &ServiceSpec, id: ServiceId) -> Result<(), CommandError> {
        let requested = spec.endpoint.ports.len();
        let current =
            self.leader.planned.service(id).map_or(0, |service| service.spec.endpoint.ports.len());
        let others = self.leader.planned.services().filter(|other| other.id != id);
        let total_other: usize = others.map(|other| other.spec.endpoint.ports.len()).sum();
        if requested > current && total_other + requested > LISTENERS_MAX {
            return Err(CommandError::Busy(
                format!(
                    "{requested} published ports plus {total_other} of other services exceed the \
                     {LISTENERS_MAX} that a node can listen on"
                )
                .into(),
            ));
        }
        Ok(())
    }

    fn lease_ports(
        &self,
        spec: &ServiceSpec,
        id: ServiceId,
        old: &[Port],
    ) -> Result<Vec<Port>, CommandError> {
        allocator::ports(&self.leader.planned, spec, id, old)
            .map_err(|error| CommandError::Invalid(error.to_string().into()))
    }

    /// The committed state as this manager has it, without confirming that it is current.
    pub fn view(&self) -> View {
        self.view_of(&self.committed)
    }

    /// Like [`Self::view`], for the leader's store on a follower that cannot keep up with it.
    #[must_use]
    pub fn view_of(&self, store: &Store) -> View {
        let state = |id| self.node_state(id);
        let resources = |kind| store.resources().filter(|it| it.kind == kind).cloned().collect();
        View {
            index: store.index(),
            cluster: store.cluster().cloned(),
            dispatcher: store.dispatcher(),
            node: Some(self.config.node),
            leader: self.raft.leader(),
            voters: self.raft.members().voters.clone(),
            nodes: store.nodes().map(|node| (Arc::clone(node), state(node.id))).collect(),
            networks: store.networks().cloned().collect(),
            services: store.services().cloned().collect(),
            secrets: store.secrets().cloned().collect(),
            configs: store.configs().cloned().collect(),
            registry_auths: resources(registry_auth::KIND),
            project_files: resources(project::RESOURCE_KIND),
            projects: resources(project_record::RESOURCE_KIND),
            image_tags: store
                .resource_named(tag_record::RESOURCE_KIND, tag_record::RESOURCE_NAME)
                .cloned(),
            tasks: store
                .tasks()
                .map(|it| self.explain_deferral(self.leader.reports.newest(it)))
                .collect(),
            volumes: store.volumes().collect(),
            volume_moves: store.volume_moves(),
            standbys: store.standbys(),
            rollouts: store.rollouts_for_view(),
            folder_results: store
                .resource_named(folder_result::RESOURCE_KIND, folder_result::RESOURCE_NAME)
                .cloned(),
        }
    }
}

/// The number of a service's tasks that run concurrently, or 0 for global modes.
fn replicas(mode: &Mode) -> u64 {
    match *mode {
        Mode::Replicated { replicas } => replicas,
        Mode::ReplicatedJob { max_concurrent, total } => max_concurrent.min(total),
        Mode::Global | Mode::GlobalJob => 0,
    }
}

fn service_not_found(id: ServiceId) -> CommandError {
    CommandError::NotFound(format!("service {id} not found").into())
}
