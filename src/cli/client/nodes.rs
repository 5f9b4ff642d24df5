//! Sends a request to every node, through the manager that the client is connected to.

use std::sync::atomic::{AtomicUsize, Ordering};

use skep_base::sync::Mutex;
use skep_model::engine::node::Node;
use skep_model::engine::system::Info;
use skep_model::node::NodeState;

use super::Client;
use crate::error::{CliError, error_line};

/// Maximum number of concurrent requests. The others wait.
const REQUESTS_MAX: usize = 16;

/// A client for one node.
#[derive(Debug)]
pub(crate) struct NodeClient {
    /// Empty outside a swarm.
    pub(crate) id: String,
    pub(crate) hostname: String,
    pub(crate) client: Client,
}

/// The nodes that are not down, sorted by name. On a worker or without a quorum, only the daemon's
/// own node. Prints a warning about nodes that a manager has to leave out.
pub(crate) fn reachable(client: &Client) -> Result<Vec<NodeClient>, CliError> {
    let Info { name: hostname, swarm, .. } = client.brief_info()?;
    if !swarm.error.is_empty() && !client.has_local_view() {
        error_line("skep: warning: the swarm has no leader, so other nodes are missing")?;
    }
    if !swarm.control_available || !swarm.error.is_empty() || client.has_local_view() {
        return Ok(vec![NodeClient { id: swarm.node_id, hostname, client: client.clone() }]);
    }
    let mut nodes = Vec::new();
    for node in client.get::<Vec<Node>>("/nodes")? {
        let hostname = node.description.hostname;
        if node.status.state == NodeState::Down {
            error_line(&format!("skep: warning: node {hostname} is down and is left out"))?;
        } else {
            nodes.push(NodeClient { client: client.on_node(&node.id), id: node.id, hostname });
        }
    }
    nodes.sort_by(|a, b| a.hostname.cmp(&b.hostname));
    Ok(nodes)
}

/// Runs `request` for all nodes concurrently. The results are in the order of `nodes`.
pub(crate) fn request_all<T: Send>(
    nodes: &[NodeClient],
    request: impl Fn(&Client) -> Result<T, CliError> + Sync,
) -> Vec<Result<T, CliError>> {
    request_by_node(nodes, |node| request(&node.client))
}

/// As [`request_all`], for a request that depends on the node.
pub(crate) fn request_by_node<T: Send>(
    nodes: &[NodeClient],
    request: impl Fn(&NodeClient) -> Result<T, CliError> + Sync,
) -> Vec<Result<T, CliError>> {
    let (next, results) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
    let work = || {
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let Some(node) = nodes.get(index) else { return };
            let result = request(node);
            results.lock().push((index, result));
        }
    };
    std::thread::scope(|scope| {
        for _ in 1..nodes.len().min(REQUESTS_MAX) {
            scope.spawn(work);
        }
        work();
    });
    let mut results = results.into_inner();
    results.sort_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}
