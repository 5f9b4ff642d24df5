//! Finds the data of this node that is on a read-only or volatile file system.

use std::path::Path;
use std::sync::Arc;

use skep_base::id::NodeId;
use skep_host::data::DataStore;
use skep_host::data::defect::Defect;
use skep_logic::data::written_data;
use skep_model::data_name::DataName;
use skep_model::engine::diagnosis::{KIND_DATA_ROOT, KIND_STORAGE, Warning};
use skep_model::node::Role;
use skep_model::problem::{Problem, argument};
use skep_model::task::Task;
use skep_os::hostname;

use crate::host::Host;
use crate::storage::node_files;

/// The defect of the data root, if it keeps tasks from starting.
pub(crate) fn blocking(data_root: &Path) -> Option<Defect> {
    Defect::of_data_root(data_root).filter(|defect| defect.blocks_tasks())
}

/// The warnings about the data root, and about the data that these local tasks write. `member` has
/// this node's ID and role while it is in a swarm.
pub(crate) fn warnings(
    host: &Host,
    member: Option<(NodeId, Role)>,
    tasks: &[Arc<Task>],
) -> Vec<Warning> {
    let root_defect = Defect::of_data_root(host.data.path());
    let mut warnings = Vec::from_iter(root_defect.map(|defect| {
        let kind = if defect.blocks_tasks() { KIND_DATA_ROOT } else { KIND_STORAGE };
        let problem = match (defect, member) {
            (Defect::ReadOnly, Some((node, role))) => {
                let managers = node_files::read_managers(&host.data).unwrap_or_default();
                let others = managers.iter().filter(|it| it.node != node).count();
                let cause = defect.describe_data_root(host.data.path());
                with_rescue(
                    cause,
                    (role == Role::Manager).then_some(others),
                    &argument(&hostname::read()),
                )
            }
            _ => defect.in_data_root(host.data.path()),
        };
        Warning::new(kind, problem)
    }));
    // The warning about the data root covers its volumes. If it is read-only, only that warning
    // has the right way to rescue any data.
    let is_uncovered = |name: &DataName| match root_defect {
        Some(Defect::ReadOnly) => false,
        Some(Defect::Overlay | Defect::InMemory) => name.is_bind(),
        None => true,
    };
    for task in tasks.iter().filter(|task| task.should_run()) {
        for problem in of_task(&host.data_store, task, is_uncovered) {
            let service = task.service_name.to_string();
            let warning = Warning { service, ..Warning::new(KIND_STORAGE, problem) };
            if warnings.iter().all(|known| known.text != warning.text) {
                warnings.push(warning);
            }
        }
    }
    warnings
}

/// Adds the way to rescue the data of the read-only node `name`. If that is a manager, it depends on
/// the number of `other_managers`, because a move needs a quorum that can write.
fn with_rescue(cause: String, other_managers: Option<usize>, name: &str) -> Problem {
    let problem = Problem::new(cause)
        .separated_by(". ")
        .advise("Do not restart this node while it has data to rescue.");
    let problem = match other_managers {
        Some(0) => problem
            .mention(
                " The cluster cannot change, so save it to another disk with",
                "skep backup FILE",
            )
            .mention(" and", "skep compose backup FOLDER")
            .mention(". Then switch this node off, and on a worker run", "skep takeover FILE")
            .mention(" and", "skep compose restore FOLDER"),
        Some(1) => problem
            .mention(" Save each volume to another disk with", "skep volume export -o FILE VOLUME")
            .mention(". If the other manager leads, run", format!("skep node demote {name}"))
            .mention(" and", "skep compose move NODE")
            .mention(" there. Otherwise switch this node off, and run", "skep takeover")
            .advise(" on the other. Import the exports afterwards, because a standby may be older"),
        Some(_) | None => problem
            .mention(" On a manager, run", "skep compose move NODE")
            .mention(" or", "skep volume move VOLUME NODE")
            .advise(". Then switch this node off, and replace its disk"),
    };
    problem.mention(". See", "skep help recovery")
}

/// The problems of the selected volumes and claimed bind sources that the task mounts writable.
pub(crate) fn of_task(
    data_store: &DataStore,
    task: &Task,
    is_selected: impl Fn(&DataName) -> bool,
) -> Vec<Problem> {
    let names = written_data(task).into_iter().filter(is_selected);
    let problem = |name: DataName| {
        Some(data_store.volumes().defect(&name)?.in_data(task.service_name.as_str(), &name))
    };
    names.filter_map(problem).collect()
}
