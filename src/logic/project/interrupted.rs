//! Reports the commands that have left a project halfway, each with the command that ends the alarm.

use skep_model::label;
use skep_model::project_record::ProjectRecord;
use skep_model::service::Service;
use skep_model::update_labels::UpdateLabels;
use skep_model::volume::argument;

use super::Project;

impl<'a> Project<'a> {
    pub(super) fn stopped_by_backup(&self) -> impl Iterator<Item = &'a Service> {
        let services = self.services.iter().copied();
        services.filter(|service| self.record.history.is_stopped_by_backup(service))
    }

    /// Names the services that `compose backup --stop` has not started again.
    pub(super) fn backup_problem(&self) -> Option<String> {
        let keys =
            self.stopped_by_backup().filter_map(|service| label::SERVICE.get(&service.spec.labels));
        let mut keys = Vec::from_iter(keys.map(argument));
        keys.sort_unstable();
        (!keys.is_empty()).then(|| {
            format!(
                "a backup has stopped {}, and has not ended: unless it still runs on another \
                 manager, run '{} start {}'",
                keys.join(", "),
                self.command(),
                keys.join(" ")
            )
        })
    }
}

/// The problem of a project without services. While it has some, they report an unfinished update.
pub(super) fn problem_while_down(name: &str, record: &ProjectRecord) -> Option<String> {
    let command = format!("skep compose -p {}", argument(name));
    if !record.restoring.is_empty() {
        return Some(format!(
            "its restore has not ended. If you no longer need its volumes, run '{command} down \
             --volumes'. Otherwise wait for it, or run '{command} restore {}' in its folder",
            argument(&record.restoring)
        ));
    }
    let mut removed = record.removed.iter();
    let service = removed.find(|service| UpdateLabels::read(&service.labels).is_unfinished())?;
    (!record.history.is_retired).then(|| {
        format!(
            "it is down, and the update of {} is unfinished, so its data may be half migrated. If \
             you no longer need its volumes, run '{command} down --volumes'. Otherwise restore a \
             backup, or run '{command} create' in its folder, and then '{command} update' for the \
             choices",
            service.name
        )
    })
}
