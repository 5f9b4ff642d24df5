//! Chooses the node on which a volume is exported or imported.

use std::convert::Infallible;
use std::time::Duration;

use skep_model::data_name::DataName;
use skep_model::engine::node::Node;
use skep_model::engine::state::CopyNodeState;
use skep_model::engine::system::Info;
use skep_model::engine::volume::{ClusterVolume, ClusterVolumeList};
use skep_model::node::NodeState;
use skep_model::problem::Problem;

use crate::client::{Client, encode};
use crate::error::{CliError, error_line, plain};
use crate::poll::Poller;

/// How long an import waits for the leader to list a new volume. It then prints a warning.
const REPORT_WAIT_MAX: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The chosen node.
pub(super) struct Target {
    pub client: Client,
    pub hostname: String,
    /// The copies on other nodes that services use, or may use, instead of this node's.
    pub rivals: Vec<ClusterVolume>,
    /// Empty outside a swarm.
    node_id: String,
    /// Whether the daemon can list the cluster's volumes.
    can_list: bool,
    /// Why no service may use this node's copy, or an empty string.
    pub problem: String,
}

/// Chooses `requested`, or else the node with the volume's claim or its only copy, or else the
/// daemon's own node. Only a manager with a leader can choose another node.
pub(super) fn choose(
    client: &Client,
    volume: &DataName,
    requested: Option<&str>,
    is_import: bool,
) -> Result<Target, CliError> {
    let Info { name: hostname, swarm, .. } = client.brief_info()?;
    let requested =
        requested.map(|node| if node == "self" { swarm.node_id.as_str() } else { node });
    if !swarm.control_available || !swarm.error.is_empty() {
        if let Some(node) = requested.filter(|node| *node != hostname && *node != swarm.node_id) {
            return Err(plain(format!(
                "cannot reach node {node:?} from {hostname}: run this command on that node, or on \
                 a manager of a swarm that has a leader"
            )));
        }
        if requested.is_none() && swarm.control_available {
            error_line(&format!("WARNING: the swarm has no leader, so this acts on {hostname}"))?;
        }
        let (client, node_id) = (client.clone(), swarm.node_id);
        let (rivals, problem) = (Vec::new(), String::new());
        return Ok(Target { client, hostname, rivals, node_id, can_list: false, problem });
    }
    let listed: ClusterVolumeList = client.get("/skep/volumes")?;
    crate::commands::binds::check_not_meant(volume, &listed)?;
    let mut copies = listed.volumes;
    copies.retain(|copy| copy.name == *volume);
    // A path is on the node of the innermost claim around it.
    let mut binds = listed.binds;
    binds.retain(|it| it.claimed && it.name.contains(volume));
    let innermost = binds.iter().map(|it| it.name.as_str().len()).max();
    copies.extend(binds.into_iter().filter(|it| Some(it.name.as_str().len()) == innermost));
    if copies.iter().any(|copy| copy.claimed) {
        copies.retain(|copy| copy.claimed);
    }
    let (id, hostname, state) = match (requested, copies.as_slice()) {
        (Some(name), _) => {
            let node: Node = client.get(&format!("/nodes/{}", encode(name)))?;
            (
                node.id,
                node.description.hostname,
                if node.status.state == NodeState::Down {
                    CopyNodeState::Down
                } else {
                    CopyNodeState::Ready
                },
            )
        }
        (None, []) => (swarm.node_id, hostname, CopyNodeState::Ready),
        (None, [only]) => (only.node_id.clone(), only.node_name.clone(), only.node_state),
        (None, _) => {
            return Err(plain(format!(
                "volume {volume:?} is on several nodes ({}): choose one with --node",
                node_names(&copies)
            )));
        }
    };
    if matches!(state, CopyNodeState::Down | CopyNodeState::Removed) {
        let has_claim = copies.iter().any(|copy| copy.claimed && copy.node_id == id);
        let problem = Problem::new(format!(
            "volume {volume:?} cannot be reached on {hostname}, which is {state}"
        ))
        .advise("choose another node with --node");
        if has_claim && is_import {
            let release = format!("skep volume release --to NODE {}", volume.argument());
            return Err(plain(problem.mention(". After an import there, run", release)));
        }
        return Err(plain(problem));
    }
    let own = copies.iter().find(|copy| copy.node_id == id);
    let problem = own.map(|copy| copy.problem.to_string()).unwrap_or_default();
    if copies.iter().any(|copy| copy.claimed && copy.node_id == id) {
        copies.clear();
    }
    copies.retain(|copy| copy.node_id != id);
    let client = client.on_node(&id);
    Ok(Target { client, hostname, rivals: copies, node_id: id, can_list: true, problem })
}

impl Target {
    /// Why services may not see what is imported on this node.
    pub(super) fn import_warning(&self, volume: &DataName) -> Option<String> {
        let (hostname, nodes) = (&self.hostname, node_names(&self.rivals));
        Some(if self.rivals.first()?.claimed {
            format!(
                "WARNING: volume {volume:?} is claimed on {nodes}, so its services will not use \
                 the copy on {hostname} until you run 'skep volume release --to {hostname} {arg}'",
                arg = volume.argument()
            )
        } else {
            format!(
                "WARNING: volume {volume:?} also exists on {nodes}, and a service may use that \
                 copy: remove it, or constrain the service to {hostname}"
            )
        })
    }

    /// Waits until the leader lists this node's copy, because the scheduler ignores it until then.
    /// Returns false if the node is in a swarm and `manager` cannot confirm that.
    pub(super) fn wait_until_listed(&self, manager: &Client, volume: &DataName) -> bool {
        self.node_id.is_empty()
            || (self.can_list && wait_until_listed(manager, &self.node_id, volume))
    }

    /// Names the node in an error that does not make sense without it.
    pub(super) fn explain(&self, error: CliError) -> CliError {
        let hostname = &self.hostname;
        match error {
            error if error.is_not_found() => error.with_suffix(&format!(" on {hostname}")),
            error => error,
        }
    }
}

pub(in crate::commands) fn wait_until_listed(
    manager: &Client,
    node_id: &str,
    volume: &DataName,
) -> bool {
    let is_copy = |it: &ClusterVolume| it.name == *volume && it.node_id == node_id;
    let poller = Poller::every(POLL_INTERVAL).with_timeout(REPORT_WAIT_MAX);
    let Ok(is_listed) = poller.until_true::<Infallible>(|| {
        let list = manager.get::<ClusterVolumeList>("/skep/volumes");
        Ok(list.is_ok_and(|list| list.volumes.iter().any(is_copy)))
    });
    is_listed
}

fn node_names(copies: &[ClusterVolume]) -> String {
    copies.iter().map(ClusterVolume::node_label).collect::<Vec<_>>().join(", ")
}
