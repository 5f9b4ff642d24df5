//! Asks a manager about a Compose project, and changes its record.

use skep_model::engine::project::{ProjectChange, ProjectState};
use skep_model::engine::rollout::{RolloutAction, RolloutRequest, RolloutStatus};
use skep_model::engine::standby::StandbyRequest;
use skep_model::revision::{Revisions, RevisionsSwap};

use super::{Client, encode};
use crate::error::CliError;

/// A project in requests to a manager.
#[derive(Clone, Debug)]
pub(crate) struct ProjectClient {
    client: Client,
    query: String,
}

impl ProjectClient {
    /// `services` has the full names of the services of its file, if there is one.
    pub(crate) fn new(client: &Client, name: &str, services: &[String]) -> Self {
        let services = services.iter().map(|it| format!("&service={}", encode(it)));
        Self {
            client: client.clone(),
            query: format!("name={}", encode(name)) + &String::from_iter(services),
        }
    }

    pub(crate) fn state(&self) -> Result<ProjectState, CliError> {
        self.state_for_move("")
    }

    pub(crate) fn state_for_move(&self, to: &str) -> Result<ProjectState, CliError> {
        self.client.get(&format!("/skep/project?{}&to={}", self.query, encode(to)))
    }

    pub(crate) fn change(&self, change: &ProjectChange) -> Result<(), CliError> {
        self.client.post(&format!("/skep/project?{}", self.query), change).map(drop)
    }

    pub(crate) fn revisions(&self) -> Result<Revisions, CliError> {
        Ok(self.state()?.revisions.unwrap_or_default())
    }

    /// Returns false if the record no longer has `old`.
    pub(crate) fn swap_revisions(&self, old: Revisions, new: Revisions) -> Result<bool, CliError> {
        let revisions = Some(RevisionsSwap { old, new });
        match self.change(&ProjectChange { revisions, ..ProjectChange::default() }) {
            Err(CliError::Daemon { status: 409, .. }) => Ok(false),
            result => result.map(|()| true),
        }
    }

    /// The project's last rollout. A daemon of release 0.10.0 has none.
    pub(crate) fn rollout(&self) -> Result<Option<RolloutStatus>, CliError> {
        match self.client.get(&format!("/skep/rollout?{}", self.query)) {
            Err(error) if error.is_not_found() => Ok(None),
            result => result,
        }
    }

    pub(crate) fn start_rollout(
        &self,
        request: &RolloutRequest,
    ) -> Result<RolloutStatus, CliError> {
        self.client.post_json(&format!("/skep/rollout?{}", self.query), request)
    }

    pub(crate) fn act_on_rollout(&self, action: &RolloutAction) -> Result<RolloutStatus, CliError> {
        self.client.post_json(&format!("/skep/rollout-action?{}", self.query), action)
    }

    /// Without flags, it gives the new data the standby that the project's record asks for.
    pub(crate) fn add_standby(&self, flags: Option<&StandbyRequest>) -> Result<(), CliError> {
        let path = format!("/skep/project-standby?{}&onlyGaps={}", self.query, flags.is_none());
        self.client.post(&path, &flags.cloned().unwrap_or_default()).map(drop)
    }
}
