//! Decides what a surviving node has to do when other nodes are lost.
//!
//! A takeover has no state of its own. It forces a new cluster or restores a backup, and then
//! promotes standbys. [`plan`] derives the remaining promotions from the store.

use std::collections::BTreeMap;

use skep_base::encoding::FEATURE_LEVEL;
use skep_base::encoding::schema;
use skep_base::id::{NodeId, ResourceId};
use skep_base::time::Wall;
use skep_model::address::host_of;
use skep_model::cluster::Cluster;
use skep_model::data_name::DataName;
use skep_model::engine::restore::{LostNode, Promotion, ResumedData, StrandedData, TakeoverPlan};
use skep_model::node::{Node, NodeSpec, Role};
use skep_model::object::{Meta, Object};
use skep_model::problem::Problem;
use skep_model::service::Service;
use skep_model::standby::{Freshness, Phase, RESOURCE_KIND, Standby};
use skep_model::standby_history;
use skep_model::status::Hold;
use skep_model::volume::Claim;

use super::merge::removed_nodes;
use super::{ReturningNode, apply, is_left_behind, merge, rebuild, resource_object, to_object};
use crate::data::{Catalog, Group};
use crate::restore_state::latest_restore;
use crate::store::Store;
use crate::volume_record::VolumeRecord;

/// What responds at a node's address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Presence {
    Absent,
    /// The host refuses the connection, because its daemon is stopped or locked.
    HostOnly,
    Worker,
    Manager,
    Leader,
}

/// Turns the store of a backup into that of a new epoch, with `survivor` as its only manager. That
/// node keeps its labels, tasks, claims and standby copies.
///
/// # Errors
/// Why the backup cannot be used.
pub fn restore_on(store: &mut Store, survivor: &ReturningNode, now: Wall) -> Result<(), Problem> {
    let (id, cluster) = (survivor.id, store.cluster().ok_or("it holds no cluster")?);
    let level = cluster.writable_level();
    if level > FEATURE_LEVEL {
        return Err("a newer release of skep wrote it; upgrade skep on this host".into());
    }
    if removed_nodes(store).contains(&id) {
        return Err(Problem::new("this node was removed from its swarm")
            .separated_by("; ")
            .mention("run", "skep leave --force")
            .advise(" first"));
    }
    let cluster =
        Cluster { epoch: cluster.epoch.max(survivor.fence.epoch), ..Cluster::clone(cluster) };
    // The clock of a host without a network may be far behind.
    let now = store.nodes().map(|node| node.meta.updated).fold(now, Wall::max);
    let spec = store.node(id).map(|it| it.spec.clone()).unwrap_or_default();
    // The merge compares the stored description with the current one. The backup knows no copy of a
    // node that has joined since.
    let mut current = survivor.description.clone();
    if survivor.state.is_some() {
        current.volumes = None;
        current.binds.clear();
    }
    let description = store.node(id).map_or(&current, |it| &it.description);
    let manager = Node {
        id,
        meta: Meta::default(),
        spec: NodeSpec { role: Role::Manager, ..spec },
        description: schema::downgraded(description, level).unwrap_or_else(|| description.clone()),
        address: host_of(&survivor.address).to_owned(),
        manager: Some(survivor.address.clone()),
        successor: None,
    };
    rebuild(store, &cluster, manager, now).map_err(|error| error.to_string())?;
    if survivor.state.is_none() {
        return Ok(());
    }
    let mut record = latest_restore(store).unwrap_or_default();
    record.pending.insert(id);
    record.former_managers.remove(&id);
    let record = to_object(store, &record, ResourceId(id.0)).map_err(|error| error.to_string())?;
    apply(store, vec![record], now);
    apply(store, merge(store, survivor, store.index(), level, now), now);
    apply(store, release_holds(store, id), now);
    apply(store, confirm_standbys(store, id), now);
    Ok(())
}

/// Confirms the standbys of this node's own data, because a manager's report can be trusted.
fn confirm_standbys(store: &Store, node: NodeId) -> Vec<Object> {
    let confirm = |record: Standby| {
        let name = record.id.to_string();
        let payload = Standby { is_unconfirmed: false, ..record }.encode().ok()?;
        let id = store.resource_named(RESOURCE_KIND, &name)?.id;
        Some(resource_object(id, RESOURCE_KIND, &name, payload))
    };
    let is_own = |it: &Standby| it.is_unconfirmed && it.copied.holder == node;
    store.standbys().into_iter().filter(is_own).filter_map(confirm).collect()
}

/// Lets the services start whose data has only a standby on this node. If their own node returns
/// before a promotion, its merge holds them again.
fn release_holds(store: &Store, node: NodeId) -> Vec<Object> {
    let mut standbys = store.standbys();
    standbys.retain(|it| it.node == node);
    let copied = store.volumes().filter(|(name, _)| standbys.iter().any(|it| it.can_replace(name)));
    let claims = Vec::from_iter(copied.flat_map(|(_, record)| record.claims.clone()));
    let released = store.services().filter(|service| {
        service.hold() == Some(&Hold::TaskEnded)
            && claims.iter().any(|it| it.node != node && it.service == service.spec.name.as_str())
    });
    let released = released.map(|it| Service { update_status: None, ..Service::clone(it) });
    released.map(|it| Object::Service(Box::new(it))).collect()
}

/// Whether a takeover on the standby's node could have promoted the copy without this store's
/// knowledge. A node that this cluster has left behind does not count, because the user chose that.
pub(crate) fn may_have_taken_over(store: &Store, standby: &Standby) -> bool {
    standby.phase != Phase::Removing
        && standby.copied.freshness != Freshness::Incomplete
        && store.node(standby.node).is_some()
        && !is_left_behind(store, standby.node)
}

/// Lists the lost nodes, and chooses one standby for each of their groups.
#[must_use]
pub fn plan(store: &Store, local: NodeId, presence: &BTreeMap<NodeId, Presence>) -> TakeoverPlan {
    let is_lost = |id: NodeId| id != local && presence.get(&id) < Some(&Presence::Worker);
    let (catalog, mut candidates) = (Catalog::new(store, None), store.standbys());
    let holder = |standby: &Standby| {
        let claimed = standby.copied.data.iter().flat_map(|name| store.volume(name).claims.clone());
        let claimed = Vec::from_iter(claimed.map(|claim| claim.node));
        let has_moved =
            standby.phase != Phase::Publishing && !claimed.contains(&standby.copied.holder);
        claimed.first().copied().filter(|_| has_moved).unwrap_or(standby.copied.holder)
    };
    let resumed = candidates
        .iter()
        .filter(|it| holder(it) == local && is_lost(it.node) && may_have_taken_over(store, it));
    let resumed = Vec::from_iter(resumed.map(|standby| ResumedData {
        data: standby.copied.data.clone(),
        standby_node_name: catalog.node_name(standby.node),
    }));
    candidates.retain(|standby| {
        is_lost(holder(standby))
            && !is_lost(standby.node)
            && (standby.phase == Phase::Reversing
                || standby.copied.data.iter().all(|name| standby.can_replace(name)))
    });
    candidates.sort_by_key(|it| {
        let is_old = it.copied.freshness != Freshness::Current;
        (!it.phase.blocks_tasks(), is_old, it.phase == Phase::Reversing, it.node != local)
    });
    let mut chosen: Vec<Standby> = Vec::new();
    for candidate in candidates {
        if !chosen.iter().any(|it| it.shares_data(&candidate)) {
            chosen.push(candidate);
        }
    }
    let stranded = |(name, record): (DataName, VolumeRecord)| {
        // A claim stays after its service has stopped mounting the data.
        let is_needed = |claim: &&Claim| {
            let group = Group::on_node(&catalog, std::slice::from_ref(&name), claim.node);
            group.services().any(|service| service.spec.name.as_str() == claim.service)
        };
        let claims = record.claims.iter().filter(|it| is_lost(it.node)).filter(is_needed);
        let services = Vec::from_iter(claims.map(|it| it.service.clone()));
        let is_replaced = chosen.iter().any(|it| it.covers(&name) || it.excludes(&name));
        (!is_replaced && !services.is_empty()).then_some(StrandedData { name, services })
    };
    let lost = store.nodes().filter(|it| is_lost(it.id)).map(|node| LostNode {
        id: node.id.to_string(),
        name: node.display_name(),
        is_manager: node.spec.role == Role::Manager,
        host_responds: presence.get(&node.id) == Some(&Presence::HostOnly),
    });
    let architecture =
        |id| store.node(id).map(|it| it.description.platform.arch.clone()).unwrap_or_default();
    let promotions = chosen.iter().map(|it| Promotion {
        id: it.id.to_string(),
        data: it.copied.data.clone(),
        excluded: it.excluded.clone(),
        can_keep_history: catalog.has_level(standby_history::LEVEL, &[it.node]),
        node_id: it.node.to_string(),
        node_name: catalog.node_name(it.node),
        node_architecture: architecture(it.node),
        holder_name: catalog.node_name(holder(it)),
        holder_architecture: architecture(holder(it)),
        ..Promotion::default()
    });
    TakeoverPlan {
        lost: lost.collect(),
        promotions: promotions.collect(),
        resumed,
        stranded: store.volumes().filter_map(stranded).collect(),
        ..TakeoverPlan::default()
    }
}
