//! Tests of the number of managers that a cluster keeps. `swarm_replacement` covers whole replacements.

use skep_base::encoding::FEATURE_LEVEL;
use skep_base::id::NodeId;
use skep_base::time::Span;
use skep_model::cluster::{Cluster, ClusterSpec};
use skep_model::entry::Change;
use skep_model::node::{Node, NodeDescription, NodeSpec, NodeState, Role};
use skep_model::object::Object;
use skep_model::standby::Freshness;

use super::local_data::copy;
use super::volume_moves::Swarm;
use crate::command::Command;
use crate::data::{Catalog, replacement};
use crate::fixture;
use crate::security::admission::{self, Candidate};

impl Swarm {
    fn keep_managers(&mut self, managers: u8) -> Result<(), String> {
        let cluster = self.0.manager.store().cluster().unwrap();
        let spec = Box::new(ClusterSpec { managers, ..cluster.spec() });
        self.execute(Command::UpdateCluster { version: cluster.meta.version, spec })
    }

    fn stored_node(&self, id: u128) -> Node {
        Node::clone(self.0.manager.store().node(NodeId::new(id)).unwrap())
    }

    fn join_as(&mut self, id: u128, role: Role) -> Result<(), String> {
        let (id, address) = (NodeId::new(id), format!("10.0.0.{id}"));
        self.execute(Command::AddNode {
            id,
            description: Box::default(),
            role,
            address,
            manager: None,
        })
    }

    fn write(&mut self, object: Object) {
        let now = self.0.wall();
        assert!(self.0.manager.write_internal(now, vec![Change::Put(object)]));
        self.0.step(crate::manager::io::Input::Tick);
        self.0.advance(1);
    }

    /// Records that pi3 has replaced this node, which is down. pi3 has no vote, so nothing follows.
    fn mark_replaced(&mut self, id: u128) {
        self.set_state(id, NodeState::Down);
        let node = Node { successor: Some(NodeId::new(3)), ..self.stored_node(id) };
        self.write(Object::Node(Box::new(node)));
    }

    fn manager_problems(&self) -> String {
        let problems = Catalog::with_view(&self.0.manager.view(), replacement::problems);
        Vec::from_iter(problems.iter().map(ToString::to_string)).join("\n")
    }
}

#[test]
fn a_new_manager_needs_a_vacancy_or_a_dead_one() {
    let mut swarm = Swarm::at_level(FEATURE_LEVEL, &[]);
    swarm.keep_managers(2).unwrap();
    assert!(swarm.manager_problems().starts_with("the cluster keeps 2 managers, but has 1"));
    swarm.join_as(10, Role::Manager).unwrap();
    assert_eq!(swarm.manager_problems(), "");
    assert!(swarm.join_as(11, Role::Manager).unwrap_err().contains("has the 2 managers"));
    swarm.join_as(20, Role::Worker).unwrap();

    let Node { id, meta, spec, .. } = swarm.stored_node(10);
    let spec = NodeSpec { labels: [("ssd".into(), "yes".into())].into(), ..spec };
    swarm.execute(Command::UpdateNode { id, version: meta.version, spec: spec.clone() }).unwrap();
    swarm.set_state(10, NodeState::Down);
    swarm.0.advance(260);
    assert!(swarm.join_as(11, Role::Manager).unwrap_err().contains("replaces it after 300 s"));
    swarm.0.advance(10);
    let (description, feature_level) = (NodeDescription::default(), FEATURE_LEVEL - 1);
    let (node, role, address) = (NodeId::new(11), Role::Manager, String::new());
    let outdated = Candidate { node, role, address, description, feature_level };
    assert!(admission::admit(&swarm.0.manager, outdated).is_err());
    swarm.join_as(11, Role::Manager).unwrap();
    let (old, new) = (swarm.stored_node(10), swarm.stored_node(11));
    assert_eq!((old.spec.role, old.successor, &new.spec), (Role::Worker, Some(new.id), &spec));
    assert_eq!(old.meta.version, new.meta.version, "one entry has both changes");

    // The successor never starts, and the next machine takes over from both.
    swarm.0.manager.set_replace_after(Span::from_secs(20));
    swarm.set_state(11, NodeState::Down);
    swarm.join_as(12, Role::Manager).unwrap();
    assert_eq!([10, 11].map(|id| swarm.stored_node(id).successor), [Some(NodeId::new(12)); 2]);
}

#[test]
fn a_manager_that_a_takeover_has_left_out_has_the_usual_time_to_return() {
    let mut swarm = Swarm::at_level(FEATURE_LEVEL, &[]);
    swarm.keep_managers(2).unwrap();
    swarm.set_state(1, NodeState::Down);
    let Node { id, meta, spec, .. } = swarm.stored_node(1);
    let spec = NodeSpec { role: Role::Manager, ..spec };
    swarm.execute(Command::UpdateNode { id, version: meta.version, spec }).unwrap();
    assert!(swarm.join_as(10, Role::Manager).unwrap_err().contains("replaces it after 300 s"));
    swarm.0.advance(300);
    swarm.join_as(10, Role::Manager).unwrap();
    assert_eq!(swarm.stored_node(1).successor, Some(NodeId::new(10)));
}

#[test]
fn a_replaced_node_stays_for_data_that_only_it_has() {
    let mut swarm = Swarm::at_level(FEATURE_LEVEL, &[]);
    swarm.describe(1, vec![copy("data", 11, 0), copy("logs", 12, 0)], &[]);
    swarm.describe(2, vec![copy("logs", 22, 0)], &[]);
    swarm.create("db", &["data"], |_| {});
    swarm.add_standby("data", 2, None).unwrap();
    swarm.set_freshness(Freshness::Current);
    swarm.mark_replaced(2);
    let problems = swarm.manager_problems();
    assert!(problems.contains("it has its own copy of volume \"logs\""), "{problems}");

    // A node that returns is no longer replaced.
    swarm.describe(2, vec![copy("data.replaced-20270105-1", 23, 0)], &[22]);
    assert_eq!(swarm.stored_node(2).successor, None);
    swarm.mark_replaced(2);
    let problems = swarm.manager_problems();
    assert!(problems.contains("new standby of volume \"data\" is not current"), "{problems}");
    assert!(problems.contains("'skep node rm "), "{problems}");

    swarm.mark_replaced(1);
    let problems = swarm.manager_problems();
    assert!(problems.contains("run 'skep volume promote data'"), "{problems}");
}

#[test]
fn a_forming_cluster_accepts_nothing_until_its_managers_stay() {
    let mut swarm = Swarm::at_level(FEATURE_LEVEL, &[]);
    let describe_leader = |swarm: &mut Swarm, provisional| {
        let mut node = swarm.stored_node(7);
        (node.description.provisional, node.description.engine_version) = (provisional, "1".into());
        swarm.write(Object::Node(Box::new(node)));
    };
    describe_leader(&mut swarm, Some(1));
    let cluster = Cluster::clone(swarm.0.manager.store().cluster().unwrap());
    swarm.write(Object::Cluster(Box::new(Cluster { managers: 1, is_forming: true, ..cluster })));
    let spec = Box::new(fixture::spec("web", "image", 1).validate().unwrap());
    let create = Command::CreateService { spec };
    assert!(swarm.execute(create.clone()).unwrap_err().contains("still forming"));
    assert!(swarm.keep_managers(0).unwrap_err().contains("still forming"));
    describe_leader(&mut swarm, None);
    swarm.execute(create).unwrap();
}

#[test]
fn a_successor_that_withdraws_restarts_no_database() {
    let mut swarm = Swarm::at_level(FEATURE_LEVEL, &[]);
    swarm.keep_managers(3).unwrap();
    swarm.describe(1, vec![copy("data", 11, 0)], &[]);
    swarm.set_state(3, NodeState::Down);
    for id in [1, 3] {
        let Node { id, meta, spec, .. } = swarm.stored_node(id);
        let spec = NodeSpec { role: Role::Manager, ..spec };
        swarm.execute(Command::UpdateNode { id, version: meta.version, spec }).unwrap();
    }
    swarm.create("db", &["data"], |_| {});
    swarm.add_standby("data", 2, Some(Span::from_secs(120))).unwrap();
    swarm.set_freshness(Freshness::Current);
    swarm.assert_runs_on(&["db"], "pi1");
    let task = swarm.0.task("db.1");
    assert!(task.lease().is_some());
    swarm.0.manager.set_replace_after(Span::ZERO);
    for spare in [10, 11] {
        swarm.join_as(spare, Role::Manager).unwrap();
        for command in admission::withdraw(swarm.0.manager.store(), NodeId::new(spare)) {
            swarm.execute(command).unwrap();
        }
        swarm.assert_runs_on(&["db"], "pi1");
        assert_eq!(swarm.0.task("db.1").id, task.id);
    }
    swarm.describe(3, Vec::new(), &[]);
    assert_eq!(swarm.stored_node(3).spec.role, Role::Manager, "it returns to a vacancy");
}
