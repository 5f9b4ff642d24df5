//! Tests of the coordinator during switchovers, shutdowns and promotions of damaged copies.

use skep_base::id::NodeId;
use skep_model::node::NodeState;
use skep_model::standby::{FailureKind, Freshness, Goal, NodeAction, Phase, StandbyCommand};
use skep_model::volume_copy::Stamp;

use super::local_data::copy;
use super::volume_moves::Swarm;
use crate::command::Command;
use crate::restore::takeover;
use crate::standby::Coordinator;
use crate::standby::io::{Action, Input, Output};
use crate::volume_moves::io::Failure;

/// `db` runs on pi1 with `/srv` and `data`, which have a standby on pi2. The test ends each operation.
struct Leader {
    swarm: Swarm,
    coordinator: Coordinator,
    running: Option<(u64, Action)>,
}

impl Leader {
    fn new() -> Self {
        let mut swarm = Swarm::with_stamped_bind("/srv");
        swarm.add_standby("data", 2, None).unwrap();
        swarm.set_freshness(Freshness::Current);
        Self { swarm, coordinator: Coordinator::default(), running: None }
    }

    fn step(&mut self, input: Input) {
        let mut out = Vec::new();
        self.coordinator.step(self.swarm.0.wall(), input, Some(&self.swarm.0.manager), &mut out);
        for output in out {
            match output {
                Output::Submit(id, command) => {
                    self.swarm.execute(Command::Standby(command)).unwrap();
                    self.step(Input::Reply { id, result: Ok(()) });
                }
                Output::Start(it) => self.running = Some((it.id, it.action)),
                Output::Cancel(_) => {}
            }
        }
        // Every check of the destination passes. `standby_destination` tests those that fail.
        let check = Action::OnStandby(NodeAction::CheckDestination);
        if let Some((id, _)) = self.running.take_if(|(_, action)| *action == check) {
            self.step(Input::Finished { id, result: Ok(<_>::default()) });
        }
    }

    fn finish(&mut self, refusal: Option<&str>) -> Action {
        self.end(refusal.map(|it| Failure::Refused(NodeId::new(1), FailureKind::Other, it.into())))
    }

    fn end(&mut self, failure: Option<Failure>) -> Action {
        self.step(Input::Tick);
        let (id, action) = self.running.take().unwrap();
        self.step(Input::Finished { id, result: failure.map_or(Ok(<_>::default()), Err) });
        action
    }

    #[track_caller]
    fn expect(&mut self, action: NodeAction) {
        assert_eq!(self.finish(None), Action::OnStandby(action));
    }

    #[track_caller]
    fn round(&mut self, refusal: Option<&str>) {
        assert!(matches!(self.finish(refusal), Action::Round(_)));
    }

    fn verifying() -> Self {
        let mut leader = Self::new();
        leader.swarm.begin(Goal::Switchover).unwrap();
        leader.expect(NodeAction::RequireComparison);
        leader.swarm.assert_runs_on(&["db"], "pi1");
        leader
    }

    fn reversing() -> Self {
        let mut leader = Self::verifying();
        leader.round(None);
        leader.swarm.run_workers();
        leader.round(None);
        leader.expect(NodeAction::CheckCopy);
        let step = leader.swarm.standby().step;
        leader.swarm.describe(
            2,
            ["data", "/srv"].map(|it| copy(it, Stamp::of_move(step, &it.into()).id, 2)).into(),
            &[],
        );
        assert!(!leader.renames_bind());
        leader.expect(NodeAction::PublishWithHistory);
        leader.swarm.assert_runs_on(&["db"], "pi2");
        assert!(!leader.renames_bind());
        leader
    }

    fn renames_bind(&self) -> bool {
        let claim = self.swarm.catalog().claims_by_node()[&NodeId::new(1)]["/srv"];
        claim.superseded_by.is_some() && !claim.has_standby
    }

    fn shut_down(&mut self, node: u128, token: u64) -> Result<bool, String> {
        let node = NodeId::new(node);
        self.step(Input::Shutdown { node, token });
        self.coordinator.has_copied_last_writes(node)
    }
}

#[test]
fn only_a_difference_or_a_full_standby_ends_a_switchover_before_its_last_round() {
    use FailureKind::{ContentMismatch, Other, OutOfSpace};
    // A file name can contain any text.
    let text = "\"no space left on device\" differs from its copy although it was not modified";
    for (node, kind, text, aborts) in [
        (1, ContentMismatch, "any text", true),
        (2, OutOfSpace, "any text", true),
        (1, OutOfSpace, "any text", false),
        (2, Other, text, false),
    ] {
        let mut leader = Leader::verifying();
        leader.end(Some(Failure::Refused(NodeId::new(node), kind, text.into())));
        if !aborts {
            assert_eq!(leader.finish(None), Action::OnHolder(NodeAction::CheckDisk));
        }
        let record = leader.swarm.standby();
        let phase = if aborts { Phase::Copying } else { Phase::Stopping(Goal::Switchover) };
        assert_eq!((record.phase, record.error_kind), (phase, aborts.then_some(kind)), "{kind:?}");
        let status = leader.coordinator.status(leader.swarm.0.wall().mono).remove(0);
        assert_eq!(status.problem_kind == ContentMismatch, kind == ContentMismatch);
    }
}

#[test]
fn the_old_bind_keeps_its_name_until_its_node_has_responded() {
    for (refusal, state) in [(None, "behind"), (Some("no space"), "incomplete")] {
        let mut leader = Leader::reversing();
        assert_eq!(leader.finish(refusal), Action::CopyHistory);
        assert_eq!(
            leader.finish(refusal),
            Action::OnStandby(NodeAction::ReuseFiles { written: 1 })
        );
        let record = leader.swarm.standby();
        assert_eq!(
            (record.state().as_str(), record.error.cause.contains("no space")),
            (state, refusal.is_some())
        );
        assert!(leader.renames_bind());
    }
}

#[test]
fn the_old_files_can_be_promoted_if_the_new_holder_dies_before_its_first_round() {
    let mut leader = Leader::reversing();
    leader.finish(None);
    leader.swarm.set_state(2, NodeState::Down);
    (leader.coordinator, leader.running) = (Coordinator::default(), None);
    leader.expect(NodeAction::ReuseFiles { written: 1 });
    leader.swarm.begin(Goal::Promotion).unwrap();
}

#[test]
fn the_history_outlasts_an_outage_of_the_new_holder() {
    let mut leader = Leader::reversing();
    leader.swarm.set_state(2, NodeState::Down);
    (leader.coordinator, leader.running) = (Coordinator::default(), None);
    leader.finish(Some("the history has not arrived"));
    assert_eq!(leader.swarm.standby().phase, Phase::Reversing);
    let problem = leader.coordinator.status(leader.swarm.0.wall().mono).remove(0).problem;
    assert!(problem.to_string().contains("'skep volume release --to pi1 /srv' and"), "{problem}");
    let plan = takeover::plan(leader.swarm.0.manager.store(), NodeId::new(1), &<_>::default());
    assert_eq!((plan.promotions.len(), plan.stranded.len()), (1, 0));
}

#[test]
fn a_shutdown_waits_only_for_a_round_that_follows_its_request() {
    let mut leader = Leader::new();
    leader.finish(None);
    assert_eq!(leader.shut_down(2, 7), Ok(true), "pi2 holds no data");
    for _ in 0..2 {
        assert_eq!(leader.shut_down(1, 7), Ok(false));
        leader.round(None);
    }
    assert_eq!(leader.shut_down(1, 7), Ok(true));
    leader.swarm.set_state(2, NodeState::Down);
    assert_eq!(leader.shut_down(1, 8), Err("/srv, data: pi2 is not connected".to_owned()));
}

#[test]
fn a_shutdown_aborts_a_switchover() {
    let mut leader = Leader::verifying();
    leader.round(None);
    assert_eq!(leader.shut_down(1, 7), Ok(false));
    assert_eq!(leader.swarm.standby().error.cause, "pi1 has shut down");
    leader.round(None);
    assert_eq!(leader.shut_down(1, 7), Ok(true));
}

#[test]
fn an_override_for_damage_counts_for_one_promotion() {
    let mut leader = Leader::new();
    let id = leader.swarm.standby().id;
    leader.swarm.execute(Command::Standby(StandbyCommand::PromoteDamaged { id })).unwrap();
    leader.swarm.run_workers();
    leader.round(Some("cannot read"));
    assert_eq!(leader.finish(Some("read-only")), Action::OnStandby(NodeAction::AcceptDamage));
    leader.swarm.begin(Goal::Promotion).unwrap();
    leader.swarm.run_workers();
    leader.swarm.0.advance(2);
    leader.round(Some("cannot read"));
    leader.expect(NodeAction::CheckCopy);
    leader.expect(NodeAction::Publish);
}
