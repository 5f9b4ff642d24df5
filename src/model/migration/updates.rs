//! Up to feature level 13, `compose update` kept its progress in service labels and in the project's
//! record. This file turns an update that it has left unfinished into a halted rollout.

use std::collections::BTreeSet;

use skep_base::time::{Span, Wall};

use crate::engine;
use crate::folder_result::{FolderResult, Refusal};
use crate::name::Name;
use crate::node::Platform;
use crate::problem::Problem;
use crate::project_record::ProjectRecord;
use crate::revision::AttemptPhase;
use crate::rollout::{Change, Options, Phase, Pin, Plan, Point, Rollout, Step, Target};
use crate::service::{Labels, MountKind, Service, ServiceSpec};

/// The image from before the update. Its presence marked the update as unfinished.
const PREVIOUS_IMAGE: &str = "skep.update.previous-image";
/// A JSON list.
const PREVIOUS_PLATFORMS: &str = "skep.update.previous-platforms";
/// `STANDBY_ID=TIME,` for each restore point.
const RESTORE_POINTS: &str = "skep.update.restore-points";
/// Words that said what a revision had done to the service.
const REVISION_STEP: &str = "skep.update.revision-step";
const POINT_REQUEST: &str = "skep.update.point-request";

const PROGRESS_LABELS: [&str; 5] =
    [PREVIOUS_IMAGE, PREVIOUS_PLATFORMS, RESTORE_POINTS, REVISION_STEP, POINT_REQUEST];

/// The defaults of `compose update`. A command that ends the rollout brings its own.
const OPTIONS: Options = Options {
    restore_data: false,
    wait_timeout: Span::from_secs(600),
    monitor: Span::from_secs(15),
};

/// A project's record keeps such a label of a removed service until the level rises.
#[must_use]
pub fn is_progress_label(key: &str) -> bool {
    PROGRESS_LABELS.contains(&key)
}

/// Returns whether there was one.
pub fn remove_progress_labels(labels: &mut Labels) -> bool {
    let count = labels.len();
    labels.retain(|key, _| !is_progress_label(key));
    labels.len() < count
}

/// Refuses a write of the `compose update` of release 0.10.0, for which the leader no longer keeps the
/// previous specs. Until the level has risen, also refuses to overwrite what that command has left.
///
/// # Errors
/// With the remedy.
pub fn check_update_labels(
    old: Option<&ServiceSpec>,
    new: &ServiceSpec,
    is_level_raised: bool,
) -> Result<(), Problem> {
    let had = |key: &str| old.is_some_and(|old| old.labels.contains_key(key));
    let name = &new.name;
    if let Some(key) =
        PROGRESS_LABELS.iter().find(|key| new.labels.contains_key(**key) && !had(key))
    {
        let cause = format!("the label {key} belongs to the 'compose update' of release 0.10.0");
        let problem = Problem::new(cause);
        return Err(problem.run("upgrade all managers, then run", "skep upgrade --finalize"));
    }
    if !is_level_raised && had(PREVIOUS_IMAGE) && old.is_some_and(|it| !it.has_same_definition(new))
    {
        let cause = format!("release 0.10.0 has left the update of service {name} unfinished");
        return Err(Problem::new(cause)
            .about(name)
            .mention("upgrade all managers, then run", "skep upgrade --finalize")
            .mention(" and", "skep compose update"));
    }
    Ok(())
}

/// The rollout that stands for the project's unfinished update, if it has one. `services` are the
/// project's.
#[must_use]
pub fn unfinished_update(
    project: &str,
    services: &[&Service],
    record: &ProjectRecord,
) -> Option<(Rollout, Plan)> {
    let attempt = record.history.revisions.attempt.as_ref();
    let attempt = attempt.filter(|attempt| attempt.phase != AttemptPhase::First);
    let mut rollout = Rollout {
        id: 1,
        project: project.to_owned(),
        revision: attempt.map(|attempt| attempt.revision),
        options: OPTIONS,
        phase: Phase::Halted,
        ..Rollout::default()
    };
    let mut plan = Plan::default();
    let has_data = services.iter().any(|service| has_writable_mount(&service.spec));
    for service in services {
        if let Some(change) = change_of(service) {
            add_change(&mut rollout, &mut plan, change, &service.spec.labels, has_data);
            if service.spec.stopped {
                rollout.services.stopped.insert(service.spec.name.clone());
            }
        }
    }
    for removed in &record.removed {
        let is_deployed = services.iter().any(|it| it.spec.name.as_str() == removed.name);
        if !is_deployed
            && !record.history.is_retired
            && let Ok(name) = Name::new(&removed.name)
            && let Some(old) = previous_pin(&removed.labels)
        {
            let platforms = removed.placement.platforms.clone();
            let new = Pin { image: removed.image.clone(), platforms, ..Pin::default() };
            let change = change(name, Some(Target::Image(old)), Some(Target::Image(new)));
            add_change(&mut rollout, &mut plan, change, &removed.labels, true);
        }
    }
    if attempt.is_some_and(|attempt| attempt.phase == AttemptPhase::Accepted) {
        let dropped = plan.changes.iter().filter(|change| change.new.is_none());
        plan.steps = dropped.map(|change| Step::Remove(change.service.clone())).collect();
        plan.steps.push(Step::End);
        rollout.phase = Phase::Finishing;
    }
    (!plan.changes.is_empty()).then_some((rollout, plan))
}

/// Removes the progress of an update from a project's record. Returns the refused folder that it had.
pub fn take_update_progress(project: &str, record: &mut ProjectRecord) -> Option<FolderResult> {
    for removed in &mut record.removed {
        remove_progress_labels(&mut removed.labels);
    }
    let revisions = &mut record.history.revisions;
    revisions.attempt.take_if(|attempt| attempt.phase != AttemptPhase::First);
    let refused = revisions.refused.take()?;
    let revision = (!refused.is_project_guessed).then(|| (project.to_owned(), refused.number));
    Some(FolderResult {
        node: refused.node.parse().ok(),
        path: refused.directory,
        project: None,
        refusal: Some(Refusal { revision }),
    })
}

fn has_writable_mount(spec: &ServiceSpec) -> bool {
    let mut mounts = spec.task.container.mounts.iter();
    let has_mount = mounts.any(|it| !it.read_only && !matches!(it.kind, MountKind::Tmpfs { .. }));
    has_mount || !spec.deployment.data.group.is_empty()
}

const fn change(service: Name, old: Option<Target>, new: Option<Target>) -> Change {
    Change { service, old, new, stops_first: false, manifests: Vec::new(), is_server: false }
}

fn step_words(labels: &Labels) -> Option<BTreeSet<&str>> {
    Some(labels.get(REVISION_STEP)?.split(',').collect())
}

fn change_of(service: &Service) -> Option<Change> {
    let (spec, name) = (&service.spec, service.spec.name.clone());
    let Some(words) = step_words(&spec.labels) else {
        let old = Target::Image(previous_pin(&spec.labels)?);
        return Some(change(name, Some(old), Some(Target::Image(Pin::of(spec)))));
    };
    let definition = |spec: &ServiceSpec| {
        let mut spec = spec.clone();
        remove_progress_labels(&mut spec.labels);
        Target::Definition(Box::new(spec))
    };
    // The leader kept the definition from before the revision as the previous spec.
    let previous = service.previous_spec.as_deref().unwrap_or(spec);
    let old = (!words.contains("added")).then(|| definition(previous));
    let new = (!words.contains("dropped")).then(|| definition(spec));
    Some(change(name, old, new))
}

fn previous_pin(labels: &Labels) -> Option<Pin> {
    let image = labels.get(PREVIOUS_IMAGE)?.clone();
    let platforms: Option<Vec<engine::task::Platform>> =
        labels.get(PREVIOUS_PLATFORMS).and_then(|text| serde_json::from_str(text).ok());
    let platforms = platforms.into_iter().flatten();
    let platforms =
        platforms.map(|it| Platform { os: it.os, arch: it.architecture, variant: String::new() });
    Some(Pin { image, platforms: platforms.collect(), dependencies_checksum: None })
}

/// An update of images did not record whether a service had data, so `has_data` decides that.
fn add_change(
    rollout: &mut Rollout,
    plan: &mut Plan,
    change: Change,
    labels: &Labels,
    has_data: bool,
) {
    let points = labels.get(RESTORE_POINTS).into_iter().flat_map(|text| text.split(','));
    let points = Vec::from_iter(points.filter_map(parse_point));
    let has_migrated = step_words(labels).map(|words| words.contains("migrated"));
    rollout.may_have_migrated |= has_migrated.unwrap_or(has_data || !points.is_empty());
    for point in points {
        if !plan.standbys.contains(&point.standby) {
            plan.standbys.push(point.standby);
            rollout.points.push(point);
        }
    }
    rollout.services.written.insert(change.service.clone());
    rollout.services.tried.insert(change.service.clone());
    plan.changes.push(change);
}

fn parse_point(text: &str) -> Option<Point> {
    let (standby, time) = text.split_once('=')?;
    let micros = time.parse::<jiff::Timestamp>().ok()?.as_microsecond();
    Some(Point {
        standby: standby.parse().ok()?,
        number: None,
        time: Wall(micros.try_into().ok()?),
    })
}
