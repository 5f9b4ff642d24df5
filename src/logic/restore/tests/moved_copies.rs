//! Tests of copies that a node got after the backup, and that no task has used yet.
//!
//! In each, `web` ran on node 2, which never returns. It may have been updated before its data left.

use skep_base::hex;

use super::data::{NAMES, restored_with};
use super::*;

const TARGET: u128 = 3;

/// The target of a move, with its published copy and the ID of the one that it has only staged.
fn target(name: &str, published: Option<u64>, staged: Option<u64>) -> ReturningNode {
    let copies = published.map(|id| copy(name, id, 0));
    let (binds, volumes) = copies.into_iter().partition(|copy| copy.name.is_bind());
    let moved_copies = staged.map(|id| (name.into(), id)).into_iter().collect();
    ReturningNode {
        id: NodeId::new(TARGET),
        address: "10.1.0.3:2377".to_owned(),
        description: NodeDescription { binds, volumes: Some(volumes), ..<_>::default() },
        state: Some(LocalState { moved_copies, ..LocalState::default() }),
        fence: Fence::default(),
    }
}

/// Restores a backup whose definition of `web` has a lower version than the restore's index.
fn restored_before_move(name: &str) -> Store {
    let mut store = restored_with(name);
    let service = Service { spec_version: 2, ..Service::clone(store.service(WEB).unwrap()) };
    apply(&mut store, vec![Object::Service(Box::new(service))], NOW);
    store
}

/// Restores a backup in which the target already had the copy with this ID.
fn restored_with_known_copy(name: &str, known: Option<u64>) -> Store {
    let mut store = restored_before_move(name);
    let node = Node { description: target(name, known, None).description, ..fixture::node(TARGET) };
    apply(&mut store, vec![Object::Node(Box::new(node))], NOW);
    store
}

fn hold_after_merge(mut store: Store, node: &ReturningNode) -> Option<Hold> {
    let objects = merge(&store, node, u64::MAX, FEATURE_LEVEL, NOW);
    apply(&mut store, objects, NOW);
    hold(&store)
}

#[test]
fn a_copy_that_the_backup_does_not_know_holds_its_service() {
    for name in NAMES {
        for known in [None, Some(5)] {
            let store = restored_with_known_copy(name, known);
            let hold = hold_after_merge(store, &target(name, Some(8), None));
            assert_eq!(hold, Some(Hold::TaskEnded), "{name}, known copy {known:?}");
        }
    }
}

#[test]
fn a_copy_that_a_late_request_may_publish_holds_its_service() {
    for name in NAMES {
        let hold = hold_after_merge(restored_before_move(name), &target(name, None, Some(8)));
        assert_eq!(hold, Some(Hold::TaskEnded), "{name}");
    }
}

#[test]
fn a_known_copy_and_one_of_other_data_hold_no_service() {
    for name in NAMES {
        let store = restored_with_known_copy(name, Some(8));
        assert_eq!(hold_after_merge(store, &target(name, Some(8), Some(8))), None, "{name}");
        let other = target("other", Some(8), Some(8));
        assert_eq!(hold_after_merge(restored_before_move(name), &other), None, "{name}");
    }
}

#[test]
fn a_takeover_by_a_target_that_joined_after_the_backup_holds_the_service() {
    for name in NAMES {
        let mut store = restored_before_move(name);
        let cluster = Cluster { feature_level: FEATURE_LEVEL, ..fixture::cluster(5) };
        apply(&mut store, vec![Object::Cluster(Box::new(cluster))], NOW);
        let survivor = ReturningNode { id: NodeId::new(4), ..target(name, Some(8), None) };
        takeover::restore_on(&mut store, &survivor, NOW).unwrap();
        assert_eq!(hold(&store), Some(Hold::TaskEnded), "{name}");
    }
}

#[test]
fn moved_copies_have_golden_bytes_and_are_left_out_below_level_13() {
    let state = target("db", None, Some(300)).state.unwrap();
    assert_eq!(state.encode(12), LocalState::default().encode(12));
    let bytes = state.encode(13).unwrap();
    let text = hex::encode(&bytes);
    expect_test::expect_file!["../../../../tests/data/wire/local-state-level-13.hex"]
        .assert_eq(&format!("{text}\n"));
    assert_eq!(LocalState::decode(&bytes), Ok(state));
}
