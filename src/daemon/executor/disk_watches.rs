//! Watches the disks in fstab that running tasks use.
//!
//! Each such disk has one thread, which sleeps until a mount or a device changes. The tasks of a disk
//! that is gone stop, and then wait for it ([`super::mount_waits`]).

use std::sync::Arc;

use skep_archive::mounts::Mounted;
use skep_base::id::TaskId;
use skep_host::install::systemd;
use skep_host::runtime::Runtime;
use skep_logic::worker::io::Input;
use skep_os::mount_table;

use super::ExecutorEvent;
use crate::sink::Sink;

/// Each task with each of its disks. A thread exits when no task holds its disk.
#[derive(Debug, Default)]
pub(crate) struct DiskWatches(Vec<(TaskId, Arc<Mounted>)>);

/// Reports the disks of a task that runs. It may block on a file system.
pub(super) fn find(runtime: &Runtime, task: TaskId, events: &Sink<ExecutorEvent>) {
    match runtime.disks_of(task) {
        Ok(disks) if disks.is_empty() => {}
        Ok(disks) => _ = events.send_blocking(ExecutorEvent::UsesDisks { task, disks }),
        Err(err) => log_chain!(warn, err, "cannot watch the disks of task {task}"),
    }
}

impl DiskWatches {
    pub(crate) fn add(&mut self, task: TaskId, disks: Vec<Mounted>, events: &Sink<ExecutorEvent>) {
        for disk in disks {
            let watched = self.0.iter().find(|it| *it.1 == disk).map(|it| Arc::clone(&it.1));
            self.0.push((task, watched.unwrap_or_else(|| watch(disk, events.clone()))));
        }
    }

    pub(crate) fn remove(&mut self, task: TaskId) {
        self.0.retain(|it| it.0 != task);
    }

    /// Returns the inputs that stop the tasks of this disk.
    pub(crate) fn lost(&mut self, disk: &Mounted) -> Vec<Input> {
        let users = self.0.extract_if(.., |it| *it.1 == *disk);
        users.map(|(task, _)| Input::DiskLost { task }).collect()
    }
}

fn watch(disk: Mounted, events: Sink<ExecutorEvent>) -> Arc<Mounted> {
    let shared = Arc::new(disk.clone());
    let users = Arc::downgrade(&shared);
    let run = move || {
        let point = &disk.point;
        log_err_chain!(
            warn,
            systemd::stop_before_unmounting(point),
            "{point:?} may be unmounted too early at a shutdown"
        );
        match mount_table::wait_for_loss(&disk, || users.strong_count() > 0) {
            Err(err) => log::warn!("cannot watch {point:?}: {err}"),
            Ok(()) if users.strong_count() == 0 => {}
            Ok(()) => {
                log::warn!("{point:?} is no longer mounted: stopping its tasks");
                _ = events.send_blocking(ExecutorEvent::DiskLost(disk));
            }
        }
    };
    let thread = std::thread::Builder::new().name("disk-watch".to_owned()).spawn(run);
    log_err!(warn, thread.map(drop), "cannot watch a disk");
    shared
}
