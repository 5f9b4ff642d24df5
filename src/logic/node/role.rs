//! Creates and deletes a manager's files as the role in the node's certificate changes.
//!
//! **Invariant:** a manager that has stopped never runs on its log again. The log is deleted, and
//! the next manager receives the cluster's state from the leader. A removed node keeps its files
//! until it leaves, so its log is only marked as retired.

use skep_model::node::Role;

use super::io::{Output, StorageJob};

#[derive(Debug)]
pub(super) struct RoleState {
    /// The role in the node's certificate.
    pub(super) certified: Role,
    /// A log exists once the running job has ended.
    has_log: bool,
    is_job_running: bool,
}

impl RoleState {
    pub(super) const fn new(is_manager: bool) -> Self {
        let certified = if is_manager { Role::Manager } else { Role::Worker };
        Self { certified, has_log: is_manager, is_job_running: false }
    }

    /// Starts the next job of a node on which no manager runs.
    pub(super) fn reconcile_log(&mut self, out: &mut Vec<Output>) {
        if self.is_job_running {
            return;
        }
        if std::mem::take(&mut self.has_log) {
            self.start_job(StorageJob::DeleteLog, out);
        } else if self.certified == Role::Manager {
            self.has_log = true;
            self.start_job(StorageJob::CreateLog, out);
        }
    }

    /// A removed node gets no worker's certificate, so it becomes a worker without one.
    pub(super) fn retire(&mut self, out: &mut Vec<Output>) {
        (self.certified, self.has_log) = (Role::Worker, false);
        out.push(Output::RetireLog);
    }

    pub(super) fn start_job(&mut self, job: StorageJob, out: &mut Vec<Output>) {
        self.is_job_running = true;
        out.push(Output::Storage(job));
    }

    pub(super) const fn job_ended(&mut self) {
        self.is_job_running = false;
    }
}
