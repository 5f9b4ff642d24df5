//! Tests of the images that a standby's node fetches.

use skep_base::time::Span;
use skep_model::node::NodeState;
use skep_model::standby::{Freshness, Phase};

use super::volume_moves::Swarm;
use crate::standby::Coordinator;
use crate::standby::io::{Action, Input, Output, Status};

fn status(swarm: &Swarm, coordinator: &Coordinator) -> Status {
    coordinator.status(swarm.0.wall().mono).remove(0)
}

/// Runs the coordinator while every fetch fails.
fn refuse_fetches(swarm: &mut Swarm, coordinator: &mut Coordinator, seconds: u64) {
    let is_fetch = |action: &Action| matches!(action, Action::Prefetch(_));
    swarm.coordinate_with(coordinator, seconds, &is_fetch, <_>::default());
}

#[test]
fn the_first_copy_is_incomplete_until_the_fetch_of_its_image_answers() {
    let (mut swarm, coordinator) = (Swarm::with_standby(None), &mut Coordinator::default());
    swarm.set_freshness(Freshness::Incomplete);
    let (mut inputs, mut fetches) = (vec![Input::Tick], 0);
    while let Some(input) = inputs.pop() {
        let mut out = Vec::new();
        coordinator.step(swarm.0.wall(), input, Some(&swarm.0.manager), &mut out);
        for output in out {
            let Output::Start(operation) = output else {
                panic!("{output:?} precedes the image");
            };
            if matches!(operation.action, Action::Prefetch(_)) {
                fetches += 1;
            } else {
                inputs.push(Input::Finished { id: operation.id, result: Ok(<_>::default()) });
            }
        }
    }
    assert_eq!(fetches, 1);
}

#[test]
fn a_changed_image_is_missing_until_a_fetch_succeeds() {
    let (mut swarm, coordinator) = (Swarm::with_standby(None), &mut Coordinator::default());
    swarm.coordinate(coordinator, 3, None);
    assert!(!status(&swarm, coordinator).lacks_image);

    swarm.0.update_service("db", |it| it.task.container.image = "next".into());
    refuse_fetches(&mut swarm, coordinator, 3);
    let failed = status(&swarm, coordinator);
    assert!(failed.lacks_image && failed.problem.cause.contains("image next"), "{failed:?}");

    swarm.coordinate(coordinator, 5, None);
    let fetched = status(&swarm, coordinator);
    assert_eq!((fetched.lacks_image, fetched.rounds), (false, failed.rounds));
}

#[test]
fn a_new_leader_checks_the_images_although_the_holder_is_down() {
    let (mut swarm, coordinator) = (Swarm::with_standby(None), &mut Coordinator::default());
    swarm.set_state(1, NodeState::Down);
    refuse_fetches(&mut swarm, coordinator, 2);
    assert!(status(&swarm, coordinator).lacks_image);
}

#[test]
fn a_new_leader_reports_no_image_before_it_has_checked() {
    let (swarm, coordinator) = (Swarm::with_standby(None), &mut Coordinator::default());
    coordinator.step(swarm.0.wall(), Input::Tick, Some(&swarm.0.manager), &mut Vec::new());
    assert!(!status(&swarm, coordinator).lacks_image);
}

#[test]
fn a_missing_image_leaves_the_copy_current_for_a_failover() {
    let mut swarm = Swarm::with_standby(Some(Span::from_secs(10)));
    let coordinator = &mut Coordinator::default();
    refuse_fetches(&mut swarm, coordinator, 100);
    assert!(status(&swarm, coordinator).lacks_image);
    let record = swarm.standby();
    assert_eq!((record.phase, record.copied.freshness), (Phase::Copying, Freshness::Current));
}
