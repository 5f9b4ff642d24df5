//! File systems that cannot keep the data root or a service's data, and their remedies.
//!
//! A tmpfs that the user has mounted for the purpose is not a defect.

use std::path::Path;

use skep_model::data_name::DataName;
use skep_model::problem::Problem;
use skep_os::file_system::FileSystem;

use super::error::DataError;
use super::fs_timeout;
use super::volume::Volumes;

/// A tmpfs at one of these mount points is part of a volatile system, and no scratch space.
const SYSTEM_MOUNT_POINTS: [&str; 3] = ["/", "/var", "/var/lib"];

/// On a read-only root, a tmpfs anywhere else stands in for a directory of that root.
const SCRATCH_MOUNT_POINTS: [&str; 4] = ["/dev/shm", "/run", "/tmp", "/var/tmp"];

/// Why a file system is unfit for data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Defect {
    ReadOnly,
    /// A container's writable layer cannot be on an overlay. Only a data root has this defect.
    Overlay,
    InMemory,
}

impl Defect {
    /// The defect of a data root, which need not exist yet.
    #[must_use]
    pub fn of_data_root(path: &Path) -> Option<Self> {
        let found = inspect(path)?;
        if found.is_read_only {
            Some(Self::ReadOnly)
        } else if found.is_overlay {
            Some(Self::Overlay)
        } else {
            let is_dedicated = || path.canonicalize().is_ok_and(|it| it == found.mount_point);
            (found.is_in_memory && !is_dedicated()).then_some(Self::InMemory)
        }
    }

    /// The defect of the data root of a site's machine. Even a dedicated tmpfs is one, because every
    /// power cut would make the machine fresh.
    #[must_use]
    pub fn of_site_root(path: &Path) -> Option<Self> {
        Self::of_data_root(path).or_else(|| inspect(path)?.is_in_memory.then_some(Self::InMemory))
    }

    /// The defect of the directory of a volume, of a bind source or of the program.
    pub(crate) fn of_data(path: &Path) -> Option<Self> {
        let found = inspect(path)?;
        let is_one_of =
            |points: &[&str]| points.iter().any(|it| found.mount_point == Path::new(it));
        let has_read_only_root = || inspect(Path::new("/")).is_some_and(|root| root.is_read_only);
        let is_system = || {
            is_one_of(&SYSTEM_MOUNT_POINTS)
                || (!is_one_of(&SCRATCH_MOUNT_POINTS) && has_read_only_root())
        };
        if found.is_read_only {
            Some(Self::ReadOnly)
        } else {
            (found.is_in_memory && (found.is_overlay || is_system())).then_some(Self::InMemory)
        }
    }

    /// Whether a node cannot start any task while its data root has this defect.
    #[must_use]
    pub const fn blocks_tasks(self) -> bool {
        !matches!(self, Self::InMemory)
    }

    /// The problem of a node whose data root has this defect.
    #[must_use]
    pub fn in_data_root(self, path: &Path) -> Problem {
        if self != Self::ReadOnly {
            return self.with_relocation(path);
        }
        Problem::new(self.describe_data_root(path)).separated_by(". ").mention(
            "Do not restart this node before you have rescued its data: see",
            "skep help recovery",
        )
    }

    /// The defect of a data root, and how to choose another one.
    #[must_use]
    pub fn with_relocation(self, path: &Path) -> Problem {
        Problem::new(self.describe_data_root(path))
            .mention(
                "put it on a writable partition, and set \"data-root\" with",
                "sudoedit /etc/skep/daemon.json",
            )
            .mention(". For a read-only root, see", "skep help hardware")
    }

    /// What is wrong with a data root that has this defect.
    #[must_use]
    pub fn describe_data_root(self, path: &Path) -> String {
        let state = match self {
            Self::ReadOnly => "is read-only, so no task can start or write to a volume",
            Self::Overlay => "is on an overlay file system, where no task can start",
            Self::InMemory => "is in memory, so a reboot discards this node and its volumes",
        };
        format!("the data root {} {state}", path.display())
    }

    /// The problem of a service that writes to data with this defect.
    #[must_use]
    pub fn in_data(self, service: &str, name: &DataName) -> Problem {
        let problem = |state: &str| {
            Problem::new(format!("service {service} writes to {}, which {state}", name.describe()))
                .about(service)
                .about(name)
        };
        let problem = match self {
            Self::ReadOnly => problem("is read-only").mention(
                "if its disk has failed, rescue the data on a manager with",
                "skep compose move NODE",
            ),
            Self::Overlay | Self::InMemory => problem("is in memory and is lost in a reboot")
                .advise("mount a writable partition there, or use a named volume"),
        };
        problem.mention(
            ". If the service only reads it, add :ro to the mount and run",
            "skep compose up -d",
        )
    }
}

fn inspect(path: &Path) -> Option<FileSystem> {
    let warn = |err: &_| log::warn!("cannot find the file system of {path:?}: {err}");
    FileSystem::of(path).inspect_err(warn).ok()
}

impl Volumes {
    /// The defect of a volume or a bind source. `None` also if its file system does not respond.
    #[must_use]
    pub fn defect(&self, name: &DataName) -> Option<Defect> {
        let path = self.location(name);
        let description = format!("the file system of {name}");
        fs_timeout::run(&path.clone(), name, &description, move || Ok(Defect::of_data(&path)))
            .ok()?
    }

    /// Fails if this node could not run the services of this data, or would lose it in a reboot.
    pub(super) fn check_can_receive(&self, name: &DataName) -> Result<(), DataError> {
        if let Some(path) = name.bind_path() {
            self.check_no_inner_mount(path)?;
        }
        let data_root = &self.mounter.data_root;
        let data =
            |state: &str| Problem::new(format!("{} would be {state}", name.describe())).about(name);
        let problem = match (Defect::of_data_root(data_root), self.defect(name)) {
            (Some(Defect::ReadOnly), _) => {
                Problem::new(Defect::ReadOnly.describe_data_root(data_root))
                    .advise("switch this node off, so that the data goes to another one")
            }
            (Some(defect), _) => defect.in_data_root(data_root),
            (None, Some(Defect::ReadOnly)) => data("on a file system that is read-only")
                .advise("make it writable, or mount another disk there"),
            (None, Some(_)) => {
                data("in memory, and lost in a reboot").advise("mount a writable partition there")
            }
            (None, None) => return Ok(()),
        };
        Err(DataError::Volume(problem))
    }
}
