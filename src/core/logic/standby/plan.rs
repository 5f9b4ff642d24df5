//! Derives from the store what a standby has to copy, and what stands in its way.

use super::lease::required_lease;
use crate::base::collections::BTreeSet;
use crate::base::id::NodeId;
use crate::base::time::Span;
use crate::logic::data::{copy_problem, local_data, named_mounts, shared_data};
use crate::logic::orchestrator::satisfies_constraints;
use crate::logic::restore;
use crate::logic::store::Store;
use crate::model::lease::Lease;
use crate::model::local_data::overlaps;
use crate::model::node::Availability;
use crate::model::service::{OnDisconnect, Service};
use crate::model::standby::{Copied, Freshness, LEVEL, Standby};
use crate::model::task::{LEASE, LEASE_MARGIN, Task};
use crate::model::volume::{describe, is_bind};
use crate::model::volume_move::GROUP_MAX;

/// The problem of a standby after the claims were released to its own node.
pub(crate) const DISPLACED: &str = "services now use their own copy on the standby's node: save \
    what you need with 'skep volume restore --into', then remove the standby and add it again";

#[derive(Clone, Debug)]
pub(crate) struct Plan {
    /// What the next round copies. The freshness is the record's.
    pub(crate) wanted: Copied,
    /// The images that the standby needs.
    pub(crate) images: BTreeSet<String>,
    /// Why no round may run.
    pub(crate) round_problem: Option<String>,
    /// Why the standby must not take over.
    pub(crate) promotion_problem: Option<String>,
    /// A service with a task on the holder that may be running.
    pub(crate) running: Option<String>,
    /// The same for a task without a lease, also if only its worker may still restart it.
    pub(crate) unfenced: Option<String>,
    /// How long after the holder's last contact each of its tasks with a lease is dead.
    pub(crate) dead_after: Span,
    /// The leases that new tasks of the services get.
    pub(crate) leases: Vec<Lease>,
    /// A service that writes to one of the holder's volumes, and does not follow the claims.
    unpinned: Option<String>,
    /// The holder has not reconnected since a restore, so its tasks may have other leases, or none.
    has_unknown_leases: bool,
    /// The holder reports the copies that the claims name.
    pub(crate) is_reported: bool,
    /// A task uses the data, or waits for it.
    pub(crate) is_needed: bool,
}

impl Plan {
    pub(crate) fn of(store: &Store, record: &Standby) -> Self {
        let claims = record.copied.data.iter().flat_map(|name| store.volume(name).claims);
        let claimed: Vec<NodeId> = claims.map(|it| it.node).collect();
        let moved = claimed.first().filter(|_| !claimed.contains(&record.copied.holder));
        let holder = moved.copied().unwrap_or(record.copied.holder);
        let (data, services) = group(store, holder, &record.copied.data);
        // A service that is removed and created again with another image gets its restore point too.
        let mut images = record.copied.images.clone();
        images.retain(|service, _| {
            data.iter().any(|it| store.volume(it).claims.iter().any(|it| it.service == *service))
        });
        let image = |it: &Service| it.spec.task.container.image.clone();
        let lasting = services.iter().filter(|it| !it.spec.task.container.options.await_attach);
        images.extend(lasting.map(|it| (it.spec.name.to_string(), image(it))));
        let assigned = store.tasks_of_node(holder).map(AsRef::as_ref).filter(|it| it.is_assigned());
        let (users, others): (Vec<&Task>, Vec<&Task>) =
            assigned.partition(|it| uses(store.service(it.service).map(AsRef::as_ref), it, record));
        let may_run = |it: &Task| !it.status.state.is_terminal() || it.may_start(it.status.state);
        // Until a task's addresses are free, a disconnected worker could restart it.
        let is_unfenced =
            |it: &Task| !it.stops_on_disconnect() && (may_run(it) || !it.addresses.is_empty());
        let writes = |task: &Task| {
            named_mounts(&task.spec).any(|it| it.is_writable() && data.contains(&it.name_for(task)))
        };
        let is_unpinned = |task: &Task| {
            may_run(task) && writes(task) && services.iter().all(|it| it.id != task.service)
        };
        let service_with = |tasks: &[&Task], matches: &dyn Fn(&Task) -> bool| {
            tasks.iter().find(|it| matches(it)).map(|it| it.service_name.to_string())
        };
        let held = tasks_on_data(store, holder, record).filter(|it| may_run(it));
        let held = held.filter_map(Task::lease).map(Lease::dead_after);
        let damage = damage(store, holder, &data);
        let busy = conflict(store, record, holder);
        let unconfirmed = || {
            format!(
                "this standby is newer than the managers' state, and gets no rounds until a deploy or \
                 'skep volume standby add --node {} {}' confirms it",
                node_name(store, record.node),
                record.name
            )
        };
        Self {
            is_needed: services
                .iter()
                .any(|it| store.tasks_of_service(it.id).any(|it| it.is_active())),
            images: services.iter().map(|it| image(it)).collect(),
            is_reported: damage.is_none(),
            round_problem: busy
                .clone()
                .or_else(|| check_source(store, holder, &data, &services).err())
                .or(damage)
                .or_else(|| record.is_unconfirmed.then(unconfirmed)),
            promotion_problem: busy
                .or_else(|| check_target(store, record.node, &data, &services).err()),
            running: service_with(&users, &may_run),
            unfenced: service_with(&users, &is_unfenced),
            dead_after: held.fold(LEASE + LEASE_MARGIN, Span::max),
            leases: new_leases(store, record, &services),
            unpinned: service_with(&others, &is_unpinned),
            has_unknown_leases: restore::read(store).is_some_and(|it| it.pending.contains(&holder)),
            wanted: Copied { holder, data, images, freshness: record.copied.freshness },
        }
    }

    /// Why the standby must not take over without the user.
    pub(crate) fn failover_problem(&self, record: &Standby) -> Option<String> {
        if record.copied.freshness != Freshness::Current {
            return Some("the copy is too old".to_owned());
        }
        if self.has_unknown_leases {
            return Some(format!(
                "the data's node has not reconnected since the swarm was restored: make sure that \
                 it is off, then run 'skep volume promote {}'",
                record.name
            ));
        }
        let unfenced = self
            .unfenced
            .as_ref()
            .map(|it| format!("service {it} has yet to restart with a lease"));
        self.group_problem(record).or(unfenced).or_else(|| self.promotion_problem.clone())
    }

    /// Why a promotion or a restore would leave out a volume or a writer.
    pub(crate) fn group_problem(&self, record: &Standby) -> Option<String> {
        if let Some(name) = self.wanted.data.iter().find(|it| !record.copied.data.contains(it)) {
            return Some(format!("{} is not copied yet", describe(name)));
        }
        let service = self.unpinned.as_ref()?;
        Some(format!(
            "service {service} writes to a separate volume on each node that it runs on: give it \
             one replica, or a read-only mount"
        ))
    }
}

/// Whether a task has to run where the standby's data is. Its service may have been removed.
pub(crate) fn uses(service: Option<&Service>, task: &Task, record: &Standby) -> bool {
    let Some(service) = service else {
        let paths = task.spec.container.mounts.iter().filter_map(|it| it.host_path());
        return named_mounts(&task.spec)
            .map(|it| it.name_for(task))
            .chain(paths)
            .any(|it| record.covers(&it));
    };
    local_data(&service.spec, task).iter().any(|data| record.covers(&data.name))
}

/// The holder's tasks that use the data, also if an update has since removed their mount of it.
pub(crate) fn tasks_on_data<'a>(
    store: &'a Store,
    holder: NodeId,
    record: &'a Standby,
) -> impl Iterator<Item = &'a Task> {
    store.tasks_of_node(holder).map(AsRef::as_ref).filter(move |task: &&Task| {
        let service = store.service(task.service).map(AsRef::as_ref);
        task.is_assigned() && (uses(service, task, record) || uses(None, task, record))
    })
}

/// The lease of each service's next task. Empty unless this standby fails over automatically.
fn new_leases(store: &Store, record: &Standby, services: &[&Service]) -> Vec<Lease> {
    if record.settings.failover_after.is_none() {
        return Vec::new();
    }
    let all = store.standbys();
    let standbys = Vec::from_iter(all.iter().filter(|it| it.shares_data(record)));
    let lease = |service: &&Service| match service.spec.task.on_disconnect {
        OnDisconnect::Stop => Some(Lease::short(&service.spec.task)),
        OnDisconnect::Keep => {
            required_lease(store, &standbys, &service.spec.task, &service.spec.labels)
        }
    };
    services.iter().filter_map(lease).collect()
}

/// Whether a service uses any of the holder's data.
pub(crate) fn is_used(store: &Store, holder: NodeId, data: &[String]) -> bool {
    !group(store, holder, data).1.is_empty()
}

pub(crate) fn node_name(store: &Store, id: NodeId) -> String {
    store.node(id).map_or_else(|| format!("the removed node {id}"), |it| it.display_name())
}

/// The holder's data that must be on one node with `seeds`, and the services that use it.
fn group<'a>(
    store: &'a Store,
    holder: NodeId,
    seeds: &[String],
) -> (Vec<String>, Vec<&'a Service>) {
    let is_on_holder = |name: &String| {
        let (record, node) = (store.volume(name), store.node(holder));
        let is_reported = node.and_then(|it| it.volume(name)).is_some_and(|it| it.local);
        record.is_claimed_on(holder) || (is_reported && !record.released.contains(&holder))
    };
    let may_run_there = |service: &&Service| {
        let constraints = &service.spec.task.placement.constraints;
        store.node(holder).is_none_or(|node| satisfies_constraints(node, constraints))
    };
    let mut rest = Vec::new();
    for service in store.services().map(AsRef::as_ref).filter(may_run_there) {
        let shared = shared_data(&service.spec);
        for task in store.tasks_of_service(service.id).filter(|it| it.is_active()) {
            let own = local_data(&service.spec, task).into_iter().map(|it| it.name);
            rest.push((service, own.chain(shared.clone()).collect()));
        }
        rest.push((service, shared));
    }
    let (mut names, mut services) = (BTreeSet::from_iter(seeds.iter().cloned()), Vec::new());
    while let Some(at) =
        rest.iter().position(|(_, data)| data.iter().any(|a| names.iter().any(|b| overlaps(a, b))))
    {
        let (service, data) = rest.swap_remove(at);
        services.push(service);
        names.extend(data);
    }
    names.retain(is_on_holder);
    let is_inside =
        |name: &String| names.iter().any(|it| it.len() < name.len() && overlaps(it, name));
    (names.iter().filter(|it| !is_inside(it)).cloned().collect(), services)
}

/// Another operation that has the data.
fn conflict(store: &Store, record: &Standby, holder: NodeId) -> Option<String> {
    if holder == record.node {
        return Some(DISPLACED.to_owned());
    }
    let moves = store.volume_moves();
    let moving = record
        .copied
        .data
        .iter()
        .find_map(|name| Some(moves.iter().find(|it| it.locks(name))?.describe(name)));
    moving.or_else(|| {
        let mut others = store.standbys().into_iter().filter(|it| it.id != record.id);
        let busy = others.find(|it| it.phase.blocks_tasks() && it.shares_data(record))?;
        Some(format!("the standby on {} is {}", node_name(store, busy.node), busy.state()))
    })
}

fn check_source(
    store: &Store,
    holder: NodeId,
    data: &[String],
    services: &[&Service],
) -> Result<(), String> {
    let node =
        store.node(holder).ok_or("the node with the data was removed: promote the standby")?;
    if node.feature_level() < LEVEL {
        return Err(format!("{} runs an older release: upgrade skep there", node.display_name()));
    }
    if !data.iter().any(|name| store.volume(name).is_claimed_on(holder)) {
        return Err(
            "no service claims the data any more: 'skep volume restore --into' brings it back"
                .to_owned(),
        );
    }
    if data.len() > GROUP_MAX {
        return Err(format!("more than {GROUP_MAX} volumes would have to be copied together"));
    }
    let mut mounts = services.iter().flat_map(|it| named_mounts(&it.spec.task));
    if let Some(mount) = mounts.find(|it| it.has_driver_options() && it.is_node_local()) {
        return Err(format!(
            "volume {:?} has driver options, so skep does not store its data: use a plain volume or a bind mount",
            mount.name
        ));
    }
    Ok(())
}

/// Describes an older or missing copy on the holder, which must not replace the standby's.
fn damage(store: &Store, holder: NodeId, data: &[String]) -> Option<String> {
    let (node, nodes) = (store.node(holder)?, || store.nodes().map(AsRef::as_ref));
    let problem = data.iter().find_map(|it| copy_problem(it, &store.volume(it), node, nodes()))?;
    Some(format!("{problem}. 'skep volume promote' uses the standby instead"))
}

fn check_target(
    store: &Store,
    id: NodeId,
    data: &[String],
    services: &[&Service],
) -> Result<(), String> {
    let node = store.node(id).ok_or("the standby's node was removed: add a standby on another")?;
    let host = node.display_name();
    if node.feature_level() < LEVEL {
        return Err(format!("{host} runs an older release: upgrade skep there"));
    }
    if node.spec.availability != Availability::Active {
        return Err(format!(
            "{host} accepts no tasks: run 'skep node update --availability active {host}'"
        ));
    }
    if let Some(it) =
        services.iter().find(|it| !satisfies_constraints(node, &it.spec.task.placement.constraints))
    {
        return Err(format!(
            "{host} does not satisfy the constraints of service {}: change them",
            it.spec.name
        ));
    }
    // A promotion would take those files away from that service.
    let binds = store.volumes().filter(|_| data.iter().any(|it| is_bind(it)));
    for (name, record) in data.iter().map(|it| (it.clone(), store.volume(it))).chain(binds) {
        if let Some(claim) = record.claims.iter().find(|it| it.node == id)
            && data.iter().any(|it| overlaps(it, &name))
        {
            return Err(format!(
                "service {} has its own {} on {host}",
                claim.service,
                describe(&name)
            ));
        }
    }
    Ok(())
}
