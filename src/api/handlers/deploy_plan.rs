//! Runs the planner of `logic::data::deploy`, and asks the nodes what it needs to know.

use std::cell::RefCell;
use std::io;
use std::time::Duration;

use skep_base::id::NodeId;
use skep_daemon::engine::Engine;
use skep_logic::data::Catalog;
use skep_logic::data::deploy::{Planner, Statuses};
use skep_logic::view::View;
use skep_model::data_name::DataName;
use skep_model::engine::deploy::{DeployRequest, DeployedService};
use skep_model::engine::volume::DataStatus;
use skep_model::network::PREDEFINED;
use skep_model::node::NodeState;
use skep_model::problem::Problem;
use skep_model::service::ServiceSpec;

use crate::convert;
use crate::errors::ApiError;
use crate::request::ApiRequest;
use crate::respond::Reply;

/// Longer than a node waits for a file system that hangs.
const TIMEOUT: Duration = Duration::from_secs(8);

/// `POST /skep/deploy-plan`.
pub(super) fn plan(engine: &dyn Engine, request: &mut ApiRequest<'_>) -> Result<Reply, ApiError> {
    let DeployRequest { services, context } = request.json()?;
    let (view, mut specs) = (engine.view()?, Vec::new());
    for DeployedService { mut spec, context } in services {
        // The stack's networks may not exist yet.
        let exists =
            |target: &str| PREDEFINED.contains(&target) || convert::network::is_host(target);
        spec.task_template.networks.retain(|it| exists(&it.target));
        let spec = convert::service_request::parse(spec, &view, &mut Vec::new())?;
        specs.push((spec.into_spec(), context));
    }
    let unmerged = unmerged_nodes(engine)?;
    Ok(Reply::json(&with_planner(engine, &view, unmerged, |it| it.deploy(specs, context))))
}

/// The warnings for an update from `old` to `new`.
pub(super) fn update_warnings(
    engine: &dyn Engine,
    view: &View,
    old: &ServiceSpec,
    new: &ServiceSpec,
) -> Vec<Problem> {
    let [before, after] =
        [old, new].map(|it| (it.mode, &it.task.container.mounts, &it.task.placement.constraints));
    if before == after {
        Vec::new()
    } else {
        with_planner(engine, view, Vec::new(), |it| it.update(new))
    }
}

/// The nodes that have not reconnected since a restore.
pub(super) fn unmerged_nodes(engine: &dyn Engine) -> Result<Vec<NodeId>, ApiError> {
    let restore = engine.backups().map(|it| it.status()).transpose()?.flatten().unwrap_or_default();
    Ok(restore.missing.iter().filter_map(|node| node.id.parse().ok()).collect())
}

pub(super) fn with_planner<T>(
    engine: &dyn Engine,
    view: &View,
    unmerged: Vec<NodeId>,
    run: impl FnOnce(Planner<'_>) -> T,
) -> T {
    let live = view.nodes.iter().filter(|(_, state)| *state != NodeState::Down);
    let nodes = RefCell::new(Vec::from_iter(live.map(|(node, _)| node.id)));
    let inspect = |name: &DataName, with_version| {
        let (executor, asked) = (smol::LocalExecutor::new(), nodes.take());
        let ask =
            |node| (node, executor.spawn(status(engine, view, node, name, [false, with_version])));
        let mut statuses = Statuses::new();
        for (node, response) in Vec::from_iter(asked.into_iter().map(ask)) {
            let response = smol::block_on(executor.run(response));
            // A lost node costs one timeout, and is not asked again.
            if !response.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::TimedOut) {
                nodes.borrow_mut().push(node);
            }
            statuses.extend(response.map(|status| (node, status)));
        }
        statuses
    };
    let local = view.node.unwrap_or(NodeId::new(0));
    Catalog::with_view(view, |catalog| run(Planner::new(catalog, local, unmerged, &inspect)))
}

/// What a node has at a host path or in a volume.
pub(super) async fn status(
    engine: &dyn Engine,
    view: &View,
    node: NodeId,
    name: &DataName,
    [measure, with_version]: [bool; 2],
) -> io::Result<DataStatus> {
    if view.node != Some(node) {
        return engine.peers().data_status(node, name, measure, with_version, TIMEOUT).await;
    }
    let status = engine.volume_data().and_then(|data| data.status(name, measure, with_version));
    status.map_err(|error| io::Error::other(error.problem))
}
