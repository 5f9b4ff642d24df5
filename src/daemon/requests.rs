//! The requests that API threads send to the event loop, and their parameters and responses.

use std::sync::Arc;

use skep_base::id::{NodeId, TaskId};
use skep_base::time::Span;
use skep_logic::command::Command;
use skep_logic::command::Reply;
use skep_logic::restore::ReturningNode;
use skep_logic::standby;
use skep_logic::store::Store;
use skep_logic::view::View;
use skep_logic::volume_moves::io::Progress;
use skep_logic::worker::{Containers, LocalCommand};
use skep_model::cluster::BootstrapOptions;
use skep_model::node::{Availability, Role};
use skep_model::security::unlock_key::UnlockKey;
use skep_model::security::validity::CERTIFICATE_LIFETIME_MIN;
use skep_model::task::Task;
use skep_model::volume_move::Phase;

use super::error::{RequestError, Responder, reply};
use super::status::{NodeStatus, ProbeTargets, ProxyStatus, SiteStatus};

/// Declares [`Request`] from rows of `Variant(fields) -> response;`. Each variant also gets the
/// field `reply_tx`, which takes the response.
macro_rules! requests {
    ($($(#[$doc:meta])* $name:ident($($field:ident: $type:ty),*) -> $response:ty;)*) => {
        /// A request and its response channel. The method in `engine` that sends it documents it.
        #[derive(Debug)]
        pub enum Request {
            $($(#[$doc])* $name { $($field: $type,)* reply_tx: Responder<$response> },)*
        }

        impl Request {
            /// Responds with an error.
            pub(crate) fn fail(self, error: RequestError) {
                match self {
                    $(Self::$name { reply_tx, .. } => reply(&reply_tx, Err(error)),)*
                }
            }
        }
    };
}

requests! {
    Command(command: Command) -> Reply;
    LocalTasks() -> Vec<Arc<Task>>;
    Containers() -> Containers;
    Local(task: TaskId, command: LocalCommand) -> ();
    Status() -> NodeStatus;
    ProxyStatus() -> ProxyStatus;
    SiteStatus() -> SiteStatus;
    ProbeTargets() -> ProbeTargets;
    MoveProgress() -> Vec<(u64, Phase, Progress)>;
    StandbyStatus() -> Vec<standby::io::Status>;
    Init(request: InitRequest) -> NodeId;
    Join(request: JoinRequest) -> Role;
    Restore(request: Box<RestoreRequest>) -> NodeId;
    Store() -> Store;
    /// The store that this manager has once it forces a new cluster, which commits its whole log.
    StoreAtEndOfLog() -> Store;
    /// This node with its tasks, unless it has a session with a leader.
    Survivor() -> ReturningNode;
    ViewOf(store: Box<Store>) -> Arc<View>;
    Tokens() -> Tokens;
    ChangeTrust(change: TrustChange) -> Reply;
    UnlockKey() -> Option<UnlockKey>;
    ChangeLock(change: LockChange) -> Reply;
    Unlock(key: UnlockKey) -> ();
    Leave(force: bool) -> ();
    HostShutdown() -> ();
}

impl Request {
    /// Responds with Docker's error for a node that is in no swarm.
    pub(crate) fn fail_without_swarm(self) {
        let needs_manager =
            !matches!(self, Self::LocalTasks { .. } | Self::Containers { .. } | Self::Leave { .. });
        self.fail(if needs_manager { RequestError::NoSwarm } else { RequestError::NotInSwarm });
    }
}

/// Parameters of `swarm init`.
#[derive(Clone, Debug, Default)]
pub struct InitRequest {
    /// Address that other nodes reach this one at; empty lets the daemon choose.
    pub advertise: String,
    /// Address to listen at; empty is `0.0.0.0:2377`.
    pub listen: String,
    /// Initial settings of the new cluster.
    pub bootstrap: BootstrapOptions,
    /// Node certificate lifetime; defaults to 90 days.
    pub certificate_validity: Option<Span>,
    /// Managers need a key after a restart.
    pub autolock: bool,
    /// On a manager: keep the cluster state and continue as the only manager.
    pub force_new_cluster: bool,
    /// The node founds a site of this many managers.
    pub provisional: Option<u8>,
}

/// Parameters of `restore`.
#[derive(Debug)]
pub struct RestoreRequest {
    /// The state in the backup.
    pub(crate) store: Store,
    /// As in [`InitRequest`].
    pub(crate) advertise: String,
    /// As in [`InitRequest`].
    pub(crate) listen: String,
    /// This node, which becomes the manager.
    pub(crate) survivor: ReturningNode,
}

/// Parameters of `swarm join`.
#[derive(Clone, Debug, Default)]
pub struct JoinRequest {
    /// Manager addresses, `host[:port]` each; the first to respond is used.
    pub managers: Vec<String>,
    pub token: String,
    /// Address that other nodes reach this one at; empty is the one that the manager sees.
    pub advertise: String,
    /// Address to listen at; empty is `0.0.0.0:2377`.
    pub listen: String,
    /// Whether tasks may run here.
    pub availability: Availability,
    /// The node enters a forming site of this many managers.
    pub provisional: Option<u8>,
    /// Fails at once if the managers are busy.
    pub tries_once: bool,
}

/// Join tokens and root CA information.
#[derive(Clone, Debug, Default)]
pub struct Tokens {
    pub worker: String,
    pub manager: String,
    /// The root certificate (DER); the new one during a root rotation.
    pub root: Vec<u8>,
    /// The root certificate's subject (DER).
    pub root_subject: Vec<u8>,
    /// Its public key (DER).
    pub root_public_key: Vec<u8>,
    /// A root rotation is in progress.
    pub rotating: bool,
    /// Node certificate lifetime.
    pub validity: Span,
}

/// A user-requested change to the join tokens or the CA.
#[derive(Clone, Debug)]
pub enum TrustChange {
    /// Rotates the join tokens of these roles.
    Tokens(Vec<Role>),
    /// Changes how future certificates are issued.
    Certificates {
        /// The new certificate lifetime, if it changes.
        validity: Option<Span>,
        /// Starts a root rotation.
        new_root: bool,
    },
}

/// A user-requested change to manager autolock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockChange {
    /// Managers need the unlock key after a restart.
    On,
    /// Disables autolock.
    Off,
    /// Rotates the unlock key.
    Rotate,
}

/// Validates a certificate lifetime.
///
/// # Errors
/// With Docker's text (swarmkit `manager/controlapi/cluster.go`).
pub(crate) fn check_certificate_lifetime(lifetime: Span) -> Result<(), RequestError> {
    if lifetime >= CERTIFICATE_LIFETIME_MIN {
        return Ok(());
    }
    Err(RequestError::Invalid("minimum certificate expiry time must be 1h0m0s".into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lifetime_below_one_hour_is_rejected() {
        assert!(check_certificate_lifetime(Span::from_secs(3_599)).is_err());
        assert_eq!(check_certificate_lifetime(Span::from_secs(3_600)), Ok(()));
    }
}
