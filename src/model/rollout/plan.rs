//! What a rollout changes, and the steps that are to lead there.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use skep_base::encoding::wire::{self, Kind, WireError};

use super::{VERSION, encode};
use crate::data_name::DataName;
use crate::image::digest::Digest;
use crate::name::Name;
use crate::node::Platform;
use crate::object::ObjectId;
use crate::project_record::Folder;
use crate::resource::PAYLOAD_BYTES_MAX;
use crate::service::ServiceSpec;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    pub changes: Vec<Change>,
    /// What each service of the project can write to, without the volumes that the rollout adds.
    pub data: BTreeMap<Name, Vec<DataName>>,
    /// The standbys that take a restore point before a migration.
    pub standbys: Vec<u64>,
    /// The networks, secrets and configs that a rollback removes, unless a service uses them.
    pub created: Vec<ObjectId>,
    /// The same for a success.
    pub obsolete: Vec<ObjectId>,
    /// Set if the rollout brings the files of a revision.
    pub folder: Option<Folder>,
    /// The revision also asks for something that only a command with its folder can do.
    pub needs_completion: bool,
    pub steps: Vec<Step>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    pub service: Name,
    /// `None` if the rollout adds the service.
    pub old: Option<Target>,
    /// `None` if the rollout drops the service.
    pub new: Option<Target>,
    /// The service stops before any other starts, because one of them needs its ports.
    pub stops_first: bool,
    /// Those that the nodes run of the new image. A failure marks them.
    pub manifests: Vec<Digest>,
    /// The service was running before, so an exit of its new program is a failure.
    pub is_server: bool,
}

/// What a service gets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Target {
    /// The rest of the spec stays, even if the user has edited it since.
    Image(Pin),
    Definition(Box<ServiceSpec>),
}

/// The parts of a spec that an update of images changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pin {
    pub image: String,
    pub platforms: Vec<Platform>,
    pub dependencies_checksum: Option<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Side {
    Old,
    New,
}

/// A step either commits at once, or waits until its condition holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// Waits until the running tasks of these services have run their `pre_stop` hooks.
    RunHooks(Vec<Name>),
    /// Sets the service's `stopped`, which frees its ports.
    Stop(Name),
    Pause(Vec<Name>),
    AwaitStopped(Vec<Name>),
    /// Gives every task of the project a gate.
    Close,
    AwaitClosed,
    Open,
    /// Waits for a restore point of each standby of the plan.
    CreatePoints,
    /// Writes or creates the service. A paused one does not start yet.
    Write {
        service: Name,
        side: Side,
    },
    Resume(Name),
    AwaitReady(Vec<Name>),
    /// Waits until the services of this attempt have worked for the monitor period.
    Monitor,
    /// The same for those without a health check. Nothing else shows that their migrations are over.
    MonitorUnchecked,
    /// Waits until the standby has restored the point with this position.
    Restore(u32),
    /// Waits for a round of each standby of the project's data.
    UpdateStandbys,
    /// Records that the data, and its standbys, are as before the migration.
    ForgetMigration,
    /// Records the success. Nothing is rolled back after this step.
    Accept,
    Remove(Name),
    End,
}

impl Pin {
    #[must_use]
    pub fn of(spec: &ServiceSpec) -> Self {
        Self {
            image: spec.task.container.image.clone(),
            platforms: spec.task.placement.platforms.clone(),
            dependencies_checksum: spec.deployment.dependencies_checksum,
        }
    }
}

impl Target {
    #[must_use]
    pub fn image(&self) -> &str {
        match self {
            Self::Image(pin) => &pin.image,
            Self::Definition(spec) => &spec.task.container.image,
        }
    }

    #[must_use]
    pub fn definition(&self) -> Option<&ServiceSpec> {
        match self {
            Self::Image(_) => None,
            Self::Definition(spec) => Some(spec),
        }
    }

    /// The spec of a service that has `current` and gets this target. Whether the service is stopped
    /// and how often it was restarted stay as they are.
    #[must_use]
    pub fn applied_to(&self, current: &ServiceSpec) -> ServiceSpec {
        match self {
            Self::Image(pin) => {
                let mut spec = current.clone();
                spec.task.container.image.clone_from(&pin.image);
                spec.task.placement.platforms.clone_from(&pin.platforms);
                let checksum = &mut spec.deployment.dependencies_checksum;
                *checksum = pin.dependencies_checksum.or(*checksum);
                spec
            }
            Self::Definition(definition) => {
                let mut spec = ServiceSpec::clone(definition);
                spec.stopped = current.stopped;
                spec.task.force_update = current.task.force_update;
                spec
            }
        }
    }
}

impl Change {
    #[must_use]
    pub const fn target(&self, side: Side) -> Option<&Target> {
        match side {
            Side::Old => self.old.as_ref(),
            Side::New => self.new.as_ref(),
        }
    }

    #[must_use]
    pub fn has_new_image(&self) -> bool {
        let old = self.old.as_ref().map(Target::image);
        self.new.as_ref().is_some_and(|new| Some(new.image()) != old)
    }

    /// Whether the service runs something else than before. Another command or variable can migrate
    /// data as another image can.
    #[must_use]
    pub fn has_new_program(&self) -> bool {
        match (&self.old, &self.new) {
            (Some(Target::Definition(old)), Some(Target::Definition(new))) => {
                !old.task.container.is_equivalent(&new.task.container)
            }
            _ => self.has_new_image(),
        }
    }
}

impl Plan {
    #[must_use]
    pub fn change(&self, service: &Name) -> Option<&Change> {
        self.changes.iter().find(|change| change.service == *service)
    }

    /// The images of both sides, which the nodes must keep.
    pub fn images(&self) -> impl Iterator<Item = &str> {
        let targets = self.changes.iter().flat_map(|change| change.old.iter().chain(&change.new));
        targets.map(Target::image)
    }

    /// The payload of the store resource.
    ///
    /// # Errors
    /// When the record is too large.
    pub fn encode(&self) -> Result<Vec<u8>, WireError> {
        encode(Kind::ROLLOUT_PLAN, self)
    }

    /// # Errors
    /// When the payload is malformed or of an unknown version.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        wire::split(bytes, PAYLOAD_BYTES_MAX)?.0.decode(Kind::ROLLOUT_PLAN, VERSION)
    }
}
