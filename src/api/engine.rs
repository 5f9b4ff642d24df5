//! The interface between the API and the daemon. Tests substitute a fake.

use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use super::errors::ApiError;
use crate::base::collections::BTreeSet;
use crate::base::id::NodeId;
use crate::daemon::backup::Backups;
use crate::daemon::diagnosis::Diagnosis;
use crate::daemon::event_log::EventLog;
use crate::daemon::executor::execs::ExecClient;
use crate::daemon::executor::inspect::ContainerDetails;
use crate::daemon::executor::logs::LinesNext;
use crate::daemon::exports::volume_moves::io::Progress;
use crate::daemon::exports::{
    Containers, DataplaneStats, ImageStore, InUse, Runtime, TaskUse, Volume,
};
use crate::daemon::handle::{
    Command, Handle, HostInfo, InitRequest, JoinRequest, LockChange, LogStream, Reply,
    RequestError, SwarmState, Tokens, TrustChange, View,
};
use crate::daemon::handle::{NodeAddresses, NodeStatus};
use crate::daemon::rpc::RpcClient;
use crate::model::engine::Labels;
use crate::model::image::digest::Digest;
use crate::model::node::Role;
use crate::model::protocol::peer::{ExecRequest, LogsRequest};
use crate::model::security::unlock_key::UnlockKey;
use crate::model::task::Task;
use crate::model::volume_move::Phase;

/// The daemon operations that the API uses. Each call may block until its own timeout.
pub trait Engine: Send + Sync {
    /// Sends a write command to the manager.
    ///
    /// # Errors
    /// If the manager rejects the command or no manager is available.
    fn command(&self, command: Command) -> Result<Reply, RequestError>;

    /// A current snapshot of the cluster's objects.
    ///
    /// # Errors
    /// As [`command`](Self::command).
    fn view(&self) -> Result<Arc<View>, RequestError>;

    /// As [`view`](Self::view), but `None` without a quorum. Does not wait for an election if the
    /// quorum has been lost for a while.
    ///
    /// # Errors
    /// As [`view`](Self::view).
    fn view_if_quorum(&self) -> Result<Option<Arc<View>>, RequestError>;

    /// This node's tasks with their current status. Needs no manager.
    ///
    /// # Errors
    /// When this node is in no swarm, or is locked.
    fn local_tasks(&self) -> Result<Vec<Arc<Task>>, RequestError>;

    /// Whether this node is in a swarm.
    fn swarm(&self) -> SwarmState;

    /// Bootstraps a single-node cluster.
    ///
    /// # Errors
    /// If the node is already in a cluster, or the addresses are unusable.
    fn init(&self, request: InitRequest) -> Result<NodeId, RequestError>;

    /// Joins a cluster.
    ///
    /// # Errors
    /// If the node is already in a cluster, or no manager admits it.
    fn join(&self, request: JoinRequest) -> Result<Role, RequestError>;

    /// The join tokens and the root CA certificate.
    ///
    /// # Errors
    /// If this node is not a manager.
    fn tokens(&self) -> Result<Tokens, RequestError>;

    /// Rotates join tokens or changes the CA settings.
    ///
    /// # Errors
    /// As [`command`](Self::command), or if the certificate lifetime is too short.
    fn change_trust(&self, change: TrustChange) -> Result<(), RequestError>;

    /// Takes and restores backups. `None` if the engine has no cluster state.
    fn backups(&self) -> Option<Backups<'_>>;

    /// The managers' unlock key, if autolock is on.
    ///
    /// # Errors
    /// As [`tokens`](Self::tokens).
    fn unlock_key(&self) -> Result<Option<UnlockKey>, RequestError>;

    /// Turns autolock on or off, or rotates the unlock key.
    ///
    /// # Errors
    /// As [`command`](Self::command), or if there is no key to rotate.
    fn change_lock(&self, change: LockChange) -> Result<(), RequestError>;

    /// Unlocks this manager.
    ///
    /// # Errors
    /// If the manager is not locked, or the key is wrong.
    fn unlock(&self, key: UnlockKey) -> Result<(), RequestError>;

    /// Leaves the cluster.
    ///
    /// # Errors
    /// If the node is not in a cluster, or is the last manager and `force` is false.
    fn leave(&self, force: bool) -> Result<(), RequestError>;

    /// Stops this node's tasks because the host is shutting down.
    ///
    /// # Errors
    /// If the daemon is already stopping.
    fn prepare_for_shutdown(&self) -> Result<(), RequestError>;

    /// Information about this host and daemon.
    fn host_info(&self) -> &HostInfo;

    /// Whether new containers get the default AppArmor profile.
    fn applies_apparmor(&self) -> bool;

    /// Current warnings about this node.
    fn warnings(&self) -> Vec<String>;

    /// Diagnoses this node for a manager. `None` if the engine has no host.
    fn diagnosis(&self) -> Option<Diagnosis<'_>> {
        None
    }

    /// The local state of this node's worker and manager, for metrics.
    ///
    /// # Errors
    /// If this node is in no swarm, or the event loop does not respond promptly.
    fn status(&self) -> Result<NodeStatus, RequestError>;

    /// The counters of this node's proxy; `None` if no proxy is needed.
    ///
    /// # Errors
    /// If the proxy does not respond.
    fn proxy_stats(&self) -> Result<Option<DataplaneStats>, RequestError>;

    /// The recent events of this node.
    fn events(&self) -> &Arc<EventLog>;

    /// The images of this node.
    fn images(&self) -> &ImageStore;

    /// The images whose use by this node's tasks is `at_least` this.
    ///
    /// # Errors
    /// If usage cannot be determined. No image may be removed in that case.
    fn images_in_use(&self, at_least: TaskUse) -> Result<InUse, RequestError>;

    /// The untagged images that services refer to; none if no manager responds.
    fn referenced_untagged_images(&self) -> BTreeSet<Digest> {
        BTreeSet::new()
    }

    /// The volumes of this node.
    fn volumes(&self) -> Result<Vec<Volume>, ApiError>;

    /// Names of the volumes that no task on this node uses.
    fn unused_volumes(&self) -> Result<BTreeSet<String>, ApiError>;

    /// On a worker: asks a manager which of these volumes services refer to.
    ///
    /// # Errors
    /// When no manager responds, or it runs an older release.
    fn query_volumes(&self, names: BTreeSet<String>) -> Result<BTreeSet<String>, RequestError>;

    /// Creates a volume, or returns the existing one with that name.
    ///
    /// # Errors
    /// If the name or the driver options are invalid, or on an I/O error.
    fn volume_create(
        &self,
        name: &str,
        labels: &Labels,
        options: &Labels,
    ) -> Result<Volume, ApiError>;

    /// Removes a volume and returns the number of bytes freed.
    ///
    /// # Errors
    /// If the volume is in use, or on an I/O error.
    fn volume_remove(&self, name: &str) -> Result<u64, ApiError>;

    /// Opens the logs of tasks of one node.
    fn logs(&self, node: NodeId, request: LogsRequest) -> Result<Box<dyn LogSource>, ApiError>;

    /// Starts an exec in a container on `node`. Does not block.
    fn exec(&self, node: NodeId, request: ExecRequest) -> ExecClient;

    /// A worker's own address and the addresses of its managers.
    fn worker_addresses(&self) -> Result<NodeAddresses, RequestError>;

    /// This node's containers. Needs no manager.
    fn containers(&self) -> Result<Containers, RequestError>;

    /// The details of a local task's container.
    fn container_details(&self, task: &Task) -> ContainerDetails;

    /// The client for calls to other nodes.
    fn peers(&self) -> RpcClient {
        RpcClient::default()
    }

    /// The id, phase and progress of each volume move that this node coordinates.
    fn move_progress(&self) -> Vec<(u64, Phase, Progress)> {
        Vec::new()
    }

    /// Serves one request of the leader that moves a volume.
    fn serve_volume_transfer(&self, _socket: &UnixStream) {}

    /// This node's container runtime.
    fn runtime(&self) -> Result<&Runtime, ApiError>;
}

/// The logs of one node's tasks, line by line, the oldest first.
pub trait LogSource: Send {
    /// The next line; with `follow` waits up to `wait` for one.
    fn next(&mut self, wait: Duration) -> Result<LinesNext, ApiError>;
}

impl LogSource for LogStream {
    fn next(&mut self, wait: Duration) -> Result<LinesNext, ApiError> {
        let next = match self {
            Self::Local(logs) => logs.next(wait),
            Self::Remote(logs) => logs.next(wait),
        };
        next.map_err(ApiError::from)
    }
}

impl Engine for Handle {
    fn peers(&self) -> RpcClient {
        self.rpc().unwrap_or_default()
    }

    fn move_progress(&self) -> Vec<(u64, Phase, Progress)> {
        Self::move_progress(self)
    }

    fn serve_volume_transfer(&self, socket: &UnixStream) {
        Self::serve_volume_transfer(self, socket);
    }

    fn command(&self, command: Command) -> Result<Reply, RequestError> {
        Self::command(self, command)
    }

    fn view(&self) -> Result<Arc<View>, RequestError> {
        Self::view(self)
    }

    fn view_if_quorum(&self) -> Result<Option<Arc<View>>, RequestError> {
        if self.lacks_quorum() {
            return Ok(None);
        }
        match Self::view(self) {
            Err(RequestError::NoQuorum(_)) => Ok(None),
            view => view.map(Some),
        }
    }

    fn local_tasks(&self) -> Result<Vec<Arc<Task>>, RequestError> {
        Self::local_tasks(self)
    }

    fn swarm(&self) -> SwarmState {
        Self::swarm(self)
    }

    fn init(&self, request: InitRequest) -> Result<NodeId, RequestError> {
        Self::init(self, request)
    }

    fn join(&self, request: JoinRequest) -> Result<Role, RequestError> {
        Self::join(self, request)
    }

    fn tokens(&self) -> Result<Tokens, RequestError> {
        Self::tokens(self)
    }

    fn change_trust(&self, change: TrustChange) -> Result<(), RequestError> {
        Self::change_trust(self, change)
    }

    fn backups(&self) -> Option<Backups<'_>> {
        Some(Backups(self))
    }

    fn unlock_key(&self) -> Result<Option<UnlockKey>, RequestError> {
        Self::unlock_key(self)
    }

    fn change_lock(&self, change: LockChange) -> Result<(), RequestError> {
        Self::change_lock(self, change)
    }

    fn unlock(&self, key: UnlockKey) -> Result<(), RequestError> {
        Self::unlock(self, key)
    }

    fn leave(&self, force: bool) -> Result<(), RequestError> {
        Self::leave(self, force)
    }

    fn prepare_for_shutdown(&self) -> Result<(), RequestError> {
        Self::shut_down_host(self)
    }

    fn host_info(&self) -> &HostInfo {
        Self::host_info(self)
    }

    fn applies_apparmor(&self) -> bool {
        self.runtime().applies_apparmor()
    }

    fn warnings(&self) -> Vec<String> {
        Self::warnings(self).into_iter().map(|warning| warning.text).collect()
    }

    fn diagnosis(&self) -> Option<Diagnosis<'_>> {
        Some(Diagnosis(self))
    }

    fn status(&self) -> Result<NodeStatus, RequestError> {
        Self::status(self)
    }

    fn proxy_stats(&self) -> Result<Option<DataplaneStats>, RequestError> {
        Self::counters(self)
    }

    fn events(&self) -> &Arc<EventLog> {
        self.event_log()
    }

    fn images(&self) -> &ImageStore {
        Self::images(self)
    }

    fn images_in_use(&self, at_least: TaskUse) -> Result<InUse, RequestError> {
        Self::images_in_use(self, at_least)
    }

    fn volumes(&self) -> Result<Vec<Volume>, ApiError> {
        Ok(self.runtime().volumes().list()?)
    }

    fn unused_volumes(&self) -> Result<BTreeSet<String>, ApiError> {
        Ok(self.runtime().unused_volumes()?)
    }

    fn query_volumes(&self, names: BTreeSet<String>) -> Result<BTreeSet<String>, RequestError> {
        Self::query_volumes(self, names)
    }

    fn volume_create(
        &self,
        name: &str,
        labels: &Labels,
        options: &Labels,
    ) -> Result<Volume, ApiError> {
        Ok(self.runtime().volumes().create(name, labels, options)?)
    }

    fn volume_remove(&self, name: &str) -> Result<u64, ApiError> {
        Ok(self.runtime().remove_volume(name)?)
    }

    fn logs(&self, node: NodeId, request: LogsRequest) -> Result<Box<dyn LogSource>, ApiError> {
        Ok(Box::new(Self::logs(self, node, request)?))
    }

    fn referenced_untagged_images(&self) -> BTreeSet<Digest> {
        Self::referenced_untagged_images(self)
    }

    fn exec(&self, node: NodeId, request: ExecRequest) -> ExecClient {
        Self::exec(self, node, request)
    }

    fn worker_addresses(&self) -> Result<NodeAddresses, RequestError> {
        Self::node_addresses(self)
    }

    fn containers(&self) -> Result<Containers, RequestError> {
        Self::containers(self)
    }

    fn container_details(&self, task: &Task) -> ContainerDetails {
        Self::container_details(self, task)
    }

    fn runtime(&self) -> Result<&Runtime, ApiError> {
        Ok(Self::runtime(self))
    }
}
