//! How the worker requests, holds, seals and drops secrets.

use std::sync::Arc;

use skep_base::id::{SecretId, TaskId};
use skep_base::time::{Now, Span, Time, Wall};
use skep_model::protocol::delivery::{Content, Contents, Delivery, Key};
use skep_model::task::{Task, TaskState};

use super::{config, fence};
use crate::fixture;
use crate::worker::Worker;
use crate::worker::io::{Action, Input, Outcome, Output, RecoveredContainer, RecoveredTask};
use crate::worker::session::LOCAL_RESTART_DELAY;
use crate::worker::session::STARTUP_HOLD;
use crate::worker_protocol::Assignments;

struct Node {
    worker: Worker,
    now: Now,
}

impl Node {
    fn boot(tasks: &[Task], sealed: Contents) -> Self {
        let recovered = tasks.iter().cloned().map(|task| {
            let (networks, container) = (Vec::new(), RecoveredContainer::None);
            RecoveredTask {
                task,
                networks,
                chain_index: None,
                container,
                rebooted: true,
                check: None,
            }
        });
        let mut config = config(recovered.collect(), fence(0));
        config.sealed = sealed;
        let now = Now { mono: Time(1), wall: Wall(1) };
        Self { worker: Worker::new(config, now), now }
    }

    /// The outputs that concern files, in order.
    fn step(&mut self, input: Input) -> Vec<String> {
        let mut out = Vec::new();
        self.worker.step(self.now, input, &mut out);
        let lines = out.into_iter().filter_map(|output| match output {
            Output::Seal(contents) => Some(format!("seal {}", names(contents.keys()))),
            Output::Report(report) if !report.requested.is_empty() => {
                Some(format!("request {}", names(report.requested.iter())))
            }
            Output::Waiting { reason, .. } => Some(reason),
            Output::RunAction { action: Action::Prepare(it), .. } => {
                let data = it.files.iter().map(|it| &it.data);
                let data = data.chain(it.credentials.iter().map(|it| &it.data));
                let texts: Vec<_> = data.map(|it| String::from_utf8_lossy(it)).collect();
                Some(format!("prepare {}", texts.join(",")))
            }
            _ => None,
        });
        lines.collect()
    }

    fn assign(&mut self, complete: bool, tasks: &[Task], delivery: Delivery) -> Vec<String> {
        let tasks = tasks.iter().cloned().map(Arc::new).collect();
        let (fence, removed, networks) = (fence(1), Vec::new(), Vec::new());
        self.step(Input::Assignments(Assignments {
            fence,
            complete,
            tasks,
            removed,
            networks,
            delivery,
            claims: None,
        }))
    }

    fn advance(&mut self, span: Span) -> Vec<String> {
        self.now.mono = self.now.mono + span;
        self.step(Input::Tick)
    }
}

const NONE: [&str; 0] = [];

fn name(key: &Key) -> String {
    match key {
        Key::Secret(id) => format!("s{}", id.0.0),
        Key::Config(id) => format!("c{}", id.0.0),
        Key::Registry(_) => "login".to_owned(),
    }
}

fn names<'a>(keys: impl Iterator<Item = &'a Key>) -> String {
    keys.map(name).collect::<Vec<_>>().join(",")
}

fn content(text: &str) -> Content {
    Content { data: text.as_bytes().into(), templating: false }
}

fn secrets(ids: &[u128]) -> Contents {
    ids.iter().map(|id| (Key::Secret(SecretId::new(*id)), content(&format!("data{id}")))).collect()
}

fn files(ids: &[u128]) -> Delivery {
    Delivery { files: secrets(ids), ..Delivery::default() }
}

fn task(id: u128, secrets: &[u128]) -> Task {
    let mut task = fixture::task(id, id);
    (task.desired, task.status.state) = (TaskState::Running, TaskState::Assigned);
    task.spec.container.image = "example.org/app".to_owned();
    task.spec.container.secrets = secrets.iter().map(|id| fixture::secret_ref(*id)).collect();
    task
}

fn stopped(task: Task) -> Task {
    Task { desired: TaskState::Shutdown, ..task }
}

#[test]
fn files_are_requested_once_sealed_before_use_and_dropped_with_their_last_task() {
    let mut node = Node::boot(&[], Contents::new());
    assert_eq!(node.assign(true, &[task(9, &[])], files(&[])), ["prepare "]);
    assert_eq!(node.assign(false, &[task(1, &[1, 2])], files(&[])), ["request s1,s2"]);
    assert_eq!(node.advance(Span::from_secs(1)), NONE, "one request at a time");
    assert_eq!(node.assign(false, &[], files(&[1])), ["seal s1", "request s2"]);
    node.step(Input::SessionLost);
    assert_eq!(node.assign(true, &[task(1, &[1, 2])], files(&[])), ["request s2"]);
    assert_eq!(node.assign(false, &[], files(&[2])), ["seal s1,s2", "prepare data1,data2"]);
    assert_eq!(node.assign(false, &[task(2, &[2])], files(&[])), ["prepare data2"]);
    assert_eq!(node.assign(false, &[], Delivery { autolock: true, ..files(&[]) }), ["seal "]);
    assert_eq!(node.assign(false, &[], files(&[])), ["seal s1,s2"]);
    assert_eq!(node.assign(false, &[stopped(task(1, &[1, 2]))], files(&[])), ["seal s2"]);
    assert_eq!(node.assign(false, &[stopped(task(2, &[2]))], files(&[])), ["seal "]);
    assert!(node.worker.cached_files().is_empty());
}

#[test]
fn sealed_files_serve_a_reboot_and_successors_without_a_manager() {
    let mut node = Node::boot(&[task(1, &[1])], secrets(&[1, 2]));
    assert_eq!(node.advance(STARTUP_HOLD), ["seal s1", "prepare data1"]);
    let (task, err) = (TaskId::new(1), "no".into());
    let failed = Outcome::Failed { err, temporary: false, starting: true };
    assert_eq!(node.step(Input::ActionFinished { task, outcome: failed }), NONE);
    assert_eq!(node.step(Input::ActionFinished { task, outcome: Outcome::Cleaned }), NONE);
    assert_eq!(node.advance(LOCAL_RESTART_DELAY + Span::from_secs(10)), ["prepare data1"]);
    assert_eq!(node.step(Input::Removed), ["seal "]);
}

#[test]
fn task_without_cached_files_waits_and_reports_the_reason() {
    let tasks = [task(1, &[1]), task(2, &[2])];
    let mut node = Node::boot(&tasks, Contents::new());
    let waiting = node.advance(STARTUP_HOLD);
    assert!(waiting[0].starts_with("waiting for a manager to send secret s1"), "{waiting:?}");
    assert_eq!(node.worker.tasks()[0].status.err.to_string(), waiting[0]);
    assert_eq!(node.advance(Span::from_secs(3_600)), NONE);
    assert_eq!(node.worker.deadline(), None);
    let locked = |delivery| Delivery { autolock: true, ..delivery };
    assert_eq!(node.assign(true, &tasks, locked(files(&[]))), ["request s1,s2"]);
    let response = Delivery { denied: secrets(&[2]).into_keys().collect(), ..files(&[1]) };
    assert_eq!(node.assign(false, &[], locked(response)), ["prepare data1"]);
    let status = &node.worker.tasks()[1].status;
    assert_eq!(status.state, TaskState::Rejected);
    assert!(status.err.to_string().starts_with("secret not found: s2"), "{status:?}");
}

#[test]
fn a_task_is_prepared_with_the_current_credentials() {
    let login = |token: Option<&str>| {
        let token = token.map(|it| (Key::Registry("example.org/app".to_owned()), content(it)));
        Delivery { credentials: Some(token.into_iter().collect()), ..Delivery::default() }
    };
    let mut node = Node::boot(&[], Contents::new());
    assert_eq!(node.assign(true, &[task(1, &[])], login(Some("a"))), ["seal login", "prepare a"]);
    assert_eq!(node.assign(false, &[task(2, &[])], files(&[])), ["prepare a"]);
    assert_eq!(node.assign(true, &[task(1, &[])], login(Some("a"))), NONE, "nothing is rewritten");
    assert_eq!(node.assign(false, &[task(3, &[])], login(Some("b"))), ["seal login", "prepare b"]);
    assert_eq!(node.assign(false, &[task(4, &[])], login(None)), ["seal ", "prepare "]);
}
