//! Encodes and decodes store snapshots, and hashes a store for comparison.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use skep_base::encoding::FEATURE_LEVEL;
use skep_base::encoding::wire::CodecError;
use skep_base::id::RequestId;
use skep_model::cluster::Cluster;
use skep_model::network::Network;
use skep_model::node::Node;
use skep_model::payload::{Config, Secret};
use skep_model::resource::Resource;
use skep_model::service::Service;
use skep_model::task::Task;
use skep_raft::codec::STORE_SNAPSHOT_BYTES_MAX;

use super::{ApplyResult, Store, Stored};
use crate::codec::{self, STORE_SNAPSHOT};

/// A snapshot cannot be written or read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    /// Encoding failed.
    #[error("cannot encode the snapshot of the store")]
    Encode(#[source] CodecError),
    /// Decoding failed.
    #[error("cannot decode the snapshot of the store")]
    Decode(#[source] CodecError),
}

/// The tables in id order, and the cached request results in request order.
#[derive(Serialize, Deserialize)]
struct Snapshot {
    index: u64,
    cluster: Option<Arc<Cluster>>,
    nodes: Vec<Arc<Node>>,
    networks: Vec<Arc<Network>>,
    services: Vec<Arc<Service>>,
    tasks: Vec<Arc<Task>>,
    secrets: Vec<Arc<Secret>>,
    configs: Vec<Arc<Config>>,
    resources: Vec<Arc<Resource>>,
    results: Vec<(RequestId, ApplyResult)>,
}

impl Store {
    /// Encodes the whole store.
    ///
    /// # Errors
    /// Fails if the store cannot be encoded.
    pub fn snapshot(&self) -> Result<Vec<u8>, SnapshotError> {
        let results = &self.results;
        let snapshot = Snapshot {
            index: self.index,
            cluster: self.cluster.clone(),
            nodes: self.nodes.values().cloned().collect(),
            networks: self.networks.values().cloned().collect(),
            services: self.services.values().cloned().collect(),
            tasks: self.tasks.values().cloned().collect(),
            secrets: self.secrets.values().cloned().collect(),
            configs: self.configs.values().cloned().collect(),
            resources: self.resources.values().cloned().collect(),
            results: results
                .order
                .iter()
                .filter_map(|request| Some((*request, *results.by_request.get(request)?)))
                .collect(),
        };
        // All content came through the log, so it has a form at the cluster's level. Managers of the
        // previous release read that form, also after a rollback. Without a snapshot the log would
        // grow for ever, so content that needs a higher level is still written.
        let level = self.cluster().map_or(FEATURE_LEVEL, |cluster| cluster.writable_level());
        let encode =
            |level| codec::encode(STORE_SNAPSHOT, &snapshot, level, STORE_SNAPSHOT_BYTES_MAX);
        encode(level).or_else(|_too_new| encode(FEATURE_LEVEL)).map_err(SnapshotError::Encode)
    }

    /// Decodes the output of [`Store::snapshot`].
    ///
    /// # Errors
    /// Fails if the bytes are not a snapshot in a version that this release supports.
    pub fn restore(bytes: &[u8]) -> Result<Self, SnapshotError> {
        let limit = STORE_SNAPSHOT_BYTES_MAX;
        let snapshot: Snapshot =
            codec::decode(STORE_SNAPSHOT, bytes, limit).map_err(SnapshotError::Decode)?;
        let mut store = Self { index: snapshot.index, ..Self::default() };
        let cluster = snapshot.cluster.into_iter().map(Stored::Cluster);
        let nodes = snapshot.nodes.into_iter().map(Stored::Node);
        let networks = snapshot.networks.into_iter().map(Stored::Network);
        let services = snapshot.services.into_iter().map(Stored::Service);
        let tasks = snapshot.tasks.into_iter().map(Stored::Task);
        let secrets = snapshot.secrets.into_iter().map(Stored::Secret);
        let configs = snapshot.configs.into_iter().map(Stored::Config);
        let resources = snapshot.resources.into_iter().map(Stored::Resource);
        let first = cluster.chain(nodes).chain(networks).chain(services).chain(tasks);
        for object in first.chain(secrets).chain(configs).chain(resources) {
            store.put(&object);
        }
        for (request, result) in snapshot.results {
            store.results.insert(request, result);
        }
        Ok(store)
    }

    /// Equal for equal stores (FNV-1a of the snapshot); zero when it cannot be encoded.
    #[must_use]
    pub fn hash(&self) -> u64 {
        let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
        self.snapshot().map_or(0, |bytes| bytes.iter().fold(0xcbf2_9ce4_8422_2325, step))
    }
}
