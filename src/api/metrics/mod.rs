//! Prometheus metrics, served as `/metrics` on the API socket and by the optional TCP listener.
//!
//! Everything is collected per request from local state. A source that fails or times out is left
//! out and reported in `skep_collector_success`, so a scrape succeeds in every state of the node.
//! `docs/reference/monitoring.md` lists the metrics.

mod cluster;
pub mod listener;
mod node;
mod proxy;
mod text;

use skep_daemon::engine::Engine;
use skep_daemon::handle::SwarmState;

use self::text::Exposition;
use super::errors::ApiError;
use super::handlers::usage;
use super::respond::Reply;

const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// `GET /metrics`.
pub(super) fn get(engine: &dyn Engine) -> Reply {
    let body = collect(engine).into_bytes();
    Reply::Buffered { status: 200, content_type: CONTENT_TYPE, headers: Vec::new(), body }
}

/// All metrics in the text format.
fn collect(engine: &dyn Engine) -> String {
    let mut out = Exposition::default();
    let (state, usage) = (engine.swarm(), engine.usage().node);
    node::write_identity(&mut out, state, &engine.host_info().description);
    node::write_usage(&mut out, &usage);
    let swarm = match state {
        SwarmState::Inactive => Ok(()),
        SwarmState::Active { .. } | SwarmState::Locked => {
            collect_swarm(&mut out, engine, usage.memory_total)
        }
    };
    let proxy = engine.proxy_stats().map_err(ApiError::from);
    let proxy = proxy.map(|stats| proxy::write(&mut out, &stats.unwrap_or_default()));
    let mut success = out.family("collector_success", "Whether a source of metrics responded.");
    for (collector, result) in [("swarm", swarm), ("proxy", proxy)] {
        if let Err(error) = &result {
            log::debug!("cannot collect the {collector} metrics: {error}");
        }
        success.sample(&[("collector", collector)], u8::from(result.is_ok()));
    }
    out.into_text()
}

fn collect_swarm(out: &mut Exposition, engine: &dyn Engine, memory: u64) -> Result<(), ApiError> {
    // This request has a short timeout, so it goes first in case the event loop is busy.
    let status = engine.status()?;
    node::write_restarts(out, &status.restarts);
    if let Some(manager) = &status.manager {
        cluster::write(out, manager);
        cluster::write_standbys(out, &super::handlers::standby::all(engine, &manager.view));
    }
    node::write_tasks(out, &usage::containers(engine, memory)?);
    if let Some(expiry) = status.certificate_expiry {
        node::write_certificate(out, expiry);
    }
    Ok(())
}
