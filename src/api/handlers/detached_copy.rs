//! Serves the standby copies that this node has from an earlier swarm.

use skep_daemon::engine::Engine;
use skep_logic::view::View;
use skep_model::data_name::DataName;
use skep_model::service::{MountKind, ServiceSpec};
use skep_model::standby::explain_detached;

use crate::errors::ApiError;
use crate::request::ApiRequest;
use crate::respond::Reply;

/// `GET /skep/detached-copies`.
pub(super) fn list(engine: &dyn Engine) -> Result<Reply, ApiError> {
    Ok(Reply::json(&engine.volume_data()?.detached_copies()))
}

/// `POST /skep/detached-copies?name=NAME` promotes a copy, or with `discard` deletes it. A
/// promotion takes `allowDamaged` and `history`, as that of a standby does.
pub(super) fn change(engine: &dyn Engine, request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    let name = DataName::new(request.query.text("name"));
    if request.query.flag("discard") {
        engine.volume_data()?.remove_detached(&name, request.query.text("copy"))?;
    } else {
        let history = super::standby::history_policy(engine, request)?.unwrap_or_default();
        let allows_damage = request.query.flag("allowDamaged");
        engine.volume_data()?.promote_detached(&name, allows_damage, history)?;
    }
    Ok(Reply::json(&name))
}

/// Refuses a service that would create an empty volume beside a copy on this node. A deploy checks
/// all nodes, and binds too.
pub(super) fn check_new_service(
    engine: &dyn Engine,
    view: &View,
    spec: &ServiceSpec,
) -> Result<(), ApiError> {
    for mount in &spec.task.container.mounts {
        if let MountKind::Volume { name, .. } = &mount.kind
            && let name = &DataName::new(name)
            && view.nodes.iter().all(|(node, _)| node.volume(name).is_none())
            && let Ok(data) = engine.volume_data()
            && data.detached_copies().iter().any(|it| !it.is_promoted && it.data.contains(name))
        {
            return Err(ApiError::new(409, explain_detached(name, "this node")));
        }
    }
    Ok(())
}
