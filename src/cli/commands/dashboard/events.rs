//! Follows the daemon's events: publishes the recent ones, and triggers polls.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use serde_json::{Value, json};
use skep_model::engine::event::EventMessage;
use skep_model::label;

use super::feed::{Feed, Resource};
use super::follow::{open, read_line};
use crate::client::Client;
use crate::error::CliError;

/// Number of events that the page shows. Older ones are dropped.
const EVENTS_MAX: usize = 100;

/// Maximum size of an event. A larger one is skipped.
const EVENT_BYTES_MAX: u64 = 1 << 20;

const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// The attributes that reach the page, besides the IDs of a container's node and service. Others
/// may be container labels.
const ATTRIBUTES: [&str; 9] = [
    "name",
    "exitCode",
    "state.new",
    "availability.new",
    "role.new",
    "replicas.old",
    "replicas.new",
    "image.new",
    "updatestate.new",
];

/// Runs until the feed is closed.
pub(super) fn follow(client: &Client, feed: &Feed) {
    while feed.is_open() {
        // The other threads report why the daemon is unavailable.
        if read_stream(client, feed).is_ok() {
            feed.mark_stale(Resource::Nodes);
        }
        feed.sleep(RECONNECT_DELAY);
    }
}

/// Reads the retained events and then new ones. Returns `Ok` when an established stream ends.
fn read_stream(client: &Client, feed: &Feed) -> Result<(), CliError> {
    let recent = RefCell::new(VecDeque::new());
    // Publishes once per read instead of once per event, because they arrive in bursts.
    let publish = || {
        feed.publish("events", &recent.borrow().iter().cloned().collect());
        if feed.is_open() { Ok(()) } else { Err(io::ErrorKind::ConnectionAborted.into()) }
    };
    let mut reader = open(client, "/events?cluster=1&since=1", publish)?;
    for sequence in 0_u64.. {
        let line = read_line(&mut reader, EVENT_BYTES_MAX).unwrap_or_default();
        if line.is_empty() {
            break;
        }
        let Some(event) = serde_json::from_slice(&line).ok().filter(is_shown) else { continue };
        if event.kind == "node" {
            feed.mark_stale(Resource::Nodes);
        }
        feed.mark_stale(Resource::Services);
        let mut recent = recent.borrow_mut();
        recent.push_front(summarize(&event, sequence));
        recent.truncate(EVENTS_MAX);
    }
    Ok(())
}

/// Excludes secrets and configs, and exec events, whose action contains the command line.
fn is_shown(event: &EventMessage) -> bool {
    match event.kind.as_str() {
        "node" | "service" => true,
        "network" | "volume" => matches!(event.action.as_str(), "create" | "remove" | "destroy"),
        "container" => {
            matches!(event.action.as_str(), "start" | "die" | "oom" | "health_status: unhealthy")
        }
        _ => false,
    }
}

fn summarize(event: &EventMessage, sequence: u64) -> Value {
    let mut attributes = event.actor.attributes.clone();
    attributes.retain(|key, _| {
        ATTRIBUTES.contains(&key.as_str())
            || label::NODE_ID.has_name(key)
            || label::SERVICE_ID.has_name(key)
    });
    json!({
        "sequence": sequence,
        "time": event.time_nano / 1_000_000,
        "type": event.kind,
        "action": event.action,
        "id": event.actor.id,
        "attributes": attributes,
    })
}
