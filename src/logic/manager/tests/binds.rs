//! Bind sources have the rules of volumes, and a standby follows what its group mounts.

use skep_base::id::NodeId;
use skep_model::node::NodeState;
use skep_model::service::Mode;
use skep_model::service::{Device, ServiceSpec};
use skep_model::standby::{Freshness, Goal, StandbyCommand};
use skep_model::volume_copy::Stamp;
use skep_model::volume_move::Phase;

use super::local_data::{copy, with_bind};
use super::volume_moves::Swarm;
use crate::command::Command;
use crate::data::Catalog;
use crate::data::standby::plan::Plan;
use crate::restore::takeover::{self, Presence};

impl Swarm {
    /// The service `db` runs on pi1 with the volume `data` and a bind, both of generation 1.
    pub(super) fn with_stamped_bind(path: &str) -> Self {
        let mut swarm = Self::new(&[]);
        swarm.describe(1, vec![copy("data", 11, 0), copy(path, 12, 0)], &[]);
        swarm.create("db", &["data"], |it| with_bind(it, path));
        swarm.describe(1, vec![copy("data", 11, 1), copy(path, 12, 1)], &[]);
        swarm
    }

    pub(super) fn catalog(&self) -> Catalog<'_> {
        Catalog::new(self.0.manager.store(), None)
    }

    /// Whether pi1 is told to set the path aside.
    fn sets_aside(&self, path: &str) -> bool {
        let claims = self.catalog().claims_by_node().remove(&NodeId::new(1)).unwrap_or_default();
        claims.get(path).is_some_and(|it| it.superseded_by.is_some())
    }

    fn change_database(&mut self, change: impl Fn(&mut ServiceSpec)) {
        let service = self.catalog().service("db").unwrap().clone();
        let (id, version, mut spec) = (service.id, service.meta.version, service.spec);
        change(&mut spec);
        let spec = Some(Box::new(spec.validate().unwrap()));
        self.execute(Command::UpdateService { id, version, spec }).unwrap();
        (0..4).for_each(|_| self.run_workers());
    }

    pub(super) fn standby_plan(&self) -> Plan {
        Plan::of(&self.catalog(), &self.standby())
    }
}

#[test]
fn a_moved_directory_is_set_aside_once_the_move_has_ended() {
    for (path, is_data) in [("/srv", true), ("/app.conf", false)] {
        let mut swarm = Swarm::with_stamped_bind(path);
        swarm.start(path, 2).unwrap();
        swarm.advance_to(Phase::Published);
        let moved =
            ["data", path].map(|it| copy(it, Stamp::of_move(swarm.current().id, &it.into()).id, 2));
        swarm.describe(2, moved.into(), &[]);
        assert!(!swarm.sets_aside(path));
        swarm.advance_to(Phase::Completed);
        swarm.assert_runs_on(&["db"], "pi2");
        assert_eq!(swarm.sets_aside(path), is_data, "{path}");
        swarm.describe(1, vec![copy(path, 12, 0)], &[]);
        assert_eq!(swarm.sets_aside(path), is_data, "before its first generation");
    }
}

#[test]
fn an_older_bind_source_waits_for_the_users_choice() {
    let mut swarm = Swarm::with_stamped_bind("/srv");
    swarm.describe(1, vec![copy("data", 11, 1), copy("/srv", 12, 0)], &[]);
    swarm.assert_waits("db", "'skep volume release --to pi1 /srv'");
    swarm.choose("/srv", 1).unwrap();
    swarm.assert_runs_on(&["db"], "pi1");
}

#[test]
fn a_released_cli_cannot_take_the_claim_of_a_lost_node() {
    let mut swarm = Swarm::with_stamped_bind("/srv");
    swarm.remove_service("db");
    swarm.set_state(1, NodeState::Down);
    let refused = swarm.claim_bind("/srv", "db", 2).unwrap_err();
    assert!(refused.contains("'skep volume release --to pi2 /srv'"), "{refused}");
}

#[test]
fn a_standby_follows_the_mounts_and_needs_a_node_that_can_run_them() {
    let mut swarm = Swarm::with_stamped_bind("/srv");
    swarm.add_standby("data", 2, None).unwrap();
    swarm.set_freshness(Freshness::Current);
    assert_eq!(swarm.standby_plan().wanted.data, ["/srv", "data"]);
    let [path_on_host, path_in_container, permissions] =
        ["/dev/stick", "/dev/stick", "rw"].map(String::from);
    let stick = Device { path_on_host, path_in_container, permissions };
    swarm.change_database(|it| {
        it.deployment = Default::default();
        it.task.container.mounts.pop();
        it.task.container.devices.push(stick.clone());
    });
    assert_eq!(swarm.standby_plan().wanted.data, ["data"]);
    for refused in [swarm.begin(Goal::Promotion), swarm.add_standby("data", 3, None)] {
        assert!(refused.unwrap_err().contains("cannot run service db (device not available)"));
    }
    swarm.change_database(|it| it.task.container.mounts.clear());
    assert!(swarm.standby_plan().round_problem.unwrap().cause.contains("protects no service"));
}

#[test]
fn an_excluded_path_is_created_after_a_promotion_and_its_original_stays() {
    let mut swarm = Swarm::with_stamped_bind("/srv");
    let (name, node, excluded) = ("data".into(), Some(NodeId::new(2)), Some(vec!["/srv".into()]));
    let add =
        StandbyCommand::Add { name, node, settings: <_>::default(), excluded, wanted: Vec::new() };
    swarm.execute(Command::Standby(add)).unwrap();
    assert_eq!(swarm.standby().copied.data, ["data"]);
    swarm.set_freshness(Freshness::Current);
    swarm.begin(Goal::Switchover).unwrap();
    swarm.end_phase().unwrap();
    swarm.run_workers();
    swarm.end_phase().unwrap();
    let data = copy("data", Stamp::of_move(swarm.standby().step, &"data".into()).id, 2);
    swarm.describe(2, vec![data.clone()], &[]);
    swarm.end_phase().unwrap();
    swarm.assert_runs_on(&["db"], "pi2");
    let task = swarm.0.manager.store().tasks_of_node(NodeId::new(2)).next().unwrap();
    assert!(task.spec.container.mounts[1].create_source);
    for generation in [0, 2] {
        swarm.describe(2, vec![data.clone(), copy("/srv", 20, generation)], &[]);
    }
    swarm.assert_runs_on(&["db"], "pi2");
    assert!(!swarm.sets_aside("/srv"));
}

#[test]
fn an_exited_run_prevents_neither_a_move_nor_a_takeover() {
    let mut swarm = Swarm::with_stamped_bind("/srv");
    swarm.create("job", &["extra"], |it| {
        with_bind(it, "/srv");
        it.mode = Mode::ReplicatedJob { max_concurrent: 1, total: 1 };
        skep_model::fixture::mark_compose_service(it, "app", "tool", true);
    });
    let presence = [(NodeId::new(1), Presence::Absent)].into();
    let plan = takeover::plan(swarm.0.manager.store(), NodeId::new(3), &presence);
    assert_eq!(Vec::from_iter(plan.stranded.iter().flat_map(|it| &it.services)), ["db", "db"]);
    swarm.start("/srv", 2).unwrap();
}
