//! `events`: prints the daemon's events as they happen. A manager includes the tasks of all nodes.

use std::io::{BufRead, BufReader};

use jiff::Timestamp;
use jiff::tz::TimeZone;
use skep_base::escape;
use skep_model::engine::event::EventMessage;

use crate::args::system::Events;
use crate::client::query::Filters;
use crate::client::{Payload, encode};
use crate::commands::service::logs::parse_time;
use crate::context::{Context, Rendered};
use crate::error::{CliError, plain};
use crate::json;
use crate::output::age;
use crate::output::template::Template;

pub(crate) fn run(args: &Events, ctx: &mut Context) -> Result<(), CliError> {
    let format = args.format.as_deref().filter(|format| !format.is_empty());
    let format = format.map(|format| if format == "json" { "{{json .}}" } else { format });
    let template = format.map(Template::parse).transpose()?;
    let zone = age::local_zone();
    subscribe(args, ctx, &|line, ctx| match &template {
        Some(template) => {
            let event = serde_json::from_slice(line.as_bytes()).map_err(CliError::BadJson)?;
            ctx.print(&Rendered(template.execute(event, "EventMessage")? + "\n"))
        }
        None => ctx.print_line(&default_line(&json::decode(line)?, &zone)),
    })
}

/// Prints the JSON of one event.
type Printer<'a> = &'a dyn Fn(&str, &mut Context) -> Result<(), CliError>;

pub(super) fn subscribe(
    args: &Events,
    ctx: &mut Context,
    print: Printer<'_>,
) -> Result<(), CliError> {
    let mut path = "/events?cluster=1".to_owned();
    for (flag, text) in [("since", &args.since), ("until", &args.until)] {
        if let Some(text) = text.as_deref().filter(|text| !text.is_empty()) {
            let time = parse_time(flag, text, age::now(), age::local_zone)?;
            path.push_str(&format!("&{flag}={}", encode(&time)));
        }
    }
    let path = Filters::new(&args.filter).append_to(&path)?;
    let response = ctx.client.stream("GET", &path, Payload::None)?;
    for line in BufReader::new(response.body).lines() {
        let line = line.map_err(|error| {
            plain(format!(
                "the event stream was interrupted ({error}): the daemon died, or the events were \
                 read too slowly\nUse --since to see those that the daemon still has."
            ))
        })?;
        print(&line, ctx)?;
        ctx.flush()?;
    }
    Ok(())
}

/// `TIME TYPE ACTION ID (KEY=VALUE, …)`.
pub(super) fn default_line(event: &EventMessage, zone: &TimeZone) -> String {
    let time = Timestamp::from_nanosecond(event.time_nano.into()).unwrap_or_default();
    let time = match zone.to_offset(time) {
        offset if offset.is_zero() => format!("{time:.9}"),
        offset => format!("{:.9}", time.display_with_offset(offset)),
    };
    let mut line = format!("{time} {} {} {}", event.kind, event.action, event.actor.id);
    let attributes = event.actor.attributes.iter().map(|(key, value)| format!("{key}={value}"));
    let attributes: Vec<String> = attributes.collect();
    if !attributes.is_empty() {
        line.push_str(&format!(" ({})", attributes.join(", ")));
    }
    escape::single_line(&line).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_line_has_dockers_layout_and_stays_one_line() {
        let mut event: EventMessage = serde_json::from_str(
            r#"{"Type":"service","Action":"create","timeNano":1500000000,
                "Actor":{"ID":"s1","Attributes":{"name":"web","a":"x\ny\u001b"}}}"#,
        )
        .unwrap();
        assert_eq!(
            default_line(&event, &TimeZone::UTC),
            r"1970-01-01T00:00:01.500000000Z service create s1 (a=x\ny\u001b, name=web)"
        );
        event.actor.attributes.clear();
        assert_eq!(
            default_line(&event, &TimeZone::fixed(jiff::tz::offset(2))),
            "1970-01-01T02:00:01.500000000+02:00 service create s1"
        );
    }
}
