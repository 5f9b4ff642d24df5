//! Tests of the leases that standbys give to tasks, and of how long a takeover waits for them.

use skep_base::encoding::OLDEST_LEVEL;
use skep_base::id::NodeId;
use skep_base::time::{Span, Time};
use skep_model::lease::Lease;
use skep_model::node::{Availability, NodeState};
use skep_model::service::{OnDisconnect, ServiceSpec};
use skep_model::standby::{Freshness, Goal, Phase};
use skep_model::task::TaskState;

use super::local_data::copy;
use super::manager_at_level;
use super::volume_moves::Swarm;
use crate::command::Command;
use crate::manager::io::Input;
use crate::standby::Coordinator;

impl Swarm {
    /// Like [`Swarm::with_standby`], with this failover delay in seconds and this service spec.
    fn with_lease(delay: u64, change: impl Fn(&mut ServiceSpec)) -> Self {
        let mut swarm = Self::new(&[]);
        swarm.describe(1, vec![copy("data", 11, 0)], &[]);
        swarm.describe(2, Vec::new(), &[]);
        swarm.create("db", &["data"], change);
        swarm.set_delay(Some(delay));
        swarm.set_freshness(Freshness::Current);
        swarm.assert_runs_on(&["db"], "pi1");
        swarm
    }

    fn set_delay(&mut self, delay: Option<u64>) {
        self.add_standby("data", 2, delay.map(Span::from_secs)).unwrap();
    }

    /// After how many seconds without a leader the running task is stopped.
    fn stop_after(&mut self) -> Option<u64> {
        self.assert_runs_on(&["db"], "pi1");
        self.0.task("db.1").lease().map(|it| it.stop_after().as_std().as_secs())
    }

    /// Runs a new coordinator, and returns the seconds until pi2 has the claims.
    fn seconds_until_takeover(&mut self) -> u64 {
        let coordinator = &mut Coordinator::default();
        let has_taken_over = |_: &u64| {
            self.coordinate(coordinator, 1, None);
            let record = self.standby();
            record.phase == Phase::Publishing || record.copied.holder == NodeId::new(2)
        };
        (0..1_000).find(has_taken_over).expect("the standby takes over")
    }

    fn remove_holder(&mut self) {
        self.execute(Command::RemoveNode { id: NodeId::new(1), force: true }).unwrap();
    }

    fn remove_database(&mut self) {
        let id = self.0.tasks("db")[0].service;
        self.execute(Command::RemoveService { id }).unwrap();
    }

    /// A new leader that pi1 never reaches.
    fn restart_leader(&mut self) {
        let harness = &mut self.0;
        harness.manager =
            manager_at_level(OLDEST_LEVEL, &harness.log, harness.hard_state, harness.wall());
        harness.advance(1);
        self.describe(2, Vec::new(), &[]);
        self.set_state(1, NodeState::Down);
    }
}

fn with_grace(seconds: u64) -> impl Fn(&mut ServiceSpec) {
    move |spec| spec.task.container.stop_grace = Some(Span::from_secs(seconds))
}

#[test]
fn a_task_is_replaced_only_when_its_lease_changes() {
    let mut swarm = Swarm::with_lease(120, with_grace(20));
    for (delay, stop_after, is_replaced) in [
        (Some(120), Some(100), false),
        (Some(300), Some(280), true),
        (Some(30), Some(15), true),
        (Some(3_600), Some(600), true),
        (Some(7_200), Some(600), false),
        (None, None, true),
    ] {
        let before = swarm.0.task("db.1").id;
        swarm.set_delay(delay);
        assert_eq!(swarm.stop_after(), stop_after, "{delay:?}");
        assert_eq!(swarm.0.task("db.1").id != before, is_replaced, "{delay:?}");
    }
}

#[test]
fn the_shortest_delay_of_several_standbys_decides() {
    let mut swarm = Swarm::with_lease(120, with_grace(20));
    swarm.add_standby("data", 3, Some(Span::from_secs(60))).unwrap();
    assert_eq!(swarm.stop_after(), Some(40));
}

#[test]
fn a_standby_does_not_extend_the_lease_of_on_disconnect_stop() {
    let stops = |spec: &mut ServiceSpec| spec.task.on_disconnect = OnDisconnect::Stop;
    assert_eq!(Swarm::with_lease(120, stops).stop_after(), Some(3));
}

#[test]
fn the_first_task_of_a_deploy_gets_the_lease_of_its_future_standby() {
    let extended = Lease::Extended { stop_after: Span::from_secs(110), grace: Span::from_secs(10) };
    let mut swarm = Swarm::new(&[]);
    swarm.describe(7, Vec::new(), &[]);
    swarm.describe(1, vec![copy("data", 11, 0)], &[]);
    swarm.create("db", &["data"], |spec| {
        spec.deployment.failover_after = Some(Span::from_secs(120));
    });
    let first = swarm.0.task("db.1");
    assert_eq!(first.lease(), Some(extended));
    swarm.set_delay(Some(120));
    assert_eq!(swarm.stop_after(), Some(110));
    assert_eq!(swarm.0.task("db.1").id, first.id);
    // The standby overrides the deployment.
    swarm.set_delay(None);
    assert_eq!(swarm.stop_after(), None);
}

/// pi1 has been cut off for 31 s when each case begins, and its task is dead after 124.4 s. A new
/// leader counts from the start of its coordinator.
#[test]
fn a_promotion_waits_for_the_lease_that_the_holder_has() {
    type Change = fn(&mut Swarm);
    let cases: [(&str, Change, u64); 10] = [
        ("no change", |_| {}, 94),
        ("a longer delay", |it| it.set_delay(Some(500)), 94),
        ("a shorter delay", |it| it.set_delay(Some(10)), 94),
        ("no delay", |it| it.set_delay(None), 94),
        ("a shorter grace period", |it| it.0.update_service("db", with_grace(0)), 94),
        (
            "no mount",
            |swarm| swarm.0.update_service("db", |spec| spec.task.container.mounts.clear()),
            94,
        ),
        ("no service", Swarm::remove_database, 94),
        ("no node", Swarm::remove_holder, 94),
        (
            "no node and no service",
            |it| {
                it.remove_holder();
                it.remove_database();
            },
            94,
        ),
        ("a new leader", Swarm::restart_leader, 125),
    ];
    for (name, change, expected) in cases {
        let mut swarm = Swarm::with_lease(120, with_grace(60));
        swarm.set_state(1, NodeState::Down);
        change(&mut swarm);
        swarm.begin(Goal::Promotion).unwrap();
        assert_eq!(swarm.seconds_until_takeover(), expected, "{name}");
    }
}

#[test]
fn the_leader_refuses_to_switch_the_claims_during_the_lease() {
    let mut swarm = Swarm::with_lease(120, |_| {});
    swarm.set_state(1, NodeState::Down);
    swarm.begin(Goal::Promotion).unwrap();
    swarm.0.advance(93);
    assert!(swarm.end_phase().unwrap_err().contains("may still be running"));
    swarm.0.advance(1);
    swarm.end_phase().unwrap();
}

/// The coordinator starts 31 s after pi1's last contact.
#[test]
fn a_failover_waits_for_a_grace_period_that_is_longer_than_the_delay() {
    for (grace, expected) in [(10, 30), (60, 48)] {
        let mut swarm = Swarm::with_lease(30, with_grace(grace));
        swarm.set_state(1, NodeState::Down);
        assert_eq!(swarm.seconds_until_takeover(), expected, "{grace}");
    }
}

#[test]
fn a_failover_waits_for_a_late_node() {
    let mut swarm = Swarm::with_lease(30, |_| {});
    swarm.set_state(1, NodeState::Unknown);
    swarm.coordinate(&mut Coordinator::default(), 60, None);
    assert_eq!(swarm.standby().phase, Phase::Copying);
    swarm.remove_holder();
    assert!(swarm.seconds_until_takeover() <= 35);
}

#[test]
fn a_promotion_or_a_drain_ends_the_wait_for_a_late_holder() {
    for is_drain in [false, true] {
        let mut swarm = Swarm::with_lease(30, |_| {});
        swarm.0.step(Input::NodeLate { node: NodeId::new(1), until: Time(u64::MAX / 2) });
        swarm.set_state(1, NodeState::Down);
        if is_drain {
            swarm.set_availability(1, Availability::Drain);
        } else {
            swarm.begin(Goal::Promotion).unwrap();
        }
        assert!(swarm.seconds_until_takeover() <= 35);
        swarm.coordinate(&mut Coordinator::default(), 45, None);
        assert_eq!(swarm.0.task("db.1").desired, TaskState::Running);
    }
}

#[test]
fn a_successor_does_not_wait_for_the_lease_again_after_a_takeover() {
    let mut swarm = Swarm::with_lease(120, |_| {});
    swarm.restart_leader();
    swarm.seconds_until_takeover();
    swarm.coordinate(&mut Coordinator::default(), 45, None);
    assert_eq!(swarm.0.task("db.1").desired, TaskState::Running);
}

#[test]
fn the_task_of_a_removed_service_on_a_removed_node_is_deleted_after_its_lease() {
    let mut swarm = Swarm::with_lease(120, |_| {});
    swarm.remove_holder();
    swarm.remove_database();
    for (seconds, tasks) in [(123, 1), (1, 0)] {
        swarm.0.advance(seconds);
        assert_eq!(swarm.0.tasks("db").len(), tasks);
    }
}
