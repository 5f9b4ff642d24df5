//! Converts the cluster to Engine API JSON, and records the written values of its spec.

use skep_base::time::Span;
use skep_model::as_written::AsWritten;
use skep_model::cluster::Cluster;
use skep_model::dispatcher::{Dispatcher, HEARTBEAT_MIN};
use skep_model::engine::Version;
use skep_model::engine::swarm::{
    CaConfig, DispatcherConfig, OrchestrationConfig, RaftConfig, Swarm, SwarmSpec,
};
use skep_model::protocol::tunnel;

use super::{as_written, nanos};

/// Port of the tunnel over which nodes forward connections to each other.
pub(crate) const DATA_PATH_PORT: u32 = tunnel::PORT as u32;

/// The default lifetime of a node certificate: 90 days.
const CERT_EXPIRY_NANOS: i64 = 7_776_000_000_000_000;

/// Converts the stored cluster object. CA details and autolock settings are left unset.
#[must_use]
pub(crate) fn swarm(cluster: &Cluster, dispatcher: Dispatcher) -> Swarm {
    let mut spec = SwarmSpec {
        labels: cluster.labels.clone(),
        orchestration: OrchestrationConfig {
            task_history_retention_limit: Some(cluster.task_history_limit),
            rebalance: cluster.rebalance.then_some(true),
        },
        floating_ip: cluster.floating_ip.map(|it| it.address.to_string()),
        managers: (cluster.managers > 0).then_some(cluster.managers.into()),
        ..written_spec(cluster)
    };
    let period = &mut spec.dispatcher.heartbeat_period;
    *period = written_duration(*period, HEARTBEAT_MIN, dispatcher.heartbeat);
    Swarm {
        id: cluster.id.to_string(),
        version: Version { index: cluster.meta.version },
        feature_level: cluster.feature_level,
        created_at: cluster.meta.created.to_string(),
        updated_at: cluster.meta.updated.to_string(),
        spec,
        default_addr_pool: cluster.pools.iter().map(ToString::to_string).collect(),
        subnet_size: u32::from(cluster.subnet_prefix),
        data_path_port: DATA_PATH_PORT,
        ..Swarm::default()
    }
}

/// `written` if rounding it and raising it to `min` gives the duration in effect, and otherwise that
/// duration. The two are stored by separate writes, of which the second can fail.
pub(crate) fn written_duration(written: i64, min: Span, effective: Span) -> i64 {
    let is_current =
        u64::try_from(written).is_ok_and(|it| Span::from_nanos(it).max(min) == effective);
    if is_current { written } else { nanos(effective) }
}

/// The recorded settings, or their defaults.
pub(crate) fn written_spec(cluster: &Cluster) -> SwarmSpec {
    as_written::restore(default_spec(cluster), &cluster.as_written)
}

/// The written values after `request`. An unset duration or `ForceRotate` keeps its value.
pub(crate) fn record(cluster: &Cluster, request: &SwarmSpec) -> AsWritten {
    fn set_unless_zero<T: Default + PartialEq>(field: &mut T, value: T) {
        if value != T::default() {
            *field = value;
        }
    }
    let mut spec = SwarmSpec {
        raft: request.raft.or_defaults(),
        task_defaults: request.task_defaults.clone(),
        ..written_spec(cluster)
    };
    set_unless_zero(&mut spec.name, request.name.clone());
    set_unless_zero(&mut spec.dispatcher.heartbeat_period, request.dispatcher.heartbeat_period);
    set_unless_zero(&mut spec.ca_config.node_cert_expiry, request.ca_config.node_cert_expiry);
    set_unless_zero(&mut spec.ca_config.force_rotate, request.ca_config.force_rotate);
    as_written::record(&spec, &default_spec(cluster))
}

fn default_spec(cluster: &Cluster) -> SwarmSpec {
    SwarmSpec {
        name: cluster.name.clone(),
        raft: RaftConfig::DEFAULT,
        dispatcher: DispatcherConfig { heartbeat_period: nanos(Dispatcher::default().heartbeat) },
        ca_config: CaConfig { node_cert_expiry: CERT_EXPIRY_NANOS, ..CaConfig::default() },
        ..SwarmSpec::default()
    }
}
