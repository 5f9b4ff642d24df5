//! Stopping, starting and restarting a service.

use skep_base::encoding::FEATURE_LEVEL;
use skep_model::task::{Task, TaskState};

use super::Harness;
use crate::command::Command;

impl Harness {
    pub(super) fn at_newest_level() -> Self {
        let mut harness = Self::new();
        harness.manager.config.feature_level = FEATURE_LEVEL;
        harness.send_command(Command::FinalizeUpgrade(FEATURE_LEVEL));
        harness
    }

    fn active_images(&self) -> Vec<String> {
        let active = self.tasks("web").into_iter().filter(Task::is_active);
        active.map(|task| task.spec.container.image).collect()
    }

    /// Acts as the worker until the service has settled.
    fn settle_web(&mut self) {
        for _ in 0..8 {
            for task in self.tasks("web").into_iter().filter(|it| !it.status.state.is_terminal()) {
                self.report_status(task.id, task.desired.min(TaskState::Shutdown), "", "");
            }
            self.run("cleaned all");
            self.advance(6);
        }
    }
}

#[test]
fn a_stopped_service_runs_no_task_until_it_is_started() {
    for (options, count) in
        [("replicas=3", 3), ("replicas=2 condition=none", 2), ("mode=global", 1)]
    {
        let mut harness = Harness::at_newest_level();
        harness.run(&format!("create web image=old {options}"));
        harness.settle_web();
        harness.update_service("web", |spec| spec.stopped = true);
        for command in ["advance 600", "update web image=new", "rollback web"] {
            harness.run(command);
            harness.settle_web();
            assert!(harness.active_images().is_empty(), "{options}: {command}");
        }
        harness.update_service("web", |spec| spec.stopped = false);
        assert_eq!(harness.active_images(), vec!["old"; count], "{options}");
    }
}

#[test]
fn a_restart_keeps_the_rollback_target_and_never_returns_to_it() {
    let mut harness = Harness::at_newest_level();
    for command in ["create web replicas=1 image=old action=rollback", "update web image=new"] {
        harness.run(command);
        harness.settle_web();
    }
    harness.update_service("web", |spec| spec.task.force_update += 1);
    harness.run("reject web.1 error");
    harness.settle_web();
    assert_eq!(harness.active_images(), ["new"]);
    for stopped in [true, false] {
        harness.update_service("web", |spec| spec.stopped = stopped);
        harness.settle_web();
    }
    harness.run("rollback web");
    harness.settle_web();
    assert_eq!(harness.active_images(), ["old"]);
}

#[test]
fn a_start_fills_the_slot_of_a_restart_that_was_rolled_back() {
    let mut harness = Harness::at_newest_level();
    harness.run("create web replicas=1 image=old action=rollback");
    harness.settle_web();
    harness.update_service("web", |spec| spec.task.force_update += 1);
    harness.run("reject web.1 error");
    harness.settle_web();
    for stopped in [true, false] {
        harness.update_service("web", |spec| spec.stopped = stopped);
        harness.settle_web();
    }
    assert_eq!(harness.active_images(), ["old"]);
}
