//! `service logs`: prints the daemon's log frames, prefixing each line with its task and node.

use std::collections::BTreeMap;
use std::io::BufReader;

use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use skep_base::duration::parse_duration;
use skep_base::escape;
use skep_base::percent;
use skep_model::engine::service::Service;
use skep_model::engine::stream::LogOrigin;
use skep_model::engine::task::{LocalTasks, Task};
use skep_model::error_code::ErrorCode;

use super::path;
use crate::args::service::Logs;
use crate::client::{Client, Payload, encode};
use crate::commands::tasks::NameResolver;
use crate::context::Context;
use crate::error::{CliError, plain};
use crate::output::age;
use crate::output::log_stream::{copy_frames, copy_raw};
use crate::tasks::LOCAL_PATH;
use crate::text::short_id;

/// Streams the logs of a service or of one task.
pub(crate) fn run(args: &Logs, ctx: &mut Context) -> Result<(), CliError> {
    let target = &args.target;
    let mut local = false;
    let (base, tty, slot_width) = match ctx.client.get::<Service>(&path(target)) {
        Ok(service) => {
            let template = &service.spec.task_template;
            let tty = template.container_spec.as_ref().is_some_and(|spec| spec.tty);
            let replicas = service.spec.mode.replicated.and_then(|mode| mode.replicas);
            (path(&service.id), tty, replicas.unwrap_or(1).to_string().len())
        }
        Err(error) if error.is_not_found() => {
            let task: Task =
                ctx.client.get(&format!("/tasks/{}", encode(target))).map_err(|error| {
                    let is_missing = error.is_not_found();
                    if is_missing {
                        plain(format!("no such task or service: {target}"))
                    } else {
                        error
                    }
                })?;
            let tty = task.spec.container_spec.as_ref().is_some_and(|spec| spec.tty);
            (format!("/tasks/{}", encode(&task.id)), tty, 1)
        }
        // Without a quorum, the daemon still serves the logs of its own node's tasks.
        Err(error) if error.code() == ErrorCode::NoLeader => {
            local = true;
            find_local(&ctx.client.get(LOCAL_PATH)?, target).ok_or(error)?
        }
        Err(error) => return Err(error),
    };
    if tty && !args.raw {
        return Err(plain("tty service logs only supported with --raw"));
    }
    stream(
        ctx,
        &format!("{base}/logs?"),
        args,
        StreamOptions { tty, local, slot_width, project: None },
    )
}

/// Streams the merged logs of several services. `args.target` is not used.
pub(crate) fn run_merged(ids: &[&str], args: &Logs, ctx: &mut Context) -> Result<(), CliError> {
    let route = format!("/skep/logs?service={}&", ids.join(","));
    stream(ctx, &route, args, StreamOptions::default())
}

/// Streams the logs at `route` in Docker Compose's layout.
pub(crate) fn run_for_project(
    route: &str,
    tty: bool,
    project: ProjectStyle<'_>,
    args: &Logs,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let local = ctx.client.has_local_view();
    stream(ctx, route, args, StreamOptions { tty, local, slot_width: 0, project: Some(project) })
}

/// Docker Compose's layout: `web-1  | TIME message`, all on standard output.
#[derive(Clone, Copy)]
pub(crate) struct ProjectStyle<'a> {
    pub name: &'a str,
    /// The width of the longest `SERVICE-SLOT`.
    pub width: usize,
}

/// How a log stream is displayed.
#[derive(Clone, Copy, Default)]
struct StreamOptions<'a> {
    project: Option<ProjectStyle<'a>>,
    /// The stream has no frames.
    tty: bool,
    /// The cluster has no quorum, so names come from the local tasks.
    local: bool,
    /// Digits of the highest slot.
    slot_width: usize,
}

/// `route` ends where a query parameter can follow.
fn stream(
    ctx: &mut Context,
    route: &str,
    args: &Logs,
    options: StreamOptions<'_>,
) -> Result<(), CliError> {
    let StreamOptions { tty, local, slot_width, project } = options;
    let response = ctx.client.stream("GET", &request_path(route, args)?, Payload::None)?;
    let client = ctx.client.clone();
    let mut prefixes = Prefixes {
        names: NameResolver::new(&client, !args.no_resolve),
        cache: BTreeMap::new(),
        tasks: BTreeMap::new(),
        local: local.then_some(&client),
        slot_width,
        project,
        args,
    };
    let mut body = BufReader::new(response.body);
    if tty {
        return copy_raw(&mut body, ctx);
    }
    copy_frames(&mut body, ctx, project.is_some(), |line| prefixes.line(line))
}

/// The path, terminal flag and slot width of a local task or its service.
fn find_local(local: &LocalTasks, target: &str) -> Option<(String, bool, usize)> {
    let tty = |task: &Task| task.spec.container_spec.as_ref().is_some_and(|spec| spec.tty);
    let is_named = |id: &String| local.services.get(id).is_some_and(|name| name == target);
    if let Some(task) = local.tasks.iter().find(|task| is_named(&task.service_id)) {
        return Some((path(&task.service_id), tty(task), 1));
    }
    // The daemon reports a prefix that is ambiguous.
    let task = local.tasks.iter().find(|task| task.service_id.starts_with(target));
    if let Some(task) = task {
        return Some((path(target), tty(task), 1));
    }
    let task = local.tasks.iter().find(|task| task.id.starts_with(target))?;
    Some((format!("/tasks/{}", encode(target)), tty(task), 1))
}

fn request_path(route: &str, args: &Logs) -> Result<String, CliError> {
    let mut url = format!("{route}stdout=1&stderr=1");
    if args.follow {
        url.push_str("&follow=1");
    }
    if !args.raw {
        url.push_str("&details=1");
    }
    if args.timestamps {
        url.push_str("&timestamps=1");
    }
    if let Some(tail) = &args.tail {
        url.push_str(&format!("&tail={}", encode(tail)));
    }
    if let Some(since) = &args.since {
        url.push_str(&format!(
            "&since={}",
            encode(&parse_time("since", since, age::now(), age::local_zone)?)
        ));
    }
    Ok(url)
}

/// Converts an RFC 3339 time, a date, a Unix time or a duration such as `42m` to Unix seconds. A
/// time without a zone is local. `0` means the epoch, not a zero duration.
pub(crate) fn parse_time(
    flag: &str,
    text: &str,
    now: u64,
    local_zone: impl FnOnce() -> TimeZone,
) -> Result<String, CliError> {
    if text != "0"
        && let Ok(nanos) = parse_duration(text)
    {
        let offset = i128::from(now) * 1_000_000_000 - i128::from(nanos);
        return Ok(format_seconds(offset));
    }
    if let Ok(time) = text.parse::<jiff::Timestamp>() {
        return Ok(format_seconds(time.as_nanosecond()));
    }
    let number = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit() || b == b'.');
    if number && text.parse::<f64>().is_ok() {
        return Ok(text.to_owned());
    }
    if let Ok(time) = text.parse::<DateTime>().and_then(|time| time.to_zoned_datetime(local_zone()))
    {
        return Ok(format_seconds(time.timestamp().as_nanosecond()));
    }
    Err(plain(format!(
        "invalid value for \"{flag}\": failed to parse value as time or duration: {text:?}"
    )))
}

fn format_seconds(nanos: i128) -> String {
    let nanos = nanos.max(0);
    format!("{}.{:09}", nanos / 1_000_000_000, nanos % 1_000_000_000)
}

/// Builds and caches each task's `web.1.TASKID@node | ` prefix.
struct Prefixes<'a> {
    names: NameResolver<'a>,
    cache: BTreeMap<LogOrigin, String>,
    tasks: BTreeMap<String, u64>,
    /// Set without a quorum: names and slots then come from the list of local tasks.
    local: Option<&'a Client>,
    slot_width: usize,
    project: Option<ProjectStyle<'a>>,
    args: &'a Logs,
}

impl Prefixes<'_> {
    /// A line with its prefix: `[time ]details message` becomes `[time ]prefix | [details ]message`.
    fn line(&mut self, payload: &[u8]) -> Vec<u8> {
        if self.args.raw {
            return payload.to_vec();
        }
        let (time, rest) =
            if self.args.timestamps { split_word(payload) } else { (&[][..], payload) };
        let (details, message) = split_word(rest);
        let mut fields: BTreeMap<String, String> = String::from_utf8_lossy(details)
            .split(',')
            .filter_map(|pair| pair.split_once('='))
            .map(|(key, value)| (decode(key), decode(value)))
            .collect();
        let origin = LogOrigin::take_from(&mut fields);
        let mut out = Vec::new();
        if self.args.timestamps {
            out.extend_from_slice(time);
            out.push(b' ');
        }
        let at = if self.project.is_some() { 0 } else { out.len() };
        out.splice(at..at, self.prefix(origin).bytes());
        if self.args.details {
            let rest: Vec<String> =
                fields.iter().map(|(key, value)| format!("{key}={value}")).collect();
            out.extend(escape::single_line(&rest.join(",")).bytes());
            out.push(b' ');
        }
        out.extend_from_slice(message);
        out
    }

    fn prefix(&mut self, origin: LogOrigin) -> String {
        if let Some(cached) = self.cache.get(&origin) {
            return cached.clone();
        }
        let LogOrigin { service_id: service, task_id: task, node_id: node } = &origin;
        let slot = self.slot(task);
        let mut name = format!("{}.{slot}", self.names.service(service));
        if !self.args.no_task_ids {
            let id = if self.args.no_trunc { task.clone() } else { short_id(task) };
            name.push_str(&format!(".{id}"));
        }
        let node = self.names.node(node);
        let pad = self.slot_width.saturating_sub(slot.to_string().len());
        let prefix = match self.project {
            None => format!("{name}@{node}{}    | ", " ".repeat(pad)),
            Some(ProjectStyle { name: project, width }) => {
                let service = self.names.service(service);
                let key = service.strip_prefix(&format!("{project}_")).unwrap_or(&service);
                let replica = if slot == 0 { node } else { slot.to_string() };
                format!("{:width$}  | ", format!("{key}-{replica}"))
            }
        };
        let prefix = escape::single_line(&prefix).into_owned();
        self.cache.insert(origin, prefix.clone());
        prefix
    }

    fn slot(&mut self, task: &str) -> u64 {
        if let Some(client) = self.local.filter(|_| !self.tasks.contains_key(task))
            && let Ok(local) = client.get::<LocalTasks>(LOCAL_PATH)
        {
            self.names.add_local(&local);
            self.tasks.extend(local.tasks.into_iter().map(|task| (task.id, task.slot)));
        }
        if let Some(slot) = self.tasks.get(task) {
            return *slot;
        }
        let found = self.names.find_task(task);
        let slot = found.map_or(0, |task| {
            // A job's only task has slot 0, and Compose calls it replica 1.
            let is_named = task.spec.container_spec.iter().any(|it| !it.name.is_empty());
            task.slot.max((is_named && self.project.is_some()).into())
        });
        self.tasks.insert(task.to_owned(), slot);
        slot
    }
}

/// Splits at the first space.
fn split_word(text: &[u8]) -> (&[u8], &[u8]) {
    match text.iter().position(|byte| *byte == b' ') {
        Some(offset) => (&text[..offset], &text[offset + 1..]),
        None => (&[], text),
    }
}

/// Decodes a name or a value of a line's details. Invalid text stays as it is.
fn decode(text: &str) -> String {
    percent::decode_query(text).unwrap_or_else(|| text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn since_takes_every_form() {
        for (text, expected) in [
            ("42m", "7480.000000000"),
            ("1970-01-01T00:00:05.5Z", "5.500000000"),
            ("1970-01-02", "86400.000000000"),
            ("1970-01-01T00:00:05", "5.000000000"),
            ("1234.5", "1234.5"),
            ("0", "0"),
        ] {
            assert_eq!(
                parse_time("since", text, 10_000, || TimeZone::UTC).unwrap(),
                expected,
                "{text}"
            );
        }
        let error = parse_time("since", "yesterday", 0, || TimeZone::UTC).unwrap_err().to_string();
        assert!(error.contains("\"yesterday\""), "{error}");
    }

    #[test]
    fn since_without_a_zone_is_local_time() {
        let east = || TimeZone::fixed(jiff::tz::offset(2));
        for (text, expected) in [
            ("1970-01-02T01:00:00", "82800.000000000"),
            ("1970-01-02", "79200.000000000"),
            ("1970-01-02T01:00:00Z", "90000.000000000"),
            ("1970-01-02T01:00:00+01:00", "86400.000000000"),
        ] {
            assert_eq!(parse_time("since", text, 0, east).unwrap(), expected, "{text}");
        }
    }

    #[test]
    fn url_escapes_are_decoded() {
        assert_eq!([decode("a%2Cb+c"), decode("5%")], ["a,b c", "5%"]);
    }
}
