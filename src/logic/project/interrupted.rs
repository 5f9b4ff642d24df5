//! Reports the commands that have left a project halfway, each with the command that ends the alarm.

use skep_model::label;
use skep_model::problem::{Problem, argument};
use skep_model::project_record::ProjectRecord;
use skep_model::rollout::Phase;
use skep_model::service::Service;

use super::Project;
use super::updates::rollout_of;
use crate::data::Catalog;

impl<'a> Project<'a> {
    pub(super) fn stopped_by_backup(&self) -> impl Iterator<Item = &'a Service> {
        let services = self.services.iter().copied();
        services.filter(|service| self.record.history.is_stopped_by_backup(service))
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

/// The problem of a project without services.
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
    let rollout = &rollout_of(catalog, name)?.state;
    let service = rollout.services.written.first()?;
    let is_half_migrated = rollout.phase == Phase::Halted && rollout.may_have_migrated;
    (is_half_migrated && !record.history.is_retired).then(|| {
        let problem = Problem::new(format!(
            "it is down, and the update of {service} is unfinished, so its data may be half migrated"
        ))
        .about(service)
        .separated_by(". ")
        .mention("If you no longer need its volumes, run", format!("{command} down --volumes"));
        if rollout.revision.is_some() {
            let up = format!("{command} up -d --trust-folder");
            return problem.mention(". Otherwise restore a backup, or run", up).advise(" in the folder of a good revision");
        }
        problem.mention(". Otherwise restore a backup, or run", format!("{command} create"))
        .mention(" in its folder, and then", format!("{command} update"))
        .advise(" for the choices")
    })
}
