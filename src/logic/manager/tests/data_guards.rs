//! Tests of the leases of writers to shared storage, and of replicas that share a volume name.

use skep_base::id::NodeId;
use skep_model::label;
use skep_model::node::NodeState;
use skep_model::service::{DataGuards, Mode, Mount, MountKind, ServiceSpec};
use skep_model::task::Task;
use skep_model::volume_options::from_text;

use super::local_data::copy;
use super::volume_moves::Swarm;
use crate::command::Command;
use crate::data::{Catalog, shared_storage};
use crate::fixture;

const ALL: DataGuards = DataGuards { stays_with_volumes: true, fences_shared_storage: true };

fn with_nfs(spec: &mut ServiceSpec) {
    let driver_options = from_text("type=nfs device=:/export o=addr=nas");
    let mount = Mount { target: "/nas".to_owned(), driver_options, ..fixture::volume("nas", &[]) };
    spec.task.container.mounts.push(mount);
    spec.data_guards = ALL;
}

fn make_shareable(spec: &mut ServiceSpec) {
    if let MountKind::Volume { labels, .. } = &mut spec.task.container.mounts[0].kind {
        label::SHAREABLE.set(labels, true);
    }
}

impl Swarm {
    fn scale_to(&mut self, name: &str, replicas: u64) {
        let id = self.0.tasks(name)[0].service;
        let service = self.0.manager.store().service(id).unwrap();
        let spec = ServiceSpec { mode: Mode::Replicated { replicas }, ..service.spec.clone() };
        let (version, spec) = (service.meta.version, Some(Box::new(spec.validate().unwrap())));
        self.execute(Command::UpdateService { id, version, spec }).unwrap();
        (0..3).for_each(|_| self.run_workers());
    }
}

#[test]
fn only_a_single_writer_that_another_node_could_replace_gets_a_lease() {
    type Change = fn(&mut ServiceSpec);
    let cases: [(&str, Change, bool); 7] = [
        ("a single writer", |_| {}, true),
        ("an older service", |it| it.data_guards = DataGuards::default(), false),
        ("a reader", |it| it.task.container.mounts[0].read_only = true, false),
        ("a shareable volume", make_shareable, false),
        ("several replicas", |it| it.mode = Mode::Replicated { replicas: 2 }, false),
        ("one node", |it| it.task.placement.constraints = vec!["node.hostname==pi1".into()], false),
        ("local data", |it| it.task.container.mounts.push(fixture::volume("data", &[])), false),
    ];
    for (case, change, has_lease) in cases {
        let mut swarm = Swarm::at_level(DataGuards::LEVEL, &[]);
        swarm.create("db", &[], |spec| {
            with_nfs(spec);
            change(spec);
        });
        assert_eq!(swarm.0.task("db.1").lease().is_some(), has_lease, "{case}");
    }
}

#[test]
fn a_writer_on_the_only_manager_gets_no_lease() {
    let mut swarm = Swarm::at_level(DataGuards::LEVEL, &[]);
    swarm.create("db", &[], with_nfs);
    let (worker, manager) = (NodeId::new(1), NodeId::new(7));
    let has_lease = [worker, manager].map(|node| {
        let task = Task { node: Some(node), ..swarm.0.task("db.1") };
        let catalog = Catalog::new(swarm.0.manager.store(), None);
        let spec = &catalog.service("db").unwrap().spec;
        shared_storage::required_lease(&catalog, spec, &task).is_some()
    });
    assert_eq!(has_lease, [true, false]);
}

#[test]
fn a_scale_up_does_not_replace_a_writer_with_a_lease() {
    let mut swarm = Swarm::at_level(DataGuards::LEVEL, &[]);
    swarm.create("db", &[], with_nfs);
    let first = swarm.0.task("db.1").id;
    swarm.scale_to("db", 2);
    assert_eq!(swarm.0.task("db.1").id, first);
    assert_eq!(swarm.0.task("db.2").lease(), None);
}

#[test]
fn further_replicas_stay_with_the_volume_of_the_first() {
    let mut swarm = Swarm::at_level(DataGuards::LEVEL, &[]);
    swarm.describe(1, vec![copy("data", 11, 0)], &[]);
    swarm.create("db", &["data"], |spec| spec.data_guards = ALL);
    swarm.scale_to("db", 2);
    assert_eq!(swarm.0.task("db.2").node, Some(NodeId::new(1)));
    swarm.set_state(1, NodeState::Down);
    let replacement = swarm.0.task("db.2");
    assert_eq!(replacement.node, None);
    assert!(
        replacement.status.err.to_string().contains("skep volume create data"),
        "{replacement:?}"
    );
}
