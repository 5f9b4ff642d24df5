//! What a task is really doing. Everything that waits for tasks asks here, and adds only its policy.
//!
//! The reported state alone misleads. A task stays `running` while its node is down, and after a
//! reboot until its container has started again or its data has returned.

use super::engine;
use super::status::ConditionKind;
use super::task::{TaskState, TaskStatus};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Verdict {
    /// It is being placed or prepared, or waits for its turn to start.
    #[default]
    Waiting,
    /// It cannot start now, and its error says why.
    Blocked,
    /// It had not ended when its node went down.
    Lost,
    /// Its program runs, and its health check has no result yet.
    Starting,
    Running,
    /// Its program runs although its health check fails.
    Unhealthy,
    /// Its program has exited with status 0.
    Completed,
    /// A user or a manager has ended it, or a user has stopped it on its node.
    Stopped,
    /// Its program has failed, or could not be started.
    Failed,
}

impl Verdict {
    /// Whether its program runs, whatever its health.
    #[must_use]
    pub const fn has_process(self) -> bool {
        matches!(self, Self::Starting | Self::Running | Self::Unhealthy)
    }

    /// Whether its program runs and is past its start period.
    #[must_use]
    pub const fn is_up(self) -> bool {
        matches!(self, Self::Running | Self::Unhealthy)
    }

    /// Whether its program runs, or has done its work.
    #[must_use]
    pub const fn has_started(self) -> bool {
        self.has_process() || matches!(self, Self::Completed)
    }
}

/// The parts of a task's status that decide its verdict.
struct Observed {
    state: TaskState,
    condition: ConditionKind,
    has_process: bool,
    has_error: bool,
}

impl Observed {
    fn verdict(self, is_node_down: bool) -> Verdict {
        match (self.state, self.condition) {
            (TaskState::Complete, _) => Verdict::Completed,
            (TaskState::Failed | TaskState::Rejected, _) => Verdict::Failed,
            (state, _) if state.is_terminal() => Verdict::Stopped,
            (_, ConditionKind::StoppedLocally) => Verdict::Stopped,
            _ if is_node_down => Verdict::Lost,
            (_, ConditionKind::AwaitsData) => Verdict::Blocked,
            (TaskState::Starting, _) => Verdict::Starting,
            (TaskState::Running, ConditionKind::Unhealthy) if self.has_process => {
                Verdict::Unhealthy
            }
            (TaskState::Running, _) if self.has_process => Verdict::Running,
            _ if self.has_error => Verdict::Blocked,
            _ => Verdict::Waiting,
        }
    }
}

impl TaskStatus {
    #[must_use]
    pub fn verdict(&self, is_node_down: bool) -> Verdict {
        let observed = Observed {
            state: self.state,
            condition: self.condition_kind(),
            has_process: self.pid != 0,
            has_error: !self.err.is_empty(),
        };
        observed.verdict(is_node_down)
    }
}

impl engine::task::Task {
    #[must_use]
    pub fn verdict(&self, is_node_down: bool) -> Verdict {
        let status = &self.status;
        let observed = Observed {
            state: status.state,
            condition: if status.unhealthy { ConditionKind::Unhealthy } else { status.condition },
            has_process: status.container_status.iter().all(|it| it.pid != 0),
            has_error: !status.err.is_empty(),
        };
        observed.verdict(is_node_down)
    }

    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.status.state.is_terminal()
    }

    /// Whether the managers want it to run, now or after its restart delay.
    #[must_use]
    pub fn should_run(&self) -> bool {
        self.desired_state <= TaskState::Complete
    }

    /// Whether the managers may still count its published ports as in use. The verdict does not
    /// show this: the managers learn only later that a user has stopped the container on its node.
    #[must_use]
    pub fn may_hold_ports(&self) -> bool {
        self.desired_state == TaskState::Running || self.status.state == TaskState::Running
    }

    /// The ID of its container. The task's own ID also names it, until it has started.
    #[must_use]
    pub fn container_id(&self) -> &String {
        self.status.container_status.as_ref().map_or(&self.id, |it| &it.container_id)
    }

    /// The exit status of a task that has ended. `None` if it never ran, or if its status is lost.
    #[must_use]
    pub fn exit_code(&self) -> Option<u8> {
        let code = u8::try_from(self.status.container_status.as_ref()?.exit_code).ok()?;
        let has_exited = matches!(self.status.state, TaskState::Complete | TaskState::Shutdown);
        (code != 0 || has_exited).then_some(code)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_verdict_corrects_the_reported_state() {
        let running = r#""State": "running", "ContainerStatus": {"PID": 7}"#;
        let rebooted = r#""State": "running", "ContainerStatus": {"PID": 0}"#;
        for (state, details, is_node_down, verdict) in [
            (r#""State": "preparing""#, "", false, Verdict::Waiting),
            (r#""State": "pending""#, r#", "Err": "no suitable node""#, false, Verdict::Blocked),
            (r#""State": "starting""#, "", false, Verdict::Starting),
            (running, "", false, Verdict::Running),
            (running, r#", "Unhealthy": true"#, false, Verdict::Unhealthy),
            (running, "", true, Verdict::Lost),
            (rebooted, "", false, Verdict::Waiting),
            (rebooted, r#", "Unhealthy": true"#, false, Verdict::Waiting),
            (running, r#", "Condition": "awaits-data""#, false, Verdict::Blocked),
            (r#""State": "complete""#, "", true, Verdict::Completed),
            (r#""State": "orphaned""#, "", true, Verdict::Stopped),
            (r#""State": "rejected""#, "", false, Verdict::Failed),
            (r#""State": "a later release's""#, "", false, Verdict::Waiting),
        ] {
            let json = format!(r#"{{"Status": {{{state}{details}}}}}"#);
            let task: engine::task::Task = serde_json::from_str(&json).unwrap();
            assert_eq!(task.verdict(is_node_down), verdict, "{json}");
        }
    }
}
