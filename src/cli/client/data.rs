//! Asks nodes what they have at host paths and in volumes.

use std::collections::BTreeMap;

use skep_base::units::human_size_3;
use skep_model::data_name::DataName;
use skep_model::engine::node::Node;
use skep_model::engine::service::ServiceSpec;
use skep_model::engine::swarm::Swarm;
use skep_model::engine::volume::{DataStatus, EXPORT_SIZES_HEADER, FreeSpace};
use skep_model::node::NodeState;
use skep_model::problem::Problem;
use skep_model::service::RESTRICT_EGRESS_LEVEL;

use super::nodes::{NodeClient, request_all};
use super::{Client, Payload, encode};
use crate::error::{CliError, plain};

/// Longer than a node waits for a file system that hangs.
const TIMEOUT_SECS: u64 = 8;

/// `None` if the node could not be asked: it is down or too old, or the file system hangs.
pub(crate) type Status = Option<DataStatus>;

/// The statuses by volume name or host path, and then by node ID.
pub(crate) type Statuses = BTreeMap<DataName, BTreeMap<String, Status>>;

/// The cluster's feature level.
pub(crate) fn feature_level(client: &Client) -> Result<u32, CliError> {
    Ok(client.get::<Swarm>("/swarm")?.feature_level)
}

/// Asks each node about each name. With `measure`, also for the size and the last change.
pub(crate) fn inspect(
    client: &Client,
    nodes: &[Node],
    names: &[DataName],
    measure: bool,
) -> Statuses {
    let unknown: BTreeMap<_, _> = nodes.iter().map(|node| (node.id.clone(), None)).collect();
    let mut statuses: Statuses = names.iter().map(|it| (it.clone(), unknown.clone())).collect();
    let asked =
        nodes.iter().filter(|node| node.status.state != NodeState::Down && !names.is_empty());
    let asked = asked.map(|node| NodeClient {
        id: node.id.clone(),
        hostname: node.description.hostname.clone(),
        client: client.on_node(&node.id),
    });
    let asked: Vec<_> = asked.collect();
    let responses = request_all(&asked, |client| Ok(inspect_node(client, names, measure)));
    for (node, response) in asked.iter().zip(responses) {
        for (name, status) in names.iter().zip(response.unwrap_or_default()) {
            statuses.entry(name.clone()).or_default().insert(node.id.clone(), status);
        }
    }
    statuses
}

/// Stops at the first failure that is not about one path, so that a lost node costs one timeout.
fn inspect_node(client: &Client, names: &[DataName], measure: bool) -> Vec<Status> {
    let request = |name: &DataName| {
        let path = format!("/skep/data?name={}&size={measure}", encode(name.as_str()));
        match client.get_within(&path, TIMEOUT_SECS) {
            Ok(status) => Some(Some(status)),
            Err(CliError::Daemon { status: 500, .. }) => Some(None),
            Err(_) => None,
        }
    };
    names.iter().map_while(request).collect()
}

/// The request for the archives of a node's volumes and bind sources, which show one instant. They
/// lack the backups of projects that are inside a bind source.
pub(crate) fn export_path(names: &[DataName]) -> String {
    let others = names.iter().skip(1).map(|it| format!("&with={}", encode(it.as_str())));
    format!(
        "/skep/volumes/{}/archive?withoutBackups=true{}",
        encode(names.first().map_or("", DataName::as_str)),
        String::from_iter(others)
    )
}

/// Adds the name of the node to its refusal, because a command may ask several nodes.
fn from_node(host: &str, error: CliError) -> CliError {
    match error {
        CliError::Daemon { status, code, problem } => {
            CliError::Daemon { status, code, problem: problem.prefixed(format!("node {host}: ")) }
        }
        error => error,
    }
}

/// The estimated size of each of those archives.
pub(crate) fn archive_sizes(
    node: &Client,
    host: &str,
    names: &[DataName],
) -> Result<Vec<u64>, CliError> {
    let path = export_path(names) + "&onlySizes=true&noPause=true";
    let response = node.stream("GET", &path, Payload::None).map_err(|it| from_node(host, it))?;
    let sizes = response.headers.get(EXPORT_SIZES_HEADER).and_then(|it| it.to_str().ok());
    let sizes =
        sizes.ok_or_else(|| plain(format!("{host} did not report the size of its data")))?;
    Ok(sizes.split(',').map(|it| it.parse().unwrap_or(0)).collect())
}

/// What a node has at each name. Fails unless its disks can keep these further bytes.
pub(crate) fn check_space(
    node: &Client,
    host: &str,
    needs: &[(DataName, u64)],
) -> Result<Vec<DataStatus>, CliError> {
    let (mut statuses, mut totals) = (Vec::new(), BTreeMap::<u64, u64>::new());
    for (name, bytes) in needs {
        let path = format!("/skep/data?name={}&size=true", encode(name.as_str()));
        let status: DataStatus = node.get(&path).map_err(|it| from_node(host, it))?;
        if !status.obstacle.is_empty() {
            return Err(plain(Problem::new(format!("on {host}, {}", status.obstacle)).about(name)));
        }
        if let Some(FreeSpace { device, bytes: free }) = status.free_space {
            let total = totals.entry(device).or_default();
            *total = total.saturating_add(*bytes);
            if *total > free {
                let [total, free] = [*total, free].map(human_size_3);
                return Err(plain(
                    Problem::new(format!(
                        "the disk for {name} on {host} needs {total}, but has only {free} of \
                         space: free some"
                    ))
                    .about(name),
                ));
            }
        }
        statuses.push(status);
    }
    Ok(statuses)
}

/// Refuses the fields that a daemon of the previous release would silently drop.
pub(crate) fn check_feature_level(client: &Client, spec: &ServiceSpec) -> Result<(), CliError> {
    let task = &spec.task_template;
    let blocks_link_local = task.container_spec.iter().any(|it| it.allow_link_local == Some(false));
    if blocks_link_local && feature_level(client)? < RESTRICT_EGRESS_LEVEL {
        return Err(plain(
            Problem::new(format!(
                "blocking link-local addresses needs feature level {RESTRICT_EGRESS_LEVEL}"
            ))
            .run("upgrade the nodes, then run", "skep upgrade --finalize"),
        ));
    }
    Ok(())
}
