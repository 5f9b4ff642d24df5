//! Finds the data of this node that is on a read-only or volatile file system.

use std::path::Path;
use std::sync::Arc;

use skep_host::data::DataStore;
use skep_host::data::defect::Defect;
use skep_logic::data::written_data;
use skep_model::data_name::DataName;
use skep_model::engine::diagnosis::{KIND_DATA_ROOT, KIND_STORAGE, Warning};
use skep_model::problem::Problem;
use skep_model::task::Task;

use crate::host::Host;

/// The defect of the data root, if it keeps tasks from starting.
pub(crate) fn blocking(data_root: &Path) -> Option<Defect> {
    Defect::of_data_root(data_root).filter(|defect| defect.blocks_tasks())
}

/// The warnings about the data root, and about the data that these local tasks write.
pub(crate) fn warnings(host: &Host, tasks: &[Arc<Task>]) -> Vec<Warning> {
    let root_defect = Defect::of_data_root(host.data.path());
    let mut warnings = Vec::from_iter(root_defect.map(|defect| {
        let kind = if defect.blocks_tasks() { KIND_DATA_ROOT } else { KIND_STORAGE };
        Warning::new(kind, defect.in_data_root(host.data.path()))
    }));
    // The warning about the data root covers its volumes.
    let is_uncovered = |name: &DataName| name.is_bind() || root_defect.is_none();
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
