//! Reports the commands that have left a project halfway, each with the command that ends the alarm.

use skep_model::label;
use skep_model::problem::{Problem, argument};
use skep_model::project_record::ProjectRecord;
use skep_model::revision::{AttemptPhase, Refusal};
use skep_model::service::Service;
use skep_model::update_labels::UpdateLabels;

use super::Project;
use crate::data::Catalog;

impl<'a> Project<'a> {
    pub(super) fn stopped_by_backup(&self) -> impl Iterator<Item = &'a Service> {
        let services = self.services.iter().copied();
        services.filter(|service| self.record.history.is_stopped_by_backup(service))
    }

    /// Says that the project does not run the newest revision that it has been given. The services
    /// report an unfinished revision that follows no failure.
    pub(super) fn revision_problem(&self) -> Option<Problem> {
        let revisions = &self.record.history.revisions;
        let first = revisions.attempt.as_ref().filter(|it| it.phase == AttemptPhase::First);
        let compose = self.command();
        if let Some(unfinished) = revisions.unfinished().filter(|_| first.is_none()) {
            let problem = Problem::new(format!("revision {} is unfinished", unfinished.number));
            let problem = problem.run("wait for it, or run", format!("{compose} update"));
            return (!revisions.failed.is_empty()).then_some(problem);
        }
        let mut remedy = "send a newer one, or fix the cause and run";
        let (cause, flag) = match (first, revisions.failed.last(), revisions.current) {
            (Some(first), ..) => {
                (format!("revision {} does not work yet", first.revision.number), "")
            }
            // If its number is unreadable, a newer revision from elsewhere does not end this alarm.
            (.., Some(current))
                if let Some(refusal) = &revisions.refused
                    && refusal.number == current.number =>
            {
                remedy = "undo the change, or put a newer revision there. If you remove that \
                          folder instead, name a good one in";
                let (number, folder) = (refusal.number, describe_folder(self.catalog, refusal));
                let cause = format!(
                    "{folder} differs from revision {number}, and has no readable higher number"
                );
                (cause, " --retry")
            }
            _ if let Some(refusal) = &revisions.refused => {
                remedy = "fix the cause, or send a newer one. If you remove that folder instead, \
                          name a good one in";
                (describe_refusal(self.catalog, refusal), " --retry")
            }
            (_, Some(failed), _) => (format!("revision {} has failed", failed.number), " --retry"),
            (.., Some(current)) if revisions.lacks_files && revisions.attempt.is_none() => {
                (format!("revision {} lacks its stored files or its standbys", current.number), "")
            }
            _ => return None,
        };
        // Without this option, another failure would leave the data half migrated.
        let has_standby = self.parts.iter().any(|part| !self.standbys_of(part).is_empty());
        let restore = if has_standby { " --restore-data" } else { "" };
        let command = format!("skep compose update --from DIR{restore}{flag}");
        Some(Problem::new(cause).run(remedy, command))
    }

    /// Names the services that `compose backup --stop` has not started again.
    pub(super) fn backup_problem(&self) -> Option<Problem> {
        let keys =
            self.stopped_by_backup().filter_map(|service| label::SERVICE.get(&service.spec.labels));
        let mut keys = Vec::from_iter(keys.map(argument));
        keys.sort_unstable();
        (!keys.is_empty()).then(|| {
            Problem::new(format!("a backup has stopped {}, and has not ended", keys.join(", ")))
                .run(
                    "unless it still runs on another manager, run",
                    format!("{} start {}", self.command(), keys.join(" ")),
                )
        })
    }
}

fn describe_folder(catalog: &Catalog<'_>, refusal: &Refusal) -> String {
    let node = refusal.node.parse().map(|id| catalog.node_name(id));
    format!("{} on {}", argument(&refusal.directory), node.as_ref().unwrap_or(&refusal.node))
}

fn describe_refusal(catalog: &Catalog<'_>, refusal: &Refusal) -> String {
    let folder = describe_folder(catalog, refusal);
    format!("revision {} was refused before any change, from {folder}", refusal.number)
}

/// The problem of a project without services. While it has some, they report an unfinished update.
pub(super) fn problem_while_down(
    catalog: &Catalog<'_>,
    name: &str,
    record: &ProjectRecord,
) -> Option<Problem> {
    let command = format!("skep compose -p {}", argument(name));
    if !record.restoring.is_empty() {
        return Some(
            Problem::new("its restore has not ended")
                .separated_by(". ")
                .mention(
                    "If you no longer need its volumes, run",
                    format!("{command} down --volumes"),
                )
                .mention(
                    ". Otherwise wait for it, or run",
                    format!("{command} restore {}", argument(&record.restoring)),
                )
                .advise(" in its folder"),
        );
    }
    if let Some(refusal) = &record.history.revisions.refused {
        let problem = Problem::new(describe_refusal(catalog, refusal));
        let problem = problem.mention("fix the cause and run", "skep compose update --from DIR");
        return Some(problem.mention(", or give it up with", format!("{command} down")));
    }
    let mut removed = record.removed.iter();
    let service = removed.find(|service| UpdateLabels::read(&service.labels).is_unfinished())?;
    (!record.history.is_retired).then(|| {
        Problem::new(format!(
            "it is down, and the update of {} is unfinished, so its data may be half migrated",
            service.name
        ))
        .about(&service.name)
        .separated_by(". ")
        .mention("If you no longer need its volumes, run", format!("{command} down --volumes"))
        .mention(". Otherwise restore a backup, or run", format!("{command} create"))
        .mention(" in its folder, and then", format!("{command} update"))
        .advise(" for the choices")
    })
}
