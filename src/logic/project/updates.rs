//! Reports a project's rollout, its revisions and its refused folders. Each alarm names the command
//! that ends it.

use skep_model::engine::project::ProjectNotice;
use skep_model::engine::rollout::{
    ChangeStatus, RolloutEvent, RolloutOptions, RolloutPoint, RolloutStatus,
};
use skep_model::folder_result::FolderResult;
use skep_model::problem::{Problem, argument};
use skep_model::rollout::{Change, Event, Phase, Point, Rollout};
use skep_model::standby::Standby;

use super::Project;
use crate::data::Catalog;
use crate::store::StoredRollout;

/// A rollout as the API shows it. It lists only the restore points that a standby may still have.
#[must_use]
pub fn rollout_status(stored: &StoredRollout, standbys: &[Standby]) -> RolloutStatus {
    let (rollout, failure) = (&stored.state, stored.state.failure.as_ref());
    let services = &rollout.services;
    let change = |Change { service, old, .. }: &Change| ChangeStatus {
        service: service.to_string(),
        previous_image: old.as_ref().map(|old| old.image().to_owned()).unwrap_or_default(),
        is_written: services.written.contains(service) || services.stopped.contains(service),
    };
    // A promotion gives the standby another ID.
    let is_kept = |point: &Point| standbys.iter().any(|standby| standby.id == point.standby);
    let points = if rollout.points.iter().all(is_kept) { &rollout.points[..] } else { &[] };
    let point =
        |it: &Point| RolloutPoint { standby: it.standby.to_string(), time: it.time.to_string() };
    let event = |Event { kind, subject, detail }| RolloutEvent {
        kind,
        subject,
        detail,
        details: Vec::new(),
    };
    RolloutStatus {
        id: rollout.id.to_string(),
        phase: rollout.phase,
        revision: rollout.revision,
        options: RolloutOptions {
            restore_data: rollout.options.restore_data,
            wait_timeout_secs: rollout.options.wait_timeout.as_std().as_secs(),
            monitor_secs: rollout.options.monitor.as_std().as_secs(),
        },
        changes: stored.plan.changes.iter().map(change).collect(),
        may_have_migrated: rollout.may_have_migrated,
        points: points.iter().map(point).collect(),
        cause: failure.map(|it| it.cause),
        failure: failure.map(|it| it.problem.clone()).unwrap_or_default(),
        failed_service: failure
            .and_then(|it| it.service.as_ref())
            .map_or_default(|it| it.to_string()),
        failed_task: failure.and_then(|it| it.task).map_or_default(|it| it.to_string()),
        rollback_failure: rollout.rollback_failure.clone(),
        events: rollout.events.iter().cloned().map(event).collect(),
        details: Vec::new(),
    }
}

pub(super) fn rollout_of<'a>(catalog: &Catalog<'a>, project: &str) -> Option<&'a StoredRollout> {
    catalog.rollouts.iter().find(|stored| stored.state.project == project)
}

/// The refused folders, apart from those of removed nodes.
fn refusals<'a>(catalog: &'a Catalog<'_>) -> impl Iterator<Item = &'a FolderResult> {
    let results = catalog.folder_results.0.iter().filter(|result| result.refusal.is_some());
    results.filter(|result| result.node.is_none_or(|node| catalog.store.node(node).is_some()))
}

impl Project<'_> {
    pub(super) fn rollout_status(&self) -> Option<RolloutStatus> {
        Some(rollout_status(rollout_of(self.catalog, self.name)?, self.catalog.standbys()))
    }

    /// Describes the running rollout, which may be delaying the project's clients.
    pub(super) fn running_update(&self) -> Option<Problem> {
        let rollout = &rollout_of(self.catalog, self.name)?.state;
        let state =
            if rollout.closure.is_some() { "has closed it to its clients" } else { "is running" };
        let problem = Problem::new(format!("an update of project {} {state}", self.name));
        rollout
            .phase
            .is_running()
            .then(|| problem.mention("follow it with", format!("{} update", self.command())))
    }

    /// As in `7 (8 failed)`. A refused folder without a readable number counts as the current one.
    pub(super) fn revision_summary(&self) -> String {
        let revisions = &self.record.history.revisions;
        let rollout = rollout_of(self.catalog, self.name);
        let current = revisions.current.map(|revision| revision.number);
        let refused = refusals(self.catalog).filter(|result| result.is_refusal_for(self.name));
        let numbers = refused.filter_map(|it| it.refused_number().or(current));
        revisions.summary(rollout.and_then(|it| it.state.unfinished_revision()), numbers.max())
    }

    /// Says that the project's update has halted, or that it does not run the newest revision that it
    /// has been given. A running rollout needs nobody.
    pub(super) fn update_problem(&self) -> Option<Problem> {
        let revisions = &self.record.history.revisions;
        match rollout_of(self.catalog, self.name).map(|stored| &*stored.state) {
            Some(rollout) if rollout.phase.is_running() => return None,
            Some(rollout) if rollout.phase == Phase::Halted => return Some(self.halted(rollout)),
            _ => {}
        }
        let (cause, flag) = match (revisions.first(), revisions.failed.last(), revisions.current) {
            (Some(first), ..) => (format!("revision {} does not work yet", first.number), ""),
            (_, Some(failed), _) => (format!("revision {} has failed", failed.number), " --retry"),
            (.., Some(current)) if revisions.lacks_files => {
                (format!("revision {} lacks its standbys or its labels", current.number), "")
            }
            _ => return None,
        };
        let command = format!("{}{flag}", self.revision_command());
        Some(Problem::new(cause).run("send a newer one, or fix the cause and run", command))
    }

    fn revision_command(&self) -> String {
        // Without this option, another failure would leave the data half migrated.
        let has_standby = self.parts.iter().any(|part| !self.standbys_of(part).is_empty());
        format!(
            "skep compose update --from DIR{}",
            if has_standby { " --restore-data" } else { "" }
        )
    }

    fn halted(&self, rollout: &Rollout) -> Problem {
        let subject = match rollout.revision {
            Some(revision) => format!("revision {}", revision.number),
            None => "the update of its images".to_owned(),
        };
        let (problem, update) = (
            Problem::new(format!("{subject} is unfinished")),
            format!("{} update", self.command()),
        );
        let points = self.rollout_status().map(|status| status.points).unwrap_or_default();
        match points.iter().map(|point| &point.time).min() {
            Some(time) if rollout.may_have_migrated => {
                problem.mention("see the choices with", &update).mention(
                    format!(". To restore the earlier data, and lose all writes since {time}, run"),
                    format!("{update} --rollback --restore-data"),
                )
            }
            _ => problem.run("repair it, or see the choices, with", update),
        }
    }
}

/// One notice for each refused folder. It has no name if the folder has never shown its project.
pub(super) fn refusal_notices(catalog: &Catalog<'_>) -> Vec<ProjectNotice> {
    let notice = |result: &FolderResult| {
        let path = argument(&result.path);
        let folder = match result.node {
            Some(node) => format!("{path} on {}", catalog.node_name(node)),
            None => format!("{path} on a client's machine"),
        };
        let name = result.refused_project().unwrap_or_default();
        let project = Project::new(catalog, name, &[]);
        let current = project.record.history.revisions.current.map(|revision| revision.number);
        let (cause, remedy) = match result.refused_number() {
            Some(number) if Some(number) == current => (
                format!("{folder} differs from revision {number}, and has no higher number"),
                "undo the change, or put a newer revision there",
            ),
            Some(number) => (
                format!("revision {number} was refused before any change, from {folder}"),
                "fix the cause, or send a newer one",
            ),
            None => (
                format!("{folder} was refused before any change, because its files do not load"),
                "fix the cause, or put a good revision there",
            ),
        };
        let remedy = format!("{remedy}. If you remove that folder instead, name a good one in");
        let mut problem =
            Problem::new(cause).mention(remedy, format!("{} --retry", project.revision_command()));
        if !name.is_empty() && project.services.is_empty() {
            problem =
                problem.mention(", or give it up with", format!("{} down", project.command()));
        }
        ProjectNotice { name: name.to_owned(), revision_problem: problem, ..<_>::default() }
    };
    refusals(catalog).map(notice).collect()
}
