//! A node's inputs and outputs, and what it reads from its host.

use std::collections::{BTreeMap, BTreeSet};

use skep_base::id::{NodeId, RequestId};
use skep_base::time::Time;
use skep_model::data_name::DataName;
use skep_model::event::Event;
use skep_model::node::{Availability, NodeDescription, Role};
use skep_model::protocol::peer::{CertificateId, CloseReason, Refusal};
use skep_model::security::cluster_trust::ClusterTrust;
use skep_model::security::unlock_key::UnlockKey;

use crate::command::Command;
use crate::command::CommandError;
use crate::command::Reply;
use crate::dispatcher::LocalAddress;
use crate::manager::{self, Manager};
use crate::security::admission::Candidate;
use crate::trust::{StoredTrust, TrustRecord};
use crate::worker::queue;
use crate::worker_session::{self, ShutdownReason};
use crate::{dispatcher, standby, volume_moves};

pub type CommandResult = Result<Reply, CommandError>;

/// The host's state and cryptography. No method blocks.
pub trait Environment {
    /// The node's description, with its current devices, routes and volumes.
    fn description(&self) -> NodeDescription;
    /// Each node's last gossip heartbeat.
    fn gossip_heartbeats(&self) -> BTreeMap<NodeId, Time>;
    /// False if the interface with the node's address has no carrier.
    fn has_link(&self) -> bool;
    /// The nodes that have acknowledged a gossip key.
    fn nodes_with_key(&self, key: &[u8; 32]) -> BTreeSet<NodeId>;
    fn new_gossip_key(&self) -> Result<[u8; 32], String>;
    /// The node's current certificate.
    fn certificate(&self) -> CertificateId;
    /// Whether this root (DER) has issued the node's certificate.
    fn is_issued_by(&self, root: &[u8]) -> bool;
    /// Parses the issuing root and checks its key.
    fn parse_trust(&self, stored: StoredTrust) -> Result<TrustRecord, String>;
    /// Generates the trust of a new cluster. Every call uses the same root.
    fn new_trust(&self) -> Result<ClusterTrust, String>;
}

/// An input to [`super::Node::step`]. An input for a component that the node lacks is dropped.
#[derive(Debug)]
pub enum Input {
    /// Runs the timers that are due.
    Tick,
    Manager(manager::io::Input),
    Worker(queue::Input),
    Session(worker_session::Input),
    Dispatcher(dispatcher::io::Input),
    Move(volume_moves::io::Input),
    Standby(standby::io::Input),
    /// A user's command. The manager's `Reply` output carries the final result.
    Command(RequestId, Command),
    /// A command from another manager. It is answered in the same way, but never forwarded again.
    Forwarded {
        from: NodeId,
        request: RequestId,
        command: Command,
    },
    /// The result of [`Output::Forward`]. `None` if the leader did not respond.
    ForwardEnded(RequestId, Option<CommandResult>),
    /// Answered with [`Output::JoinEnded`].
    Join(Box<Candidate>, Availability),
    /// A node has joined but could not start.
    Withdrawn(NodeId),
    /// A manager refused this node's session.
    SessionRefused(Refusal),
    /// The node has persisted a new certificate with this role.
    CertificateRenewed(Role),
    /// The host's address, at first and after each change.
    LocalAddress(LocalAddress),
    /// [`Environment::description`] may have changed.
    DescriptionChanged,
    Storage(StorageResult),
    /// Starts a graceful shutdown, which ends with [`Output::Stopped`].
    Stop(ShutdownReason),
}

/// An effect for the caller to perform, in order.
#[derive(Debug)]
pub enum Output {
    /// The node keeps the assignments of its own worker, and the replies to its own commands.
    Manager(manager::io::Output),
    /// A report is for the session. Without one it is dropped: a session starts with a complete one.
    Worker(queue::Output),
    /// The node keeps the outputs that concern its other components.
    Dispatcher(dispatcher::io::Output),
    ClusterEvents(Vec<Event>),
    /// The manager has rolled back a failed write. Drop its earlier writes and accept new ones.
    ResumeLog,
    /// Answered with [`Input::Storage`]. Only one job runs at a time.
    Storage(StorageJob),
    /// Answered with [`Input::ForwardEnded`].
    Forward {
        leader: NodeId,
        request: RequestId,
        command: Command,
    },
    /// Issue the joining node's certificate with this role, or refuse it.
    JoinEnded(NodeId, Result<Role, Refusal>),
    /// The manager has started or stopped. Commands and joins that are pending get no result.
    RoleChanged,
    /// The node has become the leader, or has lost the leadership and must close all sessions.
    Leading(bool),
    /// The leader according to this node's manager.
    LeaderChanged(Option<NodeId>),
    StoreChanged,
    /// A newer epoch has retired this manager. Open a session with the manager that reported it.
    Retired,
    /// This manager was removed, and has stopped. Record that no manager may run on its log again.
    RetireLog,
    /// Keep the connection that was just opened as the session.
    SessionAccepted,
    CloseSession,
    /// Send the reason, close the session after the queued messages, and open no other.
    EndSession(CloseReason),
    /// Why the leader refuses this node's session, or `None` once it has assigned tasks again.
    SessionRefusal(Option<Refusal>),
    /// Send the description to the leader if it has changed.
    Describe(Box<NodeDescription>),
    /// As [`worker_session::Output::ManagersChanged`].
    ManagersChanged {
        persist: bool,
    },
    Security(SecurityOutput),
    /// Its progress and its result are [`Input::Move`].
    StartMoveOperation(volume_moves::io::Operation),
    CancelMoveOperation(u64),
    /// Its result is [`Input::Standby`].
    StartStandbyOperation(standby::io::Operation),
    CancelStandbyOperation(u64),
    /// Let tasks use these volumes and bind sources, although no leader has confirmed their claims.
    UseUnconfirmed(Vec<DataName>),
    Stopped,
}

/// A change of the node's keys, or of whom it trusts.
#[derive(Debug)]
pub enum SecurityOutput {
    /// Trust these roots (DER). The first one issues certificates.
    Roots(Vec<Vec<u8>>),
    GossipKeys(Vec<[u8; 32]>),
    RenewCertificate,
    /// Refuse the certificates of these removed nodes.
    Revoke(Vec<NodeId>),
    /// All removed nodes, from a new version of the stored trust.
    Revoked(Vec<NodeId>),
}

impl Output {
    /// Ends the daemon. Containers keep running.
    pub(super) const fn fatal(reason: String) -> Self {
        Self::Manager(manager::io::Output::Fatal { reason })
    }
}

/// Slow work on a manager's files.
#[derive(Debug)]
pub enum StorageJob {
    /// Open a manager with an empty log.
    CreateLog,
    /// Close and delete the log, and store the node's keys unlocked.
    DeleteLog,
    /// Encrypt the keys with `key`, or decrypt them if there is none.
    Reseal { version: u64, key: Option<UnlockKey> },
}

/// The result of a [`StorageJob`].
#[derive(Debug)]
pub enum StorageResult {
    LogCreated(Result<Box<Manager>, String>),
    /// No result of a write to that log follows.
    LogDeleted,
    Resealed {
        turned_on: bool,
    },
    ResealFailed,
}
