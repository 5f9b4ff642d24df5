//! Tests of what the leader does for a revision that `compose update --from` has not finished.

use skep_base::time::Span;
use skep_model::service::ServiceSpec;
use skep_model::standby::{Goal, NodeAction, Phase};
use skep_model::update_labels::{RevisionStep, UpdateLabels};

use super::volume_moves::Swarm;
use crate::standby::Coordinator;
use crate::standby::io::Action;

fn set_step(spec: &mut ServiceSpec, step: Option<RevisionStep>) {
    UpdateLabels::edit(&mut spec.labels, |it| it.revision_step = step);
}

#[test]
fn a_marked_service_keeps_the_spec_from_before_the_revision() {
    let mut swarm = Swarm::with_standby(None);
    let mut update = |image: &str, step| {
        swarm.0.update_service("db", |spec| {
            spec.task.container.image = image.to_owned();
            set_step(spec, step);
        });
        let service = swarm.0.manager.store().services().next().unwrap();
        service.previous_spec.as_ref().unwrap().task.container.image.clone()
    };
    let marked = Some(RevisionStep::default());
    update("one", None);
    assert_eq!(update("two", None), "one");
    let steps = [("two", marked), ("three", marked), ("four", marked), ("four", None)];
    assert_eq!(steps.map(|(image, step)| update(image, step)), ["two"; 4]);
    assert_eq!(update("five", None), "four");
}

#[test]
fn a_failover_spares_the_restore_point_of_a_revision_for_five_minutes() {
    for (restores_data, phase) in [(false, Phase::Stopping(Goal::Failover)), (true, Phase::Copying)]
    {
        let mut swarm = Swarm::with_standby(Some(Span::from_secs(10)));
        let (id, coordinator) = (swarm.standby().id.to_string(), &mut Coordinator::default());
        swarm.0.update_service("db", |spec| {
            set_step(spec, Some(RevisionStep { restores_data, ..RevisionStep::default() }));
            UpdateLabels::edit(&mut spec.labels, |it| {
                it.restore_points.extend([(id.clone(), "1".into())])
            });
        });
        let failing = Some(&Action::OnHolder(NodeAction::CheckDisk));
        swarm.coordinate(coordinator, 290, failing);
        assert_eq!(swarm.standby().phase, phase);
        swarm.coordinate(coordinator, 20, failing);
        assert_eq!(swarm.standby().phase, Phase::Stopping(Goal::Failover));
    }
}
