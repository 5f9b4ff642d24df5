//! Streams the logs of a service, task or container in Docker's multiplexed format.
//!
//! One thread serves each client. It holds one source per local task and one per remote node,
//! always sends the oldest available line, and polls for new tasks when following. It exits when
//! the client disconnects. An unreadable source does not stop the stream: the failure is reported
//! at the end with swarm's message or, when following, immediately as a log line of the affected
//! tasks.
//!
//! The tasks of one container share its log, which is read through the newest of them.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use skep_base::id::{NodeId, ServiceId, TaskId};
use skep_daemon::engine::Engine;
use skep_daemon::error::RequestError;
use skep_daemon::executor::logs::{LinesNext, LogSource};
use skep_logic::view::View;
use skep_model::engine::stream::{LogOrigin, MULTIPLEXED_STREAM, RAW_STREAM, StdStream};
use skep_model::node::NodeState;
use skep_model::protocol::peer::{LOG_TASKS_MAX, LogsRequest, TaskLine};
use skep_model::task::{Task, TaskState};

use super::shared_logs::SharedLogs;
use super::{container, local, service, task};
use crate::Api;
use crate::errors::ApiError;
use crate::query::Query;
use crate::request::ApiRequest;
use crate::respond::{Reply, StreamWriter};

/// Maximum number of tasks read at once. If a service has more, the newest are read.
const TASKS_MAX: usize = LOG_TASKS_MAX;

/// Output is flushed once this many bytes are buffered.
const FLUSH_BYTES: usize = 32 << 10;

/// How long to block on an idle source before polling the others.
const READ_TIMEOUT: Duration = Duration::from_millis(200);

/// Poll interval for new tasks.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// First API version with a separate `Content-Type` for multiplexed streams.
const MULTIPLEXED_SINCE: u16 = 42;

const NO_QUORUM_WARNING: &str =
    "skep: warning: the swarm has no leader, so logs of tasks on other nodes are missing\n";

/// The request's options.
#[derive(Clone, Debug)]
struct Options {
    stdout: bool,
    stderr: bool,
    timestamps: bool,
    details: bool,
    tty: bool,
    /// Leaves out the containers that others have replaced.
    only_current: bool,
    /// Query applied to every task. Its `tasks` field is empty here.
    query: LogsRequest,
}

/// The services or task to read logs from.
#[derive(Clone, Debug)]
enum LogTarget {
    Services(BTreeSet<ServiceId>),
    Task(TaskId),
    /// A task of this node, whose log needs no manager.
    Container(Arc<Task>),
}

/// `GET /services/{id}/logs`.
pub(super) fn service_logs(
    api: &Arc<Api>,
    name_or_id: &str,
    request: &ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let view = match api.engine.view_if_quorum()? {
        Some(view) => view,
        None => match local::task_of_service(&api.engine.local_tasks()?, name_or_id) {
            Some(task) => {
                let options = options(&request.query, task.spec.container.tty)?;
                return Ok(stream(
                    api,
                    request,
                    LogTarget::Services([task.service].into()),
                    options,
                ));
            }
            None => api.engine.view()?,
        },
    };
    let service = service::lookup(&view, name_or_id)?;
    let options = options(&request.query, service.spec.task.container.tty)?;
    Ok(stream(api, request, LogTarget::Services([service.id].into()), options))
}

/// `GET /skep/logs?service=ID,ID`: the merged logs of several services, always in frames.
pub(super) fn merged_logs(api: &Arc<Api>, request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    let view = local::view_for(api.engine.as_ref(), request)?;
    let names = request.query.text("service").split(',');
    let ids = names.map(|name| service::lookup(&view, name).map(|service| service.id));
    let target = LogTarget::Services(ids.collect::<Result<_, _>>()?);
    Ok(stream(api, request, target, options(&request.query, false)?))
}

/// `GET /tasks/{id}/logs`.
pub(super) fn task_logs(
    api: &Arc<Api>,
    name_or_id: &str,
    request: &ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let view = if request.has_local_view() { None } else { api.engine.view_if_quorum()? };
    let tasks = match view {
        Some(view) => view.tasks.clone(),
        None => match api.engine.local_tasks()? {
            tasks if task::lookup_in(&tasks, name_or_id).is_ok() => tasks,
            _elsewhere => api.engine.view()?.tasks.clone(),
        },
    };
    let task = task::lookup_in(&tasks, name_or_id)?;
    let options = options(&request.query, task.spec.container.tty)?;
    Ok(stream(api, request, LogTarget::Task(task.id), options))
}

/// `GET /containers/{id}/logs`.
pub(super) fn container_logs(
    api: &Arc<Api>,
    name_or_id: &str,
    request: &ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let task = match container::find(api.engine.as_ref(), name_or_id) {
        Err(_) if container::is_created(api.engine.as_ref(), name_or_id) => {
            return Ok(Reply::empty(200));
        }
        found => found?.task,
    };
    let options = options(&request.query, task.spec.container.tty)?;
    Ok(stream(api, request, LogTarget::Container(task), options))
}

fn options(query: &Query, tty: bool) -> Result<Options, ApiError> {
    let (stdout, stderr) = (query.flag("stdout"), query.flag("stderr"));
    if !stdout && !stderr {
        return Err(ApiError::invalid("Bad parameters: you must choose at least one stream"));
    }
    let tail = match query.text("tail") {
        "" | "all" => None,
        text => match text.parse::<i64>() {
            Ok(count) => u64::try_from(count).ok(),
            Err(_) => {
                let text = format!("invalid tail value \"{text}\": expected an integer or \"all\"");
                return Err(ApiError::invalid(text));
            }
        },
    };
    Ok(Options {
        stdout,
        stderr,
        timestamps: query.flag("timestamps"),
        details: query.flag("details"),
        tty,
        only_current: query.flag("current"),
        query: LogsRequest {
            tasks: Vec::new(),
            follow: query.flag("follow"),
            tail,
            since_ns: time(query, "since")?,
            until_ns: time(query, "until")?,
        },
    })
}

/// Parses Unix seconds with an optional fraction, or RFC 3339. Empty and 0 mean unbounded.
fn time(query: &Query, name: &str) -> Result<Option<i128>, ApiError> {
    let text = query.text(name);
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let nanos = format!("{fraction:0<9}");
    let parsed = match (whole.parse::<i64>(), nanos.get(..9).map(str::parse::<u32>)) {
        _ if text.is_empty() => return Ok(None),
        (Ok(secs), Some(Ok(nanos))) => Some(i128::from(secs) * 1_000_000_000 + i128::from(nanos)),
        _ => text.parse::<jiff::Timestamp>().ok().map(jiff::Timestamp::as_nanosecond),
    };
    let bad =
        || ApiError::invalid(format!("invalid value for \"{name}\": \"{text}\" is not a time"));
    parsed.map(|nanos| Some(nanos).filter(|nanos| *nanos != 0)).ok_or_else(bad)
}

fn stream(api: &Arc<Api>, request: &ApiRequest<'_>, target: LogTarget, options: Options) -> Reply {
    let content_type = if !options.tty && request.version.0 >= MULTIPLEXED_SINCE {
        MULTIPLEXED_STREAM
    } else {
        RAW_STREAM
    };
    let (api, disconnected) = (Arc::clone(api), api.clients.disconnected(request.connection));
    let is_local = request.has_local_view();
    Reply::Stream {
        content_type,
        headers: Vec::new(),
        write: Box::new(move |out| {
            let mut logs = LogStream {
                engine: api.engine.as_ref(),
                target,
                options,
                open: Vec::new(),
                task_details: BTreeMap::new(),
                unreachable: BTreeSet::new(),
                last_timestamps: BTreeMap::new(),
                shared: SharedLogs::default(),
                missing: BTreeMap::new(),
                is_local,
                warned: is_local,
                buffer: Vec::new(),
                out,
            };
            let should_stop =
                || disconnected.load(Ordering::Acquire) || api.stopping.load(Ordering::Acquire);
            match logs.run(&should_stop) {
                Ok(()) => Ok(()),
                Err(StreamError::Client(error)) => Err(error),
                Err(StreamError::Failed(error)) => logs.report_error(&error),
            }
        }),
    }
}

/// Why a stream ended early.
enum StreamError {
    /// The client is gone.
    Client(io::Error),
    /// The logs cannot be read.
    Failed(ApiError),
}

impl From<io::Error> for StreamError {
    fn from(error: io::Error) -> Self {
        Self::Client(error)
    }
}

/// An open log source for tasks on one node.
struct OpenSource {
    node: NodeId,
    tasks: Vec<TaskId>,
    source: Box<dyn LogSource>,
    /// The next line, already read.
    next_line: Option<TaskLine>,
}

/// The state of one log stream.
struct LogStream<'a> {
    engine: &'a dyn Engine,
    target: LogTarget,
    options: Options,
    open: Vec<OpenSource>,
    /// The `details` string of each task whose log was opened. A task is removed when its log must
    /// be retried.
    task_details: BTreeMap<TaskId, String>,
    /// Nodes that are currently unreachable.
    unreachable: BTreeSet<NodeId>,
    /// Timestamp of the last line sent for each node.
    last_timestamps: BTreeMap<NodeId, i128>,
    shared: SharedLogs,
    /// Per-node errors to report at the end of the stream.
    missing: BTreeMap<NodeId, String>,
    /// The client has asked for the tasks of this node only.
    is_local: bool,
    /// The client was warned of the current loss of quorum.
    warned: bool,
    buffer: Vec<u8>,
    out: &'a mut StreamWriter,
}

impl LogStream<'_> {
    /// Sends lines until the logs end or `should_stop` returns true.
    fn run(&mut self, should_stop: &dyn Fn() -> bool) -> Result<(), StreamError> {
        let mut expects_more = self.open_new_tasks(true)?;
        let mut last_poll = Instant::now();
        while !should_stop() {
            // Poll for new tasks even while other sources are busy.
            if last_poll.elapsed() >= POLL_INTERVAL && self.options.query.follow {
                expects_more = self.open_new_tasks(false)?;
                last_poll = Instant::now();
            }
            if self.read_ahead(Duration::ZERO) {
                self.send_oldest()?;
                continue;
            }
            self.flush()?;
            if self.open.is_empty() && !(self.options.query.follow && expects_more) {
                return self.check_complete();
            }
            if self.open.is_empty() {
                std::thread::sleep(READ_TIMEOUT);
            } else {
                self.read_ahead(READ_TIMEOUT);
            }
        }
        Ok(())
    }

    /// Fails with swarm's "incomplete log stream" message if any logs are missing.
    fn check_complete(&self) -> Result<(), StreamError> {
        if self.missing.is_empty() {
            return Ok(());
        }
        let reason: Vec<&str> = self.missing.values().map(String::as_str).collect();
        Err(StreamError::Failed(ApiError::new(
            500,
            format!(
                "rpc error: code = Unknown desc = warning: incomplete log stream. some logs could not \
                 be retrieved for the following reasons: {}",
                reason.join(", ")
            ),
        )))
    }

    /// Opens the logs of new tasks. Returns true if more tasks may appear.
    fn open_new_tasks(&mut self, first: bool) -> Result<bool, StreamError> {
        let failed = |error: RequestError| StreamError::Failed(error.into());
        let view = match &self.target {
            LogTarget::Container(task) => {
                let tasks = vec![Arc::clone(task)];
                Some(Arc::new(View { node: task.node, tasks, ..View::default() }))
            }
            _ if self.is_local => None,
            _ => self.engine.view_if_quorum().map_err(failed)?,
        };
        let (view, quorum) = match view {
            Some(view) => (view, true),
            None => (Arc::new(local::view(self.engine).map_err(failed)?), false),
        };
        self.warn_without_quorum(&view, quorum);
        let follow = self.options.query.follow;
        let mut tasks: Vec<&Arc<Task>> = view
            .tasks
            .iter()
            .filter(|task| match &self.target {
                LogTarget::Services(ids) => ids.contains(&task.service),
                LogTarget::Task(id) => task.id == *id,
                LogTarget::Container(_) => true,
            })
            // A task that has not started may have no log yet, which would read as EOF.
            .filter(|task| !follow || task.status.state >= TaskState::Starting)
            .collect();
        self.shared.select(&mut tasks, self.options.only_current, &|task| {
            self.open.iter().any(|it| it.tasks == [task])
        });
        tasks.retain(|task| !self.task_details.contains_key(&task.id));
        tasks.sort_by_key(|task| std::cmp::Reverse(task.meta.created.0));
        let reading: usize = self.open.iter().map(|open| open.tasks.len()).sum();
        tasks.truncate(TASKS_MAX.saturating_sub(reading));
        let mut by_node: BTreeMap<NodeId, Vec<TaskId>> = BTreeMap::new();
        for task in tasks {
            let Some(node) = task.node else { continue };
            by_node.entry(node).or_default().push(task.id);
            self.task_details.insert(task.id, details(task));
        }
        by_node.into_iter().for_each(|(node, tasks)| self.open_on_node(&view, node, tasks, first));
        Ok(match &self.target {
            LogTarget::Container(_) => false,
            LogTarget::Services(_) if !quorum => true,
            LogTarget::Task(_) if !quorum => !self.unreachable.is_empty(),
            LogTarget::Services(ids) => {
                view.services.iter().any(|service| ids.contains(&service.id))
            }
            LogTarget::Task(id) => {
                self.unreachable.iter().next().is_some()
                    && view.tasks.iter().any(|task| task.id == *id)
            }
        })
    }

    fn open_on_node(&mut self, view: &View, node: NodeId, tasks: Vec<TaskId>, first: bool) {
        let is_local = Some(node) == view.node;
        if let Some(reason) = absence(view, node).filter(|_| !is_local) {
            return self.record_failure(node, &tasks, &reason);
        }
        // A local task frees its capacity when it ends, and a continued log has its own start.
        let (separate, together): (Vec<_>, Vec<_>) =
            tasks.into_iter().partition(|it| is_local || self.shared.resume_at(*it).is_some());
        separate.into_iter().for_each(|task| self.open(node, vec![task], first));
        if !together.is_empty() {
            self.open(node, together, first);
        }
    }

    /// Sends one warning per loss of quorum, as a line of one of the service's local tasks.
    fn warn_without_quorum(&mut self, view: &View, quorum: bool) {
        self.warned &= !quorum;
        let LogTarget::Services(ids) = &self.target else { return };
        if quorum || self.warned {
            return;
        }
        let Some(task) = view.tasks.iter().find(|task| ids.contains(&task.service)) else { return };
        let text = NO_QUORUM_WARNING.to_owned();
        let line = TaskLine { task: task.id, is_stderr: true, time_ns: now_ns(), text };
        encode(&line, &details(task), &self.options, &mut self.buffer);
        self.warned = true;
    }

    fn open(&mut self, node: NodeId, tasks: Vec<TaskId>, first: bool) {
        let mut request = LogsRequest { tasks: tasks.clone(), ..self.options.query.clone() };
        if self.unreachable.contains(&node) {
            // The node is reachable again: resume after its last line.
            if let Some(last_timestamp) = self.last_timestamps.get(&node) {
                (request.since_ns, request.tail) = (Some(last_timestamp + 1), None);
            }
        } else if !first {
            // `tail` does not apply to a task that appeared after the request started.
            request.tail = None;
        }
        if let Some(time) = tasks.first().and_then(|it| self.shared.resume_at(*it)) {
            request.since_ns = request.since_ns.max(Some(time));
        }
        match self.engine.logs(node, request) {
            Ok(source) => self.open.push(OpenSource { node, tasks, source, next_line: None }),
            Err(error) => self.record_failure(node, &tasks, &ApiError::from(error).to_string()),
        }
    }

    /// Records that these tasks' logs could not be read completely.
    fn record_failure(&mut self, node: NodeId, tasks: &[TaskId], reason: &str) {
        let text = format!("node {node} is not available: {reason}");
        let is_new_failure = self.unreachable.insert(node);
        if !self.options.query.follow {
            self.missing.insert(node, text);
            return;
        }
        for task in tasks {
            // Forget the task so that the next poll retries it.
            let Some(details) = self.task_details.remove(task) else { continue };
            if is_new_failure {
                let text = format!("skep: this log cannot be read now: {text}\n");
                let line = TaskLine { task: *task, is_stderr: true, time_ns: now_ns(), text };
                encode(&line, &details, &self.options, &mut self.buffer);
            }
        }
    }

    /// Reads one line from each source that has none buffered. Returns true if there is a line to
    /// send.
    fn read_ahead(&mut self, mut wait: Duration) -> bool {
        let mut found = false;
        let mut at = 0;
        while let Some(open) = self.open.get_mut(at) {
            if open.next_line.is_none() {
                match open.source.next(wait) {
                    Ok(LinesNext::Line(line)) => open.next_line = Some(line),
                    Ok(LinesNext::Idle) => {}
                    Ok(LinesNext::End) => {
                        self.open.swap_remove(at);
                        continue;
                    }
                    Err(error) => {
                        let OpenSource { node, tasks, .. } = self.open.swap_remove(at);
                        self.record_failure(node, &tasks, &ApiError::from(error).to_string());
                        continue;
                    }
                }
                // Block on the first source only; poll the rest.
                wait = Duration::ZERO;
            }
            found |= open.next_line.is_some();
            at += 1;
        }
        found
    }

    fn send_oldest(&mut self) -> Result<(), StreamError> {
        let lines = self.open.iter_mut().filter(|open| open.next_line.is_some());
        let oldest = lines.min_by_key(|open| open.next_line.as_ref().map(|line| line.time_ns));
        if let Some(open) = oldest
            && let Some(line) = open.next_line.take()
        {
            self.last_timestamps.insert(open.node, line.time_ns);
            self.shared.record(&line);
            self.unreachable.remove(&open.node);
            let details = self.task_details.get(&line.task).map_or("", String::as_str);
            encode(&line, details, &self.options, &mut self.buffer);
        }
        if self.buffer.len() >= FLUSH_BYTES {
            self.flush()?;
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), StreamError> {
        if !self.buffer.is_empty() {
            self.out.write_all(&self.buffer)?;
            self.buffer.clear();
        }
        Ok(())
    }

    /// Reports an error after the stream has started, in Docker's format.
    fn report_error(&mut self, error: &ApiError) -> io::Result<()> {
        let text = format!("Error grabbing logs: {error}\n");
        if !self.options.tty {
            let length = u32::try_from(text.len()).unwrap_or(u32::MAX);
            self.buffer.extend(StdStream::SystemError.header(length));
        }
        self.buffer.extend(text.bytes());
        self.out.write_all(&self.buffer)
    }
}

/// Why requests to the node would fail, if the leader considers it down.
fn absence(view: &View, id: NodeId) -> Option<String> {
    let (node, state) = view.nodes.iter().find(|(node, _)| node.id == id)?;
    (*state == NodeState::Down).then(|| format!("{} is down", node.display_name()))
}

/// Timestamp for the lines that skep inserts itself.
fn now_ns() -> i128 {
    jiff::Timestamp::now().as_nanosecond()
}

/// The `details` string as Docker's client parses it: `k=v,k=v`, query-escaped and sorted.
fn details(task: &Task) -> String {
    let origin = LogOrigin {
        node_id: task.node.map(|node| node.to_string()).unwrap_or_default(),
        service_id: task.service.to_string(),
        task_id: task.id.to_string(),
    };
    origin.to_details()
}

/// Appends one line in Docker's format: time, details, text. It is framed unless the task has a
/// TTY.
fn encode(line: &TaskLine, details: &str, options: &Options, out: &mut Vec<u8>) {
    let (enabled, stream) = if line.is_stderr {
        (options.stderr, StdStream::Stderr)
    } else {
        (options.stdout, StdStream::Stdout)
    };
    if !enabled {
        return;
    }
    let mut text = String::with_capacity(line.text.len() + 160);
    if options.timestamps {
        text.push_str(&format_timestamp(line.time_ns));
        text.push(' ');
    }
    if options.details {
        text.push_str(details);
        text.push(' ');
    }
    text.push_str(&line.text);
    if !options.tty {
        out.extend(stream.header(u32::try_from(text.len()).unwrap_or(u32::MAX)));
    }
    out.extend(text.bytes());
}

/// RFC 3339 with nine digits after the point.
fn format_timestamp(time_ns: i128) -> String {
    match jiff::Timestamp::from_nanosecond(time_ns) {
        Ok(time) => format!("{time:.9}"),
        Err(_) => "0001-01-01T00:00:00.000000000Z".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Options, String> {
        options(&Query::parse(text).unwrap(), false).map_err(|error| error.to_string())
    }

    #[test]
    fn parses_log_options() {
        let request = parse("stdout=1&follow=true&tail=5&since=1700000000.5").unwrap();
        assert!(request.stdout && !request.stderr && request.query.follow);
        assert_eq!(request.query.tail, Some(5));
        assert_eq!(request.query.since_ns, Some(1_700_000_000_500_000_000));
        let request = parse("stderr=1&tail=all&since=2023-11-14T22:13:20Z").unwrap();
        assert_eq!((request.query.tail, request.query.follow), (None, false));
        assert_eq!(request.query.since_ns, Some(1_700_000_000_000_000_000));
        assert_eq!(
            parse("follow=1").unwrap_err(),
            "Bad parameters: you must choose at least one stream"
        );
        assert!(parse("stdout=1&tail=x").is_err() && parse("stdout=1&since=x").is_err());
        assert_eq!(parse("stdout=1&since=0").unwrap().query.since_ns, None);
    }

    #[test]
    fn lines_are_framed_with_time_and_details() {
        let mut request = parse("stdout=1&timestamps=1&details=1").unwrap();
        let task = TaskId::new(1);
        let line = TaskLine { task, is_stderr: false, time_ns: 1_000, text: "hi\n".to_owned() };
        let mut out = Vec::new();
        encode(&line, "a=b", &request, &mut out);
        let text = b"1970-01-01T00:00:00.000001000Z a=b hi\n";
        assert_eq!(out[..8], [1, 0, 0, 0, 0, 0, 0, 38]);
        assert_eq!(&out[8..], text);
        encode(&TaskLine { is_stderr: true, ..line.clone() }, "", &request, &mut out);
        assert_eq!(out.len(), 8 + text.len(), "stderr was not requested");
        (request.tty, request.timestamps, request.details) = (true, false, false);
        out.clear();
        encode(&line, "a=b", &request, &mut out);
        assert_eq!(out, b"hi\n");
    }
}
