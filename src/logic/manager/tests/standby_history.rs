//! Tests of the coordinator while a promoted node keeps the restore points.

use skep_base::id::NodeId;
use skep_base::time::Span;
use skep_model::node::NodeState;
use skep_model::standby::{FailureKind, Freshness, Goal, NodeAction, Phase, StandbyCommand};
use skep_model::standby_history::{self, History, HistoryAction, HistoryPolicy};

use super::local_data::copy;
use super::volume_moves::Swarm;
use crate::command::Command;
use crate::standby::Coordinator;
use crate::standby::io::{Action, Input, Operation, Output};
use crate::volume_moves::io::Failure;

const PI1: NodeId = NodeId::new(1);
const PI2: NodeId = NodeId::new(2);

const KEEP: Action = on_node(HistoryAction::Keep(standby_history::DELAY_MAX));
const DELETE: Action = on_node(HistoryAction::Delete);

const fn on_node(action: HistoryAction) -> Action {
    Action::OnStandby(NodeAction::History(action))
}

/// `db` runs on pi1 with the volume `data`, which has a current standby on pi2.
fn with_standby(level: u32) -> Swarm {
    let mut swarm = Swarm::at_level(level, &[]);
    swarm.describe(1, vec![copy("data", 11, 0)], &[]);
    swarm.create("db", &["data"], |_| {});
    swarm.add_standby("data", 2, None).unwrap();
    swarm.set_freshness(Freshness::Current);
    swarm
}

/// Runs a new leader for some seconds, and returns its operations. `refusal` makes one of them fail.
fn lead(swarm: &mut Swarm, seconds: u64, refusal: Option<(Action, Failure)>) -> Vec<Operation> {
    let (mut coordinator, mut started) = (Coordinator::default(), Vec::new());
    for _ in 0..seconds {
        let mut inputs = vec![Input::Tick];
        while let Some(input) = inputs.pop() {
            let mut out = Vec::new();
            coordinator.step(swarm.0.wall(), input, Some(&swarm.0.manager), &mut out);
            for output in out {
                match output {
                    Output::Submit(id, command) => {
                        swarm.execute(Command::Standby(command)).unwrap();
                        inputs.push(Input::Reply { id, result: Ok(()) });
                    }
                    Output::Start(operation) => {
                        let failure = refusal.clone().filter(|it| it.0 == operation.action);
                        let result = failure.map_or(Ok(<_>::default()), |it| Err(it.1));
                        inputs.push(Input::Finished { id: operation.id, result });
                        started.push(operation);
                    }
                    Output::Cancel(_) => unreachable!("every operation ends at once"),
                }
            }
        }
        swarm.run_workers();
        swarm.0.advance(1);
    }
    started
}

fn refused(action: Action, node: NodeId, kind: FailureKind) -> Option<(Action, Failure)> {
    Some((action, Failure::Refused(node, kind, "the reason".into())))
}

fn promote(swarm: &mut Swarm, history: HistoryPolicy) {
    let command = StandbyCommand::Promote { id: swarm.standby().id, allows_damage: false, history };
    swarm.execute(Command::Standby(command)).unwrap();
}

/// pi2 has taken over with the restore points, and pi1 is down.
fn promoted() -> Swarm {
    let mut swarm = with_standby(standby_history::LEVEL);
    swarm.set_state(1, NodeState::Down);
    promote(&mut swarm, HistoryPolicy::Require);
    lead(&mut swarm, 50, None);
    let stamp = swarm.0.manager.store().volume(&"data".into()).copies[&PI2].stamp;
    swarm.describe(2, vec![copy("data", stamp.id, stamp.generation)], &[]);
    swarm.run_workers();
    assert_eq!((swarm.standby().node, swarm.standby().history), (PI1, History::kept_on(PI2)));
    swarm
}

#[test]
fn the_policy_decides_what_follows_if_the_points_cannot_be_kept() {
    // The policy, and the holder and whether a loss is recorded afterwards.
    let table = [
        (HistoryPolicy::Require, PI1, false),
        (HistoryPolicy::Prefer, PI2, true),
        (HistoryPolicy::Discard, PI2, false),
    ];
    for (policy, holder, has_loss) in table {
        let mut swarm = with_standby(standby_history::LEVEL);
        swarm.set_state(1, NodeState::Down);
        promote(&mut swarm, policy);
        lead(&mut swarm, 50, refused(KEEP, PI2, FailureKind::OutOfSpace));
        let record = swarm.standby();
        assert_eq!((record.phase, record.copied.holder), (Phase::Copying, holder), "{policy}");
        assert_eq!((record.history.kept, !record.history.loss.is_empty()), (None, has_loss));
        assert_eq!(record.error_kind, (holder == PI1).then_some(FailureKind::History));
    }
}

#[test]
fn a_promotion_below_the_feature_level_asks_nothing_new_of_the_node() {
    let mut swarm = with_standby(standby_history::LEVEL - 1);
    swarm.set_state(1, NodeState::Down);
    swarm.begin(Goal::Promotion).unwrap();
    assert!(lead(&mut swarm, 50, None).iter().all(|it| it.action != KEEP));
    assert_eq!((swarm.standby().node, swarm.standby().history), (PI1, History::default()));
}

#[test]
fn a_restore_uses_the_promoted_node_and_does_not_make_the_standby_current() {
    let mut swarm = promoted();
    swarm.begin(Goal::Restore(3)).unwrap();
    let operations = lead(&mut swarm, 5, None);
    let is_exact = matches!(operations[0].action, Action::KeptRound(round) if !round.has_slices);
    assert!(is_exact, "{operations:?}");
    assert_eq!(operations[1].action, Action::StageRestore(3));
    assert!(operations[..2].iter().all(|it| (it.holder, it.standby) == (PI2, PI2)));
    let record = swarm.standby();
    assert_eq!((record.phase, record.copied.freshness), (Phase::Copying, Freshness::Incomplete));
    assert_eq!(record.history, History::kept_on(PI2));
}

#[test]
fn the_standby_gets_the_points_before_its_first_round() {
    // Who refuses the delivery and why, and whether the points then still wait for it.
    let table = [
        (None, false),
        (Some((PI1, FailureKind::OutOfSpace)), true),
        (Some((PI1, FailureKind::History)), false),
        (Some((PI2, FailureKind::Other)), false),
    ];
    for (refusal, is_kept) in table {
        let mut swarm = promoted();
        swarm.describe(1, Vec::new(), &[]);
        let failure = refusal.and_then(|(node, kind)| refused(Action::CopyKeptHistory, node, kind));
        let operations = lead(&mut swarm, 5, failure);
        let position = |is_meant: &dyn Fn(&Action) -> bool| {
            operations.iter().position(|it| is_meant(&it.action))
        };
        let delivery = position(&|it| *it == Action::CopyKeptHistory).unwrap();
        let deletion = position(&|it| *it == DELETE);
        let round = position(&|it| matches!(it, Action::Round(_)));
        let history = swarm.standby().history;
        if is_kept {
            assert_eq!((deletion, round, history), (None, None, History::kept_on(PI2)));
        } else {
            assert!(Some(delivery) < deletion && deletion < round, "{operations:?}");
            assert_eq!((history.kept, history.loss.is_empty()), (None, refusal.is_none()));
        }
    }
}

#[test]
fn a_further_standby_inherits_the_points() {
    let mut swarm = promoted();
    swarm.add_standby("data", 3, Some(Span::from_secs(60))).unwrap();
    let mut keepers = Vec::from_iter(
        swarm.0.manager.store().standbys().iter().map(|it| (it.node, it.history.keeper())),
    );
    keepers.sort();
    assert_eq!(keepers, [(PI1, None), (NodeId::new(3), Some(PI2))]);
}

#[test]
fn a_removal_deletes_the_kept_points_without_waiting_for_the_old_node() {
    let mut swarm = promoted();
    let id = swarm.standby().id;
    swarm.execute(Command::Standby(StandbyCommand::Remove { id, observed: None })).unwrap();
    let operations = lead(&mut swarm, 3, None);
    let found = Vec::from_iter(operations.into_iter().map(|it| (it.action, it.standby)));
    assert_eq!(found, [(DELETE, PI2)]);
    assert_eq!((swarm.standby().phase, swarm.standby().history.kept), (Phase::Removing, None));
}
