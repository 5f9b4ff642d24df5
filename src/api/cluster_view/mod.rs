//! Shows the containers of all nodes as those of one host, to clients with `ApiView::Cluster`.
//!
//! Only a container's node knows its health and its image's labels and ports, so a manager asks the
//! nodes on behalf of each client. Nothing runs without a client.
//!
//! The containers of a node that responds too late are listed without those details. A container of
//! `compose up` shows its service's published ports and its image without a digest. Its
//! `ExposedPorts` has the ports of the image, of `ports`, and up to 1,024 of `expose`.

pub(super) mod events;

use std::sync::Arc;
use std::time::{Duration, Instant};

use skep_base::id::NodeId;
use skep_base::sync::Mutex;
use skep_daemon::engine::Engine;
use skep_daemon::event_log::Cursor;
use skep_daemon::handle::SwarmState;
use skep_daemon::rpc::ContainerQuery;
use skep_logic::view::View;
use skep_model::engine::container::ContainerSummary;
use skep_model::node::NodeState;
use smol::LocalExecutor;

/// How long a list waits for the other nodes.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// A subscription replays the events since the last list, unless that list is older than this.
const LIST_AGE_MAX: Duration = Duration::from_secs(5);

/// What the clients of the cluster view share.
#[derive(Default)]
pub(super) struct ClusterView(Mutex<State>);

#[derive(Default)]
struct State {
    last_view: Option<Arc<View>>,
    last_list: Option<(Instant, Cursor)>,
}

impl ClusterView {
    /// The nodes, networks, services and tasks; `None` on a worker. Without a quorum they are the
    /// last known ones, so that a reverse proxy keeps its routes.
    pub(super) fn refresh(&self, engine: &dyn Engine) -> Option<Arc<View>> {
        if !matches!(engine.swarm(), SwarmState::Active { manager: true, .. }) {
            self.0.lock().last_view = None;
        } else if let Ok(Some(view)) = engine.view_if_quorum() {
            self.0.lock().last_view = Some(Arc::new(View {
                node: view.node,
                nodes: view.nodes.clone(),
                networks: view.networks.clone(),
                services: view.services.clone(),
                tasks: view.tasks.clone(),
                ..View::default()
            }));
        }
        self.last_view()
    }

    /// The result of the last [`Self::refresh`].
    pub(super) fn last_view(&self) -> Option<Arc<View>> {
        self.0.lock().last_view.clone()
    }

    /// As [`Self::refresh`], and records the list for [`Self::cursor_of_recent_list`].
    pub(super) fn begin_list(&self, engine: &dyn Engine) -> Option<Arc<View>> {
        self.0.lock().last_list = Some((Instant::now(), engine.events().end()));
        self.refresh(engine)
    }

    /// Traefik lists and inspects all containers before it subscribes. Across nodes, that takes long
    /// enough to miss the start of a service that is deployed with it.
    pub(super) fn cursor_of_recent_list(&self) -> Option<Cursor> {
        let (time, cursor) = self.0.lock().last_list?;
        (time.elapsed() < LIST_AGE_MAX).then_some(cursor)
    }
}

/// The other nodes that are not down.
fn live_nodes(view: &View) -> Vec<NodeId> {
    let live = view.nodes.iter().filter(|(_, state)| *state != NodeState::Down);
    live.map(|(node, _)| node.id).filter(|id| Some(*id) != view.node).collect()
}

/// Lists the containers of the other nodes concurrently. Also returns the nodes that did not respond.
pub(super) fn list(
    engine: &dyn Engine,
    view: &View,
    query: &ContainerQuery,
) -> (Vec<ContainerSummary>, Vec<NodeId>) {
    let peers = engine.peers();
    let executor = LocalExecutor::new();
    let fetch = |node| peers.list_containers(node, query, LIST_TIMEOUT);
    let responses: Vec<_> =
        live_nodes(view).into_iter().map(|node| (node, executor.spawn(fetch(node)))).collect();
    let (mut summaries, mut unresponsive) = (Vec::new(), Vec::new());
    for (node, response) in responses {
        match smol::future::block_on(executor.run(response)) {
            Ok(mut listed) => summaries.append(&mut listed),
            Err(error) => {
                log::debug!("cannot list the containers of node {node}: {error}");
                unresponsive.push(node);
            }
        }
    }
    (summaries, unresponsive)
}
