//! Tests of the checks before a copy or a switchover, of rollbacks, and of removals that arrive late.

use skep_base::id::{NodeId, RequestId};
use skep_model::node::NodeState;
use skep_model::standby::{
    FailureKind, Freshness, Goal, NodeAction, Observed, Phase, StandbyCommand,
};
use skep_model::volume_copy::Stamp;

use super::local_data::copy;
use super::volume_moves::Swarm;
use crate::command::Command;
use crate::fixture;
use crate::manager::wire::{self, ForwardedCommand};
use crate::standby::Coordinator;
use crate::standby::io::Action;

const CHECK: Action = Action::OnStandby(NodeAction::CheckDestination);
const PUBLISH: Action = Action::OnStandby(NodeAction::PublishWithHistory);

/// `db` runs on pi1 with the volume `data`, which has a new standby on pi2.
fn new_standby() -> Swarm {
    let mut swarm = Swarm::new(&[]);
    swarm.describe(1, vec![copy("data", 11, 0)], &[]);
    swarm.create("db", &["data"], |_| {});
    swarm.describe(1, vec![copy("data", 11, 1)], &[]);
    swarm.add_standby("data", 2, None).unwrap();
    swarm
}

/// The claims of a switchover have switched to pi2.
fn publishing() -> Swarm {
    let mut swarm = new_standby();
    swarm.set_freshness(Freshness::Current);
    swarm.begin(Goal::Switchover).unwrap();
    swarm.end_phase().unwrap();
    swarm.run_workers();
    swarm.end_phase().unwrap();
    assert_eq!(swarm.standby().phase, Phase::Publishing);
    swarm
}

fn fail_publication(swarm: &mut Swarm) {
    let (step, error, kind) = (swarm.standby().step, "full".into(), FailureKind::Destination);
    swarm.execute(Command::Standby(StandbyCommand::Abort { step, error, kind })).unwrap();
}

#[test]
fn a_copy_is_current_only_while_its_destination_passes_the_check() {
    let (mut swarm, coordinator) = (new_standby(), &mut Coordinator::default());
    swarm.coordinate(coordinator, 70, Some(&CHECK));
    assert_eq!(swarm.standby().copied.freshness, Freshness::Behind);
    let status = coordinator.status(swarm.0.wall().mono).remove(0);
    assert_eq!((status.rounds, status.can_copy), (2, true));
    assert!(status.problem.cause.starts_with("a promotion would fail: "), "{status:?}");
    swarm.coordinate(coordinator, 61, None);
    assert_eq!(swarm.standby().copied.freshness, Freshness::Current);
}

#[test]
fn the_first_copy_waits_until_the_holder_can_store_that_it_has_a_standby() {
    let (mut swarm, coordinator) = (Swarm::new(&[]), &mut Coordinator::default());
    swarm.describe(1, vec![copy("data", 11, 0)], &[]);
    let mut spec = fixture::spec("db", "image", 1);
    spec.task.container.mounts.push(fixture::volume("data", &[]));
    swarm.execute(Command::CreateService { spec: Box::new(spec.validate().unwrap()) }).unwrap();
    swarm.add_standby("data", 2, None).unwrap();
    swarm.coordinate(coordinator, 5, None);
    let status = coordinator.status(swarm.0.wall().mono).remove(0);
    assert_eq!(status.problem.cause, "the first copy waits for service db to start");
    assert_eq!((status.rounds, status.can_copy), (0, true));
    swarm.run_workers();
    swarm.coordinate(coordinator, 5, None);
    assert!(swarm.catalog().claims_by_node()[&NodeId::new(1)]["data"].has_standby);
    assert_eq!(swarm.standby().copied.freshness, Freshness::Current);
}

#[test]
fn a_switchover_stops_no_service_if_the_holder_has_lost_its_disk() {
    for (has_disk, has_stopped) in [(true, true), (false, false)] {
        let (mut swarm, coordinator) = (new_standby(), &mut Coordinator::default());
        swarm.coordinate(coordinator, 3, None);
        let task = swarm.0.task("db.1").id;
        swarm.begin(Goal::Switchover).unwrap();
        let is_refused = |action: &Action| match action {
            Action::OnHolder(NodeAction::CheckDisk) => !has_disk,
            action => matches!(action, Action::Round(_)),
        };
        swarm.coordinate_with(coordinator, 2, &is_refused, <_>::default());
        assert_eq!(swarm.0.manager.store().task(task).unwrap().should_run(), !has_stopped);
        assert_eq!(swarm.standby().error.is_empty(), has_disk);
    }
}

#[test]
fn a_rollback_outranks_what_the_standby_has_published() {
    let mut swarm = publishing();
    let old = swarm.standby();
    swarm.describe(2, vec![copy("data", Stamp::of_move(old.step, &"data".into()).id, 2)], &[]);
    fail_publication(&mut swarm);
    let claimed = swarm.catalog().claims_by_node()[&NodeId::new(1)]["data"];
    assert_eq!((claimed.stamp, claimed.generation), (Stamp { id: 11, generation: 1 }, 3));
    let new = swarm.standby();
    assert!(new.id > old.step && new.node == old.node, "{new:?}");
    assert_eq!(new.error_kind, Some(FailureKind::Destination));
    swarm.assert_runs_on(&["db"], "pi1");
}

#[test]
fn a_switchover_rolls_back_when_the_standby_stays_away() {
    let (mut swarm, coordinator) = (publishing(), &mut Coordinator::default());
    swarm.set_state(2, NodeState::Down);
    swarm.coordinate(coordinator, 20, None);
    assert_eq!(swarm.standby().phase, Phase::Publishing);
    swarm.coordinate(coordinator, 20, None);
    swarm.assert_runs_on(&["db"], "pi1");
}

#[test]
fn a_rollback_needs_the_old_holder_and_its_current_copy() {
    let (mut swarm, coordinator) = (publishing(), &mut Coordinator::default());
    swarm.describe(1, vec![copy("data", 11, 0)], &[]);
    swarm.coordinate(coordinator, 3, Some(&PUBLISH));
    assert_eq!(swarm.standby().phase, Phase::Publishing);
    swarm.describe(1, vec![copy("data", 11, 1)], &[]);
    swarm.set_state(1, NodeState::Down);
    swarm.coordinate(coordinator, 3, Some(&PUBLISH));
    assert_eq!(swarm.standby().phase, Phase::Publishing);
    swarm.set_state(1, NodeState::Ready);
    swarm.coordinate(coordinator, 3, Some(&PUBLISH));
    assert_eq!(swarm.standby().phase, Phase::Copying);
}

#[test]
fn a_late_removal_does_not_abandon_a_promotion_that_has_failed_since() {
    let mut swarm = publishing();
    let (id, before_failure) = (swarm.standby().id, swarm.standby().observed());
    swarm.set_state(1, NodeState::Down);
    fail_publication(&mut swarm);
    let remove = |it| Command::Standby(StandbyCommand::Remove { id, observed: Some(it) });
    for observed in [Observed { step: id, has_failed: true }, before_failure] {
        let refusal = swarm.execute(remove(observed)).unwrap_err();
        assert!(refusal.contains("has changed since"), "{refusal}");
    }
    swarm.execute(remove(swarm.standby().observed())).unwrap();
    assert_eq!(swarm.0.manager.store().standbys(), []);
}

#[test]
fn the_formats_of_level_13_are_stable() {
    let observed = Some(Observed { step: 301, has_failed: true });
    let remove = StandbyCommand::Remove { id: 300, observed };
    assert_eq!(postcard::to_vec(&remove).unwrap(), [1, 0xac, 2, 1, 0xad, 2, 1]);
    let request =
        ForwardedCommand { request: RequestId::new(11), command: Command::Standby(remove) };
    assert_eq!([12, 13].map(|level| wire::encode_command(&request, level).is_ok()), [false, true]);
    assert_eq!(postcard::to_vec(&NodeAction::CheckDestination).unwrap(), [15]);
    assert_eq!(postcard::to_vec(&FailureKind::Destination).unwrap(), [5]);
}
