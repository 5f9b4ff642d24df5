//! Prints the logs and the exits of a project's containers, for `up` and `logs --follow`.
//!
//! One thread reads each container's log until the current task has ended. The next task of that
//! container continues after the last printed line.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader};
use std::thread::JoinHandle;

use skep_base::escape;
use skep_model::engine::node::Node;
use skep_model::engine::service::Service;
use skep_model::node::NodeState;

use crate::client::{Client, Payload, encode};
use crate::context::{Context, Destination};
use crate::deploy::cluster;
use crate::deploy::spec::key_of;
use crate::deploy::wait::replicas;
use crate::error::{CliError, report};
use crate::output::log_stream::copy_frames;
use crate::tasks::ObservedTask;

/// The services to follow, and all tasks of their project, oldest first.
pub(super) struct State {
    pub services: Vec<Service>,
    pub tasks: Vec<ObservedTask>,
    nodes: Vec<Node>,
}

impl State {
    pub(super) fn fetch(client: &Client, project: &str) -> Result<Self, CliError> {
        let (tasks, nodes): (_, Vec<Node>) =
            (cluster::list(client, "/tasks", project)?, client.get("/nodes")?);
        let tasks = crate::tasks::observe(tasks, &nodes);
        Ok(Self { services: cluster::list(client, "/services", project)?, tasks, nodes })
    }

    pub(super) fn service_of(&self, task: &ObservedTask) -> Option<&Service> {
        self.services.iter().find(|it| it.id == task.service_id)
    }

    /// Such as `web-1`. `None` if the task is not followed, or if its node is down.
    fn label(&self, task: &ObservedTask) -> Option<String> {
        let spec = &self.service_of(task)?.spec;
        let node = self
            .nodes
            .iter()
            .find(|it| it.id == task.node_id && it.status.state != NodeState::Down)?;
        let is_global = spec.mode.is_global();
        let replica =
            if is_global { &node.description.hostname } else { &task.slot.max(1).to_string() };
        Some(escape::single_line(&format!("{}-{replica}", key_of(spec))).into_owned())
    }
}

/// Whether the last poll has failed, as it does without a quorum. The open logs continue.
#[derive(Default)]
pub(super) struct Outage(bool);

impl Outage {
    /// Reports the first failure of a series, and returns `None` for each.
    pub(super) fn tolerate<T>(
        &mut self,
        result: Result<T, CliError>,
    ) -> Result<Option<T>, CliError> {
        let was_failing = std::mem::replace(&mut self.0, result.is_err());
        match result {
            Err(error @ CliError::Daemon { status: 500.., .. }) => {
                report(if was_failing { Ok(()) } else { Err(error) });
                Ok(None)
            }
            result => result.map(Some),
        }
    }
}

#[derive(Clone, Copy, Default)]
pub(super) struct Style {
    /// The width of the prefix. `None` prints none.
    pub width: Option<usize>,
    pub timestamps: bool,
    /// A container's standard error goes to standard output.
    pub merges_streams: bool,
}

/// The timestamp of the last line that was read, and how many lines had that timestamp.
#[derive(Clone, Default)]
struct Cursor(Vec<u8>, usize);

type Reader = JoinHandle<(Cursor, Result<(), CliError>)>;

/// The log of one container.
#[derive(Default)]
struct Log {
    cursor: Cursor,
    /// The task through which it is read, and the thread that does so.
    reader: Option<(String, Reader)>,
}

pub(super) struct Follower {
    style: Style,
    /// The query for the lines from before the first poll. `None` prints none of them.
    backlog: Option<String>,
    /// By container ID. `None` before the first poll.
    logs: Option<BTreeMap<String, Log>>,
    /// The tasks whose logs need no reader.
    opened: BTreeSet<String>,
    /// The tasks whose exits need no line.
    announced: BTreeSet<String>,
}

impl Follower {
    pub(super) fn new(style: Style, backlog: Option<String>) -> Self {
        Self { style, backlog, logs: None, opened: BTreeSet::new(), announced: BTreeSet::new() }
    }

    /// Follows new tasks. Returns whether the output of a task that has ended is still incomplete.
    pub(super) fn poll(&mut self, client: &Client, state: &State) -> Result<bool, CliError> {
        let mut logs = self.logs.take().map_or_else(|| self.begin(client, state), Ok)?;
        logs.values_mut().try_for_each(Log::collect)?;
        let mut is_incomplete = false;
        for task in state.tasks.iter().filter(|it| has_log(it)) {
            let Some(label) = state.label(task) else { continue };
            let log = logs.entry(task.container_id().clone()).or_default();
            // A task that has stopped on its node starts again under its ID.
            if log.reader.is_none()
                && (self.opened.insert(task.id.clone()) || task.verdict.has_process())
            {
                let since = encode(&String::from_utf8_lossy(&log.cursor.0));
                let request =
                    Request::new(task, &format!("follow=1&since={since}"), &label, self.style);
                log.open(client, Request { skipped: log.cursor.1, ..request })?;
            }
            let is_read =
                self.opened.contains(&task.id) && log.reader.iter().all(|it| it.0 != task.id);
            is_incomplete |= task.has_ended() && !is_read;
            if let Some(status) = task.exit_code().filter(|_| task.has_ended() && is_read)
                && self.announced.insert(task.id.clone())
            {
                let mut out = Context::with_client(client.clone());
                out.print_line(&format!("{label} exited with code {status}"))?;
                out.flush()?;
            }
        }
        let exists = |id: &String| state.tasks.iter().any(|it| it.id == *id);
        self.opened.retain(exists);
        self.announced.retain(exists);
        logs.retain(|id, log| {
            log.reader.is_some() || state.tasks.iter().any(|task| task.container_id() == id)
        });
        is_incomplete |= logs.values().flat_map(|it| &it.reader).any(|it| !exists(&it.0));
        self.logs = Some(logs);
        Ok(is_incomplete)
    }

    /// Finds the end of each existing log, and opens it with the backlog.
    fn begin(&mut self, client: &Client, state: &State) -> Result<BTreeMap<String, Log>, CliError> {
        self.opened.extend(state.tasks.iter().filter(|it| it.has_ended()).map(|it| it.id.clone()));
        self.announced.clone_from(&self.opened);
        let mut logs = BTreeMap::new();
        let silent = &mut Context::with_client(client.clone()).redirected(Destination::Nowhere);
        let replicas = state.services.iter().flat_map(|it| replicas::of(it, &state.tasks));
        for task in replicas.map(|it| it.task).filter(|it| has_log(it)) {
            let Some(label) = state.label(task) else { continue };
            let (mut log, style) = (Log::default(), Style { merges_streams: true, ..self.style });
            report(Request::new(task, "tail=1", "", style).read(silent, &mut log.cursor));
            log.cursor.1 = usize::MAX;
            let running = (!task.has_ended()).then_some("tail=0");
            if let Some(query) = self.backlog.as_deref().or(running) {
                self.opened.insert(task.id.clone());
                log.open(
                    client,
                    Request::new(task, &format!("follow=1&{query}"), &label, self.style),
                )?;
            }
            logs.insert(task.container_id().clone(), log);
        }
        Ok(logs)
    }
}

fn has_log(task: &ObservedTask) -> bool {
    task.verdict.has_process() || task.status.container_status.is_some()
}

impl Log {
    fn open(&mut self, client: &Client, request: Request) -> Result<(), CliError> {
        let mut ctx = Context::with_client(client.clone());
        let (task, mut cursor) = (request.task.clone(), self.cursor.clone());
        let thread = std::thread::Builder::new().spawn(move || {
            let result = request.read(&mut ctx, &mut cursor);
            (cursor, result)
        });
        self.reader = Some((task, thread.map_err(CliError::Output)?));
        Ok(())
    }

    /// Takes the result of a reader that has finished. A removed task has no log.
    fn collect(&mut self) -> Result<(), CliError> {
        let Some((_, thread)) = self.reader.take_if(|it| it.1.is_finished()) else { return Ok(()) };
        let result;
        (self.cursor, result) = thread.join().map_err(|_panic| CliError::Reported)?;
        result.or_else(|error| if error.is_not_found() { Ok(()) } else { Err(error) })
    }
}

/// One read of a log.
struct Request {
    task: String,
    query: String,
    tty: bool,
    prefix: String,
    style: Style,
    /// How many lines with the cursor's timestamp were printed before.
    skipped: usize,
}

impl Request {
    fn new(task: &ObservedTask, query: &str, label: &str, style: Style) -> Self {
        let tty = task.spec.container_spec.as_ref().is_some_and(|it| it.tty);
        let prefix = style.width.map(|width| format!("{label:width$}  | ")).unwrap_or_default();
        Self { task: task.id.clone(), query: query.to_owned(), tty, prefix, style, skipped: 0 }
    }

    fn read(mut self, ctx: &mut Context, cursor: &mut Cursor) -> Result<(), CliError> {
        let path =
            format!("/tasks/{}/logs?stdout=1&stderr=1&timestamps=1&{}", self.task, self.query);
        let mut body = BufReader::new(ctx.client.stream("GET", &path, Payload::None)?.body);
        if !self.tty {
            return copy_frames(&mut body, ctx, self.style.merges_streams, |it| {
                self.format(it, cursor)
            });
        }
        for line in body.split(b'\n') {
            let mut line =
                line.map_err(|source| CliError::Connection { request: path.clone(), source })?;
            line.push(b'\n');
            ctx.write_bytes(&self.format(&line, cursor))?;
            ctx.flush()?;
        }
        Ok(())
    }

    fn format(&mut self, line: &[u8], cursor: &mut Cursor) -> Vec<u8> {
        let mut parts = line.splitn(2, |byte| *byte == b' ');
        let (time, text) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
        if time != cursor.0 {
            (*cursor, self.skipped) = (Cursor(time.to_vec(), 0), 0);
        }
        if self.skipped > 0 {
            self.skipped -= 1;
            return Vec::new();
        }
        cursor.1 = cursor.1.saturating_add(1);
        [self.prefix.as_bytes(), if self.style.timestamps { line } else { text }].concat()
    }
}
