//! Tests of a sole manager that starts from an older copy of its log.

use skep_base::encoding::FEATURE_LEVEL;
use skep_base::encoding::wire::HardState;
use skep_base::id::NodeId;
use skep_model::cluster::Fence;
use skep_model::node::NodeState;
use skep_model::volume_copy::Stamp;
use skep_model::volume_move::Phase;
use skep_raft::io::Entry;

use super::local_data::copy;
use super::volume_moves::Swarm;
use super::{Harness, manager_at_level};
use crate::command::Command;
use crate::manager::io::Input;
use crate::restore::{LocalState, ReturningNode};

impl Harness {
    fn image(&self) -> (Vec<Entry>, HardState) {
        (self.log.clone(), self.hard_state)
    }

    fn boot(&mut self, (log, hard_state): (Vec<Entry>, HardState)) {
        self.manager =
            manager_at_level(self.manager.config.feature_level, &log, hard_state, self.wall());
        (self.log, self.hard_state) = (log, hard_state);
        self.step(Input::Tick);
    }

    /// What a worker has at this moment.
    fn snapshot_of(&self, id: u128) -> ReturningNode {
        let (store, id) = (self.manager.store(), NodeId::new(id));
        let tasks = store.tasks_of_node(id).map(|it| it.as_ref().clone()).collect();
        ReturningNode {
            id,
            address: "10.0.0.2:2377".to_owned(),
            description: store.node(id).unwrap().description.clone(),
            state: Some(LocalState { tasks, ..LocalState::default() }),
            fence: self.fences[&id],
        }
    }

    fn hold(&self) -> Option<String> {
        let service = self.manager.store().services().next().unwrap();
        service.hold().map(|it| it.to_string())
    }
}

/// The worker asks for a session, as often as the dispatcher would let it.
fn reconnect(swarm: &mut Swarm, node: &ReturningNode) -> Fence {
    if swarm.0.manager.needs_merge(node.id, node.fence) {
        swarm.0.step(Input::NodeReturned(Box::new(node.clone())));
    }
    assert!(!swarm.0.manager.needs_merge(node.id, node.fence));
    swarm.describe(node.id.0.0, node.description.volumes.clone().unwrap(), &[]);
    swarm.0.fences[&node.id]
}

#[test]
fn an_ordinary_restart_merges_no_node() {
    let mut swarm = Swarm::with_identified_database();
    let node = swarm.0.snapshot_of(1);
    for _ in 0..3 {
        swarm.0.boot(swarm.0.image());
        swarm.set_state(1, NodeState::Down);
        assert!(!swarm.0.manager.needs_merge(node.id, node.fence));
    }
    assert!(reconnect(&mut swarm, &node) > node.fence);
    let node = swarm.0.snapshot_of(1);
    swarm.0.boot(swarm.0.image());
    assert!(!swarm.0.manager.needs_merge(node.id, node.fence));
}

#[test]
fn an_updated_service_is_held_however_late_its_node_returns() {
    for restarts in [0, 10] {
        let mut swarm = Swarm::with_identified_database();
        let image = swarm.0.image();
        swarm.0.update_service("db", |it| it.task.container.env.push("V=2".to_owned()));
        swarm.assert_runs_on(&["db"], "pi1");
        let (node, newer) = (swarm.0.snapshot_of(1), swarm.0.task("db.1"));
        assert_eq!(newer.spec.container.env, ["V=2"]);

        swarm.0.boot(image);
        for round in 0..restarts {
            swarm.set_state(1, NodeState::Down);
            swarm.0.run(&format!("history {round}"));
            swarm.0.boot(swarm.0.image());
        }
        assert!(restarts == 0 || swarm.0.manager.store().index() > node.fence.index);
        assert!(reconnect(&mut swarm, &node) > node.fence, "the worker accepts the assignments");
        assert!(swarm.0.hold().is_some_and(|it| it.contains("newer")), "{:?}", swarm.0.hold());
        let assigned =
            swarm.0.tasks("db").into_iter().filter(|it| it.is_active() && it.is_assigned());
        assert_eq!(assigned.map(|it| it.id).collect::<Vec<_>>(), [newer.id]);
    }
}

#[test]
fn a_node_that_returns_does_not_bring_back_a_removed_service() {
    let mut swarm = Swarm::with_identified_database();
    swarm.0.manager.config.feature_level = FEATURE_LEVEL;
    swarm.execute(Command::FinalizeUpgrade(FEATURE_LEVEL)).unwrap();
    let image = swarm.0.image();
    swarm.0.update_service("db", |it| it.task.container.env.push("V=2".to_owned()));
    swarm.assert_runs_on(&["db"], "pi1");
    let (node, id) = (swarm.0.snapshot_of(1), swarm.0.task("db.1").service);
    swarm.0.boot(image);
    swarm.execute(Command::RemoveService { id }).unwrap();
    assert!(swarm.0.manager.needs_merge(node.id, node.fence));
    reconnect(&mut swarm, &node);
    let store = swarm.0.manager.store();
    assert_eq!(store.services().count(), 0);
    assert!(store.tasks_of_node(node.id).all(|it| !it.is_active()));
    assert!(store.volume(&"data".into()).is_claimed_on(node.id));
}

#[test]
fn a_service_that_was_started_since_keeps_running_and_a_stop_keeps_its_hold() {
    let mut swarm = Swarm::with_identified_database();
    swarm.0.manager.config.feature_level = FEATURE_LEVEL;
    swarm.execute(Command::FinalizeUpgrade(FEATURE_LEVEL)).unwrap();
    swarm.0.update_service("db", |it| it.stopped = true);
    let image = swarm.0.image();
    swarm.0.update_service("db", |it| it.stopped = false);
    swarm.assert_runs_on(&["db"], "pi1");
    let node = swarm.0.snapshot_of(1);
    swarm.0.boot(image);
    reconnect(&mut swarm, &node);
    assert!(swarm.0.tasks("db").iter().any(|it| it.is_active()));
    swarm.0.update_service("db", |it| it.stopped = true);
    assert!(swarm.0.tasks("db").iter().all(|it| !it.is_active()));
    assert!(swarm.0.hold().is_some());
}

#[test]
fn a_stateless_task_that_has_ended_is_replaced() {
    let mut swarm = Swarm::new(&[]);
    swarm.create("web", &[], |_| {});
    let (image, old) = (swarm.0.image(), swarm.0.task("web.1"));
    swarm.execute(Command::RemoveService { id: old.service }).unwrap();
    swarm.run_workers();
    let node = swarm.0.snapshot_of(1);
    swarm.0.boot(image);
    reconnect(&mut swarm, &node);
    swarm.assert_runs_on(&["web"], "pi1");
    assert_ne!(swarm.0.task("web.1").id, old.id);
}

#[test]
fn a_moved_volume_is_found_and_its_older_copy_stops() {
    let mut swarm = Swarm::with_identified_database();
    let (image, old) = (swarm.0.image(), swarm.0.snapshot_of(1));
    swarm.start("data", 2).unwrap();
    swarm.advance_to(Phase::Published);
    swarm.describe(
        2,
        vec![copy("data", Stamp::of_move(swarm.current().id, &"data".into()).id, 2)],
        &[],
    );
    swarm.assert_runs_on(&["db"], "pi2");
    let new = swarm.0.snapshot_of(2);

    // pi1 is as old as the manager, so nothing shows the move until pi2 returns.
    swarm.0.boot(image);
    reconnect(&mut swarm, &old);
    assert_eq!((swarm.placement("db"), swarm.0.hold()), ("pi1".to_owned(), None));
    reconnect(&mut swarm, &new);
    assert_eq!(
        (swarm.placement("db"), swarm.claims("data")),
        ("pi2".to_owned(), (vec![2], vec![1]))
    );
    assert!(swarm.0.hold().unwrap().contains("an older copy on pi1 was in use too"));
}

#[test]
fn the_task_of_a_held_service_stops_if_its_copy_is_lost() {
    let mut swarm = Swarm::with_identified_database();
    let image = swarm.0.image();
    swarm.0.update_service("db", |it| it.task.container.env.push("V=2".to_owned()));
    swarm.assert_runs_on(&["db"], "pi1");
    let node = swarm.0.snapshot_of(1);
    swarm.0.boot(image);
    reconnect(&mut swarm, &node);
    assert!(swarm.0.hold().is_some());
    swarm.describe(1, vec![], &[]);
    assert_eq!(swarm.placement("db"), "");
}
