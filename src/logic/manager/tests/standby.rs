//! Tests of the commands for standbys, on a manager with three workers, pi1 to pi3.

use skep_base::id::NodeId;
use skep_base::time::Span;
use skep_model::data_name::DataName;
use skep_model::node::{Availability, NodeState};
use skep_model::service::Mode;
use skep_model::standby::{
    Copied, Freshness, Goal, NodeAction, Phase, Settings, Standby, StandbyCommand, Summary,
};
use skep_model::task::TaskState;
use skep_model::volume::ClaimCommand;
use skep_model::volume_copy::Stamp;

use super::local_data::copy;
use super::volume_moves::Swarm;
use crate::command::Command;
use crate::standby::Coordinator;
use crate::standby::io::{Action, Input, Output};
use crate::volume_moves::io::Failure;

impl Swarm {
    /// The service `db` runs on pi1 with the volume `data`, which has a current standby on pi2.
    pub(super) fn with_standby(failover_after: Option<Span>) -> Self {
        let mut swarm = Self::new(&[]);
        swarm.describe(1, vec![copy("data", 11, 0)], &[]);
        swarm.create("db", &["data"], |_| {});
        swarm.add_standby("data", 2, failover_after).unwrap();
        swarm.set_freshness(Freshness::Current);
        swarm.assert_runs_on(&["db"], "pi1");
        swarm
    }

    pub(super) fn standby(&self) -> Standby {
        self.0.manager.store().standbys().remove(0)
    }

    pub(super) fn add_standby(
        &mut self,
        name: &str,
        node: u128,
        failover_after: Option<Span>,
    ) -> Result<(), String> {
        let (name, node) = (DataName::new(name), Some(NodeId::new(node)));
        let settings = Settings { failover_after, ..Settings::default() };
        self.execute(Command::Standby(StandbyCommand::Add {
            name,
            node,
            settings,
            excluded: None,
            wanted: Vec::new(),
        }))
    }

    pub(super) fn set_freshness(&mut self, freshness: Freshness) {
        let Standby { step, copied, .. } = self.standby();
        let copied = Copied { freshness, ..copied };
        self.execute(Command::Standby(StandbyCommand::Update { step, copied })).unwrap();
    }

    pub(super) fn begin(&mut self, goal: Goal) -> Result<(), String> {
        self.execute(Command::Standby(StandbyCommand::Begin { id: self.standby().id, goal }))
    }

    pub(super) fn end_phase(&mut self) -> Result<(), String> {
        self.execute(Command::Standby(StandbyCommand::Advance { step: self.standby().step }))
    }

    fn remove_standby(&mut self) -> Result<(), String> {
        let id = self.standby().id;
        self.execute(Command::Standby(StandbyCommand::Remove { id, observed: None }))
    }

    /// Runs a coordinator for some seconds. The nodes refuse only the action `refused`.
    pub(super) fn coordinate(
        &mut self,
        coordinator: &mut Coordinator,
        seconds: u64,
        refused: Option<&Action>,
    ) {
        self.coordinate_with(coordinator, seconds, &|it| Some(it) == refused, Summary::default());
    }

    pub(super) fn coordinate_with(
        &mut self,
        coordinator: &mut Coordinator,
        seconds: u64,
        is_refused: &dyn Fn(&Action) -> bool,
        summary: Summary,
    ) {
        for _ in 0..seconds {
            let mut inputs = vec![Input::Tick];
            while let Some(input) = inputs.pop() {
                let mut out = Vec::new();
                coordinator.step(self.0.wall(), input, Some(&self.0.manager), &mut out);
                inputs.extend(out.into_iter().map(|output| match output {
                    Output::Submit(id, command) => {
                        self.execute(Command::Standby(command)).unwrap();
                        Input::Reply { id, result: Ok(()) }
                    }
                    Output::Start(it) if is_refused(&it.action) => Input::Finished {
                        id: it.id,
                        result: Err(Failure::Refused(it.holder, <_>::default(), "refused".into())),
                    },
                    Output::Start(it) => Input::Finished { id: it.id, result: Ok(summary) },
                    Output::Cancel(_) => unreachable!("every operation ends at once"),
                }));
            }
            self.0.advance(1);
        }
    }
}

const DELAY: Option<Span> = Some(Span::from_secs(10));

#[track_caller]
fn assert_refused(result: Result<(), String>, reason: &str) {
    let error = result.unwrap_err();
    assert!(error.contains(reason), "{error}");
}

#[test]
fn a_new_standby_covers_the_data_of_a_removed_service_unless_another_has_taken_over() {
    for (successor, covered) in [(None, &["/srv", "data", "wal"][..]), (Some("new"), &["data"])] {
        let mut swarm = Swarm::with_database_group();
        swarm.remove_service("db");
        if let Some(name) = successor {
            swarm.create(name, &["data"], |_| {});
        }
        swarm.add_standby("data", 2, None).unwrap();
        assert_eq!(swarm.standby().copied.data, covered);
    }
}

#[test]
fn a_volume_does_not_move_while_another_of_its_standby_is_missing() {
    let mut swarm = Swarm::with_database_group();
    swarm.add_standby("data", 2, None).unwrap();
    swarm.set_freshness(Freshness::Current);
    swarm.remove_service("db");
    swarm.create("new", &["data"], |_| {});
    swarm.describe(1, vec![copy("data", 11, 1)], &[]);
    assert_refused(swarm.start("data", 3), "volume \"wal\" is no longer on pi1");
    swarm.remove_standby().unwrap();
    swarm.start("data", 3).unwrap();
}

#[test]
fn a_standby_needs_claimed_data_and_a_node_that_can_take_over() {
    let mut swarm = Swarm::with_standby(None);
    assert_refused(swarm.add_standby("other", 3, None), "no service stores data in it");
    assert_refused(swarm.add_standby("data", 3, Some(Span::ZERO)), "the failover delay");
    swarm.set_availability(3, Availability::Drain);
    assert_refused(swarm.add_standby("data", 3, None), "pi3 accepts no tasks");
    assert_refused(swarm.start("data", 2), "pi2 has the standby of volume \"data\"");
    assert_refused(swarm.execute(Command::ReleaseVolume("data".into())), "has a standby on pi2");
    swarm.remove_standby().unwrap();
    assert_refused(swarm.add_standby("data", 1, None), "it is on pi1");
    assert_refused(swarm.add_standby("data", 2, None), "is being deleted");
}

#[test]
fn a_standby_on_the_node_that_a_release_chose_must_be_added_again() {
    let mut swarm = Swarm::with_standby(None);
    swarm.describe(2, vec![copy("data", 12, 0)], &[]);
    swarm.0.update_service("db", |it| it.mode = Mode::Replicated { replicas: 0 });
    swarm.run_workers();
    let (name, node) = (DataName::new("data"), NodeId::new(2));
    swarm.execute(Command::ClaimData(ClaimCommand::Choose { name, node })).unwrap();
    for node in [1, 2] {
        assert_refused(
            swarm.add_standby("data", node, None),
            "remove the standby and add it again",
        );
    }
    swarm.remove_standby().unwrap();
    swarm.add_standby("data", 1, None).unwrap();
}

#[test]
fn only_the_user_promotes_an_old_copy_or_leaves_an_unfenced_task_behind() {
    let mut swarm = Swarm::with_standby(None);
    swarm.set_state(1, NodeState::Down);
    assert_refused(swarm.begin(Goal::Switchover), "pi1 is not connected");
    assert_refused(swarm.begin(Goal::Failover), "automatic failover is off");
    swarm.add_standby("data", 2, DELAY).unwrap();
    assert_refused(swarm.begin(Goal::Failover), "has yet to restart with the failover delay");
    swarm.set_freshness(Freshness::Incomplete);
    assert_refused(swarm.begin(Goal::Promotion), "the first copy is not complete");
    swarm.set_freshness(Freshness::Behind);
    assert_refused(swarm.begin(Goal::Failover), "too old");
    swarm.begin(Goal::Promotion).unwrap();
}

#[test]
fn a_switchover_waits_until_the_worker_cannot_restart_the_task() {
    let mut swarm = Swarm::with_standby(None);
    let old = swarm.0.task("db.1");
    swarm.begin(Goal::Switchover).unwrap();
    // The nodes have compared their files.
    swarm.end_phase().unwrap();
    for state in [TaskState::Running, TaskState::Failed] {
        swarm.report(NodeId::new(1), old.id, state, Vec::new());
        assert_refused(swarm.end_phase(), "service db may still be running");
    }
    swarm.run_workers();
    swarm.end_phase().unwrap();
    assert_eq!(swarm.claims("data"), (vec![2], vec![1]));
}

#[test]
fn a_writer_that_would_not_stop_prevents_a_switchover_a_failover_and_a_restore() {
    let mut swarm = Swarm::with_standby(DELAY);
    swarm.create("agent", &["data"], |it| it.mode = Mode::Global);
    for goal in [Goal::Switchover, Goal::Failover, Goal::Restore(1)] {
        assert_refused(swarm.begin(goal), "service agent writes to");
    }
}

#[test]
fn a_standby_stays_while_services_need_its_copy() {
    let mut swarm = Swarm::with_standby(None);
    swarm.begin(Goal::Restore(1)).unwrap();
    swarm.run_workers();
    swarm.end_phase().unwrap();
    assert_refused(swarm.remove_standby(), "or promote the standby");
    assert_refused(swarm.begin(Goal::Switchover), "the standby is restoring");
    swarm.begin(Goal::Promotion).unwrap();
    assert_refused(swarm.remove_standby(), "is being promoted");
    swarm.coordinate(&mut Coordinator::default(), 3, Some(&Action::OnStandby(NodeAction::Publish)));
    assert_eq!(swarm.standby().phase, Phase::Publishing);
    swarm.remove_standby().unwrap();
}

#[test]
fn a_disk_that_is_repaired_within_the_delay_causes_no_failover() {
    for (seconds, phase) in [(5, Phase::Copying), (15, Phase::Stopping(Goal::Failover))] {
        let (mut swarm, coordinator) = (Swarm::with_standby(DELAY), &mut Coordinator::default());
        swarm.coordinate(coordinator, seconds, Some(&Action::OnHolder(NodeAction::CheckDisk)));
        swarm.coordinate(coordinator, 20, None);
        assert_eq!(swarm.standby().phase, phase);
    }
}

#[test]
fn an_election_does_not_renew_the_maximum_age() {
    for (down, freshness) in [(2, Freshness::Behind), (1, Freshness::Current)] {
        let mut swarm = Swarm::with_standby(None);
        swarm.set_state(down, NodeState::Down);
        swarm.coordinate(&mut Coordinator::default(), 20, None);
        assert_eq!(swarm.standby().copied.freshness, freshness, "without pi{down}");
    }
}

#[test]
fn a_lost_volume_fails_over_only_if_a_task_needs_it() {
    for (replicas, holder) in [(0, 1), (1, 2)] {
        let (mut swarm, coordinator) = (Swarm::with_standby(DELAY), &mut Coordinator::default());
        swarm.0.update_service("db", |it| it.mode = Mode::Replicated { replicas });
        swarm.describe(1, Vec::new(), &[]);
        swarm.run_workers();
        swarm.coordinate(coordinator, 20, Some(&Action::OnHolder(NodeAction::CheckDisk)));
        assert_eq!(swarm.claims("data").0, [holder]);
    }
}

#[test]
fn a_removed_volume_is_created_again_on_its_holder() {
    let mut swarm = Swarm::with_standby(None);
    let id = swarm.0.task("db.1").service;
    swarm.execute(Command::RemoveService { id }).unwrap();
    swarm.run_workers();
    swarm.describe(1, Vec::new(), &[11]);
    assert!(swarm.claims("data").0.is_empty());
    let constraints = vec!["node.hostname==pi1".to_owned()];
    swarm.create("load", &[], |it| it.task.placement.constraints = constraints.clone());
    swarm.create("db", &["data"], |_| {});
    swarm.assert_runs_on(&["db"], "pi1");
}

#[test]
fn a_disk_that_fails_between_two_rounds_fails_over_before_the_next() {
    let (mut swarm, coordinator) = (Swarm::with_standby(DELAY), &mut Coordinator::default());
    swarm.coordinate(coordinator, 2, None);
    swarm.coordinate(coordinator, 25, Some(&Action::OnHolder(NodeAction::CheckDisk)));
    assert_eq!(swarm.standby().phase, Phase::Stopping(Goal::Failover));
}

#[test]
fn a_promotion_names_data_that_has_joined_the_group_since_the_last_round() {
    const MISSING: &str = "volume \"new\" has joined the group since the last round";
    let mut swarm = Swarm::with_standby(None);
    swarm.describe(1, vec![copy("data", 11, 1), copy("new", 12, 0)], &[]);
    swarm.create("app", &["data", "new"], |_| {});
    assert_refused(swarm.begin(Goal::Promotion), MISSING);
    swarm.assert_runs_on(&["app", "db"], "pi1");
    swarm.set_state(1, NodeState::Down);
    assert_refused(swarm.begin(Goal::Promotion), "'skep volume release new'");

    swarm.execute(Command::ReleaseVolume("new".into())).unwrap();
    swarm.begin(Goal::Promotion).unwrap();
    swarm.end_phase().unwrap();
    let published = Stamp::of_move(swarm.standby().step, &"data".into());
    swarm.describe(2, vec![copy("data", published.id, 2)], &[]);
    swarm.end_phase().unwrap();
    swarm.assert_runs_on(&["app", "db"], "pi2");
}

#[test]
fn a_promotion_aborts_if_data_joins_the_group_while_its_tasks_stop() {
    let mut swarm = Swarm::with_standby(None);
    swarm.describe(1, vec![copy("data", 11, 1), copy("new", 12, 0)], &[]);
    swarm.create("other", &["new"], |_| {});
    swarm.begin(Goal::Promotion).unwrap();
    swarm.create("app", &["data", "new"], |_| {});
    swarm.end_phase().unwrap();
    assert!(
        swarm.standby().error.cause.contains("\"new\" has joined the group"),
        "{:?}",
        swarm.standby()
    );
    swarm.assert_runs_on(&["app", "db", "other"], "pi1");
}

#[test]
fn a_round_starts_every_minute_whatever_the_pause_and_long_pauses_are_reported() {
    // The pause of each round in milliseconds, and the share of the time that is reported.
    for (pause, reported) in [(200, None), (3_000, None), (4_000, Some(7)), (15_000, Some(25))] {
        let (mut swarm, mut coordinator) = (Swarm::with_standby(None), Coordinator::default());
        let summary = Summary { pause: Span::from_millis(pause), ..Summary::default() };
        for minute in 1..=10 {
            swarm.coordinate_with(&mut coordinator, 60, &|_| false, summary);
            let status = coordinator.status(swarm.0.wall().mono).remove(0);
            assert_eq!(status.rounds, minute, "{pause}");
            assert_eq!(status.pause_percent, reported.filter(|_| minute > 3), "{pause}");
        }
        swarm.coordinate(&mut coordinator, 60, None);
        assert_eq!(coordinator.status(swarm.0.wall().mono)[0].pause_percent, None);
    }
}

#[test]
fn with_default_settings_a_copy_is_behind_after_90_seconds_whatever_the_last_pause() {
    let (mut swarm, mut coordinator) = (Swarm::with_standby(None), Coordinator::default());
    let summary = Summary { pause: Span::from_secs(8), ..Summary::default() };
    swarm.coordinate_with(&mut coordinator, 1, &|_| false, summary);
    // The next round starts, and does not end.
    for age in 1..=90 {
        assert_eq!(swarm.standby().copied.freshness, Freshness::Current, "{age}");
        let mut out = Vec::new();
        coordinator.step(swarm.0.wall(), Input::Tick, Some(&swarm.0.manager), &mut out);
        for output in out {
            if let Output::Submit(_, command) = output {
                swarm.execute(Command::Standby(command)).unwrap();
            }
        }
        swarm.0.advance(1);
    }
    assert_eq!(swarm.standby().copied.freshness, Freshness::Behind);
}
