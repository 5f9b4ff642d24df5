//! The leader's write path: proposes entries, applies them to the planned store, and tracks them
//! until they commit.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_base::encoding::FEATURE_LEVEL;
use skep_base::encoding::schema;
use skep_base::encoding::wire::CodecError;
use skep_base::encoding::wire::{SNAPSHOT_BYTES_MAX, WireError};
use skep_base::id::{NodeId, RequestId, ServiceId};
use skep_base::time::{Now, Time};
use skep_model::entry::{Change, ENTRY_CHANGES_MAX, Entry, Precondition};
use skep_model::object::ObjectId;
use skep_model::object::Stored;
use skep_model::service::{Service, ServiceSpec};
use skep_model::task::TaskState;
use skep_model::{rollout, standby, volume_move};
use skep_raft::io::ProposeError;

use super::Manager;
use super::command::Request;
use super::inflight::Proposal;
use crate::codec;
use crate::command::CommandError;
use crate::command::Reply;
use crate::data::follows_group;
use crate::orchestrator;
use crate::store::{ApplyResult, Effect, INTERNAL_REQUEST, Store};
use crate::txn::nodes::LOSS_OF_QUORUM;

/// Size limit of an entry of the manager's own changes. A single change may exceed it.
pub(super) const ENTRY_BYTES_MAX: usize = 512 << 10;

/// State size above which users may only free space. It is half the snapshot limit, so the
/// manager's own writes always fit.
pub(super) const STATE_BYTES_MAX: u64 = SNAPSHOT_BYTES_MAX as u64 / 2;

const STATE_LIMIT_MESSAGE: &str = "the cluster state has reached its size limit; remove services, \
    secrets or configs that are no longer needed";

impl Manager {
    /// Proposes a client's request. The reply is sent on commit.
    pub(super) fn write_request(
        &mut self,
        request: Request,
        preconditions: Vec<Precondition>,
        changes: Vec<Change>,
    ) -> Result<(), CommandError> {
        if self.leader.in_flight.is_full() {
            return Err(busy_error());
        }
        let entry = Entry { request: request.id, time: request.now.wall, preconditions, changes };
        if self.state_bytes.saturating_add(self.bytes_since_snapshot) > STATE_BYTES_MAX
            && !entry.frees_space()
        {
            return Err(CommandError::Busy(STATE_LIMIT_MESSAGE.into()));
        }
        self.propose(request.now, entry, vec![request.id])
    }

    /// Proposes the manager's own changes, split into entries as needed. Returns false if some were
    /// not accepted; the next reconcile recomputes those.
    pub(super) fn write_internal(&mut self, now: Now, changes: Vec<Change>) -> bool {
        let mut batch = Vec::new();
        let mut bytes = 0;
        for change in changes {
            let size_estimate = change_size(&change);
            if !batch.is_empty()
                && (batch.len() >= ENTRY_CHANGES_MAX || bytes + size_estimate > ENTRY_BYTES_MAX)
            {
                if !self.propose_internal(now, std::mem::take(&mut batch)) {
                    return false;
                }
                bytes = 0;
            }
            bytes += size_estimate;
            batch.push(change);
        }
        batch.is_empty() || self.propose_internal(now, batch)
    }

    fn propose_internal(&mut self, now: Now, changes: Vec<Change>) -> bool {
        self.write_entry(now, changes).is_ok()
    }

    /// Proposes the manager's own changes as one entry.
    pub(super) fn write_entry(
        &mut self,
        now: Now,
        changes: Vec<Change>,
    ) -> Result<(), CommandError> {
        let time = now.wall;
        let entry = Entry { request: INTERNAL_REQUEST, time, preconditions: Vec::new(), changes };
        self.propose(now, entry, Vec::new())
    }

    fn propose(
        &mut self,
        now: Now,
        mut entry: Entry,
        waiting: Vec<RequestId>,
    ) -> Result<(), CommandError> {
        let level = self.log_level();
        let encoded_entry = codec::encode_entry(&entry, level).map_err(|error| match error {
            CodecError::Wire(WireError::Level { needed, .. }) => self.level_too_low(needed),
            CodecError::Wire(WireError::TooLong { length, limit, .. }) => CommandError::Invalid(
                format!(
                    "this change is too large: it has {length} bytes, and the limit is {limit}; a \
                     service counts with both its current and its previous spec"
                )
                .into(),
            ),
            error => CommandError::Invalid(format!("cannot write this change: {error}").into()),
        })?;
        if level < FEATURE_LEVEL {
            // The leader must apply exactly what its followers decode.
            entry = schema::downgraded(&entry, level).unwrap_or(entry);
        }
        let bytes = encoded_entry.len();
        let index = self
            .raft
            .propose(now.mono, Arc::from(encoded_entry))
            .map_err(|error| self.proposal_error(error))?;
        let applied = self.leader.planned.apply(index, &entry);
        for effect in &applied.effects {
            self.mark_dirty(effect);
            self.leader.nodes.apply(effect);
        }
        let affects_balance = |it: &Effect| {
            matches!(it, Effect::Put(Stored::Node(_)) | Effect::Put(Stored::Service(_)))
        };
        if applied.effects.iter().any(affects_balance) {
            self.schedule_rebalance(now);
        }
        self.leader.in_flight.push(index, bytes, Some(Proposal { entry, applied, waiting }));
        Ok(())
    }

    /// Converts a Raft proposal error to a user-facing error.
    pub(super) fn proposal_error(&self, error: ProposeError) -> CommandError {
        match error {
            ProposeError::NotLeader => CommandError::NotLeader { leader: self.raft.leader() },
            // The client retries with the next leader.
            ProposeError::Transferring => CommandError::NotLeader { leader: None },
            ProposeError::Full => busy_error(),
            ProposeError::ChangeInProgress => {
                CommandError::Busy(format!("{error}; try again in a moment").into())
            }
            ProposeError::TooLarge(_) => {
                CommandError::Invalid(format!("cannot write this change: {error}").into())
            }
            ProposeError::QuorumLost => CommandError::Precondition(LOSS_OF_QUORUM.into()),
            ProposeError::InvalidChange => CommandError::Precondition(error.to_string().into()),
        }
    }

    /// Marks the services affected by a write as dirty.
    fn mark_dirty(&mut self, effect: &Effect) {
        let leader = &mut self.leader;
        match effect {
            // The service may have released addresses.
            Effect::Put(Stored::Service(service)) => {
                leader.dirty.insert(service.id);
                leader.dirty.extend(&leader.waiting);
            }
            Effect::Put(Stored::Task(task)) => {
                let is_placed = task.is_active() && task.status.state == TaskState::Assigned;
                if (is_placed || task.spec.sharing().is_used())
                    && leader.planned.service(task.service).is_some_and(|it| is_follower(it))
                {
                    leader.dirty.extend(followers(&leader.planned));
                }
                if task.status.state.is_terminal() || task.addresses.is_empty() {
                    leader.dirty.extend(&leader.waiting);
                }
                // The gates of a closed project list the addresses of its tasks.
                for stored in leader.planned.rollouts().filter(|it| it.state.closure.is_some()) {
                    let services = leader.planned.services();
                    let own = services.filter(|it| it.spec.is_part_of(&stored.state.project));
                    leader.dirty.extend(own.map(|service| service.id));
                }
            }
            Effect::Remove(ObjectId::Service(id)) => {
                leader.dirty.insert(*id);
                leader.dirty.extend(&leader.waiting);
            }
            Effect::Remove(ObjectId::Task(_)) => leader.dirty.extend(&leader.waiting),
            Effect::Put(Stored::Node(node)) => self.node_changed(node.id),
            Effect::Remove(ObjectId::Node(id)) => self.node_changed(*id),
            Effect::Put(Stored::Cluster(cluster)) => {
                // The feature level may have risen.
                for (id, description) in std::mem::take(&mut leader.deferred_descriptions) {
                    leader.descriptions.entry(id).or_insert(description);
                }
                if cluster.rebalance {
                    leader.rebalance_at.get_or_insert(Time(0));
                }
                // The task history limit may have changed.
                leader.dirty.extend(leader.planned.services().map(|service| service.id));
            }
            Effect::Put(Stored::Network(_)) => {
                leader.dirty.extend(leader.planned.services().map(|service| service.id));
            }
            // No task waits for these: they must exist before a spec that names them is accepted.
            Effect::Put(Stored::Secret(_)) | Effect::Put(Stored::Config(_)) => {}
            Effect::Put(Stored::Resource(resource))
                if resource.kind == volume_move::RESOURCE_KIND =>
            {
                leader.dirty.extend(leader.planned.services().map(|service| service.id));
            }
            Effect::Put(Stored::Resource(resource)) if resource.kind == rollout::RESOURCE_KIND => {
                // A closure also stops the tasks of other projects.
                leader.dirty.extend(leader.planned.services().map(|service| service.id));
            }
            // A standby that begins or ends a restore stops and starts the tasks on its data.
            Effect::Put(Stored::Resource(resource))
                if resource.kind == standby::RESOURCE_KIND
                    && leader.planned.running_rollouts().next().is_some() =>
            {
                leader.dirty.extend(leader.planned.services().map(|service| service.id));
            }
            // A volume claim may have changed.
            Effect::Put(Stored::Resource(_)) | Effect::Remove(ObjectId::Resource(_)) => {
                leader.dirty.extend(&leader.waiting);
            }
            Effect::Remove(
                ObjectId::Cluster(_)
                | ObjectId::Network(_)
                | ObjectId::Secret(_)
                | ObjectId::Config(_),
            ) => {}
        }
    }
}

impl Manager {
    /// Handles an added, changed or removed node: marks services with tasks on it, global services
    /// and waiting services as dirty, and those that may now follow their group to it.
    pub(super) fn node_changed(&mut self, id: NodeId) {
        let leader = &mut self.leader;
        leader.reconcile_members_at = Some(Time(0));
        leader.replacements_checked_at = None;
        leader.dirty.extend(orchestrator::affected_services(&leader.planned, id));
        // The leases on a holder depend on the other nodes' number, roles and feature levels.
        for standby in
            leader.planned.standbys().iter().filter(|it| it.settings.failover_after.is_some())
        {
            let tasks = leader.planned.tasks_of_node(standby.copied.holder);
            leader.dirty.extend(tasks.map(|task| task.service));
        }
        leader.dirty.extend(followers(&leader.planned));
        leader.dirty.extend(&leader.waiting);
    }
}

/// Whether the service may have to follow another, because both share a tmpfs or namespaces.
fn is_follower(service: &Service) -> bool {
    service.spec.task.sharing().is_used() || follows_group(&service.spec.task, service.spec.mode)
}

fn followers(store: &Store) -> impl Iterator<Item = ServiceId> {
    store.services().filter(|it| is_follower(it)).map(|service| service.id)
}

fn busy_error() -> CommandError {
    CommandError::Busy("too many writes are waiting for the disk; try again in a moment".into())
}

/// All service ids in the store, including removed services that still have tasks.
pub(super) fn all_services(store: &Store) -> BTreeSet<ServiceId> {
    let services = store.services().map(|service| service.id);
    services.chain(store.tasks().map(|task| task.service)).collect()
}

/// Converts an apply result to a reply.
pub(super) fn reply(result: ApplyResult) -> Result<Reply, CommandError> {
    match result {
        ApplyResult::Done => Ok(Reply::Done),
        ApplyResult::Created(object) => Ok(Reply::Created { id: object.id() }),
        ApplyResult::Stale => Err(CommandError::OutOfSequence),
    }
}

/// A slight overestimate of a change's encoded size.
fn change_size(change: &Change) -> usize {
    64 + encoded_size(change)
}

/// About how many bytes of state each task of a service takes.
pub(super) fn spec_bytes(spec: &ServiceSpec) -> u64 {
    let bytes = 256 + encoded_size(&(&spec.task, &spec.labels, &spec.deployment, &spec.endpoint));
    u64::try_from(bytes).unwrap_or(u64::MAX)
}

fn encoded_size(data: &impl serde::Serialize) -> usize {
    postcard::serialized_size(data).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use skep_model::object::Object;

    use super::*;
    use crate::fixture;

    #[test]
    fn change_size_includes_its_payload() {
        let mut task = fixture::task(1, 2);
        task.service_labels.insert("note".to_owned(), "x".repeat(5_000));
        let change = Change::Put(Object::Task(Box::new(task)));
        assert!(change_size(&change) > 5_000, "{}", change_size(&change));
        let mut service = fixture::service(2, "web");
        service.spec.task.container.env.push("y".repeat(9_000));
        let change = Change::Put(Object::Service(Box::new(service)));
        assert!(change_size(&change) > 9_000, "{}", change_size(&change));
    }
}
