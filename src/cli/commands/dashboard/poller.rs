//! Keeps the feed up to date while a page is open.
//!
//! Each kind of resource has a thread, so that a slow request for one delays none of the others. An
//! event triggers a poll at once. The regular polls catch changes that have no event, such as the
//! reason why a task is pending.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use skep_model::engine::node::Node;
use skep_model::engine::service::Service;
use skep_model::engine::swarm::Swarm;
use skep_model::engine::system::Info;
use skep_model::engine::task::Task;
use skep_model::engine::volume::ClusterVolumeList;
use skep_model::error_code::ErrorCode;

use super::feed::{Feed, Resource};
use super::{events, summary, usage};
use crate::client::Client;
use crate::client::query::Filters;
use crate::error::CliError;

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Longer, because the daemon finds the holder with an ARP probe.
const FLOATING_IP_INTERVAL: Duration = Duration::from_secs(5);

/// Minimum time between two polls of a resource, however many events arrive.
const POLL_PAUSE: Duration = Duration::from_millis(200);

/// Longer than a manager waits for a leader, so that a lost quorum is reported as such.
const TIMEOUT_SECS: u64 = 15;

/// The polling threads. They exit after this is dropped.
#[derive(Debug)]
pub(super) struct Poller {
    pub(super) feed: Arc<Feed>,
}

impl Poller {
    pub(super) fn start(client: &Client) -> io::Result<Self> {
        let poller = Self { feed: Arc::default() };
        let threads: [fn(&Client, &Feed); 6] = [
            poll_nodes,
            poll_services,
            poll_volumes,
            poll_floating_ip,
            usage::poll,
            events::follow,
        ];
        for run in threads {
            let (client, feed) = (client.clone(), Arc::clone(&poller.feed));
            thread::Builder::new().spawn(move || run(&client, &feed))?;
        }
        Ok(poller)
    }
}

impl Drop for Poller {
    fn drop(&mut self) {
        self.feed.close();
    }
}

fn poll_nodes(client: &Client, feed: &Feed) {
    while feed.is_open() {
        let result = client.get_within::<Vec<Node>>("/nodes", TIMEOUT_SECS);
        let mut nodes = Vec::new();
        let result = result.map(|listed| {
            feed.publish("nodes", &summary::nodes(&listed));
            nodes = listed;
        });
        feed.set_nodes(nodes);
        feed.publish("nodesError", &describe(result));
        feed.sleep(POLL_PAUSE);
        feed.wait_until_stale(Resource::Nodes, POLL_INTERVAL);
    }
}

fn poll_services(client: &Client, feed: &Feed) {
    while feed.is_open() {
        let started = Instant::now();
        let result =
            fetch_workload(client, feed).map(|workload| feed.publish("workload", &workload));
        feed.publish("workloadError", &describe(result));
        // The task list can be large. This leaves a slow manager idle for half of the time.
        feed.sleep(started.elapsed().clamp(POLL_PAUSE, POLL_INTERVAL));
        feed.wait_until_stale(Resource::Services, POLL_INTERVAL);
    }
}

/// The other polls report an outage.
fn poll_volumes(client: &Client, feed: &Feed) {
    while feed.is_open() {
        if let Ok(list) = client.get_within::<ClusterVolumeList>("/skep/volumes", TIMEOUT_SECS) {
            feed.publish("storage", &summary::storage(&list));
        }
        feed.sleep(POLL_INTERVAL);
    }
}

fn poll_floating_ip(client: &Client, feed: &Feed) {
    while feed.is_open() {
        if let Ok(floating_ip) = fetch_floating_ip(client) {
            feed.publish("floatingIp", &floating_ip);
        }
        feed.sleep(FLOATING_IP_INTERVAL);
    }
}

fn fetch_floating_ip(client: &Client) -> Result<Value, CliError> {
    let swarm: Swarm = client.get_within("/swarm", TIMEOUT_SECS)?;
    let Some(address) = swarm.spec.floating_ip.filter(|it| !it.is_empty()) else {
        return Ok(Value::Null);
    };
    let info: Info = client.get_within("/info?floatingIpHolder=1", TIMEOUT_SECS)?;
    Ok(summary::floating_ip(&address, &info.swarm.floating_ip_holder))
}

fn fetch_workload(client: &Client, feed: &Feed) -> Result<Value, CliError> {
    let services: Vec<Service> = client.get_within("/services?status=true", TIMEOUT_SECS)?;
    let tasks: Vec<Task> = client.get_within("/tasks", TIMEOUT_SECS)?;
    let mut up_to_date = BTreeSet::new();
    if services.iter().any(summary::has_unfinished_update) {
        let filters =
            Filters::default().with("_up-to-date", "true").with("desired-state", "running");
        let tasks: Vec<Task> = client.get_within(&filters.append_to("/tasks")?, TIMEOUT_SECS)?;
        up_to_date.extend(tasks.into_iter().map(|task| task.id));
    }
    Ok(summary::workload(&services, &tasks, &feed.nodes(), &up_to_date))
}

/// The condition and message of a failed poll, or `null`.
fn describe(result: Result<(), CliError>) -> Value {
    let (condition, message) = match result {
        Ok(()) => return Value::Null,
        Err(CliError::Daemon { code, problem, .. }) => {
            let condition = match code {
                ErrorCode::NoLeader => "no-quorum",
                ErrorCode::NotManager => "worker",
                ErrorCode::NotInSwarm => "no-swarm",
                ErrorCode::Locked => "locked",
                _ => "error",
            };
            (condition, problem.to_string())
        }
        // serde's message can quote a value from the response.
        Err(CliError::BadJson(_)) => ("error", "The daemon's response is not valid.".to_owned()),
        Err(CliError::Connection { source, .. }) if source.kind() == io::ErrorKind::WouldBlock => {
            ("unreachable", format!("The daemon did not respond within {TIMEOUT_SECS} seconds."))
        }
        Err(error) => ("unreachable", error.to_string()),
    };
    json!({ "condition": condition, "message": message })
}
