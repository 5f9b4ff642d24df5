//! Authorizes a request and connects it to the API server of the node that it concerns.
//!
//! On a manager, `/skep/nodes/NODE/PATH` is `/PATH` on that node, and `/containers/NAME/…` goes to
//! the container's node. A forwarded request is never forwarded again.

use std::os::unix::net::UnixStream;
use std::sync::Arc;

use async_io::Async;
use skep_base::id::NodeId;
use skep_daemon::error::RequestError;
use skep_daemon::handle::SwarmState;

use super::Shared;
use super::head::RequestHead;
use crate::access::Access;
use crate::errors::ApiError;
use crate::handlers::container;
use crate::query::decode_path;
use crate::router::{Route, route};
use crate::version::split;

/// Where an authorized request goes.
pub(super) enum Destination {
    Local,
    Node(NodeId),
    /// The node of the container with this name.
    Container {
        name: String,
        action: String,
        /// This node serves the request if that node cannot be reached.
        has_fallback: bool,
    },
}

/// Removes the node prefix from the request's path and checks the client's rights.
pub(super) fn authorize(
    head: &mut RequestHead,
    access: Access,
    shared: &Shared,
) -> Result<Destination, ApiError> {
    let node = if access == Access::Peer { None } else { take_node(head)? };
    let path = head.target.split('?').next().unwrap_or("");
    let path = match split(path).and_then(|(_, path)| decode_path(path)) {
        // The API server reports this without closing the connection.
        Err(_) if access == Access::Full => return Ok(Destination::Local),
        path => path?,
    };
    let route = route(&head.method, &path);
    access.check(&head.method, &path, &route)?;
    // A newer node may know the route, and would serve it with a manager's rights.
    if access == Access::ReadOnly && route == Route::NotFound {
        return Ok(Destination::Local);
    }
    // The client has chosen the node, so a manager must not look for the volume elsewhere.
    if (node.is_some() || access == Access::Peer)
        && matches!(route, Route::Volume(_) | Route::VolumeRemove(_))
    {
        let (path, query) = head.target.split_once('?').unwrap_or((&head.target, ""));
        head.target = format!("{path}?local=1&{query}");
    }
    if let Some(node) = node {
        return match shared.api.engine.swarm() {
            SwarmState::Active { node: local, .. } if local == node => Ok(Destination::Local),
            SwarmState::Active { manager: true, .. } => Ok(Destination::Node(node)),
            SwarmState::Active { .. } => Err(RequestError::NotManager.into()),
            SwarmState::Locked => Err(RequestError::Locked.into()),
            SwarmState::Inactive => Err(RequestError::NoSwarm.into()),
        };
    }
    let container = path.strip_prefix("/containers/").and_then(|rest| rest.rsplit_once('/'));
    Ok(match (route, container) {
        // An exec instance lives on the node that the client is connected to.
        (Route::Unimplemented | Route::NotFound | Route::ExecCreate(_), _) => Destination::Local,
        (route, Some((name, action))) if access != Access::Peer => Destination::Container {
            name: name.to_owned(),
            action: action.to_owned(),
            has_fallback: matches!(route, Route::Container(_)),
        },
        _ => Destination::Local,
    })
}

fn take_node(head: &mut RequestHead) -> Result<Option<NodeId>, ApiError> {
    let rest = head.unversioned_path().strip_prefix("/skep/nodes/");
    let Some((id, path)) = rest.and_then(|rest| rest.split_once('/')) else { return Ok(None) };
    let invalid = |_| ApiError::invalid(format!("invalid node ID \"{id}\": give the full ID"));
    let node = id.parse().map_err(invalid)?;
    head.set_path(&format!("/{path}"));
    Ok(Some(node))
}

/// Connects to the destination's API server. Writes a container's full name into the path, so that
/// its node finds the same container.
pub(super) async fn connect(
    head: &mut RequestHead,
    destination: Destination,
    shared: &Shared,
) -> Result<Async<UnixStream>, ApiError> {
    match destination {
        Destination::Local => {}
        Destination::Node(node) => return connect_to_node(node, shared).await,
        Destination::Container { name, action, has_fallback } => {
            let (api, requested) = (Arc::clone(&shared.api), action.clone());
            let located = smol::unblock(move || container::locate(&api, &name, &requested));
            if let Some(location) = located.await? {
                head.set_path(&format!("/containers/{}/{action}", location.name_or_id));
                let (node, swarm) = (location.node, shared.api.engine.swarm());
                if !matches!(swarm, SwarmState::Active { node: local, .. } if local == node) {
                    let connected = if location.is_down {
                        Err(unavailable(node, "it is down"))
                    } else {
                        connect_to_node(node, shared).await
                    };
                    if connected.is_ok() || !has_fallback {
                        return connected;
                    }
                }
            }
        }
    }
    let connected = Async::<UnixStream>::connect(&shared.upstream).await;
    connected.map_err(|error| ApiError::new(500, format!("cannot reach the API server: {error}")))
}

async fn connect_to_node(node: NodeId, shared: &Shared) -> Result<Async<UnixStream>, ApiError> {
    let connected = shared.api.engine.peers().connect_api(node).await;
    connected.map_err(|error| unavailable(node, &error.to_string()).with_code(error.code))
}

fn unavailable(node: NodeId, reason: &str) -> ApiError {
    ApiError::new(503, format!("node {node} is not available: {reason}"))
}
