//! Finds the nodes that could keep a new standby. Errors are messages for the user.

use skep_base::collections::BTreeSet;
use skep_base::id::NodeId;
use skep_model::standby::{Copied, Freshness, Phase, Standby};

use super::plan::Plan;
use crate::data::{Catalog, Group};

/// The records that a new standby could have, the best first. There is at least one.
pub(crate) fn find(
    catalog: &Catalog<'_>,
    name: &str,
    node: Option<NodeId>,
    excluded: &[String],
    wanted: &[String],
) -> Result<Vec<Standby>, String> {
    let (holder, group) = claimed_group(catalog, name, wanted)?;
    if node == Some(holder) {
        return Err(format!("it is on {}: choose another node", catalog.node_name(holder)));
    }
    let mut nodes = Vec::from_iter(catalog.store.nodes().map(|it| it.id));
    nodes.retain(|id| *id != holder && node.is_none_or(|node| node == *id));
    nodes.sort_by_key(|node| catalog.standbys().iter().filter(|it| it.node == *node).count());
    let (mut found, mut refusal) = (Vec::new(), "the swarm has no other node: join one".to_owned());
    for node in nodes {
        let (data, freshness) = (group.roots(), Freshness::Incomplete);
        let record = Standby {
            id: 0,
            step: 0,
            name: name.to_owned(),
            node,
            settings: <_>::default(),
            copied: Copied { holder, data, images: <_>::default(), freshness },
            phase: Phase::Copying,
            error: String::new(),
            error_kind: None,
            is_unconfirmed: false,
            promotion: <_>::default(),
            excluded: excluded.to_vec(),
            wanted: wanted.to_vec(),
        };
        let (plan, host) = (Plan::of(catalog, &record), catalog.node_name(node));
        let namesake = catalog.standbys().iter().find(|it| it.node == node && it.name == name);
        if let Some(problem) = plan.round_problem.or(plan.promotion_problem) {
            refusal = problem;
        } else if !catalog.accepts_tasks(node) {
            refusal = format!("{host} is not connected: see 'skep node ls'");
        } else if namesake.is_some_and(|it| it.phase == Phase::Removing) {
            "its previous copy is being deleted: try again".clone_into(&mut refusal);
        } else if namesake.is_some() {
            refusal = format!("{host} has a standby of that name: see 'skep volume standby ls'");
        } else {
            found.push(Standby { copied: plan.wanted, ..record });
        }
    }
    if found.is_empty() { Err(refusal) } else { Ok(found) }
}

pub(super) fn claimed_group<'a>(
    catalog: &Catalog<'a>,
    name: &str,
    others: &[String],
) -> Result<(NodeId, Group<'a>), &'static str> {
    let holders = BTreeSet::from_iter(catalog.record(name).claims.iter().map(|it| it.node));
    let holder = *holders.first().ok_or(
        "no service has claimed it: start a service that writes to it, and see 'skep volume ls \
         --cluster --binds'",
    )?;
    if holders.len() > 1 {
        return Err("services use separate copies on several nodes: give each its own name");
    }
    let group = Group::on_node(catalog, &[&[name.to_owned()], others].concat(), holder);
    Ok((holder, group.with_removed_services(catalog, holder)))
}
