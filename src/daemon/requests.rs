//! Cluster-level request and response types exchanged between the API and the daemon.

use crate::base::time::Span;
use crate::model::cluster::BootstrapOptions;
use crate::model::node::{Availability, Role};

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
