//! Resolves the names of containers.
//!
//! A container's ID means its current task. Another ID or a full task name means that one task.
//! Every other name means a slot, and so survives the replacement of its task.
//!
//! A name that matches several slots is an error that lists them.

use std::sync::Arc;

use skep_base::id::TaskId;
use skep_logic::view::View;
use skep_model::task::{Task, TaskState};

use super::no_container;
use crate::errors::ApiError;
use crate::handlers::task;

/// An error lists this many of the containers that an ambiguous name matches.
const CHOICES_MAX: usize = 20;

/// Finds the task that `name_or_id` means. Names take precedence over ID prefixes, so that `stop db`
/// never stops an unrelated container.
pub(in crate::handlers) fn lookup<'a>(
    view: &'a View,
    name_or_id: &str,
) -> Result<&'a Task, ApiError> {
    let name = name_or_id.trim_start_matches('/');
    let rules: [&dyn Fn(&Task) -> bool; 5] = [
        &|task| task.container_id().to_string() == name,
        &|task| task.id.to_string() == name || task.container_name() == name,
        &|task| task.slot_name() == name,
        &|task| {
            !task.is_removed_container()
                && (task.display_name() == name || declared_name(view, task) == Some(name))
        },
        &|task| task.service_name.as_str() == name,
    ];
    for matches in rules {
        match current_tasks(view, matches)[..] {
            [] => {}
            [task] => return Ok(task),
            ref several => return Err(ambiguous(name, several)),
        }
    }
    if is_service(view, name) {
        return Err(no_container(name));
    }
    let task = by_prefix(view, name)?;
    // A worker's view has no services, so `db` may be the name of one that runs elsewhere.
    if view.services.is_empty() && name.len() < 4 && name.starts_with(char::is_alphabetic) {
        return Err(no_container(&format!("{name} (type at least four characters of an ID)")));
    }
    Ok(task)
}

fn by_prefix<'a>(view: &'a View, prefix: &str) -> Result<&'a Task, ApiError> {
    let has_prefix = |id: TaskId| !prefix.is_empty() && id.to_string().starts_with(prefix);
    let mut matching =
        view.tasks.iter().filter(|it| has_prefix(it.id) || has_prefix(it.container_id()));
    if let [task] = current_tasks(view, &|it| has_prefix(it.container_id()))[..]
        && matching.all(|it| it.container_id() == task.container_id())
    {
        return Ok(task);
    }
    let found = task::lookup_in(&view.tasks, prefix);
    let task = found.map_err(|it| if it.status == 404 { no_container(prefix) } else { it })?;
    let is_other =
        |it: &Task| it.container_id() != task.container_id() && has_prefix(it.container_id());
    match current_tasks(view, &is_other)[..] {
        [] => Ok(task),
        ref others => Err(ambiguous(prefix, &[&[task], others].concat())),
    }
}

pub(super) fn is_service(view: &View, name: &str) -> bool {
    view.services.iter().any(|service| service.spec.name.as_str() == name)
}

/// The `container_name` in the file. A service's deployment can be newer than its task's copy.
fn declared_name<'a>(view: &'a View, task: &'a Task) -> Option<&'a str> {
    let service = view.services.iter().find(|service| service.id == task.service);
    let deployment = service.map_or(&task.deployment, |service| &service.spec.deployment);
    let names = [&task.spec.container.options.name, &deployment.container_name];
    names.into_iter().map(String::as_str).find(|name| !name.is_empty())
}

/// One task for each slot that matches: the running one, else the last that ran, else the newest.
/// A slot that is shut down or being removed counts only if no other one matches.
fn current_tasks<'a>(view: &'a View, matches: &dyn Fn(&Task) -> bool) -> Vec<&'a Task> {
    // Only a global service has a slot on each node. The job of `compose run` has one container.
    let is_global = |task: &Task| task.slot == 0 && !task.kind().is_one_off();
    let slot = |task: &Task| (task.service, task.slot, task.node.filter(|_| is_global(task)));
    let rank = |task: &&Task| {
        let is_current = task.should_run() && task.has_running_container();
        (
            is_current.then_some(task.status.state),
            task.has_run(),
            task.meta.created,
            task.status.timestamp,
        )
    };
    let mut tasks: Vec<&Task> =
        view.tasks.iter().map(Arc::as_ref).filter(|it| matches(it)).collect();
    tasks.sort_unstable_by_key(|task| slot(task));
    let slots = || tasks.chunk_by(|a, b| slot(a) == slot(b));
    let relevance = |tasks: &[&Task]| {
        tasks.iter().map(|it| (it.should_run(), it.desired != TaskState::Remove)).max()
    };
    let highest = slots().filter_map(relevance).max();
    let relevant = slots().filter(|tasks| relevance(tasks) == highest);
    relevant.filter_map(|tasks| tasks.iter().copied().max_by_key(rank)).collect()
}

fn ambiguous(name: &str, tasks: &[&Task]) -> ApiError {
    let choices: Vec<_> = tasks.iter().take(CHOICES_MAX).map(|task| task.slot_name()).collect();
    let (count, choices) = (tasks.len(), choices.join(", "));
    ApiError::invalid(format!(
        "container {name} is ambiguous ({count} matches found): use one of {choices}"
    ))
}

#[cfg(test)]
mod tests {
    use skep_model::fixture;

    use super::*;

    #[test]
    fn a_removed_container_frees_its_name_before_its_node_has_deleted_it() {
        let mut task = fixture::task();
        fixture::mark_compose(&mut task.spec.container, "run-blog", "container", false);
        task.spec.container.options.name = "blog".to_owned();
        for (desired, is_found) in [(TaskState::Shutdown, true), (TaskState::Remove, false)] {
            let tasks = vec![Task { desired, ..task.clone() }.into()];
            assert_eq!(lookup(&View { tasks, ..View::default() }, "blog").is_ok(), is_found);
        }
    }

    #[test]
    fn a_short_word_is_an_id_prefix_only_if_all_services_are_known() {
        let task = |id: &str| Task { id: format!("{id:0<25}").parse().unwrap(), ..fixture::task() };
        let worker =
            View { tasks: vec![task("db12").into(), task("3f").into()], ..View::default() };
        let manager = View { services: vec![fixture::service().into()], ..worker.clone() };
        for (name, on_worker) in [("db", false), ("db1", false), ("db12", true), ("3f", true)] {
            assert_eq!(lookup(&worker, name).is_ok(), on_worker, "{name}");
            assert!(lookup(&manager, name).is_ok(), "{name}");
        }
    }
}
