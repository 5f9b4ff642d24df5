//! Derives from the store what a standby has to copy, and what stands in its way.

use std::collections::BTreeSet;

use skep_base::id::NodeId;
use skep_base::time::Span;
use skep_model::data_name::DataName;
use skep_model::lease::Lease;
use skep_model::problem::Problem;
use skep_model::service::{Labels, OnDisconnect, Service};
use skep_model::standby::{Copied, Freshness, Goal, Phase, Standby};
use skep_model::task::{LEASE, LEASE_MARGIN, Task};
use skep_model::volume::Claim;

use super::lease::{failover_obstacle, required_lease};
use crate::data::{Catalog, Group, local_data, mounted_names, named_mounts, suggests_promotion};
use crate::restore_state::latest_restore;
use crate::store::{Store, StoredRollout};

/// The problem of a standby after the claims were released to its own node.
pub(crate) fn displaced() -> Problem {
    Problem::new("services now use their own copy on the standby's node")
        .mention("save any restore point with", "skep volume restore --into")
        .mention(", then remove the standby and add it again, as with", "skep compose standby rm")
        .mention(" and", "skep compose standby add")
}

/// Whether a rollout may restore one of the standby's points by itself.
fn has_needed_point(store: &Store, record: &Standby) -> bool {
    store.running_rollouts().any(|StoredRollout { state, .. }| {
        state.are_points_exact && state.points.iter().any(|point| point.standby == record.id)
    })
}

#[derive(Clone, Debug)]
pub(crate) struct Plan {
    /// What the next round copies. The freshness is the record's.
    pub(crate) wanted: Copied,
    /// The images that the standby needs.
    pub(crate) images: BTreeSet<String>,
    /// Why no round may run.
    pub(crate) round_problem: Option<Problem>,
    /// The only such problem is a missing volume, which a restore may be able to create again.
    is_only_missing: bool,
    /// Why the standby must not take over.
    pub(crate) promotion_problem: Option<Problem>,
    /// Claimed data that has joined the group since the last round.
    uncopied: Option<DataName>,
    /// A service with a task on the holder that may be running.
    pub(crate) running: Option<String>,
    /// The same, while the holder has no claims because no task has been seen to start. It would
    /// not know of the standby after a reboot, and would start that task without a leader.
    pub(crate) starting: Option<String>,
    /// The same as [`Self::running`] for a task without a lease, also if only its worker may still restart it.
    pub(crate) unfenced: Option<String>,
    /// How long after the holder's last contact each of its tasks with a lease is dead.
    pub(crate) dead_after: Span,
    /// The leases that new tasks of the services get.
    pub(crate) leases: Vec<Lease>,
    /// A service that writes to one of the holder's volumes, and does not follow the claims.
    unpinned: Option<String>,
    /// The holder has not reconnected since a restore, so its tasks may have other leases, or none.
    has_unknown_leases: bool,
    failover_obstacle: Option<Problem>,
    /// The holder reports the copies that the claims name.
    pub(crate) is_reported: bool,
    /// A task uses the data, or waits for it.
    pub(crate) is_needed: bool,
    /// A switchover that is publishing can return to the old holder, if that is connected.
    pub(crate) can_roll_back: bool,
    /// A rollout may still return to one of this standby's restore points.
    pub(crate) has_needed_point: bool,
    /// Rises whenever a job completes that may have changed the data.
    pub(crate) last_job_completion: u64,
}

impl Plan {
    pub(crate) fn of(catalog: &Catalog<'_>, record: &Standby) -> Self {
        let claims = record.copied.data.iter().flat_map(|name| catalog.record(name).claims.clone());
        let claimed: Vec<NodeId> = claims.map(|it| it.node).collect();
        let moved = claimed.first().filter(|_| !claimed.contains(&record.copied.holder));
        let holder = moved.copied().unwrap_or(record.copied.holder);
        let (store, group) = (catalog.store, copied_group(catalog, record, holder));
        let (data, services) = (group.roots(), Vec::from_iter(group.services()));
        let images = wanted_images(catalog, record, &data, &services);
        let image = |it: &Service| it.spec.task.container.image.clone();
        let assigned = store.tasks_of_node(holder).map(AsRef::as_ref).filter(|it| it.is_assigned());
        let (users, others): (Vec<&Task>, Vec<&Task>) =
            assigned.partition(|it| uses(store.service(it.service).map(AsRef::as_ref), it, record));
        let may_run = |it: &Task| !it.status.state.is_terminal() || it.may_start(&it.status);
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
        let damage = data.iter().find_map(|name| catalog.problem(name, holder));
        let damage = damage.map(|problem| recommend_standby(problem, record));
        let is_uncopied = |name: &&DataName| {
            catalog.record(name).is_claimed_on(holder)
                && !record.copied.data.iter().any(|it| it.contains(name))
        };
        let has_claims = data.iter().any(|it| catalog.record(it).copies.contains_key(&holder));
        let busy = conflict(catalog, record, holder);
        let source = busy.clone().or_else(|| check_source(catalog, record, holder, &group).err());
        Self {
            is_needed: services
                .iter()
                .any(|service| store.tasks_of_service(service.id).any(|task| task.is_active())),
            images: services.iter().map(|it| image(it)).collect(),
            has_needed_point: has_needed_point(store, record),
            last_job_completion: super::jobs::last_completion(store, &services),
            is_reported: damage.is_none(),
            can_roll_back: super::rollback::is_possible(catalog, record),
            is_only_missing: source.is_none()
                && !record.is_unconfirmed
                && is_only_missing(catalog, &data, holder),
            round_problem: source
                .or(damage)
                .or_else(|| record.is_unconfirmed.then(|| explain_unconfirmed(store, record))),
            promotion_problem: busy.or_else(|| check_target(catalog, record.node, &group).err()),
            uncopied: group.names.iter().find(is_uncopied).cloned(),
            running: service_with(&users, &may_run),
            starting: service_with(&users, &may_run).filter(|_| !has_claims),
            unfenced: service_with(&users, &is_unfenced),
            dead_after: held.fold(LEASE + LEASE_MARGIN, Span::max),
            leases: new_leases(store, record, &services),
            unpinned: service_with(&others, &is_unpinned),
            has_unknown_leases: latest_restore(store)
                .is_some_and(|it| it.pending.contains(&holder)),
            failover_obstacle: failover_obstacle(
                &mut store.nodes().map(AsRef::as_ref),
                Some(holder),
            ),
            wanted: Copied { holder, data, images, freshness: record.copied.freshness },
        }
    }

    /// Why the last round before this goal cannot run.
    pub(crate) fn source_problem(&self, goal: Goal) -> Option<Problem> {
        let is_remedy = self.is_only_missing && matches!(goal, Goal::Restore(_));
        self.round_problem.clone().filter(|_| !is_remedy)
    }

    /// Why the standby must not take over without the user.
    pub(crate) fn failover_problem(&self, record: &Standby) -> Option<Problem> {
        if let Some(obstacle) = &self.failover_obstacle {
            return Some(obstacle.clone());
        }
        if record.copied.freshness != Freshness::Current {
            return Some("the copy is too old".into());
        }
        if self.has_unknown_leases {
            return Some(
                Problem::new("the data's node has not reconnected since the swarm was restored")
                    .run(
                        "make sure that it is off, then run",
                        format!("skep volume promote {}", record.name),
                    ),
            );
        }
        let unfenced = self.unfenced.as_ref().map(|it| {
            Problem::new(format!("service {it} has yet to restart with the failover delay"))
                .about(it)
        });
        self.group_problem(record).or(unfenced).or_else(|| self.promotion_problem.clone())
    }

    /// Why a promotion without a last round would leave the group's data on two nodes.
    pub(crate) fn split_problem(&self) -> Option<Problem> {
        let name = self.uncopied.as_ref()?;
        Some(
            Problem::new(format!(
                "{} has joined the group since the last round, and the standby has no copy of it",
                name.describe()
            ))
            .about(name)
            .mention(
                "wait for a round or, if its node is lost, give that data up with",
                format!("skep volume release {}", name.argument()),
            ),
        )
    }

    /// Why a promotion or a restore would leave out a volume or a writer.
    pub(crate) fn group_problem(&self, record: &Standby) -> Option<Problem> {
        if let Some(name) = self.wanted.data.iter().find(|it| !record.copied.data.contains(it)) {
            return Some(
                Problem::new(format!("{} is not copied yet", name.describe())).about(name),
            );
        }
        let service = self.unpinned.as_ref()?;
        Some(
            Problem::new(format!(
                "service {service} writes to a separate volume on each node that it runs on: give \
                 it one replica, or a read-only mount"
            ))
            .about(service),
        )
    }
}

/// Whether the standby takes over without the user if the node with the data stays away.
pub(crate) fn will_fail_over(catalog: &Catalog<'_>, record: &Standby) -> bool {
    record.settings.failover_after.is_some()
        && !catalog.is_gone(record.node)
        && (record.phase == Phase::Stopping(Goal::Failover)
            || Plan::of(catalog, record).failover_problem(record).is_none())
}

/// Adds the commands that use or remove the standby, unless the problem already recommends it.
fn recommend_standby(problem: Problem, record: &Standby) -> Problem {
    if suggests_promotion(&problem) {
        return problem;
    }
    let promote = format!("skep volume promote {}", record.name.argument());
    mention_removal(problem.mention(". ", promote).advise(" uses the standby"), record)
}

/// The next value of [`Copied::images`].
fn wanted_images(
    catalog: &Catalog<'_>,
    record: &Standby,
    data: &[DataName],
    services: &[&Service],
) -> Labels {
    // A service that is removed and created again with another image gets its restore point too.
    let mut images = record.copied.images.clone();
    images.retain(|service, _| {
        data.iter().any(|name| catalog.record(name).claim_of(service).is_some())
    });
    for Service { spec, .. } in services {
        if !spec.kind().is_one_off() {
            images.insert(spec.name.to_string(), spec.task.container.image.clone());
        }
    }
    images
}

/// Whether a task has to run where the standby's data is. Its service may have been removed.
pub(crate) fn uses(service: Option<&Service>, task: &Task, record: &Standby) -> bool {
    let is_affected = |name: &DataName| {
        record.covers(name) || (record.excludes(name) && record.phase != Phase::Removing)
    };
    match service {
        Some(service) => local_data(&service.spec, task).iter().any(|data| is_affected(&data.name)),
        None => mounted_names(task).any(|name| is_affected(&name)),
    }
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
            required_lease(store, &standbys, &service.spec.task, &service.spec.deployment, None)
        }
    };
    services.iter().filter_map(lease).collect()
}

pub(crate) fn node_name(store: &Store, id: NodeId) -> String {
    store.node(id).map_or_else(|| format!("the removed node {id}"), |it| it.display_name())
}

/// The standby's group, with the sorted names of the data that it mounts now and that is not excluded.
fn copied_group<'a>(catalog: &Catalog<'a>, record: &Standby, holder: NodeId) -> Group<'a> {
    let mut group = Group::on_node(catalog, &record.named_data(), holder);
    let mounted = BTreeSet::from_iter(group.members.iter().flat_map(|it| mounted_names(&it.task)));
    group.names.retain(|name| {
        let is_needed = mounted.is_empty() || mounted.contains(name) || may_return(catalog, name);
        is_needed && !record.excludes(name)
    });
    group.names.sort();
    group
}

/// Whether data that no spec mounts still belongs to a removed service, or to an outdated task.
fn may_return(catalog: &Catalog<'_>, name: &DataName) -> bool {
    let is_open = |claim: &Claim| {
        catalog.service(&claim.service).is_none()
            || catalog.tasks_using(name, claim).next().is_some()
    };
    catalog.record(name).claims.iter().any(is_open)
}

fn is_only_missing(catalog: &Catalog<'_>, data: &[DataName], holder: NodeId) -> bool {
    data.iter()
        .all(|it| catalog.reported(holder, it).is_none() || catalog.problem(it, holder).is_none())
}

fn explain_unconfirmed(store: &Store, record: &Standby) -> Problem {
    let host = node_name(store, record.node);
    Problem::new(format!(
        "this standby is newer than the managers' state, and gets no rounds until a deploy or \
         'skep volume standby add --node {host} {}' confirms it",
        record.name
    ))
}

/// Another operation that has the data.
fn conflict(catalog: &Catalog<'_>, record: &Standby, holder: NodeId) -> Option<Problem> {
    if holder == record.node {
        return Some(displaced());
    }
    let moving = record.copied.data.iter().find_map(|it| Some(catalog.move_of(it)?.describe(it)));
    moving.or_else(|| {
        let mut others = catalog.standbys().iter().filter(|it| it.id != record.id);
        let busy = others.find(|it| it.phase.blocks_tasks() && it.shares_data(record))?;
        Some(Problem::new(format!(
            "the standby on {} is {}",
            catalog.node_name(busy.node),
            busy.state()
        )))
    })
}

fn mention_removal(problem: Problem, record: &Standby) -> Problem {
    let remove = format!("skep volume standby rm {}", record.name.argument());
    problem.mention(", and", remove).advise(" deletes it")
}

fn check_source(
    catalog: &Catalog<'_>,
    record: &Standby,
    holder: NodeId,
    group: &Group<'_>,
) -> Result<(), Problem> {
    catalog.store.node(holder).ok_or("the node with the data was removed: promote the standby")?;
    let first = group.names.iter().find(|name| catalog.record(name).is_claimed_on(holder));
    let first = first.ok_or_else(|| {
        let problem = Problem::new("no service uses the data any more")
            .mention("", "skep compose standby add")
            .mention(" protects a project in its new folder,", "skep volume restore --into")
            .advise(" brings this copy back");
        mention_removal(problem, record)
    })?;
    let mut tasks = catalog.store.tasks_of_node(holder).filter(|task| task.is_active());
    if group.members.is_empty()
        && !group.names.iter().any(|name| may_return(catalog, name))
        && !tasks.any(|task| mounted_names(task).any(|name| group.names.contains(&name)))
    {
        return Err(Problem::new("it protects no service, because none mounts its data any more")
            .run(
                "add a standby for the data that is in use, and run",
                format!("skep volume standby rm {}", first.argument()),
            ));
    }
    group.check_copyable()
}

fn check_target(catalog: &Catalog<'_>, id: NodeId, group: &Group<'_>) -> Result<(), Problem> {
    catalog.store.node(id).ok_or("the standby's node was removed: add a standby on another")?;
    group.check_target(catalog, id)
}
