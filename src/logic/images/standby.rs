//! Keeps each image in use on two nodes that may run its service, so that failover needs no
//! registry.
//!
//! That covers replicated services and scheduled jobs with a digest. A node of another architecture
//! gets its copy from the registry, without credentials. A copy that the user removes returns only
//! after a later change of the services or nodes. A metered worker gets no image that it does not run.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use skep_base::id::NodeId;
use skep_model::image::reference::Reference;
use skep_model::node::{Availability, Node, NodeState};
use skep_model::service::{Mode, Service};
use skep_model::task::TaskState;

use super::{Survey, copies};
use crate::scheduler::{has_devices, meets_constraints, supports_platform};
use crate::view::View;

/// The number of eligible nodes that should have an image.
const COPIES: usize = 2;

/// A node gets a copy only if it then still has this much free, plus the image's size again.
const HEADROOM_BYTES: u64 = 256 << 20;

/// A service whose tasks do not put its image on enough nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Need {
    /// The image, as the service names it.
    pub image: String,
    /// The ready nodes that may run the service.
    eligible: BTreeSet<NodeId>,
    /// Those of them that have a task of it, and so have or fetch the image anyway.
    with_task: BTreeSet<NodeId>,
}

/// What to do about a [`Need`].
#[derive(Debug, PartialEq, Eq)]
pub enum Plan {
    /// Enough nodes have the image, or no other node can run it.
    Nothing,
    /// One of these nodes should fetch it, best first.
    Fetch(Vec<NodeId>),
    /// The nodes that could run it lack space.
    NoSpace,
    /// The nodes that could run it did not respond.
    NoResponse,
}

/// Whether the node may be given a task of the service, apart from its load and state.
#[must_use]
pub(crate) fn is_eligible(service: &Service, node: &Node) -> bool {
    let task = &service.spec.task;
    node.spec.availability == Availability::Active
        && meets_constraints(node, task)
        && supports_platform(node, task)
        && has_devices(node, task)
}

fn is_metered(view: &View, node: &Node) -> bool {
    node.description.outbound_only.is_some() && view.dispatcher.metered_ping_interval().is_some()
}

/// The services whose images need a check. Their image has started or has a digest, so it exists.
#[must_use]
pub fn needs(view: &View) -> Vec<Need> {
    let need = |service: &Service| {
        let image = &service.spec.task.container.image;
        let tasks = view.tasks.iter().filter(|task| task.service == service.id && task.is_active());
        let tasks: Vec<_> = tasks.filter(|task| task.spec.container.image == *image).collect();
        let ready = view.nodes.iter().filter(|(_, state)| *state == NodeState::Ready);
        let has_task = |node: &Node| tasks.iter().any(|task| task.node == Some(node.id));
        let eligible = ready.filter(|(node, _)| {
            is_eligible(service, node) && (has_task(node) || !is_metered(view, node))
        });
        let eligible: BTreeSet<_> = eligible.map(|(node, _)| node.id).collect();
        let with_task = tasks.iter().filter_map(|task| task.node);
        let with_task: BTreeSet<_> = with_task.filter(|node| eligible.contains(node)).collect();
        let is_running = matches!(service.spec.mode, Mode::Replicated { .. })
            && tasks.iter().any(|task| task.status.state == TaskState::Running);
        let is_needed = (is_running || (service.runs().is_some() && image.contains('@')))
            && with_task.len() < COPIES.min(eligible.len())
            && Reference::parse(image).is_ok_and(|it| !it.is_hello());
        is_needed.then(|| Need { image: image.clone(), eligible, with_task })
    };
    view.services.iter().filter_map(|service| need(service)).collect()
}

/// Decides whether another node should fetch the image.
#[must_use]
pub fn plan(view: &View, survey: &Survey, need: &Need) -> Plan {
    let Ok(name) = Reference::parse(&need.image) else { return Plan::Nothing };
    let copies = copies(view, survey, &name);
    let usable =
        copies.iter().filter(|it| need.eligible.contains(&it.node.id) && it.runs_on(it.node));
    let holders: BTreeSet<_> = usable.map(|it| it.node.id).chain(need.with_task.clone()).collect();
    if holders.len() >= COPIES {
        return Plan::Nothing;
    }
    let bytes = copies.iter().map(|it| it.image.bytes).max().unwrap_or(0);
    let is_in_registry = copies.iter().all(|it| !it.image.loaded);
    let mut candidates = Vec::new();
    let mut lacks_space = false;
    for (node, _) in view.nodes.iter().filter(|(node, _)| need.eligible.contains(&node.id)) {
        let Some(inventory) = survey.get(&node.id).filter(|_| !holders.contains(&node.id)) else {
            continue;
        };
        let has_source = copies.iter().any(|it| it.runs_on(node));
        if !has_source && !is_in_registry {
            continue;
        }
        if inventory.free_bytes < bytes.saturating_mul(2).saturating_add(HEADROOM_BYTES) {
            lacks_space = true;
        } else {
            candidates.push((!has_source, Reverse(inventory.free_bytes), node.id));
        }
    }
    candidates.sort_unstable();
    match (candidates.is_empty(), lacks_space) {
        (false, _) => Plan::Fetch(candidates.into_iter().map(|(.., node)| node).collect()),
        (true, true) => Plan::NoSpace,
        (true, false) if need.eligible.iter().all(|it| survey.contains_key(it)) => Plan::Nothing,
        (true, false) => Plan::NoResponse,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use skep_model::image::inventory::HeldImage;

    use super::*;
    use crate::images::fixture::{add_service, image, survey, view};

    /// The plan for a service on `n1`, after `change`. `n4` has another architecture.
    fn plan_after(change: impl Fn(&mut View, &mut Survey)) -> Option<Plan> {
        let mut view = view(&["amd64", "amd64", "amd64", "arm64"]);
        add_service(&mut view, 1, "app:1", &[1]);
        let mut survey = survey(&view, &[(1, image(1))]);
        change(&mut view, &mut survey);
        needs(&view).first().map(|need| plan(&view, &survey, need))
    }

    fn fetch(nodes: &[u128]) -> Option<Plan> {
        Some(Plan::Fetch(nodes.iter().map(|id| NodeId::new(*id)).collect()))
    }

    fn set(survey: &mut Survey, node: u128, images: Vec<HeldImage>, free_mib: u64) {
        let inventory = survey.get_mut(&NodeId::new(node)).unwrap();
        (inventory.images, inventory.free_bytes) = (images, free_mib << 20);
    }

    #[test]
    fn the_second_copy_goes_to_an_eligible_node_with_space() {
        assert_eq!(plan_after(|_, _| {}), fetch(&[2, 3]));
        assert_eq!(plan_after(|_, survey| set(survey, 2, vec![], 456)), fetch(&[3, 2]));
        assert_eq!(plan_after(|_, survey| set(survey, 2, vec![], 455)), fetch(&[3]));
        let full =
            |_: &mut View, survey: &mut Survey| (2..4).for_each(|n| set(survey, n, vec![], 1));
        assert_eq!(plan_after(full), Some(Plan::NoSpace));
        assert_eq!(plan_after(|view, _| view.nodes[1].1 = NodeState::Down), fetch(&[3]));
        let silent =
            |_: &mut View, survey: &mut Survey| survey.retain(|it, _| *it == NodeId::new(1));
        assert_eq!(plan_after(silent), Some(Plan::NoResponse));
        let pulled = HeldImage { loaded: false, ..image(1) };
        assert_eq!(plan_after(|_, it| set(it, 1, vec![pulled.clone()], 1)), fetch(&[2, 3, 4]));
    }

    #[test]
    fn a_metered_worker_gets_no_second_copy() {
        let behind_nat = |view: &mut View, seconds| {
            view.dispatcher.heartbeat = skep_base::time::Span::from_secs(seconds);
            let node = Arc::make_mut(&mut view.nodes[1].0);
            node.description.outbound_only = "192.168.1.2:7947".parse().ok();
        };
        assert_eq!(plan_after(|view, _| behind_nat(view, 1)), fetch(&[2, 3]));
        assert_eq!(plan_after(|view, _| behind_nat(view, 60)), fetch(&[3]));
    }

    #[test]
    fn only_copies_on_eligible_nodes_count() {
        let copy_on_n2 = |survey: &mut Survey| set(survey, 2, vec![image(1)], 1_000);
        assert_eq!(plan_after(|_, survey| copy_on_n2(survey)), Some(Plan::Nothing));
        let drained = plan_after(|view, survey| {
            copy_on_n2(survey);
            Arc::make_mut(&mut view.nodes[1].0).spec.availability = Availability::Drain;
        });
        assert_eq!(drained, fetch(&[3]));
    }

    #[test]
    fn some_services_need_no_check() {
        let constrain = |view: &mut View, _: &mut Survey| {
            let placement = &mut Arc::make_mut(&mut view.services[0]).spec.task.placement;
            placement.constraints = vec!["node.hostname==n1".to_owned()];
        };
        assert_eq!(plan_after(constrain), None);
        let pulling = |view: &mut View, _: &mut Survey| {
            Arc::make_mut(&mut view.tasks[0]).status.state = TaskState::Preparing;
        };
        assert_eq!(plan_after(pulling), None);
        for (image, nodes) in [("app:1", &[1, 2][..]), ("app:1", &[]), ("skep/hello", &[1])] {
            let mut view = view(&["amd64"; 3]);
            add_service(&mut view, 1, image, nodes);
            assert_eq!(needs(&view), [], "{image} on {nodes:?}");
        }
    }
}
