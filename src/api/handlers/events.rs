//! `GET /events`: streams this node's events as JSON lines.
//!
//! One thread serves each client. It sleeps until an event is published, `until` is reached, the
//! client disconnects or the daemon stops.
//!
//! A client that falls behind the [`EventLog`] is disconnected without the final chunk. It never
//! sees a stream with a gap, and Docker's clients react by listing the objects again.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use jiff::Timestamp;
use skep_daemon::event_log::{Cursor, EventLog, Record};
use skep_model::engine::event::{EventActor, EventMessage};
use skep_model::event::{Event, Kind, Scope};
use skep_model::label;

use crate::Api;
use crate::cluster_view::events::{Sink, merge};
use crate::errors::ApiError;
use crate::query::{Filters, Query, parse_timestamp};
use crate::request::ApiRequest;
use crate::respond::Reply;

/// Filters that select an object by a prefix of its ID or name. As in Docker, they do not restrict
/// the type, so `service=web` also selects the containers `web.1.x`.
const OBJECT_FILTERS: [&str; 9] =
    ["config", "container", "daemon", "network", "node", "plugin", "secret", "service", "volume"];

const OTHER_FILTERS: [&str; 5] = ["event", "image", "label", "scope", "type"];

/// What a client requested.
#[derive(Debug)]
struct Subscription {
    filters: Filters,
    since: Option<Timestamp>,
    until: Option<Timestamp>,
    /// Include the containers of other nodes.
    cluster: bool,
}

pub(super) fn stream(api: &Arc<Api>, request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    let subscription = Subscription::parse(&request.query)?;
    let has_cluster_view = request.has_cluster_view();
    let listed = api.cluster_view.cursor_of_recent_list().filter(|_| has_cluster_view);
    // Taken before the response starts, so a client that has the head misses no later event.
    let cursor = match subscription.since.or(subscription.until) {
        Some(_) => Cursor::Oldest,
        None => listed.unwrap_or_else(|| api.engine.events().end()),
    };
    let (api, disconnected) = (Arc::clone(api), api.clients.disconnected(request.connection));
    Ok(Reply::json_lines(move |out| {
        let cancelled =
            || disconnected.load(Ordering::Acquire) || api.stopping.load(Ordering::Acquire);
        let read = |is_closed: &dyn Fn() -> bool, sink: Sink<'_>| {
            subscription.read(api.engine.events(), cursor, &|| cancelled() || is_closed(), sink)
        };
        let mut write = |record: &Arc<Record>| subscription.write(record, out);
        if has_cluster_view { merge(&api, &read, &mut write) } else { read(&|| false, &mut write) }
    }))
}

impl Subscription {
    fn parse(query: &Query) -> Result<Self, ApiError> {
        let time = |name: &str| {
            match query.text(name) {
            "" => Ok(None),
            text => parse_timestamp(text).map(Some).ok_or_else(|| {
                ApiError::invalid(format!(
                    "invalid value for \"{name}\": {text:?} is neither Unix seconds nor an RFC 3339 time"
                ))
            }),
        }
        };
        let (since, until) = (time("since")?, time("until")?);
        if let Some((since, until)) = since.zip(until).filter(|(since, until)| since > until) {
            let message = format!("`since` time ({since}) cannot be after `until` time ({until})");
            return Err(ApiError::invalid(message));
        }
        let filters = query.filters(&[&OBJECT_FILTERS[..], &OTHER_FILTERS].concat())?;
        Ok(Self { filters, since, until, cluster: query.flag("cluster") })
    }

    /// Passes the events to `sink` until `until` has passed or the stream is cancelled.
    fn read(
        &self,
        log: &EventLog,
        mut cursor: Cursor,
        cancelled: &dyn Fn() -> bool,
        sink: Sink<'_>,
    ) -> io::Result<()> {
        while !cancelled() {
            let timeout = self.until.map_or(Duration::MAX, |until| {
                Duration::try_from(until.duration_since(Timestamp::now())).unwrap_or_default()
            });
            let batch = log.read(&mut cursor, timeout, cancelled).map_err(io::Error::other)?;
            batch.iter().try_for_each(&mut *sink)?;
            let is_late = |record: &Arc<Record>| self.until.is_some_and(|it| record.time > it);
            if timeout.is_zero() && batch.last().is_none_or(is_late) {
                break;
            }
        }
        Ok(())
    }

    /// Writes the event if it matches.
    fn write(&self, record: &Record, out: &mut dyn Write) -> io::Result<()> {
        if !self.matches(record) {
            return Ok(());
        }
        // Some clients expect exactly one event in each chunk.
        let mut line = serde_json::to_vec(&message(record))?;
        line.push(b'\n');
        out.write_all(&line)
    }

    fn matches(&self, Record { time, event }: &Record) -> bool {
        let filters = &self.filters;
        let names_object = |prefix: &str| {
            let labels = [label::TASK_NAME, label::CONTAINER_NAME];
            let mut names = labels.iter().filter_map(|label| label.get(&event.attributes));
            event.id.starts_with(prefix)
                || event.attribute("name").starts_with(prefix)
                || names.any(|name| name.starts_with(prefix))
        };
        // `health_status` selects `health_status: healthy`.
        let verb = event.action.split_once(':').map(|(verb, _)| verb);
        self.since.is_none_or(|since| *time >= since)
            && self.until.is_none_or(|until| *time <= until)
            && (self.cluster || event.scope != Scope::Remote)
            && filters.exact("type", event.kind.as_str())
            && filters.exact("scope", scope_name(event.scope))
            && filters.any("event", |action| action == event.action || Some(action) == verb)
            && filters.any("image", |image| has_image(event, image))
            && filters.labels("label", &event.attributes)
            && OBJECT_FILTERS.iter().all(|name| filters.any(name, names_object))
    }
}

/// Whether the event is about this image or one of its containers. The tag and digest are optional.
fn has_image(event: &Event, image: &str) -> bool {
    let names = match event.kind {
        Kind::Image => [event.id.as_str(), event.attribute("name")],
        Kind::Container => [event.attribute("image"); 2],
        _ => return false,
    };
    names
        .iter()
        .filter_map(|name| name.strip_prefix(image))
        .any(|rest| rest.is_empty() || (rest.starts_with([':', '@']) && !rest.contains('/')))
}

const fn scope_name(scope: Scope) -> &'static str {
    match scope {
        Scope::Local => "local",
        Scope::Swarm | Scope::Remote => "swarm",
    }
}

fn message(Record { time, event }: &Record) -> EventMessage {
    let mut message = EventMessage {
        kind: event.kind.as_str().to_owned(),
        action: event.action.clone(),
        actor: EventActor { id: event.id.clone(), attributes: event.attributes.clone() },
        scope: scope_name(event.scope).to_owned(),
        time: time.as_second(),
        time_nano: i64::try_from(time.as_nanosecond()).unwrap_or(i64::MAX),
        ..EventMessage::default()
    };
    if matches!(event.kind, Kind::Container | Kind::Image) {
        (message.status, message.id) = (event.action.clone(), event.id.clone());
        event.attribute("image").clone_into(&mut message.from);
    }
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    fn records() -> Vec<Record> {
        let container = |scope, action, id: &str, image: &str| {
            Event::new(Kind::Container, scope, action, id)
                .with("name", "web.1.x")
                .with("image", image)
        };
        let events = [
            Event::new(Kind::Service, Scope::Swarm, "create", "s1").with("name", "web"),
            container(Scope::Local, "start", "c1", "nginx:1@sha256:ab").with("tier", "front"),
            container(Scope::Local, "health_status: healthy", "c2", "nginx:5000/app"),
            container(Scope::Remote, "start", "c3", "nginx"),
            Event::new(Kind::Image, Scope::Local, "pull", "nginx:1").with("name", "nginx"),
        ];
        let record = |(event, at)| Record { time: Timestamp::from_second(at).unwrap(), event };
        events.into_iter().zip(1..).map(record).collect()
    }

    #[test]
    fn filters_and_times_select_events() {
        for (query, expected) in [
            ("", "s1 c1 c2 nginx:1"),
            ("cluster=1", "s1 c1 c2 c3 nginx:1"),
            ("since=2&until=3", "c1 c2"),
            ("since=2.5", "c2 nginx:1"),
            ("until=1970-01-01T00:00:01Z", "s1"),
            (r#"filters={"type":["service","image"]}"#, "s1 nginx:1"),
            (r#"filters={"scope":["swarm"]}"#, "s1"),
            (r#"filters={"event":["start","pull"],"type":["container"]}"#, "c1"),
            (r#"filters={"event":["health_status"]}"#, "c2"),
            (r#"filters={"event":["health_status: unhealthy"]}"#, ""),
            (r#"filters={"container":["c2"]}"#, "c2"),
            (r#"filters={"service":["web"]}"#, "s1 c1 c2"),
            (r#"filters={"image":["nginx"]}"#, "c1 nginx:1"),
            (r#"filters={"image":["nginx:1"]}"#, "c1 nginx:1"),
            (r#"filters={"image":["ngin"]}"#, ""),
            (r#"filters={"label":["tier=front"]}"#, "c1"),
            (r#"filters={"label":["tier","other"]}"#, ""),
        ] {
            let subscription = Subscription::parse(&Query::parse(query).unwrap()).unwrap();
            let matching = records().into_iter().filter(|record| subscription.matches(record));
            let ids: Vec<_> = matching.map(|record| record.event.id).collect();
            assert_eq!(ids.join(" "), expected, "{query}");
        }
        for query in ["since=soon", "since=2&until=1", r#"filters={"colour":["red"]}"#] {
            assert_eq!(Subscription::parse(&Query::parse(query).unwrap()).unwrap_err().status, 400);
        }
    }

    #[test]
    fn only_container_and_image_events_have_the_legacy_fields() {
        let json: Vec<_> =
            records().iter().map(|it| serde_json::to_string(&message(it)).unwrap()).collect();
        assert_eq!(
            json[0],
            r#"{"Type":"service","Action":"create","Actor":{"ID":"s1","Attributes":{"name":"web"}},"scope":"swarm","time":1,"timeNano":1000000000}"#
        );
        assert!(json[3].starts_with(r#"{"status":"start","id":"c3","from":"nginx","Type""#));
        assert!(json[4].starts_with(r#"{"status":"pull","id":"nginx:1","Type""#));
    }
}
