//! The JSON of rollouts and of the results of revision folders, which Docker does not have.

use std::collections::BTreeMap;

use super::engine;
use super::project::ProjectFiles;
use super::service::ServiceSpec;
use crate::data_name::DataName;
use crate::problem::Problem;
use crate::revision::Revision;
use crate::rollout::{Cause, EventKind, Phase};

engine! {
    /// The body of `POST /skep/rollout`.
    RolloutRequest {
        omit {
            /// The ID of the project's last rollout, as the client has seen it.
            previous: String,
            revision: Option<Revision>,
            options: RolloutOptions,
            changes: Vec<RequestedChange>,
            /// What each service of the project can write to, by the service's name.
            data: BTreeMap<String, Vec<DataName>>,
            /// The IDs of the standbys that take a restore point.
            standbys: Vec<String>,
            /// The IDs of the networks, secrets and configs that a rollback removes.
            created: Vec<String>,
            /// The same for a success.
            obsolete: Vec<String>,
            files: Option<ProjectFiles>,
            /// A later request must add standbys or change labels.
            needs_completion: bool,
        }
    }

    RolloutOptions {
        omit {
            restore_data: bool,
            wait_timeout_secs: u64,
            monitor_secs: u64,
        }
    }

    RequestedChange {
        omit {
            service: String,
            /// `None` drops the service. Without a revision, only its image counts.
            spec: Option<ServiceSpec>,
            stops_first: bool,
            manifests: Vec<String>,
            /// As the header `X-Registry-Auth`.
            registry_auth: String,
        }
    }

    /// The body of `POST /skep/rollout-action`.
    RolloutAction {
        omit {
            id: String = "ID",
            kind: ActionKind,
            options: RolloutOptions,
            /// For a rollback with its data: the number of each standby's restore point.
            points: BTreeMap<String, u64>,
        }
    }

    RolloutStatus {
        omit {
            id: String = "ID",
            phase: Phase,
            revision: Option<Revision>,
            options: RolloutOptions,
            /// Empty once the rollout has finished.
            changes: Vec<ChangeStatus>,
            may_have_migrated: bool,
            points: Vec<RolloutPoint>,
            cause: Option<Cause>,
            failure: Problem,
            failed_service: String,
            failed_task: String,
            rollback_failure: Problem,
            events: Vec<RolloutEvent>,
        }
        problems { failure, rollback_failure }
    }

    ChangeStatus {
        omit {
            service: String,
            /// Empty for an added service.
            previous_image: String,
            /// The rollout has written the service.
            is_written: bool,
        }
    }

    RolloutPoint {
        omit {
            standby: String,
            time: String,
        }
    }

    RolloutEvent {
        omit {
            kind: EventKind,
            subject: String,
            detail: Problem,
        }
        problems { detail }
    }

    /// The body of `POST /skep/folder-result`.
    FolderReport {
        omit {
            path: String,
            /// Empty if the folder does not load.
            project: String,
            number: u64,
            is_refused: bool,
            /// Ends the alarms of the project's other folders, and of those without a running project.
            forgets_others: bool,
        }
    }
}

crate::named_enum! {
    ActionKind {
        #[default]
        Abort = "abort",
        RollBack = "rollback",
        Dismiss = "dismiss",
    }
}

impl RolloutStatus {
    /// Whether this rollout has tried the revision, and has turned back through no fault of it.
    #[must_use]
    pub fn was_disturbed(&self, revision: Revision) -> bool {
        self.revision == Some(revision) && self.cause.is_some_and(|cause| cause != Cause::Fault)
    }

    #[must_use]
    pub fn is_halted(&self) -> bool {
        self.phase == Phase::Halted
    }

    /// The services that have left their previous definitions.
    pub fn written(&self) -> impl Iterator<Item = &ChangeStatus> {
        self.changes.iter().filter(|change| change.is_written)
    }

    /// As [`crate::rollout::Rollout::unfinished_revision`].
    #[must_use]
    pub fn unfinished_revision(&self) -> Option<Revision> {
        if self.phase.leaves_one_revision() { None } else { self.revision }
    }
}
