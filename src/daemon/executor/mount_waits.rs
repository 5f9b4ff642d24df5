//! Wakes tasks that wait for a file system to be mounted.
//!
//! Each awaited mount point has one thread, which sleeps until the kernel's mount table changes.
//!
//! The wait has no time limit. After a reboot, a waiting task keeps the state Running and shows the
//! wait as its error.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use skep_base::id::TaskId;
use skep_logic::worker::io::{Input, Outcome};
use skep_os::mount_table;

use super::ExecutorEvent;
use crate::sink::Sink;

/// The mount point of each waiting task. A thread exits when no task holds its mount point.
#[derive(Debug, Default)]
pub(crate) struct MountWaits(BTreeMap<TaskId, Arc<String>>);

impl MountWaits {
    /// Starts or ends the task's wait according to the outcome of its latest action. Returns the
    /// outcome for the worker.
    pub(crate) fn update(
        &mut self,
        task: TaskId,
        outcome: Outcome,
        events: &Sink<ExecutorEvent>,
    ) -> Outcome {
        let Outcome::AwaitsMount { point, err } = &outcome else {
            if matches!(outcome, Outcome::Cleaned | Outcome::Removed) {
                self.0.remove(&task);
            }
            return outcome;
        };
        let watched = self.0.values().find(|it| ***it == *point).cloned();
        match watched.map_or_else(|| watch(point, events.clone()), Ok) {
            Ok(point) => {
                self.0.insert(task, point);
                outcome
            }
            Err(cause) => {
                let err = err.clone().suffixed(&format!("; cannot start a thread: {cause}"));
                Outcome::Failed { err, temporary: true, starting: false }
            }
        }
    }

    /// Ends the wait of all tasks for this mount point.
    pub(crate) fn mounted(&mut self, point: &str) -> Vec<Input> {
        let woken = self.0.extract_if(.., |_, awaited| **awaited == point);
        woken.map(|(task, _)| Input::Mounted { task }).collect()
    }
}

fn watch(point: &str, events: Sink<ExecutorEvent>) -> io::Result<Arc<String>> {
    let shared = Arc::new(point.to_owned());
    let (point, waiters) = (point.to_owned(), Arc::downgrade(&shared));
    log::info!("waiting for {point:?} to be mounted");
    std::thread::Builder::new().name("mount-wait".to_owned()).spawn(move || {
        if let Err(err) = mount_table::wait_for(Path::new(&point), || waiters.strong_count() > 0) {
            // The tasks check again, and report the error if it lasts.
            log::warn!("cannot watch the mount table: {err}");
        }
        if !events.send_blocking(ExecutorEvent::Mounted { point }) {
            log::debug!("a file system was mounted after the daemon stopped");
        }
    })?;
    Ok(shared)
}
