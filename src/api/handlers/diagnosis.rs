//! `/skep/warnings` and `/skep/check`: what a manager's client needs to diagnose the cluster.

use std::sync::Arc;

use skep_daemon::engine::Engine;
use skep_daemon::engine::diagnosis::Diagnosis;
use skep_daemon::error::RequestError;
use skep_daemon::handle::SwarmState;
use skep_logic::data::{Catalog, replacement};
use skep_logic::project;
use skep_logic::volume_usage::problems;
use skep_model::engine::diagnosis::{Member, Membership};
use skep_model::node::{Node, NodeState};
use skep_model::problem::Problem;

use crate::errors::ApiError;
use crate::request::ApiRequest;
use crate::respond::Reply;

/// `GET /skep/warnings`. With `setup`, the advice for a node that has just entered a swarm.
pub(super) fn warnings(engine: &dyn Engine, request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    if request.query.flag("setup") {
        return Ok(Reply::json(&diagnosis(engine)?.setup_warnings()?));
    }
    Ok(Reply::json(&diagnosis(engine)?.warnings()))
}

/// `POST /skep/check`.
pub(super) fn probe(engine: &dyn Engine) -> Result<Reply, ApiError> {
    Ok(Reply::json(&diagnosis(engine)?.probe()?))
}

/// `GET /skep/check`. Without a quorum, lists the nodes in this manager's own copy of the state.
pub(super) fn membership(engine: &dyn Engine) -> Result<Reply, ApiError> {
    let local = match engine.swarm() {
        SwarmState::Active { node, manager: true, .. } => node,
        SwarmState::Active { .. } => {
            let problem = Problem::new("This node is a worker")
                .separated_by(". ")
                .mention("Run", "skep check --cluster")
                .mention(" on a manager;", "skep info")
                .advise(" lists the managers and this node's warnings.");
            return Err(ApiError::new(503, problem));
        }
        SwarmState::Inactive => {
            let problem = Problem::new("This node is not part of a swarm")
                .separated_by(". ")
                .mention("Run", "skep check")
                .mention(" to check this host, then", "skep init")
                .mention(" or", "skep join")
                .advise(".");
            return Err(ApiError::new(503, problem));
        }
        SwarmState::Locked => return Err(RequestError::Locked.into()),
    };
    let current = engine.view_if_quorum()?;
    let has_quorum = current.is_some();
    let view = match current {
        Some(view) => view,
        None => Arc::new(engine.status()?.manager.ok_or(RequestError::NotManager)?.view),
    };
    let feature_level = view.cluster.as_ref().map_or(0, |cluster| cluster.feature_level);
    let member = |(node, state): &(Arc<Node>, NodeState)| Member {
        id: node.id.to_string(),
        hostname: node.description.hostname.clone(),
        addr: node.address.clone(),
        is_down: *state == NodeState::Down,
        is_manager: node.manager.is_some() && node.successor.is_none(),
        is_local: node.id == local,
        is_outbound_only: node.description.outbound_only.is_some(),
        version: node.description.engine_version.clone(),
        feature_level: node.feature_level(),
        is_metered: view.dispatcher.ping_interval_of(node).is_some(),
    };
    let (warned_services, service_warnings) = problems::lines(&view).into_iter().unzip();
    Ok(Reply::json(&Membership {
        has_quorum,
        feature_level,
        members: view.nodes.iter().map(member).collect(),
        service_warnings,
        warned_services,
        replaces_managers: view.cluster.as_ref().is_some_and(|cluster| cluster.managers > 0),
        manager_warnings: Catalog::with_view(&view, replacement::problems),
        standbys: super::standby::all(engine, &view),
        projects: Catalog::with_view(&view, project::notices),
        details: Vec::new(),
    }))
}

fn diagnosis(engine: &dyn Engine) -> Result<Diagnosis<'_>, ApiError> {
    engine.diagnosis().ok_or_else(ApiError::page_not_found)
}
