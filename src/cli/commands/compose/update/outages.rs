//! Records which services may have lost their node or the network during an update, so that such an
//! outage does not mark a good image as failed.
//!
//! A poll shows only the present state of a node. The manager's node events also cover an outage
//! that begins and ends between two polls.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead as _, BufReader, ErrorKind, Read};
use std::time::Duration;

use skep_model::engine::event::EventMessage;

use crate::client::Client;
use crate::client::query::Filters;
use crate::deploy::wait::snapshot::Snapshot;
use crate::error::CliError;
use crate::images::NODE_TIMEOUT_SECS;

/// A slower response has waited for the managers to reach each other.
const QUORUM_DELAY: Duration = Duration::from_secs(3);

/// How long a read waits for a further event.
const EVENT_TIMEOUT: Duration = Duration::from_millis(10);

pub(super) struct Outages {
    events: BufReader<Box<dyn Read>>,
    /// The start of an event that has not arrived completely.
    partial_event: Vec<u8>,
    /// The IDs of the nodes on which each service has had a task that should run.
    nodes_by_service: BTreeMap<String, BTreeSet<String>>,
    /// The IDs of the nodes that have been absent, or have lost the leadership.
    failed_nodes: BTreeSet<String>,
    /// The manager or its quorum has been unavailable, so any node may have failed unnoticed.
    has_lost_manager: bool,
}

impl Outages {
    /// Subscribes to the manager's node events.
    pub(super) fn watch(client: &Client) -> Result<Self, CliError> {
        let path = Filters::default().with("type", "node").append_to("/events")?;
        let events = client.follow(&path, NODE_TIMEOUT_SECS, EVENT_TIMEOUT)?;
        Ok(Self {
            events: BufReader::new(Box::new(events)),
            partial_event: Vec::new(),
            nodes_by_service: BTreeMap::new(),
            failed_nodes: BTreeSet::new(),
            has_lost_manager: false,
        })
    }

    /// Records a poll, which took `delay`. `snapshot` is `None` if the poll has failed.
    pub(super) fn record_poll(&mut self, snapshot: Option<&Snapshot>, delay: Duration) {
        self.read_events();
        let Some(snapshot) = snapshot else {
            self.has_lost_manager = true;
            return;
        };
        let mut used_nodes = BTreeSet::new();
        for service in &snapshot.services {
            let nodes = self.nodes_by_service.entry(service.spec.name.clone()).or_default();
            for task in snapshot.tasks_of(&service.id) {
                if !task.should_run() || task.has_ended() || task.node_id.is_empty() {
                    continue;
                }
                nodes.insert(task.node_id.clone());
                used_nodes.insert(&task.node_id);
                if task.is_node_absent {
                    self.failed_nodes.insert(task.node_id.clone());
                }
            }
        }
        self.has_lost_manager |= used_nodes.len() > 1 && delay > QUORUM_DELAY;
    }

    /// Whether one of these services may have had an outage since [`Self::watch`].
    pub(super) fn affect_any(&mut self, services: &BTreeSet<String>) -> bool {
        self.read_events();
        let mut nodes =
            services.iter().filter_map(|name| self.nodes_by_service.get(name)).flatten();
        self.has_lost_manager || nodes.any(|node| self.failed_nodes.contains(node))
    }

    /// Reads the events that have arrived. The stream ends if the daemon stops or drops an event.
    fn read_events(&mut self) {
        while !self.has_lost_manager {
            match self.events.read_until(b'\n', &mut self.partial_event) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Ok(0) | Err(_) => self.has_lost_manager = true,
                Ok(_) => {
                    let line = std::mem::take(&mut self.partial_event);
                    let event = serde_json::from_slice(&line).ok().filter(shows_outage);
                    self.failed_nodes.extend(event.map(|event| event.actor.id));
                }
            }
        }
    }
}

/// Whether the event says that its node has gone down, has come back or has lost the leadership.
fn shows_outage(event: &EventMessage) -> bool {
    let attributes = &event.actor.attributes;
    attributes.contains_key("state.new")
        || attributes.get("leader.new").is_some_and(|is_leader| is_leader == "false")
}
