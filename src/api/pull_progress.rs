//! Adds the progress of image pulls to the tasks in a response.
//!
//! Progress is never in the Raft log. A worker reports a task's [`Condition::AwaitsImage`] once,
//! and a manager asks only the nodes of such tasks. A node that does not
//! respond delays a response by at most [`TIMEOUT`], and its tasks show no progress.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use skep_base::id::NodeId;
use skep_base::sync::Mutex;
use skep_daemon::engine::Engine;
use skep_daemon::rpc::RpcClient;
use skep_logic::view::View;
use skep_model::engine::task::{PullStatus, Task};
use skep_model::node::NodeState;
use skep_model::status::Condition;
use smol::LocalExecutor;

const TIMEOUT: Duration = Duration::from_secs(1);

/// How long a node's response is reused. Attached commands poll faster, and each request to a node
/// costs a TLS handshake.
const RESPONSE_TTL: Duration = Duration::from_millis(500);

/// How long a node is not asked again after a failed request.
const FAILURE_TTL: Duration = Duration::from_secs(5);

/// A longer phase is truncated.
const PHASE_BYTES_MAX: usize = 120;

/// One node's pulls, by image name.
type Pulls = BTreeMap<String, PullStatus>;

/// The recent responses of other nodes, each with its expiry time.
#[derive(Debug, Default)]
pub(crate) struct PullProgress(Mutex<BTreeMap<NodeId, (Instant, Pulls)>>);

impl PullProgress {
    /// Sets `Status.Pull` and extends `Status.Message` of the tasks that wait for a pull.
    pub(crate) fn annotate(&self, engine: &dyn Engine, view: &View, tasks: &mut [Task]) {
        let nodes: BTreeSet<NodeId> = tasks.iter().filter_map(pulling_node).collect();
        if nodes.is_empty() {
            return;
        }
        let ready = view.nodes.iter().filter(|(_, state)| *state == NodeState::Ready);
        let remote = ready.map(|(node, _)| node.id);
        let remote = remote.filter(|node| nodes.contains(node) && Some(*node) != view.node);
        let mut pulls = self.get(&engine.peers(), &remote.collect());
        pulls.extend(view.node.map(|node| (node, engine.images().active_pulls())));
        for task in tasks {
            let image = task.spec.container_spec.as_ref().map_or("", |spec| &spec.image);
            if let Some(pull) = pulling_node(task).and_then(|node| pulls.get(&node)?.get(image)) {
                let mut pull = pull.clone();
                pull.phase.truncate(pull.phase.floor_char_boundary(PHASE_BYTES_MAX));
                task.status.message = format!("{}: {pull}", Condition::AwaitsImage.message());
                task.status.pull = Some(pull);
            }
        }
    }

    fn get(&self, peers: &RpcClient, nodes: &BTreeSet<NodeId>) -> BTreeMap<NodeId, Pulls> {
        let lock = || self.0.lock();
        let (mut pulls, now) = (BTreeMap::new(), Instant::now());
        let (executor, mut requests) = (LocalExecutor::new(), Vec::new());
        let mut cache = lock();
        cache.retain(|node, (expiry, _)| *expiry > now || nodes.contains(node));
        for &node in nodes {
            let (expiry, cached) = cache.entry(node).or_insert_with(|| (now, Pulls::new()));
            pulls.insert(node, cached.clone());
            if *expiry <= now {
                // Concurrent callers use the previous response instead of sending another request.
                *expiry = now + TIMEOUT;
                requests.push((node, executor.spawn(peers.pulls(node, TIMEOUT))));
            }
        }
        drop(cache);
        for (node, response) in requests {
            let (ttl, response) = match smol::future::block_on(executor.run(response)) {
                Ok(response) => (RESPONSE_TTL, response),
                Err(error) => {
                    log::debug!("cannot get the pull progress of node {node}: {error}");
                    (FAILURE_TTL, Pulls::new())
                }
            };
            lock().insert(node, (Instant::now() + ttl, response.clone()));
            pulls.insert(node, response);
        }
        pulls
    }
}

fn pulling_node(task: &Task) -> Option<NodeId> {
    task.status.is_pulling().then(|| task.node_id.parse().ok())?
}
