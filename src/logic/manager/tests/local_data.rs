//! Tests of claims on a manager with three workers, pi1 to pi3: copies and their identity, bind
//! sources, groups, and the volumes that images declare.

use skep_base::encoding::FEATURE_LEVEL;
use skep_base::id::NodeId;
use skep_model::data_name::DataName;
use skep_model::deployment::DataPlan;
use skep_model::label;
use skep_model::node::{Availability, NodeSpec, NodeState};
use skep_model::service::sharing::Share;
use skep_model::service::{Mode, Mount, MountKind, Propagation, RestartCondition, ServiceSpec};
use skep_model::task::{TaskState, TaskStatus};
use skep_model::volume::{ClaimCommand, NodeVolume};
use skep_model::volume_copy::{ClaimedCopy, Stamp};
use skep_model::volume_move::{MoveCommand, Phase};

use super::volume_moves::Swarm;
use crate::command::Command;
use crate::fixture;
use crate::manager::io::Input;
use crate::worker_protocol::Report;

pub(super) fn copy(name: &str, id: u64, generation: u64) -> NodeVolume {
    let stamp = Stamp { id, generation };
    NodeVolume { name: name.into(), local: true, stamp, image_path: String::new(), inode: 0 }
}

impl Swarm {
    /// The service `db` runs on pi1 with copy 11 of the volume `data`, which has generation 1.
    pub(super) fn with_identified_database() -> Self {
        let mut swarm = Self::new(&[]);
        swarm.describe(1, vec![copy("data", 11, 0)], &[]);
        swarm.create("db", &["data"], |it| it.task.restart.condition = RestartCondition::None);
        swarm.describe(1, vec![copy("data", 11, 1)], &[]);
        swarm
    }

    /// The same with the volume `wal`, copy 12, and the claimed bind source `/srv`.
    pub(super) fn with_database_group() -> Self {
        let mut swarm = Self::new(&[]);
        swarm.describe(1, vec![copy("data", 11, 0), copy("wal", 12, 0)], &[]);
        swarm.create("db", &["data", "wal"], |it| with_bind(it, "/srv"));
        swarm.describe(1, vec![copy("data", 11, 1), copy("wal", 12, 1)], &[]);
        swarm
    }

    pub(super) fn choose(&mut self, name: &str, node: u128) -> Result<(), String> {
        let (name, node) = (DataName::new(name), NodeId::new(node));
        self.execute(Command::ClaimData(ClaimCommand::Choose { name, node }))
    }

    pub(super) fn claim_bind(
        &mut self,
        path: &str,
        service: &str,
        node: u128,
    ) -> Result<(), String> {
        let (path, service, node) =
            (DataName::new(path), service.to_owned(), Some(NodeId::new(node)));
        self.execute(Command::ClaimData(ClaimCommand::Bind { path, service, node }))
    }

    fn release(&mut self, name: &str) -> Result<(), String> {
        self.execute(Command::ReleaseVolume(name.into()))
    }

    fn claimed(&self, name: &str, node: u128) -> Option<ClaimedCopy> {
        self.0.manager.store().volume(&name.into()).copies.get(&NodeId::new(node)).copied()
    }

    #[track_caller]
    pub(super) fn assert_waits(&mut self, service: &str, reason: &str) {
        self.run_workers();
        let placement = self.placement(service);
        assert!(placement.contains(reason), "{placement}");
    }

    #[track_caller]
    pub(super) fn assert_runs_on(&mut self, services: &[&str], node: &str) {
        (0..3).for_each(|_| self.run_workers());
        for service in services {
            assert_eq!(self.placement(service), node, "{service}");
        }
    }
}

pub(super) fn with_bind(spec: &mut ServiceSpec, source: &str) {
    let (source, propagation) = (source.to_owned(), Propagation::Rprivate);
    spec.deployment.data.binds = vec![DataName::new(&source)];
    let kind = MountKind::Bind { source, propagation, non_recursive: false };
    spec.task.container.mounts.push(Mount::new("/bind".to_owned(), false, kind));
}

fn with_tmpfs(spec: &mut ServiceSpec) {
    let mut mount = fixture::volume("sock", &[]);
    mount.driver_options =
        ["type", "device"].map(|key| (key.to_owned(), "tmpfs".to_owned())).into();
    spec.task.container.mounts.push(Mount { target: "/sock".to_owned(), ..mount });
}

#[test]
fn a_task_stops_and_waits_while_its_copy_is_missing_or_older() {
    for (found, reason) in [
        (vec![], "volume \"data\" is no longer on pi1"),
        (vec![copy("data", 11, 0)], "'skep volume release --to pi1 data'"),
        (vec![copy("data", 12, 1)], "'skep volume release --to pi1 data'"),
    ] {
        let mut swarm = Swarm::with_identified_database();
        swarm.describe(1, found, &[]);
        swarm.assert_waits("db", reason);
        swarm.describe(1, vec![copy("data", 11, 1)], &[]);
        swarm.assert_runs_on(&["db"], "pi1");
    }
}

#[test]
fn a_removal_an_import_and_a_choice_each_get_a_new_generation() {
    let mut swarm = Swarm::with_identified_database();
    let generation =
        |swarm: &Swarm| swarm.claimed("data", 1).map(|it| (it.stamp.id, it.generation));
    assert_eq!(generation(&swarm), Some((11, 1)));
    swarm.describe(1, vec![], &[11]);
    swarm.assert_runs_on(&["db"], "pi1");
    swarm.describe(1, vec![copy("data", 12, 0)], &[11]);
    assert_eq!(generation(&swarm), Some((12, 2)));
    swarm.describe(1, vec![copy("data", 13, 0)], &[11, 12]);
    assert_eq!(generation(&swarm), Some((13, 3)));

    // The disk goes back to an image from before the import.
    swarm.describe(1, vec![copy("data", 12, 2)], &[11]);
    swarm.assert_waits("db", "may be older");
    swarm.choose("data", 1).unwrap();
    swarm.assert_runs_on(&["db"], "pi1");
    assert_eq!(generation(&swarm), Some((12, 4)));
}

#[test]
fn the_claim_of_a_removed_service_outlasts_a_loss_but_not_a_removal() {
    let mut swarm = Swarm::with_identified_database();
    swarm.remove_service("db");
    swarm.describe(1, vec![], &[]);
    assert_eq!(swarm.claims("data").0, [1]);
    swarm.describe(1, vec![], &[11]);
    assert_eq!(swarm.0.manager.store().volumes().count(), 0);
}

#[test]
fn a_move_leaves_no_data_of_a_removed_service_behind() {
    let mut swarm = Swarm::with_database_group();
    swarm.remove_service("db");
    swarm.choose("/srv", 2).unwrap();
    swarm.describe(1, vec![copy("data", 11, 1)], &[]);
    let refused = swarm.start("data", 2).unwrap_err();
    assert!(refused.contains("volume \"wal\""), "{refused}");
    assert!(refused.contains("is no longer on pi1"), "{refused}");
    // The user removes the volume.
    swarm.describe(1, vec![copy("data", 11, 1)], &[12]);
    swarm.start("data", 2).unwrap();
    assert_eq!(swarm.current().volumes, ["data"]);
}

#[test]
fn a_renamed_service_keeps_waiting_for_the_node_whose_volume_was_removed() {
    let mut swarm = Swarm::with_identified_database();
    let id = swarm.0.task("db.1").service;
    swarm.execute(Command::RemoveService { id }).unwrap();
    swarm.set_availability(1, Availability::Drain);
    swarm.create("data", &["{{.Service.Name}}"], |_| {});
    swarm.describe(1, vec![], &[11]);
    swarm.assert_waits("data", "is on pi1, which is drained");
}

#[test]
fn a_release_ends_a_committed_move_only_if_both_nodes_have_lost_its_copy() {
    let mut swarm = Swarm::with_identified_database();
    swarm.start("data", 2).unwrap();
    swarm.advance_to(Phase::Committed);
    swarm.describe(2, vec![copy("data", 22, 5)], &[]);
    assert!(swarm.choose("data", 2).unwrap_err().contains("--cancel"));
    swarm.describe(
        2,
        vec![copy("data", Stamp::of_move(swarm.current().id, &"data".into()).id, 0)],
        &[],
    );
    swarm.describe(1, vec![], &[]);
    assert!(swarm.choose("data", 2).unwrap_err().contains("--cancel"));
    swarm.describe(2, vec![copy("data", 22, 5)], &[]);
    swarm.choose("data", 2).unwrap();
    assert_ne!(swarm.current().phase, Phase::Committed);
    assert_eq!(swarm.claims("data").0, [2]);
}

#[test]
fn a_release_needs_a_choice_among_several_copies() {
    let mut swarm = Swarm::with_identified_database();
    swarm.describe(2, vec![copy("data", 22, 0)], &[]);
    swarm.describe(3, vec![copy("data", 33, 0)], &[]);
    swarm.assert_runs_on(&["db"], "pi1");
    assert!(swarm.choose("data", 3).unwrap_err().contains("in use by service db on pi1"));
    swarm.describe(1, vec![], &[]);
    swarm.run_workers();
    assert!(swarm.release("data").unwrap_err().contains("has copies on pi2, pi3"));
    assert!(swarm.choose("data", 1).unwrap_err().contains("pi1 has no volume"));
    swarm.choose("data", 3).unwrap();
    swarm.assert_runs_on(&["db"], "pi3");
    assert_eq!(swarm.claimed("data", 3).unwrap().generation, 2);
    swarm.describe(1, vec![copy("data", 11, 1)], &[]);
    swarm.assert_runs_on(&["db"], "pi3");
}

#[test]
fn a_choice_after_a_release_holds_when_the_old_node_returns() {
    let mut swarm = Swarm::with_identified_database();
    swarm.0.update_service("db", |it| it.task.restart.condition = RestartCondition::Any);
    swarm.assert_runs_on(&["db"], "pi1");
    swarm.describe(2, vec![copy("data", 22, 0)], &[]);
    swarm.set_availability(2, Availability::Pause);
    swarm.set_state(1, NodeState::Down);
    swarm.release("data").unwrap();
    swarm.choose("data", 2).unwrap();
    swarm.set_state(1, NodeState::Ready);
    swarm.set_availability(2, Availability::Active);
    swarm.assert_runs_on(&["db"], "pi2");
}

#[test]
fn a_copy_with_a_generation_that_the_store_never_issued_stops_the_task() {
    let mut swarm = Swarm::with_identified_database();
    swarm.describe(2, vec![copy("data", 22, 2)], &[]);
    swarm.assert_waits("db", "pi2 has a copy that may be newer");
    swarm.choose("data", 1).unwrap();
    swarm.assert_runs_on(&["db"], "pi1");
    assert_eq!(swarm.claimed("data", 1).unwrap().generation, 3);
}

#[test]
fn a_move_requires_the_copy_that_it_has_made() {
    let mut swarm = Swarm::with_identified_database();
    swarm.start("data", 2).unwrap();
    swarm.advance_to(Phase::Published);
    let id = Stamp::of_move(swarm.current().id, &"data".into()).id;
    assert_eq!(swarm.claimed("data", 2).map(|it| (it.stamp.id, it.generation)), Some((id, 2)));
    swarm.describe(2, vec![copy("data", id, 2)], &[]);
    swarm.advance_to(Phase::Completed);
    swarm.assert_runs_on(&["db"], "pi2");
    swarm.describe(2, vec![copy("data", 22, 0)], &[]);
    swarm.assert_waits("db", "may be older");
}

#[test]
fn a_bind_source_is_claimed_like_a_volume() {
    let mut swarm = Swarm::new(&[]);
    assert!(swarm.claim_bind("/srv/app/", "app", 3).unwrap_err().contains("trailing slash"));
    swarm.claim_bind("/srv/app", "app", 3).unwrap();
    assert_eq!(swarm.claimed("/srv/app", 3), None, "the node may create the path");
    swarm.create("app", &["data"], |it| with_bind(it, "/srv/app"));
    swarm.create("reader", &[], |it| with_bind(it, "/srv/app/media"));
    swarm.assert_runs_on(&["app", "reader"], "pi3");
    assert_eq!(swarm.claimed("/srv/app", 3), Some(ClaimedCopy::default()));
    swarm.describe(3, vec![copy("data", 33, 0)], &[]);

    swarm.set_state(3, NodeState::Down);
    swarm.assert_waits("reader", "bind source \"/srv/app/media\" is on pi3, which is down");
}

#[test]
fn a_service_that_an_older_deploy_has_pinned_names_its_node() {
    let mut swarm = Swarm::new(&[]);
    let node = NodeId::new(2).to_string();
    swarm.create("app", &[], |it| {
        it.task.placement.constraints.push(format!("node.id=={node}"));
        it.deployment.pinned_node = Some(node.parse().unwrap());
    });
    swarm.set_state(2, NodeState::Down);
    swarm.assert_waits("app", "the service's files are on pi2, which is down");
}

#[test]
fn a_group_is_placed_before_its_last_member_exists_and_moves_as_one() {
    let mut swarm = Swarm::new(&[]);
    let plan = DataPlan {
        group: vec!["aa".into(), "bb".into()],
        constraints: vec!["node.hostname!=pi1".to_owned(), "node.hostname!=pi2".to_owned()],
        ..DataPlan::default()
    };
    for (service, volumes) in [("a", &["aa"][..]), ("b", &["bb"]), ("backup", &["aa", "bb"])] {
        swarm.create(service, volumes, |it| it.deployment.data = plan.clone());
    }
    swarm.assert_runs_on(&["a", "b", "backup"], "pi3");
    swarm.describe(3, vec![copy("aa", 1, 0), copy("bb", 2, 0)], &[]);
    swarm.start("aa", 1).unwrap();
    swarm.advance_to(Phase::Published);
    swarm.assert_runs_on(&["a", "b", "backup"], "pi1");
}

#[test]
fn services_that_share_a_tmpfs_stay_together() {
    let mut swarm = Swarm::new(&[]);
    for service in ["php", "web"] {
        swarm.create(service, &[], with_tmpfs);
    }
    swarm.assert_runs_on(&["php", "web"], "pi1");
    swarm.set_availability(1, Availability::Drain);
    swarm.assert_runs_on(&["php", "web"], "pi2");

    swarm.create("db", &["data"], with_tmpfs);
    swarm.describe(2, vec![copy("data", 22, 0)], &[]);
    swarm.start("data", 3).unwrap();
    swarm.advance_to(Phase::Published);
    swarm.assert_runs_on(&["db", "php", "web"], "pi3");
}

fn in_stack(spec: &mut ServiceSpec) {
    label::STACK.set(&mut spec.labels, "s");
}

#[test]
fn a_move_takes_the_volumes_of_services_that_share_only_a_tmpfs() {
    let mut swarm = Swarm::new(&[]);
    swarm.create("db", &["data"], with_tmpfs);
    swarm.create("cache", &["keys"], with_tmpfs);
    swarm.create("s_web", &[], |it| {
        with_tmpfs(it);
        in_stack(it);
    });
    let image = NodeVolume { image_path: "/www".to_owned(), ..copy("s_web_www_1", 3, 0) };
    swarm.describe(1, vec![copy("data", 1, 0), copy("keys", 2, 0), image], &[]);
    swarm.assert_runs_on(&["db", "cache", "s_web"], "pi1");
    swarm.start("data", 3).unwrap();
    assert_eq!(swarm.current().volumes.len(), 3);
    swarm.advance_to(Phase::Published);
    swarm.assert_runs_on(&["db", "cache", "s_web"], "pi3");
}

#[test]
fn a_move_finds_the_service_of_an_image_volume_before_its_task_has_started() {
    let mut swarm = Swarm::new(&[]);
    let mut spec = fixture::spec("s_db", "image", 1);
    spec.task.container.mounts.push(fixture::volume("logs", &[]));
    in_stack(&mut spec);
    swarm.execute(Command::CreateService { spec: Box::new(spec.validate().unwrap()) }).unwrap();
    swarm.0.advance(30);
    let image = NodeVolume { image_path: "/www".to_owned(), ..copy("s_db_www_1", 2, 0) };
    swarm.describe(1, vec![copy("logs", 1, 0), image], &[]);
    assert_eq!(swarm.0.task("s_db.1").status.state, TaskState::Assigned);
    swarm.start("s_db_www_1", 3).unwrap();
    assert_eq!(swarm.current().volumes, ["s_db_www_1", "logs"]);
    swarm.advance_to(Phase::Published);
    swarm.assert_runs_on(&["s_db"], "pi3");
}

#[test]
fn the_first_task_goes_to_an_imported_image_volume() {
    let mut swarm = Swarm::new(&[]);
    swarm.describe(2, vec![copy("s_db_x_data_1", 21, 0), copy("s_db_data_2", 22, 0)], &[]);
    swarm.describe(3, vec![copy("s_db_data_1", 33, 0)], &[]);
    swarm.set_state(3, NodeState::Down);
    swarm.create("s_db", &[], in_stack);
    swarm.assert_waits("s_db", "volume \"s_db_data_1\" is on pi3, which is down");
    swarm.set_state(3, NodeState::Ready);
    swarm.assert_runs_on(&["s_db"], "pi3");
}

#[test]
fn a_new_volume_outranks_a_removed_one_of_the_same_name() {
    let mut swarm = Swarm::with_identified_database();
    swarm.describe(1, vec![copy("data", 12, 0)], &[11]);
    let id = swarm.0.task("db.1").service;
    swarm.execute(Command::RemoveService { id }).unwrap();
    swarm.run_workers();
    swarm.describe(1, vec![], &[11, 12]);
    swarm.describe(1, vec![copy("data", 13, 0)], &[11, 12]);
    swarm.create("db", &["data"], |_| {});
    swarm.assert_runs_on(&["db"], "pi1");

    // The disk goes back to an image from before the removal.
    swarm.describe(1, vec![copy("data", 12, 2)], &[11]);
    swarm.assert_waits("db", "may be older");
}

#[test]
fn a_reported_image_volume_pins_a_single_replica_of_a_stack() {
    let mut swarm = Swarm::new(&[]);
    swarm.create("s_db", &[], in_stack);
    let first = swarm.0.task("s_db.1");
    assert!(first.keeps_image_volumes);
    let volume = NodeVolume { image_path: "/var/db".to_owned(), ..copy("s_db_var-db_1", 11, 0) };
    swarm.describe(1, vec![volume], &[]);
    swarm.0.update_service("s_db", |it| it.task.placement.max_replicas = 5);
    swarm.assert_runs_on(&["s_db"], "pi1");
    assert_eq!(swarm.0.task("s_db.1").id, first.id, "the added mount does not outdate the task");

    swarm.execute(Command::RemoveService { id: first.service }).unwrap();
    swarm.run_workers();
    swarm.describe(1, vec![], &[]);
    swarm.create("s_db", &[], in_stack);
    swarm.assert_waits("s_db", "volume \"s_db_var-db_1\" is no longer on pi1");

    swarm.create("s_web", &[], |it| {
        in_stack(it);
        it.mode = Mode::Replicated { replicas: 2 };
    });
    swarm.create("plain", &[], |_| {});
    assert!(["s_web.1", "plain.1"].iter().all(|it| !swarm.0.task(it).keeps_image_volumes));
}

#[test]
fn the_replica_that_remains_of_several_keeps_its_image_volumes() {
    let mut swarm = Swarm::new(&[]);
    let scale = |swarm: &mut Swarm, replicas| {
        swarm.0.update_service("s_db", |it| it.mode = Mode::Replicated { replicas });
        swarm.run_workers();
    };
    swarm.create("s_db", &[], |it| {
        in_stack(it);
        it.mode = Mode::Replicated { replicas: 4 };
    });
    let first = swarm.0.task("s_db.1").id;
    scale(&mut swarm, 1);
    let remaining = swarm.0.task("s_db.1");
    assert!(remaining.id == first && remaining.is_active() && remaining.keeps_image_volumes);
}

#[test]
fn a_single_replica_returns_to_the_slot_of_its_image_volume() {
    let mut swarm = Swarm::new(&[]);
    let scale = |swarm: &mut Swarm, replicas| {
        swarm.0.update_service("s_db", |it| it.mode = Mode::Replicated { replicas });
        swarm.run_workers();
    };
    swarm.create("s_db", &[], |it| {
        in_stack(it);
        it.mode = Mode::Replicated { replicas: 2 };
        it.task.placement.constraints = vec!["node.hostname==pi2".into()];
    });
    let (failed, node) = (swarm.0.task("s_db.1").id, NodeId::new(2));
    swarm.report(node, failed, TaskState::Failed, vec![failed]);
    scale(&mut swarm, 1);
    let volume = NodeVolume { image_path: "/var/db".to_owned(), ..copy("s_db_var-db_2", 11, 0) };
    swarm.describe(2, vec![volume], &[]);
    scale(&mut swarm, 0);
    scale(&mut swarm, 1);
    let task = swarm.0.task("s_db.2");
    assert!(task.is_active() && task.spec.container.mounts[0].target == "/var/db");
}

#[test]
fn a_move_takes_the_volumes_in_the_group_label() {
    let mut swarm = Swarm::new(&["aa", "bb"]);
    swarm.create("a", &["aa"], |it| it.deployment.data.group = vec!["aa".into(), "bb".into()]);
    swarm.start("aa", 2).unwrap();
    assert_eq!(swarm.current().volumes, ["aa", "bb"]);
}

#[test]
fn a_committed_move_keeps_the_record_of_the_source_copy() {
    let mut swarm = Swarm::with_identified_database();
    swarm.start("data", 2).unwrap();
    swarm.advance_to(Phase::Committed);
    swarm.describe(3, vec![copy("other", 33, 0)], &[]);
    assert_eq!(swarm.claimed("data", 1).map(|it| it.stamp.id), Some(11));
}

#[test]
fn a_move_that_is_aborted_around_its_switch_raises_the_source_copy() {
    for (phase, generation) in [(Phase::Copying, 1), (Phase::Stopping, 2), (Phase::Committed, 2)] {
        let mut swarm = Swarm::with_identified_database();
        swarm.start("data", 2).unwrap();
        swarm.advance_to(phase);
        swarm.execute(Command::MoveVolume(MoveCommand::Cancel { id: swarm.current().id })).unwrap();
        assert_eq!(swarm.claimed("data", 1).unwrap().generation, generation, "{phase:?}");
    }
}

#[test]
fn an_image_volume_makes_an_update_stop_first() {
    use skep_model::service::{UpdateConfig, UpdateOrder};
    use skep_model::task::TaskState;
    let mut swarm = Swarm::new(&[]);
    swarm.create("s_db", &[], in_stack);
    let volume = NodeVolume { image_path: "/data".to_owned(), ..copy("s_db_data_1", 11, 0) };
    swarm.describe(1, vec![volume], &[]);
    swarm.0.update_service("s_db", |it| {
        it.update = Some(UpdateConfig { order: UpdateOrder::StartFirst, ..<_>::default() });
        it.task.container.env.push("V=2".to_owned());
    });
    let tasks = swarm.0.tasks("s_db");
    assert_eq!(tasks.iter().filter(|it| it.desired == TaskState::Running).count(), 1);
}

#[test]
fn a_volume_is_not_an_import_once_the_service_has_started() {
    let mut swarm = Swarm::new(&[]);
    swarm.create("s_db", &[], in_stack);
    swarm.describe(3, vec![copy("s_db_data_1", 33, 0)], &[]);
    swarm.set_availability(1, Availability::Drain);
    swarm.assert_runs_on(&["s_db"], "pi2");
}

#[test]
fn a_volume_that_another_service_mounts_is_not_an_import() {
    let mut swarm = Swarm::new(&[]);
    swarm.describe(3, vec![copy("s_db_data_1", 33, 0)], &[]);
    swarm.create("other", &["s_db_data_1"], |it| it.mode = Mode::Replicated { replicas: 0 });
    swarm.create("s_db", &[], in_stack);
    swarm.assert_runs_on(&["s_db"], "pi1");
}

#[test]
fn a_new_task_mounts_a_reported_image_volume_without_a_claim() {
    let mut swarm = Swarm::new(&[]);
    let volume = NodeVolume { image_path: "/data".to_owned(), ..copy("s_db_data_1", 33, 0) };
    swarm.describe(3, vec![volume], &[]);
    swarm.set_state(3, NodeState::Down);
    swarm.create("s_db", &[], in_stack);
    assert_eq!(swarm.0.task("s_db.1").spec.container.mounts.len(), 1);
}

#[test]
fn a_tmpfs_task_keeps_running_if_the_node_of_its_group_is_paused() {
    let mut swarm = Swarm::new(&[]);
    swarm.create("web", &[], with_tmpfs);
    swarm.describe(3, vec![copy("data", 33, 0)], &[]);
    swarm.set_availability(3, Availability::Pause);
    swarm.create("db", &["data"], with_tmpfs);
    swarm.0.update_service("web", in_stack);
    swarm.assert_runs_on(&["web"], "pi1");
}

#[test]
fn a_task_follows_its_group_when_that_node_accepts_tasks_again() {
    let mut swarm = Swarm::new(&[]);
    swarm.describe(3, vec![copy("data", 33, 0)], &[]);
    swarm.create("db", &["data"], with_tmpfs);
    let update_pi3 = |swarm: &mut Swarm, spec| {
        let node = swarm.0.manager.store().node(NodeId::new(3)).unwrap();
        swarm
            .execute(Command::UpdateNode { id: node.id, version: node.meta.version, spec })
            .unwrap();
    };
    let labels = [("web".to_owned(), "no".to_owned())].into();
    update_pi3(&mut swarm, NodeSpec { labels, ..<_>::default() });
    swarm.create("web", &[], |it| {
        with_tmpfs(it);
        it.task.placement.constraints = vec!["node.labels.web!=no".to_owned()];
    });
    update_pi3(&mut swarm, NodeSpec { availability: Availability::Pause, ..<_>::default() });
    swarm.assert_runs_on(&["web"], "pi1");
    swarm.set_availability(3, Availability::Active);
    let mut on_pi1 = swarm.0.tasks("web").into_iter().filter(|it| it.node == Some(NodeId::new(1)));
    assert!(on_pi1.all(|it| !it.is_active()), "the task stops before any worker reports");
    swarm.assert_runs_on(&["web", "db"], "pi3");
}

#[test]
fn the_first_task_goes_to_the_newest_unclaimed_copy() {
    let mut swarm = Swarm::new(&[]);
    swarm.describe(1, vec![copy("data", 11, 1)], &[]);
    swarm.describe(3, vec![copy("data", 33, 2)], &[]);
    swarm.create("db", &["data"], |_| {});
    swarm.assert_runs_on(&["db"], "pi3");
}

#[test]
fn a_task_that_exits_before_its_first_report_has_used_its_bind_source() {
    let mut swarm = Swarm::new(&[]);
    swarm.claim_bind("/srv/out", "job", 3).unwrap();
    let mut spec = fixture::spec("job", "image", 1);
    spec.mode = Mode::ReplicatedJob { max_concurrent: 1, total: 1 };
    spec.task.restart.condition = RestartCondition::None;
    with_bind(&mut spec, "/srv/out");
    swarm.execute(Command::CreateService { spec: Box::new(spec.validate().unwrap()) }).unwrap();
    let task = swarm.0.tasks("job").remove(0);
    let status = TaskStatus { state: TaskState::Complete, exit_code: Some(0), ..task.status };
    let report = Report { statuses: vec![(task.id, status)], ..Report::default() };
    swarm.0.step(Input::Report { node: NodeId::new(3), report });
    swarm.0.advance(1);
    assert_eq!(swarm.claimed("/srv/out", 3), Some(ClaimedCopy::default()));

    swarm.release("/srv/out").unwrap();
    swarm.claim_bind("/srv/out", "job", 3).unwrap();
    swarm.0.update_service("job", |it| it.task.force_update += 1);
    assert_eq!(swarm.claimed("/srv/out", 3), None, "the run was before the release");
}

#[test]
fn no_constraint_takes_an_owner_away_from_the_data_of_its_member() {
    let mut swarm = Swarm::at_level(FEATURE_LEVEL, &[]);
    swarm.describe(2, vec![copy("data", 22, 0)], &[]);
    for (name, volumes, mode) in [("app", &["data"][..], "service:vpn"), ("vpn", &[], "shareable")]
    {
        swarm.create(name, volumes, |it| {
            it.task.container.options.sharing.network = Share::parse(mode).unwrap();
        });
    }
    swarm.assert_runs_on(&["vpn", "app"], "pi2");
    let constraint = format!("node.id=={}", NodeId::new(3));
    swarm.0.update_service("vpn", |it| it.task.placement.constraints = vec![constraint.clone()]);
    swarm.assert_waits("vpn", "\"data\" is on pi2, which does not satisfy the constraints");
    swarm.0.update_service("vpn", |it| it.task.placement.constraints.clear());
    swarm.assert_runs_on(&["vpn", "app"], "pi2");
}

#[test]
fn a_drain_keeps_a_compose_group_until_the_successor_of_its_owner_is_prepared() {
    for has_data in [false, true] {
        let mut swarm = Swarm::at_level(FEATURE_LEVEL, &[]);
        swarm.describe(1, vec![copy("data", 11, 0)], &[]);
        [2, 3].into_iter().for_each(|node| swarm.set_availability(node, Availability::Pause));
        for (name, mode) in [("vpn", "shareable"), ("app", "service:vpn")] {
            swarm.create(name, if has_data && name == "app" { &["data"] } else { &[] }, |it| {
                skep_model::fixture::mark_compose(&mut it.task.container, name, name, false);
                it.task.container.options.sharing.network = Share::parse(mode).unwrap();
            });
        }
        swarm.assert_runs_on(&["vpn", "app"], "pi1");
        swarm.set_availability(2, Availability::Active);
        swarm.set_availability(1, Availability::Drain);
        swarm.0.advance(60);
        let runs = |swarm: &Swarm| {
            ["vpn", "app"].map(|name| {
                swarm
                    .0
                    .tasks(name)
                    .iter()
                    .any(|it| it.is_active() && it.node == Some(NodeId::new(1)))
            })
        };
        if has_data {
            (0..2).for_each(|_| swarm.run_workers());
            assert_eq!(runs(&swarm), [false; 2], "the group waits for its data");
        } else {
            assert_eq!(runs(&swarm), [true; 2], "{}", swarm.0.text);
            swarm.run_workers();
            swarm.assert_runs_on(&["vpn", "app"], "pi2");
        }
    }
}

#[test]
fn a_drain_keeps_compose_services_that_share_a_tmpfs_until_their_successors_are_prepared() {
    let mut swarm = Swarm::at_level(FEATURE_LEVEL, &[]);
    [2, 3].into_iter().for_each(|node| swarm.set_availability(node, Availability::Pause));
    for name in ["a", "b"] {
        swarm.create(name, &[], |it| {
            skep_model::fixture::mark_compose(&mut it.task.container, name, name, false);
            with_tmpfs(it);
        });
    }
    swarm.assert_runs_on(&["a", "b"], "pi1");
    [2, 3].into_iter().for_each(|node| swarm.set_availability(node, Availability::Active));
    swarm.set_availability(1, Availability::Drain);
    swarm.0.advance(60);
    let node_of = |swarm: &Swarm, name| {
        let tasks = swarm.0.tasks(name);
        let mut running = tasks.iter().filter(|it| it.status.state == TaskState::Running);
        running.find(|it| it.is_active()).and_then(|it| it.node)
    };
    assert_eq!(["a", "b"].map(|it| node_of(&swarm, it)), [Some(NodeId::new(1)); 2]);
    (0..4).for_each(|_| swarm.run_workers());
    let [a, b] = ["a", "b"].map(|it| node_of(&swarm, it));
    assert!(a == b && a.is_some_and(|it| it != NodeId::new(1)), "{}", swarm.0.text);
}
