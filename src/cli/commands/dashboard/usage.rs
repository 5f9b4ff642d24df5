//! Polls the resource usage and warnings of all ready nodes, and converts the CPU counters to rates.

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Map, Value, json};
use skep_model::engine::diagnosis::Warning;
use skep_model::engine::usage::Usage;

use super::feed::{Feed, Resource};
use super::summary;
use crate::client::Client;
use crate::commands::health;
use crate::node_warnings;
use crate::output::age;

/// The shortest period over which a rate is computed.
const SAMPLE_PAUSE: Duration = Duration::from_secs(1);

/// The further delay between two polls, once every node has a rate.
const POLL_DELAY: Duration = Duration::from_secs(2);

/// Warnings are polled less often, because a node runs `nft` to find them.
const WARNINGS_INTERVAL: Duration = Duration::from_secs(15);

/// A node that takes longer is shown without usage.
const TIMEOUT_SECS: u64 = 4;

/// Maximum number of concurrent requests. Further nodes wait for their turn. An ssh connection has
/// nine sessions, and hanging requests must leave enough of them to the other threads.
const REQUESTS_MAX: usize = 4;

/// The latest sample of each node that responded, by ID.
type Samples = BTreeMap<String, Usage>;

/// Runs until the feed is closed.
pub(super) fn poll(client: &Client, feed: &Feed) {
    let mut previous = Samples::new();
    let mut warnings = BTreeMap::new();
    let mut warnings_due = Instant::now();
    feed.wait_until_stale(Resource::Usage, POLL_DELAY);
    while feed.is_open() {
        let samples: Samples = fetch(feed, &feed.ready_nodes(), &|id| {
            client.on_node(id).get_within("/skep/usage", TIMEOUT_SECS).ok()
        });
        let nodes = samples.iter().map(|(id, now)| {
            let warnings = warnings.get(id).map_or(&[][..], Vec::as_slice);
            (id.clone(), summarize(now, previous.get(id), warnings))
        });
        feed.publish("usage", &Value::Object(nodes.collect()));
        if Instant::now() >= warnings_due && !samples.is_empty() {
            warnings = fetch_warnings(client, feed, &samples);
            warnings_due = Instant::now() + WARNINGS_INTERVAL;
        }
        let has_all_rates = samples.keys().all(|id| previous.contains_key(id));
        previous = samples;
        feed.sleep(SAMPLE_PAUSE);
        if has_all_rates {
            feed.wait_until_stale(Resource::Usage, POLL_DELAY);
        }
    }
}

/// Asks only the nodes that have just responded, so that a hanging node does not delay the usage.
fn fetch_warnings(
    client: &Client,
    feed: &Feed,
    samples: &Samples,
) -> BTreeMap<String, Vec<Warning>> {
    let nodes: Vec<String> = samples.keys().cloned().collect();
    fetch(feed, &nodes, &|id| {
        Some(node_warnings::fetch(&client.on_node(id), TIMEOUT_SECS).ok()?.warnings)
    })
}

/// The response of each node for which `request` returns one, by ID.
fn fetch<T: Send>(
    feed: &Feed,
    nodes: &[String],
    request: &(dyn Fn(&str) -> Option<T> + Sync),
) -> BTreeMap<String, T> {
    let fetch_one = |id: &String| Some((id.clone(), request(id)?));
    let fetch_all = |ids: &[String]| -> Vec<(String, T)> {
        ids.iter().take_while(|_| feed.is_open()).filter_map(fetch_one).collect()
    };
    thread::scope(|scope| {
        let batches = nodes.chunks(nodes.len().div_ceil(REQUESTS_MAX).max(1));
        let spawn = |ids| thread::Builder::new().spawn_scoped(scope, move || fetch_all(ids)).ok();
        let threads: Vec<_> = batches.filter_map(spawn).collect();
        threads.into_iter().filter_map(|thread| thread.join().ok()).flatten().collect()
    })
}

fn summarize(now: &Usage, before: Option<&Usage>, warnings: &[Warning]) -> Value {
    let node = &now.node;
    let cpu = before.and_then(|before| {
        let busy = node.cpu_busy_nanos.checked_sub(before.node.cpu_busy_nanos)?;
        percent(busy, node.cpu_total_nanos.checked_sub(before.node.cpu_total_nanos)?)
    });
    let task_cpu = |id: &str, nanos: u64| {
        let before = before?;
        let earlier = before.containers.iter().flatten().find(|container| container.id == id)?;
        let elapsed = now.uptime_nanos.checked_sub(before.uptime_nanos)?;
        percent(nanos.checked_sub(earlier.cpu_nanos)?, elapsed)
    };
    let tasks = now.containers.iter().flatten().map(|it| {
        (it.task_id.clone(), json!({ "cpu": task_cpu(&it.id, it.cpu_nanos), "memory": it.memory }))
    });
    json!({
        "time": age::now_micros() / 1_000,
        "health": summary::health(&health::node::of_report(warnings, node)),
        "isDiskLow": health::node::low_disk(node).is_some(),
        "isMemoryLow": health::node::low_memory(node).is_some(),
        "isHot": health::node::hot(node).is_some(),
        "cpus": node.cpus,
        "cpu": cpu,
        "memoryUsed": node.memory_total.saturating_sub(node.memory_available),
        "memoryTotal": node.memory_total,
        "diskUsed": node.disk_total.saturating_sub(node.disk_available),
        "diskTotal": node.disk_total,
        "celsius": node.temperature_milli.map(|milli| milli / 1_000),
        "tasks": tasks.collect::<Map<_, _>>(),
    })
}

/// With one decimal.
fn percent(part: u64, whole: u64) -> Option<f64> {
    (whole > 0).then(|| (part as f64 / whole as f64 * 1_000.0).round() / 10.0)
}
