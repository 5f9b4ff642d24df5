//! Tests of node ranking: spread, placement preferences, failures and memory use.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_base::id::{NodeId, TaskId};
use skep_base::time::Wall;
use skep_model::load::NodeLoad;
use skep_model::node::{Availability, Node};
use skep_model::object::Stored;
use skep_model::task::{Task, TaskState};

use super::{Harness, node, placed};
use crate::fixture;
use crate::scheduler::{FAILURES_MAX, FAILURES_WINDOW, NodeTable, Overlay};
use crate::store::Effect;

const NOW: Wall = Wall(1_000_000_000_000);

/// Places `count` tasks of service 1 with these spread preferences. Returns the count per node.
fn place(nodes: &NodeTable, spread: &[&str], count: u128) -> BTreeMap<u128, u64> {
    let mut overlay = Overlay::new(nodes, NOW);
    let mut placements = BTreeMap::new();
    for id in 1..=count {
        let mut task = fixture::task(id, 1);
        task.spec.placement.spread =
            spread.iter().map(|descriptors| (*descriptors).to_owned()).collect();
        if let Ok(node) = overlay.place(&mut task) {
            *placements.entry(node.0.0).or_default() += 1;
        }
    }
    placements
}

/// Nodes numbered from 1 with these values of the labels `dc` and `rack`; `-` is none.
fn labelled(labels: &[(&str, &str)]) -> Vec<Node> {
    let mut nodes: Vec<Node> = (1..).zip(labels).map(|(id, _)| node(id)).collect();
    for (node, (dc, rack)) in nodes.iter_mut().zip(labels) {
        let labels = [("dc", dc), ("rack", rack)].into_iter().filter(|(_, value)| **value != "-");
        node.spec.labels =
            labels.map(|(key, value)| (key.to_owned(), (*value).to_owned())).collect();
    }
    nodes
}

fn per_node(counts: &[(u128, u64)]) -> BTreeMap<u128, u64> {
    counts.iter().copied().collect()
}

#[test]
fn a_preference_evens_out_its_branches_not_its_nodes() {
    let nodes = Harness::new(labelled(&[("a", "-"), ("a", "-"), ("a", "-"), ("b", "-")]), vec![]);
    assert_eq!(place(&nodes.nodes(), &[], 4), per_node(&[(1, 1), (2, 1), (3, 1), (4, 1)]));
    let descriptors = ["node.labels.dc"];
    assert_eq!(place(&nodes.nodes(), &descriptors, 6), per_node(&[(1, 1), (2, 1), (3, 1), (4, 3)]));
    assert_eq!(place(&nodes.nodes(), &["NODE.labels.dc"], 2), per_node(&[(1, 1), (4, 1)]));
    assert_eq!(place(&nodes.nodes(), &["node.labels.DC"], 2), per_node(&[(1, 1), (2, 1)]));
    // Invalid spread descriptors are skipped.
    let descriptors = ["node.hostname", "node.labels.", "x", "node.labels.dc"];
    assert_eq!(place(&nodes.nodes(), &descriptors, 6), per_node(&[(1, 1), (2, 1), (3, 1), (4, 3)]));
}

#[test]
fn nodes_without_the_label_are_one_branch() {
    let nodes = Harness::new(labelled(&[("a", "-"), ("-", "-"), ("-", "-"), ("b", "-")]), vec![]);
    let spread = place(&nodes.nodes(), &["node.labels.dc"], 6);
    assert_eq!(spread, per_node(&[(1, 2), (2, 1), (3, 1), (4, 2)]));
}

#[test]
fn preferences_are_nested() {
    let labels = [("a", "1"), ("a", "2"), ("a", "2"), ("b", "1"), ("b", "1"), ("b", "2")];
    let nodes = Harness::new(labelled(&labels), vec![]).nodes();
    let spread = place(&nodes, &["node.labels.dc", "node.labels.rack"], 8);
    assert_eq!(spread, per_node(&[(1, 2), (2, 1), (3, 1), (4, 1), (5, 1), (6, 2)]));
}

#[test]
fn tasks_on_unschedulable_nodes_count_in_their_branch() {
    let mut nodes = labelled(&[("a", "-"), ("a", "-"), ("b", "-")]);
    nodes[0].spec.availability = Availability::Pause;
    let harness = Harness::new(nodes, vec![placed(1, 1), placed(1, 1), placed(2, 3), placed(2, 3)]);
    let spread = place(&harness.nodes(), &["node.labels.dc"], 4);
    assert_eq!(spread, per_node(&[(2, 1), (3, 3)]), "two more before the branches are even");
}

#[test]
fn a_full_branch_leaves_the_rest_to_the_others() {
    let mut nodes = labelled(&[("a", "-"), ("b", "-"), ("b", "-")]);
    nodes[0].description.memory_bytes = 30;
    let harness = Harness::new(nodes, vec![]).nodes();
    let mut overlay = Overlay::new(&harness, NOW);
    let mut task = fixture::task(0, 1);
    task.spec.placement.spread = vec!["node.labels.dc".to_owned()];
    task.spec.resources.reserve_memory_bytes = 10;
    let mut counts = BTreeMap::new();
    for id in 1..=203 {
        let mut task = Task { id: TaskId::new(id), ..task.clone() };
        let placed = overlay.place(&mut task);
        let text = "no suitable node (insufficient resources on 3 nodes)";
        match placed {
            Ok(node) => *counts.entry(node.0.0).or_default() += 1,
            Err(error) => assert_eq!(error.to_string(), text),
        }
    }
    assert_eq!(counts, per_node(&[(1, 3), (2, 100), (3, 100)]));
}

#[test]
fn tied_branches_are_ranked_by_their_best_node() {
    let labels = [("a", "-"), ("b", "-")];
    let harness = Harness::new(labelled(&labels), vec![placed(2, 1), placed(3, 1), placed(2, 2)]);
    // Single-task services must not all land in the first branch.
    assert_eq!(place(&harness.nodes(), &["node.labels.dc"], 1), per_node(&[(2, 1)]));
}

fn failed(id: u128, on: u128, time: Wall) -> Task {
    let mut task = placed(1, on);
    task.id = TaskId::new(id);
    task.status.state = TaskState::Failed;
    task.meta.updated = time;
    task
}

#[test]
fn a_node_where_the_service_failed_often_goes_last_for_a_while() {
    let count = u128::try_from(FAILURES_MAX).unwrap();
    let record_failures = |nodes: &mut NodeTable, count: u128, change: fn(&mut Task)| {
        for id in 0..count {
            let mut task = failed(id, 1, NOW);
            change(&mut task);
            nodes.apply(&Effect::Put(Stored::Task(Arc::new(task))));
        }
    };
    let table = |count, change| {
        let mut nodes =
            Harness::new(vec![node(1), node(2)], vec![placed(1, 2), placed(2, 2)]).nodes();
        record_failures(&mut nodes, count, change);
        nodes
    };
    let choose = |nodes: &NodeTable, now: Wall| {
        let node = Overlay::new(nodes, now).place(&mut fixture::task(99, 1));
        node.map(|node| node.0.0)
    };
    assert_eq!(choose(&table(count, |_| {}), NOW), Ok(2));
    assert_eq!(choose(&table(count - 1, |_| {}), NOW), Ok(1), "too few");
    let rejected = |task: &mut Task| task.status.state = TaskState::Rejected;
    assert_eq!(choose(&table(count, rejected), NOW), Ok(2));
    let others: [fn(&mut Task); 5] = [
        |task| task.status.state = TaskState::Shutdown,
        |task| task.status.state = TaskState::Complete,
        |task| task.spec_version = 0,
        |task| task.service = fixture::task(1, 2).service,
        |task| task.slot = 0,
    ];
    for (index, change) in others.into_iter().enumerate() {
        assert_eq!(choose(&table(count, change), NOW), Ok(1), "{index}");
    }
    let mut nodes = table(count - 1, |_| {});
    for id in 0..count - 1 {
        let mut later = failed(id, 1, NOW);
        later.addresses.clear();
        nodes.apply(&Effect::Put(Stored::Task(Arc::new(later))));
    }
    assert_eq!(choose(&nodes, NOW), Ok(1), "rewriting a failed task does not count again");
    let nodes = table(count, |_| {});
    assert_eq!(choose(&nodes, Wall(NOW.0 + FAILURES_WINDOW.0 - 1)), Ok(2));
    assert_eq!(choose(&nodes, Wall(NOW.0 + FAILURES_WINDOW.0)), Ok(1));
    assert_eq!(choose(&nodes, Wall(0)), Ok(1), "the clock was set back");
    // The node ranks last but is not excluded.
    let mut nodes = table(count, |_| {});
    let mut drained = node(2);
    drained.spec.availability = Availability::Drain;
    nodes.apply(&Effect::Put(Stored::Node(Arc::new(drained))));
    assert_eq!(choose(&nodes, NOW), Ok(1));
}

#[test]
fn memory_use_breaks_ties_while_tasks_fit() {
    let used = |tenths: u32| NodeLoad {
        total_mib: 10_000,
        available_mib: 10_000 - 1_000 * tenths,
        ..NodeLoad::default()
    };
    let mut nodes = Harness::new(vec![node(1), node(2)], vec![]).nodes();
    nodes.set_load(NodeId::new(1), used(4));
    assert_eq!(place(&nodes, &[], 1), per_node(&[(2, 1)]));
    nodes.set_load(NodeId::new(2), used(4));
    assert_eq!(place(&nodes, &[], 1), per_node(&[(1, 1)]));
    nodes.set_load(NodeId::new(1), used(9));
    assert_eq!(place(&nodes, &[], 2), per_node(&[(1, 1), (2, 1)]), "fewer tasks come first");
    nodes.set_load(NodeId::new(1), used(0));
    assert_eq!(place(&nodes, &[], 1), per_node(&[(1, 1)]));
}
