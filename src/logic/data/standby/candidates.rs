//! Finds the nodes that could keep a new standby. Errors are messages for the user.

use std::collections::BTreeSet;

use skep_base::id::NodeId;
use skep_model::data_name::DataName;
use skep_model::problem::Problem;
use skep_model::standby::{Copied, Freshness, Phase, Standby};

use super::plan::Plan;
use crate::data::{Catalog, Group};

/// The records that a new standby could have, the best first. There is at least one.
pub(crate) fn find(
    catalog: &Catalog<'_>,
    name: &DataName,
    node: Option<NodeId>,
    excluded: &[DataName],
    wanted: &[DataName],
) -> Result<Vec<Standby>, Problem> {
    let (holder, group) = claimed_group(catalog, name, wanted)?;
    if node == Some(holder) {
        return Err(format!("it is on {}: choose another node", catalog.node_name(holder)).into());
    }
    let mut nodes = Vec::from_iter(catalog.store.nodes().map(|it| it.id));
    nodes.retain(|id| *id != holder && node.is_none_or(|node| node == *id));
    nodes.sort_by_key(|node| catalog.standbys().iter().filter(|it| it.node == *node).count());
    let (mut found, mut refusal) =
        (Vec::new(), Problem::new("the swarm has no other node: join one"));
    for node in nodes {
        let (data, freshness) = (group.roots(), Freshness::Incomplete);
        let record = Standby {
            id: 0,
            step: 0,
            name: name.clone(),
            node,
            settings: <_>::default(),
            copied: Copied { holder, data, images: <_>::default(), freshness },
            phase: Phase::Copying,
            error: Problem::default(),
            error_kind: None,
            is_unconfirmed: false,
            promotion: <_>::default(),
            excluded: excluded.to_vec(),
            wanted: wanted.to_vec(),
            request: None,
            history: <_>::default(),
        };
        let (plan, host) = (Plan::of(catalog, &record), catalog.node_name(node));
        let namesake = catalog.standbys().iter().find(|it| it.node == node && it.name == *name);
        if let Some(problem) = plan.round_problem.or(plan.promotion_problem) {
            refusal = problem;
        } else if !catalog.accepts_tasks(node) {
            refusal = Problem::new(format!("{host} is not connected")).run("see", "skep node ls");
        } else if namesake.is_some_and(|it| it.phase == Phase::Removing) {
            refusal = Problem::new("its previous copy is being deleted: try again");
        } else if namesake.is_some() {
            refusal = Problem::new(format!("{host} has a standby of that name"))
                .run("see", "skep volume standby ls");
        } else {
            found.push(Standby { copied: plan.wanted, ..record });
        }
    }
    if found.is_empty() { Err(refusal) } else { Ok(found) }
}

pub(super) fn claimed_group<'a>(
    catalog: &Catalog<'a>,
    name: &DataName,
    others: &[DataName],
) -> Result<(NodeId, Group<'a>), Problem> {
    let holders = BTreeSet::from_iter(catalog.record(name).claims.iter().map(|it| it.node));
    let holder = *holders.first().ok_or_else(|| {
        Problem::new("no service stores data in it")
            .run("start a service that writes to it, and see", "skep volume ls --cluster --binds")
    })?;
    if holders.len() > 1 {
        return Err("services use separate copies on several nodes: give each its own name".into());
    }
    let group = Group::on_node(catalog, &[std::slice::from_ref(name), others].concat(), holder);
    Ok((holder, group.with_removed_services(catalog, holder)))
}
