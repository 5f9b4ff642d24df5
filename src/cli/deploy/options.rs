//! The settings of one deploy, from the flags of `stack deploy` or of a `compose` command.

use std::collections::BTreeSet;

use skep_compose::stack::ResolveImage;
use skep_model::engine::project::ProjectFiles;
use skep_model::revision::Revision;

use crate::error::{CliError, plain};

#[derive(Debug, Default)]
pub(crate) struct DeployOptions {
    pub goal: Goal,
    /// The deploy fails if it has not reached its goal after this many seconds.
    pub timeout: Option<u64>,
    /// The seconds until SIGKILL for the containers that the deploy replaces or removes.
    pub stop_timeout: Option<u64>,
    pub dry_run: bool,
    pub quiet: bool,
    /// Remove the stack's services that are not in the file.
    pub prune: bool,
    /// Overrides the `pull_policy` of all services.
    pub resolve_image: Option<ResolveImage>,
    pub with_registry_auth: bool,
    pub build: BuildPolicy,
    /// The services that restart even if they are unchanged.
    pub restarted: BTreeSet<String>,
    /// The services that get new containers even if they are unchanged.
    pub recreated: BTreeSet<String>,
    /// Do not mention the services that are not in the file.
    pub ignore_orphans: bool,
    /// Existing services keep their definition, and are only started or scaled.
    pub keep_definitions: bool,
    /// Changed networks are created again, and services give up the addresses that others need.
    pub change_addresses: bool,
    /// New services are created stopped, and those that are down stay down.
    pub no_start: bool,
    /// The project's record neither has a standby nor asks for one.
    pub lacks_standby: bool,
    /// The input files, which the managers record once the deploy has succeeded.
    pub files: Option<ProjectFiles>,
    /// The managers have no files of the project yet.
    pub lacks_recorded_files: bool,
    /// The deploy is a step of `compose update --from`, which records its own failure.
    pub is_revision: bool,
    /// The revision that becomes the current one once the deploy has succeeded.
    pub revision: Option<Revision>,
}

/// What a deploy waits for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Goal {
    /// All services are written.
    #[default]
    Written,
    /// Their tasks have started, and have not failed at once.
    Started,
    /// The tasks have also passed their health checks.
    Healthy,
    /// The tasks have also run for a while, and the updates are complete.
    Stable,
}

/// When a service with a `build` section gets a new image.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum BuildPolicy {
    /// If neither a node nor its registry has the image.
    #[default]
    Missing,
    Always,
    Never,
}

/// `None` leaves the choice to each service's `pull_policy`.
pub(crate) fn parse_pull_policy(text: Option<&str>) -> Result<Option<ResolveImage>, CliError> {
    match text {
        None | Some("policy") => Ok(None),
        Some("always") => Ok(Some(ResolveImage::Always)),
        Some("missing") => Ok(Some(ResolveImage::Changed)),
        Some("never") => Ok(Some(ResolveImage::Never)),
        Some(other) => {
            Err(plain(format!("invalid --pull {other:?}: use always, missing or never")))
        }
    }
}
