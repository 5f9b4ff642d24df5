//! Owns the attempt in a project's record.
//!
//! The attempt names a node. Its command is alive while that node holds the update's lock, so neither a
//! clock nor a periodic write is needed. A node that is down may still run its command, which finds
//! before its next write that the attempt names another node.

use skep_model::engine::node::Node;
use skep_model::node::NodeState;
use skep_model::revision::{Attempt, AttemptPhase, Revision, Revisions};

use crate::client::project::ProjectClient;
use crate::client::{Client, encode};
use crate::error::{CliError, plain};
use crate::images::NODE_TIMEOUT_SECS;

/// Whether another node's command has the attempt. The text says what to wait for.
pub(super) enum Owner {
    None,
    Running(String),
    /// The node does not respond, and is not down yet.
    Unknown(String),
}

pub(super) struct Claim {
    client: Client,
    project: String,
    pub record: ProjectClient,
    /// The ID of this node.
    pub node: String,
}

impl Claim {
    /// The caller holds the lock. Fails unless the daemon sees that.
    pub(super) fn new(client: &Client, project: &str) -> Result<Self, CliError> {
        let claim = Self {
            client: client.clone(),
            project: project.to_owned(),
            record: ProjectClient::new(client, project, &[]),
            node: client.brief_info()?.swarm.node_id,
        };
        if !claim.holds_lock(client, &claim.node)? {
            return Err(plain(
                "other managers could not see this command: run it on a manager itself, and not \
                 through -H or in a container with its own network",
            ));
        }
        Ok(claim)
    }

    fn holds_lock(&self, client: &Client, node: &str) -> Result<bool, CliError> {
        let path =
            format!("/skep/update-lock?name={}&node={}", encode(&self.project), encode(node));
        client.get_within(&path, NODE_TIMEOUT_SECS)
    }

    pub(super) fn revisions(&self) -> Result<Revisions, CliError> {
        self.record.revisions()
    }

    pub(super) fn other_owner(&self, revisions: &Revisions) -> Result<Owner, CliError> {
        let Some(attempt) = revisions.attempt.as_ref().filter(|it| it.node != self.node) else {
            return Ok(Owner::None);
        };
        let nodes: Vec<Node> = self.client.get("/nodes")?;
        let is_owner = |it: &&Node| it.id == attempt.node && it.status.state != NodeState::Down;
        let Some(owner) = nodes.iter().find(is_owner) else { return Ok(Owner::None) };
        let (host, number) = (&owner.description.hostname, attempt.revision.number);
        Ok(match self.holds_lock(&self.client.on_node(&owner.id), &owner.id) {
            Ok(false) => Owner::None,
            Ok(true) => Owner::Running(format!("{host}, which is applying revision {number}")),
            Err(_) => Owner::Unknown(format!("a response from {host} about revision {number}")),
        })
    }

    /// Takes the attempt, with the objects that it has created. Returns false if the record has changed
    /// since `seen`.
    pub(super) fn take(
        &self,
        seen: &Revisions,
        revision: Revision,
        phase: AttemptPhase,
    ) -> Result<bool, CliError> {
        let created = seen.attempt.iter().flat_map(|it| it.created.clone()).collect();
        let attempt = Some(Attempt { revision, phase, node: self.node.clone(), created });
        self.record.swap_revisions(seen.clone(), Revisions { attempt, ..seen.clone() })
    }

    /// Returns the record if this node still has the attempt.
    pub(super) fn check(&self) -> Result<Revisions, CliError> {
        let revisions = self.revisions()?;
        let is_own = revisions.attempt.as_ref().is_some_and(|it| it.node == self.node);
        if is_own { Ok(revisions) } else { Err(self.lost()) }
    }

    pub(super) fn edit(&self, change: &dyn Fn(&mut Revisions)) -> Result<(), CliError> {
        let old = self.check()?;
        let mut new = old.clone();
        change(&mut new);
        if new == old || self.record.swap_revisions(old, new)? { Ok(()) } else { Err(self.lost()) }
    }

    fn lost(&self) -> CliError {
        plain(format!("another command has taken over the update of project {}", self.project))
    }
}
