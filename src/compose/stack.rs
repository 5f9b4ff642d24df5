//! A translated project: the objects that a deploy creates, in the Engine API's terms.

use std::path::PathBuf;

use skep_model::data_name::DataName;
use skep_model::dependency::Dependency;
use skep_model::engine::Labels;
use skep_model::engine::network::NetworkCreate;
use skep_model::engine::service::ServiceSpec;
use skep_model::engine::standby::StandbyRequest;
use skep_model::engine::task::TaskSpec;
use skep_model::image::platform::Platform;
use skep_model::problem::Problem;

use super::diagnostic::Diagnostics;
use super::node::Location;

/// Starts a network mode that names a container outside the file. A deploy resolves it to a service.
pub const CONTAINER_PREFIX: &str = "container:";

/// Whose behaviour applies where a file is silent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Defaults {
    /// That of `stack deploy`.
    #[default]
    Swarm,
    /// That of `compose up`.
    Compose,
}

/// A stack. It contains only the networks, volumes, secrets and configs that a selected service uses.
#[derive(Clone, Debug, Default)]
pub struct Stack {
    pub name: String,
    /// The file's `x-skep.revision`.
    pub revision: Option<u64>,
    pub defaults: Defaults,
    /// How Swarm's defaults affect a file that seems to be written for Docker Compose.
    pub defaults_warning: Option<String>,
    /// The full names of the services that are in no active profile.
    pub inactive: Vec<String>,
    /// Sorted by name. Specs refer to networks, secrets and configs by name, not by ID.
    pub services: Vec<Service>,
    pub networks: Vec<Network>,
    pub secrets: Vec<Payload>,
    pub configs: Vec<Payload>,
    /// The names of the volumes that must already exist.
    pub external_volumes: Vec<(DataName, Origin)>,
}

/// The key of a file that defines an object.
#[derive(Clone, Debug, Default)]
pub struct Origin {
    pub location: Location,
    pub key: String,
}

impl Origin {
    /// Records an error at this key.
    pub fn error(&self, diagnostics: &mut Diagnostics, message: impl Into<Problem>) {
        diagnostics.error(&self.location, &self.key, message);
    }

    /// Records a warning at this key.
    pub fn warning(&self, diagnostics: &mut Diagnostics, message: impl Into<Problem>) {
        diagnostics.warning(&self.location, &self.key, message);
    }
}

/// The start of the constraints that `platform` becomes.
pub const ARCHITECTURE_CONSTRAINT: &str = "node.platform.arch";

/// A service, and what a deploy needs to know beyond its spec.
#[derive(Clone, Debug, Default)]
pub struct Service {
    pub origin: Origin,
    pub spec: ServiceSpec,
    pub depends_on: Vec<Dependency>,
    /// The effect of `pull_policy`.
    pub resolve_image: Option<ResolveImage>,
    /// The file's `platform`.
    pub platform: Option<Platform>,
    /// Relative paths that the service mounts, resolved. Only the deploying node has them.
    pub local_paths: Vec<PathBuf>,
    /// The file declares that all nodes have the sources of the service's bind mounts.
    pub shared_binds: bool,
    pub standbys: Vec<Standby>,
    pub build: Option<Build>,
    /// Its image comes from a build, so no registry is asked for it.
    pub is_built: bool,
    /// This command has built the image, which therefore replaces the current one.
    pub is_rebuilt: bool,
    /// A template with the image and platforms that a revision has chosen, whatever the tags mean.
    pub pin: Option<TaskSpec>,
    /// The command does not select it. It only takes part in the placement of the selected services.
    pub is_skipped: bool,
}

/// How to build a service's image.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Build {
    /// An absolute path or a URL.
    pub context: String,
    /// The text of `dockerfile_inline`.
    pub dockerfile: Option<String>,
    /// The options that Docker, Podman and Buildah have in common, each as `--NAME=VALUE`.
    pub flags: Vec<String>,
    /// The variables through which the builder receives secrets.
    pub variables: Labels,
    /// Empty means those of the nodes that may run the service.
    pub platforms: Vec<Platform>,
    /// `pull_policy: build`.
    pub is_forced: bool,
    /// The full names of the services whose images are among `additional_contexts`.
    pub context_services: Vec<String>,
    /// Otherwise all of the builder's output goes to standard error.
    pub uses_stdout: bool,
}

impl_debug!(Build { context, .. });

/// A standby that the file asks for.
#[derive(Clone, Debug)]
pub struct Standby {
    pub origin: Origin,
    pub request: StandbyRequest,
}

/// When a deploy asks the registry for an image's digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResolveImage {
    Always,
    /// Only if the file names another image than in the previous deploy and, with Compose's
    /// defaults, no node has that image.
    Changed,
    Never,
}

impl ResolveImage {
    /// The meaning of a `pull_policy`.
    pub fn from_policy(policy: &str) -> Option<Self> {
        match policy {
            "always" => Some(Self::Always),
            "missing" | "if_not_present" => Some(Self::Changed),
            "never" | "build" => Some(Self::Never),
            _ => None,
        }
    }
}

/// A network.
#[derive(Clone, Debug, Default)]
pub struct Network {
    pub origin: Origin,
    /// The network must already exist, and only the name in `request` is set.
    pub external: bool,
    pub request: NetworkCreate,
}

/// A secret or config.
#[derive(Clone, Default)]
pub struct Payload {
    pub origin: Origin,
    pub name: String,
    pub labels: Labels,
    /// `None` if the object is external.
    pub data: Option<Vec<u8>>,
    pub templating: bool,
}

impl_debug!(Payload { name, .. });
