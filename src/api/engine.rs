//! What the API needs of the daemon: the seam at which tests put a twin.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::errors::ApiError;
use crate::base::id::{NodeId, TaskId};
use crate::daemon::execs::ExecLine;
use crate::daemon::handle::{
    Command, Facts, Failure, Handle, InitRequest, JoinRequest, Lines, LockChange, Reply,
    SwarmState, Tokens, TrustChange, View,
};
use crate::daemon::logs::LinesNext;
use crate::daemon::shown::{DataplaneStats, ImageStore, InUse, Volume};
use crate::daemon::whereabouts::Whereabouts;
use crate::model::engine::Labels;
use crate::model::node::Role;
use crate::model::peer::{AskedExec, AskedLogs};
use crate::model::task::Task;
use crate::model::unlock_key::UnlockKey;

/// The daemon, as far as the API asks it. Every call may block, for as long as its own deadline.
pub trait Engine: Send + Sync {
    /// Asks the manager to change something.
    ///
    /// # Errors
    /// With the manager's reason, or because there is none.
    fn command(&self, command: Command) -> Result<Reply, Failure>;

    /// The cluster's objects as of now.
    ///
    /// # Errors
    /// As [`command`](Self::command).
    fn view(&self) -> Result<Arc<View>, Failure>;

    /// As [`view`](Self::view), but `None` without a quorum. Does not wait for an election if the
    /// quorum has been lost for a while.
    ///
    /// # Errors
    /// As [`view`](Self::view).
    fn view_if_quorum(&self) -> Result<Option<Arc<View>>, Failure>;

    /// This node's tasks with their current status. Needs no manager.
    ///
    /// # Errors
    /// When this node is in no swarm, or is locked.
    fn local_tasks(&self) -> Result<Vec<Arc<Task>>, Failure>;

    /// Whether this node is in a swarm.
    fn swarm(&self) -> SwarmState;

    /// Makes a cluster of this one node.
    ///
    /// # Errors
    /// When it is in one already, or the addresses cannot be used.
    fn init(&self, request: InitRequest) -> Result<NodeId, Failure>;

    /// Becomes a node of a cluster.
    ///
    /// # Errors
    /// When it is in one already, or no manager lets it join.
    fn join(&self, request: JoinRequest) -> Result<Role, Failure>;

    /// What machines need to join.
    ///
    /// # Errors
    /// When this node is no manager.
    fn tokens(&self) -> Result<Tokens, Failure>;

    /// Changes tokens, or what certificates hang on.
    ///
    /// # Errors
    /// As [`command`](Self::command), or for a life of certificates that is too short.
    fn change_trust(&self, change: TrustChange) -> Result<(), Failure>;

    /// The key that unlocks managers, where they need one.
    ///
    /// # Errors
    /// As [`tokens`](Self::tokens).
    fn unlock_key(&self) -> Result<Option<UnlockKey>, Failure>;

    /// Changes whether managers need a key, or which one.
    ///
    /// # Errors
    /// As [`command`](Self::command), or because there is no key to be replaced.
    fn change_lock(&self, change: LockChange) -> Result<(), Failure>;

    /// Unlocks this manager.
    ///
    /// # Errors
    /// When it is not locked, or with another key.
    fn unlock(&self, key: UnlockKey) -> Result<(), Failure>;

    /// Leaves the cluster.
    ///
    /// # Errors
    /// When it is in none, or is the last manager and `force` is false.
    fn leave(&self, force: bool) -> Result<(), Failure>;

    /// Stops what runs here, because the machine goes down.
    ///
    /// # Errors
    /// When the daemon stops already.
    fn go_down(&self) -> Result<(), Failure>;

    /// Facts about this machine and this daemon.
    fn facts(&self) -> &Facts;

    /// What is wrong with this node as of now.
    fn warnings(&self) -> Vec<String>;

    /// What this node's proxy has counted; `None` where nothing needs one.
    ///
    /// # Errors
    /// When it does not answer.
    fn counters(&self) -> Result<Option<DataplaneStats>, Failure>;

    /// The images of this node.
    fn images(&self) -> &ImageStore;

    /// The images that tasks of this node need.
    ///
    /// # Errors
    /// When that cannot be told: no image may be removed then.
    fn images_in_use(&self) -> Result<InUse, Failure>;

    /// Asks each node whether one of its `tasks` runs an image that its tag no longer refers to.
    /// The result omits nodes that could not be asked; an engine without nodes asks none.
    fn stale_images(&self, _tasks: BTreeMap<NodeId, Vec<TaskId>>) -> BTreeMap<NodeId, bool> {
        BTreeMap::new()
    }

    /// The volumes of this node.
    ///
    /// # Errors
    /// When they cannot be listed.
    fn volumes(&self) -> Result<Vec<Volume>, ApiError>;

    /// The names of those that no task of this node uses.
    ///
    /// # Errors
    /// When that cannot be told.
    fn unused_volumes(&self) -> Result<BTreeSet<String>, ApiError>;

    /// On a worker: asks a manager which of these volumes services refer to.
    ///
    /// # Errors
    /// When no manager responds, or it runs an older release.
    fn query_volumes(&self, names: BTreeSet<String>) -> Result<BTreeSet<String>, Failure>;

    /// Makes a volume, or finds the one that has the name.
    ///
    /// # Errors
    /// When the name or the driver options are invalid, or the disk refuses.
    fn volume_create(
        &self,
        name: &str,
        labels: &Labels,
        options: &Labels,
    ) -> Result<Volume, ApiError>;

    /// Removes a volume, and returns the bytes that its files took.
    ///
    /// # Errors
    /// When it is in use, or the disk refuses.
    fn volume_remove(&self, name: &str) -> Result<u64, ApiError>;

    /// Opens the logs of tasks of one node.
    ///
    /// # Errors
    /// When they cannot be read.
    fn logs(&self, node: NodeId, asked: AskedLogs) -> Result<Box<dyn LogSource>, ApiError>;

    /// Runs a process in a container of a node. Never waits.
    fn exec(&self, node: NodeId, asked: AskedExec) -> ExecLine;

    /// Where a worker is reached, and where it finds managers.
    ///
    /// # Errors
    /// When that cannot be read.
    fn whereabouts(&self) -> Result<Whereabouts, Failure>;

    /// The tasks that this node has, which a worker knows too. How far they are it does not say.
    ///
    /// # Errors
    /// When their records cannot be read.
    fn own_tasks(&self) -> Result<Vec<Arc<Task>>, ApiError>;
}

/// The logs of one node's tasks, line by line, the oldest first.
pub trait LogSource: Send {
    /// The next line; with `follow` waits up to `wait` for one.
    ///
    /// # Errors
    /// When it cannot be read.
    fn next(&mut self, wait: Duration) -> Result<LinesNext, ApiError>;
}

impl LogSource for Lines {
    fn next(&mut self, wait: Duration) -> Result<LinesNext, ApiError> {
        let next = match self {
            Self::Local(logs) => logs.next(wait),
            Self::Remote(logs) => logs.next(wait),
        };
        next.map_err(ApiError::from)
    }
}

impl Engine for Handle {
    fn command(&self, command: Command) -> Result<Reply, Failure> {
        Self::command(self, command)
    }

    fn view(&self) -> Result<Arc<View>, Failure> {
        Self::view(self)
    }

    fn view_if_quorum(&self) -> Result<Option<Arc<View>>, Failure> {
        if self.lacks_quorum() {
            return Ok(None);
        }
        match Self::view(self) {
            Err(Failure::NoQuorum(_)) => Ok(None),
            view => view.map(Some),
        }
    }

    fn local_tasks(&self) -> Result<Vec<Arc<Task>>, Failure> {
        Self::local_tasks(self)
    }

    fn swarm(&self) -> SwarmState {
        Self::swarm(self)
    }

    fn init(&self, request: InitRequest) -> Result<NodeId, Failure> {
        Self::init(self, request)
    }

    fn join(&self, request: JoinRequest) -> Result<Role, Failure> {
        Self::join(self, request)
    }

    fn tokens(&self) -> Result<Tokens, Failure> {
        Self::tokens(self)
    }

    fn change_trust(&self, change: TrustChange) -> Result<(), Failure> {
        Self::change_trust(self, change)
    }

    fn unlock_key(&self) -> Result<Option<UnlockKey>, Failure> {
        Self::unlock_key(self)
    }

    fn change_lock(&self, change: LockChange) -> Result<(), Failure> {
        Self::change_lock(self, change)
    }

    fn unlock(&self, key: UnlockKey) -> Result<(), Failure> {
        Self::unlock(self, key)
    }

    fn leave(&self, force: bool) -> Result<(), Failure> {
        Self::leave(self, force)
    }

    fn go_down(&self) -> Result<(), Failure> {
        Self::go_down(self)
    }

    fn facts(&self) -> &Facts {
        Self::facts(self)
    }

    fn warnings(&self) -> Vec<String> {
        Self::warnings(self)
    }

    fn counters(&self) -> Result<Option<DataplaneStats>, Failure> {
        Self::counters(self)
    }

    fn images(&self) -> &ImageStore {
        Self::images(self)
    }

    fn images_in_use(&self) -> Result<InUse, Failure> {
        Self::images_in_use(self)
    }

    fn volumes(&self) -> Result<Vec<Volume>, ApiError> {
        Ok(self.runtime().volumes().list()?)
    }

    fn unused_volumes(&self) -> Result<BTreeSet<String>, ApiError> {
        Ok(self.runtime().unused_volumes()?)
    }

    fn query_volumes(&self, names: BTreeSet<String>) -> Result<BTreeSet<String>, Failure> {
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

    fn logs(&self, node: NodeId, asked: AskedLogs) -> Result<Box<dyn LogSource>, ApiError> {
        Ok(Box::new(Self::logs(self, node, asked)?))
    }

    fn stale_images(&self, tasks: BTreeMap<NodeId, Vec<TaskId>>) -> BTreeMap<NodeId, bool> {
        Self::stale_images(self, tasks)
    }

    fn exec(&self, node: NodeId, asked: AskedExec) -> ExecLine {
        Self::exec(self, node, asked)
    }

    fn whereabouts(&self) -> Result<Whereabouts, Failure> {
        Self::whereabouts(self)
    }

    fn own_tasks(&self) -> Result<Vec<Arc<Task>>, ApiError> {
        Ok(Self::own_tasks(self)?)
    }
}
